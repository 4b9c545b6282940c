//! Runs a mount as a background process.
//!
//! The CLI starts a copy of itself without a terminal, and returns when the copy reports that the mount
//! is ready. Until then the copy's errors go to the CLI's stderr, and afterwards to a log file.

use std::ffi::OsString;
use std::fs::{self, File, OpenOptions};
use std::io::{self, BufRead as _, BufReader};
use std::path::Path;
use std::process::{Command, ExitStatus, Stdio};

/// Closes all inherited descriptors except stdin, stdout, stderr and `kept`. Otherwise the mount would
/// hold them open, and a reader of an inherited pipe would never see EOF. Call it before opening files.
///
/// # Errors
/// Fails if `/proc/self/fd` cannot be read.
pub fn close_inherited(kept: Option<i32>) -> io::Result<()> {
    let open: Vec<i32> = fs::read_dir("/proc/self/fd")?
        .filter_map(|entry| entry.ok()?.file_name().to_str()?.parse().ok())
        .filter(|descriptor| *descriptor > 2 && Some(*descriptor) != kept)
        .collect();
    for descriptor in open {
        // The descriptor that was used to read the list is already closed.
        let _closed = nix::unistd::close(descriptor);
    }
    Ok(())
}

/// Starts this binary with `arguments`. Returns its first line of output, or its status if it exits first.
///
/// # Errors
/// Fails if the process cannot be started.
pub fn start(
    arguments: impl IntoIterator<Item = OsString>,
) -> io::Result<Result<String, ExitStatus>> {
    let mut child = Command::new(std::env::current_exe()?)
        .args(arguments)
        .stdin(Stdio::null())
        .stdout(Stdio::piped())
        .spawn()?;
    let mut line = String::new();
    if let Some(output) = child.stdout.take() {
        BufReader::new(output).read_line(&mut line)?;
    }
    if line.ends_with('\n') {
        return Ok(Ok(line));
    }
    Ok(Err(child.wait()?))
}

/// Detaches this process from its terminal and working directory, so that Ctrl-C does not stop it.
///
/// # Errors
/// Fails if this process is already a process group leader.
pub fn leave_terminal() -> io::Result<()> {
    rustix::process::setsid()?;
    std::env::set_current_dir("/")
}

/// Redirects stderr to `file` and discards stdout.
///
/// # Errors
/// Fails if the file cannot be opened for appending.
pub fn log_to(file: &Path) -> io::Result<()> {
    if let Some(dir) = file.parent() {
        fs::create_dir_all(dir)?;
    }
    let log = OpenOptions::new().create(true).append(true).open(file)?;
    rustix::stdio::dup2_stdout(File::open("/dev/null")?)?;
    rustix::stdio::dup2_stderr(log)?;
    Ok(())
}

//! A mount that lives on when the command that made it has ended.
//!
//! The command starts itself once more, as a process that belongs to no terminal, and returns when that
//! says that the directory can be used. Whatever it complains about until then is the command's to
//! show; afterwards it goes to a file.

use std::ffi::OsString;
use std::fs::{self, File, OpenOptions};
use std::io::{self, BufRead as _, BufReader};
use std::path::Path;
use std::process::{Command, ExitStatus, Stdio};

/// Closes every descriptor that this process was started with, but for the first three and `kept`: the mount
/// that it starts would keep them, and whoever waits for the end of a pipe would wait as long as the mount
/// lives. Call it before anything is opened.
///
/// # Errors
/// Where the system does not say which there are.
pub fn close_inherited(kept: Option<i32>) -> io::Result<()> {
    let open: Vec<i32> = fs::read_dir("/proc/self/fd")?
        .filter_map(|entry| entry.ok()?.file_name().to_str()?.parse().ok())
        .filter(|descriptor| *descriptor > 2 && Some(*descriptor) != kept)
        .collect();
    for descriptor in open {
        // The one by which we have read the list is closed already.
        let _closed = nix::unistd::close(descriptor);
    }
    Ok(())
}

/// Runs this program with other arguments, and returns when it says its first line, or has ended.
///
/// # Errors
/// Where it cannot be started.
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

/// Leaves terminal and folder of whoever started this process. Called before the directory is mounted,
/// so that ctrl-C in that terminal means others.
///
/// # Errors
/// Where the system refuses.
pub fn leave_terminal() -> io::Result<()> {
    rustix::process::setsid()?;
    std::env::set_current_dir("/")
}

/// From here on everything that this process says goes to a file.
///
/// # Errors
/// Where the file cannot be written.
pub fn log_to(file: &Path) -> io::Result<()> {
    if let Some(folder) = file.parent() {
        fs::create_dir_all(folder)?;
    }
    let log = OpenOptions::new().create(true).append(true).open(file)?;
    rustix::stdio::dup2_stdout(File::open("/dev/null")?)?;
    rustix::stdio::dup2_stderr(log)?;
    Ok(())
}

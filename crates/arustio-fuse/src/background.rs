//! Runs a mount as a background process.
//!
//! The CLI starts a copy of itself without a terminal, and returns when the copy reports that the mount
//! is ready. Until then the copy's errors go to the CLI's stderr, and afterwards to a log file.

use std::ffi::OsString;
use std::fs::{self, File, OpenOptions};
use std::io::{self, BufRead as _, BufReader};
use std::os::linux::net::SocketAddrExt as _;
use std::os::unix::net::{SocketAddr, UnixDatagram};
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

/// Opens the log file of a mount for appending.
///
/// # Errors
/// Fails if the file or its directory cannot be created.
pub fn open_log(file: &Path) -> io::Result<File> {
    if let Some(dir) = file.parent() {
        fs::create_dir_all(dir)?;
    }
    OpenOptions::new().create(true).append(true).open(file)
}

/// Detaches this process from its terminal, so that Ctrl-C does not stop it, and redirects stderr to
/// `log`. Call it only after mounting: autofs blocks other process groups until the mount exists.
///
/// # Errors
/// Fails if this process is already a process group leader.
pub fn leave_terminal(log: Option<File>) -> io::Result<()> {
    rustix::process::setsid()?;
    Ok(log.map_or(Ok(()), rustix::stdio::dup2_stderr)?)
}

/// Reports to systemd that the service is ready, and that this is now its main process. The protocol
/// is that of `sd_notify(3)`.
///
/// # Errors
/// Fails if `NOTIFY_SOCKET` does not name a socket.
pub fn notify_systemd() -> io::Result<()> {
    let name = std::env::var("NOTIFY_SOCKET").map_err(io::Error::other)?;
    let address = match name.strip_prefix('@') {
        Some(name) => SocketAddr::from_abstract_name(name)?,
        None => SocketAddr::from_pathname(name)?,
    };
    let message = format!("READY=1\nMAINPID={}", std::process::id());
    UnixDatagram::unbound()?.send_to_addr(message.as_bytes(), &address)?;
    Ok(())
}

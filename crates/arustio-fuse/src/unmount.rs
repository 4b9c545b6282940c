//! Ending a mount from outside, as root or as an ordinary user.

use std::io;
use std::path::Path;
use std::process::Command;

use rustix::mount::UnmountFlags;

/// How the system's table of mounts names what is mounted: this, and the path in the namespace.
pub(crate) const SOURCE: &str = "arustio:";
/// Programs that unmount for ordinary users.
const HELPERS: [&str; 2] = ["fusermount3", "fusermount"];

/// Whether a directory is a mount of ours, also one whose process has died.
///
/// # Errors
/// Where the system's table of mounts cannot be read.
pub fn is_mounted(dir: &Path) -> io::Result<bool> {
    // A look at the directory itself would ask a process that may not answer.
    let dir = std::path::absolute(dir)?;
    let table = std::fs::read_to_string("/proc/self/mountinfo")?;
    let mounted = table.lines().any(|line| {
        let mut fields = line.split(' ');
        let at = fields.nth(4).map(unescape);
        let mut what = fields.skip_while(|field| *field != "-").skip(1);
        let is_fuse = what.next().is_some_and(|kind| kind.starts_with("fuse"));
        let is_ours = what.next().is_some_and(|source| source.starts_with(SOURCE));
        is_fuse && is_ours && at.is_some_and(|at| Path::new(&at) == dir)
    });
    Ok(mounted)
}

/// Whether the process that served a mounted directory is gone.
pub fn has_died(dir: &Path) -> bool {
    // The kernel keeps no answer to this, and a living mount asks no server for it.
    rustix::fs::statfs(dir).is_err_and(|error| error == rustix::io::Errno::NOTCONN)
}

/// Unmounts a directory. With `lazy` it is gone at once, and ends when nobody uses it any more.
///
/// # Errors
/// Where it is no mount of ours, or is in use.
pub fn unmount(dir: &Path, lazy: bool) -> io::Result<()> {
    if !is_mounted(dir)? {
        let message = "nothing of Arustio is mounted there";
        return Err(io::Error::new(io::ErrorKind::NotFound, message));
    }
    let flags = match lazy {
        true => UnmountFlags::DETACH,
        false => UnmountFlags::empty(),
    };
    let refused = match rustix::mount::unmount(dir, flags | UnmountFlags::NOFOLLOW) {
        Ok(()) => return Ok(()),
        Err(error) => error,
    };
    if refused != rustix::io::Errno::PERM {
        return Err(refused.into());
    }
    let how = if lazy { "-uz" } else { "-u" };
    for helper in HELPERS {
        let output = match Command::new(helper).arg(how).arg("--").arg(dir).output() {
            Ok(output) => output,
            Err(error) if error.kind() == io::ErrorKind::NotFound => continue,
            Err(error) => return Err(error),
        };
        if output.status.success() {
            return Ok(());
        }
        let said = String::from_utf8_lossy(&output.stderr).trim().to_owned();
        return Err(io::Error::other(said));
    }
    let message = "only root may do that here; ordinary users need the package fuse3";
    Err(io::Error::new(io::ErrorKind::PermissionDenied, message))
}

/// The table writes blanks and some others as their number in octal.
fn unescape(field: &str) -> String {
    let mut text = Vec::new();
    let mut bytes = field.bytes();
    while let Some(byte) = bytes.next() {
        if byte != b'\\' {
            text.push(byte);
            continue;
        }
        let digits = bytes.by_ref().take(3);
        text.push(digits.fold(0, |number: u8, digit| {
            number
                .wrapping_mul(8)
                .wrapping_add(digit.wrapping_sub(b'0'))
        }));
    }
    String::from_utf8_lossy(&text).into_owned()
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_name_with_blanks_is_found_in_the_table() {
        assert_eq!(unescape(r"/mnt/my\040data\134x"), r"/mnt/my data\x");
        assert!(!is_mounted(Path::new("/")).unwrap());
    }
}

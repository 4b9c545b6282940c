//! Reads the operating system's mount table.

use std::io;
use std::path::{Path, PathBuf};

use arustio_types::path::MAX_PATH;
use rustix::fs::{major, minor};

/// The subtype of an Arustio FUSE mount. The mount table shows the type `fuse.arustio`, and the
/// namespace path as the source, so that `mount -a` recognizes its line in `/etc/fstab`.
pub const FUSE_SUBTYPE: &str = "arustio";

/// The extended attribute through which an Arustio FUSE mount reports a file's namespace path.
pub const PATH_XATTR: &str = "user.arustio.path";

/// The extended attribute through which an Arustio FUSE mount reports the identity of its cluster.
pub const CLUSTER_XATTR: &str = "user.arustio.cluster";

/// One mount of this process's mount namespace. Bytes that are not UTF-8 are replaced.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct SystemMount {
    /// The ID of the mount, which `statx` reports for the files in it.
    pub id: u64,
    /// The device number as `major:minor`. All mounts of one file system have the same device
    /// number.
    pub device: String,
    /// The directory within the file system that appears at the mount point. It is `/` except in a
    /// bind mount.
    pub root: PathBuf,
    /// The absolute path of the mount point.
    pub path: PathBuf,
    /// The file system type, such as `ext4` or `fuse`.
    pub fs_type: String,
    /// The device, or another name that the file system chooses.
    pub source: String,
    /// The ID of the user who has mounted a FUSE file system.
    pub user: Option<u32>,
}

impl SystemMount {
    /// Returns the namespace path that was mounted, if this is an Arustio FUSE mount.
    pub fn namespace_path(&self) -> Option<&str> {
        (self.fs_type.strip_prefix("fuse.") == Some(FUSE_SUBTYPE)).then_some(&self.source)
    }

    /// Returns the namespace path that the mount point currently shows, or `None` if this is not an
    /// Arustio FUSE mount.
    ///
    /// The mounted directory may have been renamed, so this queries the FUSE mount and blocks until
    /// it responds. If the query fails, or another mount hides this mount, the path that was
    /// originally mounted is returned.
    pub fn current_namespace_path(&self) -> Option<PathBuf> {
        let mounted = join(Path::new(self.namespace_path()?), &self.root);
        let query = || {
            let device = rustix::fs::stat(&self.path).ok()?.st_dev;
            let device = format!("{}:{}", major(device), minor(device));
            read_xattr(&self.path, PATH_XATTR).filter(|_| device == self.device)
        };
        Some(query().map_or(mounted, PathBuf::from))
    }
}

/// Returns all mounts of the operating system. It does not access the mounted file systems, so an
/// unresponsive mount cannot block the call.
///
/// # Errors
/// Fails if `/proc/self/mountinfo` cannot be read.
pub fn system_mounts() -> io::Result<Vec<SystemMount>> {
    system_mounts_of("self")
}

/// Returns the mounts that `process`, which is an ID or `self`, can see.
///
/// # Errors
/// Fails if `/proc/PROCESS/mountinfo` cannot be read.
pub fn system_mounts_of(process: impl std::fmt::Display) -> io::Result<Vec<SystemMount>> {
    let table = std::fs::read(format!("/proc/{process}/mountinfo"))?;
    let table = String::from_utf8_lossy(&table);
    Ok(table.lines().filter_map(parse_line).collect())
}

/// Returns an extended attribute of a local path, or `None` if it cannot be read or is not text. It
/// blocks until the file systems on that path respond.
pub fn read_xattr(path: &Path, name: &str) -> Option<String> {
    let mut value = vec![0; MAX_PATH];
    let length = rustix::fs::getxattr(path, name, &mut value[..]).ok()?;
    value.truncate(length);
    String::from_utf8(value).ok()
}

/// Appends `below` to `top`, even if `below` is absolute. The result has no trailing slash.
pub fn join(top: &Path, below: &Path) -> PathBuf {
    let below = below.strip_prefix("/").unwrap_or(below);
    top.components().chain(below.components()).collect()
}

fn parse_line(line: &str) -> Option<SystemMount> {
    let mut fields = line.split(' ');
    let id = fields.next()?.parse().ok()?;
    let device = fields.nth(1)?.to_owned();
    let root = unescape(fields.next()?).into();
    let path = unescape(fields.next()?).into();
    let mut rest = fields.skip_while(|field| *field != "-").skip(1);
    let fs_type = unescape(rest.next()?);
    let source = unescape(rest.next()?);
    let mut options = rest.next().unwrap_or_default().split(',');
    Some(SystemMount {
        id,
        device,
        root,
        path,
        fs_type,
        source,
        user: options.find_map(|option| option.strip_prefix("user_id=")?.parse().ok()),
    })
}

/// Decodes the octal escapes that the mount table uses for spaces and backslashes.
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
    fn octal_escapes_are_decoded_and_optional_fields_are_skipped() {
        let line = r"36 35 98:0 / /mnt/my\040data\134x rw shared:1 - ext4 /dev/sda rw";
        let expected = SystemMount {
            id: 36,
            device: "98:0".to_owned(),
            root: "/".into(),
            path: r"/mnt/my data\x".into(),
            fs_type: "ext4".to_owned(),
            source: "/dev/sda".to_owned(),
            user: None,
        };
        assert_eq!(parse_line(line), Some(expected));
    }
}

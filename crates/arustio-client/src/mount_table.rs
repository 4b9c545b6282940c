//! Reads the operating system's mount table.

use std::io;
use std::path::PathBuf;

/// The prefix of the source field of an Arustio FUSE mount. The namespace path follows it.
pub const FUSE_SOURCE_PREFIX: &str = "arustio:";

/// One mount of this process's mount namespace. Bytes that are not UTF-8 are replaced.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct SystemMount {
    /// The device number as `major:minor`. All mounts of one file system have the same.
    pub device: String,
    /// The directory of the file system that is mounted. It is `/` except in a bind mount.
    pub root: PathBuf,
    /// The absolute path of the mount point.
    pub path: PathBuf,
    /// The file system type, such as `ext4` or `fuse`.
    pub fs_type: String,
    /// The device, or another name that the file system chooses.
    pub source: String,
}

impl SystemMount {
    /// Returns the namespace path that was mounted, if this is an Arustio FUSE mount.
    pub fn namespace_path(&self) -> Option<&str> {
        let path = self.source.strip_prefix(FUSE_SOURCE_PREFIX);
        path.filter(|_| self.fs_type.starts_with("fuse"))
    }
}

/// Returns all mounts without accessing any of them, so one that does not respond cannot block it.
///
/// # Errors
/// Fails if `/proc/self/mountinfo` cannot be read.
pub fn system_mounts() -> io::Result<Vec<SystemMount>> {
    let table = std::fs::read("/proc/self/mountinfo")?;
    let table = String::from_utf8_lossy(&table);
    Ok(table.lines().filter_map(parse_line).collect())
}

fn parse_line(line: &str) -> Option<SystemMount> {
    let mut fields = line.split(' ');
    let device = fields.nth(2)?.to_owned();
    let root = unescape(fields.next()?).into();
    let path = unescape(fields.next()?).into();
    let mut rest = fields.skip_while(|field| *field != "-").skip(1);
    Some(SystemMount {
        device,
        root,
        path,
        fs_type: unescape(rest.next()?),
        source: unescape(rest.next()?),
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
            device: "98:0".to_owned(),
            root: "/".into(),
            path: r"/mnt/my data\x".into(),
            fs_type: "ext4".to_owned(),
            source: "/dev/sda".to_owned(),
        };
        assert_eq!(parse_line(line), Some(expected));
    }
}

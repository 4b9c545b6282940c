//! Reads the small text files that people save: settings, tokens, secrets, keys and certificates.

use std::fs::File;
use std::io::{self, Read};
use std::path::{Path, PathBuf};

use crate::input::expand_home;

/// The size limit of such a file. The CA bundle of a distribution has a quarter of that.
const MAX_BYTES: u64 = 1 << 20;

/// The error returned when a file cannot be read as text.
#[derive(Debug, thiserror::Error)]
#[error("cannot read {}: {cause}", .path.display())]
pub struct UserFileError {
    /// The path as the user has given it.
    pub path: PathBuf,
    /// The reason, which does not quote the contents.
    pub cause: io::Error,
}

/// Returns the text in the file at `path`, which may start with `~/`. See [`decode`].
///
/// # Errors
/// Fails if the file cannot be read, is larger than 1 MiB, or is not text.
pub fn read(path: impl AsRef<Path>) -> Result<String, UserFileError> {
    let path = path.as_ref();
    let text = File::open(expand_home(path)).and_then(decode);
    text.map_err(|cause| UserFileError {
        path: path.to_owned(),
        cause,
    })
}

/// Returns whether there is no file at `path`, or it is in a `home` directory that this process cannot
/// enter, as after `sudo -u`. Skipping a file for another reason could select another identity.
pub fn is_absent(path: &Path, home: Option<&Path>) -> bool {
    let is_inaccessible =
        |home: &Path| path.starts_with(home) && home.join(".").metadata().is_err();
    expand_home(path)
        .symlink_metadata()
        .is_err_and(|error| match error.kind() {
            io::ErrorKind::NotFound | io::ErrorKind::NotADirectory => true,
            io::ErrorKind::PermissionDenied => home.is_some_and(is_inaccessible),
            _ => false,
        })
}

/// Returns the text like [`read`], or `None` if the file [is absent](is_absent).
///
/// # Errors
/// Fails if a file that may exist is unusable.
pub fn read_if_exists(path: &Path, home: Option<&Path>) -> Result<Option<String>, UserFileError> {
    (!is_absent(path, home)).then(|| read(path)).transpose()
}

/// Returns the text in `input`, which is UTF-8 or has a byte order mark. All lines end with `\n`.
/// Other bytes, as in a Latin-1 comment, become U+FFFD; see [`check_decoded`].
///
/// # Errors
/// Fails if `input` cannot be read, is larger than 1 MiB, or is not text.
pub fn decode(input: impl Read) -> io::Result<String> {
    let mut bytes = Vec::new();
    if input.take(MAX_BYTES + 1).read_to_end(&mut bytes)? as u64 > MAX_BYTES {
        return Err(invalid("it is larger than 1 MiB"));
    }
    let (text, ..) = encoding_rs::UTF_8.decode(&bytes);
    if text.contains('\0') {
        return Err(invalid(
            "it is not a text file; save it as UTF-8, and a certificate or key as PEM",
        ));
    }
    // Concatenated files have byte order marks in the middle too.
    let text = text.replace('\u{feff}', "");
    Ok(text.replace("\r\n", "\n").replace('\r', "\n"))
}

/// Checks that `value`, a part of a file that is used and not only skipped, was decoded without loss.
///
/// # Errors
/// Fails if the file had another encoding there.
pub fn check_decoded(value: &str) -> io::Result<()> {
    if value.contains(char::REPLACEMENT_CHARACTER) {
        return Err(invalid(
            "a value is not valid UTF-8; save the file as UTF-8",
        ));
    }
    Ok(())
}

fn invalid(reason: &str) -> io::Error {
    io::Error::new(io::ErrorKind::InvalidData, reason)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn encodings_and_line_ends_give_the_same_text() {
        for line_end in ["\n", "\r\n", "\r"] {
            let text = format!("\u{feff}é{line_end}\u{feff}鍵{line_end}");
            let units = || text.encode_utf16();
            for bytes in [
                text.as_bytes().to_vec(),
                text.as_bytes()[3..].to_vec(),
                units().flat_map(u16::to_le_bytes).collect(),
                units().flat_map(u16::to_be_bytes).collect(),
            ] {
                assert_eq!(decode(&bytes[..]).unwrap(), "é\n鍵\n", "{bytes:?}");
            }
        }
    }

    #[test]
    fn other_bytes_are_tolerated_only_outside_of_values() {
        let text = decode(&b"# caf\xe9\nkey"[..]).unwrap();
        let (comment, value) = text.split_once('\n').unwrap();
        check_decoded(comment).unwrap_err();
        check_decoded(value).unwrap();
    }

    #[test]
    fn only_a_missing_file_is_absent_and_every_error_names_the_file() {
        let (dir, binary) = (Path::new("/proc/self"), Path::new("/proc/self/cmdline"));
        for missing in [dir.join("missing"), binary.join("below")] {
            assert_eq!(read_if_exists(&missing, None).unwrap(), None);
        }
        for (path, cause) in [
            (binary, "not a text file"),
            (dir, "directory"),
            (Path::new("/dev/zero"), "larger than 1 MiB"),
        ] {
            let error = read_if_exists(path, Some(dir)).unwrap_err();
            let error = error.to_string();
            assert!(error.contains(path.to_str().unwrap()), "{error}");
            assert!(error.contains(cause), "{error}");
        }
    }
}

//! Conversion between mount-relative paths and object keys.
//!
//! The file `a/b` is the object `a/b`. The directory `a` is the prefix `a/`; it exists even when
//! empty if there is a directory marker, a zero-byte object with the key `a/`. A store can hold
//! keys that are not valid paths. Such keys are reported with a reason. They are never dropped
//! silently and never make other keys inaccessible.

use std::fmt;

use arustio_types::UfsKey;
use arustio_types::path::{MAX_PATH, PathFault, name_fault};

/// Returns the object key of the file at the mount-relative path `relative`, such as `a/b`.
pub fn file_key(relative: &str) -> UfsKey {
    UfsKey::new(relative)
}

/// Returns the key prefix of a directory: `a/` for `a`, and the empty key for the mount's root.
/// This is also the key of its marker, the empty object that represents the directory.
pub fn directory_key(relative: &str) -> UfsKey {
    if relative.is_empty() {
        return UfsKey::default();
    }
    UfsKey::new(&format!("{relative}/"))
}

/// The file or directory that an object represents in a mount.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum KeyTarget<'a> {
    /// A file at this mount-relative path.
    File(&'a str),
    /// A directory at this mount-relative path. The path is empty for the mount's root.
    Directory(&'a str),
}

/// Returns the file or directory represented by an object with this key and size, or the reason why
/// the key is not a valid path.
pub fn classify_key(key: &UfsKey, size: u64) -> Result<KeyTarget<'_>, KeyFault> {
    let text = key.as_str();
    if text.is_empty() {
        return Ok(KeyTarget::Directory(""));
    }
    let (path, directory) = match text.strip_suffix('/') {
        Some(path) => (path, true),
        None => (text, false),
    };
    if path.len() >= MAX_PATH {
        return Err(KeyFault::Path(PathFault::TooLong));
    }
    if let Some(fault) = path.split('/').find_map(name_fault) {
        return Err(KeyFault::Path(fault));
    }
    match (directory, size) {
        (false, _) => Ok(KeyTarget::File(path)),
        (true, 0) => Ok(KeyTarget::Directory(path)),
        (true, _) => Err(KeyFault::NonEmptyMarker),
    }
}

/// One entry of a single-level (delimiter) listing of a directory.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Child<'a> {
    /// The marker (the empty object that represents a directory) of the listed directory itself.
    OwnMarker,
    /// A file with this name.
    File(&'a str),
    /// A subdirectory with this name.
    Directory(&'a str),
}

/// Classifies an object or common prefix returned by listing `prefix`, which is empty or ends in
/// `/`. Fails if `key` is not a valid entry of that directory.
pub fn classify_child<'a>(
    prefix: &UfsKey,
    key: &'a UfsKey,
    size: u64,
) -> Result<Child<'a>, KeyFault> {
    let Some(rest) = key.as_str().strip_prefix(prefix.as_str()) else {
        return Err(KeyFault::OutsidePrefix);
    };
    if rest.is_empty() {
        return match size {
            0 => Ok(Child::OwnMarker),
            _ => Err(KeyFault::NonEmptyMarker),
        };
    }
    let (name, directory) = match rest.strip_suffix('/') {
        Some(name) => (name, true),
        None => (rest, false),
    };
    match name_fault(name) {
        Some(fault) => Err(KeyFault::Path(fault)),
        None if directory => Ok(Child::Directory(name)),
        None => Ok(Child::File(name)),
    }
}

/// The reason why an object key cannot be mapped to a path.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum KeyFault {
    /// The key violates a path rule, such as the maximum name length.
    Path(PathFault),
    /// The key ends in `/` like a directory marker, but the object is not empty.
    NonEmptyMarker,
    /// A directory with the same name exists and takes precedence over the object.
    Shadowed,
    /// The key is not under the listed prefix.
    OutsidePrefix,
}

impl fmt::Display for KeyFault {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        match self {
            Self::Path(PathFault::Empty) => {
                f.write_str("the key has an empty component ('//' or a leading '/')")
            }
            Self::Path(PathFault::Dot) => f.write_str("the key has a '.' component"),
            Self::Path(PathFault::DotDot) => f.write_str("the key has a '..' component"),
            Self::Path(fault) => write!(f, "{fault}"),
            Self::NonEmptyMarker => f.write_str("the key ends in '/' but the object is not empty"),
            Self::Shadowed => f.write_str("a directory of the same name hides this object"),
            Self::OutsidePrefix => {
                f.write_str("the store listed a key outside the requested prefix")
            }
        }
    }
}

/// Returns a `start-after` value that sorts before `key`, with as few keys as possible between the
/// two. Returns `None` if `key` is empty or ends in NUL.
pub fn just_before(key: &str) -> Option<UfsKey> {
    let last = key.chars().next_back()?;
    let rest = &key[..key.len() - last.len_utf8()];
    let before = (0..u32::from(last)).rev().find_map(char::from_u32)?;
    Some(UfsKey::new(&format!("{rest}{before}{}", char::MAX)))
}

/// Returns the longest string with which both keys start.
pub fn common_prefix<'a>(one: &'a str, other: &str) -> &'a str {
    let pairs = one.char_indices().zip(other.chars());
    let end = pairs
        .take_while(|((_, left), right)| left == right)
        .last()
        .map_or(0, |((at, same), _)| at + same.len_utf8());
    &one[..end]
}

#[cfg(test)]
mod tests {
    use super::*;

    fn fault(key: &str, size: u64) -> String {
        classify_key(&UfsKey::new(key), size)
            .unwrap_err()
            .to_string()
    }

    #[test]
    fn keys_that_are_not_valid_paths_report_the_reason() {
        assert!(fault("a//b", 1).contains("empty component"));
        assert!(fault("/a", 1).contains("empty component"));
        assert!(fault("a/", 5).contains("is not empty"));
        assert!(fault("a/../b", 1).contains("'..'"));
        assert!(fault("./b", 1).contains("'.'"));
        assert!(fault(&"x".repeat(256), 1).contains("255"));
        assert!(fault("a\0b", 0).contains("NUL"));
    }

    #[test]
    fn paths_round_trip_through_keys() {
        assert_eq!(directory_key("a/b").as_str(), "a/b/");
        assert_eq!(directory_key("").as_str(), "");
        assert_eq!(
            classify_key(&directory_key("a"), 0),
            Ok(KeyTarget::Directory("a"))
        );
        assert_eq!(
            classify_key(&file_key("a/b"), 7),
            Ok(KeyTarget::File("a/b"))
        );
    }

    #[test]
    fn children_of_a_listed_directory_are_classified() {
        let prefix = UfsKey::new("d/");
        let child_of = |key: &str, size| {
            let key = UfsKey::new(key);
            format!("{:?}", classify_child(&prefix, &key, size))
        };
        assert_eq!(child_of("d/", 0), "Ok(OwnMarker)");
        assert_eq!(child_of("d/f", 9), "Ok(File(\"f\"))");
        assert_eq!(child_of("d/s/", 0), "Ok(Directory(\"s\"))");
        assert!(child_of("d//", 0).starts_with("Err"));
        assert!(child_of("e/f", 0).contains("OutsidePrefix"));
    }
}

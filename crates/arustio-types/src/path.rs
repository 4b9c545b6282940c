//! Paths in the namespace.
//!
//! An [`FsPath`] is absolute and normalized. It is validated once, at construction, so code that
//! receives one needs no further checks. Paths are taken literally, with no decoding, expansion or
//! case folding. An invalid path is rejected with the offending component and the reason.

use std::fmt;
use std::str::FromStr;
use std::sync::Arc;

/// The maximum length of a path in bytes.
pub const MAX_PATH: usize = 4096;
/// The maximum number of components in the path of a new entry. It exceeds the 512 that a key in S3
/// can have. The cost of creating or moving a tree grows with the square of its depth.
pub const MAX_NEW_DEPTH: usize = 600;
/// The maximum length of one path component in bytes.
pub const MAX_NAME: usize = 255;
/// The maximum length of a symbolic link's target in bytes, the same as on Linux.
pub const MAX_TARGET: usize = 4095;

/// An absolute, `/`-separated, UTF-8 path without empty, `.` or `..` components.
///
/// Cheap to clone. The root is `/`; no other path ends in `/`.
#[derive(Clone, PartialEq, Eq, PartialOrd, Ord, Hash, derive_more::Display, derive_more::Debug)]
#[display("{_0}")]
#[debug("{_0:?}")]
pub struct FsPath(Arc<str>);

impl FsPath {
    /// Returns the root of the namespace, `/`.
    pub fn root() -> Self {
        Self(Arc::from("/"))
    }

    /// Validates `path` and creates an `FsPath`. One trailing `/` is removed, because shells often
    /// add it.
    ///
    /// # Errors
    /// Fails if the path is relative or too long, or if a component is empty, `.`, `..`, too long
    /// or contains NUL.
    pub fn new(path: &str) -> Result<Self, InvalidPath> {
        if path == "/" {
            return Ok(Self::root());
        }
        let reject = |component: &str, reason| Err(InvalidPath::new(path, component, reason));
        let Some(rest) = path.strip_prefix('/') else {
            return reject("", PathFault::Relative);
        };
        if path.len() > MAX_PATH {
            return reject("", PathFault::TooLong);
        }
        let rest = rest.strip_suffix('/').unwrap_or(rest);
        for name in rest.split('/') {
            if let Some(fault) = name_fault(name) {
                return reject(name, fault);
            }
        }
        Ok(Self(Arc::from(&path[..=rest.len()])))
    }

    /// Creates a path from raw bytes, such as a command-line argument.
    ///
    /// # Errors
    /// Fails if the bytes are not valid UTF-8 or if [`FsPath::new`] rejects the path.
    pub fn from_bytes(path: &[u8]) -> Result<Self, InvalidPath> {
        match std::str::from_utf8(path) {
            Ok(text) => Self::new(text),
            Err(_) => Err(InvalidPath::new(
                &String::from_utf8_lossy(path),
                "",
                PathFault::NotUtf8,
            )),
        }
    }

    /// Returns the path as a string slice.
    pub fn as_str(&self) -> &str {
        &self.0
    }

    /// Returns `true` if this is the root, `/`.
    pub fn is_root(&self) -> bool {
        self.0.len() == 1
    }

    /// Returns the parent directory, or `None` for the root.
    pub fn parent(&self) -> Option<Self> {
        if self.is_root() {
            return None;
        }
        let last_slash = self.0.rfind('/').unwrap_or(0);
        Some(if last_slash == 0 {
            Self::root()
        } else {
            Self(Arc::from(&self.0[..last_slash]))
        })
    }

    /// Returns the last component, or `None` for the root.
    pub fn name(&self) -> Option<&str> {
        let last_slash = self.0.bytes().rposition(|byte| byte == b'/')?;
        self.0.get(last_slash + 1..).filter(|name| !name.is_empty())
    }

    /// Returns the last extension of the name that is not a number, without any suffix, or `""`.
    /// Numbered files such as `train.tfrecord-00007-of-01024` thus have the same type.
    pub fn file_type(&self) -> &str {
        let name = self.name().unwrap_or_default();
        let (_, extensions) = name.split_once('.').unwrap_or_default();
        extensions
            .rsplit('.')
            .filter_map(|extension| extension.split(['-', '_']).next())
            .find(|word| word.contains(char::is_alphabetic))
            .unwrap_or_default()
    }

    /// Returns an iterator over the path's components. The root has none.
    pub fn components(&self) -> impl DoubleEndedIterator<Item = &str> {
        self.0.split('/').filter(|name| !name.is_empty())
    }

    /// Returns the number of components, which is 0 for the root.
    pub fn depth(&self) -> usize {
        self.components().count()
    }

    /// Returns this path with the single component `name` appended.
    ///
    /// # Errors
    /// Fails if `name` is not a valid component or if the resulting path is too long.
    pub fn join(&self, name: &str) -> Result<Self, InvalidPath> {
        self.check_child(name)?;
        Ok(Self(Arc::from(self.child_text(name))))
    }

    /// Checks that appending the component `name` would give a valid path.
    pub(crate) fn check_child(&self, name: &str) -> Result<(), InvalidPath> {
        // The separator is counted even for the root. That can only reject a name that is already
        // too long by itself.
        match name_fault(name) {
            Some(fault) => Err(InvalidPath::new(&self.child_text(name), name, fault)),
            None if self.0.len() + 1 + name.len() > MAX_PATH => Err(InvalidPath::new(
                &self.child_text(name),
                "",
                PathFault::TooLong,
            )),
            None => Ok(()),
        }
    }

    /// Creates a path without validating it. `text` must consist of a valid parent path and a child
    /// name, and [`FsPath::check_child`] must have accepted that name.
    pub(crate) fn new_unchecked(text: &str) -> Self {
        Self(Arc::from(text))
    }

    fn child_text(&self, name: &str) -> String {
        let slash = if self.is_root() { "" } else { "/" };
        [&*self.0, slash, name].concat()
    }

    /// Returns this path with `relative` appended, which may have any number of components. An
    /// empty string returns the path itself.
    ///
    /// # Errors
    /// Fails if the result is not a valid path.
    pub fn join_relative(&self, relative: &str) -> Result<Self, InvalidPath> {
        if relative.is_empty() {
            return Ok(self.clone());
        }
        let slash = if self.is_root() { "" } else { "/" };
        Self::new(&format!("{}{slash}{relative}", self.0))
    }

    /// Returns `true` if this path equals `ancestor` or is under it. Only whole components match.
    pub fn starts_with(&self, ancestor: &FsPath) -> bool {
        self.relative_to(ancestor).is_some()
    }

    /// Returns the part of this path after `ancestor`, without a leading `/`. Returns `""` if the
    /// paths are equal, and `None` if this path is not under `ancestor`.
    pub fn relative_to(&self, ancestor: &FsPath) -> Option<&str> {
        if ancestor.is_root() {
            return Some(&self.0[1..]);
        }
        let rest = self.0.strip_prefix(ancestor.as_str())?;
        if rest.is_empty() {
            return Some(rest);
        }
        rest.strip_prefix('/')
    }

    /// Returns all ancestors, from the root down to the parent. The root has none.
    pub fn ancestors(&self) -> Vec<FsPath> {
        let mut ancestors = Vec::new();
        let mut next = self.parent();
        while let Some(path) = next {
            next = path.parent();
            ancestors.push(path);
        }
        ancestors.reverse();
        ancestors
    }
}

/// Returns the reason why `name` is not a valid path component, or `None` if it is valid.
pub fn name_fault(name: &str) -> Option<PathFault> {
    match name {
        "" => Some(PathFault::Empty),
        "." => Some(PathFault::Dot),
        ".." => Some(PathFault::DotDot),
        _ if name.len() > MAX_NAME => Some(PathFault::NameTooLong),
        // Fast path: almost no name contains NUL or `/`, so scan without branching on each byte.
        _ if !name
            .bytes()
            .fold(false, |bad, byte| bad | (byte == 0) | (byte == b'/')) =>
        {
            None
        }
        _ if name.contains('\0') => Some(PathFault::Nul),
        _ => Some(PathFault::Slash),
    }
}

/// Validates the target of a symbolic link. It may be any relative or absolute text, because the
/// namespace never follows links; the caller interprets them.
///
/// # Errors
/// Fails if the target is empty, is longer than [`MAX_TARGET`] bytes or contains NUL.
pub fn check_target(target: &str) -> Result<(), InvalidPath> {
    if (1..=MAX_TARGET).contains(&target.len()) && !target.contains('\0') {
        return Ok(());
    }
    Err(InvalidPath::new(target, "", PathFault::Target))
}

impl FromStr for FsPath {
    type Err = InvalidPath;
    fn from_str(text: &str) -> Result<Self, Self::Err> {
        Self::new(text)
    }
}

impl AsRef<str> for FsPath {
    fn as_ref(&self) -> &str {
        &self.0
    }
}

/// The reason why a path is invalid.
#[derive(Debug, Clone, Copy, PartialEq, Eq, derive_more::Display)]
pub enum PathFault {
    /// The path does not start with `/`.
    #[display("it must start with '/'")]
    Relative,
    /// The path is longer than [`MAX_PATH`] bytes.
    #[display("it is longer than 4096 bytes")]
    TooLong,
    /// The path has an empty component, as in `/a//b`.
    #[display("it has an empty component ('//')")]
    Empty,
    /// The path has a `.` component.
    #[display("'.' is not allowed as a component")]
    Dot,
    /// The path has a `..` component.
    #[display("'..' is not allowed as a component")]
    DotDot,
    /// A component is longer than [`MAX_NAME`] bytes.
    #[display("a component is longer than 255 bytes")]
    NameTooLong,
    /// A component contains a NUL character.
    #[display("a component contains a NUL character")]
    Nul,
    /// A name that should be a single component contains `/`.
    #[display("a name cannot contain '/'")]
    Slash,
    /// The path is not valid UTF-8.
    #[display("it is not valid UTF-8")]
    NotUtf8,
    /// A symbolic link's target is empty, is longer than [`MAX_TARGET`] bytes or contains NUL.
    #[display("a link target must be 1 to 4095 bytes long and contain no NUL character")]
    Target,
}

/// The error returned for an invalid path. It includes the offending component and the reason.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct InvalidPath {
    path: String,
    component: String,
    fault: PathFault,
}

impl InvalidPath {
    fn new(path: &str, component: &str, fault: PathFault) -> Self {
        // A store URI that was passed instead of a path may contain credentials.
        let is_uri = !path.starts_with('/') && path.contains("://");
        Self {
            path: if is_uri {
                shorten(&crate::redact::redact_url(path))
            } else {
                shorten(path)
            },
            component: shorten(component),
            fault,
        }
    }

    /// Returns the reason why the path is invalid.
    pub fn fault(&self) -> PathFault {
        self.fault
    }
}

impl fmt::Display for InvalidPath {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "invalid path {:?}: {}", self.path, self.fault)?;
        if !self.component.is_empty() && self.component.len() > 2 {
            write!(f, " (component {:?})", self.component)?;
        }
        Ok(())
    }
}

impl std::error::Error for InvalidPath {}

/// Truncates very long text, to keep error messages readable.
fn shorten(text: &str) -> String {
    const MAX_SHOWN_CHARS: usize = 120;
    if text.chars().count() <= MAX_SHOWN_CHARS {
        return text.to_owned();
    }
    let head: String = text.chars().take(MAX_SHOWN_CHARS).collect();
    format!("{head}... ({} bytes)", text.len())
}

#[cfg(test)]
mod tests {
    use super::*;
    use proptest::prelude::*;

    #[test]
    fn a_file_type_ignores_the_numbers_of_shards() {
        for (path, expected) in [
            ("/a.b/song.v2.mp3", "mp3"),
            ("/a.b/part-7", ""),
            ("/array.zarr/0.1.7", ""),
            ("/backup.7z.001", "7z"),
            ("/train.tfrecord-00007-of-01024", "tfrecord"),
        ] {
            assert_eq!(FsPath::new(path).unwrap().file_type(), expected);
        }
    }

    fn fault(path: &str) -> PathFault {
        FsPath::new(path).unwrap_err().fault()
    }

    #[test]
    fn invalid_paths_are_rejected_with_the_reason() {
        assert_eq!(fault("a/b"), PathFault::Relative);
        assert_eq!(fault(""), PathFault::Relative);
        assert_eq!(fault("/a//b"), PathFault::Empty);
        assert_eq!(fault("//"), PathFault::Empty);
        assert_eq!(fault("/a/./b"), PathFault::Dot);
        assert_eq!(fault("/a/.."), PathFault::DotDot);
        assert_eq!(fault("/a\0b"), PathFault::Nul);
        assert_eq!(
            fault(&format!("/{}", "x".repeat(256))),
            PathFault::NameTooLong
        );
        assert_eq!(fault(&"/abc".repeat(1025)), PathFault::TooLong);
        assert!(FsPath::new(&format!("/{}", "x".repeat(255))).is_ok());
        assert_eq!(
            FsPath::from_bytes(b"/a\xff").unwrap_err().fault(),
            PathFault::NotUtf8
        );
    }

    #[test]
    fn parent_name_and_join_agree() {
        let path = FsPath::new("/a/b/").unwrap();
        assert_eq!(path.as_str(), "/a/b");
        assert_eq!(path.parent().unwrap().as_str(), "/a");
        assert_eq!(path.name(), Some("b"));
        assert_eq!(path.parent().unwrap().join("b").unwrap(), path);
        assert_eq!(FsPath::root().parent(), None);
        assert_eq!(path.ancestors().len(), 2);
    }

    #[test]
    fn prefixes_are_compared_by_component() {
        let path = FsPath::new("/data/ab").unwrap();
        assert!(!path.starts_with(&FsPath::new("/data/a").unwrap()));
        assert!(path.starts_with(&FsPath::new("/data").unwrap()));
        assert_eq!(path.relative_to(&FsPath::root()), Some("data/ab"));
        assert_eq!(path.relative_to(&path), Some(""));
    }

    proptest! {
        #[test]
        fn an_accepted_path_reads_back_as_itself(text in "(/[a-zA-Z0-9 ._é-]{1,12}){1,8}") {
            if let Ok(path) = FsPath::new(&text) {
                prop_assert_eq!(FsPath::new(path.as_str()).unwrap(), path.clone());
                let rebuilt = path.components().try_fold(FsPath::root(), |p, c| p.join(c)).unwrap();
                prop_assert_eq!(rebuilt, path);
            }
        }
    }
}

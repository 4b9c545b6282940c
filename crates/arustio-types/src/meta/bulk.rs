//! The classes by which files count as being in bulk use. See `docs/design/lookup.md`.

use std::num::NonZeroU32;

/// The maximum number of classes that a response reports as being in bulk use.
pub const MAX_BULK_CLASSES: usize = 6;
/// The maximum number of paths in one report of opens.
pub const MAX_REPORTED_OPENS: usize = 256;

/// The type of a file: a hash of its extension without digits, so that the shards
/// `a.tfrecord-01` and `a.tfrecord-02` have the same one.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Hash, PartialOrd, Ord)]
pub struct FileClass(pub NonZeroU32);

impl FileClass {
    /// Returns the class of the file `name`, or `None` if it has neither an extension nor a digit.
    pub fn of(name: &str) -> Option<Self> {
        let extension = match name.rsplit_once('.') {
            Some((stem, extension)) if !stem.is_empty() && !extension.is_empty() => extension,
            _ if name.bytes().any(|byte| byte.is_ascii_digit()) => "",
            _ => return None,
        };
        // FNV-1a, because clients and servers of different builds have to agree.
        let letters = extension.bytes().filter(|byte| !byte.is_ascii_digit());
        let hash = letters.fold(0x811c_9dc5_u32, |hash, byte| {
            (hash ^ u32::from(byte)).wrapping_mul(0x0100_0193)
        });
        NonZeroU32::new(hash).map(Self)
    }
}

/// A set of up to [`MAX_BULK_CLASSES`] classes. Collecting more drops the later ones.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Default)]
pub struct BulkClasses([Option<FileClass>; MAX_BULK_CLASSES]);

impl BulkClasses {
    /// Returns whether the set has the class of the file `name`.
    pub fn includes(&self, name: &str) -> bool {
        !self.is_empty() && FileClass::of(name).is_some_and(|it| self.0.contains(&Some(it)))
    }

    /// Returns whether the set has no class.
    pub fn is_empty(&self) -> bool {
        self.0[0].is_none()
    }

    /// Returns the classes.
    pub fn iter(&self) -> impl Iterator<Item = FileClass> + use<> {
        self.0.into_iter().flatten()
    }
}

impl FromIterator<FileClass> for BulkClasses {
    fn from_iter<I: IntoIterator<Item = FileClass>>(classes: I) -> Self {
        let mut classes = classes.into_iter().fuse();
        Self(std::array::from_fn(|_| classes.next()))
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_class_is_the_extension_without_digits() {
        let class = |name| FileClass::of(name).unwrap();
        assert_eq!(class("a.jpg"), class("0001.tar.jpg"));
        assert_eq!(class("a.tfrecord-01"), class("a.tfrecord-02"));
        assert_eq!(class("part-00001"), class("shard.7"));
        assert_ne!(class("a.jpg"), class("labels.json"));
        assert_ne!(class("a.jpg"), class("part-00001"));
        for name in ["latest", "_SUCCESS", ".env", "done."] {
            assert_eq!(FileClass::of(name), None, "{name}");
        }
    }
}

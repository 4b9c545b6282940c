//! A compact list of the relative paths in a tree.
//!
//! Paths are added in walk order, so each shares a prefix with the previous one and only the
//! remaining suffix is stored (prefix compression). The list has a size limit. Paths beyond it are
//! only counted, and have to be handled by a later run.

use crate::entry::{TreeKind, is_below};

/// The maximum encoded size of a list, in bytes. A typical path takes 10 to 40 bytes.
const MAX_LIST_BYTES: usize = 64 << 20;

/// A prefix-compressed list of relative paths in walk order, with a size limit.
#[derive(Debug)]
pub(crate) struct NameList {
    /// The encoded paths. Each is the length of the prefix shared with the previous path
    /// (little-endian `u16`), the remaining bytes, and a NUL byte.
    bytes: Vec<u8>,
    max_bytes: usize,
    /// The most recently added path, with a trailing slash if it is a directory.
    last: Vec<u8>,
    count: u64,
    omitted: u64,
}

impl Default for NameList {
    fn default() -> Self {
        Self {
            bytes: Vec::new(),
            max_bytes: MAX_LIST_BYTES,
            last: Vec::new(),
            count: 0,
            omitted: 0,
        }
    }
}

impl NameList {
    /// Appends a path, or counts it as omitted if the list is full.
    pub(crate) fn push(&mut self, name: &str, kind: TreeKind) {
        let end: &[u8] = match kind {
            TreeKind::Directory => b"/",
            TreeKind::File | TreeKind::Stream => b"",
        };
        let name = [name.as_bytes(), end].concat();
        let pairs = self.last.iter().zip(&name);
        let common = pairs.take_while(|(one, other)| one == other).count();
        let common = u16::try_from(common).unwrap_or(u16::MAX);
        let rest = &name[common.into()..];
        if self.bytes.len() + rest.len() + 3 > self.max_bytes {
            self.omitted += 1;
            return;
        }
        self.bytes.extend_from_slice(&common.to_le_bytes());
        self.bytes.extend_from_slice(rest);
        self.bytes.push(0);
        self.count += 1;
        self.last = name;
    }

    /// Returns whether the most recently added entry is a directory that contains `name`.
    pub(crate) fn is_in_last_directory(&self, name: &str) -> bool {
        self.last.ends_with(b"/") && name.as_bytes().starts_with(&self.last)
    }

    /// Returns whether the most recently added entry is inside the directory `dir`.
    pub(crate) fn last_is_below(&self, dir: &str) -> bool {
        is_below(&String::from_utf8_lossy(&self.last), dir)
    }

    /// Returns the number of paths that were pushed, including omitted ones.
    pub(crate) fn count(&self) -> u64 {
        self.count + self.omitted
    }

    /// Returns the number of paths that were omitted because the list was full.
    pub(crate) fn omitted(&self) -> u64 {
        self.omitted
    }

    /// Returns the stored paths and their kinds, in insertion order.
    pub(crate) fn iter(&self) -> impl Iterator<Item = (String, TreeKind)> {
        let mut bytes = self.bytes.as_slice();
        let mut name = Vec::new();
        std::iter::from_fn(move || {
            let (common, rest) = bytes.split_first_chunk()?;
            let end = rest.iter().position(|byte| *byte == 0)?;
            name.truncate(u16::from_le_bytes(*common).into());
            name.extend_from_slice(&rest[..end]);
            bytes = &rest[end + 1..];
            let text = String::from_utf8_lossy(&name);
            Some(match text.strip_suffix('/') {
                Some(directory) => (directory.to_owned(), TreeKind::Directory),
                None => (text.into_owned(), TreeKind::File),
            })
        })
    }

    /// Returns the stored directories in post-order: each comes after its subdirectories.
    pub(crate) fn directories(&self) -> impl Iterator<Item = String> {
        let all = self.iter();
        let directories = all.filter(|(_, kind)| *kind == TreeKind::Directory);
        let mut directories = directories.map(|(name, _)| name).peekable();
        let mut open: Vec<String> = Vec::new();
        std::iter::from_fn(move || {
            while let Some(next) =
                directories.next_if(|name| open.last().is_none_or(|last| is_below(name, last)))
            {
                open.push(next);
            }
            open.pop()
        })
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn names_round_trip_and_are_stored_compactly() {
        let names = [
            ("a", TreeKind::Directory),
            ("a/b", TreeKind::Directory),
            ("a/b/größe", TreeKind::File),
            ("a/b/gröber", TreeKind::File),
            ("a/c", TreeKind::Directory),
            ("a.txt", TreeKind::File),
            ("d", TreeKind::Directory),
        ];
        let mut list = NameList::default();
        names.iter().for_each(|(name, kind)| list.push(name, *kind));
        let all: Vec<_> = list.iter().collect();
        assert_eq!(all, names.map(|(name, kind)| (name.to_owned(), kind)));
        let directories: Vec<_> = list.directories().collect();
        assert_eq!(directories, ["a/b", "a/c", "a", "d"]);
        assert!(list.is_in_last_directory("d/x") && !list.is_in_last_directory("dx"));

        let mut list = NameList::default();
        let name = |n| format!("year=2026/month=12/part-{n:08}.parquet");
        (0..100_000).for_each(|n| list.push(&name(n), TreeKind::File));
        assert!(list.bytes.len() < 1_500_000, "{}", list.bytes.len());
        assert_eq!(list.iter().last().unwrap().0, name(99_999));
    }

    #[test]
    fn full_list_counts_omitted_names() {
        let mut list = NameList {
            max_bytes: 20,
            ..NameList::default()
        };
        for name in ["one", "two", "three", "four", "five"] {
            list.push(name, TreeKind::File);
        }
        assert_eq!((list.count(), list.omitted()), (5, 2));
        let kept: Vec<_> = list.iter().map(|(name, _)| name).collect();
        assert_eq!(kept, ["one", "two", "three"]);
    }
}

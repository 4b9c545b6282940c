//! One page of a recursive listing, which shows for many paths whether they are free (L3).
//!
//! A window is not merged into the namespace. It only determines what the store has at a given key
//! or under a given prefix, and returns `None` for those outside its range.

use arustio_types::{FsPath, LogIndex, UfsKey};
use arustio_ufs::key::just_before;
use arustio_ufs::{UfsListOptions, UnderFileSystem};
use futures::TryStreamExt as _;
use tokio::time::Instant;

/// The keys of one directory tree from a given key on, as far as one page reaches.
#[derive(Debug)]
pub(super) struct KeyWindow {
    /// The directory whose tree was listed.
    pub(super) root: FsPath,
    /// A log index from before the listing.
    pub(super) seen: LogIndex,
    pub(super) listed_at: Instant,
    range: ListedKeys,
}

#[derive(Debug)]
struct ListedKeys {
    /// The prefix of the listing: the root's key, with or without a slash.
    prefix: UfsKey,
    /// The key from which the page is complete.
    from: UfsKey,
    /// The key up to which the page is complete, or `None` if it reaches the end of the tree.
    to: Option<UfsKey>,
    /// In ascending order.
    keys: Vec<UfsKey>,
}

impl KeyWindow {
    /// Lists one page of the keys of `root` that start with `prefix`, from the key `from` on.
    pub(super) async fn list(
        ufs: &dyn UnderFileSystem,
        root: FsPath,
        prefix: UfsKey,
        from: UfsKey,
        seen: LogIndex,
    ) -> arustio_ufs::Result<Self> {
        let listed_at = Instant::now();
        let mut pages = ufs.list(UfsListOptions {
            start_after: just_before(from.as_str()).filter(|_| from != prefix),
            ..UfsListOptions::all(prefix.as_str())
        });
        let (entries, to) = match pages.try_next().await? {
            Some(page) if page.skipped.is_empty() => (page.entries, page.next),
            // The position of a skipped entry is unknown, so the window covers no key.
            Some(_) => (Vec::new(), Some(UfsKey::new(""))),
            None => (Vec::new(), None),
        };
        let keys = entries.into_iter().map(|entry| entry.key).collect();
        let range = ListedKeys {
            prefix,
            from,
            to,
            keys,
        };
        Ok(Self {
            root,
            seen,
            listed_at,
            range,
        })
    }

    /// Returns whether the store has an object at `key`, or `None` if the window does not show that.
    pub(super) fn has_key(&self, key: &UfsKey) -> Option<bool> {
        self.range.has_key(key)
    }

    /// Returns whether the store has objects under the directory prefix `dir`, or `None` if the
    /// window does not show that.
    pub(super) fn has_keys_under(&self, dir: &UfsKey) -> Option<bool> {
        self.range.has_keys_under(dir)
    }

    /// Returns whether the window shows the keys under `dir`, or starts among them.
    pub(super) fn reaches(&self, dir: &UfsKey) -> bool {
        self.has_keys_under(dir).is_some() || is_under(&self.range.from, dir)
    }

    /// Returns whether a window from the start of the root is likely to reach `dir`, which this one
    /// does not. This one has then shown that the rest of the tree is small.
    pub(super) fn should_restart_for(&self, dir: &UfsKey) -> bool {
        self.range.to.is_none() && !self.reaches(dir)
    }
}

impl ListedKeys {
    fn has_key(&self, key: &UfsKey) -> Option<bool> {
        let is_covered = is_under(key, &self.prefix)
            && self.from <= *key
            && self.to.as_ref().is_none_or(|to| key <= to);
        is_covered.then(|| self.keys.binary_search(key).is_ok())
    }

    fn has_keys_under(&self, dir: &UfsKey) -> Option<bool> {
        let first = self.keys.get(self.keys.partition_point(|key| key < dir));
        if first.is_some_and(|key| is_under(key, dir)) {
            return Some(true);
        }
        let ends_in_dir = self.to.as_ref().is_some_and(|to| is_under(to, dir));
        self.has_key(dir).filter(|_| !ends_in_dir)
    }
}

fn is_under(key: &UfsKey, dir: &UfsKey) -> bool {
    key.as_str().starts_with(dir.as_str())
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn l3_a_window_proves_nothing_outside_its_range() {
        let range = ListedKeys {
            prefix: UfsKey::new("a/"),
            from: UfsKey::new("a/c/m"),
            to: Some(UfsKey::new("a/g.txt")),
            keys: ["a/d", "a/e/1", "a/g.txt"].map(UfsKey::new).into(),
        };
        for (path, has_key, has_keys_under) in [
            ("a", None, Some(true)),
            ("a/b", None, None),
            ("a/c", None, None),
            ("a/c/m", Some(false), Some(false)),
            ("a/d", Some(true), Some(false)),
            ("a/e", Some(false), Some(true)),
            // `a/g/` sorts after `a/g.txt`.
            ("a/g", Some(false), None),
            ("a/h", None, None),
        ] {
            assert_eq!(range.has_key(&UfsKey::new(path)), has_key, "{path}");
            let dir = UfsKey::new(&format!("{path}/"));
            assert_eq!(range.has_keys_under(&dir), has_keys_under, "{path}");
        }
    }
}

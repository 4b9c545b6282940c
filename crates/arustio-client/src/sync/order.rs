//! Pure functions that interpret the pages of a store listing, and convert between key order and
//! name order.
//!
//! A store sorts a directory's children by key, where a file is `name` and a directory is `name/`,
//! so `a.txt` comes before `a/`. The namespace sorts them by name, so `a` comes before `a.txt`. A
//! page is complete for a range of *keys*, and an entry is final only when both of its possible
//! keys sort before the end of that range.

use std::collections::{BTreeMap, HashMap};

use arustio_client_core::error::{FsError, Result};
use arustio_types::meta::FileStatus;
use arustio_types::meta::merge::{
    KeyRange, LeafDirectory, MAX_MERGE_ENTRIES, MergeEntry, MergeKind, narrowed_mode,
};

use arustio_types::path::name_fault;
use arustio_types::{ErrorKind, ObjectVersion, Timestamp, UfsKey};
use arustio_ufs::key::{Child, classify_child};
use arustio_ufs::{ListPage, ObjectEntry};

/// The entries of one directory that one page of a store listing contains.
#[derive(Debug, Clone, PartialEq)]
pub(crate) struct ListingSlice {
    /// The range of keys, relative to the directory, for which `entries` is complete.
    pub(crate) range: KeyRange,
    /// The entries in key order, with each name at most once.
    pub(crate) entries: Vec<MergeEntry>,
    /// The number of keys that cannot be represented as entries.
    pub(crate) unusable: u64,
    /// The version of the listed directory's marker (the empty object that represents it), if the
    /// page contains it.
    pub(crate) marker: Option<ObjectVersion>,
}

/// Converts one page of the store listing of `prefix` into that directory's entries and the key
/// range that they cover. The range starts at `from`, a key relative to `prefix`.
pub(crate) fn slice(prefix: &UfsKey, from: String, page: ListPage) -> Result<ListingSlice> {
    let to = page
        .next
        .as_ref()
        .map(|next| exclusive_end(prefix, next))
        .transpose()?;
    let mut slice = ListingSlice {
        range: KeyRange { from, to },
        entries: Vec::with_capacity(page.key_count()),
        unusable: page.skipped.len() as u64,
        marker: None,
    };
    // Subdirectory names, each with its marker and its mode if the page has those.
    let mut directories = HashMap::new();
    for common in &page.common_prefixes {
        match classify_child(prefix, common, 0) {
            Ok(Child::Directory(name)) => {
                let mode = page.prefix_modes.get(common).copied();
                directories.insert(name.to_owned(), (None, mode));
            }
            // A prefix that continues from the previous page was already counted there.
            _ if is_at_or_after(prefix, common, &slice.range.from) => slice.unusable += 1,
            _ => {}
        }
    }
    for entry in &page.entries {
        if let Ok(Child::Directory(name)) = classify_child(prefix, &entry.key, entry.size) {
            directories.insert(name.to_owned(), (Some(entry.version.clone()), entry.mode));
        }
    }
    for entry in &page.entries {
        match classify_child(prefix, &entry.key, entry.size) {
            Ok(Child::OwnMarker) => slice.marker = Some(entry.version.clone()),
            Ok(Child::Directory(_)) => {}
            // A directory takes precedence over a file with the same name.
            Ok(Child::File(name)) if directories.contains_key(name) => slice.unusable += 1,
            Ok(Child::File(name)) => slice.entries.push(file_entry(name, entry)),
            Err(_) => slice.unusable += 1,
        }
    }
    let directory = |(name, (marker, mode))| MergeEntry {
        name,
        mode,
        kind: MergeKind::Directory {
            marker,
            marker_deleted: false,
            modified: None,
        },
    };
    slice.entries.extend(directories.into_iter().map(directory));
    slice.entries.sort_by_cached_key(child_key);
    // Ignore keys that the store listed out of range, which could cause entries to be lost.
    slice
        .entries
        .retain(|entry| slice.range.contains(&child_key(entry)));
    Ok(slice)
}

fn is_at_or_after(prefix: &UfsKey, key: &UfsKey, from: &str) -> bool {
    let rest = key.as_str().strip_prefix(prefix.as_str());
    rest.is_none_or(|rest| rest >= from)
}

/// The number of directories after which [`split_by_dir`] stops and leaves the rest of a page for
/// the next call. In the worst case, each of a page's 1,000 keys is nested in hundreds of
/// directories.
const MAX_DIRS_PER_SPLIT: usize = 1_000;

/// The part of a recursive listing's page that belongs to one directory.
#[derive(Debug)]
pub(crate) struct DirPage {
    /// The index of the parent directory in the level above.
    pub(crate) parent_index: usize,
    /// The prefix of all keys in the directory.
    pub(crate) prefix: UfsKey,
    /// The page that a non-recursive listing of this directory would have returned.
    pub(crate) page: ListPage,
    /// The subdirectories whose files can be merged together with `page`.
    pub(crate) leaves: Vec<LeafDirectory>,
}

impl DirPage {
    /// Returns the directory's contents if it ends on this page and has only usable files.
    fn to_leaf(&self) -> Option<LeafDirectory> {
        if self.page.next.is_some() || !self.page.common_prefixes.is_empty() {
            return None;
        }
        let mut files = Vec::new();
        for entry in &self.page.entries {
            match classify_child(&self.prefix, &entry.key, entry.size).ok()? {
                Child::OwnMarker => {}
                Child::Directory(_) => return None,
                Child::File(name) => files.push(file_entry(name, entry)),
            }
        }
        let name = dir_name(&self.prefix).to_owned();
        Some(LeafDirectory { name, files })
    }
}

/// Returns the last component of a directory's key prefix.
pub(crate) fn dir_name(prefix: &UfsKey) -> &str {
    prefix
        .as_str()
        .trim_end_matches('/')
        .rsplit('/')
        .next()
        .unwrap_or_default()
}

/// Sets the [`DirPage::leaves`] of all directories in `levels`. `is_eligible` must reject a directory
/// that starts before the page.
pub(crate) fn attach_leaves(levels: &mut [Vec<DirPage>], is_eligible: impl Fn(&DirPage) -> bool) {
    let mut parents: &mut [DirPage] = &mut [];
    for level in levels {
        for dir in level.iter() {
            if let Some(parent) = parents.get_mut(dir.parent_index)
                && is_eligible(dir)
            {
                parent.leaves.extend(dir.to_leaf());
            }
        }
        parents = level;
    }
}

/// Returns as many of the `leaves` in `range` as fit into one command.
pub(crate) fn leaves_in(leaves: &[LeafDirectory], range: &KeyRange) -> Vec<LeafDirectory> {
    let mut files = 0;
    leaves
        .iter()
        .filter(|leaf| range.contains(&format!("{}/", leaf.name)))
        .take_while(|leaf| {
            files += leaf.files.len().max(1);
            files <= MAX_MERGE_ENTRIES
        })
        .cloned()
        .collect()
}

/// Splits a page of a recursive store listing into one page per directory, grouped by depth in the
/// tree. Also returns the last key that was consumed, if more keys may follow it.
///
/// `open` lists the directories that continue from the previous page. Each of them comes first in
/// the group for its depth. After [`MAX_DIRS_PER_SPLIT`] directories, the remaining keys stay in
/// `page`.
pub(crate) fn split_by_dir(
    open: Vec<UfsKey>,
    page: &mut ListPage,
) -> (Vec<Vec<DirPage>>, Option<UfsKey>) {
    let mut splitter = PageSplitter {
        depth: open.len().saturating_sub(1),
        count: 0,
        levels: open
            .into_iter()
            .map(|dir| vec![empty_dir_page(0, dir)])
            .collect(),
    };
    let mut last_key = None;
    // The last consumed key, as an entry of the innermost open directory.
    let mut innermost = None;
    let mut keys = std::mem::take(&mut page.entries).into_iter();
    while splitter.count < MAX_DIRS_PER_SPLIT
        && let Some(entry) = keys.next()
    {
        last_key = Some(entry.key.clone());
        innermost = splitter.insert(entry);
    }
    page.entries = keys.collect();
    if page.entries.is_empty() {
        last_key.clone_from(&page.next);
    }
    if last_key.is_some() {
        splitter.mark_continued(innermost);
    }
    if let Some(outermost) = splitter
        .levels
        .first_mut()
        .and_then(|level| level.first_mut())
    {
        outermost.page.skipped = std::mem::take(&mut page.skipped);
    }
    (splitter.levels, last_key)
}

fn empty_dir_page(parent_index: usize, prefix: UfsKey) -> DirPage {
    DirPage {
        parent_index,
        prefix,
        page: ListPage::default(),
        leaves: Vec::new(),
    }
}

/// The state of [`split_by_dir`]: the directories found so far, grouped by depth in the tree. The
/// last directory of each group, down to `depth`, is still open for more keys. Together, these open
/// directories form the path to the current key.
struct PageSplitter {
    levels: Vec<Vec<DirPage>>,
    depth: usize,
    /// The number of directories opened so far.
    count: usize,
}

impl PageSplitter {
    fn current_dir(&mut self) -> Option<&mut DirPage> {
        self.levels.get_mut(self.depth)?.last_mut()
    }

    /// Adds an object to the page of its directory, opening directories as needed. Returns the key
    /// or common prefix that represents it in the innermost open directory.
    fn insert(&mut self, entry: ObjectEntry) -> Option<UfsKey> {
        let key = entry.key.clone();
        let contains_key = |dir: &mut DirPage| key.as_str().starts_with(dir.prefix.as_str());
        while self.depth > 0 && !self.current_dir().is_some_and(contains_key) {
            self.depth -= 1;
        }
        loop {
            let current = self.current_dir()?;
            let rest = key.as_str().strip_prefix(current.prefix.as_str())?;
            let Some(slash) = rest.find('/') else {
                current.page.entries.push(entry);
                return Some(key);
            };
            let end = current.prefix.as_str().len() + slash;
            let dir = UfsKey::new(&key.as_str()[..=end]);
            if name_fault(&rest[..slash]).is_some() {
                // Report an invalid directory name once, like a common prefix, however many keys it
                // has.
                if current.page.common_prefixes.last() != Some(&dir) {
                    current.page.common_prefixes.push(dir.clone());
                }
                return Some(dir);
            }
            // A directory's marker sorts before all of its contents.
            if key == dir && entry.size == 0 {
                current.page.entries.push(entry.clone())
            } else {
                current.page.common_prefixes.push(dir.clone())
            }
            self.open(dir);
        }
    }

    fn open(&mut self, dir: UfsKey) {
        let parent_index = self
            .levels
            .get(self.depth)
            .map_or(0, |level| level.len().saturating_sub(1));
        self.depth += 1;
        self.count += 1;
        if self.levels.len() == self.depth {
            self.levels.push(Vec::new());
        }
        if let Some(level) = self.levels.get_mut(self.depth) {
            level.push(empty_dir_page(parent_index, dir));
        }
    }

    /// Marks the listings of all unfinished directories as continuing on the next page. `innermost`
    /// is the last key that was added to the deepest of these directories.
    fn mark_continued(&mut self, innermost: Option<UfsKey>) {
        let mut next = innermost;
        for level in self.levels.iter_mut().take(self.depth + 1).rev() {
            if let Some(dir) = level.last_mut() {
                dir.page.next = next.replace(dir.prefix.clone());
            }
        }
    }
}

/// Converts a listed object into the entry that a sync records in the namespace for the file
/// `name`.
pub(crate) fn file_entry(name: &str, entry: &ObjectEntry) -> MergeEntry {
    MergeEntry {
        name: name.to_owned(),
        mode: entry.mode,
        kind: MergeKind::File {
            size: entry.size,
            version: entry.version.clone(),
            modified: entry.modified,
            write_id: entry.write_id,
            target: entry.target.clone(),
            listed: true,
            headers: entry.headers.clone(),
        },
    }
}

/// Returns an entry's key relative to its directory: `name` for a file, and `name/` for a
/// directory.
pub(crate) fn child_key(entry: &MergeEntry) -> String {
    match entry.kind {
        MergeKind::File { .. } => entry.name.clone(),
        MergeKind::Directory { .. } => format!("{}/", entry.name),
    }
}

/// Returns the exclusive end, relative to `prefix`, of a page whose last key is `next`.
fn exclusive_end(prefix: &UfsKey, next: &UfsKey) -> Result<String> {
    match next.as_str().strip_prefix(prefix.as_str()) {
        Some(rest) => Ok(format!("{rest}\0")),
        None => Err(FsError::new(
            ErrorKind::Unavailable,
            format!("the store listed {next:?}, which is outside the requested prefix {prefix:?}"),
        )),
    }
}

/// Splits a part of a store listing into contiguous key ranges of at most [`MAX_MERGE_ENTRIES`]
/// entries, the limit of one metadata command. Each range comes with all of its entries.
pub(crate) fn split_for_merge(slice: ListingSlice) -> Vec<(KeyRange, Vec<MergeEntry>)> {
    let mut parts = Vec::new();
    let mut from = slice.range.from;
    let mut rest = slice.entries;
    while rest.len() > MAX_MERGE_ENTRIES {
        let tail = rest.split_off(MAX_MERGE_ENTRIES);
        let to = rest.last().map(|last| format!("{}\0", child_key(last)));
        let range = KeyRange {
            from: std::mem::replace(&mut from, to.clone().unwrap_or_default()),
            to,
        };
        parts.push((range, std::mem::replace(&mut rest, tail)));
    }
    let range = KeyRange {
        from,
        to: slice.range.to,
    };
    parts.push((range, rest));
    parts
}

/// Converts `bound`, an upper bound on the store keys in a directory, into an upper bound on entry
/// names. If a name sorts before the result, both of its possible keys (`name` and `name/`) sort
/// before `bound`.
pub(crate) fn final_name_bound(bound: &str) -> &str {
    for (at, _) in bound.char_indices().skip(1) {
        let name = &bound[..at];
        if format!("{name}/").as_str() >= bound {
            return name;
        }
    }
    bound
}

/// The namespace's entries of a directory that have been read but not yet compared with the
/// store's, by child key.
#[derive(Debug, Default)]
pub(crate) struct KnownEntries(BTreeMap<String, FileStatus>);

impl KnownEntries {
    /// Adds the entries of one page from the namespace whose child keys are at or after `start`.
    pub(crate) fn extend(&mut self, entries: impl IntoIterator<Item = FileStatus>, start: &str) {
        for status in entries {
            let Some(name) = status.path.name() else {
                continue;
            };
            let slash = if status.is_dir() { "/" } else { "" };
            let key = format!("{name}{slash}");
            if key.as_str() >= start {
                self.0.insert(key, status);
            }
        }
    }

    /// Returns the number of entries.
    pub(crate) fn len(&self) -> usize {
        self.0.len()
    }

    /// Compares the buffered namespace entries with `slice`, a part of the store listing, and
    /// returns the differences. Removes the compared entries from the buffer.
    pub(crate) fn compare(&mut self, slice: &ListingSlice) -> Difference {
        let mut known = match &slice.range.to {
            Some(to) => {
                let later = self.0.split_off(to);
                std::mem::replace(&mut self.0, later)
            }
            None => std::mem::take(&mut self.0),
        };
        let mut difference = Difference::default();
        for entry in &slice.entries {
            match known.remove(&child_key(entry)) {
                Some(status) if matches_entry(&status, entry) => {}
                Some(status) => difference.stale.push(status),
                None => difference.has_new = true,
            }
        }
        difference.stale.extend(known.into_values());
        difference
    }
}

/// The differences between the namespace and the store in one key range.
#[derive(Debug, Default)]
pub(crate) struct Difference {
    /// Whether the store has entries that the namespace does not.
    pub(crate) has_new: bool,
    /// The namespace's entries that are missing from the store or have changed there.
    pub(crate) stale: Vec<FileStatus>,
}

/// Returns the last modification time of the files among `entries`.
pub(super) fn newest_file<'a>(
    entries: impl IntoIterator<Item = &'a MergeEntry>,
) -> Option<Timestamp> {
    let times = entries.into_iter().filter_map(|entry| match entry.kind {
        MergeKind::File { modified, .. } => Some(modified),
        MergeKind::Directory { .. } => None,
    });
    times.max()
}

/// Returns whether the namespace's `status` already matches the store's `entry`, so that it needs
/// no update.
pub(crate) fn matches_entry(status: &FileStatus, entry: &MergeEntry) -> bool {
    let is_narrower = |mode| narrowed_mode(status.mode, mode) != status.mode;
    if entry.mode.is_some_and(is_narrower) && !status.is_link() && !status.mount_point {
        return false;
    }
    match &entry.kind {
        MergeKind::Directory {
            marker,
            marker_deleted,
            ..
        } => {
            status.is_dir()
                && !marker_deleted
                && !(status.time_unknown && entry.kind.modified().is_some())
                && marker.as_ref().is_none_or(|marker| {
                    status.source.as_ref().map(|source| &source.version) == Some(marker)
                })
        }
        MergeKind::File {
            version,
            size,
            target,
            listed,
            ..
        } => {
            !status.is_dir()
                && (*listed || !status.maybe_link)
                && (target.is_none() || status.target == *target)
                && status.size == *size
                && (status.source.as_ref()).is_some_and(|recorded| {
                    recorded.version == *version
                        && recorded.version.storage_class == version.storage_class
                        && !version.is_rewrite_of(&recorded.version)
                })
        }
    }
}

#[cfg(test)]
mod tests {
    use arustio_types::Timestamp;
    use arustio_ufs::EntryKind;
    use proptest::prelude::*;

    use super::*;

    fn object(key: &str, size: u64) -> ObjectEntry {
        ObjectEntry {
            key: UfsKey::new(key),
            kind: EntryKind::Object,
            size,
            modified: Timestamp::default(),
            version: ObjectVersion::new("v"),
            write_id: None,
            link: false,
            headers: None,
            target: None,
            recently_modified: false,
            mode: None,
        }
    }

    #[test]
    fn a_page_covers_a_key_range_and_tolerates_invalid_keys() {
        let page = ListPage {
            store_time: None,
            entries: vec![
                object("d/", 0),
                object("d/a", 3),
                object("d/a.txt", 1),
                object("d/..", 1),
            ],
            common_prefixes: vec![UfsKey::new("d/a/"), UfsKey::new("d//")],
            prefix_modes: BTreeMap::new(),
            skipped: Vec::new(),
            next: Some(UfsKey::new("d/a/")),
        };
        let slice = slice(&UfsKey::new("d/"), String::new(), page).unwrap();
        let keys: Vec<String> = slice.entries.iter().map(child_key).collect();
        assert_eq!(keys, ["a.txt", "a/"]);
        assert_eq!(slice.unusable, 3);
        assert!(slice.marker.is_some());
        assert_eq!(slice.range.to.as_deref(), Some("a/\0"));
    }

    /// Returns, for each directory, its prefix, its child keys, and whether this page is its last.
    fn names_by_dir(levels: &[Vec<DirPage>]) -> Vec<(String, Vec<String>, bool)> {
        let dirs = levels.iter().flatten().map(|dir| {
            let slice = slice(&dir.prefix, String::new(), dir.page.clone()).unwrap();
            let names = slice.entries.iter().map(child_key).collect();
            (dir.prefix.to_string(), names, slice.range.to.is_none())
        });
        dirs.collect()
    }

    #[test]
    fn a_recursive_page_splits_into_one_page_per_directory() {
        let expected = |prefix: &str, names: &[&str], ends| {
            let names = names.iter().map(|name| (*name).to_owned()).collect();
            (prefix.to_owned(), names, ends)
        };
        let keys = [
            "a", "a.txt", "a/", "a//x", "a//y", "a/b/c", "a/b/d", "e/f/g",
        ];
        let mut page = ListPage {
            entries: keys.map(|key| object(key, 0)).to_vec(),
            next: Some(UfsKey::new("e/f/g")),
            ..ListPage::default()
        };
        let (levels, last_key) = split_by_dir(vec![UfsKey::new("")], &mut page);
        assert_eq!(last_key, Some(UfsKey::new("e/f/g")));
        let first = [
            expected("", &["a.txt", "a/", "e/"], false),
            expected("a/", &["b/"], true),
            expected("e/", &["f/"], false),
            expected("a/b/", &["c", "d"], true),
            expected("e/f/", &["g"], false),
        ];
        assert_eq!(names_by_dir(&levels), first);
        let parent_indexes: Vec<usize> = levels
            .iter()
            .flatten()
            .map(|dir| dir.parent_index)
            .collect();
        assert_eq!(parent_indexes, [0, 0, 0, 0, 1]);
        // Directories that were open get a last page, even if it is empty.
        let open = ["", "e/", "e/f/"].map(UfsKey::new).to_vec();
        let mut page = ListPage {
            entries: vec![object("e/h", 1), object("i", 1)],
            ..ListPage::default()
        };
        let (levels, last_key) = split_by_dir(open, &mut page);
        assert_eq!(last_key, None);
        let second = [
            expected("", &["i"], true),
            expected("e/", &["h"], true),
            expected("e/f/", &[], true),
        ];
        assert_eq!(names_by_dir(&levels), second);
    }

    #[test]
    fn a_page_with_very_many_directories_is_split_in_several_steps() {
        let deep = |n| object(&format!("{n:04}/{}f", "d/".repeat(299)), 1);
        let mut page = ListPage {
            entries: (0..10).map(deep).collect(),
            ..ListPage::default()
        };
        let mut open = vec![UfsKey::new("")];
        let mut parts = 0;
        loop {
            let (levels, last_key) = split_by_dir(open, &mut page);
            let directories = levels.iter().map(Vec::len).sum::<usize>();
            assert!(directories < MAX_DIRS_PER_SPLIT + 700, "{directories}");
            parts += 1;
            if last_key.is_none() {
                break;
            }
            let last = levels.iter().filter_map(|level| level.last());
            let last = last.filter(|dir| dir.page.next.is_some());
            open = last.map(|dir| dir.prefix.clone()).collect();
            assert_eq!(open.len(), 301);
        }
        assert_eq!(parts, 3);
    }

    #[test]
    fn large_pages_are_split_into_contiguous_ranges() {
        let entry = |n| MergeEntry {
            name: format!("{n:05}"),
            mode: None,
            kind: MergeKind::Directory {
                marker: None,
                marker_deleted: false,
                modified: None,
            },
        };
        let slice = ListingSlice {
            range: KeyRange::all(),
            entries: (0..2_500).map(entry).collect(),
            unusable: 0,
            marker: None,
        };
        let parts = split_for_merge(slice);
        assert_eq!(parts.len(), 3);
        assert_eq!(parts[0].0.from, "");
        assert_eq!(parts[0].0.to.as_deref(), Some(parts[1].0.from.as_str()));
        assert_eq!(parts[1].0.to.as_deref(), Some(parts[2].0.from.as_str()));
        assert_eq!(parts[2].0.to, None);
        assert!(parts.iter().all(|(range, entries)| {
            entries
                .iter()
                .all(|entry| range.contains(&child_key(entry)))
        }));
    }

    proptest! {
        #[test]
        fn names_below_the_settled_bound_have_both_keys_below_the_page(
            bound in "[!-0a]{1,6}", name in "[!-.0a]{1,6}"
        ) {
            let name_bound = final_name_bound(&bound);
            if name.as_str() < name_bound {
                prop_assert!(name < bound);
                prop_assert!(format!("{name}/") < bound, "{name} {bound} {name_bound}");
            }
        }
    }
}

//! Key order against name order, and what one page of a listing says (L1). Pure.
//!
//! A store orders the children of a directory by key, where a file is `name` and a
//! directory is `name/`: `a.txt` comes before `a/`. The namespace orders them by name:
//! `a` before `a.txt`. A page is complete for a range of *keys*; a name may be shown
//! only when both its keys lie below the bound.

use std::collections::{BTreeMap, HashMap};

use arustio_types::meta::FileStatus;
use arustio_types::meta::merge::{KeyRange, MAX_MERGE_ENTRIES, MergeEntry, MergeKind};
use arustio_types::path::name_fault;
use arustio_types::{ErrorKind, ObjectVersion, UfsKey};
use arustio_ufs::key::{Child, classify_child};
use arustio_ufs::{ListPage, ObjectEntry};

use crate::error::{FsError, Result};

/// What one page says about a directory.
#[derive(Debug, Clone, PartialEq)]
pub(crate) struct Slice {
    /// Complete for these child keys.
    pub(crate) range: KeyRange,
    /// In key order, each name once.
    pub(crate) entries: Vec<MergeEntry>,
    /// Keys that cannot be a name.
    pub(crate) unusable: u64,
    /// The marker of the listed directory, where the page has it.
    pub(crate) marker: Option<ObjectVersion>,
}

/// Turns a page of the listing of `prefix` that continues at `from` into a slice.
pub(crate) fn slice(prefix: &UfsKey, from: String, page: ListPage) -> Result<Slice> {
    let to = page
        .next
        .as_ref()
        .map(|next| bound(prefix, next))
        .transpose()?;
    let mut slice = Slice {
        range: KeyRange { from, to },
        entries: Vec::with_capacity(page.key_count()),
        unusable: page.skipped.len() as u64,
        marker: None,
    };
    // With their markers, where those are told.
    let mut directories = HashMap::new();
    for common in &page.common_prefixes {
        match classify_child(prefix, common, 0) {
            Ok(Child::Directory(name)) => {
                directories.insert(name.to_owned(), None);
            }
            // One that goes on from the page before was counted there.
            _ if is_behind(prefix, common, &slice.range.from) => slice.unusable += 1,
            _ => {}
        }
    }
    for entry in &page.entries {
        if let Ok(Child::Directory(name)) = classify_child(prefix, &entry.key, entry.size) {
            directories.insert(name.to_owned(), Some(entry.version.clone()));
        }
    }
    for entry in &page.entries {
        match classify_child(prefix, &entry.key, entry.size) {
            Ok(Child::OwnMarker) => slice.marker = Some(entry.version.clone()),
            Ok(Child::Directory(_)) => {}
            // The directory wins over the file of the same name (U3).
            Ok(Child::File(name)) if directories.contains_key(name) => slice.unusable += 1,
            Ok(Child::File(name)) => slice.entries.push(file_entry(name, entry)),
            Err(_) => slice.unusable += 1,
        }
    }
    let directory = |(name, marker)| MergeEntry {
        name,
        kind: MergeKind::Directory { marker },
    };
    slice.entries.extend(directories.into_iter().map(directory));
    slice.entries.sort_by_cached_key(child_key);
    // A store that lists outside its own bounds would make us forget names.
    slice
        .entries
        .retain(|entry| slice.range.contains(&child_key(entry)));
    Ok(slice)
}

fn is_behind(prefix: &UfsKey, key: &UfsKey, from: &str) -> bool {
    let rest = key.as_str().strip_prefix(prefix.as_str());
    rest.is_none_or(|rest| rest >= from)
}

/// Directories of a page that are told together. A page may touch many more: each of its thousand
/// keys lies in some hundred, if somebody wants it so.
const MOST_FOLDED: usize = 1_000;

/// What a listing without a delimiter says of one directory.
#[derive(Debug)]
pub(crate) struct Folded {
    /// Where the directory that holds it stands on the level above.
    pub(crate) holder: usize,
    /// What its keys start with.
    pub(crate) prefix: UfsKey,
    /// The page that a listing of this directory alone would have had.
    pub(crate) page: ListPage,
}

/// Takes the keys out of a page that was listed without a delimiter, and tells them as the pages
/// of each directory, level by level. `open` are the directories that were not at their end when the
/// page before it was: they stand first on their levels. What would be too much for once stays in
/// the page. Also returns the last name that was taken, if there may be more behind it.
pub(crate) fn fold(open: Vec<UfsKey>, page: &mut ListPage) -> (Vec<Vec<Folded>>, Option<UfsKey>) {
    let mut folding = Folding {
        depth: open.len().saturating_sub(1),
        count: 0,
        levels: open.into_iter().map(|dir| vec![folded(0, dir)]).collect(),
    };
    let mut behind = None;
    // The same, as a name of the innermost directory.
    let mut innermost = None;
    let mut keys = std::mem::take(&mut page.entries).into_iter();
    while folding.count < MOST_FOLDED
        && let Some(entry) = keys.next()
    {
        behind = Some(entry.key.clone());
        innermost = folding.put(entry);
    }
    page.entries = keys.collect();
    if page.entries.is_empty() {
        behind.clone_from(&page.next);
    }
    if behind.is_some() {
        folding.go_on_behind(innermost);
    }
    if let Some(outermost) = folding
        .levels
        .first_mut()
        .and_then(|level| level.first_mut())
    {
        outermost.page.skipped = std::mem::take(&mut page.skipped);
    }
    (folding.levels, behind)
}

fn folded(holder: usize, prefix: UfsKey) -> Folded {
    Folded {
        holder,
        prefix,
        page: ListPage::default(),
    }
}

/// Directories on their levels. On each level down to `depth` the last one is open, and holds the
/// next.
struct Folding {
    levels: Vec<Vec<Folded>>,
    depth: usize,
    /// Directories that were opened.
    count: usize,
}

impl Folding {
    fn here(&mut self) -> Option<&mut Folded> {
        self.levels.get_mut(self.depth)?.last_mut()
    }

    /// Puts an object where it belongs. Returns the name that stands for it in the directory
    /// that is open then.
    fn put(&mut self, entry: ObjectEntry) -> Option<UfsKey> {
        let key = entry.key.clone();
        let holds = |dir: &mut Folded| key.as_str().starts_with(dir.prefix.as_str());
        while self.depth > 0 && !self.here().is_some_and(holds) {
            self.depth -= 1;
        }
        loop {
            let here = self.here()?;
            let rest = key.as_str().strip_prefix(here.prefix.as_str())?;
            let Some(slash) = rest.find('/') else {
                here.page.entries.push(entry);
                return Some(key);
            };
            let end = here.prefix.as_str().len() + slash;
            let dir = UfsKey::new(&key.as_str()[..=end]);
            if name_fault(&rest[..slash]).is_some() {
                // Told once, however much lies there, as a common prefix would be.
                if here.page.common_prefixes.last() != Some(&dir) {
                    here.page.common_prefixes.push(dir.clone());
                }
                return Some(dir);
            }
            // The marker of a directory comes before all that lies in it.
            match key == dir && entry.size == 0 {
                true => here.page.entries.push(entry.clone()),
                false => here.page.common_prefixes.push(dir.clone()),
            }
            self.open(dir);
        }
    }

    fn open(&mut self, dir: UfsKey) {
        let holder = self
            .levels
            .get(self.depth)
            .map_or(0, |level| level.len().saturating_sub(1));
        self.depth += 1;
        self.count += 1;
        if self.levels.len() == self.depth {
            self.levels.push(Vec::new());
        }
        if let Some(level) = self.levels.get_mut(self.depth) {
            level.push(folded(holder, dir));
        }
    }

    /// There may be more behind the last name: the directories that hold it are not at their end.
    fn go_on_behind(&mut self, innermost: Option<UfsKey>) {
        let mut next = innermost;
        for level in self.levels.iter_mut().take(self.depth + 1).rev() {
            if let Some(dir) = level.last_mut() {
                dir.page.next = next.replace(dir.prefix.clone());
            }
        }
    }
}

/// A file as an entry of a merge.
pub(crate) fn file_entry(name: &str, entry: &ObjectEntry) -> MergeEntry {
    MergeEntry {
        name: name.to_owned(),
        kind: MergeKind::File {
            size: entry.size,
            version: entry.version.clone(),
            modified: entry.modified,
            write_id: entry.write_id,
            target: None,
            listed: true,
        },
    }
}

/// The key of an entry below its directory.
pub(crate) fn child_key(entry: &MergeEntry) -> String {
    match entry.kind {
        MergeKind::File { .. } => entry.name.clone(),
        MergeKind::Directory { .. } => format!("{}/", entry.name),
    }
}

/// The range that holds exactly one child key.
pub(crate) fn only(child_key: &str) -> KeyRange {
    KeyRange {
        from: child_key.to_owned(),
        to: Some(format!("{child_key}\0")),
    }
}

/// Exclusive end of a page whose last name is `next`.
fn bound(prefix: &UfsKey, next: &UfsKey) -> Result<String> {
    match next.as_str().strip_prefix(prefix.as_str()) {
        Some(rest) => Ok(format!("{rest}\0")),
        None => Err(FsError::new(
            ErrorKind::Unavailable,
            format!("the store listed {next:?} outside the prefix {prefix:?} that was asked for"),
        )),
    }
}

/// Cuts a slice into merges of a bounded size, each complete for its own range.
pub(crate) fn cut(slice: Slice) -> Vec<(KeyRange, Vec<MergeEntry>)> {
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

/// Names strictly below the answer are settled when all child keys below `bound` are:
/// the name itself and the name as a directory.
pub(crate) fn settled_below(bound: &str) -> &str {
    for (at, _) in bound.char_indices().skip(1) {
        let name = &bound[..at];
        if format!("{name}/").as_str() >= bound {
            return name;
        }
    }
    bound
}

/// What the namespace knows of a directory's names, pulled in as far as needed.
#[derive(Debug, Default)]
pub(crate) struct Known(BTreeMap<String, FileStatus>);

impl Known {
    /// Adds entries of a page of the namespace.
    pub(crate) fn extend(&mut self, entries: impl IntoIterator<Item = FileStatus>) {
        for status in entries {
            let Some(name) = status.path.name() else {
                continue;
            };
            let slash = if status.is_dir() { "/" } else { "" };
            self.0.insert(format!("{name}{slash}"), status);
        }
    }

    /// How many names there are.
    pub(crate) fn len(&self) -> usize {
        self.0.len()
    }

    /// Takes out everything below the end of the range and compares it with a slice of that
    /// range.
    pub(crate) fn compare(&mut self, slice: &Slice) -> Difference {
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
                Some(status) if agrees(&status, entry) => {}
                Some(status) => difference.gone.push(status),
                None => difference.new = true,
            }
        }
        difference.gone.extend(known.into_values());
        difference
    }
}

/// Where the namespace says something else than a store.
#[derive(Debug, Default)]
pub(crate) struct Difference {
    /// The store has names that the namespace does not know.
    pub(crate) new: bool,
    /// What the namespace knows and the store does not have, or not any more.
    pub(crate) gone: Vec<FileStatus>,
}

/// Whether the namespace says of a name what the store says.
pub(crate) fn agrees(status: &FileStatus, entry: &MergeEntry) -> bool {
    match &entry.kind {
        MergeKind::Directory { marker } => {
            status.is_dir()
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
                && status.source.as_ref().map(|source| &source.version) == Some(version)
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use arustio_types::Timestamp;
    use arustio_ufs::EntryKind;
    use proptest::prelude::*;

    fn object(key: &str, size: u64) -> ObjectEntry {
        ObjectEntry {
            key: UfsKey::new(key),
            kind: EntryKind::Object,
            size,
            modified: Timestamp::default(),
            version: ObjectVersion::new("v"),
            write_id: None,
            link: false,
            recently_modified: false,
        }
    }

    #[test]
    fn l1_a_page_is_a_range_of_keys_and_hostile_ones_break_nobody() {
        let page = ListPage {
            entries: vec![
                object("d/", 0),
                object("d/a", 3),
                object("d/a.txt", 1),
                object("d/..", 1),
            ],
            common_prefixes: vec![UfsKey::new("d/a/"), UfsKey::new("d//")],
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

    /// Names that are told of a directory with each page, and whether that was its end.
    fn folded_names(levels: &[Vec<Folded>]) -> Vec<(String, Vec<String>, bool)> {
        let told = levels.iter().flatten().map(|dir| {
            let slice = slice(&dir.prefix, String::new(), dir.page.clone()).unwrap();
            let names = slice.entries.iter().map(child_key).collect();
            (dir.prefix.to_string(), names, slice.range.to.is_none())
        });
        told.collect()
    }

    #[test]
    fn l1_a_page_of_a_tree_is_a_page_of_each_directory_that_it_touches() {
        let told = |prefix: &str, names: &[&str], ends| {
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
        let (levels, behind) = fold(vec![UfsKey::new("")], &mut page);
        assert_eq!(behind, Some(UfsKey::new("e/f/g")));
        let first = [
            told("", &["a.txt", "a/", "e/"], false),
            told("a/", &["b/"], true),
            told("e/", &["f/"], false),
            told("a/b/", &["c", "d"], true),
            told("e/f/", &["g"], false),
        ];
        assert_eq!(folded_names(&levels), first);
        let holders: Vec<usize> = levels.iter().flatten().map(|dir| dir.holder).collect();
        assert_eq!(holders, [0, 0, 0, 0, 1]);
        // What was open is told to its end, also where nothing more lies in it.
        let open = ["", "e/", "e/f/"].map(UfsKey::new).to_vec();
        let mut page = ListPage {
            entries: vec![object("e/h", 1), object("i", 1)],
            ..ListPage::default()
        };
        let (levels, behind) = fold(open, &mut page);
        assert_eq!(behind, None);
        let second = [
            told("", &["i"], true),
            told("e/", &["h"], true),
            told("e/f/", &[], true),
        ];
        assert_eq!(folded_names(&levels), second);
    }

    #[test]
    fn a_page_of_very_many_directories_is_told_in_parts() {
        let deep = |n| object(&format!("{n:04}/{}f", "d/".repeat(299)), 1);
        let mut page = ListPage {
            entries: (0..10).map(deep).collect(),
            ..ListPage::default()
        };
        let (mut open, mut parts) = (vec![UfsKey::new("")], 0);
        loop {
            let (levels, behind) = fold(open, &mut page);
            let directories = levels.iter().map(Vec::len).sum::<usize>();
            assert!(directories < MOST_FOLDED + 700, "{directories}");
            parts += 1;
            if behind.is_none() {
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
    fn l1_large_pages_are_cut_into_ranges_that_touch() {
        let entry = |n| MergeEntry {
            name: format!("{n:05}"),
            kind: MergeKind::Directory { marker: None },
        };
        let slice = Slice {
            range: KeyRange::all(),
            entries: (0..2_500).map(entry).collect(),
            unusable: 0,
            marker: None,
        };
        let parts = cut(slice);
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
        fn n5_names_below_the_settled_bound_have_both_keys_below_the_page(
            bound in "[!-0a]{1,6}", name in "[!-.0a]{1,6}"
        ) {
            let settled = settled_below(&bound);
            if name.as_str() < settled {
                prop_assert!(name < bound);
                prop_assert!(format!("{name}/") < bound, "{name} {bound} {settled}");
            }
        }
    }
}

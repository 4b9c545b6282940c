//! Checks what a store has at one path.
//!
//! A path is a file (an object with its key), a directory (any object under `key/`), both (the
//! directory takes precedence) or missing. A probe sends one `HEAD` and one `LIST` for a single key
//! concurrently, and those two responses determine the merge. If the object is marked as a symbolic
//! link, its body is read too, because it holds the target.

use arustio_client_core::error::Result;
use arustio_meta_client::mounts::{MountTable, OpenedMount};
use arustio_types::meta::FileStatus;
use arustio_types::meta::merge::{KeyRange, MergeEntry, MergeKind};
use arustio_types::path::{MAX_TARGET, check_target};
use arustio_types::{FsPath, ObjectHeaders, ObjectVersion, Timestamp};
use arustio_ufs::{ObjectEntry, UfsError, UfsListOptions, UfsReadOptions, UnderFileSystem};
use bytes::Bytes;
use futures::{StreamExt as _, TryStreamExt as _};
use tokio::time::Instant;

use super::order::{file_entry, matches_entry};

/// What a store has at a path.
#[derive(Debug, Clone, PartialEq)]
pub(crate) enum ProbeResult {
    /// There is neither an object nor a directory.
    Missing,
    /// An object, with its target if it is a symbolic link.
    File(ObjectEntry, Option<String>),
    /// There are objects under the path.
    Directory(FoundDirectory),
}

/// What the first key of a directory shows about it.
#[derive(Debug, Clone, PartialEq, Default)]
pub(crate) struct FoundDirectory {
    /// The version of the directory's marker, if the key is that.
    pub(super) marker: Option<ObjectVersion>,
    /// Whether the store no longer has the marker that the namespace has.
    pub(super) marker_deleted: bool,
    /// The modification time of the key's object, if it was listed.
    pub(super) modified: Option<Timestamp>,
    /// The directory's permission bits, if the store has those.
    pub(super) mode: Option<u32>,
}

impl From<FoundDirectory> for MergeKind {
    fn from(found: FoundDirectory) -> Self {
        Self::Directory {
            marker: found.marker,
            marker_deleted: found.marker_deleted,
            modified: found.modified,
        }
    }
}

impl ProbeResult {
    /// Returns the headers of the object, if there is one and the store has headers.
    pub(super) fn headers(&self) -> Option<&ObjectHeaders> {
        match self {
            Self::File(object, _) => object.headers.as_deref(),
            Self::Missing | Self::Directory(_) => None,
        }
    }
}

/// Checks whether the store has a file, a directory or nothing at `path`.
/// With `accepts_object`, it sends the `LIST` only if a `HEAD` finds no object at `path`.
pub(super) async fn probe(
    mounts: &MountTable,
    mounted: &OpenedMount,
    path: &FsPath,
    accepts_object: bool,
) -> Result<ProbeResult> {
    let ufs = &mounted.ufs;
    let file = mounted.file_key(path)?;
    let prefix = mounted.directory_key(path)?;
    let head = async {
        let started = Instant::now();
        let found = ufs.head(&file).await;
        *mounted.round_trip.lock() = Some(started.elapsed());
        found
    };
    let below = probe_prefix(&**ufs, prefix.as_str());
    let (head, below) = if accepts_object {
        match head.await {
            // A policy for the prefix `team/` denies the `HEAD` of `team`.
            head @ (Ok(None) | Err(UfsError::PermissionDenied { .. })) => (head, below.await),
            head => (head, Ok(None)),
        }
    } else {
        tokio::join!(head, below)
    };
    let to_fs_error = |error| mounts.ufs_failed(mounted, path, error);
    if let Some(found) = below.map_err(to_fs_error)? {
        return Ok(ProbeResult::Directory(found));
    }
    let Some(object) = head.map_err(to_fs_error)? else {
        return Ok(ProbeResult::Missing);
    };
    let target = link_target(&**ufs, &object).await.map_err(to_fs_error)?;
    Ok(ProbeResult::File(object, target))
}

/// Returns whether the store has lost the marker of `dir`, after a listing has not shown it. That
/// takes a `HEAD`, because some stores do not list a marker under its own prefix.
pub(super) async fn is_marker_deleted(
    mounts: &MountTable,
    mounted: &OpenedMount,
    dir: &FileStatus,
) -> Result<bool> {
    let has_markers = dir.is_dir() && !mounted.entry.spec.has_real_directories();
    let Some(marker) = dir.source.as_ref().filter(|_| has_markers) else {
        return Ok(false);
    };
    let found = mounted.ufs.head(&marker.key).await;
    let found = found.map_err(|error| mounts.ufs_failed(mounted, &dir.path, error))?;
    Ok(found.is_none())
}

/// Reads the target of an object that is marked as a symbolic link. Returns `None` for a regular
/// file, and for a marked object whose body is not a valid target.
pub(crate) async fn link_target(
    ufs: &dyn UnderFileSystem,
    object: &ObjectEntry,
) -> arustio_ufs::Result<Option<String>> {
    if !object.link || object.size > MAX_TARGET as u64 {
        return Ok(None);
    }
    let options = UfsReadOptions {
        required: Some(object.version.clone()),
        ..UfsReadOptions::default()
    };
    let chunks: Vec<Bytes> = match ufs.read(&object.key, options).await {
        Ok(read) => read.body.try_collect().await?,
        // The object was replaced after the `HEAD`. The next sync picks up the new version.
        Err(UfsError::Stale { .. }) => return Ok(None),
        Err(error) => return Err(error),
    };
    Ok(parse_target(chunks.concat()))
}

/// Returns the target in the body of an object that is marked as a symbolic link, if it is valid.
pub(super) fn parse_target(body: Vec<u8>) -> Option<String> {
    let target = String::from_utf8(body).ok();
    target.filter(|target| check_target(target).is_ok())
}

/// Lists the first key under `prefix`. Returns `None` if there is none.
pub(super) async fn probe_prefix(
    ufs: &dyn UnderFileSystem,
    prefix: &str,
) -> arustio_ufs::Result<Option<FoundDirectory>> {
    let mut pages = ufs.list(UfsListOptions {
        limit: Some(1),
        ..UfsListOptions::all(prefix)
    });
    while let Some(page) = pages.next().await {
        let page = page?;
        if let Some(first) = page.entries.into_iter().next() {
            let marker = first.key.as_str() == prefix && first.size == 0;
            return Ok(Some(FoundDirectory {
                marker: marker.then_some(first.version),
                marker_deleted: false,
                modified: Some(first.modified),
                mode: first.mode.filter(|_| marker),
            }));
        }
        if !page.skipped.is_empty() {
            return Ok(Some(FoundDirectory::default()));
        }
    }
    Ok(None)
}

/// Returns the key range and entries for a command that updates the namespace entry `name` to match
/// the store. `known` is what the namespace has, and `found` is what the store has. Returns `None`
/// if they already match.
///
/// If a file has replaced a directory, the command only removes the directory. A second command
/// must add the file.
pub(crate) fn merge_for_probe(
    name: &str,
    known: Option<&FileStatus>,
    found: &ProbeResult,
) -> Option<(KeyRange, Vec<MergeEntry>)> {
    let as_file = KeyRange::only(name);
    let as_dir = KeyRange::only(&format!("{name}/"));
    let was_directory = known.is_some_and(FileStatus::is_dir);
    let (range, entry) = match found {
        ProbeResult::Missing | ProbeResult::File(..) if was_directory => {
            return Some((as_dir, Vec::new()));
        }
        ProbeResult::Missing => return known.map(|_| (as_file, Vec::new())),
        ProbeResult::File(object, found_target) => {
            let mut entry = file_entry(name, object);
            if let MergeKind::File { target, listed, .. } = &mut entry.kind {
                *listed = false;
                target.clone_from(found_target);
            }
            (as_file, entry)
        }
        ProbeResult::Directory(found) => {
            let entry = MergeEntry {
                name: name.to_owned(),
                mode: found.mode,
                kind: found.clone().into(),
            };
            (as_dir, entry)
        }
    };
    let is_unchanged = known.is_some_and(|status| matches_entry(status, &entry));
    (!is_unchanged).then(|| (range, vec![entry]))
}

#[cfg(test)]
mod tests {
    use arustio_types::meta::FileKind;
    use arustio_types::{InodeId, LogIndex, Source, UfsKey};
    use arustio_ufs::EntryKind;

    use super::*;

    fn known(kind: FileKind, version: &str) -> FileStatus {
        let mut status = FileStatus::new(FsPath::new("/m/a").unwrap(), InodeId::new(2), kind);
        status.size = 3;
        status.source = Some(Source {
            key: UfsKey::new("a"),
            version: ObjectVersion::new(version),
        });
        status.changed_at = LogIndex::new(1);
        status
    }

    fn object(version: &str) -> ProbeResult {
        let object = ObjectEntry {
            key: UfsKey::new("a"),
            kind: EntryKind::Object,
            size: 3,
            modified: Timestamp::default(),
            version: ObjectVersion::new(version),
            write_id: None,
            link: false,
            headers: None,
            target: None,
            recently_modified: false,
            mode: None,
        };
        ProbeResult::File(object, None)
    }

    fn merge_summary(known: Option<&FileStatus>, found: &ProbeResult) -> Option<(String, usize)> {
        merge_for_probe("a", known, found).map(|(range, entries)| (range.from, entries.len()))
    }

    #[test]
    fn a_probe_merges_only_differences_and_only_its_own_key() {
        let file = known(FileKind::File, "v");
        let dir = known(FileKind::Directory, "v");
        let directory = ProbeResult::Directory(FoundDirectory::default());
        let key = |key: &str, entries| Some((key.to_owned(), entries));
        assert_eq!(merge_summary(None, &ProbeResult::Missing), None);
        assert_eq!(merge_summary(Some(&file), &object("v")), None);
        assert_eq!(merge_summary(Some(&dir), &directory), None);
        assert_eq!(merge_summary(None, &object("v")), key("a", 1));
        assert_eq!(merge_summary(Some(&file), &object("w")), key("a", 1));
        assert_eq!(
            merge_summary(Some(&file), &ProbeResult::Missing),
            key("a", 0)
        );
        assert_eq!(
            merge_summary(Some(&dir), &ProbeResult::Missing),
            key("a/", 0)
        );
        // The directory replaces the file.
        assert_eq!(merge_summary(Some(&file), &directory), key("a/", 1));
        // The file is merged by a second probe, after the directory has been removed.
        assert_eq!(merge_summary(Some(&dir), &object("v")), key("a/", 0));
        // The namespace may have a symbolic link as a regular file, without its target.
        let ProbeResult::File(object, _) = object("v") else {
            unreachable!("`object` returns a file");
        };
        let target = Some("../b".to_owned());
        let mut link = file.clone();
        link.target = target.clone();
        assert_eq!(
            merge_summary(Some(&link), &ProbeResult::File(object.clone(), None)),
            None
        );
        let found = ProbeResult::File(object, target);
        assert_eq!(merge_summary(Some(&file), &found), key("a", 1));
        assert_eq!(merge_summary(Some(&link), &found), None);
    }
}

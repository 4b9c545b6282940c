//! Looking at one name.
//!
//! A name is a file (an object of its key), a directory (anything below `key/`), both
//! (the directory wins, U3) or nothing: one HEAD and one LIST of a single name, asked
//! together. What the namespace has to be told follows from the two answers alone. Of an object
//! that says that it is a symbolic link the bytes are read as well: they are its target.

use arustio_types::meta::FileStatus;
use arustio_types::meta::merge::{KeyRange, MergeEntry, MergeKind};
use arustio_types::path::{MAX_TARGET, check_target};
use arustio_types::{FsPath, ObjectVersion};
use arustio_ufs::{ObjectEntry, UfsError, UfsListOptions, UfsReadOptions, UnderFileSystem};
use bytes::Bytes;
use futures::{StreamExt as _, TryStreamExt as _};
use tokio::time::Instant;

use super::UfsSync;
use super::order::{agrees, file_entry, only};
use crate::error::Result;
use crate::mounts::OpenedMount;

/// What a store has under a name.
#[derive(Debug, Clone, PartialEq)]
pub(crate) enum Found {
    /// Nothing.
    Nothing,
    /// An object, and where it leads if it is a symbolic link.
    File(ObjectEntry, Option<String>),
    /// Something below; the marker where it was seen.
    Directory(Option<ObjectVersion>),
}

impl UfsSync {
    /// Looks at the name of `path`.
    pub(crate) async fn probe(&self, mounted: &OpenedMount, path: &FsPath) -> Result<Found> {
        let ufs = &mounted.ufs;
        let file = mounted.file_key(path)?;
        let prefix = mounted.directory_key(path)?;
        let head = async {
            let began = Instant::now();
            let found = ufs.head(&file).await;
            *mounted.round_trip.lock() = Some(began.elapsed());
            found
        };
        let (head, below) = tokio::join!(head, first_below(&**ufs, prefix.as_str()));
        let failed = |error| self.mounts.ufs_failed(mounted, path, error);
        if let Some(marker) = below.map_err(failed)? {
            return Ok(Found::Directory(marker));
        }
        let Some(object) = head.map_err(failed)? else {
            return Ok(Found::Nothing);
        };
        let target = link_target(&**ufs, &object).await.map_err(failed)?;
        Ok(Found::File(object, target))
    }
}

/// Where an object leads that is a symbolic link. One that says so and has no target is a file.
pub(crate) async fn link_target(
    ufs: &dyn UnderFileSystem,
    object: &ObjectEntry,
) -> arustio_ufs::Result<Option<String>> {
    if !object.link || object.size > MAX_TARGET as u64 {
        return Ok(None);
    }
    let options = UfsReadOptions {
        range: None,
        required: Some(object.version.clone()),
    };
    let pieces: Vec<Bytes> = match ufs.read(&object.key, options).await {
        Ok(read) => read.body.try_collect().await?,
        // Replaced since the look: the next one tells what it is now.
        Err(UfsError::Stale { .. }) => return Ok(None),
        Err(error) => return Err(error),
    };
    let target = String::from_utf8(pieces.concat()).ok();
    Ok(target.filter(|target| check_target(target).is_ok()))
}

/// Whether anything lies below a prefix, and its marker when that comes first.
pub(super) async fn first_below(
    ufs: &dyn UnderFileSystem,
    prefix: &str,
) -> arustio_ufs::Result<Option<Option<ObjectVersion>>> {
    let mut pages = ufs.list(UfsListOptions {
        limit: Some(1),
        ..UfsListOptions::all(prefix)
    });
    while let Some(page) = pages.next().await {
        let page = page?;
        if let Some(first) = page.entries.into_iter().next() {
            let marker = first.key.as_str() == prefix && first.size == 0;
            return Ok(Some(marker.then_some(first.version)));
        }
        if !page.skipped.is_empty() {
            return Ok(Some(None));
        }
    }
    Ok(None)
}

/// What has to be merged so that the namespace, which knows `known`, says what was found: a range of one
/// child key. `None` when it does already. A directory has to go before a file of its name can come.
pub(crate) fn tell(
    name: &str,
    known: Option<&FileStatus>,
    found: &Found,
) -> Option<(KeyRange, Vec<MergeEntry>)> {
    let (as_file, as_dir) = (only(name), only(&format!("{name}/")));
    let was_directory = known.is_some_and(FileStatus::is_dir);
    let (range, entry) = match found {
        Found::Nothing | Found::File(..) if was_directory => return Some((as_dir, Vec::new())),
        Found::Nothing => return known.map(|_| (as_file, Vec::new())),
        Found::File(object, leads_to) => {
            let mut entry = file_entry(name, object);
            if let MergeKind::File { target, listed, .. } = &mut entry.kind {
                *listed = false;
                target.clone_from(leads_to);
            }
            (as_file, entry)
        }
        Found::Directory(marker) => {
            let entry = MergeEntry {
                name: name.to_owned(),
                kind: MergeKind::Directory {
                    marker: marker.clone(),
                },
            };
            (as_dir, entry)
        }
    };
    let agrees = known.is_some_and(|status| agrees(status, &entry));
    (!agrees).then(|| (range, vec![entry]))
}

#[cfg(test)]
mod tests {
    use super::*;
    use arustio_types::meta::FileKind;
    use arustio_types::meta::status::{Content, Persistence};
    use arustio_types::{BlockSize, InodeId, LogIndex, Source, Timestamp, UfsKey};
    use arustio_ufs::EntryKind;

    fn known(kind: FileKind, version: &str) -> FileStatus {
        FileStatus {
            path: FsPath::new("/m/a").unwrap(),
            inode: InodeId::new(2),
            kind,
            size: 3,
            modified: Timestamp::default(),
            target: None,
            mode: 0,
            owner: String::new(),
            group: String::new(),
            content: Content::None,
            block_size: BlockSize::DEFAULT,
            source: Some(Source {
                key: UfsKey::new("a"),
                version: ObjectVersion::new(version),
            }),
            persistence: Persistence::Persisted,
            mount: None,
            mount_point: false,
            loaded: false,
            changed_at: LogIndex::new(1),
            checked_at: None,
            freshness: None,
            id: InodeId::new(2).into(),
            changed: Timestamp::default(),
            maybe_link: false,
        }
    }

    fn object(version: &str) -> Found {
        let object = ObjectEntry {
            key: UfsKey::new("a"),
            kind: EntryKind::Object,
            size: 3,
            modified: Timestamp::default(),
            version: ObjectVersion::new(version),
            write_id: None,
            link: false,
            recently_modified: false,
        };
        Found::File(object, None)
    }

    fn told(known: Option<&FileStatus>, found: &Found) -> Option<(String, usize)> {
        tell("a", known, found).map(|(range, entries)| (range.from, entries.len()))
    }

    #[test]
    fn l2_only_what_differs_is_told_and_only_of_this_name() {
        let (file, dir) = (known(FileKind::File, "v"), known(FileKind::Directory, "v"));
        let directory = Found::Directory(None);
        let key = |key: &str, entries| Some((key.to_owned(), entries));
        assert_eq!(told(None, &Found::Nothing), None);
        assert_eq!(told(Some(&file), &object("v")), None);
        assert_eq!(told(Some(&dir), &directory), None);
        assert_eq!(told(None, &object("v")), key("a", 1));
        assert_eq!(told(Some(&file), &object("w")), key("a", 1));
        assert_eq!(told(Some(&file), &Found::Nothing), key("a", 0));
        assert_eq!(told(Some(&dir), &Found::Nothing), key("a/", 0));
        // The directory takes the place of the file.
        assert_eq!(told(Some(&file), &directory), key("a/", 1));
        // The file is told by another look, when the directory has gone.
        assert_eq!(told(Some(&dir), &object("v")), key("a/", 0));
        // Of a link the namespace may know no more than its bytes.
        let Found::File(object, _) = object("v") else {
            unreachable!("it is a file");
        };
        let target = Some("../b".to_owned());
        let link = FileStatus {
            target: target.clone(),
            ..file.clone()
        };
        assert_eq!(told(Some(&link), &Found::File(object.clone(), None)), None);
        let found = Found::File(object, target);
        assert_eq!(told(Some(&file), &found), key("a", 1));
        assert_eq!(told(Some(&link), &found), None);
    }
}

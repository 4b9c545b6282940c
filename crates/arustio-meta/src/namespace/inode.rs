//! What a record means: sources, content ids, statuses.

use std::time::Duration;

use arustio_types::meta::command::{AttributeChange, Outcome, Rejection};
use arustio_types::meta::setting::PathConf;
use arustio_types::meta::status::{Content, Derivation, Persistence};
use arustio_types::meta::{FileKind, FileStatus};
use arustio_types::{
    ContentId, ErrorKind, FsPath, Incarnation, LogIndex, ObjectVersion, Source, Timestamp,
};

use super::resolve::{self, MountContext, Place};
use super::txn::{Context, Step, Txn};
use super::{permission, settings};
use crate::engine::record::{Attributes, ChildTotals, DirRecord, FileRecord, InodeRecord, Loaded};

/// Permission bits of a file of which nothing else is known.
pub(crate) const FILE_MODE: u32 = 0o644;
/// Permission bits of a directory of which nothing else is known.
pub(crate) const DIR_MODE: u32 = 0o755;

/// Permission bits that every symbolic link shows; its own mean nothing.
pub(crate) const LINK_MODE: u32 = 0o777;

/// Attributes of something that a user makes.
pub(crate) fn made_by(ctx: &Context, mode: u32) -> Attributes {
    Attributes {
        mode,
        owner: ctx.user.clone(),
        group: ctx.group.clone(),
        modified: ctx.now,
        changed: ctx.now,
    }
}

/// Attributes of something that was found in a UFS.
pub(crate) fn found(modified: Timestamp, mode: u32) -> Attributes {
    Attributes {
        mode,
        owner: String::new(),
        group: String::new(),
        modified,
        changed: modified,
    }
}

/// Returns `now`, or one millisecond after `previous` if the clock has not advanced past it.
pub(crate) fn next_time(previous: Timestamp, now: Timestamp) -> Timestamp {
    now.max(previous.plus(Duration::from_millis(1)))
}

/// Sets the ctime to `now`, but always to a later time than before.
pub(crate) fn advance_ctime(attributes: &mut Attributes, now: Timestamp) {
    attributes.changed = next_time(attributes.changed, now);
}

/// A directory that is born now: nothing can have been removed from it before.
pub(crate) fn new_dir(attributes: Attributes, at: LogIndex, loaded: Loaded) -> DirRecord {
    DirRecord {
        attributes,
        children: 0,
        loaded,
        listed_since: at,
        origin: None,
        marker: None,
        mount: None,
        child_totals: Some(ChildTotals::default()),
        parent: None,
    }
}

/// A file as a UFS has it.
pub(crate) fn persisted(attributes: Attributes, size: u64, version: ObjectVersion) -> FileRecord {
    FileRecord {
        attributes,
        size,
        version: Some(version),
        key: None,
        content: None,
        block_size: None,
        persistence: Persistence::Persisted,
        target: None,
        id: None,
        maybe_link: false,
    }
}

/// Where a file's bytes are.
pub(crate) fn source_of(file: &FileRecord, path: &FsPath, under: &MountContext) -> Option<Source> {
    let version = file.version.clone()?;
    let key = file.key.clone().unwrap_or_else(|| under.file_at(path));
    Some(Source { key, version })
}

/// Where a directory's marker is.
pub(crate) fn marker_of(dir: &DirRecord, path: &FsPath, under: &MountContext) -> Option<Source> {
    let marker = dir.marker.as_ref()?;
    Some(Source {
        key: marker.key.clone().unwrap_or_else(|| under.marker_at(path)),
        version: marker.version.clone(),
    })
}

/// How the content of a file is told: it follows from the source, if there is one, unless
/// a writer named it.
pub(crate) fn content(
    named: Option<ContentId>,
    has_source: bool,
    under: &MountContext,
    incarnation: Incarnation,
) -> Content {
    match named {
        Some(named) => Content::Explicit(named),
        None if has_source => Content::Derived(derivation(under, incarnation)),
        None => Content::None,
    }
}

/// What content ids in a mount follow from.
pub(crate) fn derivation(under: &MountContext, incarnation: Incarnation) -> Derivation {
    Derivation {
        incarnation,
        generation: under.entry.generation,
    }
}

/// The content id of a file.
pub(crate) fn content_of(
    file: &FileRecord,
    path: &FsPath,
    under: &MountContext,
    incarnation: Incarnation,
) -> Option<ContentId> {
    if file.content.is_some() {
        return file.content;
    }
    let source = source_of(file, path, under)?;
    Some(ContentId::derived(
        incarnation,
        under.id(),
        under.entry.generation,
        &source.key,
        &source.version.identity,
        file.size,
    ))
}

/// What is told about a place.
pub(crate) fn status(place: &Place, conf: &PathConf, incarnation: Incarnation) -> FileStatus {
    let under = place.under.as_ref();
    let mut status = FileStatus {
        path: place.path.clone(),
        inode: place.id,
        kind: place.inode.kind(),
        size: 0,
        modified: Timestamp::default(),
        id: place.file_id(),
        changed: place.inode.attributes().changed,
        maybe_link: false,
        target: None,
        mode: 0,
        owner: String::new(),
        group: String::new(),
        content: Content::None,
        block_size: conf.effective_block_size(),
        source: None,
        persistence: Persistence::Persisted,
        mount: under.map(MountContext::id),
        mount_point: place.is_mount_point(),
        loaded: false,
        changed_at: place.changed_at,
        checked_at: None,
        freshness: None,
    };
    let attributes = match &place.inode {
        InodeRecord::File(file) => {
            status.size = file.size;
            status.maybe_link = file.maybe_link;
            status.persistence = file.persistence;
            status.target.clone_from(&file.target);
            status.block_size = file.block_size.unwrap_or(status.block_size);
            status.source = under.and_then(|under| source_of(file, &place.path, under));
            status.content = under.map_or(Content::None, |under| {
                content(file.content, file.version.is_some(), under, incarnation)
            });
            &file.attributes
        }
        InodeRecord::Dir(dir) => {
            // Outside mounts there is nothing to load.
            status.loaded = under.is_none() || dir.loaded == Loaded::Complete;
            status.source = under.and_then(|under| marker_of(dir, &place.path, under));
            &dir.attributes
        }
    };
    status.modified = attributes.modified;
    status.mode = match status.is_link() {
        true => LINK_MODE,
        false => attributes.mode,
    };
    status.owner.clone_from(&attributes.owner);
    status.group.clone_from(&attributes.group);
    status
}

/// The child key of a name in a listing: a directory has a `/` at its end (L1).
pub(crate) fn child_key(name: &str, kind: FileKind) -> String {
    match kind {
        FileKind::File => name.to_owned(),
        FileKind::Directory => format!("{name}/"),
    }
}

/// Longest name of an owner or group.
const MAX_PRINCIPAL: usize = 255;

/// Changes what is not derived from the UFS. No listing can undo it, so it is no change
/// of the name (L2).
pub(crate) fn set_attributes(
    txn: &mut Txn<'_>,
    ctx: &Context,
    path: &FsPath,
    change: &AttributeChange,
    expected: &AttributeChange,
) -> Step<Outcome> {
    let mut place = resolve::lookup(txn, path)?
        .map_err(|_| Rejection::on(ErrorKind::NotFound, path, "no such file or directory"))?;
    if let Some(under) = &place.under {
        permission::writable(under, path)?;
    }
    let conf = settings::effective(txn, path)?;
    // Compare with what clients see, which for a symbolic link is not the stored mode.
    let current = status(&place, &conf, ctx.incarnation);
    if ctx.limits.protects_permissions && !is_expected(&current, expected) {
        let message = "another client has changed the attributes; read them again and retry";
        return Err(Rejection::on(ErrorKind::Conflict, path, message).into());
    }
    change_attributes(place.inode.attributes_mut(), change, path)?;
    advance_ctime(place.inode.attributes_mut(), ctx.now);
    txn.put_inode(place.id, &place.inode);
    Ok(Outcome::AttributesSet(status(
        &place,
        &conf,
        ctx.incarnation,
    )))
}

fn is_expected(status: &FileStatus, expected: &AttributeChange) -> bool {
    expected.mode.is_none_or(|mode| mode == status.mode)
        && (expected.owner.as_ref()).is_none_or(|owner| *owner == status.owner)
        && (expected.group.as_ref()).is_none_or(|group| *group == status.group)
        && expected.modified.is_none_or(|time| time == status.modified)
}

/// Changes attributes. After a refusal some may have changed.
pub(crate) fn change_attributes(
    attributes: &mut Attributes,
    change: &AttributeChange,
    path: &FsPath,
) -> Result<(), Rejection> {
    if let Some(mode) = change.mode {
        permission::valid_mode(mode, path)?;
        attributes.mode = mode;
    }
    for (name, slot) in [
        (&change.owner, &mut attributes.owner),
        (&change.group, &mut attributes.group),
    ] {
        let Some(name) = name else { continue };
        if name.len() > MAX_PRINCIPAL {
            let message = "an owner or group has at most 255 bytes";
            return Err(Rejection::on(ErrorKind::InvalidArgument, path, message));
        }
        slot.clone_from(name);
    }
    attributes.modified = change.modified.unwrap_or(attributes.modified);
    Ok(())
}

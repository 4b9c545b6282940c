//! Interprets inode records: derives their sources, content ids and statuses, and changes their
//! attributes.

use std::time::Duration;

use arustio_types::headers::ObjectHeaders;
use arustio_types::meta::command::{AttributeChange, Rejection};
use arustio_types::meta::setting::PathConf;
use arustio_types::meta::status::{Content, Derivation};
use arustio_types::meta::{FileKind, FileStatus};
use arustio_types::{
    ContentId, ErrorKind, FsPath, Incarnation, LogIndex, ObjectVersion, Source, Timestamp,
};

use super::permission;
use super::resolve::{MountContext, ResolvedPath};
use super::txn::{Context, Read};
use crate::engine::record::{
    self, Attributes, ChildTotals, DirRecord, FileRecord, InodeRecord, Loaded, PackedHeaders,
};

/// The default permission bits of a file.
pub(crate) const FILE_MODE: u32 = 0o644;
/// The default permission bits of a directory.
pub(crate) const DIR_MODE: u32 = 0o755;

/// The permission bits reported for every symbolic link. A link's stored bits are ignored.
pub(crate) const LINK_MODE: u32 = 0o777;

/// Returns the attributes of a file or directory that the command's user creates now.
pub(crate) fn new_attributes(ctx: &Context, mode: u32) -> Attributes {
    Attributes {
        mode,
        owner: ctx.owner.clone(),
        group: ctx.group.clone(),
        modified: ctx.now,
        changed: ctx.now,
    }
}

/// Returns the attributes of a file or directory that a sync discovered in a store. It has no owner
/// or group.
pub(crate) fn discovered_attributes(modified: Timestamp, mode: u32) -> Attributes {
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

/// Advances the `last_modified` of a file that gets a path at `now`, so that it does not decrease
/// for that path.
pub(crate) fn advance_last_modified(file: &mut FileRecord, now: Timestamp) {
    file.last_modified = file.last_modified.max(now);
}

/// Returns the record of a new, empty directory. Store listings that started before the log index
/// `listed_since` are not allowed to add entries to the directory, because they could bring back
/// entries that were deleted before it was created.
pub(crate) fn new_dir(attributes: Attributes, listed_since: LogIndex, loaded: Loaded) -> DirRecord {
    DirRecord {
        attributes,
        children: 0,
        loaded,
        time_unknown: false,
        listed_since,
        origin: None,
        marker: None,
        mount: None,
        child_totals: ChildTotals::default(),
        parent: None,
    }
}

/// Returns the record of a file whose object exists in the store at `version`.
pub(crate) fn persisted_file(
    attributes: Attributes,
    size: u64,
    version: ObjectVersion,
) -> FileRecord {
    FileRecord {
        last_modified: attributes.modified,
        recorded_etag: None,
        attributes,
        size,
        version: Some(version),
        key: None,
        content: None,
        block_size: None,
        target: None,
        id: None,
        maybe_link: false,
        headers: PackedHeaders::default(),
        parent: None,
    }
}

/// Returns the recorded headers of a file, or `None` if they are unknown.
pub(crate) fn headers_of(file: &FileRecord) -> Read<Option<ObjectHeaders>> {
    file.headers
        .unpack()
        .map_err(record::corrupt::<InodeRecord>)
}

/// Returns the key and version of a file's object, or `None` if it has no object.
pub(crate) fn source_of(
    file: &FileRecord,
    path: &FsPath,
    mount_ctx: &MountContext,
) -> Option<Source> {
    let version = file.version.clone()?;
    let key = file
        .key
        .clone()
        .unwrap_or_else(|| mount_ctx.current_file_key(path));
    Some(Source { key, version })
}

/// Returns the key and version of a directory's marker (the object that represents it in the
/// store), or `None` if it has none.
pub(crate) fn marker_of(
    dir: &DirRecord,
    path: &FsPath,
    mount_ctx: &MountContext,
) -> Option<Source> {
    let marker = dir.marker.as_ref()?;
    Some(Source {
        key: marker
            .key
            .clone()
            .unwrap_or_else(|| mount_ctx.current_dir_key(path)),
        version: marker.version.clone(),
    })
}

/// Returns the information from which a client obtains a file's content id, the ID under which its
/// blocks are cached. This is `explicit_id` if the writer chose one. Otherwise it is the inputs for
/// deriving the ID if the file has an object (`has_source`), and `Content::None` if it has no
/// object.
pub(crate) fn content(
    explicit_id: Option<ContentId>,
    has_source: bool,
    mount_ctx: &MountContext,
    incarnation: Incarnation,
) -> Content {
    match explicit_id {
        Some(explicit_id) => Content::Explicit(explicit_id),
        None if has_source => Content::Derived(derivation(mount_ctx, incarnation)),
        None => Content::None,
    }
}

/// Returns the per-mount inputs for deriving an object's content id, the ID under which its blocks
/// are cached.
pub(crate) fn derivation(mount_ctx: &MountContext, incarnation: Incarnation) -> Derivation {
    Derivation {
        incarnation,
        generation: mount_ctx.entry.generation,
    }
}

/// Returns a file's content id (the ID under which its blocks are cached): the stored one, or else
/// one derived from its object's key and version. Returns `None` if it has neither.
pub(crate) fn content_of(
    file: &FileRecord,
    path: &FsPath,
    mount_ctx: &MountContext,
    incarnation: Incarnation,
) -> Option<ContentId> {
    if file.content.is_some() {
        return file.content;
    }
    let source = source_of(file, path, mount_ctx)?;
    Some(ContentId::derived(
        incarnation,
        mount_ctx.id(),
        mount_ctx.entry.generation,
        &source.key,
        &source.version.identity,
        file.size,
    ))
}

/// Builds the status that clients see for a resolved path.
pub(crate) fn status(
    resolved: &ResolvedPath,
    conf: &PathConf,
    incarnation: Incarnation,
) -> FileStatus {
    let mount_ctx = resolved.mount_ctx.as_ref();
    let mut status = FileStatus::new(resolved.path.clone(), resolved.id, resolved.inode.kind());
    status.id = resolved.file_id();
    status.changed = resolved.inode.attributes().changed;
    status.last_modified = status.changed;
    status.block_size = conf.effective_block_size();
    status.replicas = conf.cache_replicas;
    status.mount = mount_ctx.map(MountContext::id);
    status.mount_point = resolved.is_mount_point();
    status.changed_at = resolved.changed_at;
    let attributes = match &resolved.inode {
        InodeRecord::File(file) => {
            status.size = file.size;
            status.maybe_link = file.maybe_link;
            status.recorded_etag.clone_from(&file.recorded_etag);
            status.last_modified = mount_ctx.map_or(file.last_modified, |mount_ctx| {
                mount_ctx.last_modified(file.last_modified, file.key.is_some())
            });
            status.target.clone_from(&file.target);
            status.block_size = file.block_size.unwrap_or(status.block_size);
            status.source =
                mount_ctx.and_then(|mount_ctx| source_of(file, &resolved.path, mount_ctx));
            status.content = mount_ctx.map_or(Content::None, |mount_ctx| {
                content(file.content, file.version.is_some(), mount_ctx, incarnation)
            });
            &file.attributes
        }
        InodeRecord::Dir(dir) => {
            status.time_unknown = dir.time_unknown;
            // Outside mounts there is nothing to load.
            status.loaded = mount_ctx.is_none() || dir.loaded == Loaded::Complete;
            status.source =
                mount_ctx.and_then(|mount_ctx| marker_of(dir, &resolved.path, mount_ctx));
            &dir.attributes
        }
    };
    status.modified = attributes.modified;
    status.mode = if status.is_link() {
        LINK_MODE
    } else {
        attributes.mode
    };
    status.owner.clone_from(&attributes.owner);
    status.group.clone_from(&attributes.group);
    status
}

/// Returns the key by which an entry sorts in a listing: its name, followed by `/` for a directory.
pub(crate) fn child_key(name: &str, kind: FileKind) -> String {
    match kind {
        FileKind::File => name.to_owned(),
        FileKind::Directory => format!("{name}/"),
    }
}

/// The maximum length of an owner or group name, in bytes.
const MAX_PRINCIPAL_LEN: usize = 255;

/// Applies `change` to `attributes`. Rejects an invalid mode or an overlong owner or group name, in
/// which case `attributes` may be partially updated.
pub(crate) fn change_attributes(
    attributes: &mut Attributes,
    change: &AttributeChange,
    path: &FsPath,
) -> Result<(), Rejection> {
    if let Some(mode) = change.mode {
        permission::check_mode(mode, path)?;
        attributes.mode = mode;
    }
    for (name, slot) in [
        (&change.owner, &mut attributes.owner),
        (&change.group, &mut attributes.group),
    ] {
        let Some(name) = name else { continue };
        if name.len() > MAX_PRINCIPAL_LEN {
            let message = "an owner or group name must not exceed 255 bytes";
            return Err(Rejection::on(ErrorKind::InvalidArgument, path, message));
        }
        slot.clone_from(name);
    }
    attributes.modified = change.modified.unwrap_or(attributes.modified);
    Ok(())
}

//! The life cycle of a write: record an intent, record its uploads, then publish or abort.
//! See `docs/design/writes.md`.
//!
//! A key can have many intents, but at most one of them has the claim, which a writer needs for the
//! request that creates the object. Claiming repeats all checks of the start of a write.
//!
//! The file appears atomically with the commit, and nothing of the
//! write is visible before that. The commit checks again that the path still has the version that
//! the intent expected.
//!
//! An overwrite destroys the old version as soon as the store accepts it. A merge that finds the
//! new object therefore publishes it without waiting for the writer, which may have died.

use std::sync::Arc;

use arustio_types::content::has_md5_form;
use arustio_types::headers::{KeptEncoding, ObjectHeaders};
use arustio_types::meta::command::{
    AttributeChange, BeginWrite, CommitWrite, CreateMode, Outcome, PendingOp, Rejection, WriteGrant,
};
use arustio_types::meta::intent::{Intent, PathHold};
use arustio_types::meta::upload::UploadRecord;
use arustio_types::meta::{FileKind, FileStatus, mode_without_privileges};
use arustio_types::{
    BlockSize, ErrorKind, FileId, FsPath, IntentId, ObjectVersion, Timestamp, WriteId,
};

use super::resolve::{self, MissingPath, MountContext, Resolution, ResolvedPath};
use super::txn::{Context, Read, Step, Txn};
use super::{dentry, directory, inode, move_conflicts, pending_ops, permission, settings, uploads};
use crate::engine::record::{Attributes, FileRecord, InodeRecord, Loaded, PackedHeaders};

/// The maximum number of multipart uploads recorded for one unfinished file write. A writer
/// normally needs one, but starts a new upload whenever a request gets no response.
const MAX_UPLOADS: usize = 64;
/// The maximum length of an upload id, in bytes.
const MAX_UPLOAD_ID_LEN: usize = 4096;

/// Starts a file write by recording an intent, the record that lets another client complete or
/// abort the write if the writer dies. `upload` is the recorded upload that the write completes, if
/// any.
pub(crate) fn begin(
    txn: &mut Txn<'_>,
    ctx: &Context,
    request: &BeginWrite,
    upload: Option<UploadRecord>,
) -> Step<Outcome> {
    // The commit supplies the mtime.
    let mut attributes = AttributeChange {
        modified: None,
        ..request.attributes.clone()
    };
    // Reject invalid attributes now: once the store has the object, the commit must not fail.
    inode::change_attributes(
        &mut inode::new_attributes(ctx, 0),
        &attributes,
        &request.path,
    )?;
    let resumed = request
        .resumes
        .map(|id| to_resume(txn, ctx, id))
        .transpose()?;
    let is_claimed = !request.unclaimed || upload.is_some();
    // A completion that fails must leave no directories, so its commit creates them.
    let creates_parents = is_claimed && upload.is_none();
    let current = resolve::lookup(txn, &request.path)?;
    let (mount_ctx, expected) = match &current {
        Ok(resolved) => prepare_replace(txn, ctx, request, resolved)?,
        Err(missing) => {
            let (mount_ctx, loaded) = prepare_create(txn, ctx, request, missing)?;
            if creates_parents {
                directory::create_missing(txn, ctx, missing, missing.names.len() - 1, &loaded)?;
            }
            (mount_ctx, None)
        }
    };
    // Another user's sync or recovery may publish the file.
    if current.is_err() && ctx.limits.publishes_creates {
        attributes.owner.get_or_insert_with(|| ctx.owner.clone());
        attributes.group.get_or_insert_with(|| ctx.group.clone());
    }
    let conf = settings::effective(txn, &request.path)?;
    let write_type = request.write_type.unwrap_or(conf.effective_write_type());
    let block_size = request.block_size.unwrap_or(conf.effective_block_size());
    let mut intent = Intent {
        id: match request.resumes {
            Some(id) => id,
            None => IntentId::new(txn.next_id(|next| &mut next.intent)?),
        },
        mount: mount_ctx.id(),
        path: request.path.clone(),
        key: mount_ctx.file_key(&request.path),
        expected,
        write_id: request.write_id,
        // The writer chooses the ID, so it must not be able to name another mount's blocks.
        content: request.content.in_mount(mount_ctx.id()),
        block_size_log2: block_size.log2(),
        upload_ids: Vec::from_iter(upload.as_ref().and_then(|upload| upload.store_id.clone())),
        holder: ctx.session,
        in_doubt_until: 0,
        published: false,
        recorded_at: ctx.log_index,
        recorded_time: ctx.time,
        file_id: granted_id(ctx, request, current.as_ref().ok()),
        attributes,
        headers: requested_headers(request, current.as_ref().ok())?,
        parents: request.parents && creates_parents,
        md5: request.md5,
        hold: if is_claimed {
            PathHold::Claimed
        } else {
            PathHold::Unclaimed
        },
    };
    if let Some(resumed) = resumed {
        if resumed.mount != intent.mount || resumed.key != intent.key {
            let message = "the path's mount has changed since the write started; write it again";
            return Err(Rejection::on(ErrorKind::Conflict, &request.path, message).into());
        }
        pending_ops::delete_intent(txn, &resumed);
        intent.upload_ids = resumed.upload_ids;
        intent.in_doubt_until = resumed.in_doubt_until;
        intent.recorded_at = resumed.recorded_at;
        intent.recorded_time = resumed.recorded_time;
    }
    let replaced = current.as_ref().ok().and_then(ResolvedPath::file);
    let replaced = replaced
        .and_then(|file| inode::content_of(file, &request.path, &mount_ctx, ctx.incarnation));
    pending_ops::put_intent(txn, &intent);
    Ok(Outcome::WriteStarted(WriteGrant {
        intent: intent.id,
        mount: intent.mount,
        key: intent.key,
        expected: intent.expected,
        replaced,
        content: intent.content,
        block_size,
        write_type,
        replicas: conf.cache_replicas,
    }))
}

/// Returns the caller's intent `id`, which is about to claim its path, and ends its reservation.
fn to_resume(txn: &mut Txn<'_>, ctx: &Context, id: IntentId) -> Step<Intent> {
    let mut intent = pending_ops::held_intent(txn, ctx, id)?;
    if intent.hold == PathHold::Claimed {
        let message = "the write has already claimed its path; commit or abort it";
        return Err(Rejection::on(ErrorKind::InvalidArgument, &intent.path, message).into());
    }
    set_hold(txn, &mut intent, PathHold::Unclaimed);
    Ok(intent)
}

/// Releases the claim of the caller's intent. With `reserve`, other commands still cannot create the
/// path. Aborts the command while a store request that got no response could still execute.
pub(crate) fn release_path(
    txn: &mut Txn<'_>,
    ctx: &Context,
    id: IntentId,
    reserve: bool,
) -> Step<Outcome> {
    let mut intent = pending_ops::held_intent(txn, ctx, id)?;
    if intent.hold != PathHold::Claimed {
        return Ok(Outcome::Done);
    }
    let target = intent.path.to_string();
    pending_ops::await_in_doubt_expiry(ctx, PendingOp::Intent(id), target, intent.in_doubt_until)?;
    let hold = match resolve::find(txn, &intent.path)? {
        Resolution::MissingPath(missing) if reserve => PathHold::Reserved(missing.dir.id),
        _ => PathHold::Unclaimed,
    };
    set_hold(txn, &mut intent, hold);
    dentry::touch_path(txn, ctx, &intent.path)?;
    Ok(Outcome::Done)
}

fn set_hold(txn: &mut Txn<'_>, intent: &mut Intent, hold: PathHold) {
    pending_ops::delete_intent(txn, intent);
    intent.hold = hold;
    pending_ops::put_intent(txn, intent);
}

/// Returns the headers that the writer specified, or else those that an edit keeps.
fn requested_headers(
    request: &BeginWrite,
    current: Option<&ResolvedPath>,
) -> Read<Option<Arc<ObjectHeaders>>> {
    let is_edit = request.headers.is_none() && request.replaces.is_some();
    let Some(edited) = current.and_then(ResolvedPath::file).filter(|_| is_edit) else {
        return Ok(request.headers.clone());
    };
    let headers = inode::headers_of(edited)?;
    Ok(headers.map(|headers| Arc::new(headers.kept_by_edit(KeptEncoding::Any))))
}

/// Returns the headers to record for the file that `request` publishes.
fn committed_headers(request: &CommitWrite, intent: &Intent) -> PackedHeaders {
    PackedHeaders::new(request.headers.as_deref().or(intent.headers.as_deref()))
}

/// Returns the file id that the writer requested for the new version of a file, or `None` if it
/// requested no id or the id is not allowed.
///
/// A writer may keep the file's current id only if it has read the current content, because
/// otherwise it cannot know that its write is an append. Any other id must be client-generated,
/// because an id from the inode counter could belong to another file.
fn granted_id(
    ctx: &Context,
    request: &BeginWrite,
    current: Option<&ResolvedPath>,
) -> Option<FileId> {
    let id = request.id?;
    let Some(resolved) = current.filter(|resolved| resolved.file_id() == id) else {
        return id.is_minted().then_some(id);
    };
    let mount_ctx = resolved.mount_ctx.as_ref()?;
    let content = inode::content_of(resolved.file()?, &resolved.path, mount_ctx, ctx.incarnation)?;
    (request.replaces == Some(content)).then_some(id)
}

/// Returns the file id for the new version that replaces the file `old`. Uses the id that was
/// granted when the write started, if that id is still allowed, and otherwise allocates a new one.
/// The id of `old` is allowed only if the write could be an append: the file does not shrink and
/// neither version is a symbolic link.
fn id_of_new_version(
    txn: &mut Txn<'_>,
    request: &CommitWrite,
    intent: &Intent,
    old: &ResolvedPath,
) -> Step<FileId> {
    let can_append = old.file().is_some_and(|file| {
        file.size <= request.length && file.target.is_none() && request.target.is_none()
    });
    let is_allowed = |id: &FileId| {
        if *id == old.file_id() {
            can_append
        } else {
            id.is_minted()
        }
    };
    match intent.file_id.filter(is_allowed) {
        Some(id) => Ok(id),
        None => Ok(txn.next_inode()?.into()),
    }
}

fn outside_mounts(path: &FsPath) -> Rejection {
    let message = "files can only be created under a mount; mount a store first (arustio fs mount)";
    Rejection::on(ErrorKind::Unsupported, path, message)
}

/// Checks that an existing path may be overwritten. Returns its mount and the object version that
/// the write will replace.
fn prepare_replace(
    txn: &mut Txn<'_>,
    ctx: &Context,
    request: &BeginWrite,
    resolved: &ResolvedPath,
) -> Step<(MountContext, Option<ObjectVersion>)> {
    let path = &request.path;
    if resolved.dir().is_some() {
        let message = "it is a directory; specify a file inside it";
        return Err(Rejection::on(ErrorKind::IsADirectory, path, message).into());
    }
    let (Some(mount_ctx), Some(file)) = (&resolved.mount_ctx, resolved.file()) else {
        return Err(outside_mounts(path).into());
    };
    permission::check_writable(mount_ctx, path)?;
    if request.mode == CreateMode::Exclusive {
        move_conflicts::await_name(txn, ctx, mount_ctx, path)?;
        let message = "a file with this name already exists; choose another name, or overwrite it \
                       (library: `Precondition::Any`, CLI: --force)";
        return Err(Rejection::on(ErrorKind::AlreadyExists, path, message).into());
    }
    move_conflicts::await_key_free(txn, ctx, mount_ctx, path)?;
    Ok((mount_ctx.clone(), file.version.clone()))
}

/// Checks that a file can be created at a path that does not exist yet, and returns the path's
/// mount. The client must have just confirmed that the object store does not have the path either.
/// Also returns how much is known about the contents of the missing parent directories.
fn prepare_create(
    txn: &mut Txn<'_>,
    ctx: &Context,
    request: &BeginWrite,
    missing: &MissingPath,
) -> Step<(MountContext, Loaded)> {
    let path = &request.path;
    let Some(mount_ctx) = &missing.dir.mount_ctx else {
        return Err(outside_mounts(path).into());
    };
    let loaded =
        move_conflicts::await_creatable(txn, ctx, path, FileKind::File, missing, &request.proofs)?;
    if !request.parents {
        directory::require_parent(path, missing)?;
    }
    Ok((mount_ctx.clone(), loaded))
}

/// Adds a multipart upload's id to the caller's intent, before the first part is sent.
pub(crate) fn record_upload(
    txn: &mut Txn<'_>,
    ctx: &Context,
    id: IntentId,
    upload_id: &str,
) -> Step<Outcome> {
    let mut intent = pending_ops::held_intent(txn, ctx, id)?;
    let reject = |message: &str| Rejection::on(ErrorKind::InvalidArgument, &intent.path, message);
    if upload_id.is_empty() || upload_id.len() > MAX_UPLOAD_ID_LEN {
        return Err(reject("the store's upload id is empty or longer than 4096 bytes").into());
    }
    if intent.upload_ids.iter().any(|known| known == upload_id) {
        return Ok(Outcome::Done);
    }
    if intent.upload_ids.len() == MAX_UPLOADS {
        return Err(
            reject("the write started more than 64 uploads; abort it and start again").into(),
        );
    }
    intent.upload_ids.push(upload_id.to_owned());
    pending_ops::put_intent(txn, &intent);
    Ok(Outcome::Done)
}

/// Commits the caller's write, which makes the file visible in the namespace. If a different
/// version of the file was written concurrently, deletes the record of the unfinished write and
/// rejects the commit with `Conflict`.
pub(crate) fn commit(txn: &mut Txn<'_>, ctx: &Context, request: &CommitWrite) -> Step<Outcome> {
    let mut intent = pending_ops::held_intent(txn, ctx, request.intent)?;
    if intent.hold != PathHold::Claimed {
        let message = "the write has not claimed its path; claim it before storing the object";
        return Err(Rejection::on(ErrorKind::InvalidArgument, &intent.path, message).into());
    }
    let current = resolve::find(txn, &intent.path)?;
    let mut as_written = None;
    if intent.published {
        as_written = amend(txn, ctx, request, &intent, current)?;
    } else if has_expected_version(&current, &intent) {
        publish(txn, ctx, request, &intent, current)?;
    } else {
        clear_intent(txn, ctx, &intent)?;
        let message = "another version of the file was written concurrently; check the file, \
                       then retry the write";
        return Ok(Outcome::Rejected(Rejection::on(
            ErrorKind::Conflict,
            &intent.path,
            message,
        )));
    }
    let until = request
        .in_doubt
        .map_or(0, |at_most| pending_ops::in_doubt_deadline(ctx, at_most));
    intent.in_doubt_until = intent.in_doubt_until.max(until);
    if pending_ops::in_doubt_expired(ctx, intent.in_doubt_until) {
        pending_ops::delete_intent(txn, &intent);
    } else {
        intent.published = true;
        pending_ops::put_intent(txn, &intent);
    }
    let mut outcome = Outcome::Committed(committed_status(txn, ctx, &intent.path)?);
    // The write took effect before any later change, and a client sets attributes that the response lacks.
    if let (Outcome::Committed(status), Some(written)) = (&mut outcome, as_written) {
        (status.mode, status.modified) = (written.mode, written.modified);
        (status.owner, status.group) = (written.owner, written.group);
    }
    Ok(outcome)
}

/// An object as a `HEAD` request returned it, with the write id that identifies the Arustio write
/// that created it.
#[derive(Debug)]
pub(crate) struct StoredWrite {
    pub(crate) write_id: WriteId,
    pub(crate) length: u64,
    pub(crate) version: ObjectVersion,
    pub(crate) modified: Timestamp,
    pub(crate) target: Option<String>,
    pub(crate) headers: Option<Arc<ObjectHeaders>>,
}

/// Makes `object` the visible version of `path` if it was uploaded by a write of that path
/// that has not been committed yet. Returns `true` if the version was made visible.
///
/// The record of the unfinished write is kept, because the writer may still have store requests in
/// flight.
pub(crate) fn publish_stored(
    txn: &mut Txn<'_>,
    ctx: &Context,
    mount_ctx: &MountContext,
    path: &FsPath,
    object: StoredWrite,
) -> Step<bool> {
    let Some(PendingOp::Intent(id)) = pending_ops::covering_path(txn, mount_ctx, path)? else {
        return Ok(false);
    };
    let wrote_object = |intent: &Intent| {
        intent.write_id == object.write_id
            && !intent.published
            && (intent.expected.as_ref())
                .map_or(ctx.limits.publishes_creates, |old| *old != object.version)
    };
    let Some(mut intent) = txn.intent(id)?.filter(wrote_object) else {
        return Ok(false);
    };
    let current = resolve::find(txn, &intent.path)?;
    if !has_expected_version(&current, &intent) {
        return Ok(false);
    }
    let commit = CommitWrite {
        intent: id,
        length: object.length,
        version: object.version,
        modified: object.modified,
        target: object.target,
        attributes: AttributeChange::default(),
        in_doubt: None,
        headers: object.headers,
    };
    let attributes = publish(txn, ctx, &commit, &intent, current)?;
    // `amend` compares the file with these.
    intent.attributes = AttributeChange {
        mode: Some(attributes.mode),
        owner: Some(attributes.owner),
        group: Some(attributes.group),
        modified: Some(attributes.modified),
    };
    intent.published = true;
    pending_ops::put_intent(txn, &intent);
    Ok(true)
}

/// Commits a write whose file is already visible, because a store listing found the new object
/// before the writer committed. If another change has since overridden any of the writer's
/// attributes, returns the attributes that the writer requested. Otherwise returns `None`.
fn amend(
    txn: &mut Txn<'_>,
    ctx: &Context,
    request: &CommitWrite,
    intent: &Intent,
    current: Resolution,
) -> Step<Option<Attributes>> {
    let Resolution::Exists(resolved) = current else {
        return Ok(None);
    };
    let file = resolved
        .file()
        .filter(|file| file.content == Some(intent.content));
    let (Some(mut file), Some(parent)) = (file.cloned(), resolved.parent) else {
        return Ok(None);
    };
    file.version = Some(request.version.clone());
    file.target.clone_from(&request.target);
    if !file.headers.is_known() {
        file.headers = committed_headers(request, intent);
    }
    let mut written = file.attributes.clone();
    written.modified = request.modified;
    let mut with_requested = written.clone();
    if inode::change_attributes(&mut with_requested, &request.attributes, &intent.path).is_ok() {
        written = with_requested;
    }
    // Only a merge records an mtime in the intent.
    file.attributes = if intent.attributes.modified.is_some() {
        with_later_changes(written.clone(), &intent.attributes, &file.attributes)
    } else {
        written.clone()
    };
    let replaced = (file.attributes != written).then_some(written);
    if resolved.file() != Some(&file) {
        inode::advance_ctime(&mut file.attributes, ctx.now);
        let name = intent.path.name().unwrap_or_default();
        let record = InodeRecord::File(file);
        dentry::link(txn, parent, name, resolved.id, &record, ctx.log_index)?;
    }
    Ok(replaced)
}

/// Combines the attributes that a writer commits (`written`) with changes made since a store
/// listing made the file visible. `merged` holds the file's attributes at that time. Each attribute
/// that has a different value in `current` was changed later, and overrides the writer's value.
fn with_later_changes(
    mut written: Attributes,
    merged: &AttributeChange,
    current: &Attributes,
) -> Attributes {
    for (slot, merged, current) in [
        (&mut written.owner, &merged.owner, &current.owner),
        (&mut written.group, &merged.group, &current.group),
    ] {
        if merged.as_ref() != Some(current) {
            slot.clone_from(current);
            written.mode = mode_without_privileges(written.mode);
        }
    }
    if merged.mode != Some(current.mode) {
        written.mode = current.mode;
        // These privileges were not granted by the owner that the writer requested.
        if (&written.owner, &written.group) != (&current.owner, &current.group) {
            written.mode = mode_without_privileges(written.mode);
        }
    }
    if merged.modified != Some(current.modified) {
        written.modified = current.modified;
    }
    written
}

fn has_expected_version(current: &Resolution, intent: &Intent) -> bool {
    match current {
        Resolution::Exists(resolved) => resolved
            .file()
            .is_some_and(|file| file.version.is_some() && file.version == intent.expected),
        Resolution::MissingPath(missing) => {
            missing.dir.mount_ctx.is_some() && intent.expected.is_none()
        }
        Resolution::Blocked(_) => false,
    }
}

fn publish(
    txn: &mut Txn<'_>,
    ctx: &Context,
    request: &CommitWrite,
    intent: &Intent,
    current: Resolution,
) -> Step<Attributes> {
    let old = match &current {
        Resolution::Exists(resolved) => Some(resolved),
        Resolution::MissingPath(_) | Resolution::Blocked(_) => None,
    };
    let (id, file_id, mut attributes) = match old {
        Some(old) => {
            let mut attributes = old.inode.attributes().clone();
            // The owner has not granted these privileges to the new contents.
            attributes.mode = mode_without_privileges(attributes.mode);
            inode::change_attributes(&mut attributes, &intent.attributes, &intent.path)?;
            inode::advance_ctime(&mut attributes, ctx.now);
            (
                old.id,
                id_of_new_version(txn, request, intent, old)?,
                attributes,
            )
        }
        None => {
            let mut attributes = inode::new_attributes(ctx, inode::FILE_MODE);
            inode::change_attributes(&mut attributes, &intent.attributes, &intent.path)?;
            let id = txn.next_inode()?;
            let minted = intent.file_id.filter(|id| id.is_minted());
            (id, minted.unwrap_or(id.into()), attributes)
        }
    };
    attributes.modified = request.modified;
    let mut with_requested = attributes.clone();
    // The store already has the object, so the file must appear. If the requested attributes
    // are invalid they are ignored, which the returned status shows.
    if inode::change_attributes(&mut with_requested, &request.attributes, &intent.path).is_ok() {
        attributes = with_requested;
    }
    let replaced = old.and_then(ResolvedPath::file);
    // An identity of that form is what S3 itself returns, which for SSE-KMS is not the MD5.
    let md5 = (intent.md5).filter(|_| !has_md5_form(request.version.identity.as_str()));
    let mut file = FileRecord {
        recorded_etag: md5.map(|md5| md5.to_string()),
        last_modified: replaced.map_or(ctx.now, |file| file.last_modified.max(ctx.now)),
        content: Some(intent.content),
        id: (file_id != id.into()).then_some(file_id),
        block_size: BlockSize::from_log2(intent.block_size_log2),
        target: request.target.clone(),
        headers: committed_headers(request, intent),
        // Readers that opened the file before a rename also follow its appends.
        parent: replaced.and_then(|file| file.parent.clone()),
        ..inode::persisted_file(attributes.clone(), request.length, request.version.clone())
    };
    let parent = directory::ensure_parent(txn, ctx, &intent.path)?;
    file.key = parent.key_to_record(&intent.path, &intent.key);
    let name = intent.path.name().unwrap_or_default();
    dentry::link(
        txn,
        parent.id,
        name,
        id,
        &InodeRecord::File(file),
        ctx.log_index,
    )?;
    // An append changes the file but not the directory.
    if old.is_none_or(|old| old.file_id() != file_id) {
        dentry::entries_changed(txn, ctx, parent.id)?;
    }
    uploads::record_completion(txn, ctx, intent, |txn| {
        committed_status(txn, ctx, &intent.path)
    })?;
    Ok(attributes)
}

fn committed_status(txn: &Txn<'_>, ctx: &Context, path: &FsPath) -> Step<FileStatus> {
    match resolve::lookup(txn, path)? {
        Ok(resolved) => {
            let conf = settings::effective(txn, path)?;
            Ok(inode::status(&resolved, &conf, ctx.incarnation))
        }
        Err(_) => Err(Outcome::Superseded.into()),
    }
}

/// Deletes an intent without publishing a file. This is used when the write's object can no longer
/// appear in the store, and to clean up after a write that is already visible. Aborts the command
/// while a store request that got no response could still execute.
pub(crate) fn abort(txn: &mut Txn<'_>, ctx: &Context, id: IntentId) -> Step<Outcome> {
    let intent = pending_ops::held_intent(txn, ctx, id)?;
    let target = intent.path.to_string();
    pending_ops::await_in_doubt_expiry(ctx, PendingOp::Intent(id), target, intent.in_doubt_until)?;
    clear_intent(txn, ctx, &intent)?;
    Ok(Outcome::Done)
}

/// Deletes an intent. Also marks a claimed path as changed, so that a store listing that started
/// before this command cannot overwrite or recreate its entry.
fn clear_intent(txn: &mut Txn<'_>, ctx: &Context, intent: &Intent) -> Step<()> {
    pending_ops::delete_intent(txn, intent);
    if intent.hold == PathHold::Claimed {
        dentry::touch_path(txn, ctx, &intent.path)?;
    }
    if intent.parents {
        directory::remove_empty_parents(txn, ctx, &intent.path)?;
    }
    Ok(())
}

//! Writing a file: announce, record uploads, publish or give up (W1, W2, W3).
//!
//! At most one intent lies on a key. The name appears, whole, with the commit; until
//! then nothing of the write shows. A commit checks what the intent expected once more.
//!
//! An overwrite destroys the old version as soon as the store accepts it. A merge that finds the new
//! object therefore publishes it without waiting for the writer, which may have died (ADR 0045).

use arustio_types::meta::command::{
    AttributeChange, BeginWrite, CommitWrite, CreateMode, Outcome, PendingOp, Rejection, WriteGrant,
};
use arustio_types::meta::intent::Intent;
use arustio_types::meta::{FileKind, mode_without_privileges};
use arustio_types::{
    BlockSize, ErrorKind, FileId, FsPath, IntentId, ObjectVersion, Timestamp, WriteId,
};

use super::resolve::{self, Found, Missing, MountContext, Place};
use super::txn::{Context, Step, Txn};
use super::{dentry, directory, inode, owed, permission, settings, vacate};
use crate::engine::record::{Attributes, FileRecord, InodeRecord};

/// Uploads that one intent remembers; a writer begins one, and one more after each
/// request that got no answer.
const MAX_UPLOADS: usize = 64;
/// Longest upload id.
const MAX_UPLOAD_ID: usize = 4096;

/// Records a writer's intent (W3).
pub(crate) fn begin(txn: &mut Txn<'_>, ctx: &Context, asked: &BeginWrite) -> Step<Outcome> {
    // The commit supplies the mtime.
    let attributes = AttributeChange {
        modified: None,
        ..asked.attributes.clone()
    };
    // Reject invalid attributes now: once the store has the object, the commit must not fail.
    inode::change_attributes(&mut inode::made_by(ctx, 0), &attributes, &asked.path)?;
    let current = resolve::lookup(txn, &asked.path)?;
    let (under, expected) = match &current {
        Ok(place) => replaced(txn, ctx, asked, place)?,
        Err(missing) => (created(txn, ctx, asked, missing)?, None),
    };
    let conf = settings::effective(txn, &asked.path)?;
    let write_type = asked.write_type.unwrap_or(conf.effective_write_type());
    settings::available(write_type, &asked.path)?;
    let block_size = asked.block_size.unwrap_or(conf.effective_block_size());
    let intent = Intent {
        id: IntentId::new(txn.next(|next| &mut next.intent)?),
        mount: under.id(),
        path: asked.path.clone(),
        key: under.file_key(&asked.path),
        expected,
        write_id: asked.write_id,
        content: asked.content,
        block_size_log2: block_size.log2(),
        upload_ids: Vec::new(),
        holder: ctx.session,
        in_doubt_until: 0,
        published: false,
        recorded_at: ctx.at,
        recorded_time: ctx.time,
        file_id: granted_id(ctx, asked, current.as_ref().ok()),
        attributes,
    };
    owed::put_intent(txn, &intent);
    Ok(Outcome::WriteStarted(WriteGrant {
        intent: intent.id,
        mount: intent.mount,
        key: intent.key,
        expected: intent.expected,
        content: intent.content,
        block_size,
        write_type,
    }))
}

/// Returns the id that the writer requested, if it may have it.
///
/// The current id stays only with a writer that has read the current content, because no other
/// writer can know that it only appends. Any other id from the inode counter may belong to another
/// file.
fn granted_id(ctx: &Context, asked: &BeginWrite, current: Option<&Place>) -> Option<FileId> {
    let id = asked.id?;
    let Some(place) = current.filter(|place| place.file_id() == id) else {
        return id.is_minted().then_some(id);
    };
    let under = place.under.as_ref()?;
    let content = inode::content_of(place.file()?, &place.path, under, ctx.incarnation)?;
    (asked.replaces == Some(content)).then_some(id)
}

/// Returns the id of the version that replaces `old`.
fn id_of_new_version(
    txn: &mut Txn<'_>,
    asked: &CommitWrite,
    intent: &Intent,
    old: &Place,
) -> Step<FileId> {
    let can_append = old.file().is_some_and(|file| {
        file.size <= asked.length && file.target.is_none() && asked.target.is_none()
    });
    let is_allowed = |id: &FileId| match *id == old.file_id() {
        true => can_append,
        false => id.is_minted(),
    };
    match intent.file_id.filter(is_allowed) {
        Some(id) => Ok(id),
        None => Ok(txn.next_inode()?.into()),
    }
}

fn outside(path: &FsPath) -> Rejection {
    let message = "outside mounts only directories exist; mount a UFS first (arustio fs mount)";
    Rejection::on(ErrorKind::Unsupported, path, message)
}

/// A name that is there: the version that may be replaced.
fn replaced(
    txn: &mut Txn<'_>,
    ctx: &Context,
    asked: &BeginWrite,
    place: &Place,
) -> Step<(MountContext, Option<ObjectVersion>)> {
    let path = &asked.path;
    if place.dir().is_some() {
        let message = "it is a directory; name a file in it";
        return Err(Rejection::on(ErrorKind::IsADirectory, path, message).into());
    }
    let (Some(under), Some(file)) = (&place.under, place.file()) else {
        return Err(outside(path).into());
    };
    permission::writable(under, path)?;
    if asked.mode == CreateMode::Exclusive {
        vacate::await_name(txn, ctx, under, path)?;
        let message = "a file of this name exists; choose another name, or replace it (-f)";
        return Err(Rejection::on(ErrorKind::AlreadyExists, path, message).into());
    }
    vacate::key(txn, ctx, under, path)?;
    Ok((under.clone(), file.version.clone()))
}

/// A name that is not there: its absence is proven, its parents are made.
fn created(
    txn: &mut Txn<'_>,
    ctx: &Context,
    asked: &BeginWrite,
    missing: &Missing,
) -> Step<MountContext> {
    let path = &asked.path;
    let Some(under) = &missing.dir.under else {
        return Err(outside(path).into());
    };
    let loaded = vacate::new_name(txn, ctx, (path, FileKind::File), missing, &asked.proofs)?;
    if !asked.parents {
        directory::require_parent(path, missing)?;
    }
    let parents = missing.names.len() - 1;
    directory::make_missing(txn, ctx, missing, parents, &loaded)?;
    Ok(under.clone())
}

/// Records the id of an upload before its first part.
pub(crate) fn record_upload(
    txn: &mut Txn<'_>,
    ctx: &Context,
    id: IntentId,
    upload_id: &str,
) -> Step<Outcome> {
    let mut intent = owed::own_intent(txn, ctx, id)?;
    let refuse = |message: &str| Rejection::on(ErrorKind::InvalidArgument, &intent.path, message);
    if upload_id.is_empty() || upload_id.len() > MAX_UPLOAD_ID {
        return Err(refuse("the store's upload id is empty or longer than 4096 bytes").into());
    }
    if intent.upload_ids.iter().any(|known| known == upload_id) {
        return Ok(Outcome::Done);
    }
    if intent.upload_ids.len() == MAX_UPLOADS {
        return Err(refuse("one write began more than 64 uploads; abort it and start anew").into());
    }
    intent.upload_ids.push(upload_id.to_owned());
    owed::put_intent(txn, &intent);
    Ok(Outcome::Done)
}

/// Publishes what was written (W1).
pub(crate) fn commit(txn: &mut Txn<'_>, ctx: &Context, asked: &CommitWrite) -> Step<Outcome> {
    let mut intent = owed::own_intent(txn, ctx, asked.intent)?;
    if intent.published && !ctx.limits.publishes_on_merge {
        return published(txn, ctx, &intent.path);
    }
    let current = resolve::find(txn, &intent.path)?;
    let mut as_written = None;
    if intent.published {
        as_written = amend(txn, ctx, asked, &intent, current)?;
    } else if as_expected(&current, &intent) {
        publish(txn, ctx, asked, &intent, current)?;
    } else {
        give_up(txn, ctx, &intent)?;
        let message = "another version took this name meanwhile; look, then write again";
        return Ok(Outcome::Rejected(Rejection::on(
            ErrorKind::Conflict,
            &intent.path,
            message,
        )));
    }
    let until = asked
        .in_doubt
        .map_or(0, |at_most| owed::silent_at(ctx, at_most));
    intent.in_doubt_until = intent.in_doubt_until.max(until);
    if owed::is_silent(ctx, intent.in_doubt_until) {
        owed::delete_intent(txn, &intent);
    } else {
        intent.published = true;
        owed::put_intent(txn, &intent);
    }
    let mut outcome = published(txn, ctx, &intent.path)?;
    // The write took effect before any later change, and a client sets attributes that the response lacks.
    if let (Outcome::Committed(status), Some(written)) = (&mut outcome, as_written) {
        (status.mode, status.modified) = (written.mode, written.modified);
        (status.owner, status.group) = (written.owner, written.group);
    }
    Ok(outcome)
}

/// An object with a write id, as a `HEAD` request returned it.
#[derive(Debug)]
pub(crate) struct StoredWrite {
    pub(crate) write_id: WriteId,
    pub(crate) length: u64,
    pub(crate) version: ObjectVersion,
    pub(crate) modified: Timestamp,
    pub(crate) target: Option<String>,
}

/// Publishes `object` if it belongs to an unfinished overwrite of `path`, and returns whether it did.
///
/// The intent stays with its holder, which may still have requests in flight (P5).
pub(crate) fn publish_stored(
    txn: &mut Txn<'_>,
    ctx: &Context,
    under: &MountContext,
    path: &FsPath,
    object: StoredWrite,
) -> Step<bool> {
    let Some(PendingOp::Intent(id)) = owed::on_name(txn, under, path)? else {
        return Ok(false);
    };
    let wrote_object = |intent: &Intent| {
        intent.write_id == object.write_id
            && !intent.published
            && intent
                .expected
                .as_ref()
                .is_some_and(|old| *old != object.version)
    };
    let Some(mut intent) = txn.intent(id)?.filter(wrote_object) else {
        return Ok(false);
    };
    let current = resolve::find(txn, &intent.path)?;
    if !as_expected(&current, &intent) {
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
    };
    let attributes = publish(txn, ctx, &commit, &intent, current)?;
    if ctx.limits.keeps_later_attributes {
        // `amend` compares the file with these.
        intent.attributes = AttributeChange {
            mode: Some(attributes.mode),
            owner: Some(attributes.owner),
            group: Some(attributes.group),
            modified: Some(attributes.modified),
        };
    }
    intent.published = true;
    owed::put_intent(txn, &intent);
    Ok(true)
}

/// Applies the writer's commit to a file that a merge has already published. Returns the attributes
/// that the writer requested, if a later change has replaced any of them.
fn amend(
    txn: &mut Txn<'_>,
    ctx: &Context,
    asked: &CommitWrite,
    intent: &Intent,
    current: Found,
) -> Step<Option<Attributes>> {
    let Found::Here(place) = current else {
        return Ok(None);
    };
    let file = place
        .file()
        .filter(|file| file.content == Some(intent.content));
    let (Some(mut file), Some(parent)) = (file.cloned(), place.parent) else {
        return Ok(None);
    };
    file.version = Some(asked.version.clone());
    file.target.clone_from(&asked.target);
    let mut written = file.attributes.clone();
    written.modified = asked.modified;
    let mut described = written.clone();
    if inode::change_attributes(&mut described, &asked.attributes, &intent.path).is_ok() {
        written = described;
    }
    // Only a merge records an mtime in the intent.
    file.attributes = if intent.attributes.modified.is_some() {
        with_later_changes(written.clone(), &intent.attributes, &file.attributes)
    } else {
        written.clone()
    };
    let replaced = (file.attributes != written).then_some(written);
    if place.file() != Some(&file) {
        inode::advance_ctime(&mut file.attributes, ctx.now);
        let name = intent.path.name().unwrap_or_default();
        let record = InodeRecord::File(file);
        dentry::link(txn, parent, name, place.id, &record, ctx.at)?;
    }
    Ok(replaced)
}

/// Returns `written` with each attribute of `current` that has changed since the file was `merged`.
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

fn as_expected(current: &Found, intent: &Intent) -> bool {
    match current {
        Found::Here(place) => place
            .file()
            .is_some_and(|file| file.version.is_some() && file.version == intent.expected),
        Found::Missing(missing) => missing.dir.under.is_some() && intent.expected.is_none(),
        Found::Blocked(_) => false,
    }
}

fn publish(
    txn: &mut Txn<'_>,
    ctx: &Context,
    asked: &CommitWrite,
    intent: &Intent,
    current: Found,
) -> Step<Attributes> {
    let old = match &current {
        Found::Here(place) => Some(place),
        Found::Missing(_) | Found::Blocked(_) => None,
    };
    let (id, file_id, mut attributes) = match old {
        Some(old) => {
            let mut attributes = old.inode.attributes().clone();
            if ctx.limits.protects_permissions {
                // The owner has not granted these privileges to the new contents.
                attributes.mode = mode_without_privileges(attributes.mode);
            }
            inode::change_attributes(&mut attributes, &intent.attributes, &intent.path)?;
            inode::advance_ctime(&mut attributes, ctx.now);
            (
                old.id,
                id_of_new_version(txn, asked, intent, old)?,
                attributes,
            )
        }
        None => {
            let mut attributes = inode::made_by(ctx, inode::FILE_MODE);
            inode::change_attributes(&mut attributes, &intent.attributes, &intent.path)?;
            let id = txn.next_inode()?;
            let minted = intent.file_id.filter(|id| id.is_minted());
            (id, minted.unwrap_or(id.into()), attributes)
        }
    };
    attributes.modified = asked.modified;
    if ctx.limits.described {
        let mut described = attributes.clone();
        // The store has the object, so the file appears in any case: with attributes that cannot be it
        // has the usual ones, and its status says so.
        if inode::change_attributes(&mut described, &asked.attributes, &intent.path).is_ok() {
            attributes = described;
        }
    }
    let mut file = FileRecord {
        content: Some(intent.content),
        id: (file_id != id.into()).then_some(file_id),
        block_size: BlockSize::from_log2(intent.block_size_log2),
        target: asked.target.clone().filter(|_| ctx.limits.links),
        ..inode::persisted(attributes.clone(), asked.length, asked.version.clone())
    };
    let parent = directory::ensure_parent(txn, ctx, &intent.path)?;
    file.key = parent.key_to_record(&intent.path, &intent.key);
    let name = intent.path.name().unwrap_or_default();
    dentry::link(txn, parent.id, name, id, &InodeRecord::File(file), ctx.at)?;
    // An append changes the file but not the directory.
    if old.is_none_or(|old| old.file_id() != file_id) {
        dentry::entries_changed(txn, ctx, parent.id)?;
    }
    Ok(attributes)
}

fn published(txn: &Txn<'_>, ctx: &Context, path: &FsPath) -> Step<Outcome> {
    match resolve::lookup(txn, path)? {
        Ok(place) => {
            let conf = settings::effective(txn, path)?;
            Ok(Outcome::Committed(inode::status(
                &place,
                &conf,
                ctx.incarnation,
            )))
        }
        Err(_) => Err(Outcome::Superseded.into()),
    }
}

/// Clears an intent whose object is proven not to be there, now or later; or one that
/// is published and waited for a request without an answer.
pub(crate) fn abort(txn: &mut Txn<'_>, ctx: &Context, id: IntentId) -> Step<Outcome> {
    let intent = owed::own_intent(txn, ctx, id)?;
    let on = intent.path.to_string();
    owed::await_silence(ctx, PendingOp::Intent(id), on, intent.in_doubt_until)?;
    give_up(txn, ctx, &intent)?;
    Ok(Outcome::Done)
}

/// Clearing counts as a change of the name and a removal in its directory.
fn give_up(txn: &mut Txn<'_>, ctx: &Context, intent: &Intent) -> Step<()> {
    owed::delete_intent(txn, intent);
    dentry::touch_path(txn, ctx, &intent.path)?;
    Ok(())
}

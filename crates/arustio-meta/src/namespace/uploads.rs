//! The life cycle of upload records: create, activate, and then complete or abort.
//!
//! A record blocks no name. Only its completion does, as an ordinary intent with the upload's ID as
//! its write ID. The upload cannot be aborted while that intent exists, and an aborted or expired
//! upload cannot get one. Publishing the intent moves the record to the completed ones, where it
//! stays for a while so that a retried completion succeeds.

use std::ops::ControlFlow;
use std::time::Duration;

use arustio_types::meta::command::{BeginWrite, Outcome, PendingOp, Rejection};
use arustio_types::meta::intent::Intent;
use arustio_types::meta::query::MAX_PAGE;
use arustio_types::meta::upload::{
    UploadChange, UploadList, UploadQuery, UploadRecord, UploadStep,
};
use arustio_types::meta::{FileKind, FileStatus, QueryResponse};
use arustio_types::{ErrorKind, FsPath, MountId, ObjectHeaders, UfsKey, WriteId};

use super::caller::Caller;
use super::txn::{Context, Read, Step, Txn};
use super::{authorize, pending_ops, permission, resolve};
use crate::engine::record::Record as _;
use crate::engine::{Family, key};

/// The maximum number of unfinished uploads of one user.
const MAX_UPLOADS_PER_USER: u64 = 10_000;
/// The maximum number of unfinished uploads in one mount, which bounds the work of listing and of
/// unmounting it.
const MAX_UPLOADS_PER_MOUNT: u64 = 50_000;
/// The maximum length of a store's upload id, in bytes.
const MAX_STORE_ID_LEN: usize = 4096;
/// How long a record may wait for the store's upload id. It exceeds the time for which the request
/// that starts the upload can be in doubt.
const START_TIMEOUT: Duration = Duration::from_secs(2 * 60);
/// The maximum lifetime of an upload, so that abandoned parts are always freed.
const MAX_LIFETIME: Duration = Duration::from_secs(30 * 24 * 60 * 60);
/// The minimum time for which a completed upload is remembered. S3 clients stop retrying sooner.
const COMPLETED_RETENTION: Duration = Duration::from_secs(15 * 60);
/// The number of old completed records that each completion deletes. It adds only one.
const PRUNED_PER_COMPLETION: usize = 4;
/// The maximum number of expired uploads per mount in one response. A limit on the total would let
/// unreachable stores hide the uploads of the others.
const MAX_EXPIRED_PER_MOUNT: usize = 64;

/// Applies a change to an upload record.
pub(crate) fn change(
    txn: &mut Txn<'_>,
    ctx: &Context,
    caller: &Caller,
    change: &UploadChange,
) -> Step<Outcome> {
    let path = &change.path;
    let id = change.id;
    match &change.step {
        UploadStep::Create { tag, headers } => create(txn, ctx, caller, change, tag, headers)?,
        UploadStep::Activate {
            store_id,
            expires_in,
        } => {
            if store_id.is_empty() || store_id.len() > MAX_STORE_ID_LEN {
                let message = "the store's upload id is empty or longer than 4096 bytes";
                return Err(Rejection::on(ErrorKind::InvalidArgument, path, message).into());
            }
            let mut upload = accessible(txn, ctx, caller, path, id)?;
            if upload.store_id.is_some() || upload.expires_at <= ctx.time {
                return Err(no_such_upload(path).into());
            }
            upload.store_id = Some(store_id.clone());
            set_expiry(txn, upload, after(ctx, MAX_LIFETIME.min(*expires_in)));
        }
        UploadStep::Abort => {
            let upload = accessible(txn, ctx, caller, path, id)?;
            await_completion(txn, ctx, &upload)?;
            set_expiry(txn, upload, 0);
        }
        UploadStep::Remove => {
            let upload = accessible(txn, ctx, caller, path, id)?;
            if upload.expires_at != 0 {
                let message = "the upload has not been aborted; abort it first";
                return Err(Rejection::on(ErrorKind::InvalidArgument, path, message).into());
            }
            delete(txn, &upload)?;
        }
    }
    Ok(Outcome::Done)
}

fn create(
    txn: &mut Txn<'_>,
    ctx: &Context,
    caller: &Caller,
    UploadChange { path, id, .. }: &UploadChange,
    tag: &str,
    headers: &ObjectHeaders,
) -> Step<()> {
    // Conflicts with other entries are checked at completion, because they can change until then.
    let resolution = resolve::find(txn, path)?;
    let Some(mount_ctx) = &resolution.deepest().mount_ctx else {
        let message = "files can only be created under a mount; mount a store first (arustio fs \
                       mount)";
        return Err(Rejection::on(ErrorKind::Unsupported, path, message).into());
    };
    if mount_ctx.relative(path).is_empty() {
        let message = "it is a directory; specify a file inside it";
        return Err(Rejection::on(ErrorKind::IsADirectory, path, message).into());
    }
    permission::check_writable(mount_ctx, path)?;
    mount_ctx.check_new_key(path, FileKind::File)?;
    // An earlier move or delete that reaches the key later would overtake the upload.
    if ctx.limits.uploads_await_effects
        && let Some(effect @ PendingOp::Effect(_)) =
            pending_ops::covering_path(txn, mount_ctx, path)?
    {
        return Err(pending_ops::pending_outcome(txn, ctx, effect)?.into());
    }
    if load(txn, path, *id)?.is_some() {
        let message = "an upload with this id exists; retry with a new id";
        return Err(Rejection::on(ErrorKind::AlreadyExists, path, message).into());
    }
    let upload = UploadRecord {
        path: path.clone(),
        id: *id,
        mount: mount_ctx.id(),
        store_id: None,
        user: ctx.user.clone(),
        owner: caller.session_owner.clone(),
        created: ctx.now,
        recorded_time: ctx.time,
        expires_at: 0,
        tag: tag.to_owned(),
        headers: headers.clone(),
        completed: None,
    };
    let limits = [
        ("user", MAX_UPLOADS_PER_USER),
        ("mount", MAX_UPLOADS_PER_MOUNT),
    ];
    for (counter, (holder, limit)) in counters(&upload).into_iter().zip(limits) {
        let count = txn.get_u64(Family::Jobs, &counter)?.unwrap_or(0);
        if count >= limit {
            let message = format!(
                "this {holder} has {limit} unfinished multipart uploads; complete or abort some"
            );
            return Err(Rejection::on(ErrorKind::NoSpace, path, message).into());
        }
        txn.put_raw(Family::Jobs, counter, (count + 1).to_be_bytes().to_vec());
    }
    let record_key = key::upload(path.as_str(), *id);
    txn.put_raw(
        Family::Jobs,
        key::upload_by_owner(&upload.owner, &record_key),
        record_key,
    );
    set_expiry(txn, upload, after(ctx, START_TIMEOUT));
    Ok(())
}

/// Returns the upload that `request` completes. Rejects the command unless the upload is open and
/// the caller may use it.
pub(crate) fn to_complete(
    txn: &Txn<'_>,
    ctx: &Context,
    caller: &Caller,
    request: &BeginWrite,
) -> Step<UploadRecord> {
    let upload = accessible(txn, ctx, caller, &request.path, request.write_id)?;
    // An earlier attempt may still succeed, even if the upload has expired since.
    await_completion(txn, ctx, &upload)?;
    let resolution = resolve::find(txn, &upload.path)?;
    let mount_ctx = resolution.deepest().mount_ctx.as_ref();
    if !upload.is_open(ctx.time) || mount_ctx.is_none_or(|found| found.id() != upload.mount) {
        return Err(no_such_upload(&upload.path).into());
    }
    Ok(upload)
}

/// Marks the upload that `intent` has just published as completed, if it has a record. `status`
/// returns the status of the file.
pub(crate) fn record_completion(
    txn: &mut Txn<'_>,
    ctx: &Context,
    intent: &Intent,
    status: impl FnOnce(&Txn<'_>) -> Step<FileStatus>,
) -> Step<()> {
    if intent.upload_ids.is_empty() {
        return Ok(());
    }
    let upload: Option<UploadRecord> = txn.get(
        Family::Jobs,
        &key::upload(intent.path.as_str(), intent.write_id),
    )?;
    let Some(mut upload) = upload.filter(|upload| upload.mount == intent.mount) else {
        return Ok(());
    };
    delete(txn, &upload)?;
    let index = key::COMPLETED_UPLOADS_BY_EXPIRY;
    for index_key in txn.keys(Family::Jobs, index, PRUNED_PER_COMPLETION)? {
        if key::tagged_number(&index_key).is_some_and(|expiry| expiry <= ctx.time) {
            if let Some(record_key) = txn.raw(Family::Jobs, &index_key)? {
                txn.delete(Family::Jobs, record_key);
            }
            txn.delete(Family::Jobs, index_key);
        }
    }
    upload.expires_at = after(ctx, COMPLETED_RETENTION);
    upload.headers = ObjectHeaders::default();
    upload.completed = Some(Box::new(status(txn)?));
    let record_key = key::completed_upload(upload.path.as_str(), upload.id);
    txn.put(Family::Jobs, record_key.clone(), &upload);
    let index_key = key::completed_upload_expiry(upload.expires_at, &record_key);
    txn.put_raw(Family::Jobs, index_key, record_key);
    Ok(())
}

/// Deletes the records of all unfinished uploads in `mount`, and returns their number.
pub(crate) fn delete_in_mount(txn: &mut Txn<'_>, mount: MountId) -> Read<usize> {
    let uploads = expiring(txn, mount, u64::MAX, usize::MAX)?;
    for upload in &uploads {
        delete(txn, upload)?;
    }
    Ok(uploads.len())
}

/// Returns the records that `query` selects. `now` is the time on the cluster clock.
pub(crate) fn query(
    txn: &Txn<'_>,
    caller: &Caller,
    now: u64,
    query: &UploadQuery,
) -> Read<QueryResponse> {
    let mut has_pending_op = false;
    let uploads = match query {
        UploadQuery::One { path, id } => match load(txn, path, *id)? {
            Some(upload) if !is_owner(caller, &upload) => {
                return Ok(QueryResponse::Rejected(no_such_upload(path)).denied());
            }
            Some(upload) if txn.mount(upload.mount)?.is_some() => {
                vec![upload]
            }
            _ => return Ok(QueryResponse::Rejected(no_such_upload(path))),
        },
        UploadQuery::Open {
            prefix,
            after,
            limit,
        } => {
            let after = after.as_ref().map(|(path, id)| key::upload(path, *id));
            let start = after.map(|after| [after, vec![0]].concat());
            let is_listed = |upload: &UploadRecord| upload.is_open(now) && is_owner(caller, upload);
            let prefix = key::uploads_under(prefix);
            let limit = (*limit).clamp(1, MAX_PAGE);
            let start = start.unwrap_or_default();
            if caller.is_admin() {
                scan(txn, &prefix, &start, limit, is_listed)?
            } else {
                scan_owned(
                    txn,
                    &caller.session_owner,
                    &prefix,
                    &start,
                    limit,
                    is_listed,
                )?
            }
        }
        UploadQuery::OnPath(path) => {
            let resolution = resolve::find(txn, path)?;
            if let Some(mount_ctx) = &resolution.deepest().mount_ctx
                && caller.can_write(mount_ctx.id())
            {
                has_pending_op = pending_ops::covering_path(txn, mount_ctx, path)?.is_some();
            }
            let prefix = key::uploads_on(path.as_str());
            let is_listed = |upload: &UploadRecord| caller.can_write(upload.mount);
            scan(txn, &prefix, &[], usize::MAX, is_listed)?
        }
        UploadQuery::Expired => {
            let mut expired = Vec::new();
            for mount in txn.mounts()? {
                if caller.can_write(mount.id) {
                    expired.extend(expiring(txn, mount.id, now, MAX_EXPIRED_PER_MOUNT)?);
                }
            }
            expired
        }
    };
    Ok(QueryResponse::Uploads(UploadList {
        uploads,
        now,
        has_pending_op,
    }))
}

/// Returns up to `limit` records from the key `start` on that have the key prefix `prefix` and pass
/// `filter`, without their headers.
fn scan(
    txn: &Txn<'_>,
    prefix: &[u8],
    start: &[u8],
    limit: usize,
    filter: impl Fn(&UploadRecord) -> bool,
) -> Read<Vec<UploadRecord>> {
    let mut found = Vec::new();
    // A range must not end before it starts.
    if start > prefix && !start.starts_with(prefix) {
        return Ok(found);
    }
    txn.each(Family::Jobs, prefix, start, usize::MAX, &mut |_, value| {
        found.extend(Some(without_headers(UploadRecord::decode(value)?)).filter(&filter));
        Ok(if found.len() < limit {
            ControlFlow::Continue(())
        } else {
            ControlFlow::Break(())
        })
    })?;
    Ok(found)
}

/// Returns records like [`scan`], but reads only those of `owner`, so that the uploads of other users
/// cannot exhaust the query's work budget.
fn scan_owned(
    txn: &Txn<'_>,
    owner: &str,
    prefix: &[u8],
    start: &[u8],
    limit: usize,
    filter: impl Fn(&UploadRecord) -> bool,
) -> Read<Vec<UploadRecord>> {
    let prefix = key::upload_by_owner(owner, prefix);
    let mut start = key::upload_by_owner(owner, start).max(prefix.clone());
    let mut found = Vec::new();
    while found.len() < limit && start.starts_with(&prefix) {
        let mut record_keys = Vec::new();
        txn.each(
            Family::Jobs,
            &prefix,
            &start,
            limit - found.len(),
            &mut |_, record_key| {
                record_keys.push(record_key.to_vec());
                Ok(ControlFlow::Continue(()))
            },
        )?;
        let Some(last) = record_keys.last() else {
            break;
        };
        start = [key::upload_by_owner(owner, last), vec![0]].concat();
        for record_key in &record_keys {
            found.extend(
                txn.get(Family::Jobs, record_key)?
                    .map(without_headers)
                    .filter(&filter),
            );
        }
    }
    Ok(found)
}

/// Returns up to `limit` uploads in `mount` that expire by `time`, without their headers.
fn expiring(txn: &Txn<'_>, mount: MountId, time: u64, limit: usize) -> Read<Vec<UploadRecord>> {
    let index = key::uploads_by_expiry(mount);
    let mut record_keys = Vec::new();
    txn.each(Family::Jobs, &index, &[], limit, &mut |index_key, value| {
        let expiry = index_key.get(index.len()..).and_then(key::number);
        if expiry.is_none_or(|expiry| expiry > time) {
            return Ok(ControlFlow::Break(()));
        }
        record_keys.push(value.to_vec());
        Ok(ControlFlow::Continue(()))
    })?;
    let mut found = Vec::new();
    for record_key in record_keys {
        found.extend(txn.get(Family::Jobs, &record_key)?.map(without_headers));
    }
    Ok(found)
}

fn without_headers(upload: UploadRecord) -> UploadRecord {
    UploadRecord {
        headers: ObjectHeaders::default(),
        ..upload
    }
}

/// Returns the record of an unfinished or completed upload.
fn load(txn: &Txn<'_>, path: &FsPath, id: WriteId) -> Read<Option<UploadRecord>> {
    match txn.get(Family::Jobs, &key::upload(path.as_str(), id))? {
        None => txn.get(Family::Jobs, &key::completed_upload(path.as_str(), id)),
        unfinished => Ok(unfinished),
    }
}

/// Returns the record of an unfinished upload if the caller owns it, or if it has expired and the
/// caller can write to its mount.
fn accessible(
    txn: &Txn<'_>,
    ctx: &Context,
    caller: &Caller,
    path: &FsPath,
    id: WriteId,
) -> Step<UploadRecord> {
    let upload: Option<UploadRecord> = txn.get(Family::Jobs, &key::upload(path.as_str(), id))?;
    let upload = upload.ok_or_else(|| no_such_upload(path))?;
    let may_clean_up = upload.expires_at <= ctx.time && caller.can_write(upload.mount);
    if !is_owner(caller, &upload) && !may_clean_up {
        return Err(authorize::reject(no_such_upload(path), true));
    }
    Ok(upload)
}

/// Returns whether the caller may use `upload`. Administrators may use all uploads.
fn is_owner(caller: &Caller, upload: &UploadRecord) -> bool {
    caller.is_admin() || (caller.session_owner == upload.owner && caller.can_write(upload.mount))
}

/// Aborts the command with `Outcome::Pending` while an intent is completing `upload`.
fn await_completion(txn: &Txn<'_>, ctx: &Context, upload: &UploadRecord) -> Step<()> {
    let Some(mount) = txn.mount(upload.mount)? else {
        return Ok(());
    };
    let object = UfsKey::new(
        upload
            .path
            .relative_to(&mount.spec.path)
            .unwrap_or_default(),
    );
    match pending_ops::intent_on_key(txn, upload.mount, &object)? {
        Some(intent) if intent.write_id == upload.id => {
            Err(pending_ops::pending_outcome(txn, ctx, PendingOp::Intent(intent.id))?.into())
        }
        _ => Ok(()),
    }
}

/// Stores `upload` with a new expiry, and updates the index by expiry.
fn set_expiry(txn: &mut Txn<'_>, mut upload: UploadRecord, expires_at: u64) {
    let record_key = key::upload(upload.path.as_str(), upload.id);
    let index_key = |time| key::upload_expiry(upload.mount, time, &record_key);
    txn.delete(Family::Jobs, index_key(upload.expires_at));
    txn.put_raw(Family::Jobs, index_key(expires_at), record_key.clone());
    upload.expires_at = expires_at;
    txn.put(Family::Jobs, record_key, &upload);
}

fn delete(txn: &mut Txn<'_>, upload: &UploadRecord) -> Read<()> {
    let record_key = key::upload(upload.path.as_str(), upload.id);
    let index_key = key::upload_expiry(upload.mount, upload.expires_at, &record_key);
    txn.delete(Family::Jobs, index_key);
    txn.delete(
        Family::Jobs,
        key::upload_by_owner(&upload.owner, &record_key),
    );
    txn.delete(Family::Jobs, record_key);
    for counter in counters(upload) {
        match txn.get_u64(Family::Jobs, &counter)? {
            Some(count @ 2..) => {
                txn.put_raw(Family::Jobs, counter, (count - 1).to_be_bytes().to_vec());
            }
            _ => txn.delete(Family::Jobs, counter),
        }
    }
    Ok(())
}

/// Returns the keys of the numbers of uploads that the owner and the mount of `upload` have.
fn counters(upload: &UploadRecord) -> [Vec<u8>; 2] {
    [
        key::user_upload_count(&upload.owner),
        key::mount_upload_count(upload.mount),
    ]
}

/// Returns the time on the cluster clock that is `duration` after the command, in milliseconds.
fn after(ctx: &Context, duration: Duration) -> u64 {
    let millis = u64::try_from(duration.as_millis()).unwrap_or(u64::MAX);
    ctx.time.saturating_add(millis)
}

fn no_such_upload(path: &FsPath) -> Rejection {
    let message = "no such multipart upload: it was completed or aborted, or has expired; start a \
                   new one";
    Rejection::on(ErrorKind::NotFound, path, message)
}

//! The file locks of sessions.
//!
//! A lock's record counts only while its session is open and has not expired. Ending a session
//! therefore frees any number of locks in constant time, and the sweep deletes their records later.
//! The records are independent of the tree, so no other command has to maintain them.
//!
//! Invariant: the locks that count on one file are all shared, or there is only one.

use std::ops::ControlFlow;
use std::time::Duration;

use arustio_types::meta::lock::{
    HeldLock, LockKey, LockMode, LockPage, LockQuery, LockRequest, LockState,
};
use arustio_types::meta::{Outcome, QueryResponse, Rejection};
use arustio_types::{ErrorKind, FileId, FsPath, SessionId};

use super::{load, load_total, store_total, sweep};
use crate::engine::record::Record as _;
use crate::engine::{Family, key};
use crate::namespace::caller::{Caller, needs_write_grant};
use crate::namespace::resolve::{self, MountContext, Resolution};
use crate::namespace::txn::{Context, Read, Step, Txn};
use crate::namespace::{parents, permission};

/// The maximum number of one user's locks. With ordinary paths, they take about 50 MB.
const MAX_LOCKS_PER_USER: u64 = 250_000;
/// The maximum number of records that one page of [`list`] covers.
const MAX_LISTED_LOCKS: usize = 1_000;

/// Acquires or upgrades the lock of the caller's session.
pub(crate) fn lock(
    txn: &mut Txn<'_>,
    ctx: &Context,
    caller: &Caller,
    request: &LockRequest,
) -> Step<Outcome> {
    let path = &request.path;
    let mount = txn.mount(request.key.mount)?.ok_or_else(no_such_mount)?;
    permission::check_writable(&MountContext::new(mount), path)?;
    let state = state(txn, ctx.time, request.key, ctx.session)?;
    if state.blocks(request.mode) {
        let message = "another client has locked the file; wait for it (see: arustio fs locks)";
        return Err(Rejection::on(ErrorKind::Conflict, path, message).into());
    }
    let record_key = key::lock(request.key, ctx.session);
    if state.own.is_none() {
        // This deletes expired records faster than new ones can be added.
        sweep(txn, ctx.time)?;
        let count = load_total(txn, key::lock_count, &caller.session_owner)?;
        if count >= MAX_LOCKS_PER_USER {
            let message = format!("this user has {MAX_LOCKS_PER_USER} locks; release some");
            // An abort would also undo the sweep.
            return Ok(Outcome::Rejected(Rejection::on(
                ErrorKind::NoSpace,
                path,
                message,
            )));
        }
        store_total(txn, key::lock_count, &caller.session_owner, count + 1);
        let index_key = key::lock_of_session(ctx.session, &record_key);
        txn.put_raw(Family::Sessions, index_key, Vec::new());
    }
    if state.own < Some(request.mode) {
        let lock = HeldLock {
            request: request.clone(),
            session: ctx.session,
            user: ctx.user.clone(),
            since: ctx.now,
        };
        txn.put(Family::Sessions, record_key, &lock);
    }
    let path = current_path(txn, request)?;
    Ok(Outcome::Locked(version_at(txn, request.key, &path)?))
}

/// Lowers the lock of the caller's session to `keep`.
pub(crate) fn unlock(
    txn: &mut Txn<'_>,
    ctx: &Context,
    caller: &Caller,
    file: LockKey,
    keep: Option<LockMode>,
) -> Step<Outcome> {
    let record_key = key::lock(file, ctx.session);
    match (txn.get::<HeldLock>(Family::Sessions, &record_key)?, keep) {
        (None, _) => {}
        (Some(_), None) => delete(txn, ctx.session, &caller.session_owner, record_key)?,
        (Some(mut lock), Some(mode)) => {
            lock.request.mode = lock.request.mode.min(mode);
            txn.put(Family::Sessions, record_key, &lock);
        }
    }
    Ok(Outcome::Done)
}

/// Returns the state of a file's locks to a writer of its mount. The server adds the waiters.
pub(crate) fn query(
    txn: &Txn<'_>,
    caller: &Caller,
    now: u64,
    query: &LockQuery,
) -> Read<QueryResponse> {
    Ok(match txn.mount(query.key.mount)? {
        Some(mount) if caller.can_write(mount.id) => {
            QueryResponse::Lock(state(txn, now, query.key, query.session)?)
        }
        Some(mount) if caller.can_see(mount.id) => {
            QueryResponse::Rejected(needs_write_grant(&mount.spec.path, &mount.spec.path)).denied()
        }
        Some(_) => QueryResponse::Rejected(no_such_mount()).denied(),
        None => QueryResponse::Rejected(no_such_mount()),
    })
}

/// Returns the page of all locks that starts at `cursor`.
pub(crate) fn list(txn: &Txn<'_>, now: u64, cursor: &[u8]) -> Read<LockPage> {
    let mut page = LockPage::default();
    let start = [key::ALL_LOCKS, cursor].concat();
    let records = txn.records::<HeldLock>(
        Family::Sessions,
        key::ALL_LOCKS,
        &start,
        MAX_LISTED_LOCKS + 1,
    )?;
    for (index, mut lock) in records.into_iter().enumerate() {
        if index == MAX_LISTED_LOCKS || index > 0 && txn.is_step_complete() {
            page.next =
                Some(key::lock(lock.request.key, lock.session).split_off(key::ALL_LOCKS.len()));
            break;
        }
        if lease_left(txn, now, lock.session)?.is_some() {
            lock.request.path = current_path(txn, &lock.request)?;
            page.locks.push(lock);
        }
    }
    Ok(page)
}

/// Returns the rejection for a mount that does not exist, or that the caller may not see.
pub(crate) fn no_such_mount() -> Rejection {
    Rejection::new(
        ErrorKind::NotFound,
        "the file's mount does not exist; see: arustio fs list",
    )
}

/// Deletes up to `limit` locks of a session, and returns their number.
pub(super) fn delete_of_session(
    txn: &mut Txn<'_>,
    session: SessionId,
    owner: &str,
    limit: usize,
) -> Read<usize> {
    let prefix = key::lock_of_session(session, &[]);
    let index_keys = txn.keys(Family::Sessions, &prefix, limit)?;
    for index_key in &index_keys {
        delete(txn, session, owner, index_key[prefix.len()..].to_vec())?;
    }
    Ok(index_keys.len())
}

fn delete(txn: &mut Txn<'_>, session: SessionId, owner: &str, record_key: Vec<u8>) -> Read<()> {
    txn.delete(Family::Sessions, key::lock_of_session(session, &record_key));
    txn.delete(Family::Sessions, record_key);
    let count = load_total(txn, key::lock_count, owner)?;
    store_total(txn, key::lock_count, owner, count.saturating_sub(1));
    Ok(())
}

/// Returns the locks on `file` as `session` sees them. All other holders have the same mode, so the
/// scan stops at the first.
fn state(txn: &Txn<'_>, now: u64, file: LockKey, session: SessionId) -> Read<LockState> {
    let own = txn.get::<HeldLock>(Family::Sessions, &key::lock(file, session))?;
    let mut state = LockState {
        own: own.map(|lock| lock.request.mode),
        ..LockState::default()
    };
    let prefix = key::locks_on(file);
    txn.each(
        Family::Sessions,
        &prefix,
        &prefix,
        usize::MAX,
        &mut |_, value| {
            let lock = HeldLock::decode(value)?;
            if lock.session != session
                && let Some(left) = lease_left(txn, now, lock.session)?
            {
                state.held = Some(lock.request.mode);
                state.expires_in = left;
                state.holder = Some(Box::new(lock));
                return Ok(ControlFlow::Break(()));
            }
            Ok(ControlFlow::Continue(()))
        },
    )?;
    Ok(state)
}

/// Returns the rest of a session's lease, or `None` if its locks no longer count.
fn lease_left(txn: &Txn<'_>, now: u64, session: SessionId) -> Read<Option<Duration>> {
    let live = load(txn, session)?.filter(|record| !record.closed && now < record.expires_at);
    Ok(live.map(|record| Duration::from_millis(record.expires_at - now)))
}

/// Returns the path to which the file was renamed, or else the path in `request`.
fn current_path(txn: &Txn<'_>, request: &LockRequest) -> Read<FsPath> {
    Ok(parents::path_of(txn, request.key.inode)?.unwrap_or_else(|_| request.path.clone()))
}

/// Returns the ID of the version at `path`, if that is `file`. Comparing the mount hides the files
/// for which the caller has no grant.
fn version_at(txn: &Txn<'_>, file: LockKey, path: &FsPath) -> Read<Option<FileId>> {
    let Resolution::Exists(found) = resolve::find(txn, path)? else {
        return Ok(None);
    };
    let mount = found.mount_ctx.as_ref().map(MountContext::id);
    Ok((found.id == file.inode && mount == Some(file.mount)).then(|| found.file_id()))
}

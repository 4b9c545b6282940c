//! Grants and releases sync locks, to callers that can write to the directory's mount.

use arustio_types::Timestamp;
use arustio_types::meta::command::Principal;
use arustio_types::meta::merge::MergedLookup;
use arustio_types::meta::sync::{
    LookupKind, SyncCompletion, SyncLockResult, SyncPlan, SyncRequest, SyncTarget,
};
use arustio_types::meta::{FileKind, FileStatus, Query, QueryResponse, Rejection};

use super::LeaderState;
use crate::error::StateMachineError;
use crate::namespace::{Namespace, SyncAccess};
use crate::state_machine::StateMachine as _;
use crate::store::StoreStatus;
use crate::sync_table::SyncTime;

/// The result of a request for a sync lock.
#[derive(Debug)]
pub struct CheckedLock {
    /// The response to the caller.
    pub result: Result<SyncLockResult, Rejection>,
    /// Whether to audit the request as a denial, even if the response hides that.
    pub denied: bool,
}

impl LeaderState {
    /// Acquires or renews a sync lock. `wall` is the current time. Fails only if the state cannot be
    /// read.
    pub fn acquire_sync_lock(
        &self,
        state: &Namespace,
        status: &StoreStatus,
        principal: &Principal,
        request: &mut SyncRequest,
        wall: Timestamp,
    ) -> Result<CheckedLock, StateMachineError> {
        let now = self.time(wall);
        self.syncs
            .enter_term(status.term, status.applied, now.elapsed);
        // The index in `status` can lag behind command responses. A client that has just created a
        // directory would then sync it with an index from before its creation.
        let seen = state.applied().position.index;
        let access = state.sync_access(principal, request.target.dir)?;
        let denied = matches!(access, SyncAccess::Denied(_) | SyncAccess::Hidden);
        let result = match access {
            SyncAccess::Allowed(mount) => {
                update_lookup(state, request)?;
                Ok(self.syncs.acquire(mount, request, seen, now))
            }
            SyncAccess::Denied(rejection) => Err(rejection),
            // This ticket holds no lock. The caller's merge then reports that the directory no
            // longer exists, as it does after any sync of a deleted directory.
            SyncAccess::Hidden | SyncAccess::Missing => Ok(SyncLockResult::Acquired {
                ticket: 0,
                seen,
                plan: SyncPlan::Target,
                at: self.syncs.instant(now.elapsed),
            }),
        };
        Ok(CheckedLock { result, denied })
    }

    /// Releases a sync lock. Returns `false`, and does nothing, if the caller cannot write to its
    /// mount. Fails only if the state cannot be read.
    pub fn release_sync_lock(
        &self,
        state: &Namespace,
        principal: &Principal,
        ticket: u64,
        completion: &SyncCompletion,
        wall: Timestamp,
    ) -> Result<bool, StateMachineError> {
        self.release_at(state, principal, ticket, completion, self.time(wall))
    }

    fn release_at(
        &self,
        state: &Namespace,
        principal: &Principal,
        ticket: u64,
        completion: &SyncCompletion,
        now: SyncTime,
    ) -> Result<bool, StateMachineError> {
        // A sync lock granted by an earlier leader has lapsed, and its ticket matches no lock here.
        let Some(dir) = self.syncs.locked_dir(ticket) else {
            return Ok(true);
        };
        if let SyncAccess::Denied(_) | SyncAccess::Hidden = state.sync_access(principal, dir)? {
            return Ok(false);
        }
        let applied = state.applied().position.index;
        self.syncs.finish(ticket, completion, applied, now);
        Ok(true)
    }

    /// Releases the lock of a lookup whose merge was applied, and returns the status of its path.
    /// With `None`, the client does both with separate requests, which report any error.
    pub(super) fn finish_lookup(
        &self,
        state: &Namespace,
        principal: &Principal,
        lookup: MergedLookup,
        now: SyncTime,
    ) -> Option<FileStatus> {
        let ticket = lookup.ticket?;
        let query = Query::Stat {
            path: lookup.path,
            guards: Vec::new(),
            headers: true,
        };
        let Ok(QueryResponse::Status(status)) = state.query_as(principal, &query) else {
            return None;
        };
        let dir = status.freshness.filter(|_| !status.mount_point)?.dir?;
        // The outcome may be that of another command with the same request ID, so it proves no access.
        if !matches!(
            state.sync_access(principal, dir),
            Ok(SyncAccess::Allowed(_))
        ) {
            return None;
        }
        let target = SyncTarget::entry(dir, status.path.name()?);
        let applied = state.applied().position.index;
        self.syncs.record_entry(ticket, &target, applied, now);
        let completion = SyncCompletion {
            complete: true,
            found_directory: status.is_dir(),
            ..SyncCompletion::default()
        };
        self.release_at(state, principal, ticket, &completion, now)
            .ok()?;
        let mut response = QueryResponse::Status(status);
        self.syncs.add_ages(&mut response, now.elapsed, now.elapsed);
        match response {
            QueryResponse::Status(status) => Some(status),
            _ => None,
        }
    }
}

/// Treats the lookup of a missing name as that of a known entry if a sync has added it since.
/// The other discoveries of a first epoch would otherwise make the caller repeat that sync.
fn update_lookup(state: &Namespace, request: &mut SyncRequest) -> Result<(), StateMachineError> {
    if let (Some(lookup), Some(name)) = (&mut request.lookup, &request.target.name)
        && lookup.kind == LookupKind::Missing
    {
        lookup.kind = match state.entry_kind(request.target.dir, name)? {
            Some(FileKind::File) => LookupKind::File,
            Some(FileKind::Directory) => LookupKind::Directory,
            None => LookupKind::Missing,
        };
        // The caller queries the entry again, and then decides whether it needs a check.
        request
            .since
            .take_if(|_| lookup.kind != LookupKind::Missing);
    }
    Ok(())
}

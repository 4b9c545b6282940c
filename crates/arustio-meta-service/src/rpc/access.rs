//! Runs queries and takes sync locks on behalf of a caller, with that caller's grants.
//!
//! Commands need nothing here, because the state machine authorizes them when it applies them.

use std::time::Duration;

use arustio_meta::MetadataStore as _;
use arustio_meta::namespace::SyncAccess;
use arustio_meta::state_machine::StateMachine as _;
use arustio_meta::store::{RaftRole, ReadOptions};
use arustio_meta::sync_table::{SyncTable, SyncTime};
use arustio_proto::failure::Failure;
use arustio_proto::meta::v1::ReportedOpen;
use arustio_service::error::failure;
use arustio_types::access::{Access, Permissions};
use arustio_types::meta::bulk::MAX_REPORTED_OPENS;
use arustio_types::meta::command::Principal;
use arustio_types::meta::merge::{Merge, MergedLookup};
use arustio_types::meta::sync::{
    LookupKind, SyncCompletion, SyncLockResult, SyncPlan, SyncRequest, SyncTarget,
};
use arustio_types::meta::{Consistency, FileKind, FileStatus, Query, QueryResponse, Rejection};
use arustio_types::{FsPath, MountId};
use arustio_types::{InodeId, LogIndex};

use super::map_store_result;
use crate::node::MetadataNode;

/// The result of a request on a sync lock, and whether to audit it as a denial.
#[derive(Debug)]
pub(crate) struct CheckedLock {
    pub(crate) result: Result<SyncLockResult, Failure>,
    pub(crate) denied: bool,
}

impl MetadataNode {
    /// Returns the access of `principal`, including every change that was acknowledged before this
    /// call.
    pub(crate) async fn permissions(&self, principal: &Principal) -> Result<Permissions, Failure> {
        self.catch_up().await?;
        self.local_permissions(principal)
    }

    /// Returns the access of `principal` in the local state, which may be outdated.
    pub(super) fn local_permissions(&self, principal: &Principal) -> Result<Permissions, Failure> {
        let permissions = self.store.with_state(|state| state.permissions(principal));
        permissions.map_err(failure)
    }

    /// Waits until the local state includes every change that was acknowledged before this call.
    pub(crate) async fn catch_up(&self) -> Result<(), Failure> {
        let options = ReadOptions::from(Consistency::Linearizable);
        map_store_result(&self.store, self.store.wait_until_readable(options).await)
    }

    /// Runs `query` on the namespace as `principal` sees it. The response has no secrets, and may
    /// be [`QueryResponse::Denied`].
    pub(crate) async fn query_as(
        &self,
        principal: &Principal,
        query: Query,
        mut options: ReadOptions,
    ) -> Result<QueryResponse, Failure> {
        // A linearizable read includes every index that a user can have seen, and cannot be made to
        // wait for one that does not exist.
        if matches!(options.consistency, Consistency::AtLeast(_)) && principal.user_name().is_some()
        {
            options.consistency = Consistency::Linearizable;
        }
        map_store_result(&self.store, self.store.wait_until_readable(options).await)?;
        let response = self
            .scheduler
            .read(principal, |state| state.query_as(principal, &query));
        response.await.map_err(failure)
    }

    /// Returns the current term if this server is the leader.
    pub(crate) fn leader_term(&self) -> Option<u64> {
        let status = self.store.status();
        (status.role == RaftRole::Leader).then_some(status.term)
    }

    /// Waits until no client can serve a cached result that contradicts what `principal` may have
    /// seen in the current state. That takes at most the duration of a read lease.
    pub(crate) async fn hold_response(&self, principal: &Principal) {
        let holds = self.leases.holds(self.leader_term());
        let mut delay = holds.all;
        if !holds.mounts.is_empty() {
            let permissions = self
                .local_permissions(principal)
                .unwrap_or(Permissions::Admin);
            let mounts = holds.mounts.into_iter();
            let visible = mounts.filter(|(mount, _)| permissions.allows(*mount, Access::Read));
            delay = visible.fold(delay, |longest, (_, delay)| longest.max(delay));
        }
        if !delay.is_zero() {
            tokio::time::sleep(delay).await;
        }
    }

    /// Acquires or renews a sync lock for a writer of the directory's mount.
    pub(crate) fn acquire_sync_lock(
        &self,
        principal: &Principal,
        request: &mut SyncRequest,
        now: SyncTime,
    ) -> Result<CheckedLock, Failure> {
        // Read the index from the state, because the published status can lag behind command
        // responses. A client that has just created a directory would otherwise sync it with an
        // index from before its creation.
        let seen = self.applied_index();
        let access = self.sync_access(principal, request.target.dir)?;
        let denied = matches!(access, SyncAccess::Denied(_) | SyncAccess::Hidden);
        let result = match access {
            SyncAccess::Allowed(mount) => {
                self.update_lookup(request)?;
                Ok(self
                    .current_syncs(now.elapsed)
                    .acquire(mount, request, seen, now))
            }
            SyncAccess::Denied(rejection) => Err(rejected(rejection)),
            // This ticket holds no lock. The caller's merge then reports that the directory no
            // longer exists, as it does after any sync of a deleted directory.
            SyncAccess::Hidden | SyncAccess::Missing => Ok(SyncLockResult::Acquired {
                ticket: 0,
                seen,
                plan: SyncPlan::Target,
                at: self.current_syncs(now.elapsed).instant(now.elapsed),
            }),
        };
        Ok(CheckedLock { result, denied })
    }

    /// Releases a sync lock. Returns `false`, and does nothing, if the caller cannot write to its
    /// mount.
    pub(crate) fn release_sync_lock(
        &self,
        principal: &Principal,
        ticket: u64,
        completion: &SyncCompletion,
        now: SyncTime,
    ) -> Result<bool, Failure> {
        // A sync lock granted by an earlier leader has lapsed, and its ticket matches no lock here.
        let Some(dir) = self.syncs.locked_dir(ticket) else {
            return Ok(true);
        };
        if let SyncAccess::Denied(_) | SyncAccess::Hidden = self.sync_access(principal, dir)? {
            return Ok(false);
        }
        let applied = self.applied_index();
        self.syncs.finish(ticket, completion, applied, now);
        Ok(true)
    }

    /// Releases the lock of a lookup whose merge was applied, and returns the status of its path.
    /// With `None`, the client does both with separate requests, which report any error.
    pub(crate) fn finish_lookup(
        &self,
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
        let response = self
            .store
            .with_state(|state| state.query_as(principal, &query));
        let Ok(QueryResponse::Status(status)) = response else {
            return None;
        };
        let dir = status.freshness.filter(|_| !status.mount_point)?.dir?;
        // The outcome may be that of another command with the same request ID, so it proves no access.
        if !matches!(self.sync_access(principal, dir), Ok(SyncAccess::Allowed(_))) {
            return None;
        }
        let target = SyncTarget::entry(dir, status.path.name()?);
        let applied = self.applied_index();
        self.syncs.record_entry(ticket, &target, applied, now);
        let completion = SyncCompletion {
            complete: true,
            found_directory: status.is_dir(),
            ..SyncCompletion::default()
        };
        self.release_sync_lock(principal, ticket, &completion, now)
            .ok()?;
        let mut response = QueryResponse::Status(status);
        self.syncs.add_ages(&mut response, now.elapsed, now.elapsed);
        match response {
            QueryResponse::Status(status) => Some(status),
            _ => None,
        }
    }

    /// Records the files that `principal` has opened, in the mounts that it may read.
    pub(crate) fn record_opens(
        &self,
        principal: &Principal,
        files: Vec<ReportedOpen>,
    ) -> Result<(), Failure> {
        let permissions = self.local_permissions(principal)?;
        let now = self.monotonic.now();
        for file in files.into_iter().take(MAX_REPORTED_OPENS) {
            let mount = MountId::new(file.mount);
            if permissions.allows(mount, Access::Read)
                && let Ok(path) = FsPath::new(&file.path)
            {
                self.syncs.record_open(mount, &path, now);
            }
        }
        Ok(())
    }

    /// Returns the sync table, after notifying it of the current Raft term.
    pub(crate) fn current_syncs(&self, now: Duration) -> &SyncTable {
        let status = self.store.status();
        self.syncs.enter_term(status.term, status.applied, now);
        &self.syncs
    }

    /// Expires the listings that `merge` outdates by adding a name.
    pub(crate) fn expire_listings(
        &self,
        principal: &Principal,
        merge: &Merge,
        now: Duration,
    ) -> Result<(), Failure> {
        self.store.with_state(|state| {
            if state.discovers_name(principal, merge).map_err(failure)? {
                let applied = state.applied().position.index;
                self.syncs
                    .record_discovery(merge.mount, &merge.dir, merge.ticket, applied, now);
                self.leases.record_discovery(merge.dir_inode);
            }
            Ok(())
        })
    }

    /// Treats the lookup of a missing name as that of a known entry if a sync has added it since.
    /// The other discoveries of a first epoch would otherwise make the caller repeat that sync.
    fn update_lookup(&self, request: &mut SyncRequest) -> Result<(), Failure> {
        if let (Some(lookup), Some(name)) = (&mut request.lookup, &request.target.name)
            && lookup.kind == LookupKind::Missing
        {
            let kind = self
                .store
                .with_state(|state| state.entry_kind(request.target.dir, name));
            lookup.kind = match kind.map_err(failure)? {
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

    fn sync_access(&self, principal: &Principal, dir: InodeId) -> Result<SyncAccess, Failure> {
        let access = self
            .store
            .with_state(|state| state.sync_access(principal, dir));
        access.map_err(failure)
    }

    fn applied_index(&self) -> LogIndex {
        self.store
            .with_state(|state| state.applied().position.index)
    }
}

fn rejected(rejection: Rejection) -> Failure {
    let failure = Failure::new(rejection.kind, rejection.message);
    match &rejection.path {
        Some(path) => failure.on(path),
        None => failure,
    }
}

//! Runs queries on behalf of a caller, with that caller's grants, and holds responses.
//!
//! Commands need nothing here, because the state machine authorizes them when it applies them.

use arustio_meta::MetadataStore as _;
use arustio_meta::leader::{Hold, PendingProposal, ReadMode};
use arustio_meta::namespace::Namespace;
use arustio_meta::store::ReadOptions;
use arustio_proto::failure::Failure;
use arustio_proto::meta::v1::ReportedOpen;
use arustio_service::error::failure;
use arustio_types::access::{Access, Permissions};
use arustio_types::meta::bulk::MAX_REPORTED_OPENS;
use arustio_types::meta::command::Principal;
use arustio_types::meta::{Consistency, Outcome, Query, QueryResponse};
use arustio_types::{FsPath, MountId, SystemClock, WallClock as _};

use super::map_store_result;
use crate::node::MetadataNode;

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

    /// Runs `query` on the namespace as `principal` sees it, and waits for the hold of the response.
    /// That has no secrets, and may be [`QueryResponse::Denied`].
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
        let start =
            (self.leader).before_query(&self.store.status(), read_mode(options.consistency));
        let run = |state: &Namespace| {
            let responses = vec![state.query_as(principal, &query)?];
            let queries = std::slice::from_ref(&query);
            (self.leader).after_query(state, start, principal, queries, responses)
        };
        let (mut responses, hold) = self.scheduler.read(principal, run).await.map_err(failure)?;
        wait_out(hold).await;
        Ok(responses.remove(0))
    }

    /// Completes the `outcome` of a command, and returns the hold of its response.
    pub(super) fn after_apply(&self, proposal: PendingProposal, outcome: &mut Outcome) -> Hold {
        let (status, wall) = (self.store.status(), SystemClock.now());
        (self.store).with_state(|state| {
            self.leader
                .after_apply(state, &status, proposal, outcome, wall)
        })
    }

    /// Records the files that `principal` has opened, in the mounts that it may read.
    pub(crate) fn record_opens(
        &self,
        principal: &Principal,
        files: Vec<ReportedOpen>,
    ) -> Result<(), Failure> {
        let permissions = self.local_permissions(principal)?;
        for file in files.into_iter().take(MAX_REPORTED_OPENS) {
            let mount = MountId::new(file.mount);
            if permissions.allows(mount, Access::Read)
                && let Ok(path) = FsPath::new(&file.path)
            {
                self.leader.record_open(mount, &path);
            }
        }
        Ok(())
    }
}

/// Returns the mode of a read that gets no lease.
pub(super) fn read_mode(consistency: Consistency) -> ReadMode {
    if consistency == Consistency::Stale {
        ReadMode::Stale
    } else {
        ReadMode::Held
    }
}

/// Waits until a response with `hold` may be sent.
pub(super) async fn wait_out(hold: Hold) {
    if !hold.duration().is_zero() {
        tokio::time::sleep(hold.duration()).await;
    }
}

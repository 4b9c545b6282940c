//! The methods of [`Namespace`] that read users and grants, and that run queries as a caller.
//!
//! Each fails only if the state cannot be read.

use std::collections::BTreeSet;

use arustio_types::access::{OIDC_PREFIX, Permissions};
use arustio_types::meta::command::Principal;
use arustio_types::meta::join_tokens::JoinTokenRecord;
use arustio_types::meta::merge::Merge;
use arustio_types::meta::s3_keys::S3KeyRecord;
use arustio_types::meta::users::{Grant, Grantee, MAX_USER_GROUPS, TokenRecord, User};
use arustio_types::meta::{
    Command, FileKind, Outcome, Query, QueryResponse, Rejection, RequestContext,
};
use arustio_types::{InodeId, MountId};

use super::apply;
use super::caller::{Caller, needs_write_grant};
use super::query::{self, QueryView};
use super::{Namespace, authorize, join_tokens, merge, parents, s3_keys, users};
use crate::error::StateMachineError;

/// Whether a caller may hold the sync lock of a directory.
#[derive(Debug, Clone, PartialEq, Eq)]
pub enum SyncAccess {
    /// The caller can write to the directory's mount.
    Allowed(MountId),
    /// The caller can only read the directory, or may send no such request.
    Denied(Rejection),
    /// The caller may not see the directory. It must get the same response as for `Missing`.
    Hidden,
    /// No mount contains the directory, usually because it was deleted.
    Missing,
}

impl Namespace {
    /// Returns whether `request` may add an external name to the namespace if `principal` proposes it.
    pub fn discovers_name(
        &self,
        principal: &Principal,
        request: &Merge,
    ) -> Result<bool, StateMachineError> {
        if self.sync_access(principal, request.dir_inode)? != SyncAccess::Allowed(request.mount) {
            return Ok(false);
        }
        match merge::has_new_name(&self.txn(), request) {
            Err(StateMachineError::WorkLimit) => Ok(true),
            result => result,
        }
    }

    /// Returns the kind of the entry `name` in `dir`, if it exists. The caller checks access.
    pub fn entry_kind(
        &self,
        dir: InodeId,
        name: &str,
    ) -> Result<Option<FileKind>, StateMachineError> {
        Ok(self.txn().dentry(dir, name)?.map(|entry| entry.kind))
    }

    /// Returns the user with this name.
    pub fn user(&self, name: &str) -> Result<Option<User>, StateMachineError> {
        Ok(users::load(&self.txn(), name)?.map(|entry| entry.user))
    }

    /// Returns the access token with this ID, and its user. The caller checks its hash and expiry.
    pub fn user_by_token(&self, id: u64) -> Result<Option<(User, TokenRecord)>, StateMachineError> {
        users::by_token(&self.txn(), id)
    }

    /// Returns all users, sorted by name.
    pub fn users(&self) -> Result<Vec<User>, StateMachineError> {
        users::list(&self.txn())
    }

    /// Returns the S3 key with this ID. The caller checks its expiry.
    pub fn s3_key(&self, id: &str) -> Result<Option<S3KeyRecord>, StateMachineError> {
        s3_keys::load(&self.txn(), id)
    }

    /// Returns the S3 keys of `user`, sorted by ID. Some may have expired.
    pub fn s3_keys_of(&self, user: &str) -> Result<Vec<S3KeyRecord>, StateMachineError> {
        s3_keys::of_user(&self.txn(), user)
    }

    /// Returns up to `limit` S3 keys of all users whose IDs sort after `after`, in order.
    pub fn s3_keys_after(
        &self,
        after: &str,
        limit: usize,
    ) -> Result<Vec<S3KeyRecord>, StateMachineError> {
        s3_keys::page(&self.txn(), after, limit)
    }

    /// Returns the record of the join token with this ID.
    pub fn join_token(&self, id: u64) -> Result<Option<JoinTokenRecord>, StateMachineError> {
        join_tokens::load(&self.txn(), id)
    }

    /// Returns the records of all join tokens, sorted by ID. Some may be revoked or obsolete.
    pub fn join_tokens(&self) -> Result<Vec<JoinTokenRecord>, StateMachineError> {
        join_tokens::list(&self.txn())
    }

    /// Returns all grants, sorted by grantee and mount point.
    pub fn grants(&self) -> Result<Vec<Grant>, StateMachineError> {
        users::list_grants(&self.txn())
    }

    /// Returns the grants of `grantees`, sorted like [`Self::grants`]. It reads no other grants.
    pub fn grants_of(&self, grantees: &BTreeSet<Grantee>) -> Result<Vec<Grant>, StateMachineError> {
        users::list_grants_of(&self.txn(), grantees)
    }

    /// Returns the effective access of `principal`. A block node and a removed user have none.
    pub fn permissions(&self, principal: &Principal) -> Result<Permissions, StateMachineError> {
        Ok(Caller::identify(&self.txn(), principal)?.permissions)
    }

    /// Returns the mount that contains a directory. Returns `None` for a file, and for a directory
    /// that was deleted or is outside all mounts.
    pub fn mount_of_inode(&self, dir: InodeId) -> Result<Option<MountId>, StateMachineError> {
        parents::mount_of(&self.txn(), dir)
    }

    /// Runs `query` on the namespace as `principal` sees it.
    pub fn query_as(
        &self,
        principal: &Principal,
        query: &Query,
    ) -> Result<QueryResponse, StateMachineError> {
        query::query(&self.view_as(principal)?, query)
    }

    /// Runs `queries` like [`Self::query_batch`], on the namespace as `principal` sees it.
    pub fn query_batch_as(
        &self,
        principal: &Principal,
        queries: &[Query],
    ) -> Result<Vec<QueryResponse>, StateMachineError> {
        query::query_batch(&self.view_as(principal)?, queries)
    }

    /// Returns the denial of a command that `principal` could not run on any target, such as a
    /// mount by a user. A server calls this before it does any work for the command. Applying a
    /// command repeats this check.
    pub fn denial_by_role(
        &self,
        principal: &Principal,
        command: &Command,
    ) -> Result<Option<Outcome>, StateMachineError> {
        let caller = Caller::identify(&self.txn(), principal)?;
        Ok(authorize::denial_by_role(&caller, command))
    }

    /// Returns the outcome of a user's command if it needs no log entry: the command is denied, its
    /// session has expired, or its outcome is already recorded. The result is final only if this state
    /// includes every acknowledged change.
    pub fn outcome_without_proposal(
        &self,
        request: &RequestContext,
        command: &Command,
    ) -> Result<Option<Outcome>, StateMachineError> {
        let now = self.applied.time.millis();
        apply::outcome_without_proposal(
            &self.txn(),
            now,
            self.identity.incarnation,
            request,
            command,
        )
    }

    /// Returns whether an administrator has blocked the user `name`, as grants spell it.
    pub fn is_blocked(&self, name: &str) -> Result<bool, StateMachineError> {
        Ok(users::load(&self.txn(), name)?.is_some_and(|entry| entry.blocked))
    }

    /// Returns the groups of a JWT that its requests and log entries carry. A list that is longer than a
    /// stored user's is reduced to those with a grant.
    pub fn granted_groups(&self, groups: &[String]) -> Result<Vec<String>, StateMachineError> {
        if groups.len() <= MAX_USER_GROUPS {
            return Ok(groups.to_vec());
        }
        let txn = self.txn();
        let mut granted = Vec::new();
        for group in groups {
            let grantee = Grantee::Group(format!("{OIDC_PREFIX}{group}"));
            if !users::grants_of(&txn, &grantee)?.0.is_empty() {
                granted.push(group.clone());
            }
        }
        Ok(granted)
    }

    /// Returns whether `principal` may hold the sync lock of `dir`, and report keys of its mount as
    /// synced.
    pub fn sync_access(
        &self,
        principal: &Principal,
        dir: InodeId,
    ) -> Result<SyncAccess, StateMachineError> {
        let txn = self.txn();
        let caller = Caller::identify(&txn, principal)?;
        if let Some(rejection) = caller.role_rejection(false) {
            return Ok(SyncAccess::Denied(rejection));
        }
        Ok(match self.mount_of_inode(dir)? {
            Some(mount) if caller.can_write(mount) => caller
                .read_only_rejection(&txn, mount)?
                .map_or(SyncAccess::Allowed(mount), SyncAccess::Denied),
            Some(mount) => match txn.mount(mount)?.filter(|_| caller.can_see(mount)) {
                Some(entry) => {
                    SyncAccess::Denied(needs_write_grant(&entry.spec.path, &entry.spec.path))
                }
                None => SyncAccess::Hidden,
            },
            None => SyncAccess::Missing,
        })
    }

    pub(super) fn view_as(
        &self,
        principal: &Principal,
    ) -> Result<QueryView<'_>, StateMachineError> {
        let mut view = self.query_view();
        view.caller = Caller::identify(&view.txn, principal)?;
        Ok(view)
    }
}

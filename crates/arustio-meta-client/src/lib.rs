//! The file system's interface to the metadata service.
//!
//! [`MetadataClient`] is deliberately small: it proposes commands, runs queries, and acquires and
//! releases sync locks. Leader discovery, backoff, and retries under the same request ID are hidden
//! inside its implementations. [`session`] builds sessions and leases on top of it, and [`mounts`]
//! caches the mount table with the store access that the service has issued. [`cached`] serves
//! lookups and listings without a request.

#![forbid(unsafe_code)]

mod any_rpc;
pub mod cached;
pub mod clock_skew;
pub mod epoch;
pub mod identity;
pub mod leader_router;
pub mod lease;
pub mod mounts;
mod queries;
pub(crate) mod remote;
mod request_batcher;
pub mod request_error;
pub mod s3_keys;
mod server_directory;
pub mod session;
mod store_access;
mod usage_report;

use std::fmt;
use std::sync::Arc;
use std::time::Duration;

use arustio_client_core::error::{FsError, Result};
use arustio_proto::meta::v1::SignedLoadOrder;
use arustio_types::LogIndex;
use arustio_types::access::Permissions;
use arustio_types::cluster::ClusterView;
use arustio_types::meta::entries::Entries;
use arustio_types::meta::store_access::{
    IssuedCredential, PresignedRead, RefreshReport, RefreshRequest,
};
use arustio_types::meta::sync::{SyncCompletion, SyncLockResult, SyncRequest, SyncTarget};
use arustio_types::meta::{Command, Consistency, Outcome, Query, QueryResponse, RequestContext};
use arustio_types::{ClusterId, ErrorKind, FsPath, Incarnation, MountId, Source};
use async_trait::async_trait;
use bytes::Bytes;
use futures::future::try_join_all;

use crate::identity::CallerIdentity;
use crate::s3_keys::S3KeyControl;
pub use queries::PathConfView;
pub use remote::RemoteMetadata;
pub use usage_report::{FailedPublishes, UsageReport};

/// A client of the metadata service.
///
/// # Contract
///
/// *Concurrency.* Any task may call any method concurrently.
///
/// *Durability and visibility.* When [`propose`](Self::propose) returns an outcome, including a
/// rejection, the command was committed and applied exactly once, however often it was sent.
///
/// *Errors* report a failure to communicate with the service. `Unavailable` means that the command
/// was certainly not applied. `Unknown` means that it was sent, was retried until the deadline of
/// its context, and may have been applied. A rejection is returned as an outcome or a response,
/// never as an error.
///
/// *Cancellation.* If a future is dropped, its command may or may not be applied.
#[async_trait]
pub trait MetadataClient: Send + Sync + fmt::Debug {
    /// Returns the cluster's ID and its incarnation, which changes with each restore from a backup.
    /// A client calls this once, at startup.
    async fn identity(&self) -> Result<ClusterIdentity>;

    /// Returns the identity that the service has verified for this client, and its grants. The
    /// default implementation fails with `Unsupported`.
    async fn whoami(&self) -> Result<CallerIdentity> {
        let message = "this metadata client has no users";
        Err(FsError::new(ErrorKind::Unsupported, message))
    }

    /// Returns the service's interface for S3 keys. The default implementation fails with
    /// `Unsupported`.
    fn s3_keys(&self) -> Result<&dyn S3KeyControl> {
        let message = "this metadata client has no S3 keys";
        Err(FsError::new(ErrorKind::Unsupported, message))
    }

    /// Proposes a command that changes the namespace, and returns its outcome. Retries under the
    /// request ID of `context` until its deadline.
    async fn propose(&self, context: &RequestContext, command: &Command) -> Result<CommandReply>;

    /// Runs a read-only query on the namespace with the given consistency.
    async fn query(&self, query: Query, consistency: Consistency) -> Result<QueryResponse>;

    /// Runs a query for one page of a directory, without decoding the entries, so that the caller
    /// can request the next page first. Any response other than a page is returned unchanged.
    async fn query_page(&self, query: Query, consistency: Consistency) -> Result<PageResponse> {
        self.query(query, consistency).await.map(PageResponse::from)
    }

    /// Runs a linearizable stat query for each of `paths`, and returns one response per path, in
    /// order. The default implementation sends separate queries.
    async fn stat_many(&self, paths: &[FsPath]) -> Result<Vec<QueryResponse>> {
        let stat = |path| self.query(stat_query(path), Consistency::Linearizable);
        try_join_all(paths.iter().map(stat)).await
    }

    /// Tries to acquire or renew the sync lock, which lets one client at a time refresh a path from
    /// the store.
    async fn acquire_sync_lock(&self, request: SyncRequest) -> Result<SyncLockResult>;

    /// Releases the sync lock (the right to refresh `target` from the store) that was granted with
    /// `ticket`. `coverage` reports what the sync completed.
    async fn release_sync_lock(
        &self,
        target: SyncTarget,
        ticket: u64,
        coverage: SyncCompletion,
    ) -> Result<()>;

    /// Returns a presigned URL for a file's object, for a client that has only a read grant. Fails
    /// with `Stale` if no file of `mount` is stored in `source`.
    async fn sign_read(&self, _mount: MountId, _source: Source) -> Result<PresignedRead> {
        Err(no_store_access())
    }

    /// Returns an order with which loaders fetch the file that is stored in `source`. Fails with
    /// `Stale` if there is no such file, and with `Unsupported` if servers cannot access the store.
    async fn sign_load(&self, _mount: MountId, _source: Source) -> Result<SignedLoadOrder> {
        Err(no_store_access())
    }

    /// Records in the audit log that this client reads the file at `path`. Fails with
    /// `PermissionDenied` if it may not read `mount`.
    async fn record_open(&self, _mount: MountId, _path: &FsPath) -> Result<()> {
        let message = "this metadata client cannot read a mount with audit_opens";
        Err(FsError::new(ErrorKind::Unsupported, message))
    }

    /// Requests that a server refresh metadata from a store, and waits until it has finished.
    /// Dropping the future cancels the refresh after a few seconds.
    async fn refresh(&self, _request: RefreshRequest) -> Result<RefreshReport> {
        Err(no_store_access())
    }

    /// Returns a credential for the store of `mount`, for a client that has a write grant.
    /// `rejected_serial` names a credential that the store has rejected.
    async fn issue_credential(
        &self,
        _mount: MountId,
        _rejected_serial: Option<u64>,
    ) -> Result<IssuedCredential> {
        Err(no_store_access())
    }

    /// Reports this client's store and cache usage since its last report. It is safe to send the
    /// same report again.
    async fn report_usage(&self, _report: &UsageReport) -> Result<()> {
        Ok(())
    }

    /// Reports files that this client has opened. It is safe to send the same report again.
    async fn report_opens(&self, _files: Vec<(MountId, FsPath)>) -> Result<()> {
        Ok(())
    }

    /// Returns the cluster's block nodes. The view may be a few seconds old; correctness never
    /// depends on it.
    async fn cluster_view(&self) -> Result<Arc<ClusterView>>;

    /// Returns a new token that proves the caller's grants to block nodes. The default implementation
    /// fails with `Unsupported`.
    async fn block_token(&self) -> Result<IssuedBlockToken> {
        let message = "this metadata client cannot request block tokens";
        Err(FsError::new(ErrorKind::Unsupported, message))
    }

    /// Returns the total number of request retries so far, or 0 if the implementation never
    /// retries.
    fn retry_count(&self) -> u64 {
        0
    }
}

impl dyn MetadataClient {
    /// Runs a query, and converts a rejection into an error.
    pub async fn checked_query(
        &self,
        query: Query,
        consistency: Consistency,
    ) -> Result<QueryResponse> {
        match self.query(query, consistency).await? {
            QueryResponse::Rejected(rejection) => Err(FsError::from_rejection(rejection)),
            response => Ok(response),
        }
    }
}

fn no_store_access() -> FsError {
    let message = "this metadata client supports only direct access to stores";
    FsError::new(ErrorKind::Unsupported, message)
}

fn stat_query(path: &FsPath) -> Query {
    Query::Stat {
        path: path.clone(),
        guards: Vec::new(),
        headers: false,
    }
}

/// Returns the error for a response or outcome that does not match its request, which indicates a
/// bug in the client or the server.
pub fn unexpected(operation: &str, response: &impl fmt::Debug) -> FsError {
    FsError::new(
        ErrorKind::Internal,
        format!(
            "{operation}: unexpected response from the metadata service: {response:?}; \
                 please report this bug"
        ),
    )
}

/// The response to a query for one page of a directory.
#[derive(Debug)]
pub enum PageResponse {
    /// The requested page.
    Page(UndecodedPage),
    /// A rejection, or a response that the directory does not exist.
    Other(Box<QueryResponse>),
}

impl From<QueryResponse> for PageResponse {
    fn from(response: QueryResponse) -> Self {
        match response {
            QueryResponse::Page(page) => Self::Page(UndecodedPage {
                next: page.next,
                position: page.position,
                decode: Box::new(|| Ok(page.entries)),
            }),
            other => Self::Other(Box::new(other)),
        }
    }
}

/// A page of a directory listing whose entries have not been decoded yet.
#[derive(derive_more::Debug)]
#[debug("UndecodedPage {{ next: {next:?}, .. }}")]
pub struct UndecodedPage {
    /// The name after which the next page starts, or `None` if this is the last page.
    pub next: Option<String>,
    position: LogIndex,
    decode: Box<dyn FnOnce() -> Result<Entries> + Send>,
}

impl UndecodedPage {
    /// Decodes and returns the page's entries.
    ///
    /// # Errors
    /// `Internal` if the entries are in a format that this release cannot decode.
    pub fn into_entries(self) -> Result<Entries> {
        (self.decode)()
    }
}

/// A block token, and what it allows.
#[derive(derive_more::Debug)]
#[debug("IssuedBlockToken {{ lifetime: {lifetime:?}, .. }}")]
pub struct IssuedBlockToken {
    /// The signed token. Omitted from `Debug` output.
    pub secret: Bytes,
    /// The access that block nodes allow with the token. `Write` allows filling the cache.
    pub permissions: Permissions,
    /// How long the token is valid after it was requested.
    pub lifetime: Duration,
}

/// The ID of a cluster and its incarnation, which changes with each restore from a backup.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Default)]
pub struct ClusterIdentity {
    /// The cluster's ID, which never changes.
    pub cluster: ClusterId,
    /// The incarnation, which changes when the cluster is restored from a backup.
    pub incarnation: Incarnation,
}

/// The metadata service's response to a proposed command.
#[derive(Debug, Clone, PartialEq)]
pub struct CommandReply {
    /// The command's outcome. Every retry of the request gets the same one.
    pub outcome: Outcome,
    /// The log index at which the command was applied.
    pub position: LogIndex,
    /// The number of attempts that may have reached a server. If the outcome is an expired session,
    /// a value of 1 proves that no earlier attempt applied the command, so it is safe to send the
    /// command again in a new session.
    pub attempts: u32,
}

//! The gRPC client of the metadata service.
//!
//! This module encodes requests and decodes responses; `leader_router` selects the server and
//! retries. A command is retried under the same request ID until its deadline, and a server that
//! has already applied it returns the same outcome. Errors distinguish a command that never reached
//! a server from one that may have been applied.

mod s3_keys;

use std::sync::atomic::{AtomicBool, AtomicU32, Ordering};
use std::sync::{Arc, Weak};
use std::time::Duration;

use arustio_client_core::config::ClientConfig;
use arustio_client_core::error::{FsError, Result};
use arustio_client_core::runtime::entropy::Entropy;
use arustio_proto::common::v1::Caller;
use arustio_proto::convert::{MAX_REQUESTS_PER_BATCH, decode_outcome, encode_command_with_secrets};
use arustio_proto::meta::v1 as wire;
use arustio_proto::meta::v1::metadata_service_client::MetadataServiceClient;
use arustio_proto::meta::v1::query_result::Kind;
use arustio_proto::node::v1::IssueBlockTokenRequest;
use arustio_proto::node::v1::block_token_service_client::BlockTokenServiceClient;
use arustio_proto::users::v1::WhoAmIRequest;
use arustio_proto::users::v1::user_service_client::UserServiceClient;
use arustio_transport::credentials::Credentials;
use arustio_transport::net::Channel;
use arustio_types::access::{Access, Permissions};
use arustio_types::cluster::ClusterView;
use arustio_types::meta::command::Principal;
use arustio_types::meta::query::Page;
use arustio_types::meta::store_access::{
    IssuedCredential, PresignedRead, RefreshReport, RefreshRequest,
};
use arustio_types::meta::sync::{SyncCompletion, SyncLockResult, SyncRequest, SyncTarget};
use arustio_types::meta::{Command, Consistency, Query, QueryResponse, RequestContext};
use arustio_types::{ErrorKind, FsPath, LogIndex, MountId, Source};
use async_trait::async_trait;
use parking_lot::Mutex;
use tokio::time::{Instant, timeout_at};

use super::leader_router::{CallOptions, LeaderRouter, RetryPolicy, RouteTarget, request};
use super::request_batcher::{BatchFuture, RequestBatcher};
use super::request_error::RequestFailure;
use super::store_access::StoreAccessClient;
use super::{
    ClusterIdentity, CommandReply, IssuedBlockToken, MetadataClient, PageResponse, UndecodedPage,
};
use crate::epoch::ViewEpochHint;
use crate::identity::{CallerIdentity, decode_identity, invalid_response};
use crate::s3_keys::S3KeyControl;
use s3_keys::S3KeyClient;

/// How long the cached cluster view (the list of block nodes) is used before it is refreshed.
const MAX_VIEW_AGE: Duration = Duration::from_secs(5);
/// The minimum time between refreshes of the cluster view (the list of block nodes) when block
/// nodes report that a newer version exists. It limits the load that those reports can cause on the
/// leader.
const MIN_VIEW_REFRESH_INTERVAL: Duration = Duration::from_millis(500);
/// The timeout for fetching the cluster view, unless `read.node_timeout` is longer. It is short
/// because reads can proceed without a view.
const VIEW_TIMEOUT: Duration = Duration::from_secs(3);
/// The maximum size of a response in bytes: the largest possible outcome, plus framing overhead.
const MAX_RESPONSE_BYTES: usize = arustio_proto::convert::MAX_OUTCOME_BYTES + (1 << 20);

/// The maximum number of stat batches in flight. With two, the client decodes one response while
/// the server works on the next.
const MAX_STAT_BATCHES_IN_FLIGHT: usize = 2;
/// The maximum number of command batches in flight. Commands wait for the server's disk, and those
/// that wait at the same time share one `fsync`.
const MAX_COMMAND_BATCHES_IN_FLIGHT: usize = 4;
/// How long a few commands wait for the batch in flight before they are sent anyway. This is about
/// the time of one commit, for which they would also wait on the server.
const COMMAND_LINGER: Duration = Duration::from_millis(3);
/// How long a batched command keeps waiting for its result after its deadline.
const RESPONSE_GRACE_PERIOD: Duration = Duration::from_millis(500);
/// The maximum encoded size, in bytes, of a command that is batched with others.
const MAX_BATCHED_COMMAND_BYTES: usize = 4 << 10;

/// An encoded command that may be batched with others.
#[derive(Debug, Clone)]
struct Proposal {
    request: wire::ProposeRequest,
    deadline: Instant,
    /// The number of times the command was sent and may have been applied.
    attempts: Arc<AtomicU32>,
}

/// A [`MetadataClient`] that connects to one or more metadata servers over gRPC.
#[derive(Debug)]
pub struct RemoteMetadata {
    /// A reference to this client for background tasks.
    this: Weak<Self>,
    router: Arc<LeaderRouter>,
    /// Batches stat queries and short listings, each with its deadline.
    stats: RequestBatcher<(Query, Instant), QueryResponse>,
    /// Batches the session's commands.
    proposals: RequestBatcher<Proposal, Option<CommandReply>>,
    store_access: StoreAccessClient,
    s3_keys: S3KeyClient,
    view: Mutex<Option<(Instant, Arc<ClusterView>)>>,
    /// Whether a background refresh of the cluster view is in progress.
    refreshing_view: AtomicBool,
    /// The newest version (epoch) of the block node list that block nodes have reported.
    epoch: Arc<ViewEpochHint>,
    principal: Principal,
    client: u128,
    entropy: Arc<Entropy>,
    request_timeout: Duration,
    view_timeout: Duration,
}

impl RemoteMetadata {
    /// Creates a client. It connects on the first request.
    ///
    /// # Errors
    /// `InvalidArgument` if an address is malformed or none is configured, and the errors of
    /// [`ClientConfig::credentials`].
    pub fn new(
        config: &ClientConfig,
        principal: Principal,
        entropy: Arc<Entropy>,
    ) -> Result<Arc<Self>> {
        Self::with_credentials(config, config.credentials()?, principal, entropy)
    }

    /// Creates a client that uses `credentials` instead of those in `config`.
    ///
    /// # Errors
    /// `InvalidArgument` if an address is malformed or none is configured.
    pub fn with_credentials(
        config: &ClientConfig,
        credentials: Credentials,
        principal: Principal,
        entropy: Arc<Entropy>,
    ) -> Result<Arc<Self>> {
        let router = LeaderRouter::new(config, credentials, Arc::clone(&entropy))?;
        Ok(Arc::new_cyclic(|this| Self {
            this: Weak::clone(this),
            store_access: StoreAccessClient::new(&router),
            s3_keys: S3KeyClient {
                router: Arc::clone(&router),
                request_timeout: config.request_timeout,
            },
            router,
            stats: RequestBatcher::new(
                MAX_STAT_BATCHES_IN_FLIGHT,
                batch_sender(this, |this, batch| {
                    Box::pin(async move { this.stat_batch(batch).await })
                }),
            ),
            proposals: RequestBatcher::with_linger(
                MAX_COMMAND_BATCHES_IN_FLIGHT,
                COMMAND_LINGER,
                batch_sender(this, |this, batch| {
                    Box::pin(async move { this.propose_batch(batch).await })
                }),
            ),
            view: Mutex::default(),
            refreshing_view: AtomicBool::new(false),
            epoch: Arc::default(),
            principal,
            client: entropy.bits(),
            entropy,
            request_timeout: config.request_timeout,
            view_timeout: VIEW_TIMEOUT.max(config.read.node_timeout),
        }))
    }

    /// Returns the shared record of the newest version (epoch) of the block node list. Connections
    /// to block nodes update it with the versions that the nodes report.
    pub fn epoch(&self) -> Arc<ViewEpochHint> {
        Arc::clone(&self.epoch)
    }

    async fn query_one(
        &self,
        target: RouteTarget,
        timeout: Duration,
        query: Query,
        consistency: Consistency,
    ) -> Result<QueryResponse> {
        let (response, _) = self
            .query_batch(target, timeout, &[query], consistency)
            .await?;
        QueryResponse::try_from(response).map_err(invalid_response)
    }

    /// Sends a batch of stat queries in one RPC, with the deadline of the first query. Returns the
    /// response to the first query, and the responses to the others.
    async fn stat_batch(
        &self,
        batch: Vec<(Query, Instant)>,
    ) -> Result<(QueryResponse, Vec<QueryResponse>)> {
        let time_left = batch
            .first()
            .map(|(_, deadline)| *deadline - Instant::now());
        let queries: Vec<_> = batch.into_iter().map(|(query, _)| query).collect();
        let time_left = time_left.unwrap_or_default();
        let consistency = Consistency::Linearizable;
        let rpc = self.query_batch(route_target(consistency), time_left, &queries, consistency);
        let (first, others) = rpc.await?;
        let others: Result<_, _> = others.into_iter().map(QueryResponse::try_from).collect();
        let first = QueryResponse::try_from(first).map_err(invalid_response)?;
        Ok((first, others.map_err(invalid_response)?))
    }

    /// Sends `queries` in one RPC. Returns the response to the first, and the responses to the
    /// others.
    async fn query_batch(
        &self,
        target: RouteTarget,
        timeout: Duration,
        queries: &[Query],
        consistency: Consistency,
    ) -> Result<(wire::QueryResult, Vec<wire::QueryResult>)> {
        let call = CallOptions::new(target, RetryPolicy::Always, timeout);
        let result = self.router.call(call, |channel, time_left| async move {
            let message = wire::QueryRequest {
                consistency: Some((&consistency).into()),
                query: queries.first().map(Into::into),
                principal: Some((&self.principal).into()),
                deadline_millis: u64::try_from(time_left.as_millis()).unwrap_or(u64::MAX),
                more: queries.iter().skip(1).map(Into::into).collect(),
                incarnation: (self.router.known_identity()).map(|known| known.incarnation.get()),
            };
            service(channel).query(request(message, time_left)).await
        });
        let responses = result
            .await
            .map_err(RequestFailure::into_query_error)?
            .value;
        let first_response = responses
            .result
            .ok_or_else(|| invalid_response("it is empty"))?;
        Ok((first_response, responses.more))
    }

    /// Sends `proposals` in one RPC. Returns the reply to the first proposal, and a list of the
    /// replies to the others. A reply of `None` means that the server did not accept that command.
    /// The caller must then resend the command outside a batch to learn the reason.
    async fn propose_batch(
        &self,
        proposals: Vec<Proposal>,
    ) -> Result<(Option<CommandReply>, Vec<Option<CommandReply>>)> {
        let mut proposals = proposals.into_iter();
        let first = proposals
            .next()
            .ok_or_else(|| invalid_response("it is empty"))?;
        let prior_attempts = first.attempts.fetch_add(1, Ordering::Relaxed);
        let into_request = |other: Proposal| {
            other.attempts.fetch_add(1, Ordering::Relaxed);
            other.request
        };
        let propose = wire::ProposeRequest {
            more: proposals.map(into_request).collect(),
            ..first.request
        };
        let propose = &propose;
        let time_left = first.deadline.saturating_duration_since(Instant::now());
        let call = CallOptions {
            prior_attempts,
            ..CallOptions::new(RouteTarget::Leader, RetryPolicy::Always, time_left)
        };
        let proposed = self.router.call(call, |channel, time_left| async move {
            service(channel)
                .propose(request(propose.clone(), time_left))
                .await
        });
        let proposed = proposed
            .await
            .map_err(|failed| failed.into_mutation_error("check its result"))?;
        let reply = |response: &wire::ProposeResponse| -> Result<Option<CommandReply>> {
            if response.rejected {
                return Ok(None);
            }
            Ok(Some(CommandReply {
                outcome: decode_outcome(&response.outcome).map_err(invalid_response)?,
                position: LogIndex::new(response.position),
                attempts: proposed.attempts,
            }))
        };
        let others = proposed.value.more.iter().map(reply);
        Ok((reply(&proposed.value)?, others.collect::<Result<_>>()?))
    }

    fn caller(&self) -> Caller {
        Caller {
            client: Some(self.client.into()),
            request: self.entropy.bits() as u64,
        }
    }

    fn cached_view(&self, max_age: Duration) -> Option<Arc<ClusterView>> {
        let view = self.view.lock();
        let (at, view) = view.as_ref()?;
        (at.elapsed() < max_age).then(|| Arc::clone(view))
    }

    /// Returns the cached cluster view (the list of block nodes), or `None` if it must be
    /// refreshed. The view expires after [`MAX_VIEW_AGE`], or after only
    /// [`MIN_VIEW_REFRESH_INTERVAL`] if a block node has reported a newer version.
    fn fresh_view(&self) -> Option<Arc<ClusterView>> {
        let view = self.cached_view(MAX_VIEW_AGE)?;
        if self.epoch.is_newer_than(view.epoch) {
            self.cached_view(MIN_VIEW_REFRESH_INTERVAL)
        } else {
            Some(view)
        }
    }
}

/// Builds the send function of a [`RequestBatcher`]. It holds only a weak reference to `owner`.
fn batch_sender<Q, A>(
    owner: &Weak<RemoteMetadata>,
    send: fn(Arc<RemoteMetadata>, Vec<Q>) -> BatchFuture<A>,
) -> impl Fn(Vec<Q>) -> BatchFuture<A> + use<Q, A> {
    let owner = Weak::clone(owner);
    move |requests| match owner.upgrade() {
        Some(owner) => send(owner, requests),
        None => {
            Box::pin(async { Err(FsError::new(ErrorKind::Internal, "the client was dropped")) })
        }
    }
}

/// Returns which servers can serve a query with the given consistency.
fn route_target(consistency: Consistency) -> RouteTarget {
    match consistency {
        Consistency::Linearizable | Consistency::AtLeast(_) => RouteTarget::PreferLeader,
        Consistency::Stale => RouteTarget::Any,
    }
}

fn service(channel: Channel) -> MetadataServiceClient<Channel> {
    MetadataServiceClient::new(channel).max_decoding_message_size(MAX_RESPONSE_BYTES)
}

#[async_trait]
impl MetadataClient for RemoteMetadata {
    async fn identity(&self) -> Result<ClusterIdentity> {
        let identity = self.router.identity(self.request_timeout).await;
        identity.map_err(RequestFailure::into_query_error)
    }

    fn s3_keys(&self) -> Result<&dyn S3KeyControl> {
        Ok(&self.s3_keys)
    }

    async fn whoami(&self) -> Result<CallerIdentity> {
        let send = |channel, rpc| async {
            let service = UserServiceClient::new(channel);
            let mut service = service.max_decoding_message_size(MAX_RESPONSE_BYTES);
            service.who_am_i(rpc).await
        };
        let target = RouteTarget::PreferLeader;
        decode_identity(self.router.query(target, WhoAmIRequest {}, send).await?)
    }

    async fn propose(&self, context: &RequestContext, command: &Command) -> Result<CommandReply> {
        // A batch is as slow as its slowest command, and a late renewal costs the session its lease.
        let is_renewal = matches!(command, Command::KeepSession);
        let command = bytes::Bytes::from(encode_command_with_secrets(command));
        let unbatched =
            is_renewal || context.id.sequence == 0 || command.len() > MAX_BATCHED_COMMAND_BYTES;
        let proposal = Proposal {
            request: wire::ProposeRequest {
                context: Some(context.into()),
                command,
                more: Vec::new(),
            },
            deadline: Instant::now() + context.deadline,
            attempts: Arc::default(),
        };
        if !unbatched {
            let rpc = self.proposals.submit(proposal.clone());
            // The batch uses the deadline of its first command, which may be later than this one's.
            let timeout_failure = || RequestFailure {
                in_doubt: proposal.attempts.load(Ordering::Relaxed) > 0,
                waited: context.deadline,
                ..RequestFailure::default()
            };
            let result = timeout_at(proposal.deadline + RESPONSE_GRACE_PERIOD, rpc).await;
            if let Some(reply) = result.unwrap_or_else(|_| {
                Err(timeout_failure().into_mutation_error("check its result"))
            })? {
                return Ok(reply);
            }
            // The server did not accept the command, so that attempt had no effect. Resend it by
            // itself to get the reason.
            proposal.attempts.fetch_sub(1, Ordering::Relaxed);
        }
        let (reply, _) = self.propose_batch(vec![proposal]).await?;
        reply.ok_or_else(|| invalid_response("it rejects the command without a reason"))
    }

    async fn query(&self, query: Query, consistency: Consistency) -> Result<QueryResponse> {
        if query.is_batchable() && consistency == Consistency::Linearizable {
            let deadline = Instant::now() + self.request_timeout;
            return self.stats.submit((query, deadline)).await;
        }
        let target = route_target(consistency);
        let timeout = self.request_timeout;
        self.query_one(target, timeout, query, consistency).await
    }

    async fn query_page(&self, query: Query, consistency: Consistency) -> Result<PageResponse> {
        let target = route_target(consistency);
        let queries = [query];
        let rpc = self.query_batch(target, self.request_timeout, &queries, consistency);
        let (response, _) = rpc.await?;
        if let Some(Kind::Page(page)) = response.kind {
            return Ok(PageResponse::Page(UndecodedPage {
                next: page.next.clone(),
                position: LogIndex::new(page.position),
                decode: Box::new(|| Ok(Page::try_from(page).map_err(invalid_response)?.entries)),
            }));
        }
        let response = QueryResponse::try_from(response).map_err(invalid_response)?;
        Ok(response.into())
    }

    /// Sends one RPC for every [`MAX_REQUESTS_PER_BATCH`] paths.
    async fn stat_many(&self, paths: &[FsPath]) -> Result<Vec<QueryResponse>> {
        let mut responses = Vec::with_capacity(paths.len());
        for batch in paths.chunks(MAX_REQUESTS_PER_BATCH) {
            let deadline = Instant::now() + self.request_timeout;
            let queries = batch.iter().map(|path| (super::stat_query(path), deadline));
            let queries = queries.collect();
            let (first, others) = self.stat_batch(queries).await?;
            if others.len() + 1 != batch.len() {
                return Err(invalid_response("it does not have one result per query"));
            }
            responses.push(first);
            responses.extend(others);
        }
        Ok(responses)
    }

    async fn sign_read(&self, mount: MountId, source: Source) -> Result<PresignedRead> {
        self.store_access.sign_read(mount, source).await
    }

    async fn sign_load(&self, mount: MountId, source: Source) -> Result<wire::SignedLoadOrder> {
        self.store_access.sign_load(mount, source).await
    }

    async fn record_open(&self, mount: MountId, path: &FsPath) -> Result<()> {
        self.store_access.record_open(mount, path).await
    }

    async fn refresh(&self, request: RefreshRequest) -> Result<RefreshReport> {
        self.store_access.refresh(&request).await
    }

    async fn issue_credential(
        &self,
        mount: MountId,
        rejected_serial: Option<u64>,
    ) -> Result<IssuedCredential> {
        self.store_access
            .issue_credential(mount, rejected_serial)
            .await
    }

    async fn acquire_sync_lock(&self, sync_request: SyncRequest) -> Result<SyncLockResult> {
        let message = wire::AcquireSyncLockRequest {
            caller: Some(self.caller()),
            request: Some((&sync_request).into()),
        };
        let send = |channel, rpc| async { service(channel).acquire_sync_lock(rpc).await };
        let response = self
            .router
            .query(RouteTarget::Leader, message, send)
            .await?;
        let lock = response
            .turn
            .ok_or_else(|| invalid_response("it is empty"))?;
        SyncLockResult::try_from(lock).map_err(invalid_response)
    }

    async fn release_sync_lock(
        &self,
        target: SyncTarget,
        ticket: u64,
        coverage: SyncCompletion,
    ) -> Result<()> {
        let message = wire::ReleaseSyncLockRequest {
            caller: Some(self.caller()),
            target: Some((&target).into()),
            ticket,
            completed: coverage.complete,
            keys: u32::try_from(coverage.keys).unwrap_or(u32::MAX),
            found_directory: coverage.found_directory,
            has_unusable: coverage.has_unusable,
        };
        let send = |channel, rpc| async { service(channel).release_sync_lock(rpc).await };
        self.router
            .query(RouteTarget::Leader, message, send)
            .await?;
        Ok(())
    }

    async fn report_usage(&self, report: &super::UsageReport) -> Result<()> {
        let message = report.to_request(self.caller());
        let send = |channel, rpc| async { service(channel).report_usage(rpc).await };
        self.router
            .query(RouteTarget::Leader, message, send)
            .await?;
        Ok(())
    }

    async fn report_opens(&self, files: Vec<(MountId, FsPath)>) -> Result<()> {
        let file = |(mount, path): (MountId, FsPath)| wire::ReportedOpen {
            mount: mount.get(),
            path: path.to_string(),
        };
        let message = wire::ReportOpensRequest {
            caller: Some(self.caller()),
            files: files.into_iter().map(file).collect(),
        };
        let send = |channel, rpc| async { service(channel).report_opens(rpc).await };
        self.router
            .query(RouteTarget::Leader, message, send)
            .await?;
        Ok(())
    }

    /// Fetches the cluster view from the leader, the only server that receives block node
    /// heartbeats. Falls back to the cached view if the leader does not respond.
    async fn cluster_view(&self) -> Result<Arc<ClusterView>> {
        if let Some(view) = self.fresh_view() {
            return Ok(view);
        }
        // The view is old, but no block node has reported a change. Keep using it, so that reads do
        // not stall while there is no leader.
        if let Some(cached) = self.cached_view(Duration::MAX)
            && !self.epoch.is_newer_than(cached.epoch)
        {
            self.refresh_view_in_background();
            return Ok(cached);
        }
        self.fetch_view().await
    }

    /// Uses the short timeout of the cluster view, because reads can proceed without a token.
    async fn block_token(&self) -> Result<IssuedBlockToken> {
        let timeout = self.view_timeout.min(self.request_timeout);
        let call = CallOptions::new(RouteTarget::Leader, RetryPolicy::Always, timeout);
        let result = self.router.call(call, |channel, time_left| async move {
            let message = request(IssueBlockTokenRequest {}, time_left);
            let mut service = BlockTokenServiceClient::new(channel);
            service.issue_block_token(message).await
        });
        let result = result.await.map_err(RequestFailure::into_query_error);
        let issued = result?.value;
        let with = |access| move |mount| (MountId::new(mount), access);
        let read = issued.read_mounts.into_iter().map(with(Access::Read));
        let fill = issued.fill_mounts.into_iter().map(with(Access::Write));
        Ok(IssuedBlockToken {
            secret: issued.token,
            permissions: if issued.admin {
                Permissions::Admin
            } else {
                Permissions::Mounts(read.chain(fill).collect())
            },
            lifetime: Duration::from_millis(issued.lifetime_millis),
        })
    }

    fn retry_count(&self) -> u64 {
        self.router.retry_count()
    }
}

impl RemoteMetadata {
    /// Refreshes the cluster view in a background task, unless a refresh is already in progress.
    fn refresh_view_in_background(&self) {
        let Some(this) = self.this.upgrade() else {
            return;
        };
        if this.refreshing_view.swap(true, Ordering::AcqRel) {
            return;
        }
        tokio::spawn(async move {
            if let Err(error) = this.fetch_view().await {
                tracing::debug!(%error, "failed to refresh the cluster view");
            }
            this.refreshing_view.store(false, Ordering::Release);
        });
    }

    async fn fetch_view(&self) -> Result<Arc<ClusterView>> {
        let timeout = self.view_timeout.min(self.request_timeout);
        let query = Query::ClusterView;
        let rpc = self.query_one(RouteTarget::Leader, timeout, query, Consistency::Stale);
        let view = match (rpc.await, self.cached_view(Duration::MAX)) {
            (Ok(QueryResponse::ClusterView(view)), _) => {
                self.epoch.reset(view.epoch);
                Arc::new(view)
            }
            (Ok(other), _) => {
                let operation = "querying the cluster view";
                return Err(super::unexpected(operation, &other));
            }
            (Err(_), Some(cached)) => cached,
            (Err(error), None) => return Err(error),
        };
        *self.view.lock() = Some((Instant::now(), Arc::clone(&view)));
        Ok(view)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[tokio::test(start_paused = true)]
    async fn a_newer_epoch_triggers_a_rate_limited_view_refresh() {
        let entropy = Arc::new(Entropy::from_seed(1));
        let config = ClientConfig::default();
        let remote = RemoteMetadata::new(&config, Principal::default(), entropy).unwrap();
        assert!(remote.fresh_view().is_none(), "no view is cached yet");
        let view = ClusterView {
            epoch: 3,
            nodes: Vec::new(),
        };
        *remote.view.lock() = Some((Instant::now(), Arc::new(view)));
        let epoch = remote.epoch();
        epoch.observe(4);
        tokio::time::advance(Duration::from_millis(400)).await;
        assert!(remote.fresh_view().is_some(), "the view was just fetched");
        tokio::time::advance(Duration::from_millis(200)).await;
        assert!(remote.fresh_view().is_none());
        // The leader has no newer view.
        epoch.reset(3);
        assert!(remote.fresh_view().is_some());
        tokio::time::advance(MAX_VIEW_AGE).await;
        assert!(remote.fresh_view().is_none());
    }
}

//! The metadata gRPC service.
//!
//! In addition to calling the metadata store, it does three things:
//! - It encrypts a mount's plaintext credential before proposing the command, and decrypts it for
//!   administrators who open the mount.
//! - It takes the steps of [`LeaderState`](arustio_meta::leader::LeaderState), which grants sync locks
//!   and read leases, and waits for the holds that it returns.
//! - It filters the cluster view down to live block nodes.
//!
//! Sync locks, ages and heartbeats are soft state of the leader: a follower forwards every
//! request to the leader, except for `Hello` and reads that accept stale data.

use std::sync::Arc;
use std::sync::atomic::{AtomicUsize, Ordering};
use std::time::Duration;

use arustio_meta::MetadataStore;
use arustio_meta::error::{StateMachineError, StoreError};
use arustio_meta::leader::{Hold, PendingProposal, ReadMode};
use arustio_meta::namespace::Namespace;
use arustio_meta::state_machine::StateMachine as _;
use arustio_meta::store::{RaftRole, ReadOptions};
use arustio_proto::convert;
use arustio_proto::failure::Failure;
use arustio_proto::meta::v1 as wire;
use arustio_proto::meta::v1::metadata_service_server::MetadataService;
use arustio_service::auth::audit::{Audit, AuditOutcome, Privilege};
use arustio_service::auth::caller::Caller;
use arustio_service::error::failure;
use arustio_types::access::{Authority, OIDC_PREFIX};
use arustio_types::client_usage::ClientUsage;
use arustio_types::meta::command::Principal;
use arustio_types::meta::credential::{Credential, SecretOptions};
use arustio_types::meta::mount::{MountEntry, MountSpec};
use arustio_types::meta::s3_keys::SYSTEM_USER;
use arustio_types::meta::sync::SyncCompletion;
use arustio_types::meta::{Command, Consistency, Outcome, Query, QueryResponse, RequestContext};
use arustio_types::{ErrorKind, FsPath, LogIndex, MountId, SystemClock, WallClock};
use arustio_ufs::registry::{Environment, OpenRequest};
use async_trait::async_trait;
use futures::future::join_all;
use tokio_util::sync::CancellationToken;
use tonic::{Request, Response, Status};

use super::access::{read_mode, wait_out};
use super::audit_entries::{CommandRecord, audit_query};
use super::node::{check_no_conflict, check_registration};
use super::{decode_required, map_store_result, require_leader, unless_stopped};
use crate::deferred::Deferred;
use crate::limits::users::batch_permit;
use crate::node::MetadataNode;
use crate::node::scheduler::WorkScheduler;

/// The size of a batch's outcomes after which the others are omitted. The client retries those
/// commands, and gets their recorded outcomes.
const MAX_BATCHED_OUTCOME_BYTES: usize = 1 << 20;
/// Upper limit on the timeout of a metadata request.
const MAX_TIMEOUT: Duration = Duration::from_secs(120);

/// The implementation of the metadata gRPC service.
#[derive(Debug, Clone)]
pub(crate) struct MetadataHandler {
    pub(crate) node: Arc<Deferred<MetadataNode>>,
    pub(crate) audit: Audit,
    /// Cancelled on shutdown, which fails requests that are waiting for other members.
    pub(crate) stop: CancellationToken,
}

#[async_trait]
impl MetadataService for MetadataHandler {
    async fn hello(
        &self,
        request: Request<wire::HelloRequest>,
    ) -> Result<Response<wire::HelloResponse>, Status> {
        let format = request.get_ref().command_format;
        convert::check_peer_format(format, "the client's protocol").map_err(failure)?;
        Ok(Response::new(self.node.get_or_unavailable()?.hello()))
    }

    async fn propose(
        &self,
        request: Request<wire::ProposeRequest>,
    ) -> Result<Response<wire::ProposeResponse>, Status> {
        check_registration(&self.audit, &request)?;
        let node = self.node.get_or_unavailable()?;
        let _permit = batch_permit(&request).await?;
        let (caller, request) = Caller::take(request)?;
        let proposed = node.propose_all(&self.audit, &caller, request);
        let response = unless_stopped(&self.stop, &node.store, proposed).await?;
        Ok(Response::new(response))
    }

    async fn query(
        &self,
        request: Request<wire::QueryRequest>,
    ) -> Result<Response<wire::QueryResponse>, Status> {
        let node = self.node.get_or_unavailable()?;
        let (caller, request) = Caller::take(request)?;
        let response = node.query(&self.audit, &caller, request);
        let response = unless_stopped(&self.stop, &node.store, response).await?;
        Ok(Response::new(response))
    }

    async fn acquire_sync_lock(
        &self,
        request: Request<wire::AcquireSyncLockRequest>,
    ) -> Result<Response<wire::AcquireSyncLockResponse>, Status> {
        let (caller, request) = Caller::take(request)?;
        let node = self.node.get_or_unavailable()?;
        let mut request = decode_required(request.request, "the sync request")?;
        require_leader(&node.store)?;
        let (status, wall) = (node.store.status(), SystemClock.now());
        let checked = node.store.with_state(|state| {
            (node.leader).acquire_sync_lock(state, &status, &caller.principal, &mut request, wall)
        });
        let checked = checked.map_err(failure)?;
        if checked.denied {
            let target = format!("inode {}", request.target.dir);
            self.audit
                .record(&caller, "sync.lock", &target, AuditOutcome::Denied);
        }
        let lock_result = checked.result.map_err(|rejection| {
            let failure = Failure::new(rejection.kind, rejection.message);
            rejection.path.iter().fold(failure, Failure::on)
        })?;
        Ok(Response::new(wire::AcquireSyncLockResponse {
            turn: Some((&lock_result).into()),
        }))
    }

    async fn release_sync_lock(
        &self,
        request: Request<wire::ReleaseSyncLockRequest>,
    ) -> Result<Response<wire::ReleaseSyncLockResponse>, Status> {
        let (caller, request) = Caller::take(request)?;
        let node = self.node.get_or_unavailable()?;
        let completion = SyncCompletion {
            complete: request.completed,
            keys: request.keys as usize,
            found_directory: request.found_directory,
            has_unusable: request.has_unusable,
        };
        let principal = &caller.principal;
        let ticket = request.ticket;
        let released = node.store.with_state(|state| {
            (node.leader).release_sync_lock(
                state,
                principal,
                ticket,
                &completion,
                SystemClock.now(),
            )
        });
        if !released.map_err(failure)? {
            let target = format!("ticket {ticket}");
            (self.audit).record(&caller, "sync.unlock", &target, AuditOutcome::Denied);
        }
        Ok(Response::new(wire::ReleaseSyncLockResponse {}))
    }

    async fn report_opens(
        &self,
        request: Request<wire::ReportOpensRequest>,
    ) -> Result<Response<wire::ReportOpensResponse>, Status> {
        let (caller, report) = Caller::take(request)?;
        let node = self.node.get_or_unavailable()?;
        node.record_opens(&caller.principal, report.files)?;
        Ok(Response::new(wire::ReportOpensResponse {}))
    }

    async fn report_usage(
        &self,
        request: Request<wire::ReportUsageRequest>,
    ) -> Result<Response<wire::ReportUsageResponse>, Status> {
        let (caller, report) = Caller::take(request)?;
        let node = self.node.get_or_unavailable()?;
        let counted = node.record_usage(&caller.principal, report)?;
        node.metrics.clients.record(&counted);
        Ok(Response::new(wire::ReportUsageResponse {}))
    }
}

/// Request handlers, available once the metadata node has started.
impl MetadataNode {
    fn hello(&self) -> wire::HelloResponse {
        let identity = self.store.identity();
        let status = self.store.status();
        let members = self.store.membership();
        let leader = status.leader.and_then(|leader| members.address(leader));
        wire::HelloResponse {
            software: concat!("arustio-server ", env!("CARGO_PKG_VERSION")).to_owned(),
            command_format: convert::COMMAND_FORMAT,
            cluster: Some(identity.cluster.get().into()),
            incarnation: identity.incarnation.get(),
            applied: status.applied.get(),
            is_leader: status.role == RaftRole::Leader,
            leader: leader.unwrap_or_default().to_owned(),
        }
    }

    /// Adds a client's report to the leader's ledger and data sets, and returns the usage that was
    /// counted.
    fn record_usage(
        &self,
        principal: &Principal,
        mut report: wire::ReportUsageRequest,
    ) -> Result<Vec<(MountId, ClientUsage)>, Failure> {
        let permissions = self.local_permissions(principal)?;
        let user = match principal.user.as_str() {
            "" => SYSTEM_USER.to_owned(),
            user if principal.authority == Authority::Oidc => format!("{OIDC_PREFIX}{user}"),
            user => user.to_owned(),
        };
        let term = require_leader(&self.store)?.term;
        let now = tokio::time::Instant::now();
        let missed_files = std::mem::take(&mut report.missed_files);
        let counted = self
            .usage
            .ledger(term)
            .record(&user, &permissions, report, now);
        for file in missed_files {
            let mount = MountId::new(file.mount);
            let age = file.age.map(Duration::from).unwrap_or_default();
            // The ledger has counted neither a repeated report nor a mount without a grant.
            if counted.iter().any(|(id, _)| *id == mount)
                && let Ok(path) = FsPath::new(&file.path)
                && let Some(read_at) = now.checked_sub(age)
            {
                let stat = Query::Stat {
                    path: path.clone(),
                    guards: Vec::new(),
                    headers: false,
                };
                let found = self.store.with_state(|state| state.query(stat));
                let class = match found.as_ref() {
                    Ok(QueryResponse::Status(status)) => crate::data_sets::storage_class(status),
                    _ => None,
                };
                self.data_sets
                    .lock()
                    .record_miss(mount, &path, class, file.bytes, read_at);
            }
        }
        Ok(counted)
    }

    /// Proposes all commands in a batched request concurrently, so that they can share one Raft log
    /// write.
    async fn propose_all(
        &self,
        audit: &Audit,
        caller: &Caller,
        mut request: wire::ProposeRequest,
    ) -> Result<wire::ProposeResponse, Failure> {
        let more = std::mem::take(&mut request.more);
        let privilege = self.privilege(&caller.principal)?;
        let first = self.propose(audit, caller, privilege, request);
        if more.is_empty() {
            return first.await;
        }
        let outcome_bytes = &AtomicUsize::new(0);
        let more = join_all(more.into_iter().map(|other| async move {
            let response = self.propose(audit, caller, privilege, other).await?;
            let earlier_bytes = outcome_bytes.fetch_add(response.outcome.len(), Ordering::Relaxed);
            if earlier_bytes > MAX_BATCHED_OUTCOME_BYTES {
                return Err(Failure::new(
                    ErrorKind::Unavailable,
                    "the response is full; retry",
                ));
            }
            Ok(response)
        }));
        let (first, more) = tokio::join!(first, more);
        let more = more.into_iter().map(isolate_rejection);
        Ok(wire::ProposeResponse {
            more: more.map_while(Result::ok).collect(),
            ..isolate_rejection(first)?
        })
    }

    /// Returns the highest privilege with which the commands of `principal` are audited.
    pub(super) fn privilege(&self, principal: &Principal) -> Result<Privilege, Failure> {
        let granted = || {
            self.local_permissions(principal)
                .map(|all| Privilege::of(&all))
        };
        Ok(match principal.authority {
            Authority::System => Privilege::Admin,
            Authority::BlockNode | Authority::S3Endpoint => Privilege::Write,
            Authority::User | Authority::Oidc => granted()?,
            Authority::S3Key => granted()?.min(Privilege::Write),
        })
    }

    async fn propose(
        &self,
        audit: &Audit,
        caller: &Caller,
        privilege: Privilege,
        request: wire::ProposeRequest,
    ) -> Result<wire::ProposeResponse, Failure> {
        let mut context: RequestContext =
            decode_required(request.context, "the request's context")?;
        context.deadline = context.deadline.min(MAX_TIMEOUT);
        context.small_budget = false;
        context.principal = caller.effective_principal(context.principal);
        let command = convert::decode_command_with_secrets(&request.command).map_err(failure)?;
        let record = CommandRecord::start(audit, caller, privilege, &command);
        let result = self
            .execute(context, command, privilege, request.command.len())
            .await;
        record.finish(result.as_ref().map(|(outcome, ..)| outcome));
        let (outcome, position, hold) = result?;
        wait_out(hold).await;
        Ok(wire::ProposeResponse {
            outcome: convert::encode_outcome(&outcome).into(),
            position: position.get(),
            more: Vec::new(),
            rejected: false,
        })
    }

    /// Checks and proposes a command. Returns its outcome, its log index if it was proposed, and the
    /// hold of the response.
    async fn execute(
        &self,
        mut context: RequestContext,
        command: Command,
        privilege: Privilege,
        encoded_bytes: usize,
    ) -> Result<(Outcome, LogIndex, Hold), Failure> {
        // A rejection reflects the state too.
        let reject = |principal, mut outcome| {
            let hold = self.after_apply(PendingProposal::new(principal), &mut outcome);
            Ok((outcome, LogIndex::default(), hold))
        };
        // Check the caller's role first, because the errors of the later checks reveal details that
        // only an authorized caller may see.
        if context.principal.authority != Authority::System {
            let denial = self
                .store
                .with_state(|state| state.denial_by_role(&context.principal, &command));
            if let Some(denial) = denial.map_err(failure)? {
                return reject(context.principal, denial);
            }
        }
        if let Some(rejection) = self.check_read_grant(&command)? {
            return reject(context.principal, Outcome::Rejected(rejection));
        }
        let _sealing = match command {
            Command::Mount(_) | Command::UpdateMount(_) => Some(self.sealing.read().await),
            _ => None,
        };
        let mut command = self.prepare_command(command)?;
        let is_cache_control = self
            .prepare_cache_control(&mut context, &mut command)
            .await?;
        if let Command::RegisterNode {
            instance, address, ..
        } = &command
        {
            check_no_conflict(&self.store, &self.liveness, *instance, address).await?;
        }
        let before = |state: &Namespace| {
            self.leader
                .before_propose(state, &context.principal, &command)
        };
        let proposal = self.store.with_state(before).map_err(failure)?;
        let session = context.id.session;
        let locked_file = match &command {
            Command::Lock(request) => Some(request.key),
            Command::Unlock { key, .. } => Some(*key),
            _ => None,
        };
        let proposed = if WorkScheduler::schedules(&context.principal, privilege, encoded_bytes) {
            self.scheduler
                .propose(context, command, encoded_bytes)
                .await
        } else {
            let proposed = self.store.propose(context, command).await;
            proposed.map(|proposed| (proposed.outcome, proposed.position.index))
        };
        if matches!(proposed, Err(StoreError::NoSpace { .. }))
            && self.can_hand_over.load(Ordering::Relaxed)
        {
            let message = "the leader's metadata disk is nearly full, and another server has not \
                           taken over yet; retry, and see `arustio admin report`";
            return Err(Failure::new(ErrorKind::Unavailable, message));
        }
        let (mut outcome, position) = map_store_result(&self.store, proposed)?;
        let hold = self.after_apply(proposal, &mut outcome);
        match (locked_file, &outcome) {
            (Some(key), Outcome::Locked(_)) => self.lock_queues.record_change(key, Some(session)),
            (Some(key), Outcome::Done) => self.lock_queues.record_change(key, None),
            _ => {}
        }
        if is_cache_control {
            self.publish_cache_control();
        }
        Ok((outcome, position, hold))
    }

    /// Validates the mount in a `Mount` or `UpdateMount` command and encrypts its credential, so
    /// that neither an invalid mount nor a plaintext secret reaches the Raft log. Returns other
    /// commands unchanged.
    fn prepare_command(&self, command: Command) -> Result<Command, Failure> {
        let seal = |spec| {
            check_mount(&spec)?;
            self.sealer.seal_mount(spec).map_err(failure)
        };
        Ok(match command {
            Command::Mount(spec) => {
                self.backup_config.check_outside(&spec)?;
                Command::Mount(seal(spec)?)
            }
            Command::UpdateMount(spec) => Command::UpdateMount(seal(spec)?),
            other => other,
        })
    }

    async fn query(
        &self,
        audit: &Audit,
        caller: &Caller,
        request: wire::QueryRequest,
    ) -> Result<wire::QueryResponse, Failure> {
        // A client from before a restore cannot change anything. Rejecting its queries too makes an
        // `open` fail, instead of the `close` that few programs check.
        let own = self.store.identity();
        if (request.incarnation).is_some_and(|known| known != own.incarnation.get()) {
            return Err(failure(StoreError::WrongCluster {
                cluster: own.cluster,
                incarnation: own.incarnation,
            }));
        }
        let consistency: Consistency = match request.consistency {
            Some(consistency) => decode_required(Some(consistency), "consistency")?,
            None => Consistency::default(),
        };
        let query: Query = decode_required(request.query, "the query")?;
        let mut more = decode_batched_queries(request.more)?;
        let options = ReadOptions {
            consistency,
            deadline: match request.deadline_millis {
                0 => ReadOptions::DEADLINE,
                millis => Duration::from_millis(millis).min(MAX_TIMEOUT),
            },
        };
        let is_batch =
            !more.is_empty() || matches!(query, Query::Watch(_) | Query::RenewLease { .. });
        if consistency == Consistency::Linearizable && query.is_batchable() && is_batch {
            map_store_result(&self.store, self.store.wait_until_readable(options).await)?;
            more.insert(0, query);
            let results = self.run_batched_queries(audit, caller, &more, ReadMode::Leased);
            let mut results = results.await?.into_iter();
            return Ok(wire::QueryResponse {
                result: results.next(),
                more: results.collect(),
            });
        }
        let principal = &caller.principal;
        let response = self.run_query(principal, query.clone(), options).await?;
        audit_query(audit, caller, &query, &response);
        Ok(wire::QueryResponse {
            result: Some((&response).into()),
            more: self
                .run_batched_queries(audit, caller, &more, read_mode(consistency))
                .await?,
        })
    }

    /// Runs a batch of queries, which share the resolution of their directories.
    ///
    /// Stale reads suffice: the caller has already established the requested consistency, and the
    /// state never moves backward.
    async fn run_batched_queries(
        &self,
        audit: &Audit,
        caller: &Caller,
        queries: &[Query],
        mode: ReadMode,
    ) -> Result<Vec<wire::QueryResult>, Failure> {
        if queries.is_empty() {
            return Ok(Vec::new());
        }
        let principal = &caller.principal;
        let start = self.leader.before_query(&self.store.status(), mode);
        let run_all = |state: &Namespace| {
            let responses = state.query_batch_as(principal, queries)?;
            (self.leader).after_query(state, start, principal, queries, responses)
        };
        let (responses, hold) = match self.store.with_state(|state| state.read_small(run_all)) {
            Err(StateMachineError::WorkLimit) => {
                let (mut responses, mut longest) = (Vec::new(), Hold::default());
                for query in queries.chunks(1) {
                    tokio::task::yield_now().await;
                    let run = |state: &Namespace| {
                        let response = vec![state.query_as(principal, &query[0])?];
                        (self.leader).after_query(state, start, principal, query, response)
                    };
                    let (response, hold) =
                        self.scheduler.read(principal, run).await.map_err(failure)?;
                    responses.extend(response);
                    longest = std::cmp::max_by_key(longest, hold, |it| it.duration());
                }
                (responses, longest)
            }
            result => result.map_err(failure)?,
        };
        for (query, response) in queries.iter().zip(&responses) {
            audit_query(audit, caller, query, response);
        }
        wait_out(hold).await;
        Ok(responses.iter().map(Into::into).collect())
    }

    /// Runs a query and completes the response with data that the replicated state does not hold:
    /// decrypted secrets, and which block nodes are alive.
    async fn run_query(
        &self,
        principal: &Principal,
        query: Query,
        options: ReadOptions,
    ) -> Result<QueryResponse, Failure> {
        if let Query::Lock(query) = query {
            let read = || self.query_as(principal, Query::Lock(query), options);
            return Box::pin(self.lock_queues.poll(principal, query, read)).await;
        }
        Ok(match self.query_as(principal, query, options).await? {
            QueryResponse::OpenedMount { entry, .. } => self.open_mount(principal, entry)?,
            QueryResponse::Mounts(entries) => {
                QueryResponse::Mounts(self.redact_credentials(entries)?)
            }
            QueryResponse::Pins(pins) => QueryResponse::Pins(self.pin_statuses(pins).await?),
            QueryResponse::ClusterView(view) => {
                // Only the leader receives heartbeats.
                let term = require_leader(&self.store)?.term;
                QueryResponse::ClusterView(self.liveness.live_view(term, view))
            }
            other => other,
        })
    }

    /// Replaces each mount's credential with a marker that only reveals whether it is set or missing.
    fn redact_credentials(&self, mut entries: Vec<MountEntry>) -> Result<Vec<MountEntry>, Failure> {
        for entry in &mut entries {
            entry.spec.credential = match self.credential(entry)? {
                Credential::Sealed(sealed) if !sealed.is_empty() => Credential::Sealed(Vec::new()),
                Credential::Sealed(_) | Credential::Missing => Credential::Missing,
                Credential::Provider | Credential::Clear(_) => Credential::Provider,
            };
        }
        Ok(entries)
    }
}

/// Returns whether a follower executes a query itself. Any server can serve a stale read, but only
/// the leader knows which block nodes are alive and when the metadata was last synced.
pub(super) fn is_local_query(request: &wire::QueryRequest) -> bool {
    let kind = request.query.as_ref().and_then(|query| query.kind.as_ref());
    let is_view = matches!(kind, Some(wire::query::Kind::ClusterView(_)));
    let consistency = request.consistency.map(Consistency::try_from);
    matches!(consistency, Some(Ok(Consistency::Stale))) && !is_view
}

/// Checks that a mount's URI, options and credential are valid and safe for clients to open.
/// Rejects credentials that are already encrypted.
fn check_mount(spec: &MountSpec) -> Result<(), Failure> {
    let none = SecretOptions::default();
    let secrets = match &spec.credential {
        Credential::Clear(secrets) => secrets,
        Credential::Provider => &none,
        Credential::Sealed(_) | Credential::Missing => {
            let message = "credentials must be sent in plaintext; the server encrypts them";
            return Err(Failure::new(ErrorKind::InvalidArgument, message).on(&spec.path));
        }
    };
    let parsed = OpenRequest::from_mount(spec, secrets, &Environment::default(), |_| None);
    let failed = |error| Failure::of(&error).on(&spec.path);
    parsed.map(drop).map_err(failed)
}

/// Decodes the additional queries of a batch. Rejects one whose response can be large.
fn decode_batched_queries(more: Vec<wire::Query>) -> Result<Vec<Query>, Failure> {
    more.into_iter()
        .map(|query| match decode_required(Some(query), "a query")? {
            query if Query::is_batchable(&query) => Ok(query),
            _ => Err(Failure::new(
                ErrorKind::InvalidArgument,
                "only stat queries and short listings can be batched",
            )),
        })
        .collect()
}

/// Converts a permanent error into a response marked as rejected, so that it does not fail the
/// other commands in the batch. Retryable and in-doubt errors are returned unchanged.
fn isolate_rejection(
    proposed: Result<wire::ProposeResponse, Failure>,
) -> Result<wire::ProposeResponse, Failure> {
    match proposed {
        Err(failure)
            if !failure.undecided
                && !matches!(failure.kind, ErrorKind::Unavailable | ErrorKind::Timeout) =>
        {
            Ok(wire::ProposeResponse {
                rejected: true,
                ..wire::ProposeResponse::default()
            })
        }
        proposed => proposed,
    }
}

//! The metadata service over gRPC.
//!
//! Three things happen here that are nobody else's: a credential in clear is sealed
//! before the command is proposed, and unsealed for whoever opens the mount (C1); the
//! turn to look at a UFS is given (L4) and the age of knowledge written into answers
//! (R3); a view of the cluster names only the nodes that live.
//!
//! Sync locks, ages and heartbeats are soft state of the leader: a follower forwards every
//! request to the leader, except for `Hello` and reads that accept stale data.

use std::sync::Arc;
use std::time::Duration;

use arustio_client::net::Channel;
use arustio_meta::MetadataStore;
use arustio_meta::consensus::MonotonicClock;
use arustio_meta::state_machine::StateMachine as _;
use arustio_meta::store::{RaftRole, ReadOptions};
use arustio_meta::sync_table::SyncTime;
use arustio_proto::convert;
use arustio_proto::failure::Failure;
use arustio_proto::meta::v1 as wire;
use arustio_proto::meta::v1::metadata_service_client::MetadataServiceClient;
use arustio_proto::meta::v1::metadata_service_server::MetadataService;
use arustio_types::client_usage::ClientUsage;
use arustio_types::meta::credential::{Credential, SecretOptions};
use arustio_types::meta::mount::{MountEntry, MountSpec};
use arustio_types::meta::query::Page;
use arustio_types::meta::sync::{MAX_SYNCED_SUBDIRS, SyncLockResult};
use arustio_types::meta::{
    Command, Consistency, FileKind, FileStatus, Query, QueryResponse, RequestContext,
};
use arustio_types::{ErrorKind, InodeId, SystemClock, WallClock};
use arustio_ufs::registry::{Environment, OpenRequest};
use async_trait::async_trait;
use futures::future::join_all;
use tokio_util::sync::CancellationToken;
use tonic::{Request, Response, Status};

use super::forward::{Destination, Forwarder};
use super::node::unrivalled;
use super::{ENVELOPE, answer, from_store, given, leading, unless_stopped};
use crate::deferred::Deferred;
use crate::error::failure;
use crate::metadata_node::MetadataNode;
use crate::metrics::Metrics;

/// The longest that a request may wait here, whatever it says.
const LONGEST: Duration = Duration::from_secs(120);

/// The service.
#[derive(Debug, Clone)]
pub(crate) struct Metadata {
    pub(crate) late: Arc<Deferred<MetadataNode>>,
    pub(crate) forwarder: Arc<Forwarder>,
    pub(crate) metrics: Metrics,
    /// Who waits for other members does so until the server stops.
    pub(crate) stop: CancellationToken,
}

#[async_trait]
impl MetadataService for Metadata {
    async fn hello(
        &self,
        _: Request<wire::HelloRequest>,
    ) -> Result<Response<wire::HelloResponse>, Status> {
        let work = async { Ok(self.late.get_or_unavailable()?.hello()) };
        answer(&self.metrics, "hello", work).await
    }

    async fn propose(
        &self,
        request: Request<wire::ProposeRequest>,
    ) -> Result<Response<wire::ProposeResponse>, Status> {
        let send = |channel, request| async move { client(channel).propose(request).await };
        if let Some(result) = self
            .forwarder
            .forward(Destination::Leader, &request, send)
            .await
        {
            return result;
        }
        let request = request.into_inner();
        let work = async {
            let node = self.late.get_or_unavailable()?;
            unless_stopped(&self.stop, &node.store, node.propose_all(request)).await
        };
        answer(&self.metrics, "propose", work).await
    }

    async fn query(
        &self,
        request: Request<wire::QueryRequest>,
    ) -> Result<Response<wire::QueryResponse>, Status> {
        let destination = query_destination(request.get_ref());
        let send = |channel, request| async move { client(channel).query(request).await };
        if let Some(result) = self.forwarder.forward(destination, &request, send).await {
            return result;
        }
        let request = request.into_inner();
        let work = async {
            let node = self.late.get_or_unavailable()?;
            unless_stopped(&self.stop, &node.store, node.query(request)).await
        };
        answer(&self.metrics, "query", work).await
    }

    async fn begin_sync(
        &self,
        request: Request<wire::BeginSyncRequest>,
    ) -> Result<Response<wire::BeginSyncResponse>, Status> {
        let send = |channel, request| async move { client(channel).begin_sync(request).await };
        if let Some(result) = self
            .forwarder
            .forward(Destination::Leader, &request, send)
            .await
        {
            return result;
        }
        let request = request.into_inner();
        let work = async { self.late.get_or_unavailable()?.begin_sync(request).await };
        answer(&self.metrics, "begin_sync", work).await
    }

    async fn end_sync(
        &self,
        request: Request<wire::EndSyncRequest>,
    ) -> Result<Response<wire::EndSyncResponse>, Status> {
        let send = |channel, request| async move { client(channel).end_sync(request).await };
        if let Some(result) = self
            .forwarder
            .forward(Destination::Leader, &request, send)
            .await
        {
            return result;
        }
        let request = request.into_inner();
        let work = async {
            // A turn of a server that led before has passed on, and its ticket names none
            // here.
            let syncs = &self.late.get_or_unavailable()?.syncs;
            let below = request.below.into_iter().take(MAX_SYNCED_SUBDIRS);
            let below: Vec<InodeId> = below.map(InodeId::new).collect();
            syncs.record_synced_subdirs(request.ticket, &below);
            syncs.finish(request.ticket, request.looked);
            Ok(wire::EndSyncResponse {})
        };
        answer(&self.metrics, "end_sync", work).await
    }

    async fn tell_used(
        &self,
        request: Request<wire::TellUsedRequest>,
    ) -> Result<Response<wire::TellUsedResponse>, Status> {
        let send = |channel, request| async move { client(channel).tell_used(request).await };
        if let Some(result) = self
            .forwarder
            .forward(Destination::Leader, &request, send)
            .await
        {
            return result;
        }
        let work = async {
            // Answered by the leader, so that it alone has the sum.
            leading(&self.late.get_or_unavailable()?.store)?;
            let used: ClientUsage = given(request.into_inner().used, "what was used")?;
            self.metrics.clients().count(&used);
            Ok(wire::TellUsedResponse {})
        };
        answer(&self.metrics, "tell_used", work).await
    }
}

/// What the service does when the metadata node is there.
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
            leading: status.role == RaftRole::Leader,
            leader: leader.unwrap_or_default().to_owned(),
            forwards: true,
        }
    }

    /// Proposes all that came in one request, side by side: the log takes them together.
    async fn propose_all(
        &self,
        mut request: wire::ProposeRequest,
    ) -> Result<wire::ProposeResponse, Failure> {
        let more = std::mem::take(&mut request.more);
        few_enough(more.len())?;
        let own = self.propose(request);
        if more.is_empty() {
            return own.await;
        }
        let more = join_all(more.into_iter().map(|other| self.propose(other)));
        let (own, more) = tokio::join!(own, more);
        let more = more.into_iter().map(or_refused);
        Ok(wire::ProposeResponse {
            more: more.map_while(Result::ok).collect(),
            ..or_refused(own)?
        })
    }

    async fn propose(
        &self,
        request: wire::ProposeRequest,
    ) -> Result<wire::ProposeResponse, Failure> {
        let mut context: RequestContext = given(request.context, "the request's context")?;
        context.deadline = bounded(context.deadline);
        let command = convert::decode_command_with_secrets(&request.command).map_err(failure)?;
        let command = self.sealed(command)?;
        if let Command::RegisterNode {
            instance, address, ..
        } = &command
        {
            unrivalled(&self.store, &self.liveness, *instance, address).await?;
        }
        let proposed = self.store.propose(context, command).await;
        let proposed = from_store(&self.store, proposed)?;
        Ok(wire::ProposeResponse {
            outcome: convert::encode_outcome(&proposed.outcome).into(),
            position: proposed.position.index.get(),
            more: Vec::new(),
            refused: false,
        })
    }

    /// A mount that leads elsewhere than to a store never gets past here, nor a credential in
    /// clear.
    fn sealed(&self, command: Command) -> Result<Command, Failure> {
        let seal = |spec| {
            check_mount(&spec)?;
            self.sealer.seal_mount(spec).map_err(failure)
        };
        Ok(match command {
            Command::Mount(spec) => Command::Mount(seal(spec)?),
            Command::UpdateMount(spec) => Command::UpdateMount(seal(spec)?),
            other => other,
        })
    }

    async fn query(&self, request: wire::QueryRequest) -> Result<wire::QueryResponse, Failure> {
        let consistency: Consistency = match request.consistency {
            Some(consistency) => given(Some(consistency), "consistency")?,
            None => Consistency::default(),
        };
        let packed = reads_packed(request.query.as_ref());
        let query: Query = given(request.query, "the query")?;
        let more = also_asked(request.more)?;
        let options = ReadOptions {
            consistency,
            deadline: bounded(match request.deadline_millis {
                0 => ReadOptions::DEADLINE,
                millis => Duration::from_millis(millis),
            }),
        };
        let answer = match &self.answered(query, options).await? {
            QueryResponse::Page(page) if packed < convert::packed_format(page) => wire::Answer {
                kind: Some(wire::answer::Kind::Page(convert::plain_page(page))),
            },
            other => other.into(),
        };
        Ok(wire::QueryResponse {
            answer: Some(answer),
            more: self.further(more, options).await?,
        })
    }

    /// What was asked together with a question that has its answer: the state is at least as
    /// new as that asked for, and never becomes older.
    async fn further(
        &self,
        queries: Vec<Query>,
        options: ReadOptions,
    ) -> Result<Vec<wire::Answer>, Failure> {
        let mut answers = Vec::with_capacity(queries.len());
        let options = ReadOptions {
            consistency: Consistency::Stale,
            ..options
        };
        for query in queries {
            answers.push((&self.answered(query, options).await?).into());
        }
        Ok(answers)
    }

    /// The answer of the store, with what only this server knows: secrets, ages of knowledge, who
    /// lives.
    async fn answered(&self, query: Query, options: ReadOptions) -> Result<QueryResponse, Failure> {
        let found = self.store.query(query, options).await;
        Ok(match from_store(&self.store, found)? {
            QueryResponse::OpenedMount { entry, .. } => self.opened(entry)?,
            QueryResponse::Mounts(entries) => QueryResponse::Mounts(self.marked(entries)?),
            QueryResponse::Status(status) => QueryResponse::Status(self.dated(status)),
            QueryResponse::Page(page) => QueryResponse::Page(self.dated_page(page)),
            QueryResponse::ClusterView(view) => {
                // Only the leader hears the signs of life.
                let term = leading(&self.store)?.term;
                QueryResponse::ClusterView(self.liveness.living(term, view))
            }
            other => other,
        })
    }

    fn opened(&self, entry: MountEntry) -> Result<QueryResponse, Failure> {
        let secrets = match self.credential(&entry)? {
            Credential::Sealed(sealed) => {
                let unsealed = self.sealer.unseal(&entry.spec.path, &sealed);
                unsealed.map_err(|error| Failure::of(&error).on(&entry.spec.path))?
            }
            Credential::Provider | Credential::Clear(_) => Default::default(),
        };
        Ok(QueryResponse::OpenedMount { entry, secrets })
    }

    /// A listing says that a credential is set, and nothing else about it.
    fn marked(&self, mut entries: Vec<MountEntry>) -> Result<Vec<MountEntry>, Failure> {
        for entry in &mut entries {
            entry.spec.credential = match self.credential(entry)? {
                Credential::Sealed(_) => Credential::Sealed(Vec::new()),
                Credential::Provider | Credential::Clear(_) => Credential::Provider,
            };
        }
        Ok(entries)
    }

    fn credential(&self, entry: &MountEntry) -> Result<Credential, Failure> {
        let found = self
            .store
            .with_state(|state| state.sealed_credential(entry.id));
        found.map_err(failure)
    }

    /// Ages of a name and, of a directory, of its listing.
    fn dated(&self, mut status: FileStatus) -> FileStatus {
        if status.mount.is_none() {
            return status;
        }
        if status.is_dir() {
            status.checked_at = self.syncs.checked_at(status.inode, None);
        }
        if let (Some(known), Some(name)) = (&mut status.freshness, status.path.name()) {
            let look = known
                .dir
                .and_then(|dir| self.syncs.last_sync_and_age(dir, name, self.moment()));
            known.age = look.map(|(_, age)| age);
            status.checked_at = status.checked_at.or(look.map(|(at, _)| at));
        }
        status
    }

    fn moment(&self) -> SyncTime {
        SyncTime {
            elapsed: self.monotonic.now(),
            wall: SystemClock.now(),
        }
    }

    fn dated_page(&self, mut page: Page) -> Page {
        let dir: InodeId = page.dir.inode;
        page.dir.checked_at = self.syncs.checked_at(dir, None);
        let whole = page.dir.checked_at;
        if !self.syncs.has_child_entries(dir) && !page.entries.has_directories() {
            page.entries.set_checked(|_| whole);
            return page;
        }
        page.entries.set_checked(|entry| {
            let own = (entry.kind == FileKind::Directory)
                .then(|| self.syncs.checked_at(entry.inode, None));
            let by_name = || self.syncs.checked_at(dir, Some(entry.name));
            own.flatten().or_else(by_name)
        });
        page
    }

    async fn begin_sync(
        &self,
        request: wire::BeginSyncRequest,
    ) -> Result<wire::BeginSyncResponse, Failure> {
        let request = given(request.request, "the question")?;
        leading(&self.store)?;
        // Not of the status, which is told apart from the answers to commands: a client that has
        // just seen a directory made would look at it under a position from before that.
        let applied = self
            .store
            .with_state(|state| state.applied().position.index);
        let turn: SyncLockResult = self.syncs.acquire(&request, applied, self.moment());
        Ok(wire::BeginSyncResponse {
            turn: Some((&turn).into()),
        })
    }
}

/// Returns a client that accepts the largest response of this service.
fn client(channel: Channel) -> MetadataServiceClient<Channel> {
    MetadataServiceClient::new(channel)
        .max_decoding_message_size(convert::MAX_OUTCOME_BYTES + ENVELOPE)
}

/// Returns the server that executes a query. Any server can serve a stale read, but only the leader
/// knows which block nodes are alive and when the metadata was last synced.
fn query_destination(request: &wire::QueryRequest) -> Destination {
    let kind = request.query.as_ref().and_then(|query| query.kind.as_ref());
    let is_view = matches!(kind, Some(wire::query::Kind::ClusterView(_)));
    match request.consistency.map(Consistency::try_from) {
        Some(Ok(Consistency::Stale)) if !is_view => Destination::Local,
        _ => Destination::Leader,
    }
}

/// Whether clients could open a mount, and would do nothing else with it.
fn check_mount(spec: &MountSpec) -> Result<(), Failure> {
    let none = SecretOptions::default();
    let secrets = match &spec.credential {
        Credential::Clear(secrets) => secrets,
        Credential::Provider => &none,
        Credential::Sealed(_) => {
            let words = "credentials are sealed by the server; give them in clear";
            return Err(Failure::new(ErrorKind::InvalidArgument, words).on(&spec.path));
        }
    };
    let read = OpenRequest::from_mount(spec, secrets, &Environment::default(), |_| None);
    let failed = |error| Failure::of(&error).on(&spec.path);
    read.map(drop).map_err(failed)
}

/// The newest format of packed pages that the asker reads; clients of earlier releases read none.
fn reads_packed(query: Option<&wire::Query>) -> u32 {
    match query.and_then(|query| query.kind.as_ref()) {
        Some(wire::query::Kind::List(list)) => list.packed,
        _ => 0,
    }
}

/// Questions beside the first: about names only, whose answers are small.
fn also_asked(more: Vec<wire::Query>) -> Result<Vec<Query>, Failure> {
    few_enough(more.len())?;
    more.into_iter()
        .map(|query| match given(Some(query), "a query")? {
            stat @ Query::Stat { .. } => Ok(stat),
            _ => Err(Failure::new(
                ErrorKind::InvalidArgument,
                "only names can be asked about together",
            )),
        })
        .collect()
}

/// A refusal that repeating does not change is no failure of those that came with it.
fn or_refused(
    proposed: Result<wire::ProposeResponse, Failure>,
) -> Result<wire::ProposeResponse, Failure> {
    match proposed {
        Err(failure)
            if !failure.undecided
                && !matches!(failure.kind, ErrorKind::Unavailable | ErrorKind::Timeout) =>
        {
            Ok(wire::ProposeResponse {
                refused: true,
                ..wire::ProposeResponse::default()
            })
        }
        proposed => proposed,
    }
}

/// Whether a request may bring so many beside its first.
fn few_enough(more: usize) -> Result<(), Failure> {
    if more < convert::MAX_REQUESTS_PER_BATCH {
        return Ok(());
    }
    let words = format!("{} at once; send fewer together", more + 1);
    Err(Failure::new(ErrorKind::InvalidArgument, words))
}

fn bounded(deadline: Duration) -> Duration {
    deadline.min(LONGEST)
}

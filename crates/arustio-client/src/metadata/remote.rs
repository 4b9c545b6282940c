//! The metadata service over gRPC.
//!
//! Messages are made and read here; which server gets them, and how often, is decided in
//! `leader_router`. A change is repeated under the same id until its deadline: whoever applied it
//! gives the same outcome again. What never reached a server is told from what may have
//! been applied.

use std::sync::atomic::{AtomicBool, AtomicU32, Ordering};
use std::sync::{Arc, Weak};
use std::time::Duration;

use arustio_proto::common::v1::Caller;
use arustio_proto::convert::{decode_outcome, encode_command_with_secrets};
use arustio_proto::meta::v1 as wire;
use arustio_proto::meta::v1::answer::Kind;
use arustio_proto::meta::v1::metadata_service_client::MetadataServiceClient;
use arustio_types::client_usage::ClientUsage;
use arustio_types::cluster::ClusterView;
use arustio_types::meta::command::Principal;
use arustio_types::meta::query::Page;
use arustio_types::meta::sync::{SyncCompletion, SyncLockResult, SyncRequest, SyncTarget};
use arustio_types::meta::{Command, Consistency, Query, QueryResponse, RequestContext};
use arustio_types::{ErrorKind, InodeId, LogIndex};
use async_trait::async_trait;
use parking_lot::Mutex;
use tokio::time::{Instant, timeout_at};

use super::leader_router::{Call, LeaderRouter, Repeat, Want, request};
use super::request_batcher::{Answers, RequestBatcher};
use super::trouble::Failed;
use super::{ArrivedPage, ClusterIdentity, CommandReply, MetadataClient, PageAnswer};
use crate::config::ClientConfig;
use crate::entropy::Entropy;
use crate::error::{FsError, Result};
use crate::metadata::epoch::Epoch;
use crate::net::Channel;

/// How old the view of the block nodes may be.
const VIEW_AGE: Duration = Duration::from_secs(5);
/// How old it may be although a node told of a newer one: whatever nodes say, the leader is
/// not asked more often.
const VIEW_REST: Duration = Duration::from_millis(500);
/// How long it is asked for at least: reading must not wait long for what it can do without, and
/// for this as long as for a block node.
const VIEW_TIMEOUT: Duration = Duration::from_secs(3);
/// Largest answer that is taken: an outcome with its bounds, and some envelope.
const MOST_BYTES: usize = arustio_proto::convert::MAX_OUTCOME_BYTES + (1 << 20);

/// Requests with questions under way at a time: one is read while the next one is answered.
const MOST_QUESTIONS_UNDER_WAY: usize = 2;
/// Requests with commands: they wait for a disk, and those that wait there share one sync of it.
const MOST_COMMANDS_UNDER_WAY: usize = 4;
/// How long after its deadline a command waits for what is said of it.
const LAST_WORD: Duration = Duration::from_millis(500);
/// Largest command that travels with others.
const SMALL_COMMAND: usize = 4 << 10;

/// A command that may travel with others.
#[derive(Debug, Clone)]
struct Proposal {
    request: wire::ProposeRequest,
    until: Instant,
    /// How often it has left, and may have been applied.
    sent: Arc<AtomicU32>,
}

/// A metadata service at one or several addresses.
#[derive(Debug)]
pub struct RemoteMetadata {
    /// For what goes on when nobody waits.
    this: Weak<Self>,
    route: Arc<LeaderRouter>,
    /// Questions about names, each with its deadline.
    stats: RequestBatcher<(Query, Instant), QueryResponse>,
    /// Commands of the session.
    proposals: RequestBatcher<Proposal, Option<CommandReply>>,
    view: Mutex<Option<(Instant, Arc<ClusterView>)>>,
    /// Somebody asks for a newer one.
    renewing: AtomicBool,
    /// What block nodes tell of newer views.
    epoch: Arc<Epoch>,
    principal: Principal,
    client: u128,
    entropy: Arc<Entropy>,
    request_timeout: Duration,
    view_timeout: Duration,
}

impl RemoteMetadata {
    /// Connects when it is first asked.
    ///
    /// # Errors
    /// `InvalidArgument` for an address that cannot be one.
    pub fn new(
        config: &ClientConfig,
        principal: Principal,
        entropy: Arc<Entropy>,
    ) -> Result<Arc<Self>> {
        let route = LeaderRouter::new(config, Arc::clone(&entropy))?;
        Ok(Arc::new_cyclic(|this| Self {
            this: Weak::clone(this),
            route,
            stats: RequestBatcher::new(
                MOST_QUESTIONS_UNDER_WAY,
                sent_by(this, |this, all| {
                    Box::pin(async move { this.stat_all(all).await })
                }),
            ),
            proposals: RequestBatcher::new(
                MOST_COMMANDS_UNDER_WAY,
                sent_by(this, |this, all| {
                    Box::pin(async move { this.propose_all(all).await })
                }),
            ),
            view: Mutex::default(),
            renewing: AtomicBool::new(false),
            epoch: Arc::default(),
            principal,
            client: entropy.bits(),
            entropy,
            request_timeout: config.request_timeout,
            view_timeout: VIEW_TIMEOUT.max(config.read.node_timeout),
        }))
    }

    /// Where connections to block nodes say which views those know of.
    pub fn epoch(&self) -> Arc<Epoch> {
        Arc::clone(&self.epoch)
    }

    async fn ask(
        &self,
        want: Want,
        timeout: Duration,
        query: Query,
        consistency: Consistency,
    ) -> Result<QueryResponse> {
        let (answer, _) = self.ask_all(want, timeout, &[query], consistency).await?;
        QueryResponse::try_from(answer).map_err(unreadable)
    }

    /// Asks about names, until the deadline of the first.
    async fn stat_all(
        &self,
        all: Vec<(Query, Instant)>,
    ) -> Result<(QueryResponse, Vec<QueryResponse>)> {
        let left = all.first().map(|(_, until)| *until - Instant::now());
        let queries: Vec<_> = all.into_iter().map(|(query, _)| query).collect();
        let (left, consistency) = (left.unwrap_or_default(), Consistency::Linearizable);
        let asked = self.ask_all(wanted(consistency), left, &queries, consistency);
        let (own, others) = asked.await?;
        let others: Result<_, _> = others.into_iter().map(QueryResponse::try_from).collect();
        let own = QueryResponse::try_from(own).map_err(unreadable)?;
        Ok((own, others.map_err(unreadable)?))
    }

    /// Asks the first of the queries, and the others with it.
    async fn ask_all(
        &self,
        want: Want,
        timeout: Duration,
        queries: &[Query],
        consistency: Consistency,
    ) -> Result<(wire::Answer, Vec<wire::Answer>)> {
        let call = Call::new(want, Repeat::Freely, timeout);
        let answered = self.route.call(call, |channel, left| async move {
            let asked = wire::QueryRequest {
                consistency: Some((&consistency).into()),
                query: queries.first().map(Into::into),
                principal: Some((&self.principal).into()),
                deadline_millis: u64::try_from(left.as_millis()).unwrap_or(u64::MAX),
                more: queries.iter().skip(1).map(Into::into).collect(),
            };
            service(channel).query(request(asked, left)).await
        });
        let answers = answered.await.map_err(Failed::explain)?.value;
        let first = answers.answer.ok_or_else(|| unreadable("it is empty"))?;
        Ok((first, answers.more))
    }

    /// Proposes the first, and the others with it. `None`: it was refused, and alone it is told why.
    async fn propose_all(
        &self,
        proposals: Vec<Proposal>,
    ) -> Result<(Option<CommandReply>, Vec<Option<CommandReply>>)> {
        let mut proposals = proposals.into_iter();
        let own = proposals.next().ok_or_else(|| unreadable("it is empty"))?;
        let sent = own.sent.fetch_add(1, Ordering::Relaxed);
        let together = |other: Proposal| {
            other.sent.fetch_add(1, Ordering::Relaxed);
            other.request
        };
        let propose = wire::ProposeRequest {
            more: proposals.map(together).collect(),
            ..own.request
        };
        let propose = &propose;
        let left = own.until.saturating_duration_since(Instant::now());
        let call = Call {
            sent,
            ..Call::new(Want::Leader, Repeat::Freely, left)
        };
        let proposed = self.route.call(call, |channel, left| async move {
            service(channel)
                .propose(request(propose.clone(), left))
                .await
        });
        let proposed = proposed.await.map_err(|failed| failed.lost("look"))?;
        let reply = |response: &wire::ProposeResponse| -> Result<Option<CommandReply>> {
            if response.refused {
                return Ok(None);
            }
            Ok(Some(CommandReply {
                outcome: decode_outcome(&response.outcome).map_err(unreadable)?,
                position: LogIndex::new(response.position),
                attempts: proposed.attempts,
            }))
        };
        let others = proposed.value.more.iter().map(reply);
        Ok((reply(&proposed.value)?, others.collect::<Result<_>>()?))
    }

    fn to_leader(&self) -> Call {
        Call::new(Want::Leader, Repeat::Freely, self.request_timeout)
    }

    fn caller(&self) -> Caller {
        Caller {
            client: Some(self.client.into()),
            request: self.entropy.bits() as u64,
        }
    }

    fn known_view(&self, at_most: Duration) -> Option<Arc<ClusterView>> {
        let view = self.view.lock();
        let (at, view) = view.as_ref()?;
        (at.elapsed() < at_most).then(|| Arc::clone(view))
    }

    /// The view, while it is young, and the newest that anybody told of or very young.
    fn good_view(&self) -> Option<Arc<ClusterView>> {
        let view = self.known_view(VIEW_AGE)?;
        match self.epoch.is_after(view.epoch) {
            true => self.known_view(VIEW_REST),
            false => Some(view),
        }
    }
}

/// How a batcher sends its requests, without keeping its owner alive.
fn sent_by<Q, A>(
    owner: &Weak<RemoteMetadata>,
    send: fn(Arc<RemoteMetadata>, Vec<Q>) -> Answers<A>,
) -> impl Fn(Vec<Q>) -> Answers<A> + use<Q, A> {
    let owner = Weak::clone(owner);
    move |questions| match owner.upgrade() {
        Some(owner) => send(owner, questions),
        None => Box::pin(async { Err(FsError::new(ErrorKind::Internal, "the client has gone")) }),
    }
}

/// Whom a read may be asked of.
fn wanted(consistency: Consistency) -> Want {
    match consistency {
        Consistency::Linearizable | Consistency::AtLeast(_) => Want::Newest,
        Consistency::Stale => Want::Any,
    }
}

fn service(channel: Channel) -> MetadataServiceClient<Channel> {
    MetadataServiceClient::new(channel).max_decoding_message_size(MOST_BYTES)
}

/// An answer that this release cannot read.
fn unreadable(error: impl std::fmt::Display) -> FsError {
    FsError::new(
        ErrorKind::Internal,
        format!("the metadata service's answer cannot be read: {error}"),
    )
}

#[async_trait]
impl MetadataClient for RemoteMetadata {
    async fn identity(&self) -> Result<ClusterIdentity> {
        let identity = self.route.identity(self.request_timeout).await;
        identity.map_err(Failed::explain)
    }

    async fn propose(&self, context: &RequestContext, command: &Command) -> Result<CommandReply> {
        let command = bytes::Bytes::from(encode_command_with_secrets(command));
        let alone = context.id.sequence == 0 || command.len() > SMALL_COMMAND;
        let proposal = Proposal {
            request: wire::ProposeRequest {
                context: Some(context.into()),
                command,
                more: Vec::new(),
            },
            until: Instant::now() + context.deadline,
            sent: Arc::default(),
        };
        if !alone {
            let asked = self.proposals.ask(proposal.clone());
            // The first of its request may have more time than this one.
            let late = || Failed {
                undecided: proposal.sent.load(Ordering::Relaxed) > 0,
                waited: context.deadline,
                ..Failed::default()
            };
            let answered = timeout_at(proposal.until + LAST_WORD, asked).await;
            if let Some(reply) = answered.unwrap_or_else(|_| Err(late().lost("look")))? {
                return Ok(reply);
            }
            // It was refused, so nothing was done that time. Alone it is told why.
            proposal.sent.fetch_sub(1, Ordering::Relaxed);
        }
        let (reply, _) = self.propose_all(vec![proposal]).await?;
        reply.ok_or_else(|| unreadable("it gives no reason"))
    }

    async fn query(&self, query: Query, consistency: Consistency) -> Result<QueryResponse> {
        if matches!(query, Query::Stat { .. }) && consistency == Consistency::Linearizable {
            let until = Instant::now() + self.request_timeout;
            return self.stats.ask((query, until)).await;
        }
        let (want, timeout) = (wanted(consistency), self.request_timeout);
        self.ask(want, timeout, query, consistency).await
    }

    async fn query_page(&self, query: Query, consistency: Consistency) -> Result<PageAnswer> {
        let (want, queries) = (wanted(consistency), [query]);
        let asked = self.ask_all(want, self.request_timeout, &queries, consistency);
        let (answer, _) = asked.await?;
        if let Some(Kind::PackedPage(page)) = answer.kind {
            return Ok(PageAnswer::Page(ArrivedPage {
                next: page.next.clone(),
                entries: Box::new(|| Ok(Page::try_from(page).map_err(unreadable)?.entries)),
            }));
        }
        let answer = QueryResponse::try_from(answer).map_err(unreadable)?;
        Ok(answer.into())
    }

    async fn begin_sync(&self, asked: SyncRequest) -> Result<SyncLockResult> {
        let (caller, asked) = (self.caller(), &asked);
        let begun = self
            .route
            .call(self.to_leader(), |channel, left| async move {
                let begin = wire::BeginSyncRequest {
                    caller: Some(caller),
                    request: Some(asked.into()),
                };
                service(channel).begin_sync(request(begin, left)).await
            });
        let turn = begun.await.map_err(Failed::explain)?.value.turn;
        let turn = turn.ok_or_else(|| unreadable("it is empty"))?;
        SyncLockResult::try_from(turn).map_err(unreadable)
    }

    async fn end_sync(
        &self,
        target: SyncTarget,
        ticket: u64,
        looked: SyncCompletion,
    ) -> Result<()> {
        let (caller, target) = (self.caller(), &target);
        let below: Vec<u64> = looked.below.into_iter().map(InodeId::get).collect();
        let below = &below;
        let ended = self
            .route
            .call(self.to_leader(), |channel, left| async move {
                let end = wire::EndSyncRequest {
                    caller: Some(caller),
                    target: Some(target.into()),
                    ticket,
                    looked: looked.complete,
                    below: below.clone(),
                };
                service(channel).end_sync(request(end, left)).await
            });
        ended.await.map(drop).map_err(Failed::explain)
    }

    async fn tell_used(&self, used: &ClientUsage) -> Result<()> {
        let caller = self.caller();
        let told = self
            .route
            .call(self.to_leader(), |channel, left| async move {
                let tell = wire::TellUsedRequest {
                    caller: Some(caller),
                    used: Some(used.into()),
                };
                service(channel).tell_used(request(tell, left)).await
            });
        told.await.map(drop).map_err(Failed::explain)
    }

    /// Only the leader hears the signs of life of block nodes. Who is not told of them goes
    /// on with those that it knew.
    async fn cluster_view(&self) -> Result<Arc<ClusterView>> {
        if let Some(view) = self.good_view() {
            return Ok(view);
        }
        // Old, but as far as anybody has told nothing has changed: reading goes on with it, and
        // does not stand still while there is no leader.
        if let Some(known) = self.known_view(Duration::MAX)
            && !self.epoch.is_after(known.epoch)
        {
            self.renew_view();
            return Ok(known);
        }
        self.ask_for_view().await
    }

    fn repeats(&self) -> u64 {
        self.route.repeats()
    }
}

impl RemoteMetadata {
    /// Asks for a newer view beside whoever reads; one at a time.
    fn renew_view(&self) {
        let Some(this) = self.this.upgrade() else {
            return;
        };
        if this.renewing.swap(true, Ordering::AcqRel) {
            return;
        }
        tokio::spawn(async move {
            if let Err(error) = this.ask_for_view().await {
                tracing::debug!(%error, "the view of the block nodes stays as old as it is");
            }
            this.renewing.store(false, Ordering::Release);
        });
    }

    async fn ask_for_view(&self) -> Result<Arc<ClusterView>> {
        let timeout = self.view_timeout.min(self.request_timeout);
        let query = Query::ClusterView;
        let asked = self.ask(Want::Leader, timeout, query, Consistency::Stale);
        let view = match (asked.await, self.known_view(Duration::MAX)) {
            (Ok(QueryResponse::ClusterView(view)), _) => {
                self.epoch.settle(view.epoch);
                Arc::new(view)
            }
            (Ok(other), _) => {
                let doing = "asking for the block nodes";
                return Err(super::unexpected(doing, &other));
            }
            (Err(_), Some(known)) => known,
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
    async fn a_view_is_asked_for_again_when_a_node_tells_of_a_newer_one_but_not_all_the_time() {
        let entropy = Arc::new(Entropy::from_seed(1));
        let config = ClientConfig::default();
        let remote = RemoteMetadata::new(&config, Principal::default(), entropy).unwrap();
        assert!(remote.good_view().is_none(), "there is none yet");
        let view = ClusterView {
            epoch: 3,
            nodes: Vec::new(),
        };
        *remote.view.lock() = Some((Instant::now(), Arc::new(view)));
        let epoch = remote.epoch();
        epoch.heard(4);
        tokio::time::advance(Duration::from_millis(400)).await;
        assert!(remote.good_view().is_some(), "it has just been asked for");
        tokio::time::advance(Duration::from_millis(200)).await;
        assert!(remote.good_view().is_none());
        // The leader knows of nothing newer.
        epoch.settle(3);
        assert!(remote.good_view().is_some());
        tokio::time::advance(VIEW_AGE).await;
        assert!(remote.good_view().is_none());
    }
}

//! Replicates commands across the metadata servers with Raft, using raft-rs.
//!
//! ```text
//!  propose, query (any task)             other members
//!        |  bounded queue                      ^ |
//!        v                                     | v
//!   +---------------- one thread: actor ---------------+
//!   | member: waiting writers (proposal), readers (read)|
//!   |   peer: the Raft library, stepped                |
//!   |     log: entries, hard state  -> log engine      |  synced once per round
//!   |   state machine               -> state engine    |  not synced, replayed
//!   +--------------------------------------------------+
//! ```
//!
//! In one *round*, all queued commands become log entries and are persisted with one synced write.
//! Committed entries are then applied as one batch, and their callers get responses. The `peer`
//! module documents the order of steps in a round and what breaks if it changes. The `proposal` and
//! `read` modules document what callers wait for and how each wait ends.
//!
//! A single-member group runs the same code. Its only member elects itself immediately. Because no
//! other member can be elected, its applied state is always the latest, so it serves linearizable
//! reads without a ReadIndex request. Leader leases are not used anywhere.
//!
//! See `membership` for membership changes, and `snapshot` for how a member that lags too far
//! receives a copy of the state. The leader periodically has all members compare their state
//! hashes. A replica that has diverged stops instead of serving requests.

use std::path::{Path, PathBuf};
use std::sync::Arc;
use std::sync::atomic::Ordering;
use std::thread::JoinHandle;
use std::time::{Duration, Instant};

use arustio_types::meta::{Consistency, RequestContext};
use arustio_types::{ByteSize, ClusterId, LogIndex, NodeId};
use async_trait::async_trait;
use parking_lot::{Mutex, RwLock};
use tokio::sync::{oneshot, watch};

mod actor;
#[cfg(feature = "testing")]
pub mod bench;
mod codec;
mod inbox;
mod log;
mod log_bridge;
mod member;
mod membership;
mod peer;
mod proposal;
mod read;
pub(crate) mod replay;
#[cfg(feature = "rocksdb")]
pub(crate) mod rewrite;
mod snapshot;
#[cfg(any(test, feature = "testing"))]
pub(crate) mod test_access;
pub mod transport;

#[cfg(test)]
mod tests;

pub use arustio_types::cluster::MemberIdentity;
pub use log::committed;
pub use log::read_identity;
pub use membership::{MemberInfo, Membership, MembershipChange};
pub use peer::MemberProgress;
pub use snapshot::{SnapshotDir, StateCopy};
pub use transport::{Envelope, NullTransport, OutgoingSnapshot, RaftTransport};

use crate::blocking;
use crate::config::CheckedMetaConfig;
use crate::engine::KvEngine;
use crate::error::{FatalError, StoreError};
use crate::state_machine::{Growth, LogPosition, StateMachine, StateMachineError};
use crate::store::{MetadataStore, Proposed, RaftRole, ReadOptions, StoreStatus};
use actor::{Actor, Shared};
use inbox::{Inbox, Lane, PushError};
use member::{Input, Member, MemberDeps};
use peer::Peer;
use snapshot::SnapshotPreparer;

/// Capacity of the inbox queue for Raft messages, as a multiple of `max_inflight`. It allows for
/// messages from several members, plus heartbeats, votes and responses.
const PEER_QUEUE_FACTOR: usize = 16;

/// How long a reader waits for the state's lock before it moves its thread's other tasks away. It is
/// enough to apply a few small commands, but not a page of a listing.
const MAX_INLINE_LOCK_WAIT: Duration = Duration::from_micros(200);

/// The channel on which the consensus thread sends a request's result to the caller.
pub(crate) type ReplySender<T> = oneshot::Sender<Result<T, StoreError>>;

/// Fails all `waiting` requests with `error`.
fn fail_all<T>(waiting: impl IntoIterator<Item = ReplySender<T>>, error: &StoreError) {
    for reply in waiting {
        // A send fails only if the caller has stopped waiting.
        let _ = reply.send(Err(error.clone()));
    }
}

/// Creates the Raft log of a single-member group in an empty engine, after the state has been
/// restored from a backup. `position` is the last log entry that the backup includes. The log is
/// durable on return.
pub(crate) fn bootstrap_restored_log(
    log: &dyn KvEngine,
    identity: MemberIdentity,
    position: LogPosition,
) -> Result<(), FatalError> {
    let single_member = Membership::with_voters([(identity.member, MemberInfo::default())]);
    log::bootstrap(log, identity, &single_member, position.max(log::START))
}

/// The system's monotonic clock, measured from the moment this value was created.
#[derive(Debug, Clone, Copy)]
pub struct MonotonicClock(Instant);

impl MonotonicClock {
    /// Creates a clock that starts at zero now.
    #[expect(
        clippy::disallowed_methods,
        reason = "this is the only place in the crate that reads the system clock"
    )]
    pub fn new() -> Self {
        Self(Instant::now())
    }

    /// Returns the time since the clock was created. It may pause while the machine is suspended.
    pub fn now(&self) -> Duration {
        self.0.elapsed()
    }
}

impl Default for MonotonicClock {
    fn default() -> Self {
        Self::new()
    }
}

/// The status of the Raft group, as seen by one member.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct GroupStatus {
    /// Role, term and log positions of the reporting member.
    pub status: StoreStatus,
    /// The current members of the group.
    pub membership: Arc<Membership>,
    /// Replication progress of the other members. Empty unless the reporting member is the leader.
    pub progress: Vec<MemberProgress>,
    /// Index of the first entry that is still in the reporting member's log.
    pub log_first: LogIndex,
    /// Index of the last entry in the reporting member's log.
    pub log_last: LogIndex,
    /// Approximate size of the reporting member's log, in bytes.
    pub log_bytes: u64,
}

/// The hash of one member's state at a given Raft log entry. All members record a hash at the same
/// entry, and comparing the hashes detects diverged replicas.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct StateCheckpoint {
    /// Index of the log entry at which the hash was recorded.
    pub index: LogIndex,
    /// The hash of the member's whole replicated state at the checkpoint, as returned by
    /// [`StateMachine::hash`].
    pub hash: u128,
}

/// Configures and starts a Raft member.
#[derive(Debug)]
pub struct ConsensusBuilder<S: StateMachine> {
    config: CheckedMetaConfig,
    identity: MemberIdentity,
    log: Arc<dyn KvEngine>,
    machine: S,
    seed: u64,
    initial_members: Membership,
    transport: Arc<dyn RaftTransport>,
}

impl<S: StateMachine> ConsensusBuilder<S> {
    /// Creates a builder for a single-member group with the given log engine and state machine.
    ///
    /// `seed` determines the election timeouts and distinguishes this process's proposals from
    /// those of every other run, so it must be random outside tests.
    pub fn new(
        config: CheckedMetaConfig,
        identity: MemberIdentity,
        log: Arc<dyn KvEngine>,
        machine: S,
        seed: u64,
    ) -> Self {
        Self {
            config,
            initial_members: Membership::with_voters([(identity.member, MemberInfo::default())]),
            identity,
            log,
            machine,
            seed,
            transport: Arc::new(NullTransport),
        }
    }

    /// Sets the initial members for bootstrapping a new group. Every initial member must be given
    /// the same list, and a member that joins an existing group must be given an empty list. The
    /// list is ignored if the log already exists.
    pub fn initial_members(
        mut self,
        members: impl IntoIterator<Item = (NodeId, MemberInfo)>,
    ) -> Self {
        self.initial_members = Membership::with_voters(members);
        self
    }

    /// Sets the transport that sends messages to the other members.
    pub fn transport(mut self, transport: Arc<dyn RaftTransport>) -> Self {
        self.transport = transport;
        self
    }

    /// Opens or creates the Raft log and starts the consensus thread. Blocks on disk I/O.
    ///
    /// Snapshots are created and staged in `snapshot_dir`. It is emptied first, since it can only
    /// hold incomplete or obsolete snapshots.
    ///
    /// # Errors
    /// Fails if the log is unreadable, belongs to another member or does not match the state, or if
    /// the snapshot directory or the thread cannot be created.
    pub fn start(self, snapshot_dir: &Path) -> Result<Consensus<S>, FatalError> {
        let config = &self.config;
        let log = Arc::clone(&self.log);
        let machine = &self.machine;
        let identity = self.identity;
        let peer = Peer::open(
            config,
            identity,
            &self.initial_members,
            log,
            machine,
            self.seed,
        )?;
        let dir = snapshot_dir.to_owned();
        reset_dir(&dir)?;
        let machine = Arc::new(RwLock::new(self.machine));
        let peer_capacity = config.tuning.max_inflight.saturating_mul(PEER_QUEUE_FACTOR);
        let inbox = Arc::new(Inbox::new(peer_capacity, config.tuning.queue));
        let deps = MemberDeps {
            transport: self.transport,
            preparer: Box::new(ThreadedPreparer {
                machine: Arc::clone(&machine),
                inbox: Arc::clone(&inbox),
                sync_result: Arc::default(),
            }),
            snapshot_dir: dir.clone(),
            run: self.seed,
        };
        let member = Member::new(config, peer, Arc::clone(&machine), deps);
        let shared = Arc::new(Shared::new(member.status(), member.members()));
        let actor = Actor {
            member,
            machine: Arc::clone(&machine),
            inbox: Arc::clone(&inbox),
            shared: Arc::clone(&shared),
            clock: MonotonicClock::new(),
            tick: config.tuning.tick,
            uptime: actor::Uptime::default(),
        };
        let thread = actor.spawn()?;
        Ok(Consensus {
            identity: self.identity,
            config: self.config,
            inbox,
            machine,
            shared,
            dir,
            thread: Mutex::new(Some(thread)),
        })
    }
}

/// Creates an empty directory at `dir`, deleting any existing contents.
fn reset_dir(dir: &Path) -> Result<(), FatalError> {
    let failed = |source| FatalError::Snapshots {
        path: dir.to_owned(),
        source,
    };
    match std::fs::remove_dir_all(dir) {
        Err(error) if error.kind() != std::io::ErrorKind::NotFound => return Err(failed(error)),
        _ => {}
    }
    std::fs::create_dir_all(dir).map_err(failed)
}

type SyncResult = Option<Result<(), StateMachineError>>;

/// Flushes or syncs the state machine's data to disk on a new background thread for each request,
/// so that the consensus thread does not block.
#[derive(derive_more::Debug)]
#[debug("ThreadedPreparer {{ .. }}")]
struct ThreadedPreparer<S: StateMachine> {
    machine: Arc<RwLock<S>>,
    inbox: Arc<Inbox<Input<S::Outcome>>>,
    sync_result: Arc<Mutex<SyncResult>>,
}

impl<S: StateMachine> ThreadedPreparer<S> {
    fn spawn(name: &str, work: impl FnOnce() + Send + 'static) -> Result<(), StateMachineError> {
        let thread = std::thread::Builder::new().name(name.to_owned());
        thread
            .spawn(work)
            .map(drop)
            .map_err(StateMachineError::Thread)
    }
}

impl<S: StateMachine> SnapshotPreparer for ThreadedPreparer<S> {
    fn start_flush(&self) -> Result<(), StateMachineError> {
        let flush_job = self.machine.read().flush_job();
        let inbox = Arc::clone(&self.inbox);
        Self::spawn("snapshot", move || {
            inbox.force_push(Input::Flushed(flush_job()))
        })
    }

    fn start_sync(&self) -> Result<(), StateMachineError> {
        let sync_job = self.machine.read().sync_job();
        let inbox = Arc::clone(&self.inbox);
        let sync_result = Arc::clone(&self.sync_result);
        Self::spawn("sync", move || {
            let result = sync_job();
            *sync_result.lock() = Some(result);
            inbox.wake();
        })
    }

    fn take_sync_result(&self) -> SyncResult {
        self.sync_result.lock().take()
    }
}

/// A handle to a running Raft member. Dropping it stops the consensus thread without waiting; use
/// [`Consensus::close`] to wait.
#[derive(Debug)]
pub struct Consensus<S: StateMachine> {
    identity: MemberIdentity,
    config: CheckedMetaConfig,
    inbox: Arc<Inbox<Input<S::Outcome>>>,
    machine: Arc<RwLock<S>>,
    shared: Arc<Shared>,
    dir: PathBuf,
    thread: Mutex<Option<JoinHandle<()>>>,
}

impl<S: StateMachine> Consensus<S> {
    /// Returns this member's identity.
    pub fn identity(&self) -> MemberIdentity {
        self.identity
    }

    /// Delivers a Raft message received from another member. The message is dropped if it is
    /// misaddressed or stale, or if the queue is full.
    pub fn step(&self, envelope: Envelope) {
        let ours = envelope.to == self.identity.member
            && envelope.from.cluster == self.identity.cluster
            && envelope.from.incarnation == self.identity.incarnation;
        if !ours {
            tracing::warn!(
                ?envelope,
                "dropped a Raft message addressed to another member, cluster or incarnation"
            );
            return;
        }
        // The message is lost if the queue is full. Raft tolerates that.
        let _ = self
            .inbox
            .try_push(Lane::Members, Input::Step(envelope.bytes));
    }

    /// Reports that a message could not be delivered to `member`.
    pub fn report_unreachable(&self, member: NodeId) {
        let _ = self
            .inbox
            .try_push(Lane::Members, Input::Unreachable(member));
    }

    /// Stops this member because another member reported that it was removed from the group.
    pub fn report_removed(&self) {
        let _ = self.inbox.try_push(Lane::Members, Input::Removed);
    }

    /// Returns the directory in which snapshots are created. Incoming snapshots must be staged here
    /// too, so that a rename can move them into the state engine.
    pub fn snapshot_dir(&self) -> &Path {
        &self.dir
    }

    /// Delivers a snapshot received from another member: its Raft message and the `staged`
    /// directory, which must be complete, verified and synced. This member takes ownership of the
    /// directory.
    pub async fn receive_snapshot(&self, envelope: Envelope, staged: PathBuf) {
        let dir = SnapshotDir::new(staged);
        if envelope.from.cluster == self.identity.cluster && envelope.to == self.identity.member {
            self.inbox
                .force_push(Input::SnapshotReceived(envelope.bytes, dir));
        }
    }

    /// Reports whether a snapshot sent to member `to` arrived. Raft does not retry the snapshot
    /// until this is called.
    pub async fn snapshot_sent(&self, to: NodeId, arrived: bool) {
        self.inbox.force_push(Input::SnapshotSent(to, arrived));
    }

    /// Returns the group's membership as last applied on this member.
    pub fn membership(&self) -> Arc<Membership> {
        Arc::clone(&self.shared.members.borrow())
    }

    /// Returns a receiver that is notified of every membership change.
    pub fn watch_membership(&self) -> watch::Receiver<Arc<Membership>> {
        self.shared.members.subscribe()
    }

    /// Returns the status of the Raft group as this member sees it.
    pub async fn group_status(&self) -> Result<GroupStatus, StoreError> {
        self.send_request(ReadOptions::DEADLINE, Input::Group).await
    }

    /// Proposes a membership change and returns the new membership once the change is applied on
    /// this member and any joint configuration has been left. Dropping the future does not cancel
    /// the change.
    ///
    /// # Errors
    /// Fails if this member is not the leader or loses leadership, if the change is rejected, or if
    /// `deadline` passes.
    pub async fn change_membership(
        &self,
        change: MembershipChange,
        deadline: Duration,
    ) -> Result<Arc<Membership>, StoreError> {
        self.send_request(deadline, |reply| Input::MembershipChange(change, reply))
            .await
    }

    /// Transfers leadership to the voter `to`, or to the most up-to-date voter if `to` is `None`.
    /// Returns the new leader.
    ///
    /// # Errors
    /// Fails if this member is not the leader, if there is no suitable voter, or if the voter does
    /// not take over in time.
    pub async fn transfer_leadership(
        &self,
        to: Option<NodeId>,
        deadline: Duration,
    ) -> Result<NodeId, StoreError> {
        self.send_request(deadline, |reply| Input::Transfer(to, reply))
            .await
    }

    /// Creates a snapshot on this member, compacts the log up to it, and returns its position.
    pub async fn snapshot(&self, deadline: Duration) -> Result<LogPosition, StoreError> {
        self.send_request(deadline, Input::Snapshot).await
    }

    /// Creates a point-in-time copy of this member's state, which can be inspected while the member
    /// keeps running. Dropping the future leaves no files behind.
    pub async fn copy(&self, deadline: Duration) -> Result<StateCopy, StoreError> {
        self.send_request(deadline, Input::Copy).await
    }

    /// Creates a state checkpoint: every member records its state hash at a new log entry that
    /// follows all earlier proposals. Returns this member's checkpoint. Dropping the future does
    /// not cancel the checkpoint, which is harmless.
    ///
    /// # Errors
    /// Fails if this member is not the leader or loses leadership, or if `deadline` passes.
    pub async fn create_checkpoint(
        &self,
        deadline: Duration,
    ) -> Result<StateCheckpoint, StoreError> {
        self.send_request(deadline, Input::CreateCheckpoint).await
    }

    /// Waits until the entry at `index` is applied, then returns the state checkpoint that this
    /// member recorded there.
    ///
    /// # Errors
    /// Fails if `deadline` passes or there is no checkpoint at `index`. Only the most recent
    /// checkpoints are retained.
    pub async fn checkpoint_at(
        &self,
        index: LogIndex,
        deadline: Duration,
    ) -> Result<StateCheckpoint, StoreError> {
        self.send_request(deadline, |reply| Input::CheckpointAt(index, reply))
            .await
    }

    async fn send_request<T>(
        &self,
        deadline: Duration,
        input: impl FnOnce(ReplySender<T>) -> Input<S::Outcome>,
    ) -> Result<T, StoreError> {
        let (reply, response) = oneshot::channel();
        let pushed = self.inbox.try_push(Lane::Clients, input(reply));
        pushed.map_err(|error| match error {
            PushError::Full(_) => StoreError::Busy {
                waiting: self.config.tuning.queue,
            },
            PushError::Closed => self.exit_error(),
        })?;
        match tokio::time::timeout(deadline, response).await {
            Ok(Ok(result)) => result,
            Ok(Err(_)) => Err(self.exit_error()),
            Err(_) => Err(StoreError::DeadlinePassed { deadline }),
        }
    }

    /// Calls `read` with the local state machine while no log entries are being applied, and
    /// returns its result. The state may be stale. Waiting for the lock or for the disk blocks the
    /// calling task, but not the other tasks of a multi-threaded runtime.
    pub fn with_state<R>(&self, read: impl FnOnce(&S) -> R) -> R {
        match self.machine.try_read_for(MAX_INLINE_LOCK_WAIT) {
            Some(machine) => read(&machine),
            None => blocking::run(|| read(&self.machine.read())),
        }
    }

    /// Waits for the consensus thread to exit. If this returns an error, the process must exit too,
    /// because this member can no longer uphold its Raft guarantees.
    pub async fn wait_for_exit(&self) -> Result<(), Arc<FatalError>> {
        let mut exit = self.shared.exit_status.subscribe();
        let end = exit.wait_for(Option::is_some).await;
        match end.as_deref() {
            Ok(Some(actor::ExitStatus::Failed(error))) => Err(Arc::clone(error)),
            Ok(Some(actor::ExitStatus::Stopped) | None) | Err(_) => Ok(()),
        }
    }

    /// Stops the consensus thread and waits for it to exit. All pending requests fail, and all
    /// applied entries are durable afterward. Can be called more than once.
    pub async fn close(&self) -> Result<(), Arc<FatalError>> {
        self.stop();
        let result = self.wait_for_exit().await;
        let thread = self.thread.lock().take();
        if let Some(thread) = thread {
            // The thread has finished its work, and `wait_for_exit` has already reported any panic.
            let _ = thread.join();
        }
        result
    }

    fn stop(&self) {
        self.shared.stopping.store(true, Ordering::Release);
        self.inbox.wake();
    }

    /// Fails with `WrongCluster` if `context` names another cluster or incarnation.
    pub fn check_cluster(&self, context: &RequestContext) -> Result<(), StoreError> {
        let MemberIdentity {
            cluster,
            incarnation,
            ..
        } = self.identity;
        let unknown = context.cluster == ClusterId::default();
        if unknown || (context.cluster, context.incarnation) == (cluster, incarnation) {
            return Ok(());
        }
        Err(StoreError::WrongCluster {
            cluster,
            incarnation,
        })
    }

    /// Rejects a command that would grow the state if this member is the leader and its disk is
    /// nearly full. It does not consider the disks of the other members.
    async fn check_free_space(
        &self,
        context: &RequestContext,
        command: &S::Command,
    ) -> Result<(), StoreError> {
        let reserve = self.config.reserve.get();
        let free_space = self.shared.free_space.load(Ordering::Acquire);
        if free_space >= reserve || self.status().role != RaftRole::Leader {
            return Ok(());
        }
        // Catch up first, so that requests accepted by an earlier leader are recognized as retries.
        self.wait_until_readable(ReadOptions::default()).await?;
        let needed = match self.with_state(|state| state.growth(context, command)) {
            Growth::None => return Ok(()),
            Growth::Needed => reserve / 2,
            Growth::New => reserve,
        };
        if free_space < needed {
            Err(StoreError::NoSpace {
                left: ByteSize(free_space),
            })
        } else {
            Ok(())
        }
    }

    fn exit_error(&self) -> StoreError {
        let exit = self.shared.exit_status.borrow();
        exit.as_ref()
            .map_or(StoreError::Stopped, actor::ExitStatus::as_error)
    }

    /// Waits until the local state satisfies the read consistency in `options`. Cancel safe.
    pub async fn wait_until_readable(&self, options: ReadOptions) -> Result<(), StoreError> {
        if let Some(end) = self.shared.exit_status.borrow().as_ref() {
            return Err(end.as_error());
        }
        let fresh = match options.consistency {
            Consistency::Stale => true,
            Consistency::AtLeast(index) => {
                index.get() <= self.shared.applied.load(Ordering::Acquire)
            }
            Consistency::Linearizable => self.shared.is_up_to_date.load(Ordering::Acquire),
        };
        if fresh {
            return Ok(());
        }
        let wait = |ready| match options.consistency {
            Consistency::AtLeast(index) => Input::ReadAt(index, ready),
            Consistency::Stale | Consistency::Linearizable => Input::Read(ready),
        };
        self.send_request(options.deadline, wait).await
    }
}

impl<S: StateMachine> Drop for Consensus<S> {
    fn drop(&mut self) {
        self.stop();
    }
}

#[async_trait]
impl<S: StateMachine> MetadataStore<S> for Consensus<S> {
    async fn propose(
        &self,
        context: RequestContext,
        command: S::Command,
    ) -> Result<Proposed<S::Outcome>, StoreError> {
        self.check_cluster(&context)?;
        let payload = S::encode(&context, &command);
        let limit = usize::try_from(self.config.tuning.max_command.get()).unwrap_or(usize::MAX);
        if payload.len() > limit {
            let size = payload.len();
            return Err(StoreError::TooLarge { size, limit });
        }
        self.check_free_space(&context, &command).await?;
        let deadline = match context.deadline {
            Duration::ZERO => ReadOptions::DEADLINE,
            given => given,
        };
        self.send_request(deadline, |reply| Input::Propose(payload, reply))
            .await
    }

    async fn query(&self, query: S::Query, options: ReadOptions) -> Result<S::Answer, StoreError> {
        self.wait_until_readable(options).await?;
        let response = self.with_state(|state| state.query(query));
        response.map_err(|error| StoreError::Query(Arc::new(error)))
    }

    fn status(&self) -> StoreStatus {
        self.shared.status()
    }

    fn watch(&self) -> watch::Receiver<StoreStatus> {
        self.shared.status.subscribe()
    }
}

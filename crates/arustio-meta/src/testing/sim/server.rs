//! A simulated server: two disks that can lose unsynced writes, its own clock and, while it is
//! running, a Raft member with the requests waiting on it.

use std::collections::VecDeque;
use std::path::PathBuf;
use std::sync::Arc;
use std::sync::atomic::{AtomicUsize, Ordering};
use std::time::Duration;

use arustio_types::NodeId;
use arustio_types::meta::command::Principal;
use arustio_types::meta::{Outcome, Query};
use parking_lot::{Mutex, RwLock};
use rand::RngExt as _;
use rand::rngs::StdRng;
use tokio::sync::oneshot;

use super::lease_clock::LeaseTime;
use super::lease_server::LeaseServer;
use super::observed::{Observations, ObservedNamespace};
use super::reference::{identity, open};
use crate::config::CheckedMetaConfig;
use crate::consensus::test_access::{
    InlinePreparer, Input, Member, MemberDeps, Peer, SnapshotPreparer,
};
use crate::consensus::{Envelope, Membership, OutgoingSnapshot, RaftTransport};
use crate::engine::memory::MemFiles;
use crate::engine::{EngineKind, KvEngine, MemEngine};
use crate::error::{FatalError, StoreError};
use crate::leader::PendingProposal;
use crate::state_machine::{StateMachine as _, StateMachineError};
use crate::store::Proposed;
use crate::testing::Mutation;
use crate::testing::faulty::{FaultPlan, FaultyEngine};

/// A Raft transport that buffers outgoing messages and snapshots until the simulation collects
/// them.
#[derive(Debug, Default)]
pub(super) struct BufferedTransport {
    pub(super) messages: Mutex<Vec<Envelope>>,
    pub(super) snapshots: Mutex<Vec<OutgoingSnapshot>>,
}

impl RaftTransport for BufferedTransport {
    fn send(&self, envelope: Envelope) {
        self.messages.lock().push(envelope);
    }

    fn send_snapshot(&self, snapshot: OutgoingSnapshot) {
        self.snapshots.lock().push(snapshot);
    }

    fn members(&self, _: &Membership) {}
}

/// A snapshot preparer that only counts flush requests. The simulation completes them later.
#[derive(Debug, Clone)]
pub(super) struct DeferredPreparer {
    flush_requests: Arc<AtomicUsize>,
    disk: Arc<InlinePreparer<ObservedNamespace>>,
}

impl DeferredPreparer {
    fn new(machine: &Arc<RwLock<ObservedNamespace>>) -> Self {
        Self {
            flush_requests: Arc::default(),
            disk: Arc::new(InlinePreparer::new(machine)),
        }
    }

    pub(super) fn take_flush_requests(&self) -> usize {
        self.flush_requests.swap(0, Ordering::Relaxed)
    }
}

impl SnapshotPreparer for DeferredPreparer {
    fn start_flush(&self) -> Result<(), StateMachineError> {
        self.flush_requests.fetch_add(1, Ordering::Relaxed);
        Ok(())
    }

    fn start_sync(&self) -> Result<(), StateMachineError> {
        self.disk.start_sync()
    }

    fn take_sync_result(&self) -> Option<Result<(), StateMachineError>> {
        self.disk.take_sync_result()
    }
}

/// A server's clock, which has an arbitrary offset and can run fast or slow.
#[derive(Debug, Clone, Copy)]
pub(super) struct Clock {
    since: Duration,
    reading: Duration,
    rate: f64,
}

impl Clock {
    pub(super) fn new(reading: Duration, rate: f64) -> Self {
        Self {
            since: Duration::ZERO,
            reading,
            rate,
        }
    }

    pub(super) fn read(&self, now: Duration) -> Duration {
        self.reading + now.saturating_sub(self.since).mul_f64(self.rate)
    }

    /// Advances the clock by `jump` and makes it run at `rate` from `now` on.
    pub(super) fn change(&mut self, now: Duration, jump: Duration, rate: f64) {
        *self = Self {
            since: now,
            reading: self.read(now) + jump,
            rate,
        };
    }

    pub(super) fn tick_interval(&self, tick: Duration) -> Duration {
        tick.div_f64(self.rate.max(0.2))
    }
}

/// The recipient of a response: a task index and the sequence number of its request.
pub(super) type Requester = (usize, u64);

type ReplyReceiver<T> = oneshot::Receiver<Result<T, StoreError>>;

/// The volatile state of a server, which exists from its start until it crashes.
#[derive(Debug)]
pub(super) struct Process {
    pub(super) member: Member<ObservedNamespace>,
    pub(super) machine: Arc<RwLock<ObservedNamespace>>,
    pub(super) faults: Arc<FaultPlan>,
    pub(super) preparer: DeferredPreparer,
    pub(super) inbox: VecDeque<Input<Outcome>>,
    pub(super) writers: Vec<(
        Requester,
        Option<PendingProposal>,
        ReplyReceiver<Proposed<Outcome>>,
    )>,
    pub(super) readers: Vec<(Requester, Principal, Query, ReplyReceiver<()>)>,
    /// The leases and sync times, in a run with caching clients.
    pub(super) lease_server: Option<LeaseServer>,
    /// Whether an event is already scheduled in which the server processes its pending Raft work.
    pub(super) round_scheduled: bool,
}

#[derive(Debug)]
pub(super) struct Server {
    pub(super) id: NodeId,
    log: Arc<MemEngine>,
    state: Arc<MemEngine>,
    initial_members: Membership,
    pub(super) process: Option<Process>,
    /// Number of times the server has started. Events from an earlier start are ignored.
    pub(super) boot_count: u64,
    pub(super) clock: Clock,
    pub(super) stalled_until: Duration,
    /// Until this time, the Raft clock stands still, so a leader does not notice that it is deposed.
    pub(super) paused_until: Duration,
    /// The last Raft messages that the server has received.
    pub(super) received: VecDeque<Envelope>,
    /// Whether the server has stopped because it was removed from the group.
    pub(super) removed: bool,
}

/// Configuration and resources shared by all simulated servers.
#[derive(Debug)]
pub(super) struct ServerEnv {
    pub(super) config: CheckedMetaConfig,
    pub(super) transport: Arc<BufferedTransport>,
    pub(super) observations: Observations,
    pub(super) files: Arc<MemFiles>,
    pub(super) mutation: Option<Mutation>,
    /// The time base of the leases, in a run with caching clients.
    pub(super) lease_time: Option<LeaseTime>,
}

impl Server {
    pub(super) fn new(id: u64, initial_members: Membership, env: &ServerEnv, clock: Clock) -> Self {
        let engine = |kind| {
            let engine = MemEngine::crashing(kind).with_files(Arc::clone(&env.files));
            Arc::new(engine)
        };
        Self {
            id: NodeId::new(id),
            log: engine(EngineKind::Log),
            state: engine(EngineKind::State),
            initial_members,
            process: None,
            boot_count: 0,
            clock,
            stalled_until: Duration::ZERO,
            paused_until: Duration::ZERO,
            received: VecDeque::new(),
            removed: false,
        }
    }

    /// Returns the server's snapshot directory. It exists only in the in-memory file store, not on
    /// disk.
    pub(super) fn snapshot_dir(&self) -> PathBuf {
        PathBuf::from(format!("simulated-disk/{}/{}", self.id, self.boot_count))
    }

    /// Starts the server from the contents of its disks.
    pub(super) fn boot(
        &mut self,
        env: &ServerEnv,
        faults: FaultPlan,
        seed: u64,
    ) -> Result<(), FatalError> {
        self.boot_count += 1;
        let faults = Arc::new(faults);
        let faulty = |engine: &Arc<MemEngine>| -> Arc<dyn KvEngine> {
            Arc::new(FaultyEngine::new(Arc::clone(engine), Arc::clone(&faults)))
        };
        let mut namespace = open(faulty(&self.state), env.mutation)?;
        let lease_time = env.lease_time.as_ref();
        let lease_server = lease_time.map(|time| LeaseServer::new(time, seed, env.mutation));
        if let Some(lease_server) = &lease_server {
            namespace = namespace.with_leases(lease_server.leader.leases());
        }
        let observed = ObservedNamespace::new(namespace, self.id, Arc::clone(&env.observations));
        let member_identity = identity(self.id.get());
        let log = faulty(&self.log);
        let peer = Peer::open(
            &env.config,
            member_identity,
            &self.initial_members,
            log,
            &observed,
            seed,
        )?;
        let machine = Arc::new(RwLock::new(observed));
        let preparer = DeferredPreparer::new(&machine);
        let deps = MemberDeps {
            transport: Arc::clone(&env.transport) as Arc<dyn RaftTransport>,
            preparer: Box::new(preparer.clone()),
            snapshot_dir: self.snapshot_dir(),
            run: seed,
        };
        let member = Member::new(&env.config, peer, Arc::clone(&machine), deps);
        let mut member = member.with_mutation(env.mutation);
        member.start()?;
        self.process = Some(Process {
            member,
            machine,
            faults,
            preparer,
            inbox: VecDeque::new(),
            writers: Vec::new(),
            readers: Vec::new(),
            lease_server,
            round_scheduled: false,
        });
        Ok(())
    }

    /// Simulates a power failure. A random prefix of each disk's unsynced writes survives.
    pub(super) fn crash(&mut self, rng: &mut StdRng) {
        self.process = None;
        let mut crash_engine = |engine: &MemEngine| {
            let surviving = match rng.random_range(0..4) {
                0 => 0,
                1 => engine.unsynced(),
                _ => rng.random_range(0..=engine.unsynced()),
            };
            Arc::new(engine.after_crash(surviving))
        };
        self.log = crash_engine(&self.log);
        self.state = crash_engine(&self.state);
    }

    pub(super) fn applied(&self) -> Option<u64> {
        let process = self.process.as_ref()?;
        let applied = process.machine.read().applied();
        Some(applied.position.index.get())
    }
}

//! A three-member group that tests step tick by tick, over a network that can partition members.
//! For a network that drops, duplicates and reorders messages, see [`crate::testing::sim`].

use std::sync::Arc;
use std::time::Duration;

use arustio_types::NodeId;
use parking_lot::{Mutex, RwLock};
use rand::rngs::StdRng;
use rand::{RngExt as _, SeedableRng as _};
use tokio::sync::oneshot;

use super::{ProposalReceiver, identity, open, propose};
use crate::config::{CheckedMetaConfig, MetaConfig};
use crate::consensus::member::{Input, Member};
use crate::consensus::replay::apply_whole_log;
use crate::consensus::transport::{Envelope, RaftTransport};
use crate::consensus::{Membership, OutgoingSnapshot, SnapshotDir};
use crate::engine::{EngineKind, MemEngine};
use crate::error::{FatalError, StoreError};
use crate::state_machine::StateMachine as _;
use crate::store::RaftRole;
use crate::testing::register::Register;

#[derive(Debug, Default)]
pub(super) struct TestTransport {
    messages: Mutex<Vec<Envelope>>,
    snapshots: Mutex<Vec<OutgoingSnapshot>>,
}

impl RaftTransport for TestTransport {
    fn send(&self, envelope: Envelope) {
        self.messages.lock().push(envelope);
    }

    fn send_snapshot(&self, snapshot: OutgoingSnapshot) {
        self.snapshots.lock().push(snapshot);
    }

    fn members(&self, _: &Membership) {}
}

pub(super) struct Node {
    log: Arc<MemEngine>,
    state: Arc<MemEngine>,
    pub(super) member: Member<Register>,
    pub(super) machine: Arc<RwLock<Register>>,
}

pub(super) struct World {
    transport: Arc<TestTransport>,
    pub(super) nodes: Vec<Node>,
    /// Indexes of nodes that can neither send nor receive messages.
    pub(super) partitioned: Vec<usize>,
    /// Indexes of nodes that stopped because they were removed or diverged from the leader.
    pub(super) stopped: Vec<usize>,
    /// Whether snapshots stay in flight instead of being delivered.
    pub(super) hold_snapshots: bool,
    /// Number of snapshots delivered so far.
    pub(super) snapshots_delivered: u32,
    pub(super) config: CheckedMetaConfig,
    dir: tempfile::TempDir,
    staged: u64,
    rng: StdRng,
    pub(super) now: Duration,
}

impl World {
    pub(super) fn new(seed: u64) -> Self {
        Self::with(seed, MetaConfig::default())
    }

    pub(super) fn with(seed: u64, config: MetaConfig) -> Self {
        let mut world = Self {
            transport: Arc::new(TestTransport::default()),
            nodes: Vec::new(),
            partitioned: Vec::new(),
            stopped: Vec::new(),
            hold_snapshots: false,
            snapshots_delivered: 0,
            config: config.validate().unwrap(),
            dir: tempfile::tempdir().unwrap(),
            staged: 0,
            rng: StdRng::seed_from_u64(seed),
            now: Duration::ZERO,
        };
        for _ in 0..3 {
            world.add(&[1, 2, 3]);
        }
        world
    }

    /// Adds a node with empty engines and returns its member ID. If `initial_members` is empty, the
    /// node joins the existing group.
    pub(super) fn add(&mut self, initial_members: &[u64]) -> u64 {
        let id = self.nodes.len() as u64 + 1;
        let log = Arc::new(MemEngine::crashing(EngineKind::Log));
        let state = Arc::new(MemEngine::crashing(EngineKind::State));
        let node = self.boot(id, initial_members, log, state);
        self.nodes.push(node);
        id
    }

    fn boot(
        &mut self,
        id: u64,
        initial_members: &[u64],
        log: Arc<MemEngine>,
        state: Arc<MemEngine>,
    ) -> Node {
        let seed = self.rng.random();
        let transport = Arc::clone(&self.transport) as Arc<dyn RaftTransport>;
        let held_log = Arc::clone(&log);
        let held_state = Arc::clone(&state);
        let dir = self.dir.path().join(format!("{id}-{seed:x}"));
        std::fs::create_dir(&dir).unwrap();
        let config = self.config.clone();
        let opened = open(
            id,
            initial_members,
            &config,
            held_log,
            held_state,
            transport,
            dir,
            seed,
        );
        let (member, machine) = opened.unwrap();
        Node {
            log,
            state,
            member,
            machine,
        }
    }

    /// Simulates a power loss on one node and restarts it. Some of its unsynced writes may survive.
    pub(super) fn crash(&mut self, index: usize) {
        let node = &self.nodes[index];
        let log = node.log.unsynced();
        let state = node.state.unsynced();
        let log = node.log.after_crash(self.rng.random_range(0..=log));
        let state = node.state.after_crash(self.rng.random_range(0..=state));
        let id = index as u64 + 1;
        self.nodes[index] = self.boot(id, &[1, 2, 3], Arc::new(log), Arc::new(state));
    }

    /// Advances every node by one tick and delivers the messages in flight.
    pub(super) fn tick(&mut self) {
        self.now += Duration::from_millis(50);
        for index in 0..self.nodes.len() {
            self.nodes[index].member.tick();
            self.send_input(index, Input::Flushed(Ok(())));
        }
        for _ in 0..4 {
            self.deliver();
            self.deliver_snapshots();
        }
    }

    /// Passes an input to a node and runs it. A node that stops because it was removed or diverged
    /// is partitioned from then on.
    fn send_input(&mut self, index: usize, input: Input<u64>) {
        if self.stopped.contains(&index) {
            return;
        }
        let member = &mut self.nodes[index].member;
        member.handle(input);
        match member.run(self.now) {
            Err(FatalError::Removed { .. } | FatalError::Diverged { .. }) => {
                self.stopped.push(index);
                self.partitioned.push(index);
            }
            result => result.unwrap(),
        }
    }

    /// Returns whether a snapshot is waiting to be delivered.
    pub(super) fn has_snapshot_in_flight(&self) -> bool {
        !self.transport.snapshots.lock().is_empty()
    }

    pub(super) fn ticks(&mut self, count: usize) {
        (0..count).for_each(|_| self.tick());
    }

    fn is_deliverable(&self, envelope: &Envelope) -> bool {
        let index = |id: NodeId| id.get() as usize - 1;
        let ends = [index(envelope.from.member), index(envelope.to)];
        ends.iter()
            .all(|end| *end < self.nodes.len() && !self.partitioned.contains(end))
    }

    /// Delivers snapshots as a real transport does: copies the directory, passes the message, then
    /// reports to the sender.
    fn deliver_snapshots(&mut self) {
        if self.hold_snapshots {
            return;
        }
        while self.has_snapshot_in_flight() {
            self.deliver_oldest_snapshot();
        }
    }

    /// Delivers the snapshot that has been in flight the longest.
    pub(super) fn deliver_oldest_snapshot(&mut self) {
        let snapshot = self.transport.snapshots.lock().remove(0);
        let from = snapshot.envelope.from.member.get() as usize - 1;
        let to = snapshot.envelope.to;
        let arrives = self.is_deliverable(&snapshot.envelope);
        if arrives {
            self.snapshots_delivered += 1;
            let dir = self.stage(snapshot.dir.path());
            let bytes = snapshot.envelope.bytes;
            let received = Input::SnapshotReceived(bytes, dir);
            self.send_input(to.get() as usize - 1, received);
        }
        self.send_input(from, Input::SnapshotSent(to, arrives));
    }

    fn stage(&mut self, source: &std::path::Path) -> SnapshotDir {
        self.staged += 1;
        let staged = self.dir.path().join(format!("staged-{}", self.staged));
        std::fs::create_dir(&staged).unwrap();
        for file in std::fs::read_dir(source).unwrap() {
            let file = file.unwrap();
            std::fs::copy(file.path(), staged.join(file.file_name())).unwrap();
        }
        SnapshotDir::new(staged)
    }

    fn deliver(&mut self) {
        let messages = std::mem::take(&mut *self.transport.messages.lock());
        for envelope in messages {
            if self.is_deliverable(&envelope) {
                let index = envelope.to.get() as usize - 1;
                self.send_input(index, Input::Step(envelope.bytes));
            }
        }
    }

    pub(super) fn leader(&self) -> Option<usize> {
        let is_leader = |node: &Node| node.member.status().role == RaftRole::Leader;
        let term = |index: &usize| self.nodes[*index].member.status().term;
        (0..self.nodes.len())
            .filter(|index| !self.partitioned.contains(index))
            .filter(|index| is_leader(&self.nodes[*index]))
            .max_by_key(term)
    }

    pub(super) fn await_leader(&mut self) -> usize {
        for _ in 0..400 {
            if let Some(leader) = self.leader() {
                return leader;
            }
            self.tick();
        }
        panic!("no leader was elected within 20 seconds");
    }

    pub(super) fn lists(&self) -> Vec<Vec<u64>> {
        let list = |node: &Node| node.machine.read().query(0).unwrap();
        self.nodes.iter().map(list).collect()
    }
}

pub(super) fn try_outcome(receiver: &mut ProposalReceiver) -> Option<u64> {
    receiver
        .try_recv()
        .ok()?
        .ok()
        .map(|proposed| proposed.outcome)
}

#[test]
fn three_members_elect_a_leader_and_replicate() {
    let mut world = World::new(1);
    let leader = world.await_leader();
    let mut responses: Vec<_> = (1..=5)
        .map(|sequence| propose(&mut world.nodes[leader].member, 1, sequence))
        .collect();
    for _ in 0..6 {
        world.tick();
    }
    let outcomes: Vec<_> = responses.iter_mut().filter_map(try_outcome).collect();
    assert_eq!(outcomes, [1, 2, 3, 4, 5]);
    assert!(world.lists().iter().all(|list| *list == [1, 2, 3, 4, 5]));
}

#[test]
fn a_replay_applies_acknowledged_entries_that_a_follower_has_not_seen_committed() {
    let mut world = World::new(1);
    let leader = world.await_leader();
    let follower = (leader + 1) % 3;
    world.ticks(20);
    let mut response = propose(&mut world.nodes[leader].member, 1, 1);
    world.nodes[leader].member.run(world.now).unwrap();
    // Deliver the entry and its acknowledgments, but not the new commit index.
    world.deliver();
    world.deliver();
    assert_eq!(try_outcome(&mut response), Some(1));
    assert!(world.lists()[follower].is_empty());

    // A power loss can also drop every entry that the follower has applied.
    let node = &world.nodes[follower];
    let log = Arc::new(node.log.after_crash(0));
    let mut machine = Register::open(Arc::new(node.state.after_crash(0))).unwrap();
    let end = apply_whole_log(log, identity(follower as u64 + 1), &mut machine).unwrap();
    assert_eq!(machine.query(0).unwrap(), [1]);
    assert_eq!(end.members.voters.len(), 3);
    assert!(end.last_command.is_some());
}

#[test]
fn follower_rejects_proposals_and_serves_reads() {
    let mut world = World::new(2);
    let leader = world.await_leader();
    let follower = (leader + 1) % 3;
    for _ in 0..4 {
        world.tick();
    }
    let mut rejected = propose(&mut world.nodes[follower].member, 1, 1);
    let mut accepted = propose(&mut world.nodes[leader].member, 1, 1);
    let (ready, mut read) = oneshot::channel();
    world.tick();
    let error = rejected.try_recv().unwrap().unwrap_err().to_string();
    assert!(
        error.contains(&format!("server {} is", leader + 1)),
        "{error}"
    );
    assert_eq!(try_outcome(&mut accepted), Some(1));
    world.nodes[follower].member.handle(Input::Read(ready));
    for _ in 0..6 {
        world.tick();
    }
    read.try_recv().unwrap().unwrap();
    assert_eq!(world.nodes[follower].machine.read().query(0).unwrap(), [1]);
}

#[test]
fn dropped_read_index_request_is_retried_until_there_is_a_leader() {
    let mut world = World::new(5);
    let mut reads: Vec<_> = world
        .nodes
        .iter_mut()
        .map(|node| {
            let (ready, read) = oneshot::channel();
            node.member.handle(Input::Read(ready));
            node.member.run(Duration::ZERO).unwrap();
            read
        })
        .collect();
    assert!(reads.iter_mut().all(|read| read.try_recv().is_err()));
    world.await_leader();
    for _ in 0..20 {
        world.tick();
    }
    for read in &mut reads {
        read.try_recv().unwrap().unwrap();
    }
}

#[test]
fn malformed_messages_are_dropped() {
    let mut world = World::new(3);
    world.await_leader();
    let envelope = Envelope {
        from: identity(1),
        to: NodeId::new(2),
        bytes: vec![0xff; 40],
    };
    world.transport.send(envelope);
    world.tick();
}

#[test]
fn without_a_quorum_excess_requests_are_rejected_as_busy() {
    let mut world = World::new(4);
    let leader = world.await_leader();
    let member = &mut world.nodes[leader].member;
    let mut responses: Vec<_> = (1..=5_000)
        .map(|sequence| {
            let response = propose(member, 1, sequence);
            if sequence % 100 == 0 {
                member.run(world.now).unwrap();
            }
            response
        })
        .collect();
    let mut busy = 0;
    for response in &mut responses {
        if let Ok(Err(error)) = response.try_recv() {
            assert!(
                matches!(error, StoreError::Busy { waiting: 4096 }),
                "{error}"
            );
            busy += 1;
        }
    }
    assert_eq!(busy, 5_000 - 4_096);
}

//! Tests of state checkpoints and point-in-time copies of the state.

use std::sync::Arc;

use arustio_types::LogIndex;
use tokio::sync::oneshot;

use super::network::{World, try_outcome};
use super::propose;
use crate::config::MetaConfig;
use crate::consensus::member::Input;
use crate::consensus::{StateCheckpoint, StateCopy};
use crate::engine::{EngineKind, KvEngine as _, MemEngine};
use crate::error::StoreError;
use crate::state_machine::{FeatureLevel, LogEntry, StateMachine as _};
use crate::testing::register::{Append, Register};

type CheckpointReceiver = oneshot::Receiver<Result<StateCheckpoint, StoreError>>;

fn write(world: &mut World, number: u64) {
    let leader = world.await_leader();
    let mut written = propose(&mut world.nodes[leader].member, 1, number);
    world.ticks(2);
    assert_eq!(try_outcome(&mut written), Some(number));
}

fn request_checkpoint(world: &mut World, node: usize) -> CheckpointReceiver {
    let (reply, checkpoint) = oneshot::channel();
    world.nodes[node]
        .member
        .handle(Input::CreateCheckpoint(reply));
    checkpoint
}

fn checkpoint_at(world: &mut World, node: usize, index: LogIndex) -> CheckpointReceiver {
    let (reply, checkpoint) = oneshot::channel();
    world.nodes[node]
        .member
        .handle(Input::CheckpointAt(index, reply));
    checkpoint
}

/// Makes one member's state diverge from the others by applying an extra command to it without
/// advancing its applied log index.
fn diverge(world: &mut World, node: usize) {
    let mut machine = world.nodes[node].machine.write();
    let command = Append { list: 9, number: 9 };
    let payload = Register::encode(&super::context(9, 9), &command);
    let applied = machine.applied();
    let entry = LogEntry {
        position: applied.position,
        time: applied.time,
        payload: &payload,
        level: FeatureLevel::FIRST,
        members: None,
    };
    machine.apply(&[entry]).unwrap();
}

#[test]
fn all_members_record_the_same_hash_at_a_checkpoint() {
    let mut world = World::new(21);
    write(&mut world, 1);
    let leader = world.await_leader();
    let last = world.nodes[leader].member.status().commit;
    let mut first = request_checkpoint(&mut world, leader);
    let mut second = request_checkpoint(&mut world, leader);
    // A caller that starts waiting before the entry exists also gets a response.
    let early = last.get() + 1;
    let mut waiter = checkpoint_at(&mut world, (leader + 1) % 3, LogIndex::new(early));
    world.ticks(4);
    let checkpoint = first.try_recv().unwrap().unwrap();
    assert!(checkpoint.index > last);
    assert_eq!(checkpoint.index.get(), early);
    assert_eq!(second.try_recv().unwrap().unwrap(), checkpoint);
    assert_eq!(waiter.try_recv().unwrap().unwrap(), checkpoint);
    write(&mut world, 2);
    for node in 0..3 {
        let mut late = checkpoint_at(&mut world, node, checkpoint.index);
        assert_eq!(late.try_recv().unwrap().unwrap(), checkpoint);
        let mut none = checkpoint_at(&mut world, node, last);
        let error = none.try_recv().unwrap().unwrap_err();
        assert!(matches!(error, StoreError::NoCheckpoint { .. }), "{error}");
    }
    let mut later = request_checkpoint(&mut world, leader);
    world.ticks(2);
    let later = later.try_recv().unwrap().unwrap();
    assert!(later.index > checkpoint.index && later.hash != checkpoint.hash);
}

#[test]
fn checkpoint_request_fails_on_a_follower_or_deposed_leader() {
    let mut world = World::new(22);
    let leader = world.await_leader();
    world.ticks(4);
    let mut rejected = request_checkpoint(&mut world, (leader + 1) % 3);
    let error = rejected.try_recv().unwrap().unwrap_err();
    assert!(matches!(error, StoreError::NotLeader { .. }), "{error}");
    let mut lost = request_checkpoint(&mut world, leader);
    world.partitioned.push(leader);
    world.ticks(60);
    world.partitioned.clear();
    world.ticks(10);
    let error = lost.try_recv().unwrap().unwrap_err();
    assert!(matches!(error, StoreError::LeadershipLost), "{error}");
}

#[test]
fn diverged_member_reports_its_hash_and_stops_at_a_periodic_checkpoint() {
    let mut config = MetaConfig::default();
    config.tuning.check_every = 8;
    let mut world = World::with(23, config);
    write(&mut world, 1);
    let leader = world.await_leader();
    let other = (leader + 1) % 3;
    diverge(&mut world, other);
    let mut checkpoint = request_checkpoint(&mut world, leader);
    world.ticks(4);
    let checkpoint = checkpoint.try_recv().unwrap().unwrap();
    let mut theirs = checkpoint_at(&mut world, other, checkpoint.index);
    let theirs = theirs.try_recv().unwrap().unwrap();
    assert_eq!(theirs.index, checkpoint.index);
    assert_ne!(theirs.hash, checkpoint.hash);
    assert!(world.stopped.is_empty());
    (2..40).for_each(|number| write(&mut world, number));
    assert_eq!(world.stopped, [other]);
}

fn copy(world: &mut World, node: usize) -> oneshot::Receiver<Result<StateCopy, StoreError>> {
    let (reply, copy) = oneshot::channel();
    world.nodes[node].member.handle(Input::Copy(reply));
    copy
}

#[test]
fn state_copy_is_immutable_and_is_deleted_when_dropped() {
    let mut world = World::new(24);
    write(&mut world, 1);
    let leader = world.await_leader();
    for node in [leader, (leader + 1) % 3] {
        let mut first = copy(&mut world, node);
        let mut second = copy(&mut world, node);
        let (reply, mut created) = oneshot::channel();
        world.nodes[node].member.handle(Input::Snapshot(reply));
        drop(copy(&mut world, node));
        world.ticks(2);
        created.try_recv().unwrap().unwrap();
        let first = first.try_recv().unwrap().unwrap();
        let second = second.try_recv().unwrap().unwrap();
        let applied = first.applied.position.index;
        let next = world.lists()[leader].len() as u64 + 1;
        write(&mut world, next);
        let path = first.dir.path().to_owned();
        let engine = MemEngine::new(EngineKind::State);
        engine.restore(&path).unwrap();
        let copied = Register::open(Arc::new(engine)).unwrap();
        assert_eq!(copied.applied().position.index, applied);
        assert!(copied.query(0).unwrap().len() < world.lists()[leader].len());
        drop(first);
        assert!(path.exists());
        drop(second);
        assert!(!path.exists());
    }
}

//! Tests of membership changes and snapshot transfers in manually stepped groups.

use std::sync::Arc;

use arustio_types::{ByteSize, ErrorKind, NodeId};
use tokio::sync::oneshot;

use super::network::{World, try_outcome};
use super::propose;
use crate::config::MetaConfig;
use crate::consensus::member::Input;
use crate::consensus::{Membership, MembershipChange};
use crate::error::{FatalError, StoreError};
use crate::state_machine::{FeatureLevel, StateMachine as _};
use crate::store::RaftRole;

type ChangeReceiver = oneshot::Receiver<Result<Arc<Membership>, StoreError>>;

/// Returns a configuration that compacts early and retains few entries, so that a partitioned
/// member needs a snapshot.
fn aggressive_compaction() -> MetaConfig {
    let mut config = MetaConfig::default();
    config.tuning.compact_after = ByteSize(500);
    config.tuning.compact_keep = 2;
    config
}

fn id(number: u64) -> NodeId {
    NodeId::new(number)
}

fn change(world: &mut World, change: MembershipChange) -> ChangeReceiver {
    let leader = world.await_leader();
    // Let the leader apply an entry of its own term.
    world.ticks(20);
    let (reply, changed) = oneshot::channel();
    let member = &mut world.nodes[leader].member;
    member.handle(Input::MembershipChange(change, reply));
    member.run(world.now).unwrap();
    world.ticks(8);
    changed
}

fn add(number: u64) -> MembershipChange {
    MembershipChange::AddLearner {
        id: id(number),
        address: format!("host{number}:1"),
    }
}

fn promote(number: u64, replacing: Option<u64>) -> MembershipChange {
    MembershipChange::Promote {
        id: id(number),
        replacing: replacing.map(id),
    }
}

fn rejection_of(mut changed: ChangeReceiver) -> (ErrorKind, String) {
    match changed.try_recv().unwrap().unwrap_err() {
        StoreError::ChangeRejected { kind, reason } => (kind, reason),
        other => panic!("{other}"),
    }
}

/// Proposes each of `numbers` as a separate command on the leader, one at a time, and checks that
/// it is acknowledged.
fn write(world: &mut World, numbers: std::ops::RangeInclusive<u64>) {
    let leader = world.await_leader();
    for number in numbers {
        let mut written = propose(&mut world.nodes[leader].member, 1, number);
        world.tick();
        world.tick();
        assert_eq!(try_outcome(&mut written), Some(number));
    }
}

#[test]
fn lagging_member_receives_a_snapshot_and_keeps_its_vote() {
    let mut world = World::with(11, aggressive_compaction());
    let leader = world.await_leader();
    let lagging = (leader + 1) % 3;
    write(&mut world, 1..=3);
    world.partitioned.push(lagging);
    write(&mut world, 4..=60);
    let term = world.nodes[lagging].member.status().term;
    world.partitioned.clear();
    world.ticks(40);
    write(&mut world, 61..=62);
    world.ticks(4);
    let expected: Vec<u64> = (1..=62).collect();
    assert!(world.lists().iter().all(|list| *list == expected));
    assert!(world.nodes[lagging].member.status().term >= term);
    world.crash(lagging);
    world.ticks(20);
    assert!(world.lists().iter().all(|list| *list == expected));
}

#[test]
fn applied_entries_leave_memory_and_still_reach_a_lagging_member() {
    let mut world = World::with(11, MetaConfig::default());
    let leader = world.await_leader();
    world.ticks(20);
    world.partitioned.push((leader + 1) % 3);
    write(&mut world, 1..=60);
    assert_eq!(world.nodes[leader].member.peer().cached_entries(), 1);
    world.partitioned.clear();
    world.ticks(40);
    let expected: Vec<u64> = (1..=60).collect();
    assert!(world.lists().iter().all(|list| *list == expected));
    for node in &world.nodes {
        assert_eq!(node.member.peer().cached_entries(), 1);
    }
}

/// Returns a simulated Raft group in which a snapshot transfer is in flight, with the indexes of
/// the leader and the receiver.
fn start_snapshot_transfer(seed: u64) -> (World, usize, usize) {
    let mut world = World::with(seed, aggressive_compaction());
    let leader = world.await_leader();
    let lagging = (leader + 1) % 3;
    world.partitioned.push(lagging);
    write(&mut world, 1..=60);
    world.hold_snapshots = true;
    world.partitioned.clear();
    for _ in 0..100 {
        world.tick();
        if world.has_snapshot_in_flight() {
            return (world, leader, lagging);
        }
    }
    panic!("the leader did not send a snapshot");
}

#[test]
fn member_catches_up_with_one_snapshot_despite_concurrent_writes() {
    let (mut world, _, lagging) = start_snapshot_transfer(18);
    // Write ten times what the log would retain for a member that is merely lagging.
    write(&mut world, 61..=360);
    world.hold_snapshots = false;
    world.ticks(40);
    let expected: Vec<u64> = (1..=360).collect();
    assert_eq!(
        world.nodes[lagging].machine.read().query(0).unwrap(),
        expected
    );
    assert_eq!(world.snapshots_delivered, 1);
    // Log compaction resumes once the member has caught up.
    write(&mut world, 361..=400);
    let leader = world.await_leader();
    let (_, _, bytes) = world.nodes[leader].member.peer().log_range();
    assert!(bytes < 2_000, "the log still has {bytes} bytes");
}

#[test]
fn snapshot_in_flight_during_an_election_is_installed() {
    let (mut world, leader, lagging) = start_snapshot_transfer(19);
    // The snapshot's receiver learns who the new leader is, but gets no entries from it.
    world.partitioned.push(lagging);
    let next = 3 - leader - lagging;
    let (reply, _transferred) = oneshot::channel();
    let to = Some(id(next as u64 + 1));
    let member = &mut world.nodes[leader].member;
    member.handle(Input::Transfer(to, reply));
    member.run(world.now).unwrap();
    world.ticks(6);
    assert_eq!(world.leader(), Some(next));
    let term = world.nodes[next].member.status().term;
    world.partitioned.clear();
    for _ in 0..100 {
        let status = world.nodes[lagging].member.status();
        if (status.term, status.leader) == (term, to) {
            break;
        }
        world.tick();
    }
    let before = world.nodes[lagging].machine.read().applied();
    world.deliver_oldest_snapshot();
    assert!(world.nodes[lagging].machine.read().applied() > before);
    world.hold_snapshots = false;
    world.ticks(20);
    write(&mut world, 61..=62);
    world.ticks(4);
    let expected: Vec<u64> = (1..=62).collect();
    assert!(world.lists().iter().all(|list| *list == expected));
}

#[test]
fn learner_catches_up_and_replaces_a_voter() {
    let mut world = World::with(12, aggressive_compaction());
    write(&mut world, 1..=30);
    let leader = world.await_leader();
    let new = world.add(&[]);
    let members = change(&mut world, add(new)).try_recv().unwrap().unwrap();
    assert!(members.learners.contains(&id(new)));
    world.ticks(20);
    let old = ((leader + 1) % 3) as u64 + 1;
    let mut changed = change(&mut world, promote(new, Some(old)));
    world.ticks(10);
    let members = changed.try_recv().unwrap().unwrap();
    assert!(!members.is_joint() && members.voters.contains(&id(new)));
    assert!(!members.contains(id(old)) && members.removed.contains(&id(old)));
    world.partitioned.push(old as usize - 1);
    write(&mut world, 31..=33);
    world.ticks(4);
    let list = world.nodes[new as usize - 1]
        .machine
        .read()
        .query(0)
        .unwrap();
    assert_eq!(list, (1..=33).collect::<Vec<_>>());
    // The removed member's ID can never be reused.
    let (kind, reason) = rejection_of(change(&mut world, add(old)));
    assert_eq!(kind, ErrorKind::InvalidArgument);
    assert!(reason.contains("ID cannot be reused"), "{reason}");
}

#[test]
fn two_learners_are_promoted_together_only_if_both_respond() {
    let mut world = World::new(15);
    let ids = [world.add(&[]), world.add(&[])];
    world.partitioned.push(ids[1] as usize - 1);
    for new in ids {
        change(&mut world, add(new)).try_recv().unwrap().unwrap();
    }
    let pair = MembershipChange::PromotePair { ids: ids.map(id) };
    let (_, reason) = rejection_of(change(&mut world, pair.clone()));
    assert!(reason.contains("member 5 is not responding"), "{reason}");
    world.partitioned.clear();
    let mut changed = change(&mut world, pair);
    world.ticks(10);
    let members = changed.try_recv().unwrap().unwrap();
    assert!(!members.is_joint() && members.voters.len() == 5);
}

#[test]
fn member_stops_when_notified_of_its_removal() {
    let mut world = World::new(13);
    let leader = world.await_leader();
    write(&mut world, 1..=2);
    let target = (leader + 1) % 3;
    let removed = MembershipChange::Remove {
        id: id(target as u64 + 1),
    };
    let (reply, _changed) = oneshot::channel();
    let member = &mut world.nodes[leader].member;
    member.handle(Input::MembershipChange(removed, reply));
    member.run(world.now).unwrap();
    world.partitioned.push(target);
    world.ticks(10);
    let member = &mut world.nodes[target].member;
    member.handle(Input::Removed);
    let error = member.run(world.now).unwrap_err();
    assert!(matches!(error, FatalError::Removed { .. }), "{error}");
    world.partitioned.clear();
    let left = world.nodes[leader].member.members();
    assert_eq!(left.voters.len(), 2);
}

#[test]
fn changes_that_would_stall_the_group_are_rejected() {
    let mut world = World::new(14);
    let leader = world.await_leader();
    let leader_id = leader as u64 + 1;
    let (kind, reason) = rejection_of(change(
        &mut world,
        MembershipChange::Remove { id: id(leader_id) },
    ));
    assert_eq!(kind, ErrorKind::Conflict);
    assert!(reason.contains("raft transfer"), "{reason}");
    let new = world.add(&[]);
    world.partitioned.push(new as usize - 1);
    change(&mut world, add(new)).try_recv().unwrap().unwrap();
    let (kind, reason) = rejection_of(change(&mut world, promote(new, None)));
    assert_eq!(kind, ErrorKind::Unavailable);
    assert!(reason.contains("is not responding"), "{reason}");
}

/// Returns the number of members that the leader reports as active.
fn active_members(world: &World, leader: usize) -> usize {
    let progress = world.nodes[leader].member.peer().progress();
    progress.iter().filter(|member| member.active).count()
}

/// Advances only the leader by one tick and delivers no messages, so that a test can inspect the
/// leader's state before any response arrives.
fn tick_leader(world: &mut World, leader: usize) {
    let member = &mut world.nodes[leader].member;
    member.tick();
    member.run(world.now).unwrap();
}

#[test]
fn a_member_is_reported_active_until_it_stops_responding() {
    let mut world = World::new(20);
    let leader = world.await_leader();
    world.ticks(4);
    let election_ticks = world.config.election_ticks() as usize;
    for tick in 0..3 * election_ticks {
        tick_leader(&mut world, leader);
        assert_eq!(active_members(&world, leader), 2, "tick {tick}");
        if tick % 5 == 0 {
            world.tick();
        }
    }
    world.partitioned.push((leader + 1) % 3);
    world.ticks(2 * election_ticks);
    assert_eq!(active_members(&world, leader), 1);
    world.partitioned.clear();
    world.ticks(4);
    assert_eq!(active_members(&world, leader), 2);
}

#[test]
fn promote_and_remove_succeed_at_every_phase_of_the_quorum_check() {
    for phase in 0..MetaConfig::default().election_ticks() as usize {
        for promotes in [true, false] {
            let mut world = World::new(21);
            let leader = world.await_leader();
            let learner = world.add(&[]);
            change(&mut world, add(learner))
                .try_recv()
                .unwrap()
                .unwrap();
            world.ticks(20 + phase);
            tick_leader(&mut world, leader);
            let follower = id(((leader + 1) % 3) as u64 + 1);
            let request = if promotes {
                promote(learner, None)
            } else {
                MembershipChange::Remove { id: follower }
            };
            let (reply, mut changed) = oneshot::channel();
            let member = &mut world.nodes[leader].member;
            member.handle(Input::MembershipChange(request, reply));
            member.run(world.now).unwrap();
            world.ticks(8);
            changed.try_recv().unwrap().unwrap();
        }
    }
}

#[test]
fn leadership_can_be_transferred() {
    let mut world = World::new(15);
    let leader = world.await_leader();
    world.ticks(20);
    let (reply, mut transferred) = oneshot::channel();
    let member = &mut world.nodes[leader].member;
    member.handle(Input::Transfer(None, reply));
    member.run(world.now).unwrap();
    world.ticks(6);
    let to = transferred.try_recv().unwrap().unwrap();
    assert_eq!(world.leader(), Some(to.get() as usize - 1));
    assert_ne!(to, id(leader as u64 + 1));
    assert_eq!(world.nodes[leader].member.status().role, RaftRole::Follower);
}

#[test]
fn requested_snapshot_compacts_the_log() {
    let mut world = World::new(16);
    let leader = world.await_leader();
    write(&mut world, 1..=10);
    let (reply, mut created) = oneshot::channel();
    world.nodes[leader].member.handle(Input::Snapshot(reply));
    world.ticks(2);
    let position = created.try_recv().unwrap().unwrap();
    let (reply, mut group) = oneshot::channel();
    world.nodes[leader].member.handle(Input::Group(reply));
    let group = group.try_recv().unwrap().unwrap();
    assert_eq!(group.log_first.get(), position.index.get() + 1);
    assert_eq!(group.progress.len(), 2);
    world.crash(leader);
    world.await_leader();
    world.ticks(20);
    write(&mut world, 11..=12);
}

#[test]
fn bound_member_cannot_rejoin_with_another_data_directory() {
    let mut world = World::new(17);
    let bind = |instance| MembershipChange::Bind {
        id: id(2),
        instance,
        address: "elsewhere:2".to_owned(),
        level: FeatureLevel::FIRST,
    };
    let members = change(&mut world, bind(2)).try_recv().unwrap().unwrap();
    assert_eq!(members.address(id(2)), Some("elsewhere:2"));
    let (kind, reason) = rejection_of(change(&mut world, bind(77)));
    assert_eq!(kind, ErrorKind::Conflict);
    assert!(reason.contains("raft remove 2"), "{reason}");
}

/// Simulates a rolling upgrade while the members compare their state hashes frequently.
#[test]
fn feature_level_rises_at_the_entry_where_all_members_support_it() {
    let mut config = MetaConfig::default();
    config.tuning.check_every = 4;
    let mut world = World::with(18, config);
    let bind = |number: u64, level| MembershipChange::Bind {
        id: id(number),
        instance: u128::from(number),
        address: format!("host{number}:1"),
        level,
    };
    let new = FeatureLevel::new(2);
    write(&mut world, 1..=4);
    for number in 1..=3 {
        let machine = Arc::clone(&world.nodes[number as usize - 1].machine);
        machine.write().upgrade(new);
        let mut members = change(&mut world, bind(number, new));
        let level = members.try_recv().unwrap().unwrap().level;
        assert_eq!(level == new, number == 3, "{level:?} with {number} of 3");
        write(&mut world, 4 * number + 1..=4 * number + 4);
    }
    world.ticks(8);
    let old = 1..=12;
    let expected: Vec<u64> = old.chain((13..=16).map(|number| number * 10)).collect();
    assert!(world.lists().iter().all(|list| *list == expected));
    assert!(world.stopped.is_empty());
    // Downgrading a member to the previous release is rejected.
    let (kind, reason) = rejection_of(change(&mut world, bind(2, FeatureLevel::FIRST)));
    assert_eq!(kind, ErrorKind::Conflict);
    assert!(reason.contains("upgrade it to the release"), "{reason}");
}

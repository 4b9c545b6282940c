//! Tests for the decision to bootstrap, adopt, join, wait or fail.

use arustio_types::{Classify as _, ClusterId, Incarnation};

use super::*;

fn id(member_id: u64) -> NodeId {
    NodeId::new(member_id)
}

fn host(member_id: u64) -> String {
    format!("host{member_id}:1")
}

fn local_member(member_id: u64) -> LocalMember {
    LocalMember {
        member: id(member_id),
        instance: u128::from(member_id),
        address: host(member_id),
        listed: (1..=3)
            .map(|member_id| (id(member_id), host(member_id)))
            .collect(),
    }
}

fn info(member_id: u64) -> MemberInfo {
    MemberInfo {
        address: host(member_id),
        instance: u128::from(member_id),
    }
}

fn bootstrap_record() -> BootstrapRecord {
    BootstrapRecord {
        cluster: ClusterId::new(7),
        incarnation: Incarnation::new(8),
        replaced: Vec::new(),
        initial_members: (1..=3)
            .map(|member_id| (id(member_id), info(member_id)))
            .collect(),
    }
}

fn empty_peer(member_id: u64) -> PeerHello {
    PeerHello {
        member: id(member_id),
        instance: u128::from(member_id),
        listed: (1..=3).map(id).collect(),
        bootstrap: None,
        members: None,
    }
}

fn bootstrapped_peer(member_id: u64) -> PeerHello {
    PeerHello {
        bootstrap: Some(bootstrap_record()),
        ..empty_peer(member_id)
    }
}

/// Returns the response of a peer whose membership at log `position` has these `members` (member ID
/// and instance ID) and `removed` IDs.
fn peer_with_members(
    member_id: u64,
    position: u64,
    members: &[(u64, u128)],
    removed: &[u64],
) -> PeerHello {
    let member = |(member_id, instance): &(u64, u128)| {
        let address = host(*member_id);
        let instance = *instance;
        (id(*member_id), MemberInfo { address, instance })
    };
    PeerHello {
        members: Some(Members {
            position,
            members: members.iter().map(member).collect(),
            removed: removed.iter().copied().map(id).collect(),
            leader: None,
        }),
        ..bootstrapped_peer(member_id)
    }
}

fn responses_from(hellos: impl IntoIterator<Item = PeerHello>) -> HelloResponses {
    let hellos = hellos.into_iter();
    hellos.map(|hellos| (hellos.member, Ok(hellos))).collect()
}

fn assert_waits_for(step: BootstrapStep, expected: &str) {
    match step {
        BootstrapStep::Wait(text) => assert!(text.contains(expected), "{text}"),
        other => panic!("{other:?}"),
    }
}

fn assert_fails_with(step: BootstrapStep, kind: ErrorKind, expected: &str) {
    match step {
        BootstrapStep::Fail(error) => {
            assert_eq!(error.kind(), kind);
            assert!(error.to_string().contains(expected), "{error}");
        }
        other => panic!("{other:?}"),
    }
}

#[test]
fn the_lowest_id_bootstraps_once_all_peers_report_empty_dirs() {
    let all = responses_from([empty_peer(2), empty_peer(3)]);
    assert_eq!(
        decide(&local_member(1), &all),
        BootstrapStep::Create(bootstrap_record().initial_members)
    );
    assert_waits_for(
        decide(
            &local_member(2),
            &responses_from([empty_peer(1), empty_peer(3)]),
        ),
        "member 1 at host1:1 to bootstrap",
    );
}

#[test]
fn a_quorum_is_not_enough_to_bootstrap() {
    let mut partial = responses_from([empty_peer(2)]);
    assert_waits_for(decide(&local_member(1), &partial), "member 3 at host3:1");
    partial.insert(
        id(3),
        Err(Failure::new(ErrorKind::Unavailable, "connection refused").into()),
    );
    assert_waits_for(decide(&local_member(1), &partial), "connection refused");
}

#[test]
fn a_single_server_bootstraps_immediately() {
    let mut single = local_member(1);
    single.listed.clear();
    let initial_members: BTreeMap<_, _> = [(id(1), info(1))].into();
    assert_eq!(
        decide(&single, &HelloResponses::new()),
        BootstrapStep::Create(initial_members)
    );
}

#[test]
fn an_initial_member_adopts_the_record_with_its_instance_id() {
    let step = decide(&local_member(2), &responses_from([bootstrapped_peer(1)]));
    assert_eq!(step, BootstrapStep::Adopt(bootstrap_record()));
    let later = peer_with_members(1, 9, &[(1, 1), (2, 2), (3, 3)], &[]);
    assert_eq!(
        decide(&local_member(3), &responses_from([later, empty_peer(2)])),
        BootstrapStep::Adopt(bootstrap_record())
    );
}

#[test]
fn any_wiped_member_fails_with_recovery_instructions() {
    for member_id in [1, 2, 3] {
        let mut wiped = local_member(member_id);
        wiped.instance = 99;
        let others = (1..=3)
            .filter(|other| *other != member_id)
            .map(bootstrapped_peer);
        let step = decide(&wiped, &responses_from(others));
        assert_fails_with(
            step,
            ErrorKind::Conflict,
            &format!("raft remove {member_id}"),
        );
    }
}

#[test]
fn an_unlisted_server_joins_once_it_has_been_added() {
    let mut joiner = local_member(4);
    assert_waits_for(
        decide(&joiner, &responses_from([empty_peer(1)])),
        "is not responding",
    );
    assert_waits_for(
        decide(
            &joiner,
            &responses_from([empty_peer(1), empty_peer(2), empty_peer(3)]),
        ),
        "has a cluster yet",
    );
    assert_waits_for(
        decide(&joiner, &responses_from([bootstrapped_peer(1)])),
        "arustio admin raft add 4 host4:1",
    );
    // One member is lagging, and the other already knows about the new member.
    let old = peer_with_members(1, 5, &[(1, 1), (2, 2), (3, 3)], &[]);
    let new = peer_with_members(2, 6, &[(1, 1), (2, 2), (3, 3), (4, 0)], &[]);
    let step = decide(&joiner, &responses_from([old, new]));
    assert!(matches!(step, BootstrapStep::Join(..)), "{step:?}");
    // The joiner was bound to its data directory, but stopped before recording that.
    let bound = peer_with_members(2, 7, &[(1, 1), (4, 4)], &[]);
    let step = decide(&joiner, &responses_from([bound.clone()]));
    assert!(matches!(step, BootstrapStep::Join(..)), "{step:?}");
    joiner.instance = 44;
    assert_fails_with(
        decide(&joiner, &responses_from([bound])),
        ErrorKind::Conflict,
        "raft remove 4",
    );
}

#[test]
fn a_removed_member_id_cannot_rejoin() {
    let after_removal = peer_with_members(1, 9, &[(1, 1), (2, 2)], &[3]);
    assert_fails_with(
        decide(&local_member(3), &responses_from([after_removal])),
        ErrorKind::NotFound,
        "IDs cannot be reused",
    );
}

#[test]
fn a_key_that_differs_from_the_majority_is_fatal() {
    let other_key = |member_id| (id(member_id), Err(HelloError::OtherKey));
    let step = decide(&local_member(2), &[other_key(1), other_key(3)].into());
    assert_fails_with(step, ErrorKind::Unauthenticated, "a different cluster key");
    // With only two conflicting keys, it is unclear which one is wrong.
    assert_waits_for(
        decide(&local_member(2), &[other_key(1)].into()),
        "a different cluster key",
    );
    let responses = [other_key(2), (id(3), Ok(empty_peer(3)))].into();
    assert_waits_for(
        decide(&local_member(1), &responses),
        "member 2 at host2:1 has a different cluster key",
    );
}

#[test]
fn mismatched_member_lists_data_dirs_and_clusters_are_reported() {
    let mut other_list = empty_peer(2);
    other_list.listed.remove(&id(3));
    assert_waits_for(
        decide(
            &local_member(1),
            &responses_from([other_list, empty_peer(3)]),
        ),
        "a different member list",
    );
    let wrong_id = [(id(2), Ok(empty_peer(3)))].into();
    assert_waits_for(
        decide(&local_member(1), &wrong_id),
        "identifies as member 3",
    );
    let mut copy = empty_peer(2);
    copy.instance = 1;
    assert_fails_with(
        decide(&local_member(1), &responses_from([copy])),
        ErrorKind::Conflict,
        "copy of this data directory",
    );
    let mut foreign = bootstrapped_peer(2);
    foreign.bootstrap.as_mut().unwrap().cluster = ClusterId::new(99);
    assert_fails_with(
        decide(
            &local_member(3),
            &responses_from([bootstrapped_peer(1), foreign]),
        ),
        ErrorKind::Conflict,
        "two different clusters",
    );
}

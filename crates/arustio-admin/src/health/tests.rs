//! Tests of the rules that determine a cluster's health.

use arustio_proto::node::v1::ServerStatus;
use arustio_types::cluster::{DataEndpoints, NodeEntry, NodeInfo};

use super::*;
use crate::{BlockNode, NodeTier};

type State = (MetadataGroup, BlockNodes, ClusterSummary);

/// Returns the status and the codes of the reasons and warnings of a healthy cluster after `change`.
fn assess(change: impl FnOnce(&mut State)) -> (HealthStatus, Vec<&'static str>) {
    let member = |id| wire::GroupMember {
        id,
        voter: true,
        progress: Some(wire::GroupProgress {
            active: true,
            ..wire::GroupProgress::default()
        }),
        ..wire::GroupMember::default()
    };
    let group = wire::GetGroupResponse {
        leader: 1,
        members: (1..=3).map(member).collect(),
        ..wire::GetGroupResponse::default()
    };
    let nodes = BlockNodes {
        nodes: vec![node(1), node(2)],
        epoch: 1,
        pin_problems: Vec::new(),
    };
    let mut state = (
        group_from_wire(String::new(), group),
        nodes,
        ClusterSummary::default(),
    );
    change(&mut state);
    let health = ClusterHealth::assess(&state.0, &[], &state.1, &state.2);
    (
        health.status,
        health.problems().map(|reason| reason.code).collect(),
    )
}

fn node(id: u64) -> BlockNode {
    let node = NodeInfo {
        id: NodeId::new(id),
        address: format!("node{id}:7411"),
        weight: 100,
        draining: false,
        data: DataEndpoints::default(),
    };
    let tier = NodeTier {
        name: "disk".to_owned(),
        capacity: 1,
        used: 0,
        blocks: 0,
        pinned: 0,
        writable: true,
        directories_off: 0,
        hits: 0,
        partial_hits: 0,
        misses: 0,
        prefetched_bytes: 0,
        prefetched_read_bytes: 0,
    };
    BlockNode {
        entry: NodeEntry {
            node,
            instance: id.into(),
            removed: false,
        },
        is_alive: true,
        since_heartbeat: None,
        has_current_quotas: true,
        drain: None,
        tiers: vec![tier],
        is_saturated: false,
        is_at_connection_limit: false,
    }
}

fn fail_requests(state: &mut State, errors: u64, requests: u64) {
    let usage = &mut state.2.recent_usage.ufs[0];
    (usage.errors, usage.requests) = (errors, requests);
}

#[test]
fn each_problem_has_its_status_and_code() {
    type Change = fn(&mut State);
    let problems: [(&str, Change); 12] = [
        ("member_down", |state| {
            state.0.members[2].progress.as_mut().unwrap().active = false
        }),
        ("file_lost", |state| state.2.lost_files = 1),
        ("cache_directory_off", |state| {
            state.1.nodes[0].tiers[0].directories_off = 1
        }),
        ("no_block_nodes", |state| state.1.nodes.clear()),
        ("node_down", |state| state.1.nodes[1].is_alive = false),
        ("cache_not_writable", |state| {
            state.1.nodes[0].tiers[0].writable = false
        }),
        ("cache_unreachable", |state| {
            state.2.cache_unreachable_clients = 1
        }),
        ("store_errors", |state| fail_requests(state, 10, 200)),
        ("operations_failing", |state| state.2.failing_pending = 1),
        ("store_outage", |state| state.2.clients_serving_expired = 1),
        ("move_stalled", |state| state.2.stalled_moves = 1),
        ("publish_failed", |state| {
            state.2.failed_publishes.push(PublishFailure::default());
        }),
    ];
    for (code, change) in problems {
        assert_eq!(assess(change), (HealthStatus::Degraded, vec![code]));
    }
    let worst = assess(|state| (state.0.leader, state.1.nodes[1].is_alive) = (None, false));
    assert_eq!(
        worst,
        (HealthStatus::Unavailable, vec!["no_leader", "node_down"])
    );
}

#[test]
fn warnings_leave_the_cluster_healthy() {
    let warned = assess(|state| {
        state.2.held_operations = 1;
        state.2.old_operations = 1;
        state.2.expiring_tokens = Some(ExpiringTokens::default());
    });
    let codes = vec!["operation_held", "operation_stuck", "token_expiring"];
    assert_eq!(warned, (HealthStatus::Healthy, codes));
}

#[test]
fn without_a_leader_a_member_is_down_if_it_has_stopped_reporting() {
    let member = |id: u64| wire::GroupMember {
        id,
        address: format!("m{id}:1"),
        ..wire::GroupMember::default()
    };
    let group = wire::GetGroupResponse {
        members: (1..=4).map(member).collect(),
        ..wire::GetGroupResponse::default()
    };
    let group = group_from_wire(String::new(), group);
    let report = |id: u64, seconds: u64| wire::ReportedStatus {
        status: Some(ServerStatus {
            address: format!("m{id}:1"),
            ..ServerStatus::default()
        }),
        clock_offset_millis: 0,
        age: Some(Duration::from_secs(seconds).into()),
    };
    let response = wire::GetServerStatusResponse {
        own: Some(ServerStatus::default()),
        others: vec![report(2, 5), report(3, 30)],
        responder: 1,
    };
    let reports = reports_from_wire(response, &group);
    let reasons = without_leader(group, reports).health.reasons;
    let messages: Vec<_> = reasons.iter().map(|it| it.message.as_str()).collect();
    let expected = [
        "the metadata servers have no leader",
        "member 3 at m3:1 is not responding",
        "member 4 at m4:1 is not responding",
    ];
    assert_eq!(messages, expected);
}

#[cfg(debug_assertions)]
#[test]
#[should_panic(expected = "has no metric")]
fn a_rule_without_a_metric_fails_its_test() {
    degraded("not_listed", String::new(), "");
}

#[test]
fn a_dead_store_is_reported_although_another_mount_is_busy() {
    let mount = |path: &str, recent_ufs_errors, recent_ufs_requests| wire::MountTraffic {
        path: path.to_owned(),
        recent_ufs_requests,
        recent_ufs_errors,
        ..wire::MountTraffic::default()
    };
    let mut summary = summary_from_wire(wire::GetSummaryResponse {
        mounts: vec![mount("/data", 0, 400), mount("/gone", 12, 12)],
        ..wire::GetSummaryResponse::default()
    });
    // The total is first below the threshold, and then above it.
    for requests in [412, 12] {
        let total = &mut summary.recent_usage.ufs[0];
        (total.errors, total.requests) = (12, requests);
        let reasons = traffic_reasons(&summary);
        assert_eq!((reasons.len(), reasons[0].code), (1, "store_errors"));
        assert_eq!(
            reasons[0].message,
            "12 of 12 requests to the store of /gone failed in the last 5 minutes"
        );
    }
}

#[test]
fn the_user_with_the_most_cut_off_clients_is_named() {
    let summary = summary_from_wire(wire::GetSummaryResponse {
        cache_unreachable_clients: 1,
        top_unreachable_user: Some("ann".to_owned()),
        ..wire::GetSummaryResponse::default()
    });
    let reasons = traffic_reasons(&summary);
    assert!(reasons[0].message.ends_with("(top reporting user: ann)"));
}

#[test]
fn rare_errors_and_retired_nodes_are_healthy() {
    let healthy = (HealthStatus::Healthy, Vec::new());
    assert_eq!(assess(|_| ()), healthy);
    assert_eq!(assess(|state| fail_requests(state, 9, 9)), healthy);
    assert_eq!(assess(|state| fail_requests(state, 10, 201)), healthy);
    assert_eq!(assess(|state| state.2.pending = 100), healthy);
    for (removed, draining) in [(true, false), (false, true)] {
        let retire = |state: &mut State| {
            let node = &mut state.1.nodes[1];
            (node.entry.removed, node.entry.node.draining, node.is_alive) =
                (removed, draining, false);
        };
        assert_eq!(assess(retire), healthy);
    }
}

#[test]
fn overloaded_nodes_are_reported() {
    let saturated = assess(|state| state.1.nodes[0].is_saturated = true);
    assert_eq!(saturated, (HealthStatus::Degraded, vec!["node_saturated"]));
    let full = assess(|state| state.1.nodes[0].is_at_connection_limit = true);
    assert_eq!(full, (HealthStatus::Degraded, vec!["connection_limit"]));
}

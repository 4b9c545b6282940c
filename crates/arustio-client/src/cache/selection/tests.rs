//! Tests of node selection and of the backoff for failing nodes.

use super::*;
use arustio_types::{BlockSize, ContentId};

fn view() -> ClusterView {
    let nodes = (1..=3).map(|id| NodeInfo {
        id: NodeId::new(id),
        address: format!("n{id}:1"),
        weight: 1,
        draining: false,
        data: arustio_types::cluster::DataEndpoints::default(),
    });
    ClusterView {
        epoch: 1,
        nodes: nodes.collect(),
    }
}

fn key() -> BlockKey {
    BlockKey {
        content: ContentId::new(9),
        size: BlockSize::DEFAULT,
        index: 0,
    }
}

fn ms(millis: u64) -> Duration {
    Duration::from_millis(millis)
}

fn ids(nodes: &[&NodeInfo]) -> Vec<NodeId> {
    nodes.iter().map(|node| node.id).collect()
}

#[test]
fn r4_failing_node_is_avoided_with_backoff_and_probed_once() {
    let view = view();
    let selector = NodeSelector::default();
    let start = Instant::now();
    let key = key();
    let choose = |at| selector.choose(&view, &key, at).unwrap().id;
    let first = choose(start);
    selector.record_failure(first, start);
    let second = choose(start);
    assert_ne!(first, second);
    let later = start + ms(600);
    assert_eq!(choose(later), first);
    assert_eq!(choose(later), second, "one probe at a time");
    selector.record_failure(first, later);
    let soon = later + ms(900);
    assert_eq!(choose(soon), second);
    selector.record_success(first);
    assert_eq!(choose(soon), first);
}

#[test]
fn concurrent_failures_count_as_one() {
    let selector = NodeSelector::default();
    let start = Instant::now();
    let node = NodeId::new(1);
    for _ in 0..8 {
        selector.record_failure(node, start);
    }
    assert!(!selector.admit_request(node, start + ms(499)));
    assert!(selector.admit_request(node, start + ms(500)));
    // Each failed probe doubles the backoff, up to 30 seconds.
    let mut at = start + ms(500);
    for wait in [1_000, 2_000, 4_000, 8_000, 16_000, 30_000, 30_000] {
        selector.record_failure(node, at);
        assert!(!selector.admit_request(node, at + ms(wait - 1)), "{wait}");
        at += ms(wait);
        assert!(selector.admit_request(node, at), "{wait}");
    }
}

#[test]
fn abandoned_probe_is_retried_after_the_probe_timeout() {
    let selector = NodeSelector::default();
    let start = Instant::now();
    let node = NodeId::new(1);
    selector.record_failure(node, start);
    let probe = start + ms(500);
    assert!(selector.admit_request(node, probe));
    assert!(!selector.admit_request(node, probe + PROBE_TIMEOUT - ms(1)));
    assert!(selector.admit_request(node, probe + PROBE_TIMEOUT));
}

#[test]
fn consecutive_lost_hedges_start_a_backoff_and_a_success_resets_the_count() {
    let selector = NodeSelector::default();
    let start = Instant::now();
    let node = NodeId::new(1);
    selector.record_lost_hedge(node, start);
    selector.record_lost_hedge(node, start);
    assert!(selector.admit_preferred(node, start));
    selector.record_success(node);
    selector.record_lost_hedge(node, start);
    selector.record_lost_hedge(node, start);
    assert!(selector.admit_preferred(node, start));
    selector.record_lost_hedge(node, start);
    assert!(!selector.admit_preferred(node, start + ms(499)));
    assert!(
        selector.admit_request(node, start),
        "a slow node still owns its blocks"
    );
    // The probe also loses to its hedge, which counts as a failure immediately.
    assert!(selector.admit_preferred(node, start + ms(500)));
    selector.record_lost_hedge(node, start + ms(600));
    assert!(!selector.admit_preferred(node, start + ms(1_599)));
    assert!(selector.admit_preferred(node, start + ms(1_600)));
}

#[test]
fn replicas_are_the_first_nodes_that_are_not_avoided() {
    let view = view();
    let selector = NodeSelector::default();
    let now = Instant::now();
    let key = key();
    let ranked = ids(&placement::ranked(&view, &key));
    assert_eq!(
        ids(&selector.write_targets(&view, &key, 2, now)),
        ranked[..2]
    );
    selector.record_failure(ranked[0], now);
    assert_eq!(
        ids(&selector.write_targets(&view, &key, 2, now)),
        ranked[1..]
    );
}

#[test]
fn o4_an_unreachable_node_is_logged_once_a_minute_and_listed_until_it_responds() {
    let selector = NodeSelector::default();
    let node = NodeId::new(1);
    let start = Instant::now();
    let address = "node:7412".to_owned();
    let cause = "refused".to_owned();
    let error = NodeError::Unreachable { address, cause };
    assert!(selector.record_error(node, &error, start));
    assert_eq!(selector.unreachable_nodes(start), [node]);
    assert_eq!(selector.unreachable_nodes(start + UNREACHABLE_TTL), []);
    selector.record_success(node);
    assert_eq!(selector.unreachable_nodes(start), []);
    assert!(!selector.record_error(node, &error, start + WARNING_INTERVAL / 2));
    assert!(selector.record_error(node, &error, start + WARNING_INTERVAL));
}

//! Tests of node selection and of the backoff for failing nodes.

use super::*;
use arustio_types::{BlockSize, ContentId};
use tokio::time::advance;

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

fn refused() -> NodeError {
    NodeError::Unreachable {
        address: "node:7412".to_owned(),
        cause: "refused".to_owned(),
    }
}

#[tokio::test(start_paused = true)]
async fn failing_node_is_avoided_with_backoff_and_probed_once() {
    let view = view();
    let selector = NodeSelector::default();
    let choose = || selector.choose(&view, &key()).unwrap().id;
    let first = choose();
    selector.record_error(first, &refused());
    let second = choose();
    assert_ne!(first, second);
    advance(ms(600)).await;
    assert_eq!(choose(), first);
    assert_eq!(choose(), second, "one probe at a time");
    selector.record_error(first, &refused());
    advance(ms(900)).await;
    assert_eq!(choose(), second);
    selector.record_success(first);
    assert_eq!(choose(), first);
}

#[tokio::test(start_paused = true)]
async fn replicas_are_the_first_nodes_that_are_not_avoided() {
    let view = view();
    let selector = NodeSelector::default();
    let ranked = ids(&placement::ranked(&view, &key()));
    assert_eq!(ids(&selector.write_targets(&view, &key(), 2)), ranked[..2]);
    selector.record_error(ranked[0], &refused());
    assert_eq!(ids(&selector.write_targets(&view, &key(), 2)), ranked[1..]);
}

#[tokio::test(start_paused = true)]
async fn an_unreachable_node_is_logged_once_a_minute_and_listed_until_it_responds() {
    let selector = NodeSelector::default();
    let node = NodeId::new(1);
    assert!(selector.record_error(node, &refused()));
    assert_eq!(selector.unreachable_nodes(), [node]);
    selector.record_success(node);
    assert_eq!(selector.unreachable_nodes(), []);
    advance(ms(30_000)).await;
    assert!(!selector.record_error(node, &refused()));
    advance(ms(30_000)).await;
    assert!(selector.record_error(node, &refused()));
    advance(ms(120_000)).await;
    assert_eq!(selector.unreachable_nodes(), []);
}

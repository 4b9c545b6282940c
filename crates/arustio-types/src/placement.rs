//! Assigns blocks to nodes with weighted rendezvous hashing.
//!
//! Placement is a pure function, so clients and nodes compute the same result without
//! communicating. When a node leaves, only its own blocks move. The method is from Thaler and
//! Ravishankar (1998), with the logarithmic weights of Schindelhauer and Schomaker (2005).

use crate::block::BlockKey;
use crate::cluster::{ClusterView, NodeInfo};

/// The maximum number of replicas of a block. Each takes as much cache space as the first.
pub const MAX_REPLICAS: u8 = 8;

/// Returns the nodes that may cache the block `key`, in order of preference. With `n` replicas, the
/// first `n` nodes own the block. Draining nodes and nodes with weight 0 are excluded.
pub fn ranked<'a>(view: &'a ClusterView, key: &BlockKey) -> Vec<&'a NodeInfo> {
    let mut nodes = scored(view, key);
    nodes.retain(|node| !node.draining);
    nodes
}

/// Returns the nodes on which readers search for the block `key`, in rank order: its `replicas`
/// owners, and the nodes that may have owned it before.
///
/// This needs no history. Node IDs increase, so a node was the owner before the cluster grew only
/// if it is older than every node that outranks it. Of `n` nodes, about ln `n` are. The second node
/// is always included, because it owned the block while the first was down or had a lower weight.
/// A draining node outranks no other.
pub fn sources<'a>(view: &'a ClusterView, key: &BlockKey, replicas: usize) -> Vec<&'a NodeInfo> {
    let mut nodes = scored(view, key);
    let mut rank = 0;
    let mut oldest_id = u64::MAX;
    nodes.retain(|node| {
        let is_source = rank < replicas.max(2) || node.id.get() < oldest_id;
        if !node.draining {
            rank += 1;
            oldest_id = oldest_id.min(node.id.get());
        }
        is_source
    });
    nodes
}

fn scored<'a>(view: &'a ClusterView, key: &BlockKey) -> Vec<&'a NodeInfo> {
    let mut scored: Vec<(f64, &NodeInfo)> = view
        .nodes
        .iter()
        .filter(|node| node.weight > 0)
        .map(|node| (score(node.id.get(), node.weight.into(), key), node))
        .collect();
    scored.sort_by(|a, b| b.0.total_cmp(&a.0).then(a.1.id.cmp(&b.1.id)));
    scored.into_iter().map(|(_, node)| node).collect()
}

/// Returns the primary owner of the block `key`, or `None` if no live node accepts blocks.
pub fn owner<'a>(view: &'a ClusterView, key: &BlockKey) -> Option<&'a NodeInfo> {
    ranked(view, key).into_iter().next()
}

/// Returns the rendezvous hashing score of the block `key` for one candidate, such as a node or a
/// directory. `salt` identifies the candidate. The block belongs on the candidate with the highest
/// score.
pub fn score(salt: u64, weight: f64, key: &BlockKey) -> f64 {
    let content = key.content.get();
    let mut hash = mix(salt ^ 0x9e37_79b9_7f4a_7c15);
    hash = mix(hash ^ (content as u64));
    hash = mix(hash ^ ((content >> 64) as u64));
    hash = mix(hash ^ key.index.rotate_left(8) ^ u64::from(key.size.log2()));
    // Map 53 bits of the hash into the open interval (0, 1), so that the logarithm is finite and
    // negative.
    let unit = ((hash >> 11) as f64 + 0.5) / (1u64 << 53) as f64;
    -weight / unit.ln()
}

/// Mixes the bits of `z` with the SplitMix64 finalizer (Steele, Lea and Flood, 2014).
fn mix(mut z: u64) -> u64 {
    z = (z ^ (z >> 30)).wrapping_mul(0xbf58_476d_1ce4_e5b9);
    z = (z ^ (z >> 27)).wrapping_mul(0x94d0_49bb_1331_11eb);
    z ^ (z >> 31)
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::block::BlockSize;
    use crate::cluster::DataEndpoints;
    use crate::content::ContentId;
    use crate::id::NodeId;

    fn view(weights: &[u32]) -> ClusterView {
        let nodes = weights.iter().zip(1..).map(|(weight, id)| NodeInfo {
            id: NodeId::new(id),
            address: format!("node{id}:1"),
            weight: *weight,
            draining: false,
            data: DataEndpoints::default(),
        });
        ClusterView {
            epoch: 1,
            nodes: nodes.collect(),
        }
    }

    fn key(i: u64) -> BlockKey {
        BlockKey {
            content: ContentId::new(u128::from(i) << 64 | 77),
            size: BlockSize::DEFAULT,
            index: i % 5,
        }
    }

    #[test]
    fn load_follows_the_weights() {
        let view = view(&[1, 1, 2, 0]);
        let mut counts = [0u32; 5];
        for i in 0..20_000 {
            counts[owner(&view, &key(i)).unwrap().id.get() as usize] += 1;
        }
        assert!((4_700..5_300).contains(&counts[1]), "{counts:?}");
        assert!((9_600..10_400).contains(&counts[3]), "{counts:?}");
        assert_eq!(counts[4], 0);
    }

    #[test]
    fn a_leaving_node_moves_only_its_own_blocks() {
        let all = view(&[1, 1, 1]);
        let mut fewer = all.clone();
        fewer.nodes.remove(1);
        for i in 0..2_000 {
            let before = owner(&all, &key(i)).unwrap().id;
            let after = owner(&fewer, &key(i)).unwrap().id;
            assert!(before == NodeId::new(2) || before == after);
        }
        assert!(owner(&ClusterView::default(), &key(1)).is_none());
    }

    #[test]
    fn a_few_sources_include_the_owner_at_every_earlier_size() {
        let views = [1, 2, 3, 10, 50, 99, 100].map(|nodes| view(&vec![1; nodes]));
        let mut total = 0;
        for i in 0..500 {
            let sources = sources(&views[6], &key(i), 1);
            total += sources.len();
            for earlier in &views {
                assert!(sources.contains(&owner(earlier, &key(i)).unwrap()));
            }
        }
        assert!(total < 500 * 6, "{total}");
    }

    #[test]
    fn draining_node_owns_nothing_but_is_listed_for_its_former_blocks() {
        let before = view(&[1, 1, 1]);
        let mut after = before.clone();
        after.nodes[1].draining = true;
        let two = NodeId::new(2);
        for i in 0..2_000 {
            let owned = owner(&before, &key(i)).unwrap().id;
            let owns = owner(&after, &key(i)).unwrap().id;
            assert_ne!(owns, two);
            assert!(owned == two || owned == owns);
            assert!(sources(&after, &key(i), 1).iter().any(|n| n.id == owned));
        }
    }
}

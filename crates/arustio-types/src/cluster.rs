//! Block node membership, and the cluster view that clients use to place blocks.

use crate::id::{ClusterId, Incarnation, NodeId};

/// The ID, addresses and placement settings of a block node.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct NodeInfo {
    /// The node's ID. It is never reused for another data directory.
    pub id: NodeId,
    /// The node's gRPC address, as `host:port`.
    pub address: String,
    /// The node's share of the blocks, relative to other nodes. A node with weight 0 owns no blocks
    /// and receives no reads.
    pub weight: u32,
    /// `true` if the node is being drained. It then receives no new blocks, but still serves reads
    /// of the blocks that were placed on it.
    pub draining: bool,
    /// The node's optional TCP and UNIX socket endpoints for transferring block data, which are
    /// faster than gRPC.
    pub data: DataEndpoints,
}

/// The replicated record of a block node, which exists whether or not the node is alive.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct NodeEntry {
    /// The node's ID, addresses and weight, as clients receive them.
    pub node: NodeInfo,
    /// The unique ID of the node's data directory.
    pub instance: u128,
    /// Whether an operator removed the node. Its ID stays reserved, and its data directory cannot
    /// register again.
    pub removed: bool,
}

/// A change that an operator makes to a block node.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum NodeChange {
    /// Sets the node's weight, overriding the weight that the node registered with.
    Weight(u32),
    /// Starts (`true`) or stops (`false`) draining. A draining node receives no new blocks.
    Draining(bool),
    /// Removes the node permanently.
    Remove,
}

/// The maximum weight of a block node. Larger ratios between nodes have no practical meaning.
pub const MAX_WEIGHT: u32 = 1_000_000;

/// The optional endpoints through which a block node serves block data, in addition to gRPC.
#[derive(Debug, Clone, PartialEq, Eq, Default)]
pub struct DataEndpoints {
    /// The TCP address, as `host:port`, at which the node serves the frame protocol (the binary
    /// protocol for block data).
    pub frames: Option<String>,
    /// The path of the UNIX socket at which the node serves block data to clients on the same host.
    pub socket: Option<String>,
    /// An identifier of the running operating system that hosts the node. A client that computes
    /// the same identifier for itself is on the same host, and can try the node's UNIX socket.
    pub host: Option<String>,
    /// The ID of the user who listens on the UNIX socket. Clients check it before they send a token.
    pub socket_owner: Option<u32>,
    /// Whether the node is a server with only the S3 role. It serves no block data and is not in the
    /// cluster view. It is registered so that an operator can list and remove it.
    pub is_s3_server: bool,
}

/// A versioned list of the live block nodes.
///
/// Correctness never depends on the view. A client with an outdated view reads correct data and
/// only has more cache misses.
#[derive(Debug, Clone, PartialEq, Eq, Default)]
pub struct ClusterView {
    /// The version of this list of live block nodes, which increases with every change.
    pub epoch: u64,
    /// The live nodes, sorted by ID.
    pub nodes: Vec<NodeInfo>,
}

/// Identifies a Raft member by cluster ID, incarnation (which changes when the cluster is restored
/// from a backup) and member ID. It is stored when the Raft log is created and verified whenever
/// the log is opened.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Hash)]
pub struct MemberIdentity {
    /// The ID of the cluster that the member belongs to.
    pub cluster: ClusterId,
    /// The cluster's incarnation, which changes when it is restored from a backup.
    pub incarnation: Incarnation,
    /// The member ID, which is never 0.
    pub member: NodeId,
}

/// The network address and data directory identity of a member.
#[derive(Debug, Clone, PartialEq, Eq, Default)]
pub struct MemberInfo {
    /// The member's gRPC address as `host:port`, or empty if unknown.
    pub address: String,
    /// The random ID of the member's data directory, or 0 until the group has recorded which
    /// directory the member uses.
    pub instance: u128,
}

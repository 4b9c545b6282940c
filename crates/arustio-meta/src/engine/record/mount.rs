//! The stored records of mounts and block nodes.

use arustio_proto::common::v1::Bits128;
use arustio_proto::convert::ConvertError;
use arustio_proto::meta::v1 as wire;
use arustio_types::NodeId;
use arustio_types::cluster::DataEndpoints;
use arustio_types::meta::credential::Credential;
use arustio_types::meta::mount::MountEntry;

use super::{Record, required_bits};

/// Encodes a mount without its credential, which is stored separately. A decoded mount therefore
/// always has the placeholder [`Credential::Provider`] as its credential.
impl Record for MountEntry {
    const WHAT: &'static str = "a mount";
    type Message = wire::MountEntry;

    fn to_message(&self) -> wire::MountEntry {
        let mut entry = self.clone();
        entry.spec.credential = Credential::Provider;
        (&entry).into()
    }

    fn from_message(stored: wire::MountEntry) -> Result<Self, ConvertError> {
        stored.try_into()
    }
}

/// The stored record of a registered block node.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct NodeRecord {
    /// The node's ID.
    pub id: NodeId,
    /// The random ID of the node's data directory.
    pub instance: u128,
    /// The node's network address.
    pub address: String,
    /// The placement weight that the node reported when it registered. It determines the node's
    /// share of the blocks.
    pub weight: u32,
    /// The node's endpoints for fast block data transfer.
    pub data: DataEndpoints,
    /// Settings that operators have applied to the node.
    pub overrides: NodeOverrides,
}

/// Settings that operators have applied to a block node. They are preserved when the node registers
/// again.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Default)]
pub struct NodeOverrides {
    /// A placement weight that overrides the one that the node reports.
    pub weight: Option<u32>,
    /// Whether the node is draining, so that it receives no new blocks.
    pub draining: bool,
    /// Whether the node has been removed permanently.
    pub removed: bool,
}

impl NodeRecord {
    /// Returns the node's placement weight: the operator's override if set, otherwise the weight
    /// that the node reported.
    pub fn effective_weight(&self) -> u32 {
        self.overrides.weight.unwrap_or(self.weight)
    }
}

/// The stored message of a [`NodeRecord`].
#[derive(Clone, PartialEq, prost::Message, serde::Serialize)]
pub struct StoredNode {
    #[prost(uint64, tag = "1")]
    id: u64,
    #[prost(message, optional, tag = "2")]
    instance: Option<Bits128>,
    #[prost(string, tag = "3")]
    address: String,
    #[prost(uint32, tag = "4")]
    weight: u32,
    #[prost(string, optional, tag = "5")]
    frames: Option<String>,
    #[prost(string, optional, tag = "6")]
    socket: Option<String>,
    #[prost(string, optional, tag = "7")]
    host: Option<String>,
    #[prost(uint32, optional, tag = "8")]
    weight_override: Option<u32>,
    #[prost(bool, tag = "9")]
    draining: bool,
    #[prost(bool, tag = "10")]
    removed: bool,
    #[prost(uint32, optional, tag = "11")]
    socket_owner: Option<u32>,
    #[prost(bool, tag = "12")]
    is_s3_server: bool,
}

impl Record for NodeRecord {
    const WHAT: &'static str = "a block node";
    type Message = StoredNode;

    fn to_message(&self) -> StoredNode {
        StoredNode {
            id: self.id.get(),
            instance: Some(self.instance.into()),
            address: self.address.clone(),
            weight: self.weight,
            frames: self.data.frames.clone(),
            socket: self.data.socket.clone(),
            host: self.data.host.clone(),
            socket_owner: self.data.socket_owner,
            is_s3_server: self.data.is_s3_server,
            weight_override: self.overrides.weight,
            draining: self.overrides.draining,
            removed: self.overrides.removed,
        }
    }

    fn from_message(stored: StoredNode) -> Result<Self, ConvertError> {
        Ok(Self {
            id: NodeId::new(stored.id),
            instance: required_bits(stored.instance, "instance")?,
            address: stored.address,
            weight: stored.weight,
            data: DataEndpoints {
                frames: stored.frames,
                socket: stored.socket,
                host: stored.host,
                socket_owner: stored.socket_owner,
                is_s3_server: stored.is_s3_server,
            },
            overrides: NodeOverrides {
                weight: stored.weight_override,
                draining: stored.draining,
                removed: stored.removed,
            },
        })
    }
}

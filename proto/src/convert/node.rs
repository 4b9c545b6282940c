//! Protobuf conversions for block nodes: their endpoints, records and operator changes.

use arustio_types::NodeId;
use arustio_types::cluster::{DataEndpoints, NodeChange, NodeEntry, NodeInfo};
use arustio_types::meta::Command;

use super::ConvertError;
use super::field::{MAX_TEXT_LEN, bits, message, optional_text, required, required_bits, text};
use crate::common::v1 as wire;
use crate::meta::v1 as meta;

/// Encodes the endpoints on which a block node transfers data. Returns `None` if none is set.
pub(super) fn encode_endpoints(data: &DataEndpoints) -> Option<wire::DataEndpoints> {
    (*data != DataEndpoints::default()).then(|| wire::DataEndpoints {
        frames: data.frames.clone(),
        socket: data.socket.clone(),
        host: data.host.clone(),
        socket_owner: data.socket_owner,
        is_s3_server: data.is_s3_server,
    })
}

pub(super) fn decode_endpoints(
    data: Option<wire::DataEndpoints>,
) -> Result<DataEndpoints, ConvertError> {
    let data = data.unwrap_or_default();
    Ok(DataEndpoints {
        frames: optional_text(data.frames, "data.frames")?,
        socket: optional_text(data.socket, "data.socket")?,
        host: optional_text(data.host, "data.host")?,
        socket_owner: data.socket_owner,
        is_s3_server: data.is_s3_server,
    })
}

/// Converts an operator's change to a block node into its protobuf message.
pub fn encode_node_change(node: NodeId, change: NodeChange) -> meta::ChangeNode {
    use meta::change_node::Change;
    let change = match change {
        NodeChange::Weight(weight) => Change::Weight(weight),
        NodeChange::Draining(draining) => Change::Draining(draining),
        NodeChange::Remove => Change::Remove(meta::RemoveNode {}),
    };
    meta::ChangeNode {
        node: node.get(),
        change: Some(change),
    }
}

/// Converts a protobuf message into a `ChangeNode` command.
///
/// # Errors
/// Fails if the change is missing or of a kind unknown to this release.
pub fn decode_node_change(message: meta::ChangeNode) -> Result<Command, ConvertError> {
    use meta::change_node::Change;
    Ok(Command::ChangeNode {
        node: NodeId::new(message.node),
        change: match required(message.change, "change_node.change")? {
            Change::Weight(weight) => NodeChange::Weight(weight),
            Change::Draining(draining) => NodeChange::Draining(draining),
            Change::Remove(meta::RemoveNode {}) => NodeChange::Remove,
        },
    })
}

impl From<&NodeInfo> for meta::NodeInfo {
    fn from(node: &NodeInfo) -> Self {
        Self {
            id: node.id.get(),
            address: node.address.clone(),
            weight: node.weight,
            data: encode_endpoints(&node.data),
            draining: node.draining,
        }
    }
}

impl TryFrom<meta::NodeInfo> for NodeInfo {
    type Error = ConvertError;
    fn try_from(node: meta::NodeInfo) -> Result<Self, ConvertError> {
        Ok(Self {
            id: NodeId::new(node.id),
            address: text(node.address, MAX_TEXT_LEN, "node.address")?,
            weight: node.weight,
            draining: node.draining,
            data: decode_endpoints(node.data)?,
        })
    }
}

impl From<&NodeEntry> for meta::NodeEntry {
    fn from(entry: &NodeEntry) -> Self {
        Self {
            node: Some((&entry.node).into()),
            instance: bits(entry.instance),
            removed: entry.removed,
        }
    }
}

impl TryFrom<meta::NodeEntry> for NodeEntry {
    type Error = ConvertError;
    fn try_from(entry: meta::NodeEntry) -> Result<Self, ConvertError> {
        Ok(Self {
            node: message(entry.node, "node_entry.node")?,
            instance: required_bits(entry.instance, "node_entry.instance")?,
            removed: entry.removed,
        })
    }
}

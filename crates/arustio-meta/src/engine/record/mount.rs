//! The stored records of mounts, per-path settings and block nodes.

use std::collections::BTreeMap;
use std::time::Duration;

use arustio_types::cluster::DataEndpoints;
use arustio_types::meta::credential::Credential;
use arustio_types::meta::mount::{MountCapabilities, MountEntry, MountSpec, WriteType};
use arustio_types::meta::setting::{PathConf, SyncInterval};
use arustio_types::{InodeId, MountId, NodeId};

use super::inode::read_block_size;
use super::pending_ops::read_path;
use super::{Reader, Record, RecordError, Writer};

/// Encodes a mount without its credential, which is stored separately. A decoded mount therefore
/// always has the placeholder [`Credential::Provider`] as its credential.
impl Record for MountEntry {
    const WHAT: &'static str = "a mount";

    fn write(&self, to: &mut Writer) {
        to.varint(self.id.get());
        to.varint(u64::from(self.generation));
        to.varint(self.root.get());
        to.text(self.spec.path.as_str());
        to.text(&self.spec.uri);
        to.varint(self.spec.options.len() as u64);
        for (key, value) in &self.spec.options {
            to.text(key);
            to.text(value);
        }
        to.flag(self.spec.readonly);
        write_capabilities(&self.spec.capabilities, to);
        to.option(self.spec.bound_to.as_ref(), |to, bound| to.text(bound));
    }

    fn read(from: &mut Reader<'_>, _version: u8) -> Result<Self, RecordError> {
        Ok(Self {
            id: MountId::new(from.varint()?),
            generation: from.varint32()?,
            root: InodeId::new(from.varint()?),
            spec: MountSpec {
                path: read_path(from)?,
                uri: from.text("a URI")?.to_owned(),
                options: read_options(from)?,
                credential: Credential::Provider,
                readonly: from.flag()?,
                capabilities: read_capabilities(from)?,
                bound_to: from.option(|from| from.text("a host").map(str::to_owned))?,
            },
        })
    }
}

fn read_options(from: &mut Reader<'_>) -> Result<BTreeMap<String, String>, RecordError> {
    let pairs = from.list(|from| {
        let key = from.text("an option")?.to_owned();
        Ok((key, from.text("an option's value")?.to_owned()))
    })?;
    Ok(pairs.into_iter().collect())
}

fn write_capabilities(capabilities: &MountCapabilities, to: &mut Writer) {
    let flags = [
        capabilities.create_only,
        capabilities.replace_if,
        capabilities.complete_if,
        capabilities.read_if,
        capabilities.copy_source_if,
        capabilities.copy_dest_if,
        capabilities.delete_if,
        capabilities.atomic_rename,
        capabilities.strong_identity,
        capabilities.probed,
    ];
    let bits = flags
        .iter()
        .enumerate()
        .fold(0, |bits, (at, set)| bits | u64::from(*set) << at);
    to.varint(bits);
    to.text(&capabilities.line);
}

fn read_capabilities(from: &mut Reader<'_>) -> Result<MountCapabilities, RecordError> {
    let bits = from.varint()?;
    let bit = |at: u32| bits >> at & 1 == 1;
    Ok(MountCapabilities {
        create_only: bit(0),
        replace_if: bit(1),
        complete_if: bit(2),
        read_if: bit(3),
        copy_source_if: bit(4),
        copy_dest_if: bit(5),
        delete_if: bit(6),
        atomic_rename: bit(7),
        strong_identity: bit(8),
        probed: bit(9),
        line: from.text("a capability line")?.to_owned(),
    })
}

impl Record for PathConf {
    const WHAT: &'static str = "the settings of a path";
    const VERSION: u8 = 3;

    /// Returns the oldest format version that can represent these path settings. Format 2 added the
    /// setting `names.ttl`, and format 3 added `append.delay`.
    fn version(&self) -> u8 {
        match (self.append_delay, self.names_ttl) {
            (Some(_), _) => 3,
            (None, Some(_)) => 2,
            (None, None) => 1,
        }
    }

    fn write(&self, to: &mut Writer) {
        to.option(self.write_type.as_ref(), |to, write_type| {
            to.byte(match write_type {
                WriteType::Through => 1,
                WriteType::CacheThrough => 2,
            });
        });
        to.option(self.sync_interval.as_ref(), |to, interval| match interval {
            SyncInterval::Never => to.varint(0),
            SyncInterval::Every(every) => {
                let millis = u64::try_from(every.as_millis()).unwrap_or(u64::MAX);
                to.varint(millis.saturating_add(1));
            }
        });
        to.option(self.block_size.as_ref(), |to, size| to.byte(size.log2()));
        if let Some(delay) = &self.append_delay {
            to.option(self.names_ttl.as_ref(), write_duration);
            write_duration(to, delay);
        } else if let Some(ttl) = &self.names_ttl {
            write_duration(to, ttl);
        }
    }

    fn read(from: &mut Reader<'_>, version: u8) -> Result<Self, RecordError> {
        Ok(Self {
            write_type: from.option(read_write_type)?,
            sync_interval: from.option(|from| {
                Ok(match from.varint()?.checked_sub(1) {
                    None => SyncInterval::Never,
                    Some(millis) => SyncInterval::Every(Duration::from_millis(millis)),
                })
            })?,
            block_size: from.option(read_block_size)?,
            names_ttl: match version {
                1 => None,
                2 => Some(read_duration(from)?),
                _ => from.option(read_duration)?,
            },
            append_delay: (version >= 3).then(|| read_duration(from)).transpose()?,
        })
    }
}

fn write_duration(to: &mut Writer, duration: &Duration) {
    to.varint(u64::try_from(duration.as_millis()).unwrap_or(u64::MAX));
}

fn read_duration(from: &mut Reader<'_>) -> Result<Duration, RecordError> {
    from.varint().map(Duration::from_millis)
}

fn read_write_type(from: &mut Reader<'_>) -> Result<WriteType, RecordError> {
    Ok(match from.byte()? {
        1 => WriteType::Through,
        2 => WriteType::CacheThrough,
        _ => return Err(RecordError::Range("a write type")),
    })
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

impl Record for NodeRecord {
    const WHAT: &'static str = "a block node";
    const VERSION: u8 = 3;

    /// Returns the oldest format version that can represent this node record. Format 2 added the
    /// data endpoints, and format 3 added the operator overrides.
    fn version(&self) -> u8 {
        let has_overrides = self.overrides != NodeOverrides::default();
        match self.data == DataEndpoints::default() {
            _ if has_overrides => 3,
            true => 1,
            false => 2,
        }
    }

    fn write(&self, to: &mut Writer) {
        to.varint(self.id.get());
        to.fixed128(self.instance);
        to.text(&self.address);
        to.varint(u64::from(self.weight));
        if self.version() > 1 {
            for endpoint in [&self.data.frames, &self.data.socket, &self.data.host] {
                to.option(endpoint.as_ref(), |to, endpoint| to.text(endpoint));
            }
        }
        if self.version() > 2 {
            let overrides = &self.overrides;
            to.option(overrides.weight.as_ref(), |to, weight| {
                to.varint(u64::from(*weight));
            });
            to.flag(overrides.draining);
            to.flag(overrides.removed);
        }
    }

    fn read(from: &mut Reader<'_>, version: u8) -> Result<Self, RecordError> {
        Ok(Self {
            id: NodeId::new(from.varint()?),
            instance: from.fixed128()?,
            address: from.text("an address")?.to_owned(),
            weight: from.varint32()?,
            data: match version {
                0 | 1 => DataEndpoints::default(),
                _ => read_endpoints(from)?,
            },
            overrides: match version {
                0..=2 => NodeOverrides::default(),
                _ => NodeOverrides {
                    weight: from.option(Reader::varint32)?,
                    draining: from.flag()?,
                    removed: from.flag()?,
                },
            },
        })
    }
}

fn read_endpoints(from: &mut Reader<'_>) -> Result<DataEndpoints, RecordError> {
    let mut endpoint = |what| from.option(|from| from.text(what).map(str::to_owned));
    Ok(DataEndpoints {
        frames: endpoint("a frame protocol address")?,
        socket: endpoint("a socket")?,
        host: endpoint("a host")?,
    })
}

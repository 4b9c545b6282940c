//! Protobuf conversions for query responses.

use std::time::Duration;

use arustio_types::cluster::ClusterView;
use arustio_types::meta::QueryResponse;
use arustio_types::meta::query::{Absent, DetachedFile, MAX_UNLOADED, UsagePart};
use arustio_types::{ClusterId, ContentId, FsPath, Incarnation, InodeId, LogIndex, MountId};

use super::ConvertError;
use super::field::{
    MAX_LIST_LEN, MAX_TEXT_LEN, bits, block_size, check_length, list, message, messages, optional,
    optional_path, path, required, required_bits, text, whole_micros,
};
use crate::meta::v1 as wire;

impl From<&QueryResponse> for wire::QueryResult {
    fn from(response: &QueryResponse) -> Self {
        use wire::query_result::Kind;
        let kind = match response {
            QueryResponse::Status(status) => Kind::Status(status.into()),
            QueryResponse::Absent(absent) => Kind::Absent(absent.into()),
            QueryResponse::Watched(watched) => Kind::Watched((&**watched).into()),
            QueryResponse::Lease(lease) => Kind::Lease(wire::LeaseResult {
                lease: lease.as_ref().map(Into::into),
            }),
            QueryResponse::Page(page) => Kind::Page(page.into()),
            QueryResponse::Mounts(entries) => Kind::Mounts(wire::MountList {
                entries: messages(entries),
            }),
            QueryResponse::OpenedMount {
                entry,
                secrets,
                mode,
            } => Kind::OpenedMount(wire::OpenedMount {
                mode: super::store_access::mode_code(*mode),
                entry: Some(entry.into()),
                secrets: Some(secrets.into()),
            }),
            QueryResponse::Conf {
                own,
                effective,
                origins,
            } => Kind::Conf(wire::ConfResult {
                own: Some(own.into()),
                effective: Some(effective.into()),
                origins: messages(origins),
            }),
            QueryResponse::Pending {
                intents,
                effects,
                now,
                next,
            } => Kind::Pending(wire::PendingResult {
                intents: messages(intents),
                effects: messages(effects),
                now: *now,
                next: next.as_ref().map(Into::into),
            }),
            QueryResponse::Detached {
                files,
                next,
                incarnation,
            } => Kind::Detached(wire::DetachedResult {
                files: messages(files),
                next: next.map(InodeId::get),
                incarnation: incarnation.get(),
            }),
            QueryResponse::Lock(state) => Kind::Lock(state.into()),
            QueryResponse::Locks(page) => Kind::Locks(page.into()),
            QueryResponse::Pins(pins) => Kind::Pins(wire::PinList {
                pins: messages(pins),
            }),
            QueryResponse::Uploads(found) => Kind::Uploads(found.into()),
            QueryResponse::Usage(part) => Kind::Usage(part.into()),
            QueryResponse::ClusterView(view) => Kind::ClusterView(view.into()),
            QueryResponse::Nodes(nodes) => Kind::Nodes(wire::NodeList {
                nodes: messages(nodes),
            }),
            QueryResponse::Identity {
                cluster,
                incarnation,
                applied,
            } => Kind::Identity(wire::IdentityResult {
                cluster: bits(cluster.get()),
                incarnation: incarnation.get(),
                applied: applied.get(),
            }),
            QueryResponse::Denied(visible) => return Self::from(&**visible),
            QueryResponse::Rejected(rejection) => Kind::Rejected(rejection.into()),
        };
        Self { kind: Some(kind) }
    }
}

impl TryFrom<wire::QueryResult> for QueryResponse {
    type Error = ConvertError;
    fn try_from(response: wire::QueryResult) -> Result<Self, ConvertError> {
        use wire::query_result::Kind;
        Ok(match required(response.kind, "result")? {
            Kind::Status(status) => Self::Status(status.try_into()?),
            Kind::Absent(absent) => Self::Absent(absent.try_into()?),
            Kind::Watched(watched) => Self::Watched(Box::new(watched.try_into()?)),
            Kind::Lease(result) => Self::Lease(optional(result.lease)?),
            Kind::Page(page) => Self::Page(page.try_into()?),
            Kind::Mounts(mounts) => Self::Mounts(list(mounts.entries, MAX_LIST_LEN, "mounts")?),
            Kind::OpenedMount(opened) => Self::OpenedMount {
                entry: message(opened.entry, "opened_mount.entry")?,
                secrets: message(opened.secrets, "opened_mount.secrets")?,
                mode: super::store_access::mode_from_code(opened.mode)?,
            },
            Kind::Conf(conf) => Self::Conf {
                own: message(conf.own, "conf.own")?,
                effective: message(conf.effective, "conf.effective")?,
                origins: list(conf.origins, MAX_LIST_LEN, "conf.origins")?,
            },
            Kind::Pending(pending) => Self::Pending {
                intents: list(pending.intents, MAX_LIST_LEN, "pending.intents")?,
                effects: list(pending.effects, MAX_LIST_LEN, "pending.effects")?,
                now: pending.now,
                next: optional(pending.next)?,
            },
            Kind::Detached(detached) => Self::Detached {
                files: list(detached.files, MAX_LIST_LEN, "detached.files")?,
                next: detached.next.map(InodeId::new),
                incarnation: Incarnation::new(detached.incarnation),
            },
            Kind::Lock(state) => Self::Lock(state.try_into()?),
            Kind::Locks(page) => Self::Locks(page.try_into()?),
            Kind::Pins(found) => Self::Pins(list(found.pins, MAX_LIST_LEN, "pins")?),
            Kind::Uploads(found) => Self::Uploads(found.try_into()?),
            Kind::Usage(part) => Self::Usage(part.try_into()?),
            Kind::ClusterView(view) => Self::ClusterView(view.try_into()?),
            Kind::Nodes(node_list) => Self::Nodes(list(node_list.nodes, MAX_LIST_LEN, "nodes")?),
            Kind::Identity(identity) => Self::Identity {
                cluster: ClusterId::new(required_bits(identity.cluster, "identity.cluster")?),
                incarnation: Incarnation::new(identity.incarnation),
                applied: LogIndex::new(identity.applied),
            },
            Kind::Rejected(rejection) => Self::Rejected(rejection.try_into()?),
        })
    }
}

impl From<&UsagePart> for wire::UsageResult {
    fn from(part: &UsagePart) -> Self {
        let text = |path: &FsPath| path.as_str().to_owned();
        Self {
            files: part.files,
            directories: part.directories,
            bytes: part.bytes,
            unloaded: part.unloaded.iter().map(text).collect(),
            next: part.next.as_ref().map(text),
            position: part.position.get(),
        }
    }
}

impl TryFrom<wire::UsageResult> for UsagePart {
    type Error = ConvertError;
    fn try_from(part: wire::UsageResult) -> Result<Self, ConvertError> {
        check_length(part.unloaded.len(), MAX_UNLOADED, "usage.unloaded")?;
        let unloaded = part.unloaded.iter();
        Ok(Self {
            files: part.files,
            directories: part.directories,
            bytes: part.bytes,
            unloaded: unloaded
                .map(|dir| path(dir, "usage.unloaded"))
                .collect::<Result<_, _>>()?,
            next: optional_path(part.next.as_ref(), "usage.next")?,
            position: LogIndex::new(part.position),
        })
    }
}

impl From<&Absent> for wire::Absent {
    fn from(absent: &Absent) -> Self {
        Self {
            dir: absent.dir.as_str().to_owned(),
            dir_inode: absent.dir_inode.get(),
            mount: absent.mount.map(MountId::get),
            name: absent.name.clone(),
            position: absent.position.get(),
            interval: Some((&absent.interval).into()),
            age_micros: absent.age.map(whole_micros),
            unloaded_since: absent.unloaded_since.map(LogIndex::get),
            expired_before: absent.expired_before.get(),
            checks_each_use: absent.checks_each_use,
        }
    }
}

impl TryFrom<wire::Absent> for Absent {
    type Error = ConvertError;
    fn try_from(absent: wire::Absent) -> Result<Self, ConvertError> {
        Ok(Self {
            dir: path(&absent.dir, "absent.dir")?,
            dir_inode: InodeId::new(absent.dir_inode),
            mount: absent.mount.map(MountId::new),
            name: text(absent.name, MAX_TEXT_LEN, "absent.name")?,
            position: LogIndex::new(absent.position),
            interval: message(absent.interval, "absent.interval")?,
            age: absent.age_micros.map(Duration::from_micros),
            unloaded_since: absent.unloaded_since.map(LogIndex::new),
            expired_before: LogIndex::new(absent.expired_before),
            checks_each_use: absent.checks_each_use,
        })
    }
}

impl From<&DetachedFile> for wire::DetachedFile {
    fn from(file: &DetachedFile) -> Self {
        Self {
            inode: file.inode.get(),
            source: file.source.as_ref().map(Into::into),
            size: file.size,
            content: file.content.map(|content| content.get().into()),
            block_size_log2: file.block_size.map_or(0, |size| size.log2().into()),
        }
    }
}

impl TryFrom<wire::DetachedFile> for DetachedFile {
    type Error = ConvertError;
    fn try_from(file: wire::DetachedFile) -> Result<Self, ConvertError> {
        Ok(Self {
            inode: InodeId::new(file.inode),
            source: optional(file.source)?,
            size: file.size,
            content: file.content.map(|content| ContentId::new(content.into())),
            block_size: match file.block_size_log2 {
                0 => None,
                log2 => Some(block_size(log2, "detached.block_size_log2")?),
            },
        })
    }
}

impl From<&ClusterView> for wire::ClusterView {
    fn from(view: &ClusterView) -> Self {
        Self {
            epoch: view.epoch,
            nodes: messages(&view.nodes),
        }
    }
}

impl TryFrom<wire::ClusterView> for ClusterView {
    type Error = ConvertError;
    fn try_from(view: wire::ClusterView) -> Result<Self, ConvertError> {
        Ok(Self {
            epoch: view.epoch,
            nodes: list(view.nodes, MAX_LIST_LEN, "view.nodes")?,
        })
    }
}

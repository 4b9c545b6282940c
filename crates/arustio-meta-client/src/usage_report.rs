//! The report in which a client sends its usage counters to the leader.

use std::time::Duration;

use arustio_client_core::config::ClientKind;
use arustio_client_core::telemetry::miss_log::FileMiss;
use arustio_proto::common::v1::Caller;
use arustio_proto::meta::v1 as wire;
use arustio_types::client_usage::ClientUsage;
use arustio_types::{MountId, NodeId};

/// The files that a FUSE mount has failed to publish, and whose data is only on its local disk.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct FailedPublishes {
    /// The number of files.
    pub count: u64,
    /// The namespace path of one of them.
    pub path: String,
    /// The local file that holds its data.
    pub staging_file: String,
}

/// A client's usage since its previous report, and its current state.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct UsageReport {
    /// The report's number, from 1. The leader ignores a number that it has already received.
    pub sequence: u64,
    /// The kind of program that contains the client.
    pub kind: ClientKind,
    /// The usage of each mount since the previous report.
    pub mounts: Vec<(MountId, ClientUsage)>,
    /// The files that were read whole from a store since the previous report.
    pub misses: Vec<FileMiss>,
    /// The time that `mounts` covers.
    pub period: Duration,
    /// The usage since the client connected.
    pub total: ClientUsage,
    /// The block nodes that the client cannot reach.
    pub unreachable_nodes: Vec<NodeId>,
    /// The files that the client's FUSE mount has failed to publish, if any.
    pub failed_publishes: Option<FailedPublishes>,
    /// Whether the client serves expired metadata, because a store does not respond.
    pub serves_expired: bool,
    /// Whether the client is closing.
    pub is_final: bool,
}

impl UsageReport {
    /// Returns the request that sends this report from this process.
    pub(super) fn to_request(&self, caller: Caller) -> wire::ReportUsageRequest {
        let mount = |(mount, usage): &(MountId, ClientUsage)| wire::MountUsage {
            mount: mount.get(),
            usage: Some(usage.into()),
        };
        let missed_file = |miss: &FileMiss| wire::MissedFile {
            mount: miss.mount.get(),
            path: miss.path.to_string(),
            bytes: miss.bytes,
            age: Some(miss.read_at.elapsed().into()),
        };
        let failed = |failed: FailedPublishes| wire::FailedPublishes {
            count: failed.count,
            path: failed.path,
            staging_file: failed.staging_file,
        };
        let system = rustix::system::uname();
        wire::ReportUsageRequest {
            caller: Some(caller),
            sequence: self.sequence,
            description: Some(wire::ClientDescription {
                host: system.nodename().to_string_lossy().into_owned(),
                pid: std::process::id(),
                kind: self.kind.name().to_owned(),
                version: env!("CARGO_PKG_VERSION").to_owned(),
            }),
            mounts: self.mounts.iter().map(mount).collect(),
            missed_files: self.misses.iter().map(missed_file).collect(),
            period: Some(self.period.into()),
            total: Some((&self.total).into()),
            unreachable_nodes: self.unreachable_nodes.iter().map(|id| id.get()).collect(),
            failed_publishes: self.failed_publishes.clone().map(failed),
            serves_expired: self.serves_expired,
            closed: self.is_final,
        }
    }
}

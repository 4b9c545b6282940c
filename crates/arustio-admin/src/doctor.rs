//! Diagnoses a cluster: collects the state of its servers, stores and pending operations, and
//! reports each problem with its fix.
//!
//! This module does the I/O. The functions in `rules` decide what is a problem.

mod rules;

use std::collections::BTreeMap;
use std::time::Duration;

use arustio_client::{
    Builder, Client, ClientConfig, FsError, MountControl as _, RecoveryControl as _, Result,
};
use arustio_meta_client::leader_router::request;
use arustio_proto::admin::v1 as wire;
use arustio_proto::admin::v1::admin_service_client::AdminServiceClient;
use arustio_proto::node::v1::ServerStatus;
use arustio_types::{ErrorKind, WallClock};
use futures::future::join_all;
use futures::{StreamExt as _, stream};
use tokio::net::TcpStream;
use tokio::time::timeout;

use crate::{Admin, BlockNodes, GroupMember, MetadataGroup};

/// The maximum number of ports or stores that are probed concurrently.
const MAX_CONCURRENT_PROBES: usize = 32;

/// A group of related findings.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
#[non_exhaustive]
pub enum DoctorCheck {
    /// The metadata servers have a leader, and all of them respond.
    Quorum,
    /// The block nodes are running.
    Nodes,
    /// This host and the active clients can connect to the servers.
    Ports,
    /// The clocks of the servers and of this host agree.
    Clocks,
    /// The servers and this client run the same release, and no server links an outdated RocksDB.
    Versions,
    /// The metadata disks have free space, and the cache directories work.
    Disks,
    /// No certificate is about to expire.
    Certificates,
    /// This host can list the store of every mount, and few store requests of clients fail.
    Stores,
    /// No pending operation is stuck.
    Operations,
}

impl DoctorCheck {
    /// All checks, in the order in which they are shown.
    pub const ALL: [Self; 9] = [
        Self::Quorum,
        Self::Nodes,
        Self::Ports,
        Self::Clocks,
        Self::Versions,
        Self::Disks,
        Self::Certificates,
        Self::Stores,
        Self::Operations,
    ];

    /// Returns the check's name in lowercase, such as `quorum`.
    pub const fn name(self) -> &'static str {
        match self {
            Self::Quorum => "quorum",
            Self::Nodes => "nodes",
            Self::Ports => "ports",
            Self::Clocks => "clocks",
            Self::Versions => "versions",
            Self::Disks => "disks",
            Self::Certificates => "certificates",
            Self::Stores => "stores",
            Self::Operations => "operations",
        }
    }
}

/// One problem that [`diagnose`] has found.
#[derive(Debug, Clone, PartialEq, Eq)]
#[non_exhaustive]
pub struct DoctorFinding {
    /// The check that found it.
    pub check: DoctorCheck,
    /// A stable identifier for programs, such as `clock_skew`. `docs/operations/monitoring.md`
    /// lists them.
    pub code: &'static str,
    /// What is wrong. It may contain control characters.
    pub message: String,
    /// What the operator can do about it.
    pub fix: &'static str,
}

/// The result of [`diagnose`].
#[derive(Debug, Clone, Default, PartialEq, Eq)]
#[non_exhaustive]
pub struct Diagnosis {
    /// Whether the metadata service has a leader, and so serves requests.
    pub is_available: bool,
    /// The problems that were found.
    pub findings: Vec<DoctorFinding>,
    /// Risks that are acceptable in a trial, and so do not count as problems.
    pub warnings: Vec<DoctorFinding>,
    /// What could not be checked, and why. The text may contain control characters.
    pub skipped: Vec<(DoctorCheck, String)>,
}

/// A server's description of itself.
#[derive(Debug, Clone)]
struct InspectedServer {
    status: ServerStatus,
    /// How far the server's clock is ahead of this host's, in milliseconds.
    clock_offset_millis: i64,
    /// The time since the server sent `status`.
    age: Duration,
}

/// Checks the cluster at `config.addresses`, without changing it. `clock` is this host's clock.
///
/// Each request and probe is limited by [`ClientConfig::request_timeout`]. Without a leader, the
/// servers that respond are still checked.
///
/// # Errors
/// Returns `Unauthenticated` or `PermissionDenied` unless the caller is an administrator. An
/// unreachable cluster is a finding, not an error.
pub async fn diagnose(config: &ClientConfig, clock: &dyn WallClock) -> Result<Diagnosis> {
    let admin = Admin::new(config)?;
    let overview = Box::pin(admin.overview()).await?;
    let mut diagnosis = Diagnosis {
        is_available: overview.nodes.is_some(),
        findings: overview.health.reasons.iter().map(rules::health).collect(),
        ..Diagnosis::default()
    };
    let Some(group) = &overview.group else {
        diagnosis.skip(&DoctorCheck::ALL[1..], "no metadata server responds");
        return Ok(diagnosis);
    };
    let servers = Box::pin(admin.inspect_servers(group, clock, &mut diagnosis)).await;
    diagnosis.add_server_findings(rules::servers(&servers));
    diagnosis.warnings = servers.iter().filter_map(rules::outdated_rocksdb).collect();
    diagnosis.skip_silent_servers(group, overview.nodes.as_ref(), &servers);
    let ports = ports(group, overview.nodes.as_ref(), &servers);
    let probes =
        stream::iter(ports).map(|(name, address)| probe_port(name, address, admin.timeout));
    let closed: Vec<_> = probes.buffered(MAX_CONCURRENT_PROBES).collect().await;
    diagnosis.findings.extend(closed.into_iter().flatten());

    let need_leader = [
        DoctorCheck::Nodes,
        DoctorCheck::Stores,
        DoctorCheck::Operations,
    ];
    if !diagnosis.is_available {
        diagnosis.skip(&need_leader, "there is no leader");
    } else if let Err(error) = Box::pin(diagnosis.check_namespace(config)).await {
        diagnosis.is_available = !error.is_outage();
        diagnosis.findings.push(rules::namespace(&error));
        diagnosis.skip(&need_leader[1..], "a metadata request failed");
    }
    Ok(diagnosis)
}

impl Admin {
    /// Returns every metadata server that responds, and the other servers that have reported to one
    /// of them, ordered by address.
    async fn inspect_servers(
        &self,
        group: &MetadataGroup,
        clock: &dyn WallClock,
        diagnosis: &mut Diagnosis,
    ) -> Vec<InspectedServer> {
        let members = group.members.iter();
        let results = join_all(members.map(|member| self.inspect(group, member, clock))).await;
        let mut servers: Vec<InspectedServer> = Vec::new();
        for (member, result) in group.members.iter().zip(results) {
            match result {
                Ok(inspected) => servers.extend(inspected),
                // The health already has a reason for this member.
                Err(_) if member.progress.is_some_and(|progress| !progress.active) => {}
                Err(error) => diagnosis
                    .findings
                    .push(rules::silent_member(member, &error)),
            }
        }
        // A server may have reported to several members. The latest report is inserted last.
        servers.sort_by_key(|server| std::cmp::Reverse(server.age));
        let by_address = servers
            .into_iter()
            .map(|it| (it.status.address.clone(), it));
        let latest: BTreeMap<_, _> = by_address.collect();
        latest.into_values().collect()
    }

    async fn inspect(
        &self,
        group: &MetadataGroup,
        member: &GroupMember,
        clock: &dyn WallClock,
    ) -> Result<Vec<InspectedServer>> {
        let address = if member.id == group.responder_id {
            &group.server
        } else {
            member.known_address()?
        };
        let message = wire::GetServerStatusRequest {
            member: member.id.get(),
        };
        let send = |channel, time_left| async move {
            let rpc = request(message, time_left);
            AdminServiceClient::new(channel)
                .get_server_status(rpc)
                .await
        };
        let sent = clock.now().millis();
        let response = self.router.call_server(address, self.timeout, send).await;
        let received = clock.now().millis();
        let response = response.map_err(|failed| failed.into_query_error())?;
        let Some(own) = response.own else {
            let message = "the server sent an empty status; please report this bug";
            return Err(FsError::new(ErrorKind::Internal, message));
        };
        // The server read its clock at some time during the request, so a slow response is no skew.
        let closest = own.now_millis.min(received).max(sent);
        let offset = own.now_millis.saturating_sub(closest);
        let own = InspectedServer {
            status: own,
            clock_offset_millis: offset,
            age: Duration::ZERO,
        };
        let others = response.others.into_iter().filter_map(|other| {
            Some(InspectedServer {
                status: other.status?,
                clock_offset_millis: offset.saturating_add(other.clock_offset_millis),
                age: other.age?.into(),
            })
        });
        Ok(others.chain([own]).collect())
    }
}

impl Diagnosis {
    fn skip(&mut self, checks: &[DoctorCheck], reason: &str) {
        let skipped = checks.iter().map(|check| (*check, reason.to_owned()));
        self.skipped.extend(skipped);
    }

    /// Adds `findings`. One that names a full disk replaces the health's reason, which does not.
    fn add_server_findings(&mut self, findings: Vec<DoctorFinding>) {
        if findings.iter().any(|it| it.code == "disk_full") {
            self.findings.retain(|it| it.code != "disk_full");
        }
        self.findings.extend(findings);
    }

    /// Records the members, live block nodes and S3 servers whose status is not in `servers`.
    fn skip_silent_servers(
        &mut self,
        group: &MetadataGroup,
        nodes: Option<&BlockNodes>,
        servers: &[InspectedServer],
    ) {
        let nodes = nodes.iter().flat_map(|nodes| &nodes.nodes);
        let nodes = nodes.filter(|node| node.is_alive || node.state() == "s3");
        let members = group.members.iter().map(|member| &member.address);
        let expected = members.chain(nodes.map(|node| &node.entry.node.address));
        let silent =
            expected.filter(|address| !address.is_empty() && !has_status(servers, address));
        let mut silent: Vec<&str> = silent.map(String::as_str).collect();
        silent.sort_unstable();
        silent.dedup();
        if !silent.is_empty() {
            let checks = [
                DoctorCheck::Clocks,
                DoctorCheck::Versions,
                DoctorCheck::Disks,
                DoctorCheck::Certificates,
            ];
            self.skip(&checks, &format!("no status from {}", silent.join(", ")));
        }
    }

    /// Checks the stores and the pending operations.
    async fn check_namespace(&mut self, config: &ClientConfig) -> Result<()> {
        let fs = Builder::new().config(config.clone()).connect().await?;
        let checked = self.check_with(&fs, config.request_timeout).await;
        fs.close().await?;
        checked
    }

    async fn check_with(&mut self, fs: &Client, limit: Duration) -> Result<()> {
        let (mounts, pending) = tokio::try_join!(fs.mounts(), fs.pending())?;
        // The findings for single operations replace the health's summary of them.
        self.findings
            .retain(|finding| finding.check != DoctorCheck::Operations);
        self.findings
            .extend(pending.iter().filter_map(rules::pending));
        let probes = stream::iter(mounts).map(|mount| async move {
            let listed = timeout(limit, fs.check_store(mount.id)).await;
            let timed_out = || FsError::new(ErrorKind::Timeout, "the store does not respond");
            (mount, listed.unwrap_or_else(|_| Err(timed_out())))
        });
        let mut results = probes.buffered(MAX_CONCURRENT_PROBES);
        while let Some((mount, listed)) = results.next().await {
            match listed {
                Ok(()) => {}
                Err(error) if error.kind() == ErrorKind::Unsupported => {
                    self.skip(&[DoctorCheck::Stores], error.message());
                }
                Err(error) => self.findings.push(rules::store(&mount.spec, &error)),
            }
        }
        Ok(())
    }
}

fn has_status(servers: &[InspectedServer], address: &str) -> bool {
    servers.iter().any(|it| it.status.address == address)
}

/// Returns the name and the address of each port of a running server that clients connect to.
fn ports(
    group: &MetadataGroup,
    nodes: Option<&BlockNodes>,
    servers: &[InspectedServer],
) -> Vec<(&'static str, String)> {
    let members = group.members.iter().map(|member| &member.address);
    let grpc = members.filter(|address| has_status(servers, address));
    let nodes = nodes.iter().flat_map(|nodes| &nodes.nodes);
    let live = nodes.filter(|node| node.is_alive);
    let frames = live.filter_map(|node| node.entry.node.data.frames.as_ref());
    let s3 = servers
        .iter()
        .filter_map(|it| it.status.s3_address.as_ref());
    grpc.map(|address| ("gRPC", address.clone()))
        .chain(frames.map(|address| ("block", address.clone())))
        .chain(s3.map(|address| ("S3", address.clone())))
        .collect()
}

async fn probe_port(name: &'static str, address: String, limit: Duration) -> Option<DoctorFinding> {
    let cause = match timeout(limit, TcpStream::connect(&address)).await {
        Ok(Ok(_)) => return None,
        Ok(Err(error)) => error.to_string(),
        Err(_) => "no response".to_owned(),
    };
    Some(rules::port(name, &address, &cause))
}

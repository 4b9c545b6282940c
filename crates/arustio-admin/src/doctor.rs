//! Diagnoses a cluster: adds probes from this host to the cluster's health.
//!
//! Everything that the servers can observe themselves is a rule in `health`.

use std::time::Duration;

use arustio_client::{Builder, Client, ClientConfig, FsError, MountControl as _, Result};
use arustio_types::meta::mount::MountSpec;
use arustio_types::{ErrorKind, WallClock};
use futures::{StreamExt as _, stream};
use tokio::net::TcpStream;
use tokio::time::timeout;

use crate::health::servers::{clock_skew, median_clock_offset};
use crate::health::{ClusterOverview, DoctorCheck, HealthReason, HealthStatus, warning};
use crate::servers::ServerReport;
use crate::{Admin, GroupMember};

/// The maximum number of ports or stores that are probed concurrently.
const MAX_CONCURRENT_PROBES: usize = 32;

/// The result of [`diagnose`].
#[derive(Debug, Clone, Default, PartialEq, Eq)]
#[non_exhaustive]
pub struct Diagnosis {
    /// Whether the metadata service has a leader, and so serves requests.
    pub is_available: bool,
    /// The reasons of the cluster's health, and the probes that failed.
    pub findings: Vec<HealthReason>,
    /// The risks that do not count as problems.
    pub warnings: Vec<HealthReason>,
    /// What could not be checked, and why. The text may contain control characters.
    pub skipped: Vec<(DoctorCheck, String)>,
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
    let sent = clock.now().millis();
    let overview = Box::pin(admin.overview()).await?;
    let received = clock.now().millis();
    let mut diagnosis = Diagnosis {
        is_available: overview.nodes.is_some(),
        findings: overview.health.reasons.clone(),
        warnings: overview.health.warnings.clone(),
        skipped: Vec::new(),
    };
    if overview.group.is_none() {
        diagnosis.skip(&DoctorCheck::ALL[1..], "no metadata server responds");
        return Ok(diagnosis);
    }
    let servers = &overview.servers;
    diagnosis
        .findings
        .extend(own_clock(servers, sent, received));
    diagnosis.warnings.extend(own_version(servers));
    diagnosis.skip_silent_servers(&overview);
    if (overview.summary.as_ref()).is_some_and(|summary| summary.backup.is_none()) {
        let reason = "backup.location is not set, so there are no scheduled backups";
        diagnosis.skip(&[DoctorCheck::Backups], reason);
    }
    let probes = stream::iter(ports(&overview))
        .map(|(name, address)| probe_port(name, address, admin.timeout));
    let closed: Vec<_> = probes.buffered(MAX_CONCURRENT_PROBES).collect().await;
    diagnosis.findings.extend(closed.into_iter().flatten());

    if !diagnosis.is_available {
        let need_leader = [
            DoctorCheck::Nodes,
            DoctorCheck::Tokens,
            DoctorCheck::Stores,
            DoctorCheck::Operations,
            DoctorCheck::Backups,
        ];
        diagnosis.skip(&need_leader, "there is no leader");
    } else if let Err(error) = Box::pin(diagnosis.check_stores(config)).await {
        diagnosis.is_available = !error.is_outage();
        let fix = "run this command again; if the error persists, check the leader's log";
        let finding = failed_probe(DoctorCheck::Quorum, "query_failed", error.to_string(), fix);
        diagnosis.findings.push(finding);
        diagnosis.skip(&[DoctorCheck::Stores], "a metadata request failed");
    }
    Ok(diagnosis)
}

impl Diagnosis {
    fn skip(&mut self, checks: &[DoctorCheck], reason: &str) {
        let skipped = checks.iter().map(|check| (*check, reason.to_owned()));
        self.skipped.extend(skipped);
    }

    /// Records the members, live block nodes and S3 servers that have not reported their status.
    fn skip_silent_servers(&mut self, overview: &ClusterOverview) {
        let members = overview.group.iter().flat_map(|group| &group.members);
        let nodes = overview.nodes.iter().flat_map(|nodes| &nodes.nodes);
        let nodes = nodes.filter(|node| node.is_alive || node.state() == "s3");
        let members = members.map(|member| member.address.as_str());
        let expected = members.chain(nodes.map(|node| node.entry.node.address.as_str()));
        let servers = &overview.servers;
        let has_status = |address: &str| servers.iter().any(|it| it.status.address == address);
        let silent = expected.filter(|address| !address.is_empty() && !has_status(address));
        let mut silent: Vec<&str> = silent.collect();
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

    /// Lists the store of every mount.
    async fn check_stores(&mut self, config: &ClientConfig) -> Result<()> {
        let fs = Builder::new().config(config.clone()).connect().await?;
        let checked = self.check_with(&fs, config.request_timeout).await;
        fs.close().await?;
        checked
    }

    async fn check_with(&mut self, fs: &Client, limit: Duration) -> Result<()> {
        let mounts = fs.mounts().await?;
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
                Err(error) => self.findings.push(failed_store(&mount.spec, &error)),
            }
        }
        Ok(())
    }
}

fn failed_probe(
    check: DoctorCheck,
    code: &'static str,
    message: String,
    fix: &'static str,
) -> HealthReason {
    HealthReason {
        status: HealthStatus::Degraded,
        check,
        code,
        message,
        fix,
    }
}

/// Checks this host's clock, which showed `sent` and `received` before and after the request for
/// `servers`.
fn own_clock(servers: &[ServerReport], sent: i64, received: i64) -> Option<HealthReason> {
    let responder = servers.iter().find(|server| server.age.is_none())?;
    let offset = median_clock_offset(servers);
    let cluster_now = responder.status.now_millis.saturating_add(offset);
    // The server read its clock at some time during the request, so a slow response is no skew.
    let closest = cluster_now.min(received).max(sent);
    clock_skew("this host", closest.saturating_sub(cluster_now))
}

/// Warns if no server runs this client's release.
fn own_version(servers: &[ServerReport]) -> Option<HealthReason> {
    let own = env!("CARGO_PKG_VERSION");
    if servers.iter().any(|server| server.version() == own) {
        return None;
    }
    let other = servers.first()?.version();
    let message = format!("this client runs release {own}, but the servers run {other}");
    let fix = "install the same release on the servers and the clients";
    Some(warning("version_mismatch", message, fix))
}

/// Returns the name and the address of each port of a running server that clients connect to.
fn ports(overview: &ClusterOverview) -> Vec<(&'static str, String)> {
    let servers = &overview.servers;
    let is_running = |member: &GroupMember| match member.progress {
        Some(progress) => progress.active,
        None => servers.iter().any(|it| it.is_current_for(member.id)),
    };
    let members = overview.group.iter().flat_map(|group| &group.members);
    let running = members.filter(|member| !member.address.is_empty() && is_running(member));
    let nodes = overview.nodes.iter().flat_map(|nodes| &nodes.nodes);
    let live = nodes.filter(|node| node.is_alive);
    let frames = live.filter_map(|node| node.entry.node.data.frames.as_ref());
    let s3 = servers
        .iter()
        .filter_map(|it| it.status.s3_address.as_ref());
    running
        .map(|member| ("gRPC", member.address.clone()))
        .chain(frames.map(|address| ("block", address.clone())))
        .chain(s3.map(|address| ("S3", address.clone())))
        .collect()
}

async fn probe_port(name: &'static str, address: String, limit: Duration) -> Option<HealthReason> {
    let cause = match timeout(limit, TcpStream::connect(&address)).await {
        Ok(Ok(_)) => return None,
        Ok(Err(error)) => error.to_string(),
        Err(_) => "no response".to_owned(),
    };
    let message = format!("this host cannot connect to the {name} port at {address}: {cause}");
    let fix = "allow the port in the firewall, or start that server with an --advertise address \
               that clients can reach";
    let finding = failed_probe(DoctorCheck::Ports, "port_unreachable", message, fix);
    Some(finding)
}

/// Reports a store that this host cannot list.
fn failed_store(mount: &MountSpec, error: &FsError) -> HealthReason {
    let uri = &mount.uri;
    let path = &mount.path;
    let cause = error.message();
    let message = format!("this host cannot list {uri}, which is mounted at {path}: {cause}");
    let (code, fix) = match error.kind() {
        ErrorKind::Unauthenticated | ErrorKind::PermissionDenied => (
            "store_denied",
            "fix the store's policy, or replace the credentials with: arustio fs update-mount",
        ),
        _ => (
            "store_unreachable",
            "check that the store exists and that this host can reach its endpoint; to change the \
             endpoint, run: arustio fs update-mount",
        ),
    };
    failed_probe(DoctorCheck::Stores, code, message, fix)
}

//! The health of a cluster: a status, and the reasons for it.
//!
//! `ClusterHealth::assess` is the only place that decides it. The report, the doctor, the console
//! and the leader's metrics all use that function. A new rule needs a code in [`DoctorCheck::codes`].

mod checks;
pub(crate) mod servers;

use std::time::Duration;

use arustio_client::{FsError, Result};
use arustio_proto::admin::v1 as wire;
use arustio_types::{ErrorKind, NodeId};

pub use self::checks::DoctorCheck;
use crate::nodes::{BlockNodes, PinProblem, nodes_from_wire};
use crate::servers::{ServerReport, reports_from_wire};
use crate::summary::{ClusterSummary, ExpiringTokens, PublishFailure, summary_from_wire};
use crate::{Admin, GroupMember, MetadataGroup, group_from_wire};

mod backup;

/// The share of recent store requests that must have failed to degrade the cluster, in percent.
/// Stores fail a few requests in normal operation, and clients retry those.
const MIN_STORE_ERROR_PERCENT: u64 = 5;
/// The number of recent store requests that must have failed to degrade the cluster, so that one
/// retry in an idle cluster does not.
const MIN_STORE_ERRORS: u64 = 10;
/// The share of a mount's recent store requests that must be misses that no loader has filled, in
/// percent. A few occur whenever a block node restarts.
const MIN_UNFILLED_PERCENT: u64 = 1;

/// How well a cluster works, ordered from best to worst.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
pub enum HealthStatus {
    /// No problem is known.
    Healthy,
    /// The cluster serves requests, but some are slower or fail, or it has lost redundancy.
    Degraded,
    /// The metadata service does not serve requests.
    Unavailable,
}

impl HealthStatus {
    /// All statuses, from best to worst.
    pub const ALL: [Self; 3] = [Self::Healthy, Self::Degraded, Self::Unavailable];

    /// Returns `healthy`, `degraded` or `unavailable`.
    pub const fn name(self) -> &'static str {
        match self {
            Self::Healthy => "healthy",
            Self::Degraded => "degraded",
            Self::Unavailable => "unavailable",
        }
    }
}

/// One reason why a cluster is not healthy, or a warning.
#[derive(Debug, Clone, PartialEq, Eq)]
#[non_exhaustive]
pub struct HealthReason {
    /// The status that this reason causes, which is `Healthy` for a warning.
    pub status: HealthStatus,
    /// The check under which the doctor shows it.
    pub check: DoctorCheck,
    /// A stable identifier for programs, such as `disk_full`. `docs/operations/monitoring.md` lists
    /// them.
    pub code: &'static str,
    /// What is wrong. It may contain paths and control characters.
    pub message: String,
    /// What the operator can do about it.
    pub fix: &'static str,
}

/// The health of a cluster, as returned by [`Admin::health`].
#[derive(Debug, Clone, PartialEq, Eq)]
#[non_exhaustive]
pub struct ClusterHealth {
    /// The worst status among `reasons`, or `Healthy` if there are none.
    pub status: HealthStatus,
    /// The problems that were found.
    pub reasons: Vec<HealthReason>,
    /// The risks that need attention, but do not change the status.
    pub warnings: Vec<HealthReason>,
}

/// A cluster's health and the state from which it was determined, as returned by
/// [`Admin::overview`].
#[derive(Debug, Clone, PartialEq)]
#[non_exhaustive]
pub struct ClusterOverview {
    /// The cluster's health.
    pub health: ClusterHealth,
    /// The metadata servers, or `None` if none of them responded.
    pub group: Option<MetadataGroup>,
    /// The block nodes, or `None` if there is no leader.
    pub nodes: Option<BlockNodes>,
    /// The traffic and the pending operations, or `None` if there is no leader.
    pub summary: Option<ClusterSummary>,
    /// The servers of all roles that have reported in the last minute, ordered by address.
    pub servers: Vec<ServerReport>,
}

impl ClusterOverview {
    /// Returns the report of the metadata server `member`, or `None` if it has stopped reporting.
    pub fn member_report(&self, member: NodeId) -> Option<&ServerReport> {
        self.servers.iter().find(|it| it.is_current_for(member))
    }
}

impl Admin {
    /// Returns the cluster's health. This is short for the `health` of [`overview`](Self::overview).
    ///
    /// # Errors
    /// Fails as `overview` does.
    pub async fn health(&self) -> Result<ClusterHealth> {
        Ok(self.overview().await?.health)
    }

    /// Returns the cluster's health, servers, block nodes and traffic. This method is cancel safe.
    ///
    /// If no server responds or there is no leader, the result has the status `Unavailable`.
    ///
    /// # Errors
    /// Returns `Unauthenticated` or `PermissionDenied` unless the caller is an administrator.
    pub async fn overview(&self) -> Result<ClusterOverview> {
        let (group, servers) = match Box::pin(self.group_and_servers()).await {
            Ok(found) => found,
            Err(error) if is_outage(&error) => return Ok(unreachable(&error)),
            Err(error) => return Err(error),
        };
        if group.leader.is_none() {
            return Ok(without_leader(group, servers));
        }
        match tokio::try_join!(self.nodes(), self.summary()) {
            Ok((nodes, summary)) => Ok(ClusterOverview {
                health: ClusterHealth::assess(&group, &servers, &nodes, &summary),
                group: Some(group),
                nodes: Some(nodes),
                summary: Some(summary),
                servers,
            }),
            Err(error) if is_outage(&error) => Ok(without_leader(group, servers)),
            Err(error) => Err(error),
        }
    }

    /// Returns the state that any metadata server can report, even without a leader.
    async fn group_and_servers(&self) -> Result<(MetadataGroup, Vec<ServerReport>)> {
        let group = self.group().await?;
        let servers = self.server_reports(&group).await?;
        Ok((group, servers))
    }
}

impl ClusterHealth {
    /// Returns the health of a cluster whose leader has reported this state.
    fn assess(
        group: &MetadataGroup,
        servers: &[ServerReport],
        nodes: &BlockNodes,
        summary: &ClusterSummary,
    ) -> Self {
        let mut reasons = Vec::from_iter(group.leader.is_none().then(no_leader));
        reasons.extend(server_reasons(group, servers));
        reasons.extend(operation_reasons(summary));
        reasons.extend(summary.expiring_tokens.as_ref().map(token_warning));
        reasons.extend(node_reasons(nodes));
        reasons.extend(nodes.pin_problems.iter().map(pin_reason));
        reasons.extend(traffic_reasons(summary));
        reasons.extend(backup::reasons(summary));
        Self::from_reasons(reasons)
    }

    /// Returns the health that the leader's own responses imply.
    ///
    /// # Errors
    /// Fails if a block node's record is invalid.
    #[doc(hidden)]
    pub fn assess_responses(
        group: wire::GetGroupResponse,
        nodes: wire::ListNodesResponse,
        summary: wire::GetSummaryResponse,
        servers: wire::GetServerStatusResponse,
    ) -> Result<Self> {
        let group = group_from_wire(String::new(), group);
        let nodes = nodes_from_wire(nodes)?;
        let summary = summary_from_wire(summary);
        let servers = reports_from_wire(servers, &group);
        Ok(Self::assess(&group, &servers, &nodes, &summary))
    }

    /// Returns the reasons, and then the warnings.
    pub fn problems(&self) -> impl Iterator<Item = &HealthReason> {
        self.reasons.iter().chain(&self.warnings)
    }

    fn from_reasons(problems: Vec<HealthReason>) -> Self {
        let worst = problems.iter().map(|problem| problem.status).max();
        let (warnings, reasons) = problems
            .into_iter()
            .partition(|problem| problem.status == HealthStatus::Healthy);
        Self {
            status: worst.unwrap_or(HealthStatus::Healthy),
            reasons,
            warnings,
        }
    }
}

fn is_outage(error: &FsError) -> bool {
    matches!(error.kind(), ErrorKind::Unavailable | ErrorKind::Timeout)
}

fn without_leader(mut group: MetadataGroup, servers: Vec<ServerReport>) -> ClusterOverview {
    // The server that has responded may not have noticed yet that its leader has lost the majority.
    group.leader = None;
    let mut reasons = vec![no_leader()];
    reasons.extend(server_reasons(&group, &servers));
    ClusterOverview {
        health: ClusterHealth::from_reasons(reasons),
        group: Some(group),
        nodes: None,
        summary: None,
        servers,
    }
}

fn unreachable(error: &FsError) -> ClusterOverview {
    let reason = HealthReason {
        status: HealthStatus::Unavailable,
        check: DoctorCheck::Quorum,
        code: "metadata_unreachable",
        message: error.message().to_owned(),
        fix: "check that the metadata servers are running and that this host can reach them",
    };
    ClusterOverview {
        health: ClusterHealth::from_reasons(vec![reason]),
        group: None,
        nodes: None,
        summary: None,
        servers: Vec::new(),
    }
}

fn no_leader() -> HealthReason {
    HealthReason {
        status: HealthStatus::Unavailable,
        check: DoctorCheck::Quorum,
        code: "no_leader",
        message: "the metadata servers have no leader".to_owned(),
        fix: "start a majority of them, and check that they can reach each other; if a majority is \
              lost permanently, see `arustio-server metadata recover --help`",
    }
}

fn degraded(code: &'static str, message: String, fix: &'static str) -> HealthReason {
    HealthReason {
        status: HealthStatus::Degraded,
        check: DoctorCheck::of_code(code),
        code,
        message,
        fix,
    }
}

pub(crate) fn warning(code: &'static str, message: String, fix: &'static str) -> HealthReason {
    HealthReason {
        status: HealthStatus::Healthy,
        ..degraded(code, message, fix)
    }
}

/// Formats `duration` in the largest unit that fits at least twice, such as `90s` or `3h`.
fn rounded(duration: Duration) -> String {
    let seconds = duration.as_secs();
    let mut units = [(86_400, "d"), (3_600, "h"), (60, "m")].into_iter();
    let (size, unit) = units
        .find(|(size, _)| seconds >= 2 * size)
        .unwrap_or((1, "s"));
    format!("{}{unit}", seconds / size)
}

/// Applies the rules that need no leader.
fn server_reasons(group: &MetadataGroup, reports: &[ServerReport]) -> Vec<HealthReason> {
    let is_down = |member: &GroupMember| match member.progress {
        Some(progress) => !progress.active,
        None => group.leader.is_none() && !reports.iter().any(|it| it.is_current_for(member.id)),
    };
    let mut reasons = Vec::new();
    for member in group.members.iter().filter(|member| is_down(member)) {
        let id = member.id;
        let address = &member.address;
        let message = format!("member {id} at {address} is not responding");
        let fix = "check that it is running and that the other members can reach it";
        reasons.push(degraded("member_down", message, fix));
    }
    reasons.extend(servers::reasons(reports));
    reasons
}

fn node_reasons(nodes: &BlockNodes) -> Vec<HealthReason> {
    let mut reasons = Vec::new();
    if !nodes.nodes.iter().any(|node| node.state() == "serves") {
        let message = "no block node is serving, so all reads go to the stores".to_owned();
        let fix = "start a server with the block role";
        reasons.push(degraded("no_block_nodes", message, fix));
    }
    for node in &nodes.nodes {
        let name = format!("block node {} at {}", node.id(), node.entry.node.address);
        match node.state() {
            // An operator drains a node in order to stop it.
            "down" if !node.entry.node.draining => {
                let fix = "start it, or remove it with: arustio admin node remove ID";
                reasons.push(degraded("node_down", format!("{name} is down"), fix));
            }
            "draining" => {
                if let Some(error) = node.drain.as_ref().and_then(|drain| drain.error.as_ref()) {
                    let message = format!("{name} cannot move its data: {error}");
                    let fix =
                        "check that the other block nodes are running and can reach each other";
                    reasons.push(degraded("drain_failing", message, fix));
                }
            }
            "serves" => {
                if node.is_saturated {
                    let message = format!("{name} is saturated: clients wait for its transfers");
                    let fix = "add block nodes, or replicas of hot data; if the node's link, disks \
                               and CPU are not busy, check the links of the clients";
                    reasons.push(degraded("node_saturated", message, fix));
                }
                if node.is_at_connection_limit {
                    let message = format!("{name} rejects clients at its connection limit");
                    let fix = "raise its file descriptor limit or frames.connections";
                    reasons.push(degraded("connection_limit", message, fix));
                }
                for tier in node.tiers.iter().filter(|tier| tier.capacity > 0) {
                    let tier_name = format!("the {} tier of {name}", tier.name);
                    let fix = "check the node's log, and the free space of its cache directories";
                    if !tier.writable {
                        let message = format!("{tier_name} accepts no writes");
                        reasons.push(degraded("cache_not_writable", message, fix));
                    } else if tier.directories_off > 0 {
                        let count = tier.directories_off;
                        let message = format!("{tier_name} cannot use {count} of its directories");
                        reasons.push(degraded("cache_directory_off", message, fix));
                    }
                }
            }
            _ => {}
        }
    }
    reasons
}

fn operation_reasons(summary: &ClusterSummary) -> Vec<HealthReason> {
    let mut reasons = Vec::new();
    if summary.lost_files > 0 {
        let message = format!("renames could not move {} of the files", summary.lost_files);
        let fix = "see `arustio fs pending`, restore the files that you need, and dismiss the \
                   reports with: arustio fs pending --settle";
        reasons.push(degraded("file_lost", message, fix));
    }
    if summary.held_operations > 0 {
        let message = format!(
            "a restore or a recovery has held {} of the pending operations",
            summary.held_operations
        );
        let fix = "see `arustio fs pending`, and run it with --confirm PATH or --discard PATH";
        reasons.push(warning("operation_held", message, fix));
    }
    if summary.old_operations > 0 {
        let message = format!(
            "{} of the pending operations started an hour ago, or a day ago for a write",
            summary.old_operations
        );
        let fix = "see `arustio fs pending`, stop the writer if it hangs, and run with access to \
                   the store: arustio fs pending --settle";
        reasons.push(warning("operation_stuck", message, fix));
    }
    reasons
}

/// Warns about expiring tokens. They do not degrade the cluster, because an expiry can be intended.
fn token_warning(tokens: &ExpiringTokens) -> HealthReason {
    let user = &tokens.first_user;
    let time_left = rounded(tokens.time_left);
    let others = match tokens.users {
        0 | 1 => String::new(),
        count => format!(", the first of {count} within 14 days (arustio admin user list)"),
    };
    let message = format!("the access token of {user} expires in {time_left}{others}");
    let fix = "unless that is intended, run: arustio admin user rotate-token NAME --expires 365d \
               --keep-old 14d";
    warning("token_expiring", message, fix)
}

fn pin_reason(problem: &PinProblem) -> HealthReason {
    let PinProblem { path, reason, .. } = problem;
    if problem.exceeds_capacity {
        let message = format!("the pin of {path} no longer fits in the cache: {reason}");
        let fix = "add block nodes, or remove a pin with: arustio fs unpin PATH";
        return degraded("pin_exceeds_cache", message, fix);
    }
    let message = format!("the pin of {path} is not fully cached: {reason}");
    let fix = "wait for the repair, or run with access to the store: arustio fs load PATH";
    degraded("pin_incomplete", message, fix)
}

fn traffic_reasons(summary: &ClusterSummary) -> Vec<HealthReason> {
    let mut reasons = Vec::new();
    if summary.cache_unreachable_clients > 0 {
        let mut message = match summary.cache_unreachable_clients {
            1 => "1 client cannot reach a block node".to_owned(),
            count => format!("{count} clients cannot reach a block node"),
        };
        if let Some(user) = &summary.top_unreachable_user {
            message = format!("{message} (top reporting user: {user})");
        }
        let fix = "see `arustio admin clients`, and their logs for the cause; if the node is \
                   healthy, allow the block port (7412 by default) from their hosts";
        reasons.push(degraded("cache_unreachable", message, fix));
    }
    reasons.extend(store_reasons(summary));
    reasons.extend(loader_reasons(summary));
    if summary.failing_pending > 0 {
        let message = format!(
            "{} of {} pending operations have failed",
            summary.failing_pending, summary.pending
        );
        let fix = "fix the errors that `arustio fs pending` shows";
        reasons.push(degraded("operations_failing", message, fix));
    }
    if summary.stalled_moves > 0 {
        let message = match summary.stalled_moves {
            1 => "1 move has made no progress in its store for 2 minutes".to_owned(),
            count => format!("{count} moves have made no progress in their stores for 2 minutes"),
        };
        let fix = "check the store; if the client has exited, run with access to the store: \
                   arustio fs pending --settle";
        reasons.push(degraded("move_stalled", message, fix));
    }
    if summary.clients_serving_expired > 0 {
        let clients = match summary.clients_serving_expired {
            1 => "1 client serves".to_owned(),
            count => format!("{count} clients serve"),
        };
        let message = format!("{clients} expired metadata, because a store does not respond");
        reasons.push(degraded(
            "store_outage",
            message,
            "find the store with: arustio admin doctor",
        ));
    }
    reasons.extend(summary.failed_publishes.iter().map(publish_reason));
    reasons
}

/// Returns a reason for each mount whose readers fetch a significant share of the data themselves.
fn loader_reasons(summary: &ClusterSummary) -> Vec<HealthReason> {
    let mut reasons = Vec::new();
    for mount in &summary.mounts {
        let misses = mount.recent_unfilled_misses;
        if misses.saturating_mul(100) / mount.recent_ufs_requests.max(1) < MIN_UNFILLED_PERCENT {
            continue;
        }
        let message = format!(
            "loaders cannot read the store of {}, so its readers read uncached (misses in the last \
             5 minutes: {misses})",
            mount.path,
        );
        let fix = "see the logs of the block nodes, which must reach the store; a mount without \
                   credentials must be in identity.allowed_stores";
        reasons.push(degraded("loader_failing", message, fix));
    }
    reasons
}

fn publish_reason(failure: &PublishFailure) -> HealthReason {
    let others = match failure.count {
        0 | 1 => String::new(),
        count => format!(", one of {count} files"),
    };
    let message = format!(
        "a FUSE mount of {} on {} could not publish {}{others}; its data is in {}",
        failure.user, failure.host, failure.path, failure.staging_file
    );
    let fix = "see the mount's log for the cause, copy the data if it is needed, and delete the \
               staging file";
    degraded("publish_failed", message, fix)
}

/// Returns a reason for each mount whose store fails, so that a busy store cannot hide a dead one.
/// If there is none, it checks the total, which also covers the mounts that the summary omits.
fn store_reasons(summary: &ClusterSummary) -> Vec<HealthReason> {
    let mut reasons = Vec::new();
    for mount in &summary.mounts {
        let stores = format!("the store of {}", mount.path);
        reasons.extend(store_reason(
            &stores,
            mount.recent_ufs_errors,
            mount.recent_ufs_requests,
        ));
    }
    if reasons.is_empty() {
        let total = summary.recent_usage.ufs_total();
        reasons.extend(store_reason("the stores", total.errors, total.requests));
    }
    reasons
}

fn store_reason(stores: &str, errors: u64, requests: u64) -> Option<HealthReason> {
    let percent = errors.saturating_mul(100) / requests.max(1);
    (errors >= MIN_STORE_ERRORS && percent >= MIN_STORE_ERROR_PERCENT).then(|| {
        let message =
            format!("{errors} of {requests} requests to {stores} failed in the last 5 minutes");
        let fix = "check the store and its credentials; see: arustio admin clients";
        degraded("store_errors", message, fix)
    })
}

#[cfg(test)]
mod tests;

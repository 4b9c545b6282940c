//! The background job with which a leader whose disk is full hands over its leadership.
//!
//! Such a leader rejects every command that adds metadata, including the first read of a file. A
//! full member is never chosen as the successor, so the leader does not change if all are full. Only
//! then do clients receive `NoSpace`; otherwise they retry until the successor has taken over.

use std::sync::Arc;
use std::sync::atomic::Ordering;
use std::time::Duration;

use arustio_meta::consensus::GroupStatus;
use arustio_proto::admin::v1::ReportedStatus;
use arustio_service::tasks::Ticker;
use arustio_types::NodeId;
use tokio::time::Instant;
use tokio_util::sync::CancellationToken;

use crate::deferred::Deferred;
use crate::node::{MetadataNode, is_leader};
use crate::statuses::Statuses;

const CHECK_INTERVAL: Duration = Duration::from_secs(1);
/// The minimum time between two attempts of one server, because each delays requests.
const COOLDOWN: Duration = Duration::from_secs(30);
const TRANSFER_TIMEOUT: Duration = Duration::from_secs(5);
/// The age up to which a member's free space is trusted. Members report it every 5 s.
const MAX_REPORT_AGE: Duration = Duration::from_secs(15);

/// Runs the job on a metadata server until `stop` is canceled.
pub(crate) async fn run(
    deferred: Arc<Deferred<MetadataNode>>,
    statuses: Statuses,
    stop: CancellationToken,
) {
    let rounds = async {
        let node = deferred.wait().await;
        let started = Instant::now();
        let mut next_attempt = started;
        let mut ticker = Ticker::every(CHECK_INTERVAL).starting_now();
        while ticker.tick().await {
            let can_hand_over = may_have_successor(node, &statuses, started.elapsed());
            node.can_hand_over.store(can_hand_over, Ordering::Relaxed);
            if Instant::now() < next_attempt {
                continue;
            }
            let Some(to) = needed_successor(node, &statuses).await else {
                continue;
            };
            let transfer = node.store.transfer_leadership(Some(to), TRANSFER_TIMEOUT);
            match transfer.await {
                Ok(_) => tracing::warn!("the disk is nearly full, so member {to} took over"),
                Err(error) => tracing::warn!(
                    "the disk is nearly full, and the transfer of leadership failed: {error}"
                ),
            }
            next_attempt = Instant::now() + COOLDOWN;
        }
    };
    stop.run_until_cancelled(rounds).await;
}

/// Returns whether another voter has free space. Shortly after this server's start, when `uptime` is
/// too short for their reports to have arrived, it assumes that they have.
fn may_have_successor(node: &MetadataNode, statuses: &Statuses, uptime: Duration) -> bool {
    let own = node.store.identity().member;
    let members = node.store.membership();
    let reports = statuses.reports.recent();
    let others = members.voters.iter().filter(|id| **id != own);
    others
        .filter_map(|id| members.address(*id))
        .any(|address| uptime < MAX_REPORT_AGE || spare_bytes(&reports, address).is_some())
}

/// Returns the member that should take over, if this one is the leader and its disk is full.
async fn needed_successor(node: &MetadataNode, statuses: &Statuses) -> Option<NodeId> {
    if !is_leader(node) {
        return None;
    }
    let disk = statuses.own.status().await.metadata_disk?;
    if disk.free_bytes >= disk.reserve_bytes {
        return None;
    }
    let group = node.store.group_status().await.ok()?;
    successor(&group, &statuses.reports.recent())
}

/// Returns the responsive voter that has every committed entry and the most space above its reserve.
fn successor(group: &GroupStatus, reports: &[ReportedStatus]) -> Option<NodeId> {
    let mut candidates = Vec::new();
    for member in &group.progress {
        if member.active
            && member.matched >= group.status.commit
            && group.membership.voters.contains(&member.id)
            && let Some(address) = group.membership.address(member.id)
            && let Some(spare) = spare_bytes(reports, address)
        {
            candidates.push((spare, member.id));
        }
    }
    candidates.into_iter().max().map(|(_, id)| id)
}

/// Returns the free space above the reserve of the member at `address`. Returns `None` if its disk
/// is full, or if it has not reported recently.
fn spare_bytes(reports: &[ReportedStatus], address: &str) -> Option<u64> {
    reports.iter().find_map(|report| {
        let status = report.status.as_ref()?;
        let age: Duration = report.age?.into();
        if status.address != address || age > MAX_REPORT_AGE {
            return None;
        }
        let disk = status.metadata_disk.as_ref()?;
        disk.free_bytes.checked_sub(disk.reserve_bytes)
    })
}

#[cfg(test)]
mod tests {
    use arustio_meta::consensus::{MemberInfo, MemberProgress, Membership};
    use arustio_meta::store::{RaftRole, StoreStatus};
    use arustio_proto::node::v1::{DiskStatus, ServerStatus};
    use arustio_types::LogIndex;

    use super::*;

    /// Returns the successor of member 1 after `change`, if members 2 and 3 have `free` bytes and a
    /// reserve of 100 bytes.
    fn chosen(
        free: [u64; 2],
        change: impl FnOnce(&mut GroupStatus, &mut [ReportedStatus; 2]),
    ) -> Option<u64> {
        let commit = LogIndex::new(7);
        let member = |id: u64| {
            let info = MemberInfo {
                address: format!("m{id}:1"),
                ..MemberInfo::default()
            };
            (NodeId::new(id), info)
        };
        let progress = |id: u64| MemberProgress {
            id: NodeId::new(id),
            matched: commit,
            snapshot: false,
            active: true,
        };
        let mut group = GroupStatus {
            status: StoreStatus {
                member: NodeId::new(1),
                role: RaftRole::Leader,
                term: 1,
                leader: Some(NodeId::new(1)),
                commit,
                applied: commit,
            },
            membership: Arc::new(Membership::with_voters([1, 2, 3].map(member))),
            progress: vec![progress(2), progress(3)],
            log_first: commit,
            log_last: commit,
            log_bytes: 0,
        };
        let report = |id: u64, free_bytes: u64| ReportedStatus {
            status: Some(ServerStatus {
                address: format!("m{id}:1"),
                metadata_disk: Some(DiskStatus {
                    path: String::new(),
                    free_bytes,
                    reserve_bytes: 100,
                }),
                ..ServerStatus::default()
            }),
            clock_offset_millis: 0,
            age: Some(Duration::ZERO.into()),
        };
        let mut reports = [report(2, free[0]), report(3, free[1])];
        change(&mut group, &mut reports);
        successor(&group, &reports).map(NodeId::get)
    }

    #[test]
    fn the_voter_with_the_most_space_takes_over_unless_all_are_full() {
        assert_eq!(chosen([900, 200], |_, _| ()), Some(2));
        assert_eq!(chosen([99, 100], |_, _| ()), Some(3));
        assert_eq!(chosen([99, 0], |_, _| ()), None);
    }

    #[test]
    fn a_member_that_lags_is_silent_or_has_no_vote_does_not_take_over() {
        type Change = fn(&mut GroupStatus, &mut [ReportedStatus; 2]);
        let changes: [Change; 4] = [
            |group, _| group.progress[0].active = false,
            |group, _| group.progress[0].matched = LogIndex::new(6),
            |group, _| {
                let members = Arc::make_mut(&mut group.membership);
                members.voters.remove(&NodeId::new(2));
            },
            |_, reports| reports[0].age = Some((MAX_REPORT_AGE * 2).into()),
        ];
        for change in changes {
            assert_eq!(chosen([900, 200], change), Some(3));
        }
    }
}

//! Verifies that each metadata server's state is consistent and that all replicas are identical.
//!
//! The servers check their state one at a time, so that they are not all slowed down together.
//! State hashes can only be compared at the same log index. An idle cluster is already at one
//! index. Otherwise the leader appends a state checkpoint to the log after all checks have
//! finished, and each server records its state hash when it applies that entry.
//!
//! The hash is updated incrementally from the records that change. So replicas hold the same data
//! if their hashes are equal at the checkpoint and each hash matched its server's records during
//! the earlier check.

use std::cmp::Reverse;
use std::collections::BTreeMap;
use std::time::Duration;

use arustio_client::{FsError, Result};
use arustio_meta_client::leader_router::{RetryPolicy, RouteTarget, request};
use arustio_meta_client::request_error::RequestFailure;
use arustio_proto::admin::v1 as wire;
use arustio_proto::admin::v1::admin_service_client::AdminServiceClient;
use arustio_proto::admin::v1::verify_state_response::Kind;
use arustio_proto::common::v1::Bits128;
use arustio_types::{ErrorKind, LogIndex, NodeId};

use crate::state::next_message;
use crate::{Admin, GroupMember, deadline_millis};

const VERIFY_OPERATION: &str = "verify the metadata";

/// The result of one metadata server's consistency check of its own state.
#[derive(Debug, Clone, PartialEq, Eq)]
#[non_exhaustive]
pub struct StateReport {
    /// The index of the last log entry that the checked state includes.
    pub index: LogIndex,
    /// The hash of all records in the state.
    pub hash: u128,
    /// The total number of records of all kinds.
    pub records: u64,
    /// The number of files.
    pub files: u64,
    /// The number of directories.
    pub directories: u64,
    /// The number of directory entries.
    pub names: u64,
    /// The number of mounts.
    pub mounts: u64,
    /// The number of intents.
    pub intents: u64,
    /// The number of effects.
    pub effects: u64,
    /// The number of client sessions.
    pub sessions: u64,
    /// The number of block node records.
    pub nodes: u64,
    /// Descriptions of the inconsistencies found, up to the limit passed to [`Admin::verify`].
    pub problems: Vec<String>,
    /// The number of further inconsistencies that are not listed in `problems`.
    pub more_problems: u64,
}

impl StateReport {
    /// Returns the total number of inconsistencies found, including those that are not listed.
    pub fn problem_count(&self) -> u64 {
        self.problems.len() as u64 + self.more_problems
    }
}

/// The result of checking one member during [`Admin::verify`].
#[derive(Debug, Clone)]
#[non_exhaustive]
pub struct MemberCheck {
    /// The member ID.
    pub id: NodeId,
    /// The member's address (`host:port`), or an empty string if the group does not know it.
    pub address: String,
    /// The member's report, or the error that prevented the check.
    pub report: Result<StateReport>,
}

/// The state hashes of several metadata servers at the same log index.
#[derive(Debug, Clone, PartialEq, Eq)]
#[cfg_attr(any(doc, not(feature = "testing")), non_exhaustive)]
pub struct StateHashes {
    /// The log index at which the hashes were taken.
    pub index: LogIndex,
    /// The state hash of each server, by member ID.
    pub hashes: BTreeMap<NodeId, u128>,
}

impl StateHashes {
    /// Groups the members by state hash and returns the groups, largest first. There is a single
    /// group if all members agree.
    pub fn groups(&self) -> Vec<Vec<NodeId>> {
        let mut groups: BTreeMap<u128, Vec<NodeId>> = BTreeMap::new();
        for (member, hash) in &self.hashes {
            groups.entry(*hash).or_default().push(*member);
        }
        let mut groups: Vec<_> = groups.into_values().collect();
        groups.sort_by_key(|group| (Reverse(group.len()), group.first().copied()));
        groups
    }

    /// Returns whether all members have the same state hash.
    pub fn agree(&self) -> bool {
        self.groups().len() < 2
    }

    /// Returns a message that lists the groups of members whose states differ from each other.
    fn describe_mismatch(&self) -> String {
        let groups = self.groups().into_iter().map(|group| {
            let numbers: Vec<_> = group.iter().map(NodeId::to_string).collect();
            let noun = match group.len() {
                1 => "member",
                _ => "members",
            };
            format!("{noun} {}", numbers.join(", "))
        });
        format!(
            "the states differ at log entry {}: {}",
            self.index,
            groups.collect::<Vec<_>>().join(" versus ")
        )
    }
}

/// The result of [`Admin::verify`]. Call [`verdict`](Self::verdict) to turn it into success or an
/// error.
#[derive(Debug, Clone)]
#[non_exhaustive]
pub struct Verification {
    /// The result for each checked member, ordered by member ID.
    pub members: Vec<MemberCheck>,
    /// The state hashes that were compared, or the error that prevented the comparison. `None` if
    /// fewer than two members returned a report.
    pub compared: Option<Result<StateHashes>>,
}

impl Verification {
    /// Returns `Ok(())` if every check succeeded and found no problem, or else the most serious
    /// error.
    ///
    /// # Errors
    /// Returns `Corrupt` if a member's state is inconsistent or differs from another member's.
    /// Otherwise returns the error that prevented a member's check or the comparison.
    pub fn verdict(&self) -> Result<()> {
        let problems = self.describe_problems();
        if !problems.is_empty() {
            let message = format!(
                "{}. Replace any member that is inconsistent or differs from the others (run \
                 arustio admin raft remove, then add it with an unused member ID and an empty \
                 data directory), keep its log and a dump of its state, and report this as a \
                 bug",
                problems.join("; ")
            );
            return Err(FsError::new(ErrorKind::Corrupt, message).during(VERIFY_OPERATION));
        }
        let failed = self
            .members
            .iter()
            .find_map(|one| one.report.as_ref().err());
        let compared = self
            .compared
            .as_ref()
            .and_then(|hashes| hashes.as_ref().err());
        match failed.or(compared) {
            Some(error) => Err(error.clone()),
            None => Ok(()),
        }
    }

    fn describe_problems(&self) -> Vec<String> {
        let inconsistent = self.members.iter().filter_map(|member| {
            let count = member.report.as_ref().ok()?.problem_count();
            let noun = if count == 1 { "problem" } else { "problems" };
            let message = || format!("member {} has {count} {noun}", member.id);
            (count > 0).then(message)
        });
        let hashes = self
            .compared
            .as_ref()
            .and_then(|hashes| hashes.as_ref().ok());
        let mismatch = hashes
            .filter(|hashes| !hashes.agree())
            .map(StateHashes::describe_mismatch);
        inconsistent.chain(mismatch).collect()
    }
}

impl Admin {
    /// Runs a consistency check on every member, or on the member `only`, and compares their
    /// states.
    ///
    /// Each report lists at most `max_problems` problems. `on_progress` is called with a member ID
    /// and the number of records that this member has checked. Dropping the future cancels the work
    /// on the servers.
    ///
    /// # Errors
    /// Fails if the group cannot be listed, and with `NotFound` if `only` is not a member. Problems
    /// of individual members are part of the result: see [`Verification::verdict`].
    pub async fn verify(
        &self,
        only: Option<NodeId>,
        max_problems: u32,
        mut on_progress: impl FnMut(NodeId, u64) + Send,
    ) -> Result<Verification> {
        let members = match only {
            Some(member) => vec![self.member(member).await?],
            None => self.group().await?.members,
        };
        let mut checks = Vec::new();
        for member in members {
            let report = self.check(&member, max_problems, &mut on_progress).await;
            checks.push(MemberCheck {
                report: report
                    .map_err(|error| with_member(member.id, error.during(VERIFY_OPERATION))),
                id: member.id,
                address: member.address,
            });
        }
        Ok(Verification {
            compared: self.compare(&checks).await,
            members: checks,
        })
    }

    /// Returns the member with this ID, or fails with `NotFound`.
    pub(crate) async fn member(&self, id: NodeId) -> Result<GroupMember> {
        let group = self.group().await?;
        let report = group.members.into_iter().find(|member| member.id == id);
        report.ok_or_else(|| {
            let message = format!("the group has no member {id}; see: arustio admin raft list");
            FsError::new(ErrorKind::NotFound, message)
        })
    }

    async fn check(
        &self,
        member: &GroupMember,
        max_problems: u32,
        on_progress: &mut (impl FnMut(NodeId, u64) + Send),
    ) -> Result<StateReport> {
        let rpc = wire::VerifyStateRequest {
            member: member.id.get(),
            max_problems,
        };
        let server = member.known_address()?;
        let send = |channel, _| {
            // No deadline, because the duration depends on the size of the state.
            let rpc = tonic::Request::new(rpc);
            async move { AdminServiceClient::new(channel).verify_state(rpc).await }
        };
        let started = self.router.call_server(server, self.timeout, send).await;
        let mut stream = started.map_err(RequestFailure::into_query_error)?;
        loop {
            match next_message(&mut stream, server, |message| message.kind).await? {
                Kind::Seen(count) => on_progress(member.id, count),
                Kind::Report(report) => return Ok(report.into()),
            }
        }
    }

    /// Compares the state hashes of the members that returned a report. Returns `None` if there are
    /// fewer than two.
    async fn compare(&self, checks: &[MemberCheck]) -> Option<Result<StateHashes>> {
        let mut members = Vec::new();
        let mut by_index: BTreeMap<LogIndex, BTreeMap<NodeId, u128>> = BTreeMap::new();
        for check in checks {
            if let Ok(report) = &check.report {
                members.push(check);
                let entry = by_index.entry(report.index).or_default();
                entry.insert(check.id, report.hash);
            }
        }
        if members.len() < 2 {
            return None;
        }
        let by_index = by_index.into_iter();
        let mut by_index = by_index.map(|(index, hashes)| StateHashes { index, hashes });
        let first = by_index.next()?;
        if first.hashes.len() == members.len() {
            return Some(Ok(first));
        }
        // A mismatch between two members does not show which is wrong, so compare all members at a
        // checkpoint even if one was already found.
        let mismatch = std::iter::once(first)
            .chain(by_index)
            .find(|hashes| !hashes.agree());
        let checkpoint_hashes = self.compare_at_checkpoint(&members).await;
        Some(checkpoint_hashes.or_else(|error| mismatch.ok_or(error)))
    }

    /// Appends a checkpoint entry to the Raft log, and collects the hash of each member's metadata
    /// as of that entry, so that the hashes are comparable.
    async fn compare_at_checkpoint(&self, members: &[&MemberCheck]) -> Result<StateHashes> {
        let operation = "compare the metadata servers";
        // A duplicate checkpoint is harmless, so the request can always be retried.
        let call = self.call(RouteTarget::Leader, RetryPolicy::Always);
        let response = self.router.call(call, |channel, time_left| async move {
            let rpc = wire::CreateCheckpointRequest {
                deadline_millis: deadline_millis(time_left),
            };
            let mut admin = AdminServiceClient::new(channel);
            admin.create_checkpoint(request(rpc, time_left)).await
        });
        let response = response.await;
        let response = response.map_err(|failed| failed.into_query_error().during(operation))?;
        let checkpoint = response.value.checkpoint.unwrap_or_default();
        let index = LogIndex::new(checkpoint.index);
        let mut hashes = BTreeMap::new();
        for member in members {
            let hash = if member.id.get() == checkpoint.responder {
                Ok(hash_from_wire(checkpoint.hash))
            } else {
                self.checkpoint_hash_at(member, index).await
            };
            let hash = hash.map_err(|error| with_member(member.id, error.during(operation)))?;
            hashes.insert(member.id, hash);
        }
        Ok(StateHashes { index, hashes })
    }

    async fn checkpoint_hash_at(&self, member: &MemberCheck, index: LogIndex) -> Result<u128> {
        let send = |channel, time_left: Duration| {
            let rpc = wire::GetCheckpointRequest {
                member: member.id.get(),
                index: index.get(),
                deadline_millis: deadline_millis(time_left),
            };
            let rpc = request(rpc, time_left);
            async move { AdminServiceClient::new(channel).get_checkpoint(rpc).await }
        };
        let response = self
            .router
            .call_server(&member.address, self.timeout, send)
            .await;
        let response = response.map_err(RequestFailure::into_query_error)?;
        Ok(hash_from_wire(response.checkpoint.unwrap_or_default().hash))
    }
}

/// Replaces the path in `error` with the Raft member's ID, so that the error message says which
/// server failed.
fn with_member(member: NodeId, error: FsError) -> FsError {
    error.at_text(&format!("member {member}"))
}

fn hash_from_wire(bits: Option<Bits128>) -> u128 {
    bits.map(u128::from).unwrap_or_default()
}

impl From<wire::StateReport> for StateReport {
    fn from(report: wire::StateReport) -> Self {
        Self {
            index: LogIndex::new(report.index),
            hash: hash_from_wire(report.hash),
            records: report.records,
            files: report.files,
            directories: report.directories,
            names: report.names,
            mounts: report.mounts,
            intents: report.intents,
            effects: report.effects,
            sessions: report.sessions,
            nodes: report.nodes,
            problems: report.problems,
            more_problems: report.more_problems,
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn check(id: u64, problems: &[&str]) -> MemberCheck {
        let report = wire::StateReport {
            problems: problems.iter().map(|one| (*one).to_owned()).collect(),
            ..wire::StateReport::default()
        };
        MemberCheck {
            id: NodeId::new(id),
            address: format!("node{id}:7411"),
            report: Ok(report.into()),
        }
    }

    fn hashes(hashes: &[(u64, u128)]) -> StateHashes {
        let hashes = hashes.iter().map(|(id, hash)| (NodeId::new(*id), *hash));
        StateHashes {
            index: LogIndex::new(7),
            hashes: hashes.collect(),
        }
    }

    fn verdict(members: Vec<MemberCheck>, compared: Option<Result<StateHashes>>) -> Result<()> {
        let verification = Verification { members, compared };
        verification.verdict()
    }

    #[test]
    fn verdict_names_diverged_and_inconsistent_members() {
        let all = || vec![check(1, &[]), check(2, &[]), check(3, &[])];
        let equal = hashes(&[(1, 5), (2, 5), (3, 5)]);
        assert!(verdict(all(), Some(Ok(equal))).is_ok());
        let differs = hashes(&[(1, 5), (2, 6), (3, 5)]);
        let error = verdict(all(), Some(Ok(differs))).unwrap_err();
        assert_eq!(error.kind(), ErrorKind::Corrupt);
        let text = error.to_string();
        let message = "entry 7: members 1, 3 versus member 2";
        assert!(text.contains(message), "{text}");
        let error = verdict(vec![check(4, &["a", "b"])], None).unwrap_err();
        let text = error.to_string();
        assert!(text.contains("member 4 has 2 problems"), "{text}");
    }

    #[test]
    fn unchecked_member_fails_the_verdict_but_corruption_takes_precedence() {
        let unavailable = || FsError::new(ErrorKind::Unavailable, "gone");
        let unreachable_member = || MemberCheck {
            report: Err(unavailable()),
            ..check(2, &[])
        };
        let kind = |members, compared| verdict(members, compared).unwrap_err().kind();
        let members = vec![check(1, &[]), unreachable_member()];
        assert_eq!(kind(members, None), ErrorKind::Unavailable);
        let members = vec![check(1, &["a"]), unreachable_member()];
        assert_eq!(kind(members, None), ErrorKind::Corrupt);
        let compared = Some(Err(unavailable()));
        assert_eq!(kind(vec![check(1, &[])], compared), ErrorKind::Unavailable);
    }
}

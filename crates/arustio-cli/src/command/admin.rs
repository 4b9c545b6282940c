//! `arustio admin`: manages the Raft group of metadata servers and the block nodes.
//!
//! These commands call the metadata servers directly, without a file system client, because they
//! must work while there is no leader. Backup and verify are in `metadata`, block node
//! commands in `nodes`, users and grants in `users`, and the cluster overview in `report`.

mod clients;
mod console;
mod doctor;
mod keys;
mod metadata;
mod nodes;
pub(crate) mod report;
pub(super) mod users;

use arustio_admin::{Admin, GroupChange, GroupMember, GroupRole, MetadataGroup};
use arustio_client::FsError;
use arustio_client::types::{LogIndex, NodeId};
use arustio_types::input::{DEFAULT_PORT, with_default_port};
use serde_json::{Value, json};

use crate::args::{AdminCommand, Global, RaftCommand, ReportCommand};
use crate::config;
use crate::output::{Output, printable, size};

/// The end of the message about a metadata server that has left the group.
const ROTATION_ADVICE: &str = "It still holds the cluster key, which gives full control of the \
                               cluster, so wipe its data directory and run: arustio admin rotate-key";

/// Runs an `arustio admin` subcommand and returns its exit code.
pub(crate) async fn run(global: &Global, verb: AdminCommand) -> Result<u8, FsError> {
    let config = config::load(global)?;
    let admin = Admin::new(&config)?;
    let mut out = Output::new(global.json);
    let result = match verb {
        AdminCommand::Raft { verb } => raft(&admin, &mut out, verb).await,
        AdminCommand::JoinToken(args) => keys::join_token(&admin, &mut out, &args).await,
        AdminCommand::Console => console::print_login(&admin, &mut out).await,
        AdminCommand::RotateKey => keys::rotate(&admin, &mut out).await,
        AdminCommand::Node { verb } => nodes::run(&admin, &mut out, verb).await,
        AdminCommand::User { verb } => users::run(&admin, &mut out, global, verb).await,
        AdminCommand::Grant(args) => users::grant(&admin, &mut out, args).await,
        AdminCommand::Revoke { name, path } => users::revoke(&admin, &mut out, &name, &path).await,
        AdminCommand::Doctor(args) => return doctor::run(config, &mut out, args.timeout).await,
        AdminCommand::Grants => users::list_grants(&admin, &mut out).await,
        AdminCommand::Clients { watch } => clients::run(&admin, &mut out, watch).await,
        AdminCommand::Report { verb } => match verb.unwrap_or(ReportCommand::Summary) {
            ReportCommand::Summary => return report::summary(&admin, &mut out).await,
            ReportCommand::Capacity => nodes::report(&admin, &mut out).await,
        },
        AdminCommand::Metadata { verb } => metadata::run(&admin, &mut out, global, verb).await,
    };
    let flushed = out.flush();
    result?;
    flushed.map(|()| 0)
}

async fn raft(admin: &Admin, out: &mut Output, verb: RaftCommand) -> Result<(), FsError> {
    match verb {
        RaftCommand::List => print_group(out, &admin.group().await?),
        RaftCommand::Add { id, address } => {
            let address = with_default_port(&address, DEFAULT_PORT);
            let id = GroupChange::parse_member_id(id)?;
            let message = format!(
                "added member {id} at {address} as a learner; once it has caught up, promote it \
                 with: arustio admin raft promote {id}"
            );
            change(admin, out, GroupChange::Add { id, address }, &message).await
        }
        RaftCommand::Promote { id, replace } => {
            let id = GroupChange::parse_member_id(id)?;
            let replacing = replace.map(GroupChange::parse_member_id).transpose()?;
            let message = match replacing {
                Some(old) => format!(
                    "member {id} replaced member {old} as a voter; the old server can be shut \
                     down permanently. {ROTATION_ADVICE}"
                ),
                None => format!("member {id} is now a voter"),
            };
            change(admin, out, GroupChange::Promote { id, replacing }, &message).await
        }
        RaftCommand::Remove { id } => {
            let id = GroupChange::parse_member_id(id)?;
            let before = admin.group().await?;
            let after = admin.change(&GroupChange::Remove { id }).await?;
            if out.is_json() {
                return print_json(out, &after);
            }
            out.line(&printable(&removal_message(id, &before, &after)))
        }
        RaftCommand::Transfer { id } => {
            let to = id.map(GroupChange::parse_member_id).transpose()?;
            let leader = admin.transfer(to).await?;
            let text = format!("member {leader} is the leader");
            out.result(&json!({"leader": leader.get()}), &text)
        }
        RaftCommand::Snapshot => {
            let snapshot = admin.snapshot().await?;
            if out.is_json() {
                out.object(
                    &json!({"member": snapshot.created_by.get(), "index": snapshot.index.get()}),
                )
            } else {
                out.line(&format!(
                    "member {} took a snapshot at log index {} and discarded the earlier log \
                     entries",
                    snapshot.created_by, snapshot.index
                ))
            }
        }
    }
}

/// Describes the removal of member `id`, given the group before and after it.
fn removal_message(id: NodeId, before: &MetadataGroup, after: &MetadataGroup) -> String {
    let member = before.members.iter().find(|member| member.id == id);
    let at = member.map_or_else(String::new, |member| format!(" at {}", member.address));
    let is_voter =
        |member: &&GroupMember| matches!(member.role, GroupRole::Leader | GroupRole::Voter);
    let warning = if after.members.iter().filter(is_voter).count() == 2 {
        ". Until a third server votes, the cluster stops if either remaining voter fails"
    } else {
        ""
    };
    format!(
        "member {id}{at} was removed; its server can be shut down permanently. \
         {ROTATION_ADVICE}{warning}"
    )
}

async fn change(
    admin: &Admin,
    out: &mut Output,
    change: GroupChange,
    message: &str,
) -> Result<(), FsError> {
    let group = admin.change(&change).await?;
    if out.is_json() {
        print_json(out, &group)
    } else {
        out.line(&printable(message))
    }
}

fn print_group(out: &mut Output, group: &MetadataGroup) -> Result<(), FsError> {
    if out.is_json() {
        return print_json(out, group);
    }
    out.lines(table(group))?;
    let leader = match group.leader {
        Some(leader) => format!("member {leader} is the leader in term {}", group.term),
        None => "no leader: a majority of the voters must be running and able to reach each other"
            .into(),
    };
    out.line(&format!(
        "\n{leader}. Reported by member {} at {}: log entries {} to {} ({}), commit index {}.",
        group.responder_id,
        group.server,
        group.log_first,
        group.log_last,
        size(group.log_bytes, true),
        group.commit,
    ))?;
    if !group.removed.is_empty() {
        let ids: Vec<String> = group.removed.iter().map(NodeId::to_string).collect();
        out.line(&format!(
            "Removed member IDs (cannot be reused): {}",
            ids.join(", ")
        ))?;
    }
    Ok(())
}

fn print_json(out: &mut Output, group: &MetadataGroup) -> Result<(), FsError> {
    for member in &group.members {
        out.object(&member_json(group, member))?;
    }
    Ok(())
}

fn member_json(group: &MetadataGroup, member: &GroupMember) -> Value {
    json!({
        "id": member.id.get(),
        "address": member.address,
        "role": member.role.name(),
        "state": state(group, member).json(),
        "matched": member.progress.map(|progress| progress.matched.get()),
        "applied": applied(group, member).map(LogIndex::get),
        "term": group.term,
        "leader": group.leader.map(NodeId::get),
        "answered_by": group.responder_id.get(),
    })
}

/// How far a member of the Raft group has caught up with the leader's log.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
enum MemberState {
    Responding,
    NotResponding,
    /// The member lacks this many log entries.
    Behind(u64),
    Snapshot,
    Unknown,
}

impl MemberState {
    /// Returns the text of the `STATE` column.
    fn text(self) -> String {
        match self {
            Self::Responding => "responding".to_owned(),
            Self::NotResponding => "not responding".to_owned(),
            Self::Behind(entries) => format!("{entries} behind"),
            Self::Snapshot => "snapshot".to_owned(),
            Self::Unknown => "unknown".to_owned(),
        }
    }

    /// Returns the value of the `state` JSON field, which scripts depend on.
    fn json(self) -> String {
        match self {
            Self::Responding => "answers".to_owned(),
            Self::NotResponding => "silent".to_owned(),
            Self::Behind(entries) => format!("lags {entries}"),
            Self::Snapshot => "snapshot".to_owned(),
            Self::Unknown => "unknown".to_owned(),
        }
    }
}

fn state(group: &MetadataGroup, member: &GroupMember) -> MemberState {
    let Some(progress) = member.progress else {
        return if member.id == group.responder_id {
            MemberState::Responding
        } else {
            MemberState::Unknown
        };
    };
    let behind = group.log_last.get().saturating_sub(progress.matched.get());
    match (progress.active, progress.snapshot) {
        (false, _) => MemberState::NotResponding,
        (true, true) => MemberState::Snapshot,
        (true, false) if behind > 0 => MemberState::Behind(behind),
        (true, false) => MemberState::Responding,
    }
}

/// Returns the index of the last Raft log entry that `member` has applied. Returns `None` unless
/// `member` is the server that sent the status `group`, because a server reports only its own
/// index.
fn applied(group: &MetadataGroup, member: &GroupMember) -> Option<LogIndex> {
    (member.id == group.responder_id).then_some(group.applied)
}

fn table(group: &MetadataGroup) -> Vec<String> {
    let header = ["ID", "ADDRESS", "ROLE", "STATE", "MATCHED", "APPLIED"];
    let mut rows = vec![header.map(str::to_owned)];
    let dash = |number: Option<LogIndex>| number.map_or("-".to_owned(), |n| n.to_string());
    for member in &group.members {
        let address = match member.address.as_str() {
            "" => "-".to_owned(),
            address => printable(address),
        };
        rows.push([
            member.id.to_string(),
            address,
            member.role.name().to_owned(),
            state(group, member).text(),
            dash(member.progress.map(|progress| progress.matched)),
            dash(applied(group, member)),
        ]);
    }
    columns(&rows)
}

/// Formats rows as aligned lines, padding each column to its widest cell.
pub(super) fn columns<const COLUMNS: usize>(rows: &[[String; COLUMNS]]) -> Vec<String> {
    let width = |at: usize| rows.iter().map(|row| row[at].chars().count()).max();
    let widths: [usize; COLUMNS] = std::array::from_fn(|at| width(at).unwrap_or_default());
    let line = |row: &[String; COLUMNS]| {
        let cells = row.iter().zip(widths);
        let cells = cells.map(|(cell, width)| format!("{cell:<width$}"));
        cells.collect::<Vec<_>>().join("  ").trim_end().to_owned()
    };
    rows.iter().map(line).collect()
}

#[cfg(test)]
mod tests {
    use super::*;
    use arustio_admin::GroupProgress;

    fn member(id: u64, role: GroupRole, progress: Option<(u64, bool, bool)>) -> GroupMember {
        GroupMember {
            id: NodeId::new(id),
            address: format!("node{id}:7411"),
            role,
            progress: progress.map(|(matched, snapshot, active)| GroupProgress {
                matched: LogIndex::new(matched),
                snapshot,
                active,
            }),
        }
    }

    fn group() -> MetadataGroup {
        MetadataGroup {
            server: "node1:7411".to_owned(),
            responder_id: NodeId::new(1),
            leader: Some(NodeId::new(1)),
            term: 3,
            commit: LogIndex::new(100),
            applied: LogIndex::new(99),
            log_first: LogIndex::new(1),
            log_last: LogIndex::new(100),
            log_bytes: 4096,
            members: vec![
                member(1, GroupRole::Leader, Some((100, false, true))),
                member(2, GroupRole::Voter, Some((88, false, true))),
                member(3, GroupRole::Voter, Some((70, false, false))),
                member(12, GroupRole::Learner, Some((0, true, true))),
            ],
            removed: Vec::new(),
        }
    }

    #[test]
    fn table_shows_role_state_and_progress_of_each_member() {
        assert_eq!(
            table(&group()),
            [
                "ID  ADDRESS      ROLE     STATE           MATCHED  APPLIED",
                "1   node1:7411   leader   responding      100      99",
                "2   node2:7411   voter    12 behind       88       -",
                "3   node3:7411   voter    not responding  70       -",
                "12  node12:7411  learner  snapshot        0        -",
            ]
        );
    }

    #[test]
    fn removal_names_the_address_and_warns_about_two_voters() {
        let message = |id: u64| {
            let mut after = group();
            after.members.retain(|member| member.id.get() != id);
            removal_message(NodeId::new(id), &group(), &after)
        };
        assert!(message(3).starts_with("member 3 at node3:7411 was removed"));
        assert!(message(3).contains("third server"));
        assert!(!message(12).contains("third server"));
    }

    #[test]
    fn json_states_keep_their_values() {
        let group = group();
        let members = group.members.iter();
        let states: Vec<_> = members
            .map(|m| member_json(&group, m)["state"].clone())
            .collect();
        assert_eq!(states, ["answers", "lags 12", "silent", "snapshot"]);
    }

    #[test]
    fn follower_reports_other_members_as_unknown() {
        let mut group = group();
        group.leader = None;
        for member in &mut group.members {
            member.progress = None;
        }
        let states: Vec<_> = group
            .members
            .iter()
            .map(|m| state(&group, m).text())
            .collect();
        assert_eq!(states, ["responding", "unknown", "unknown", "unknown"]);
        assert_eq!(
            member_json(&group, &group.members[1])["matched"],
            Value::Null
        );
    }
}

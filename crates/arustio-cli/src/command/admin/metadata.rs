//! `arustio admin metadata`: backs up and verifies the metadata of a running cluster.
//!
//! Results go to stdout and progress to stderr. An interrupted command leaves nothing behind,
//! either locally or on a server.

use std::path::Path;

use arustio_admin::{
    Admin, BackupStream, CompletedBackup, GroupChange, MemberCheck, StateHashes, StateReport,
    Verification,
};
use arustio_client::FsError;
use arustio_tree::local::LocalFile;
use arustio_types::{ErrorKind, NodeId};
use serde_json::{Value, json};

use crate::args::{AdminMetadataCommand, Global};
use crate::output::{Output, counted, printable, rfc3339, size};
use crate::progress::Progress;

/// Runs an `arustio admin metadata` subcommand.
pub(super) async fn run(
    admin: &Admin,
    out: &mut Output,
    global: &Global,
    verb: AdminMetadataCommand,
) -> Result<(), FsError> {
    match verb {
        AdminMetadataCommand::Backup { file } => back_up(admin, out, global, &file).await,
        AdminMetadataCommand::Verify { member, problems } => {
            let member = member.map(GroupChange::parse_member_id).transpose()?;
            verify(admin, out, global, member, problems).await
        }
    }
}

async fn back_up(
    admin: &Admin,
    out: &mut Output,
    global: &Global,
    file: &Path,
) -> Result<(), FsError> {
    if file.to_string_lossy().contains("://") {
        let message = "this command writes a local file; for backups to a store, set \
                       backup.location on the metadata servers";
        return Err(FsError::new(ErrorKind::InvalidArgument, message));
    }
    if file.symlink_metadata().is_ok() {
        let message =
            "the file already exists, and a backup never overwrites a file; choose another path";
        return Err(FsError::new(ErrorKind::AlreadyExists, message)
            .during("write")
            .at_text(&file.to_string_lossy()));
    }
    // Create the file first, so that an unwritable path fails before any request is sent.
    let mut local = LocalFile::create(file)?;
    let mut backup = admin.back_up().await?;
    let progress = Progress::new(global.quiet, "backing up", None);
    let received = receive(&mut backup, &mut local, &progress).await;
    progress.finish();
    received?;
    local.publish_new().await?;
    let Some(backup_info) = backup.completed() else {
        return Ok(());
    };
    if out.is_json() {
        out.object(&backup_json(backup_info, file))
    } else {
        out.line(&format!(
            "{}: cluster {} at log index {}, {} records, {}, created by member {}\nthe backup \
             contains neither credentials nor the cluster key (cluster.key); back up the key \
             separately",
            printable(&file.to_string_lossy()),
            backup_info.cluster,
            backup_info.index,
            backup_info.records,
            size(backup_info.bytes, true),
            backup_info.created_by
        ))
    }
}

async fn receive(
    backup: &mut BackupStream,
    local: &mut LocalFile,
    progress: &Progress,
) -> Result<(), FsError> {
    while let Some(chunk) = backup.next().await? {
        progress.add(chunk.len() as u64);
        local.write(chunk).await?;
    }
    Ok(())
}

fn backup_json(backup_info: &CompletedBackup, file: &Path) -> Value {
    json!({
        "file": file.to_string_lossy(),
        "member": backup_info.created_by.get(),
        "cluster": backup_info.cluster.to_string(),
        "incarnation": backup_info.incarnation.get(),
        "index": backup_info.index.get(),
        "made": rfc3339(backup_info.created_at),
        "records": backup_info.records,
        "bytes": backup_info.bytes,
    })
}

async fn verify(
    admin: &Admin,
    out: &mut Output,
    global: &Global,
    member: Option<NodeId>,
    problems: u32,
) -> Result<(), FsError> {
    let progress = Progress::spinner(global.quiet, "verifying");
    let on_progress = |member: NodeId, records: u64| {
        progress.set_message(&format!(
            "verifying member {member}: {records} records read"
        ));
    };
    let verification = admin.verify(member, problems, on_progress).await;
    progress.finish();
    let verification = verification?;
    if out.is_json() {
        print_json(out, &verification)?
    } else {
        print_text(out, &verification)?
    }
    out.flush()?;
    verification.verdict()
}

fn print_json(out: &mut Output, verification: &Verification) -> Result<(), FsError> {
    for check in &verification.members {
        out.object(&check_json(check))?;
    }
    match &verification.compared {
        Some(Ok(sums)) => out.object(&hashes_json(sums)),
        Some(Err(error)) => out.object(&json!({"compared_at": null, "error": error.message()})),
        None => Ok(()),
    }
}

fn check_json(check: &MemberCheck) -> Value {
    let member = check.id.get();
    let address = &check.address;
    match &check.report {
        Err(error) => json!({
            "member": member,
            "address": address,
            "error": error.message(),
            "kind": error.kind().name(),
        }),
        Ok(report) => json!({
            "member": member,
            "address": address,
            "index": report.index.get(),
            "sum": hex(report.hash),
            "sound": report.problem_count() == 0,
            "records": report.records,
            "files": report.files,
            "directories": report.directories,
            "names": report.names,
            "mounts": report.mounts,
            "intents": report.intents,
            "effects": report.effects,
            "sessions": report.sessions,
            "block_nodes": report.nodes,
            "problems": report.problems,
            "more_problems": report.more_problems,
        }),
    }
}

fn hashes_json(sums: &StateHashes) -> Value {
    let members = sums.hashes.iter();
    let members = members.map(|(member, sum)| json!({"member": member.get(), "sum": hex(*sum)}));
    json!({
        "compared_at": sums.index.get(),
        "equal": sums.agree(),
        "members": members.collect::<Vec<_>>(),
    })
}

fn hex(sum: u128) -> String {
    format!("{sum:032x}")
}

fn print_text(out: &mut Output, verification: &Verification) -> Result<(), FsError> {
    for check in &verification.members {
        let label = match check.address.as_str() {
            "" => format!("member {}", check.id),
            address => format!("member {} at {}", check.id, printable(address)),
        };
        match &check.report {
            Ok(report) => print_report(out, &label, report)?,
            Err(error) => out.line(&format!("{label}: not checked: {}", error.message()))?,
        }
    }
    match &verification.compared {
        Some(Ok(sums)) => out.line(&comparison_line(sums)),
        Some(Err(error)) => out.line(&format!("not compared: {error}")),
        None => Ok(()),
    }
}

fn print_report(out: &mut Output, label: &str, report: &StateReport) -> Result<(), FsError> {
    let verdict = match report.problem_count() {
        0 => "consistent".to_owned(),
        problem_count => format!("INCONSISTENT, {}", counted(problem_count, "problem")),
    };
    out.line(&format!("{label}: {verdict} at log index {}", report.index))?;
    out.line(&format!(
        "  records, including indexes: {}; files: {}, directories: {}, directory entries: {}, \
         mounts: {}, intents: {}, effects: {}, sessions: {}, block nodes: {}",
        report.records,
        report.files,
        report.directories,
        report.names,
        report.mounts,
        report.intents,
        report.effects,
        report.sessions,
        report.nodes
    ))?;
    out.line(&format!("  state hash {}", hex(report.hash)))?;
    for problem in &report.problems {
        out.line(&format!("  {}", printable(problem)))?;
    }
    match report.more_problems {
        0 => Ok(()),
        more => out.line(&format!("  and {more} more")),
    }
}

fn comparison_line(sums: &StateHashes) -> String {
    let groups = sums.groups();
    let ids = |group: &[NodeId]| {
        let ids: Vec<_> = group.iter().map(NodeId::to_string).collect();
        ids.join(", ")
    };
    match groups.as_slice() {
        [all] => format!(
            "members {} have identical state at log index {}",
            ids(all),
            sums.index
        ),
        _ => {
            let groups: Vec<_> = groups.iter().map(|group| ids(group)).collect();
            format!(
                "members DIFFER at log index {}: {}",
                sums.index,
                groups.join(" vs. ")
            )
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use arustio_types::LogIndex;

    #[test]
    fn comparison_groups_members_by_state_hash() {
        let sums = |sums: [u128; 3]| StateHashes {
            index: LogIndex::new(9),
            hashes: (1..).map(NodeId::new).zip(sums).collect(),
        };
        let same = comparison_line(&sums([5, 5, 5]));
        assert_eq!(same, "members 1, 2, 3 have identical state at log index 9");
        let differs = comparison_line(&sums([5, 6, 5]));
        assert_eq!(differs, "members DIFFER at log index 9: 1, 3 vs. 2");
        assert_eq!(hashes_json(&sums([5, 6, 5]))["equal"], json!(false));
    }
}

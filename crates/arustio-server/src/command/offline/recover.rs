//! Implements `arustio-server metadata recover`, which makes a stopped server the only member of a
//! new incarnation of its cluster.
//!
//! The command works on copies of the server's databases, and replaces the originals in its last
//! step. Until then, the server can still take part in the old Raft group.

use std::collections::BTreeSet;
use std::path::Path;
use std::process::ExitCode;
use std::sync::Arc;

use arustio_auth::rotation::StoredKeys;
use arustio_meta::MemberIdentity;
use arustio_meta::backup::Survivor;
use arustio_meta::engine::{EngineKind, KvEngine};
use arustio_meta::inspect::VerifyReport;
use arustio_meta_service::{ProbedServers, probe_servers};
use arustio_proto::failure::Failure;
use arustio_service::data_dir::KeyFile;
use arustio_service::error::ServerError;
use arustio_service::net::dial::is_address;
use arustio_service::random::random;
use arustio_types::{Classify as _, ErrorKind, Incarnation};
use chrono::{DateTime, SecondsFormat};

use super::{OfflineMetadata, format_problems, open_engine, read_error};
use crate::command::output::print_stdout;
use crate::config::args::RecoverArgs;

const NEXT_STEPS: &str = "\
any later changes are lost, including revocations of users, tokens, S3 keys, grants and block nodes
next steps:
  1. erase the data directories of the other metadata servers before they start again
  2. start this server as usual
  3. start the others with --join (not --init) and a token from: arustio admin join-token --role metadata
  4. confirm or discard the deletes and moves that are held: arustio fs pending
  5. load the later changes from each store: arustio fs sync -r MOUNT
  6. repeat recent revocations, and remove the lost servers' block nodes: arustio admin node list
  7. restart every FUSE mount, standalone S3 server and long-running client
";

/// Recovers the cluster in the data directory `path`. `key_file` is the setting `cluster.key_file`.
/// The `configured` addresses are probed in addition to those of the recorded members.
pub(super) fn run(
    path: &Path,
    key_file: Option<&Path>,
    configured: &[String],
    args: RecoverArgs,
) -> Result<ExitCode, ServerError> {
    let metadata = OfflineMetadata::open(path).map_err(nothing_changed)?;
    let incarnation = Incarnation::new(u64::from_le_bytes(random()?));
    let staged = stage(&metadata, key_file, configured, incarnation, args);
    let data = metadata.close();
    let report = match staged {
        Ok(report) => report,
        Err(error) => {
            // If this fails too, the next use of the directory deletes the copies.
            let _ = data.clean_up_recovery();
            return Err(nothing_changed(error));
        }
    };
    if args.dry_run {
        data.clean_up_recovery()?;
    } else {
        let context = "cannot finish the recovery; correct this error and run the command again";
        let committed = data.commit_recovery(incarnation);
        committed.map_err(ServerError::component(context))?;
    }
    print_stdout(&report)?;
    Ok(ExitCode::SUCCESS)
}

/// Checks that the cluster may be recovered, and except in a dry run, writes the databases of
/// `incarnation` next to the old ones. Returns the report for the operator.
fn stage(
    metadata: &OfflineMetadata,
    key_file: Option<&Path>,
    configured: &[String],
    incarnation: Incarnation,
    args: RecoverArgs,
) -> Result<String, ServerError> {
    let data = &metadata.data;
    let never_joined = || {
        let reason = "this server has never received the cluster's metadata; recover on another \
                      metadata server, or restore a backup";
        ServerError::data_file(data.path(), reason)
    };
    let own = data.owner()?.ok_or_else(never_joined)?.identity();
    let keys = data.cluster_keys(&KeyFile {
        path: key_file.map(Path::to_owned),
        may_generate: false,
    })?;
    let staging = data.start_recovery(incarnation)?;
    let log = copy_engine(&*metadata.log, &staging)?;
    let state = copy_engine(&*metadata.state, &staging)?;
    let survivor = Survivor::replay(log, state, own).map_err(read_error)?;
    if survivor.last_entry.index.get() == 0 {
        return Err(never_joined());
    }
    let probed = probe(own, &keys, &survivor, configured)?;
    if !probed.running.is_empty() {
        return Err(still_running_error(&survivor, &probed));
    }
    let member = format!("member {} of cluster {}", own.member, own.cluster);
    let mut findings = format!("its {}\n", describe_log(&survivor));
    for address in &probed.stopped {
        findings.push_str(&format!("no server is running at {address}\n"));
    }
    for server in &probed.unknown {
        findings.push_str(&format!("a server may be running at {server}\n"));
    }
    if args.dry_run {
        return Ok(format!(
            "{member} can be recovered; nothing was changed\n{findings}"
        ));
    }
    if !probed.unknown.is_empty() && !args.force {
        return Err(unknown_servers_error(&probed));
    }
    let verified = write_recovered(&survivor, &staging, incarnation)?;
    if !verified.is_consistent() {
        findings.push_str("its metadata already had these inconsistencies:\n");
        findings.push_str(&format_problems(&verified));
    }
    Ok(format!(
        "recovered {member} as the only member of a new incarnation\n{findings}{NEXT_STEPS}"
    ))
}

/// Returns a writable copy of `engine` under `staging`. Most of its files are hard links.
fn copy_engine(engine: &dyn KvEngine, staging: &Path) -> Result<Arc<dyn KvEngine>, ServerError> {
    let name = engine.kind().name();
    let checkpoint = staging.join(format!("{name}.checkpoint"));
    let copy = open_engine(engine.kind(), &staging.join(format!("{name}.copy")))?;
    let copied = engine
        .checkpoint(&checkpoint)
        .and_then(|()| copy.restore(&checkpoint));
    copied.map_err(ServerError::component("cannot copy the metadata"))?;
    Ok(copy)
}

fn write_recovered(
    survivor: &Survivor,
    staging: &Path,
    incarnation: Incarnation,
) -> Result<VerifyReport, ServerError> {
    let log = open_engine(EngineKind::Log, &staging.join("log"))?;
    let state = open_engine(EngineKind::State, &staging.join("state"))?;
    let written = survivor.recover(&*log, &*state, incarnation);
    written.map_err(ServerError::component("cannot write the new metadata"))
}

/// Probes the recorded and the `configured` addresses. That includes this member's own, where a
/// server responds if this directory is a copy of a running one.
fn probe(
    own: MemberIdentity,
    keys: &StoredKeys,
    survivor: &Survivor,
    configured: &[String],
) -> Result<ProbedServers, ServerError> {
    let recorded = survivor.members.members.values().map(|info| &info.address);
    let addresses = recorded.chain(configured).map(String::as_str);
    let addresses: BTreeSet<&str> = addresses.filter(|address| is_address(address)).collect();
    let mut builder = tokio::runtime::Builder::new_current_thread();
    let runtime = builder.enable_all().build();
    let runtime = runtime.map_err(ServerError::start("start the runtime"))?;
    let probed = runtime.block_on(Box::pin(probe_servers(own, keys, &addresses)));
    // Do not wait for a DNS lookup that has timed out.
    runtime.shutdown_background();
    probed
}

fn describe_log(survivor: &Survivor) -> String {
    let last = survivor.last_entry;
    let time = survivor.last_change;
    let time = time.and_then(|time| DateTime::from_timestamp_millis(time.millis()));
    let time = time.map(|time| time.to_rfc3339_opts(SecondsFormat::Secs, true));
    let time = time.map_or("an unknown time".to_owned(), |time| {
        format!("{time} by the client's clock")
    });
    format!(
        "log ends at entry {} of term {}, and its last change was at {time}",
        last.index, last.term
    )
}

fn still_running_error(survivor: &Survivor, probed: &ProbedServers) -> ServerError {
    let message = format!(
        "{}. If they and this server are a majority of the {} voters, start this server instead. \
         Otherwise stop them, run the command with --dry-run on each, and recover on the one whose \
         log ends at the highest term, and then the highest entry. This server's {}",
        probed.running.join(", "),
        survivor.members.voters.len(),
        describe_log(survivor)
    );
    let context = "other metadata servers are still running";
    ServerError::component(context)(Failure::new(ErrorKind::Conflict, message))
}

fn unknown_servers_error(probed: &ProbedServers) -> ServerError {
    let message = format!(
        "{}. If they are only cut off from this server, they and the recovered cluster would change \
         the same stores. Make sure that they are stopped or destroyed, and then add --force",
        probed.unknown.join(", ")
    );
    let context = "cannot check whether other metadata servers are still running";
    ServerError::component(context)(Failure::new(ErrorKind::Conflict, message))
}

/// Adds to `error` that the server's metadata is as it was before the command.
fn nothing_changed(error: ServerError) -> ServerError {
    let context = match error.kind() {
        ErrorKind::NoSpace => {
            "nothing was changed; a recovery needs space for a second copy of the metadata, so \
             free that much and run the command again"
        }
        _ => "nothing was changed",
    };
    ServerError::component(context)(error)
}

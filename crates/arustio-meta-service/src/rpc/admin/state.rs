//! Online backup and verification of the metadata.
//!
//! Each operation scans a copy of the state while the server keeps running. A backup includes every
//! change acknowledged before the request. A verification works without a leader.

use arustio_meta::Consensus;
use arustio_meta::backup::{self, BackupSummary};
use arustio_meta::consensus::StateCheckpoint;
use arustio_meta::engine::KvEngine;
use arustio_meta::error::StoreError;
use arustio_meta::inspect::{self, VerifyReport};
use arustio_meta::namespace::Namespace;
use arustio_proto::admin::v1 as wire;
use arustio_proto::admin::v1::back_up_state_response::Kind as BackUp;
use arustio_proto::admin::v1::verify_state_response::Kind as Verify;
use arustio_proto::failure::Failure;
use arustio_service::error::failure;
use arustio_types::WallClock as _;
use arustio_types::{ErrorKind, LogIndex, NodeId, SystemClock};

use super::state_scan::{ResponseStream, ScanSink};
use super::{AdminHandler, request_timeout};
use crate::node::MetadataNode;
use crate::rpc::{map_store_result, wrong_member_error};

/// Maximum number of problems listed in a verification report.
const MAX_REPORTED_PROBLEMS: usize = 1_000;
/// Maximum total size of the problem descriptions in a verification report, in bytes.
const MAX_REPORTED_PROBLEM_BYTES: usize = 1 << 20;

impl AdminHandler {
    /// Returns the local metadata node, or fails if `member` is another member's ID. 0 matches any
    /// member.
    pub(super) fn addressed_node(&self, member: u64) -> Result<&MetadataNode, Failure> {
        let node = self.node.get_or_unavailable()?;
        let own = node.store.identity().member;
        if member == 0 || own.get() == member {
            Ok(node)
        } else {
            Err(wrong_member_error(own, member))
        }
    }

    pub(super) async fn back_up(
        &self,
        request: wire::BackUpStateRequest,
    ) -> Result<ResponseStream<wire::BackUpStateResponse>, Failure> {
        let node = self.addressed_node(request.member)?;
        node.catch_up().await?;
        let member = node.store.identity().member;
        self.scanner.start_scan(
            node,
            |progress| backup_response(BackUp::Seen(progress)),
            move |engine, sink| write_backup(engine, sink, member),
        )
    }

    pub(super) fn verify(
        &self,
        request: wire::VerifyStateRequest,
    ) -> Result<ResponseStream<wire::VerifyStateResponse>, Failure> {
        let node = self.addressed_node(request.member)?;
        let max_problems = usize::try_from(request.max_problems).unwrap_or(MAX_REPORTED_PROBLEMS);
        let max_problems = max_problems.min(MAX_REPORTED_PROBLEMS);
        let member = node.store.identity().member;
        self.scanner.start_scan(
            node,
            |progress| verify_response(Verify::Seen(progress)),
            move |engine, _| {
                let verified = inspect::verify(engine).map_err(failure)?;
                Ok(verify_response(Verify::Report(encode_report(
                    &verified,
                    max_problems,
                    member,
                ))))
            },
        )
    }

    pub(super) async fn append_checkpoint(
        &self,
        request: wire::CreateCheckpointRequest,
    ) -> Result<wire::CreateCheckpointResponse, Failure> {
        let store = self.store()?;
        let state_checkpoint = store
            .create_checkpoint(request_timeout(request.deadline_millis))
            .await;
        let checkpoint = Some(encode_checkpoint(store, state_checkpoint)?);
        Ok(wire::CreateCheckpointResponse { checkpoint })
    }

    pub(super) async fn read_checkpoint(
        &self,
        request: wire::GetCheckpointRequest,
    ) -> Result<wire::GetCheckpointResponse, Failure> {
        let store = &self.addressed_node(request.member)?.store;
        let index = LogIndex::new(request.index);
        let state_checkpoint = store
            .checkpoint_at(index, request_timeout(request.deadline_millis))
            .await;
        let checkpoint = Some(encode_checkpoint(store, state_checkpoint)?);
        Ok(wire::GetCheckpointResponse { checkpoint })
    }
}

fn backup_response(kind: BackUp) -> wire::BackUpStateResponse {
    wire::BackUpStateResponse { kind: Some(kind) }
}

fn verify_response(kind: Verify) -> wire::VerifyStateResponse {
    wire::VerifyStateResponse { kind: Some(kind) }
}

fn write_backup(
    engine: &dyn KvEngine,
    sink: &ScanSink<wire::BackUpStateResponse>,
    member: NodeId,
) -> Result<wire::BackUpStateResponse, Failure> {
    let mut writer = sink.chunk_writer(|chunk| backup_response(BackUp::Chunk(chunk)));
    let written = backup::write(engine, &mut writer, SystemClock.now());
    let summary = written.map_err(failure)?;
    writer
        .finish()
        .map_err(|error| Failure::new(ErrorKind::Unavailable, error.to_string()))?;
    Ok(backup_response(BackUp::Summary(encode_backup_summary(
        &summary, member,
    ))))
}

fn encode_backup_summary(summary: &BackupSummary, member: NodeId) -> wire::BackupSummary {
    let header = &summary.header;
    wire::BackupSummary {
        responder: member.get(),
        cluster: Some(header.cluster.get().into()),
        incarnation: header.incarnation.get(),
        index: header.applied.position.index.get(),
        created_millis: header.created_at.millis(),
        records: summary.records,
        bytes: summary.bytes,
    }
}

fn encode_report(
    verified: &VerifyReport,
    max_problems: usize,
    member: NodeId,
) -> wire::StateReport {
    let (problems, more_problems) = format_problems(verified, max_problems);
    wire::StateReport {
        responder: member.get(),
        index: verified.applied.position.index.get(),
        hash: Some(verified.state_hash.get().into()),
        records: verified.records,
        files: verified.files,
        directories: verified.directories(),
        names: verified.names,
        mounts: verified.mounts,
        intents: verified.intents,
        effects: verified.effects,
        sessions: verified.sessions,
        nodes: verified.nodes,
        problems,
        more_problems,
    }
}

/// Returns descriptions of the first problems that a metadata verification found, within the count
/// and size limits, and the number of problems omitted.
fn format_problems(verified: &VerifyReport, max_problems: usize) -> (Vec<String>, u64) {
    let mut bytes_left = MAX_REPORTED_PROBLEM_BYTES;
    let mut problems = Vec::new();
    for problem in verified.problems.iter().take(max_problems) {
        let text = problem.to_string();
        let Some(remaining) = bytes_left.checked_sub(text.len()) else {
            break;
        };
        bytes_left = remaining;
        problems.push(text);
    }
    let omitted = verified.problems.len() - problems.len();
    (problems, verified.more_problems + omitted as u64)
}

fn encode_checkpoint(
    store: &Consensus<Namespace>,
    state_checkpoint: Result<StateCheckpoint, StoreError>,
) -> Result<wire::StateCheckpoint, Failure> {
    let state_checkpoint = map_store_result(store, state_checkpoint)?;
    Ok(wire::StateCheckpoint {
        responder: store.identity().member.get(),
        index: state_checkpoint.index.get(),
        hash: Some(state_checkpoint.hash.into()),
    })
}

//! The audit log: one JSON line for each mutation, administrative action, issued credential and
//! denial.
//!
//! A request only puts its record into a bounded queue, and one task formats and writes the
//! records. A record that cannot be queued or written is dropped and counted.
//!
//! Any caller can cause records at will. So each record has the [`Privilege`] that is needed to
//! cause it, and cannot displace the records of a higher one: it gets a smaller part of the queue,
//! and `files` retains each privilege separately. Records of anonymous peers are also rate limited.

mod files;
mod privilege;
#[cfg(test)]
mod tests;

use std::io::{self, Write as _};
use std::net::SocketAddr;
use std::path::Path;
use std::sync::Arc;
use std::sync::atomic::{AtomicU32, Ordering};
use std::time::Duration;

use arustio_proto::failure::Failure;
use arustio_types::access::{Authority, OIDC_PREFIX};
use arustio_types::{ErrorKind, Timestamp, WallClock};
use chrono::{DateTime, SecondsFormat};
use prometheus_client::metrics::counter::Counter;
use serde::Serialize;
use tokio::sync::mpsc;
use tokio::time::{Instant, sleep, timeout};
use tokio_util::sync::CancellationToken;

use self::files::AuditFiles;
pub use self::privilege::Privilege;
use crate::auth::caller::Caller;
use crate::config::AuditConfig;
use crate::error::ServerError;

/// The default name of the audit log in the data directory.
const FILE_NAME: &str = "audit.log";
/// Maximum number of records that wait for the disk. It covers a stall of about a second at the
/// highest rate of mutations.
const MAX_QUEUED_RECORDS: usize = 32_768;
/// The free slots that a batch of opens waits for. Lower privileges cannot take them, and they
/// leave room for concurrent batches above the part that is reserved for higher ones.
const FREE_SLOTS_FOR_OPENS: usize = MAX_QUEUED_RECORDS * 3 / 16;
/// Maximum length of a target, in bytes of JSON. With the limit below, a line has at most 3 KiB.
const MAX_TARGET_BYTES: usize = 2_048;
/// Maximum length of a user name, an action or a reason, in bytes of JSON.
const MAX_TEXT_BYTES: usize = 200;
/// Maximum number of denials of anonymous peers that are recorded per `REPORT_INTERVAL`.
const MAX_ANONYMOUS_RECORDS: u32 = 200;
/// How often dropped records are reported.
const REPORT_INTERVAL: Duration = Duration::from_secs(1);
/// The delay after each write, during which records accumulate without waking the writer.
const BATCH_DELAY: Duration = Duration::from_millis(10);

/// The result of an audited action.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum AuditOutcome {
    /// The action succeeded.
    Ok,
    /// The caller was not authenticated or lacks the permission.
    Denied,
    /// The action failed. `ErrorKind::Unknown` means that it may have taken effect.
    Failed(ErrorKind),
}

impl AuditOutcome {
    /// Returns the outcome of a request with this result.
    pub fn of<T>(result: &Result<T, Failure>) -> Self {
        match result {
            Ok(_) => Self::Ok,
            Err(failure) if failure.undecided => Self::Failed(ErrorKind::Unknown),
            Err(failure) => failure.kind.into(),
        }
    }
}

impl From<ErrorKind> for AuditOutcome {
    fn from(kind: ErrorKind) -> Self {
        match kind {
            ErrorKind::PermissionDenied | ErrorKind::Unauthenticated => Self::Denied,
            kind => Self::Failed(kind),
        }
    }
}

/// A handle to the audit log. Clones write to the same log, and the default discards all records.
#[derive(Debug, Clone, Default)]
pub struct Audit(Option<Arc<Queue>>);

#[derive(Debug)]
struct Queue {
    sender: mpsc::Sender<Record>,
    clock: Arc<dyn WallClock>,
    /// The number of anonymous denials since the writer last reset it.
    anonymous: AtomicU32,
    dropped: Counter,
}

/// One line of the log. The field names are an interface.
#[derive(Debug, Serialize)]
struct Record {
    #[serde(skip)]
    privilege: Privilege,
    #[serde(serialize_with = "serialize_time")]
    time: Timestamp,
    user: String,
    auth: &'static str,
    #[serde(skip_serializing_if = "Option::is_none")]
    key_id: Option<String>,
    peer: SocketAddr,
    action: String,
    target: String,
    outcome: &'static str,
    #[serde(skip_serializing_if = "Option::is_none")]
    error: Option<String>,
}

/// The optional fields of a record. They must contain no secret.
#[derive(Debug, Clone, Copy, Default)]
pub struct AuditDetails<'a> {
    /// The text that replaces the name of the outcome's error kind.
    pub error: Option<&'a str>,
    /// The ID of the S3 key that signed the request.
    pub key_id: Option<&'a str>,
}

/// The line that reports dropped records.
#[derive(Debug, Serialize)]
struct DropReport {
    #[serde(serialize_with = "serialize_time")]
    time: Timestamp,
    action: &'static str,
    count: u64,
}

/// The `outcome` field of a denial.
const DENIED: &str = "denied";

impl Audit {
    /// Opens the log, and returns it with its writer, which the caller must run. `dropped` counts
    /// the records that are lost. Returns `None` if the log is disabled.
    pub fn open(
        config: &AuditConfig,
        data_dir: &Path,
        clock: Arc<dyn WallClock>,
        dropped: Counter,
    ) -> Result<Option<(Self, AuditWriter)>, ServerError> {
        if !config.enabled {
            return Ok(None);
        }
        let path = config.file.clone();
        let path = path.unwrap_or_else(|| data_dir.join(FILE_NAME));
        let files = AuditFiles::open(&path, config.file_size.get(), config.rotated_files)
            .map_err(ServerError::io("open the audit log", &path))?;
        let (sender, receiver) = mpsc::channel(MAX_QUEUED_RECORDS);
        let queue = Arc::new(Queue {
            sender,
            clock,
            anonymous: AtomicU32::new(0),
            dropped,
        });
        let writer = AuditWriter {
            queue: Arc::clone(&queue),
            receiver,
            files,
            stdout: config.stdout,
        };
        Ok(Some((Self(Some(queue)), writer)))
    }

    /// Waits until the queue has room for a batch of [`Privilege::AuditedRead`] records, so that one
    /// reader's reports cannot cause those of another to be dropped.
    pub async fn wait_for_room(&self) {
        let Some(queue) = &self.0 else { return };
        // Reserving the slots would take them from the records that cannot wait.
        while queue.sender.capacity() < FREE_SLOTS_FOR_OPENS && !queue.sender.is_closed() {
            sleep(BATCH_DELAY).await;
        }
    }

    /// Records an action that any user could cause, without waiting. `action` and `target` must
    /// contain no secret.
    pub fn record(&self, caller: &Caller, action: &str, target: &str, outcome: AuditOutcome) {
        self.record_as(Privilege::None, caller, action, target, outcome);
    }

    /// Records an action like [`record`](Self::record). A caller without `privilege` must not be
    /// able to cause this call, except with a denial.
    pub fn record_as(
        &self,
        privilege: Privilege,
        caller: &Caller,
        action: &str,
        target: &str,
        outcome: AuditOutcome,
    ) {
        let details = AuditDetails::default();
        self.record_with_details(privilege, caller, action, target, outcome, details);
    }

    /// Records an action like [`record_as`](Self::record_as), with further fields.
    pub fn record_with_details(
        &self,
        privilege: Privilege,
        caller: &Caller,
        action: &str,
        target: &str,
        outcome: AuditOutcome,
        mut details: AuditDetails<'_>,
    ) {
        let (outcome, kind) = match outcome {
            AuditOutcome::Ok => ("ok", None),
            AuditOutcome::Denied => (DENIED, None),
            AuditOutcome::Failed(ErrorKind::Unknown) => ("unknown", None),
            AuditOutcome::Failed(kind) => ("failed", Some(kind.name())),
        };
        details.error = details.error.or(kind);
        self.push(privilege, caller, action, target, outcome, details);
    }

    /// Records a denial together with its `reason`, which must contain no secret.
    pub fn record_denial(&self, caller: &Caller, action: &str, target: &str, reason: &str) {
        let details = AuditDetails {
            error: Some(reason),
            key_id: None,
        };
        self.push(Privilege::None, caller, action, target, DENIED, details);
    }

    /// Starts the record of an action that continues even if its request is canceled.
    pub fn start<'a>(
        &'a self,
        privilege: Privilege,
        caller: &'a Caller,
        action: &'a str,
        target: String,
    ) -> PendingRecord<'a> {
        PendingRecord {
            audit: self,
            privilege,
            caller,
            action,
            target,
            outcome: Some(AuditOutcome::Failed(ErrorKind::Unknown)),
        }
    }

    /// Runs the `work` of an RPC that admits only administrators or members, and records its result.
    /// If the future is dropped, the outcome is `unknown`.
    pub fn run<T>(
        &self,
        caller: &Caller,
        action: &str,
        target: String,
        work: impl Future<Output = Result<T, Failure>>,
    ) -> impl Future<Output = Result<T, Failure>> {
        self.run_as(Privilege::Admin, caller, action, target, work)
    }

    /// Runs `work` like [`run`](Self::run), for an action that needs only `privilege`.
    pub fn run_as<T>(
        &self,
        privilege: Privilege,
        caller: &Caller,
        action: &str,
        target: String,
        work: impl Future<Output = Result<T, Failure>>,
    ) -> impl Future<Output = Result<T, Failure>> {
        // Boxed, because the returned future would otherwise store `work` twice.
        let work = Box::pin(work);
        async move {
            let record = self.start(privilege, caller, action, target);
            let result = work.await;
            record.finish(Some(AuditOutcome::of(&result)));
            result
        }
    }

    fn push(
        &self,
        privilege: Privilege,
        caller: &Caller,
        action: &str,
        target: &str,
        outcome: &'static str,
        details: AuditDetails<'_>,
    ) {
        let Some(queue) = &self.0 else { return };
        // Record an anonymous caller's failure as a denial, so that it is rate limited. Any peer
        // can cause such failures.
        let is_anonymous_failure = caller.is_anonymous() && outcome != "ok";
        let outcome = if is_anonymous_failure {
            DENIED
        } else {
            outcome
        };
        let privilege = if outcome == DENIED {
            Privilege::None
        } else {
            privilege
        };
        let Some(slot) = queue
            .admits(privilege, caller)
            .then(|| queue.sender.try_reserve().ok())
            .flatten()
        else {
            queue.dropped.inc();
            return;
        };
        let name = truncated(&caller.principal.user, MAX_TEXT_BYTES);
        let (user, auth) = match caller.principal.authority {
            Authority::User if caller.is_anonymous() => ("anonymous".to_owned(), "none"),
            Authority::User => (name, "token"),
            Authority::S3Key => (name, "s3_key"),
            Authority::Oidc => (format!("{OIDC_PREFIX}{name}"), "oidc"),
            Authority::System => ("system".to_owned(), "system"),
            Authority::BlockNode => ("block-node".to_owned(), "certificate"),
            Authority::S3Endpoint => ("s3-server".to_owned(), "certificate"),
        };
        slot.send(Record {
            privilege,
            time: queue.clock.now(),
            user,
            auth,
            key_id: details.key_id.map(|id| truncated(id, MAX_TEXT_BYTES)),
            peer: caller.peer,
            action: truncated(action, MAX_TEXT_BYTES),
            target: truncated(target, MAX_TARGET_BYTES),
            outcome,
            error: details.error.map(|error| truncated(error, MAX_TEXT_BYTES)),
        });
    }
}

impl Queue {
    fn admits(&self, privilege: Privilege, caller: &Caller) -> bool {
        // The part of the queue that is reserved for higher privileges.
        let reserved = match privilege {
            Privilege::None => MAX_QUEUED_RECORDS / 2,
            Privilege::Read => MAX_QUEUED_RECORDS / 4,
            Privilege::AuditedRead => MAX_QUEUED_RECORDS / 8,
            Privilege::Write => MAX_QUEUED_RECORDS / 32,
            Privilege::Admin => 0,
        };
        let is_limited = privilege == Privilege::None && caller.is_anonymous();
        let count = |count: u32| (count < MAX_ANONYMOUS_RECORDS).then_some(count + 1);
        let relaxed = Ordering::Relaxed;
        self.sender.capacity() > reserved
            && (!is_limited || self.anonymous.try_update(relaxed, relaxed, count).is_ok())
    }
}

/// The record of an action in progress. If it is dropped, the outcome is recorded as `unknown`, so
/// that a caller cannot hide an action by disconnecting.
#[derive(Debug)]
pub struct PendingRecord<'a> {
    audit: &'a Audit,
    privilege: Privilege,
    caller: &'a Caller,
    action: &'a str,
    /// What the action applies to, such as a path or a user name.
    pub target: String,
    outcome: Option<AuditOutcome>,
}

impl PendingRecord<'_> {
    /// Records the action with `outcome`, or discards the record if that is `None`.
    pub fn finish(mut self, outcome: Option<AuditOutcome>) {
        self.outcome = outcome;
    }
}

impl Drop for PendingRecord<'_> {
    fn drop(&mut self) {
        if let Some(outcome) = self.outcome {
            self.audit.record_as(
                self.privilege,
                self.caller,
                self.action,
                &self.target,
                outcome,
            );
        }
    }
}

/// The task that writes the queued records.
#[derive(Debug)]
pub struct AuditWriter {
    queue: Arc<Queue>,
    receiver: mpsc::Receiver<Record>,
    files: AuditFiles,
    /// Whether each line also goes to standard output.
    stdout: bool,
}

impl AuditWriter {
    /// Writes records until `stop` is cancelled and the queue is empty.
    pub async fn run(mut self, stop: CancellationToken) {
        let mut reported = 0;
        let mut reported_at = Instant::now();
        let mut was_dropping = false;
        loop {
            let mut records = Vec::new();
            let receive = self.receiver.recv_many(&mut records, MAX_QUEUED_RECORDS);
            tokio::select! {
                biased;
                _ = timeout(REPORT_INTERVAL, receive) => {}
                () = stop.cancelled() => {}
            }
            let is_last = stop.is_cancelled() && self.receiver.is_empty();
            let mut dropped = 0;
            if is_last || reported_at.elapsed() >= REPORT_INTERVAL {
                self.queue.anonymous.store(0, Ordering::Relaxed);
                dropped = self.queue.dropped.get() - reported;
                if dropped > 0 && !was_dropping {
                    tracing::warn!(
                        "{dropped} audit records were dropped; the metric \
                         arustio_server_audit_dropped_records_total counts any further ones"
                    );
                }
                (reported, reported_at) = (reported + dropped, Instant::now());
                was_dropping = dropped > 0;
            }
            if dropped > 0 || !records.is_empty() {
                let write = move || {
                    self.write(&records, dropped);
                    self
                };
                match tokio::task::spawn_blocking(write).await {
                    Ok(writer) => self = writer,
                    Err(error) => return tracing::error!("the audit log has stopped: {error}"),
                }
            }
            if is_last {
                return;
            }
            stop.run_until_cancelled(sleep(BATCH_DELAY)).await;
        }
    }

    fn write(&mut self, records: &[Record], dropped: u64) {
        let mut lines: Vec<_> = records
            .iter()
            .map(|record| (record.privilege, json_line(record)))
            .collect();
        if dropped > 0 {
            let report = DropReport {
                time: self.queue.clock.now(),
                action: "audit.dropped",
                count: dropped,
            };
            // Any peer can cause these lines.
            lines.push((Privilege::None, json_line(&report)));
        }
        for (privilege, line) in &lines {
            self.files.append(*privilege, line);
        }
        self.queue.dropped.inc_by(self.files.flush());
        if self.stdout {
            // A line fits in one atomic write to a pipe, which standard error may share.
            let failed = lines
                .iter()
                .position(|(_, line)| io::stdout().write_all(line).is_err());
            let lost = failed.map_or(0, |written| records.len() - written);
            self.queue.dropped.inc_by(lost as u64);
        }
    }
}

fn json_line(value: &impl Serialize) -> Vec<u8> {
    let mut line = serde_json::to_vec(value).expect("strings and numbers can be serialized");
    line.push(b'\n');
    line
}

fn serialize_time<S: serde::Serializer>(time: &Timestamp, out: S) -> Result<S::Ok, S::Error> {
    let time = DateTime::from_timestamp_millis(time.millis()).unwrap_or_default();
    out.serialize_str(&time.to_rfc3339_opts(SecondsFormat::Millis, true))
}

/// Returns `text`, or its start followed by `...` if it takes more than `max_bytes` in JSON.
fn truncated(text: &str, max_bytes: usize) -> String {
    let mut bytes = 0;
    for (offset, character) in text.char_indices() {
        bytes += match character {
            '"' | '\\' => 2,
            ..' ' => r"\u0000".len(),
            _ => character.len_utf8(),
        };
        if bytes > max_bytes {
            return format!("{}...", &text[..offset]);
        }
    }
    text.to_owned()
}

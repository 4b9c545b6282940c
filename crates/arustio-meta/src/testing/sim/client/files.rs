//! The workload for files under a mount. It follows the protocol for writes, renames and deletes:
//! record an intent, send the request to the store, then publish. A client waits for in-doubt
//! requests to expire before it abandons an operation.

use std::time::Duration;

use arustio_types::meta::command::{
    AttributeChange, BeginWrite, CommitWrite, CreateMode, DeleteArgs, PendingOn, PendingOp, Proof,
    RenameArgs, WriteGrant,
};
use arustio_types::meta::merge::{KeyRange, Merge, MergeEntry, MergeKind};
use arustio_types::meta::{Command, Outcome, Query, QueryResponse};
use arustio_types::{
    ContentId, FsPath, LogIndex, MountId, ObjectVersion, SessionId, Timestamp, UfsKey, WriteId,
};

use super::directories::{path, rejection_outcome};
use super::{Client, NoOutcome, STORE_REQUEST_TIMEOUT};
use crate::testing::history::{Call, CallOutcome};
use crate::testing::sim::histories::{NAMES_PER_HISTORY, Token};
use crate::testing::sim::port::{PortRequest, PortResponse};
use crate::testing::sim::store::{Object, Operation, Reply, Request};

/// The path at which the store is mounted.
pub(in crate::testing::sim) const MOUNT: &str = "/data";
/// Names of the files that external writers also modify.
pub(in crate::testing::sim) const SHARED_NAMES: [&str; 2] = ["shared-a", "shared-b"];
/// Safety factor for the remaining lifetime of a store request that got no response. The client
/// multiplies the lifetime by it before reporting it to the leader, because the leader's clock may
/// run faster than the client's.
const CLOCK_DRIFT_FACTOR: f64 = 1.4;
/// Maximum number of attempts for a command that is blocked by an unfinished write or store
/// operation, or that first needs a sync with the store.
const MAX_ATTEMPTS: u32 = 60;

const LETTERS: [&str; NAMES_PER_HISTORY] = ["x", "y", "z"];

/// Returns the path of file number `index` in history number `history`. Each history (a series of
/// calls checked for linearizability) uses its own files.
pub(in crate::testing::sim) fn file(history: usize, index: usize) -> FsPath {
    path(&format!("{MOUNT}/{history}{}", LETTERS[index]))
}

fn in_mount(name: &str) -> FsPath {
    path(&format!("{MOUNT}/{name}"))
}

/// A request sent to the store, with the last time at which it can still execute.
#[derive(Debug, Clone, Copy)]
pub(super) struct SentRequest {
    until: Duration,
}

/// The result of uploading an object to the store.
enum PutResult {
    /// The object exists with this version. The second field is an earlier attempt that got no
    /// response and may still execute.
    Written(ObjectVersion, Option<SentRequest>),
    NotWritten,
    /// The write was aborted early: its metadata record is deleted and its store request can no
    /// longer execute.
    Aborted,
    /// The result is unknown because the session's lease expired.
    Unknown,
}

impl Client {
    pub(super) async fn use_files(&self) {
        match self.draw(0..100) {
            0..10 => self.sync_all().await,
            10..22 => self.sync_name().await,
            22..34 => self.use_shared().await,
            _ => self.use_own_files().await,
        }
    }

    /// Runs one random call on the files that only simulated clients modify, and records it for the
    /// linearizability check.
    async fn use_own_files(&self) {
        let history = self.shared.files.borrow_mut().current();
        let call = match self.draw_call() {
            Call::Create(index, token) if self.with_probability(50) => Call::Write(index, token),
            Call::Rename(from, to) if self.with_probability(50) => Call::Replace(from, to),
            Call::List => Call::Stat(0),
            call => call,
        };
        let call_id = self.shared.files.borrow_mut().record_call(history, call);
        let (outcome, effects) = self.call_file(call, |index| file(history, index)).await;
        self.shared.files.borrow_mut().outcome(call_id, outcome);
        self.execute_all(effects).await;
        self.clear_published_intents().await;
    }

    /// Runs one random call on the files that external writers also modify. Those changes
    /// make the results unpredictable, so the call is not checked for linearizability.
    async fn use_shared(&self) {
        let call = match self.draw(0..4) {
            0 => Call::Write(0, self.shared.next_id()),
            1 => Call::Write(1, self.shared.next_id()),
            2 => Call::Replace(0, 1),
            _ => Call::Delete(0),
        };
        let (_, effects) = self
            .call_file(call, |index| in_mount(SHARED_NAMES[index]))
            .await;
        self.execute_all(effects).await;
        self.clear_published_intents().await;
    }

    pub(super) async fn call_file(
        &self,
        call: Call<Token>,
        file: impl Fn(usize) -> FsPath,
    ) -> (CallOutcome<Token>, Vec<super::pending_ops::HeldEffect>) {
        match call {
            Call::Create(index, token) => (
                self.write(&file(index), token, CreateMode::Exclusive).await,
                Vec::new(),
            ),
            Call::Write(index, token) => (
                self.write(&file(index), token, CreateMode::Overwrite).await,
                Vec::new(),
            ),
            Call::Stat(index) => (self.stat_file(&file(index)).await, Vec::new()),
            Call::List => (CallOutcome::NoEffect, Vec::new()),
            Call::Delete(index) => {
                let path = file(index);
                self.change(|proofs| {
                    Command::Delete(DeleteArgs {
                        path: path.clone(),
                        recursive: false,
                        arustio_only: false,
                        proofs,
                        guards: Vec::new(),
                        keep_parent: None,
                        version: None,
                    })
                })
                .await
            }
            Call::Rename(from, to) | Call::Replace(from, to) => {
                let from = file(from);
                let to = file(to);
                let write_id = WriteId::new(self.shared.next_id());
                self.change(|proofs| {
                    Command::Rename(RenameArgs {
                        from: from.clone(),
                        to: to.clone(),
                        replace: matches!(call, Call::Replace(..)),
                        may_queue: false,
                        write_id,
                        proofs,
                        guards: Vec::new(),
                        keep_parent: None,
                    })
                })
                .await
            }
        }
    }

    async fn stat_file(&self, path: &FsPath) -> CallOutcome<Token> {
        let path = path.clone();
        match self
            .query(Query::Stat {
                path,
                guards: Vec::new(),
                headers: false,
            })
            .await
        {
            QueryResponse::Status(status) => {
                let content = status.content_id().unwrap_or(ContentId::new(0));
                let written_contents = self.shared.written_contents.borrow();
                CallOutcome::Seen(
                    written_contents
                        .get(&content)
                        .copied()
                        .unwrap_or(content.in_mount(MountId::default()).get()),
                )
            }
            _ => CallOutcome::NotFound,
        }
    }

    /// Proposes a command until it succeeds or is rejected, and returns the outcome and the session
    /// used. If an attempt requires a path to be refreshed from the store, refreshes it and passes
    /// the resulting proof to `command` for the next attempt. If an unfinished operation blocks an
    /// attempt, completes that operation or waits for it.
    async fn propose_until_unblocked(
        &self,
        command: impl Fn(Vec<Proof>) -> Command,
    ) -> Result<(Outcome, SessionId), NoOutcome> {
        let mut proofs = Vec::new();
        for _ in 0..MAX_ATTEMPTS {
            let session = self.session().await;
            let outcome = self.propose_in(session, command(proofs.clone())).await?;
            match outcome {
                Outcome::NeedsSync { dir, name } => {
                    proofs.extend(self.prove(&dir, name.as_deref()).await);
                }
                Outcome::Pending(on) => self.wait_for_pending_op(&on).await,
                outcome => return Ok((outcome, session)),
            }
        }
        Err(NoOutcome::NotApplied)
    }

    async fn change(
        &self,
        command: impl Fn(Vec<Proof>) -> Command,
    ) -> (CallOutcome<Token>, Vec<super::pending_ops::HeldEffect>) {
        let (outcome, session) = match self.propose_until_unblocked(command).await {
            Ok(done) => done,
            Err(NoOutcome::NotApplied) => return (CallOutcome::NoEffect, Vec::new()),
            Err(NoOutcome::Unknown) => return (CallOutcome::Unknown, Vec::new()),
        };
        match outcome {
            Outcome::Deleted { effects, .. } | Outcome::Renamed { effects } => {
                let held = effects.into_iter().map(|effect| (effect, session));
                (CallOutcome::Done, held.collect())
            }
            Outcome::Rejected(rejection) => (rejection_outcome(&rejection), Vec::new()),
            _ => (CallOutcome::NoEffect, Vec::new()),
        }
    }

    async fn wait_for_pending_op(&self, on: &PendingOn) {
        if on.claimable_in.is_zero() {
            self.take_over(on.pending_op).await;
        }
        let max_wait_ms = on.claimable_in.as_millis().clamp(10, 200);
        let wait = self.draw(5..u64::try_from(max_wait_ms).unwrap_or(200) + 6);
        self.sleep(Duration::from_millis(wait)).await;
    }

    // ---- writing ----

    async fn write(&self, path: &FsPath, token: Token, mode: CreateMode) -> CallOutcome<Token> {
        let begin = |proofs| {
            Command::BeginWrite(BeginWrite {
                path: path.clone(),
                mode,
                parents: false,
                write_id: WriteId::new(token),
                content: ContentId::new(token),
                write_type: None,
                block_size: None,
                proofs,
                guards: Vec::new(),
                id: None,
                replaces: None,
                md5: None,
                unclaimed: false,
                resumes: None,
                attributes: AttributeChange::default(),
                headers: None,
            })
        };
        let (grant, session) = match self.propose_until_unblocked(begin).await {
            Ok((Outcome::WriteStarted(grant), session)) => (grant, session),
            Ok((Outcome::Rejected(rejection), _)) => return rejection_outcome(&rejection),
            // A write that has only recorded its intent has no visible effect.
            Ok(_) | Err(_) => return CallOutcome::NoEffect,
        };
        match self.put(&grant, session, token).await {
            PutResult::Written(version, in_doubt) => {
                self.publish(&grant, session, version, in_doubt).await
            }
            PutResult::NotWritten => {
                let pending_op = PendingOp::Intent(grant.intent);
                if self.clear_intent(pending_op, session).await {
                    CallOutcome::NoEffect
                } else {
                    // A client that took over the intent may have published the write before our
                    // check.
                    CallOutcome::Unknown
                }
            }
            // If the object was written between the last check and the abort, the next sync finds
            // it.
            PutResult::Aborted => CallOutcome::Unknown,
            PutResult::Unknown => {
                // Abandon the session. Another client can take over only after its lease expires.
                self.drop_session(session);
                CallOutcome::Unknown
            }
        }
    }

    async fn put(&self, grant: &WriteGrant, session: SessionId, token: Token) -> PutResult {
        let pending_op = PendingOp::Intent(grant.intent);
        let write_id = WriteId::new(token);
        let mut in_doubt: Option<SentRequest> = None;
        for _ in 0..1 + self.draw(0..2) {
            let operation = Operation::Put {
                bytes: token,
                expected: grant.expected.clone(),
            };
            let Some((sent, reply)) = self
                .request(&grant.key, operation, write_id, pending_op, session)
                .await
            else {
                return PutResult::Unknown;
            };
            match reply {
                Some(Reply::Done(Some(version))) => return PutResult::Written(version, in_doubt),
                Some(_) => break,
                None => in_doubt = Some(sent),
            }
        }
        if let Some(object) = self.own_object(&grant.key, write_id).await {
            return PutResult::Written(object.version, in_doubt);
        }
        let Some(sent) = in_doubt else {
            return PutResult::NotWritten;
        };
        if self.with_probability(40) && self.try_abort_early(grant, session, sent, write_id).await {
            return PutResult::Aborted;
        }
        if !self.wait_for_expiry(pending_op, session, sent).await {
            return PutResult::Unknown;
        }
        match self.own_object(&grant.key, write_id).await {
            Some(object) => PutResult::Written(object.version, None),
            None => PutResult::NotWritten,
        }
    }

    /// Tries to abort a write while its request can still execute, which the metadata service must
    /// prevent. Returns `true` if the abort succeeded.
    async fn try_abort_early(
        &self,
        grant: &WriteGrant,
        session: SessionId,
        sent: SentRequest,
        write_id: WriteId,
    ) -> bool {
        let at_most = self.time_to_expiry(sent);
        let pending_op = PendingOp::Intent(grant.intent);
        let note = Command::NoteInDoubt {
            pending_op,
            in_doubt_for: at_most,
            release: false,
        };
        if self.propose_in(session, note).await != Ok(Outcome::Done) {
            return false;
        }
        let abort = Command::AbortWrite {
            intent: grant.intent,
        };
        self.shared.aborted.borrow_mut().insert(write_id);
        let outcome = self.propose_in(session, abort).await;
        if matches!(outcome, Ok(Outcome::Pending(_))) {
            self.shared.aborted.borrow_mut().remove(&write_id);
        }
        outcome == Ok(Outcome::Done)
    }

    async fn publish(
        &self,
        grant: &WriteGrant,
        session: SessionId,
        version: ObjectVersion,
        in_doubt: Option<SentRequest>,
    ) -> CallOutcome<Token> {
        let commit = Command::CommitWrite(CommitWrite {
            intent: grant.intent,
            length: 1,
            version,
            modified: Timestamp::from_millis(0),
            in_doubt: in_doubt
                .map(|sent| self.time_to_expiry(sent))
                .filter(|remaining| !remaining.is_zero()),
            target: None,
            attributes: AttributeChange::default(),
            headers: None,
        });
        match self.propose_in(session, commit).await {
            Ok(Outcome::Committed(_)) => {
                let leftover = in_doubt.map(|_| (grant.intent, session));
                self.state.borrow_mut().published.extend(leftover);
                CallOutcome::Done
            }
            Ok(Outcome::Rejected(rejection)) => rejection_outcome(&rejection),
            // The object exists, so the client that recovers the write will publish it.
            Ok(_) | Err(_) => {
                self.drop_session(session);
                CallOutcome::Unknown
            }
        }
    }

    /// Deletes the intents of committed writes. These intents were kept after the commit because a
    /// store request had received no response.
    pub(super) async fn clear_published_intents(&self) {
        let leftover = std::mem::take(&mut self.state.borrow_mut().published);
        for (intent, session) in leftover {
            self.clear_intent(PendingOp::Intent(intent), session).await;
        }
    }

    // ---- the store ----

    /// Sends a modifying request to the store. Returns `None` if the session's lease has expired.
    /// Otherwise returns the request's expiry and the reply, which is `None` if none arrived in
    /// time.
    pub(super) async fn request(
        &self,
        key: &UfsKey,
        operation: Operation,
        write_id: WriteId,
        pending_op: PendingOp,
        session: SessionId,
    ) -> Option<(SentRequest, Option<Reply>)> {
        let timeout = self.request_timeout(session).await?;
        let until = self.shared.now.get() + timeout;
        let request = Request {
            key: key.clone(),
            operation,
            write_id,
            pending_op,
            session,
            until,
        };
        let reply = match self.port.request(PortRequest::Store(request)).await {
            PortResponse::StoreReply(reply) => Some(reply),
            _ => None,
        };
        Some((SentRequest { until }, reply))
    }

    /// Sends a `HEAD` request for `key`, retrying until it gets a response.
    pub(super) async fn head(&self, key: &UfsKey) -> Option<Object> {
        loop {
            if let PortResponse::Object(found) =
                self.port.request(PortRequest::Head(key.clone())).await
            {
                return found;
            }
            self.backoff().await;
        }
    }

    async fn own_object(&self, key: &UfsKey, write_id: WriteId) -> Option<Object> {
        let found = self.head(key).await;
        found.filter(|object| object.write_id == Some(write_id))
    }

    /// Returns how much longer `sent` can still execute, with a margin for clock drift.
    pub(super) fn time_to_expiry(&self, sent: SentRequest) -> Duration {
        sent.until
            .saturating_sub(self.shared.now.get())
            .mul_f64(CLOCK_DRIFT_FACTOR)
    }

    /// Reports that the store request `sent` got no response, and waits until it has expired.
    /// Returns `false` if this session no longer holds `pending_op`, the write or store operation
    /// that the request was for.
    pub(super) async fn wait_for_expiry(
        &self,
        pending_op: PendingOp,
        session: SessionId,
        sent: SentRequest,
    ) -> bool {
        let at_most = self.time_to_expiry(sent);
        let note = Command::NoteInDoubt {
            pending_op,
            in_doubt_for: at_most,
            release: false,
        };
        if self.propose_in(session, note).await != Ok(Outcome::Done) {
            return false;
        }
        let remaining = sent.until.saturating_sub(self.shared.now.get());
        self.sleep(remaining.min(STORE_REQUEST_TIMEOUT)).await;
        true
    }

    // ---- sync ----

    /// Returns what is needed to start refreshing `dir` from the store: the current log index, and
    /// the directory's inode and mount. Returns `None` if the directory cannot be listed or is not
    /// in a mount.
    async fn sync_start(
        &self,
        dir: &FsPath,
    ) -> Option<(LogIndex, arustio_types::InodeId, MountId)> {
        let query = Query::List {
            path: dir.clone(),
            after: None,
            limit: 1,
            guards: Vec::new(),
        };
        match self.query(query).await {
            QueryResponse::Page(page) => Some((page.position, page.dir.inode, page.dir.mount?)),
            _ => None,
        }
    }

    async fn prove(&self, dir: &FsPath, name: Option<&str>) -> Option<Proof> {
        let seen = self.sync(dir, name).await?;
        let path = match name {
            Some(name) => dir.join(name).ok()?,
            None => dir.clone(),
        };
        Some(Proof { path, seen })
    }

    /// Reads one name, or all names if `name` is `None`, from the store and merges the result into
    /// the namespace. Returns the log index from before the store was read.
    pub(super) async fn sync(&self, dir: &FsPath, name: Option<&str>) -> Option<LogIndex> {
        let start @ (seen, ..) = self.sync_start(dir).await?;
        self.merge_from_store(dir, name, start, None).await?;
        Some(seen)
    }

    /// Runs the sync that started with the given log index, inode and mount, and returns the
    /// outcome of its merge.
    pub(super) async fn merge_from_store(
        &self,
        dir: &FsPath,
        name: Option<&str>,
        (seen, dir_inode, mount): (LogIndex, arustio_types::InodeId, MountId),
        ticket: Option<u64>,
    ) -> Option<Outcome> {
        let prefix = &format!("{dir}/")[MOUNT.len() + 1..];
        let (range, entries) = match name {
            Some(name) => {
                let found = self.head(&UfsKey::new(&format!("{prefix}{name}"))).await;
                let range = KeyRange {
                    from: name.to_owned(),
                    to: Some(format!("{name}\0")),
                };
                let found = found.map(|object| entry(name, object));
                (range, found.into_iter().collect())
            }
            None => (KeyRange::all(), self.list(prefix).await),
        };
        // Sometimes delay the merge, so that it carries stale information.
        let delayed_percent = self.shared.scenario.map_or(40, |_| 3);
        if self.with_probability(delayed_percent) {
            let delay_ms = self.draw(1..900);
            self.sleep(Duration::from_millis(delay_ms)).await;
        }
        let merge = Command::Merge(Merge {
            dir: dir.clone(),
            dir_inode,
            mount,
            seen,
            range,
            entries,
            restamp: false,
            ticket,
            lookup: None,
            leaves: Vec::new(),
        });
        let session = self.session().await;
        self.propose_in(session, merge).await.ok()
    }

    /// Returns the files and directories that the store has directly under `prefix`.
    async fn list(&self, prefix: &str) -> Vec<MergeEntry> {
        loop {
            if let PortResponse::Objects(all) = self.port.request(PortRequest::List).await {
                let children = all.into_iter().filter_map(|(key, object)| {
                    let rest = key.as_str().strip_prefix(prefix)?;
                    Some(match rest.split_once('/') {
                        Some((name, _)) => MergeEntry {
                            name: name.to_owned(),
                            mode: None,
                            kind: MergeKind::Directory {
                                marker: None,
                                marker_deleted: false,
                                modified: None,
                            },
                        },
                        None => entry(rest, object),
                    })
                });
                let mut entries: Vec<_> = children.collect();
                entries.dedup();
                return entries;
            }
            self.backoff().await;
        }
    }

    /// Syncs the whole mount. Retries if the session expires during the sync.
    pub(super) async fn sync_all(&self) {
        while self.sync(&path(MOUNT), None).await.is_none() {
            self.backoff().await;
        }
    }

    async fn sync_name(&self) {
        let name = match self.draw(0..4) {
            index @ 0..2 => SHARED_NAMES[index as usize].to_owned(),
            _ => {
                let history = self.shared.files.borrow_mut().current();
                let index = self.draw(0..NAMES_PER_HISTORY as u64) as usize;
                format!("{history}{}", LETTERS[index])
            }
        };
        self.sync(&path(MOUNT), Some(&name)).await;
    }
}

fn entry(name: &str, object: Object) -> MergeEntry {
    MergeEntry {
        name: name.to_owned(),
        mode: None,
        kind: MergeKind::File {
            size: 1,
            version: object.version,
            modified: Timestamp::from_millis(0),
            write_id: object.write_id,
            target: None,
            listed: false,
            headers: None,
        },
    }
}

//! Checks every sequence of events up to a fixed depth, and seeded longer ones, against the contract.
//!
//! Each write adds a byte that no other uses, so the contents show what was lost or duplicated.

use std::hash::{BuildHasher as _, BuildHasherDefault, DefaultHasher};

use WriteMode::{Append, Edit as InPlace, Replace};
use arustio_client::{ErrorKind, FsError};

use super::tests::{apply, closing, conflict, created, fail, succeed, version};
use super::*;

const DEPTH: usize = 5;
const SEEDS: u64 = 3_000;
const SEEDED_LENGTH: usize = 30;

#[derive(Debug, Clone, Copy)]
enum Event {
    Append,
    Overwrite,
    Truncate,
    FailWrite,
    Close(Remaining, bool),
    Timer,
    RequestLock,
    Unlink,
    Release,
    /// The publish in progress reaches the store.
    Commit,
    /// It fails, and has or has not been stored.
    InDoubt(bool),
    Fail(ErrorKind),
    /// An unlink cancels it, and succeeds or fails.
    Cancel(bool),
    RemoteAppend,
    RemoteRewrite,
    RemoteDelete,
}

const EVENTS: [Event; 21] = [
    Event::Append,
    Event::Overwrite,
    Event::Truncate,
    Event::FailWrite,
    Event::Close(Remaining::Nothing, false),
    Event::Close(Remaining::Nothing, true),
    Event::Close(Remaining::OtherHandle, false),
    Event::Timer,
    Event::RequestLock,
    Event::Unlink,
    Event::Release,
    Event::Commit,
    Event::InDoubt(true),
    Event::InDoubt(false),
    Event::Fail(ErrorKind::Unavailable),
    Event::Fail(ErrorKind::PermissionDenied),
    Event::Cancel(true),
    Event::Cancel(false),
    Event::RemoteAppend,
    Event::RemoteRewrite,
    Event::RemoteDelete,
];

/// What waits for the publish in progress.
#[derive(Debug, Clone, Copy)]
enum Caller {
    Close(Close),
    Timer,
    Release,
}

/// A written file, with what its disk and the store hold.
#[derive(Debug, Clone)]
struct World {
    file: WrittenFile,
    contents: Vec<u8>,
    stored: Option<(Arc<FileStatus>, Vec<u8>)>,
    caller: Option<Caller>,
    scope: Scope,
    last_byte: u8,
    /// The bytes that this host has written and not replaced.
    own: Vec<u8>,
    /// Those of them whose `close` has succeeded.
    acknowledged: Vec<u8>,
    /// The bytes that any commit of this host has stored.
    committed: Vec<u8>,
    /// The bytes of the versions that the local contents were derived from.
    seen: Vec<u8>,
    has_failed_write: bool,
    has_truncated: bool,
    is_unlinked: bool,
    is_gone: bool,
    events: Vec<Event>,
}

impl World {
    fn starts() -> [Self; 3] {
        let base = version(1, 1, 1);
        let mut existing = WrittenFile::existing(Arc::clone(&base));
        existing.base_downloaded();
        let new = |file, stored: Option<_>, has_truncated| Self {
            file,
            contents: stored.iter().map(|_| 1).collect(),
            stored,
            caller: None,
            scope: Scope::All,
            last_byte: 1,
            own: Vec::new(),
            acknowledged: Vec::new(),
            committed: Vec::new(),
            seen: vec![1],
            has_failed_write: false,
            has_truncated,
            is_unlinked: false,
            is_gone: false,
            events: Vec::new(),
        };
        [
            new(existing, Some((base, vec![1])), false),
            new(created(false, false), None, false),
            new(created(false, true), None, true),
        ]
    }

    #[track_caller]
    fn check(&self, holds: bool, rule: &str) {
        assert!(holds, "{rule}: {:?}\n{self:#?}", self.events);
    }

    fn next_byte(&mut self) -> u8 {
        self.last_byte += 1;
        self.last_byte
    }

    fn stored_bytes(&self) -> Vec<u8> {
        self.stored.clone().map_or(Vec::new(), |(_, bytes)| bytes)
    }

    fn store(&mut self, keeps_id: bool, bytes: Vec<u8>) -> Arc<FileStatus> {
        let number = self.next_byte();
        let old = self.stored.as_ref().filter(|_| keeps_id);
        let id = old.map_or(number.into(), |(old, _)| old.id.get());
        let status = version(id, number.into(), bytes.len() as u64);
        self.stored = Some((Arc::clone(&status), bytes));
        status
    }

    fn allows(&self, event: Event) -> bool {
        let is_publishing = self.caller.is_some();
        let has_writer = !matches!(self.caller, Some(Caller::Release));
        match event {
            _ if self.is_gone => false,
            Event::Commit | Event::InDoubt(_) | Event::Fail(_) | Event::Cancel(_) => is_publishing,
            Event::Append => has_writer,
            Event::FailWrite => has_writer && !self.has_failed_write,
            Event::RemoteAppend | Event::RemoteRewrite => !self.is_unlinked,
            Event::RemoteDelete => self.stored.is_some(),
            Event::Close(..) if is_publishing => matches!(self.caller, Some(Caller::Timer)),
            // These wait for the name's lock.
            _ if is_publishing => false,
            Event::Timer => self.file.deadline().is_some(),
            Event::Overwrite => !self.contents.is_empty(),
            Event::RequestLock => self.file.is_bare_truncation(),
            Event::Unlink => !self.is_unlinked,
            Event::Truncate | Event::Close(..) | Event::Release => true,
        }
    }

    fn step(&mut self, event: Event) {
        self.events.push(event);
        match event {
            Event::Append => self.write(self.contents.len(), Append),
            Event::Overwrite => {
                self.file.base_downloaded();
                self.write(0, InPlace);
            }
            Event::Truncate => {
                if apply(&mut self.file, Edit::Resize(0), Replace).is_ok() {
                    self.contents.clear();
                    self.own.clear();
                    self.acknowledged.clear();
                    self.has_truncated = true;
                }
            }
            Event::FailWrite => {
                self.has_failed_write = true;
                self.file.fail_write(Errno::NOSPC, Instant::now());
            }
            Event::Close(remaining, is_delayed) => {
                self.close(closing(self.file.mode(), remaining, is_delayed));
            }
            Event::Timer => {
                if let Some((_, scope)) = self.file.next_timer() {
                    self.start(scope, Caller::Timer);
                }
            }
            Event::RequestLock => self.file.lock_requested(),
            Event::Unlink => self.unlink(),
            Event::Release => {
                if self.file.start_release() {
                    self.start(Scope::All, Caller::Release)
                } else {
                    self.finish(Caller::Release, Ok(()))
                }
            }
            Event::Commit => self.commit(None),
            Event::InDoubt(is_stored) => self.commit(Some(is_stored)),
            Event::Fail(kind) => self.fail(kind),
            Event::Cancel(is_unlinked) => self.cancel(is_unlinked),
            Event::RemoteAppend | Event::RemoteRewrite => {
                let is_append = matches!(event, Event::RemoteAppend);
                let mut bytes = self.stored_bytes();
                bytes.retain(|_| is_append);
                bytes.push(self.next_byte());
                self.store(is_append, bytes);
            }
            Event::RemoteDelete => self.stored = None,
        }
        self.check_state();
    }

    fn unlink(&mut self) {
        (self.stored, self.is_unlinked) = (None, true);
        self.file.unlinked();
    }

    fn cancel(&mut self, is_unlinked: bool) {
        self.file.count_removal(true);
        let is_canceled = self.file.cancel_attempt() && self.file.end_if_canceled();
        self.check(is_canceled, "an unlink waits for an upload");
        if is_unlinked {
            self.unlink();
        }
        self.file.count_removal(false);
        let caller = self.caller.take().unwrap();
        self.start(self.scope, caller);
    }

    fn write(&mut self, offset: usize, mode: WriteMode) {
        let range = offset as u64..offset as u64 + 1;
        if apply(&mut self.file, Edit::Write(range), mode).is_ok() {
            self.check(!self.has_failed_write, "a write follows a failed one");
            let (byte, old) = (self.next_byte(), self.contents.get(offset).copied());
            self.own.retain(|it| Some(*it) != old);
            self.acknowledged.retain(|it| Some(*it) != old);
            self.contents.resize(self.contents.len().max(offset + 1), 0);
            self.contents[offset] = byte;
            self.own.push(byte);
        }
    }

    fn close(&mut self, close: Close) {
        if !self.file.is_unpublished() {
            return self.finish(Caller::Close(close), Ok(()));
        }
        match self.file.close(close) {
            OnClose::Defer if close.remaining == Remaining::Nothing => {
                self.check(!self.has_failed_write, "a close hides a failed write");
                self.acknowledged = self.own.clone();
            }
            OnClose::Defer => {
                let is_due = self.file.closed_changes(true).is_some();
                self.check(is_due || self.has_failed_write, "an unlock misses a close");
            }
            OnClose::Publish if self.caller.is_none() => {
                self.start(Scope::All, Caller::Close(close))
            }
            OnClose::Publish | OnClose::Return => {}
        }
    }

    fn start(&mut self, scope: Scope, caller: Caller) {
        match self.file.start_publish(scope, trigger_of(caller)) {
            Ok(Some(_)) => (self.caller, self.scope) = (Some(caller), scope),
            started => self.finish(caller, started.map(drop)),
        }
    }

    /// Runs the attempts of a publish. `in_doubt` is whether one whose response is lost was stored.
    fn commit(&mut self, in_doubt: Option<bool>) {
        match self.resolve_conflicts() {
            Ok(Some(status)) => return self.succeed(status),
            Ok(None) => {}
            Err(error) => return self.fail(error.kind()),
        }
        let attempt = self.file.start_attempt();
        let bytes = self.contents[..attempt.size as usize].to_vec();
        if in_doubt == Some(false) {
            self.file.commit_in_doubt(attempt, ContentId::for_write(0));
            return self.fail(ErrorKind::Unknown);
        }
        let is_known = |byte: &u8| bytes.contains(byte) || self.seen.contains(byte);
        let spares_others = self.has_truncated || self.stored_bytes().iter().all(is_known);
        self.check(spares_others, "a commit destroys data that was never seen");
        let is_unique = |byte| bytes.iter().filter(|it| *it == byte).count() == 1;
        self.check(bytes.iter().all(is_unique), "a write is stored twice");
        self.committed.extend(&bytes);
        self.seen.extend(&bytes);
        let status = self.store(self.file.extends_base(), bytes);
        if in_doubt.is_none() {
            return self.succeed(status);
        }
        let content = status.content_id().unwrap();
        self.file.commit_in_doubt(attempt, content);
        self.fail(ErrorKind::Unknown);
    }

    /// Returns the version that ends the publish without another commit, if there is one.
    fn resolve_conflicts(&mut self) -> Result<Option<Arc<FileStatus>>, FsError> {
        let newest = self.stored.clone().map(|(status, _)| status);
        if self.file.base_content() != newest.as_ref().and_then(|it| it.content_id()) {
            let (stored, old_size) = (self.stored_bytes(), self.contents.len());
            let conflict = conflict(newest);
            if let Some(range) = self.file.conflict_found(&conflict)? {
                let range = range.start as usize..range.end as usize;
                if stored.get(range.clone()) != self.contents.get(range) {
                    self.file.attempts_ruled_out();
                }
            }
            let kept = old_size.saturating_sub(self.file.base_size as usize);
            let resolution = self.file.resolve(conflict, Rights::Owner)?;
            if matches!(resolution, Resolution::Adopted(_) | Resolution::Rebased) {
                self.contents = [&stored, &self.contents[old_size - kept..]].concat();
                self.seen.extend(stored);
            }
            if let Resolution::Adopted(status) | Resolution::Committed(status) = resolution {
                return Ok(Some(status));
            }
        }
        self.file.upload_started().map(|()| None)
    }

    fn succeed(&mut self, status: Arc<FileStatus>) {
        let is_exact = self.contents.get(..status.size as usize) == Some(&self.stored_bytes());
        self.check(is_exact, "a publish succeeds with other contents");
        succeed(&mut self.file, status);
        self.has_truncated = false;
        let caller = self.caller.take().unwrap();
        self.finish(caller, Ok(()));
    }

    fn fail(&mut self, kind: ErrorKind) {
        let caller = self.caller.take().unwrap();
        let is_final = fail(&mut self.file, kind, trigger_of(caller));
        let is_known = if is_final {
            self.file.loss().is_some()
        } else {
            self.file.deadline().is_some()
        };
        self.check(is_known, "a failed publish is neither recorded nor retried");
        self.finish(caller, Err(crate::errno::number(&FsError::new(kind, ""))));
    }

    fn is_stored(&self, bytes: &[u8]) -> bool {
        self.is_unlinked || bytes.iter().all(|byte| self.committed.contains(byte))
    }

    fn finish(&mut self, caller: Caller, result: Result<()>) {
        match (caller, result) {
            (Caller::Close(_), Ok(())) => {
                // Appends and failed writes during the publish are left for the next `close`.
                let is_done = self.is_stored(&self.own) && !self.has_failed_write;
                let is_safe = is_done || self.is_unlinked || self.file.is_unpublished();
                self.check(is_safe, "a close succeeds for data that is not stored");
            }
            (Caller::Close(close), Err(errno)) => {
                self.file.close_failed(close, errno, 1);
            }
            (Caller::Timer, _) => {}
            (Caller::Release, _) => {
                let action = self.file.finish_release(result);
                let is_safe = match action {
                    OnRelease::WaitForTimer => self.file.deadline().is_some(),
                    OnRelease::Abandon { .. } if self.file.has_retained_failure() => true,
                    _ => self.is_stored(&self.own),
                };
                self.check(is_safe, "a release drops data silently");
                self.is_gone = action != OnRelease::WaitForTimer;
                self.is_unlinked |= action == OnRelease::Yielded;
            }
        }
    }

    fn check_state(&self) {
        let file = &self.file;
        self.check(
            file.size() == self.contents.len() as u64,
            "the size is wrong",
        );
        let is_tracked = file.is_unpublished() && file.is_worth_retaining();
        let is_safe = is_tracked || self.is_stored(&self.own);
        self.check(is_safe, "unpublished data is not tracked");
        let will_end = file.deadline().is_some() || file.has_retained_failure();
        let is_safe = will_end || self.is_stored(&self.acknowledged);
        self.check(is_safe, "acknowledged data is neither due nor reported");
        let is_reported = self.is_unlinked || !self.has_failed_write || file.loss().is_some();
        self.check(is_reported, "a failed write is forgotten");
    }

    fn explore(&self, depth: usize) -> u64 {
        let events = EVENTS
            .into_iter()
            .filter(|it| depth > 0 && self.allows(*it));
        let explore = |event| {
            let mut next = self.clone();
            next.step(event);
            next.explore(depth - 1)
        };
        1 + events.map(explore).sum::<u64>()
    }
}

fn trigger_of(caller: Caller) -> Trigger {
    match caller {
        Caller::Timer => Trigger::Timer,
        Caller::Close(_) | Caller::Release => Trigger::Call,
    }
}

#[test]
fn every_short_sequence_of_events_keeps_the_contract() {
    let states: u64 = World::starts().iter().map(|it| it.explore(DEPTH)).sum();
    assert!(states > 300_000, "{states}");
}

#[test]
fn seeded_long_sequences_of_events_keep_the_contract() {
    let hasher = BuildHasherDefault::<DefaultHasher>::default();
    for (seed, mut world) in (0..SEEDS).flat_map(|it| World::starts().map(|world| (it, world))) {
        for step in 0..SEEDED_LENGTH {
            let mut events = EVENTS.to_vec();
            // These would end most sequences early.
            let is_final = |it: &Event| {
                matches!(
                    it,
                    Event::FailWrite | Event::Unlink | Event::Cancel(true) | Event::Release
                )
            };
            events.retain(|it| world.allows(*it) && (step > SEEDED_LENGTH / 2 || !is_final(it)));
            let choice = hasher.hash_one((seed, step)) as usize;
            if let Some(index) = choice.checked_rem(events.len()) {
                world.step(events[index]);
            }
        }
    }
}

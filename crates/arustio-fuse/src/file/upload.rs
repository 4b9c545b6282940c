//! The events of a written file's uploads: streaming, the timer, and the publish with its attempts.

use std::ops::Range;
use std::sync::Arc;
use std::time::Duration;

use arustio_client::{CreateOptions, ErrorKind, FsError, Precondition};
use arustio_types::meta::command::AttributeChange;
use arustio_types::meta::{FileStatus, mode_without_privileges};
use arustio_types::{ContentId, FileId};
use rustix::io::Errno;
use tokio::time::Instant;

use super::{Deferral, Failure, Phase, Unchanged, WriteMode, WrittenFile};
use crate::errno::{self, Result};
use crate::retry::is_transient;

/// Which changes a publish includes.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) enum Scope {
    All,
    /// Only the appends whose `close` has returned.
    Deferred,
}

/// What starts a publish.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) enum Trigger {
    /// An application's call, which receives the result.
    Call,
    /// A call that needs the name's lock for more than the publish, so that it cannot be canceled.
    LockedCall,
    Timer,
}

/// A publish that has started.
#[derive(Debug, Clone, Copy)]
pub(crate) struct Publish {
    /// Whether the file has no stored version.
    pub(crate) is_new: bool,
    pub(crate) mode: WriteMode,
    /// Whether it leaves out earlier writes.
    pub(crate) is_partial: bool,
}

/// One try to upload and commit the first `size` bytes.
#[derive(Debug, Clone, Copy)]
pub(crate) struct Attempt {
    pub(crate) size: u64,
    /// Whether it cannot continue the upload that streaming has started.
    pub(crate) restarts: bool,
    pub(super) generation: u64,
}

/// The state of a file's uploads since its last publish.
#[derive(Debug, Clone, Default)]
pub(super) struct Progress {
    /// The bytes that streaming has passed to the open upload.
    pub(super) streamed: u64,
    /// Whether the open upload is invalid, and none may start until the publish.
    pub(super) is_stream_stopped: bool,
    /// Whether the open upload is invalid, and another may start.
    must_restart: bool,
    /// The size of the version that is being published. Later appends are not part of it.
    pub(super) size: u64,
    /// The commits whose outcome is unknown, with the content id that each would have stored.
    pub(super) in_doubt: Vec<(ContentId, Attempt)>,
    /// The file id for a new file, until a commit may have used it.
    pub(super) new_id: Option<FileId>,
    pub(super) is_exclusive: bool,
    /// Whether the timer has ever started a publish.
    pub(super) is_log: bool,
    is_timer_running: bool,
    /// The number of calls that are about to unlink the file or rename another over it.
    removals: u32,
    is_cancelable: bool,
    is_canceled: bool,
}

/// The data that a name lacks after a failure.
#[derive(Debug, Clone)]
pub(crate) struct Loss {
    /// Whether the name had a stored version.
    pub(crate) existed: bool,
    /// The versions that the name may have although no client has written it since.
    pub(crate) outdated: Vec<ContentId>,
    /// Whether the file was meant to be empty.
    pub(crate) is_empty: bool,
    /// Whether the stored version may be read: another writer's has taken precedence, or the first
    /// write has failed and changed nothing.
    pub(crate) is_readable: bool,
    pub(crate) is_append: bool,
    /// Whether the local disk has all that was written, and that is more than nothing.
    pub(crate) has_all_data: bool,
    /// Whether a stored file was edited in place. Its program may open it for another edit.
    pub(crate) is_edit: bool,
    /// Whether appending to the stored version would hide that data is missing before the append.
    pub(crate) needs_rewrite: bool,
}

impl WrittenFile {
    pub(crate) fn is_unchanged(&self, range: &Range<u64>) -> bool {
        self.unchanged.covers(range)
    }

    /// Returns whether a publish would remove or change stored bytes.
    pub(crate) fn replaces_stored_data(&self) -> bool {
        self.base.is_some() && !self.extends_base()
    }

    pub(crate) fn is_in_doubt(&self) -> bool {
        !self.upload.in_doubt.is_empty()
    }

    /// Returns whether the publish that has stored `status` is known to have created the file. After
    /// a conflict or a lost response, the file's ctime may be that of another change.
    pub(crate) fn has_created(&self, status: &FileStatus) -> bool {
        self.base.is_none() && self.upload.new_id == Some(status.id)
    }

    /// Returns the number of new bytes that can be uploaded before the file is closed.
    pub(crate) fn streamable(&self) -> u64 {
        if self.is_healthy() && !self.upload.is_stream_stopped {
            self.frontier.saturating_sub(self.stream_position())
        } else {
            0
        }
    }

    fn stream_position(&self) -> u64 {
        self.upload.streamed.max(self.unchanged.end)
    }

    /// Returns whether all local bytes can be uploaded and freed before the file is closed.
    pub(crate) fn can_stream_all(&self) -> bool {
        self.is_healthy()
            && !self.upload.is_stream_stopped
            && !self.has_deferred_appends()
            && self.frontier == self.size
    }

    /// Starts to stream a number of bytes in `length`, if that many are waiting. Returns the new end of
    /// the open upload, and whether that must be restarted first.
    pub(crate) fn start_part(&mut self, length: Range<u64>) -> Option<(u64, bool)> {
        let waiting = self.streamable();
        (waiting >= length.start).then(|| {
            self.upload.streamed = self.stream_position() + waiting.min(length.end);
            let must_restart = std::mem::take(&mut self.upload.must_restart);
            (self.upload.streamed, must_restart)
        })
    }

    /// Records that streaming has failed. Returns whether that has lost data.
    pub(crate) fn stream_failed(&mut self, at: Instant) -> bool {
        self.upload.is_stream_stopped = true;
        self.is_released && self.fail_write(Errno::IO, at)
    }

    /// Handles an open upload that has not found the base version's object. Returns whether to restart
    /// it, because `newest` shows that a rename has moved that object.
    pub(crate) fn follow_base(&mut self, newest: FileStatus) -> bool {
        let has_moved = |base: &FileStatus| {
            base.content_id() == newest.content_id() && base.source != newest.source
        };
        let can_restart = !self.is_released && self.base.as_deref().is_some_and(has_moved);
        if can_restart {
            self.base = Some(Arc::new(newest));
            self.restart_upload();
        }
        can_restart
    }

    /// Invalidates the open upload, and lets another start. That loses any released bytes.
    pub(crate) fn restart_upload(&mut self) {
        self.upload.must_restart = true;
        if !self.is_released {
            self.upload.streamed = 0;
        }
    }

    /// Returns whether a rename has ended the upload that reserves the name of an `O_EXCL` file. The
    /// caller then starts another.
    pub(crate) fn renew_reservation(&mut self) -> bool {
        self.reserves_name() && self.is_healthy() && std::mem::take(&mut self.upload.must_restart)
    }

    fn reserves_name(&self) -> bool {
        self.upload.is_exclusive && self.base.is_none()
    }

    /// Returns the range of local bytes that the open upload has, and that may be freed.
    pub(crate) fn releasable(&self) -> Range<u64> {
        let is_valid = !self.upload.is_stream_stopped && !self.upload.must_restart;
        if self.is_healthy() && is_valid && !self.has_deferred_appends() {
            self.local_from..self.upload.streamed.max(self.local_from)
        } else {
            0..0
        }
    }

    /// Records that the bytes of [`Self::releasable`] were freed.
    pub(crate) fn uploaded_bytes_freed(&mut self) {
        (self.local_from, self.is_released) = (self.upload.streamed, true);
    }

    /// Returns when the timer publishes the file.
    pub(crate) fn deadline(&self) -> Option<Instant> {
        let new_bytes = self.size.saturating_sub(self.base_size);
        let deadline = self.timer.deadline(new_bytes, self.size);
        deadline.filter(|_| self.is_unpublished())
    }

    /// Returns whether to start a task that follows [`Self::next_timer`].
    pub(crate) fn start_timer(&mut self) -> bool {
        self.deadline().is_some() && !std::mem::replace(&mut self.upload.is_timer_running, true)
    }

    /// Returns when the timer fires next and what it publishes, or `None` if its task must end.
    pub(crate) fn next_timer(&mut self) -> Option<(Instant, Scope)> {
        let mut scope = Scope::All;
        if !self.is_complete() {
            scope = Scope::Deferred;
            self.timer.stop_log();
        }
        let due = self.deadline().filter(|_| self.has_work(scope));
        self.upload.is_timer_running = due.is_some();
        due.map(|due| (due, scope))
    }

    /// Returns whether a publish of `scope` would do anything or fail.
    pub(crate) fn has_work(&self, scope: Scope) -> bool {
        match scope {
            Scope::All => self.is_unpublished(),
            Scope::Deferred => self.has_deferred_appends(),
        }
    }

    /// Starts a publish, unless there is nothing to do. Fails if it would store incomplete contents.
    pub(crate) fn start_publish(
        &mut self,
        scope: Scope,
        trigger: Trigger,
    ) -> Result<Option<Publish>> {
        if !self.has_work(scope) {
            return Ok(None);
        }
        self.upload.size = match (self.deferred_end(), scope) {
            (Some(end), Scope::Deferred) => end,
            _ => self.write_error().map_or(Ok(self.size), Err)?,
        };
        self.phase = Phase::Uploading;
        if matches!(self.failure, Some(Failure::Publish(_))) {
            self.failure = Some(Failure::Earlier);
        }
        self.upload.is_log |= trigger == Trigger::Timer;
        self.upload.is_cancelable = trigger != Trigger::LockedCall;
        Ok(Some(Publish {
            is_new: self.base.is_none(),
            mode: self.mode,
            is_partial: self.upload.size < self.size || !self.is_complete(),
        }))
    }

    pub(crate) fn start_attempt(&mut self) -> Attempt {
        Attempt {
            size: self.upload.size,
            restarts: std::mem::take(&mut self.upload.must_restart)
                || self.upload.is_stream_stopped,
            generation: self.generation,
        }
    }

    /// Returns the options of a new upload. `length` is its final size, if that is known.
    pub(crate) fn create_options(&self, length: Option<u64>, unused_id: FileId) -> CreateOptions {
        let id = match &self.base {
            Some(base) if self.extends_base() => base.id,
            _ => self.upload.new_id.unwrap_or(unused_id),
        };
        let precondition = match &self.base {
            Some(base) => Precondition::version_of(base),
            None => Precondition::Absent,
        };
        // Recovery uses these, and a later write may still clear the privileges.
        let attributes = AttributeChange {
            mode: self.pending.mode.map(mode_without_privileges),
            modified: None,
            ..self.pending.clone()
        };
        CreateOptions::new()
            .precondition(precondition)
            .rewrite(!self.is_unchanged(&(0..1)))
            .id(id)
            .attributes(attributes)
            .length(length)
            .no_wait(self.reserves_name() && length.is_none())
    }

    /// Records that the namespace has accepted a new upload. Fails if that could duplicate appends.
    pub(crate) fn upload_started(&mut self) -> Result<(), FsError> {
        // A name has one intent at a time, so the earlier attempts are resolved. If the base version is
        // still current, none of them has committed. A free name proves less: a file that one of them
        // created may have been renamed since. A log accepts that risk of repeating its first lines,
        // because it could otherwise never be published again.
        let is_unproven =
            self.base.is_none() && self.mode == WriteMode::Append && !self.upload.is_log;
        let in_doubt = &mut self.upload.in_doubt;
        in_doubt.retain(|(_, attempt)| is_unproven && attempt.size > 0);
        in_doubt
            .is_empty()
            .then_some(())
            .ok_or_else(append_in_doubt)
    }

    /// Returns the attributes to commit. Applications compare the time that they saw before `close`.
    pub(crate) fn attributes_to_commit(&self) -> AttributeChange {
        AttributeChange {
            modified: Some(self.pending.modified.unwrap_or(self.modified)),
            ..self.pending.clone()
        }
    }

    /// Records that `attempt` may or may not have stored `content`.
    pub(crate) fn commit_in_doubt(&mut self, attempt: Attempt, content: ContentId) {
        self.upload.in_doubt.push((content, attempt));
        // The id may now belong to contents that a later attempt does not extend.
        self.upload.new_id = None;
    }

    /// Records that the publish has stored `status`, and schedules that of any later appends. It has
    /// run for the time `during`.
    pub(crate) fn published(
        &mut self,
        status: Arc<FileStatus>,
        during: Range<Instant>,
        append_delay: Duration,
    ) {
        let size = self.upload.size;
        self.prefix_stored(size);
        (self.frontier, self.is_released) = (self.size, false);
        self.failure
            .take_if(|it| !matches!(it, Failure::Incomplete(_) | Failure::Nameless));
        let duration = during.end - during.start;
        self.timer.record_upload(status.size, duration, during.end);
        match &mut self.deferral {
            Some(Deferral::Appends {
                end,
                has_failed_close,
            }) if *end > size => {
                *has_failed_close = false;
                self.timer.delay_for(append_delay, during.start);
            }
            Some(Deferral::Appends { .. } | Deferral::Truncation) => self.deferral = None,
            _ => {}
        }
        if size == self.size {
            self.end_publish(Phase::Clean);
        } else {
            (self.mode, self.mode_is_fixed) = (WriteMode::Append, false);
            self.end_publish(Phase::Dirty);
        }
        if self.is_healthy() {
            self.timer.record_append(during.end);
            self.modified = self.pending.modified.unwrap_or(self.modified);
        } else {
            (self.modified, self.changed) = (status.modified, status.changed);
            self.end_deferred_close();
        }
        self.base = Some(status);
        self.pending = AttributeChange::default();
        self.upload.new_id = None;
        self.upload.in_doubt.clear();
        self.conflicts.reset();
    }

    /// Records that the publish has failed. Returns `false` if the timer retries it, and no call has
    /// failed.
    pub(crate) fn publish_failed(
        &mut self,
        error: &FsError,
        trigger: Trigger,
        at: Instant,
    ) -> bool {
        let errno = errno::number(error);
        let in_background = trigger == Trigger::Timer;
        let is_rejection = !matches!(errno, Errno::IO | Errno::BUSY);
        self.failure = match self.failure {
            Some(Failure::Incomplete(_) | Failure::Nameless) => self.failure,
            _ if self.is_released => Some(Failure::Incomplete(errno)),
            _ if in_background && is_rejection => Some(Failure::Unreported(errno)),
            // Under `append.delay`, a `close` does not wait for an upload that the timer retries.
            _ if in_background && self.has_deferred_appends() => Some(Failure::Earlier),
            _ => Some(Failure::Publish(errno)),
        };
        self.end_publish(Phase::Dirty);
        if is_transient(error) {
            self.timer.postpone(at);
        } else {
            self.end_deferred_close();
            self.timer.cancel();
        }
        !(in_background && is_transient(error) && self.is_complete())
    }

    /// Records that a call that would remove the file has started, or else that it has ended.
    pub(crate) fn count_removal(&mut self, has_started: bool) {
        let step = if has_started { 1 } else { -1 };
        self.upload.removals = self.upload.removals.saturating_add_signed(step);
    }

    /// Returns whether a publish should wait for a removal, which makes it unnecessary. An upload with
    /// released bytes continues, because it could not be repeated if the removal failed.
    pub(crate) fn yields_to_removal(&self) -> bool {
        self.upload.removals > 0 && !self.is_released
    }

    /// Returns whether to abort the attempt that is sending bytes. The publish then ends with
    /// [`Self::end_if_canceled`].
    pub(crate) fn cancel_attempt(&mut self) -> bool {
        self.upload.is_canceled = self.upload.is_cancelable && self.yields_to_removal();
        self.upload.is_canceled
    }

    /// Ends a canceled publish, which is no failure. Its caller repeats it after the removal.
    pub(crate) fn end_if_canceled(&mut self) -> bool {
        let is_canceled = std::mem::take(&mut self.upload.is_canceled);
        if is_canceled {
            self.end_publish(Phase::Dirty);
        }
        is_canceled
    }

    fn end_publish(&mut self, phase: Phase) {
        (self.upload.streamed, self.upload.is_stream_stopped) = (0, false);
        if self.phase != Phase::Orphaned {
            self.phase = phase;
        }
    }

    /// Records that the stored version equals the first `size` bytes of the contents.
    pub(super) fn prefix_stored(&mut self, size: u64) {
        self.base_size = size;
        (self.unchanged, self.base_is_foreign) = (Unchanged::all(size), false);
    }

    /// Returns whether a publish or a write has failed, and the local data should stay on the disk.
    pub(crate) fn has_retained_failure(&self) -> bool {
        self.failure.is_some() && self.is_worth_retaining()
    }

    /// Returns whether the local data would help to recover unpublished changes.
    pub(crate) fn is_worth_retaining(&self) -> bool {
        matches!(self.phase, Phase::Dirty | Phase::Uploading)
            && (!self.is_released || self.has_deferred_appends())
    }

    /// Returns whether the disk has filled up during a write, and no `close` has succeeded.
    pub(crate) fn is_cut_short(&self) -> bool {
        self.write_error() == Some(Errno::NOSPC) && !self.has_deferred_appends()
    }

    /// Returns what the file's name lacks unless a later publish succeeds.
    pub(crate) fn loss(&self) -> Option<Loss> {
        let conflicting = self.conflicts.version;
        let mut outdated = Vec::from_iter(self.base_content().into_iter().chain(conflicting));
        let existed = !outdated.is_empty();
        // Recovery may still publish an attempt in doubt.
        for (content, attempt) in &self.upload.in_doubt {
            let is_latest = (attempt.generation, attempt.size) == (self.generation, self.size);
            if !is_latest || !self.is_complete() {
                outdated.push(*content);
            }
        }
        let is_empty = self.size == 0 && self.is_complete();
        let is_conflict = match self.failure {
            Some(Failure::Publish(errno) | Failure::Unreported(errno)) => {
                errno == Errno::STALE || self.mode == WriteMode::Append && conflicting.is_some()
            }
            _ => false,
        };
        let is_append = self.mode == WriteMode::Append;
        self.is_unpublished().then_some(Loss {
            existed,
            outdated,
            is_empty,
            is_readable: is_conflict || self.phase == Phase::Clean,
            is_append,
            has_all_data: self.is_complete() && self.is_worth_retaining() && !is_empty,
            is_edit: self.mode == WriteMode::Edit && self.base.is_some(),
            needs_rewrite: !(is_append || is_conflict || is_empty && self.base_size == 0),
        })
    }

    /// Returns whether the local contents have the data of `loss`, or replace it.
    pub(crate) fn makes_up_for(&self, loss: &Loss) -> bool {
        self.is_unpublished()
            && self.is_complete()
            && !(loss.needs_rewrite && self.mode == WriteMode::Append)
    }

    /// Returns whether a later version at the file's name makes its retained data unnecessary. That
    /// holds if its writer has received the error, and has changed nothing since.
    pub(crate) fn can_be_superseded(&self) -> bool {
        !self.has_no_current_failure() && !self.has_deferred_appends()
    }
}

pub(super) fn append_in_doubt() -> FsError {
    let message = "the outcome of an earlier attempt is unknown, so appending again could duplicate \
                   the data; check the file's contents";
    FsError::new(ErrorKind::Internal, message)
}

//! The state machine of a written file, which decides the outcome of every event and does no I/O.
//!
//! ```text
//!           write            publish             success
//!  Clean ---------> Dirty -----------> Uploading ---------> Clean
//!                     ^                    |
//!                     +--------------------+     unlink or rename over it,
//!                            failure             from any phase: Orphaned
//! ```
//!
//! In any phase, the file can have one [`Failure`] and one [`Deferral`]. This file has the events of
//! system calls, [`upload`] those of a publish, and [`conflict`] those of another host's change.
//!
//! The contents are the first `local_from` bytes of the base version, followed by the bytes on the
//! local disk. Appending and truncating therefore need no local copy.

mod conflict;
mod timer;
mod unchanged;
mod upload;

use std::ops::Range;
use std::sync::Arc;
use std::time::Duration;

use arustio_types::meta::command::AttributeChange;
use arustio_types::meta::{FileStatus, mode_without_privileges};
use arustio_types::{ContentId, FileId, InodeId, Timestamp};
use rustix::io::Errno;
use tokio::time::Instant;

use crate::attributes::{Attributes, overlay};
use crate::errno::Result;
use crate::read_log::LastRead;
pub(crate) use conflict::{Conflict, Resolution, Rights};
use timer::Timer;
use unchanged::Unchanged;
pub(crate) use upload::{Loss, Scope, Trigger};

#[derive(Debug, Clone, Copy, PartialEq, Eq)]
enum Phase {
    /// The contents equal the base version.
    Clean,
    Dirty,
    /// The file is being published. Appends continue, and other writes wait.
    Uploading,
    /// The file was unlinked or replaced by a rename. It stays usable and is never published.
    Orphaned,
}

/// What has gone wrong since the last publish.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
enum Failure {
    /// A publish has failed. Only `close` and `fsync`, or the timer after an outage, try again.
    Publish(Errno),
    /// Like `Publish`, but the store has rejected the timer's upload. The next append gets this error.
    Unreported(Errno),
    /// A publish has failed, and the file has changed or is being retried since.
    Earlier,
    /// A write has failed with this error, so the contents must never be published.
    Incomplete(Errno),
    /// The file was written after `link` had copied it, and is unlinked. Its writer expects the data
    /// under the new name, but no name has it.
    Nameless,
}

/// A change whose call has returned, and whose publish is left to a later event.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
enum Deferral {
    /// A writer has closed the file, and left the publish to another open handle.
    Close,
    /// The timer publishes the appends up to `end`. Their `close` has succeeded under `append.delay`,
    /// or has failed in an outage.
    Appends { end: u64, has_failed_close: bool },
    /// A `close` that may not be the last has left a truncation to `RELEASE`. It counts as earlier
    /// than any change by another host.
    Truncation,
    /// The writer of a truncation waits for its lock. Until then, the truncation yields to any newer
    /// version. `is_closed` is whether [`Self::Close`] applies too.
    Lock { is_closed: bool },
    /// Like `Lock`, after the truncation was published and another host has changed the file again.
    LockAfterChange,
}

/// Whether the copy that `link` has made of an open file has all the writes to that file.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
enum LinkCopy {
    Complete,
    Incomplete,
}

/// The kind of write, from the flags of `open`. It decides what a publish does if another host has
/// changed the file.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) enum WriteMode {
    /// `O_TRUNC`: it replaces that version, unless this writer has been idle.
    Replace,
    /// `O_APPEND`: it appends the new bytes to that version.
    Append,
    /// Neither flag: it fails with `ESTALE`.
    Edit,
}

/// A modification of the contents.
#[derive(Debug, Clone, PartialEq, Eq)]
pub(crate) enum Edit {
    Write(Range<u64>),
    Resize(u64),
}

/// Where an [`Edit`] comes from.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) enum Origin {
    Call,
    /// The kernel writes back a mapping. Killing its process causes that too, so it does not show that
    /// the writer is active.
    Writeback,
    /// The mount copies another host's appends; see [`WrittenFile::later_appends`].
    Merge,
}

/// Who makes an [`Edit`], and when.
#[derive(Debug, Clone, Copy)]
pub(crate) struct Writer {
    pub(crate) mode: WriteMode,
    pub(crate) origin: Origin,
    /// Whether the file has received another host's data that the handle has not seen.
    pub(crate) is_outdated: bool,
    pub(crate) now: Timestamp,
    pub(crate) at: Instant,
}

/// Why an [`Edit`] cannot be applied now.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) enum Blocked {
    /// It must wait for the publish in progress.
    Uploading,
    /// It would put deferred appends at risk, so they must be published first.
    DelayedAppends,
    /// It overwrites bytes that must be downloaded first.
    NeedsBase,
    /// It changes bytes that were uploaded and then freed from the local disk.
    Released,
    /// It must use the inode's next staging file.
    Retired,
    /// It must fail with this earlier error.
    Failed(Errno),
}

/// What remains open after a writer's `close`.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) enum Remaining {
    Nothing,
    /// Another descriptor of the same handle, so the contents may be incomplete.
    Duplicate,
    OtherHandle,
    /// Perhaps a duplicate that the mount cannot see, and a publish would empty a stored file. A shell
    /// closes a duplicate before its command starts.
    Unknown,
}

/// A writer's `close`.
#[derive(Debug, Clone, Copy)]
pub(crate) struct Close {
    pub(crate) mode: WriteMode,
    pub(crate) remaining: Remaining,
    /// The file's `append.delay`, or `None` if that does not apply.
    pub(crate) append_delay: Option<Duration>,
    /// Whether the process is about to exit, so that it would not run the timer.
    pub(crate) is_exiting: bool,
    pub(crate) at: Instant,
}

/// What a [`Close`] does.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) enum OnClose {
    Return,
    /// Return and start the timer. The change must be published before any lock is released.
    Defer,
    /// Publish, and pass an error to [`WrittenFile::close_failed`].
    Publish,
}

/// What becomes of a file after its last writer is gone.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) enum OnRelease {
    /// Nothing is unpublished.
    Done,
    /// The timer publishes the file, and then repeats the release.
    WaitForTimer,
    /// Another host's write counts as later than the truncation, so nothing is lost.
    Yielded,
    /// The changes will never be published. `must_log` is whether no failure was logged for them.
    Abandon { must_log: bool },
}

/// What the grant of a lock does to a truncation that has waited for one.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) enum OnLock {
    Nothing,
    /// The file has the previous holder's data, and this holder expects an empty one.
    Truncate,
    /// Another waiter's truncation must not hide that data from this holder.
    Publish,
}

/// The local changes of a file.
#[derive(Debug, Clone)]
pub(crate) struct WrittenFile {
    phase: Phase,
    failure: Option<Failure>,
    deferral: Option<Deferral>,
    /// The combined mode of the unpublished modifications.
    mode: WriteMode,
    /// Whether `O_TRUNC` or `O_EXCL` has decided `mode`, so that later modifications do not change it.
    mode_is_fixed: bool,
    /// Increases with every modification.
    generation: u64,
    is_retired: bool,
    /// Set from a `link` until the last writer is gone.
    link_copy: Option<LinkCopy>,

    size: u64,
    local_from: u64,
    /// Whether the bytes below `local_from` exist only in the open upload, not in the base version.
    is_released: bool,
    /// The end of the bytes that were written without a gap.
    frontier: u64,
    unchanged: Unchanged,

    /// The stored version that the next publish replaces. With `None`, the name must be free.
    base: Option<Arc<FileStatus>>,
    base_size: u64,
    /// Whether the contents are not derived from `base`.
    base_is_foreign: bool,
    conflicts: conflict::Evidence,
    upload: upload::Progress,
    timer: Timer,

    /// The attributes that the next publish sets.
    pending: AttributeChange,
    modified: Timestamp,
    changed: Timestamp,
}

/// The `open` that creates a file.
#[derive(Debug, Clone, Default)]
pub(crate) struct Creation {
    pub(crate) id: Option<FileId>,
    pub(crate) is_exclusive: bool,
    pub(crate) truncates: bool,
    pub(crate) attributes: AttributeChange,
    /// This mount's last read of an earlier file with that name.
    pub(crate) last_read: Option<LastRead>,
}

impl WrittenFile {
    fn new(base: Option<Arc<FileStatus>>, now: Timestamp) -> Self {
        let size = base.as_ref().map_or(0, |base| base.size);
        Self {
            phase: Phase::Clean,
            failure: None,
            deferral: None,
            mode: WriteMode::Edit,
            mode_is_fixed: false,
            generation: 0,
            is_retired: false,
            link_copy: None,
            size,
            local_from: size,
            is_released: false,
            frontier: size,
            unchanged: Unchanged::all(size),
            base_size: size,
            base_is_foreign: false,
            conflicts: conflict::Evidence::new(now),
            upload: upload::Progress::default(),
            timer: Timer::default(),
            pending: AttributeChange::default(),
            modified: now,
            changed: base.as_ref().map_or(now, |base| base.changed),
            base,
        }
    }

    /// Returns an unmodified file, none of whose bytes are on the local disk.
    pub(crate) fn existing(version: Arc<FileStatus>) -> Self {
        let modified = version.modified;
        Self::new(Some(version), modified)
    }

    /// Returns a new file, which is published even if nothing is written.
    pub(crate) fn created(creation: Creation, now: Timestamp) -> Self {
        let mut file = Self::new(None, now);
        file.phase = Phase::Dirty;
        file.mode = match (creation.is_exclusive, creation.truncates) {
            (true, _) => WriteMode::Edit,
            (false, true) => WriteMode::Replace,
            // Appending no bytes to another host's file adopts that file.
            (false, false) => WriteMode::Append,
        };
        file.mode_is_fixed = creation.is_exclusive || creation.truncates;
        file.upload.new_id = creation.id;
        file.upload.is_exclusive = creation.is_exclusive;
        file.conflicts.last_read = creation.last_read;
        file.pending = creation.attributes;
        file
    }

    pub(crate) fn mode(&self) -> WriteMode {
        self.mode
    }

    pub(crate) fn size(&self) -> u64 {
        self.size
    }

    pub(crate) fn local_from(&self) -> u64 {
        self.local_from
    }

    pub(crate) fn is_released(&self) -> bool {
        self.is_released
    }

    pub(crate) fn base(&self) -> Option<&Arc<FileStatus>> {
        self.base.as_ref()
    }

    pub(crate) fn pending(&self) -> &AttributeChange {
        &self.pending
    }

    pub(crate) fn is_retired(&self) -> bool {
        self.is_retired
    }

    pub(crate) fn is_clean(&self) -> bool {
        self.phase == Phase::Clean
    }

    pub(crate) fn is_uploading(&self) -> bool {
        self.phase == Phase::Uploading
    }

    /// Returns whether the file has a name, and changes or a failed write that the namespace lacks.
    pub(crate) fn is_unpublished(&self) -> bool {
        self.phase != Phase::Orphaned && (self.phase != Phase::Clean || !self.is_complete())
    }

    /// Returns whether no write has failed.
    pub(crate) fn is_complete(&self) -> bool {
        self.write_error().is_none()
    }

    /// Returns whether a failed write has left nothing to publish. Lookups must then return the
    /// stored version, or a daemon that keeps its log open would block every other user of the file.
    pub(crate) fn is_unusable(&self) -> bool {
        !self.is_complete() && !self.has_deferred_appends()
    }

    pub(crate) fn has_deferred_appends(&self) -> bool {
        self.deferred_end().is_some()
    }

    /// Returns whether the only change is the truncation of an `open` with `O_TRUNC`.
    pub(crate) fn is_bare_truncation(&self) -> bool {
        self.is_healthy() && self.mode == WriteMode::Replace && self.size == 0
    }

    /// Returns whether the unpublished contents depend on no stored version.
    pub(crate) fn is_replacing(&self) -> bool {
        self.is_unpublished() && self.mode == WriteMode::Replace
    }

    /// Returns whether the only change is a truncation that yields to any newer version.
    pub(crate) fn is_tentative(&self) -> bool {
        matches!(self.deferral, Some(Deferral::Lock { .. })) && self.size == 0
    }

    /// Returns the stored file whose mode and owner the next publish inherits, if any.
    pub(crate) fn stored_inode(&self) -> Option<InodeId> {
        let base = self.base.as_ref().filter(|_| self.pending.owner.is_none());
        base.map(|base| base.inode)
    }

    /// Applies the local changes to the stored `attributes`.
    pub(crate) fn show(&self, attributes: &mut Attributes) {
        if self.phase == Phase::Clean {
            return;
        }
        attributes.size = self.size;
        attributes.modified = self.pending.modified.unwrap_or(self.modified);
        attributes.changed = attributes.changed.max(self.changed);
        // New contents clear setuid and setgid, unless the publish sets them.
        let mode = &mut attributes.permissions.mode;
        if self.pending.mode != Some(*mode) {
            *mode = mode_without_privileges(*mode);
        }
    }

    fn write_error(&self) -> Option<Errno> {
        match self.failure {
            Some(Failure::Incomplete(errno)) => Some(errno),
            _ => None,
        }
    }

    fn deferred_end(&self) -> Option<u64> {
        match self.deferral {
            Some(Deferral::Appends { end, .. }) => Some(end),
            _ => None,
        }
    }

    fn has_no_current_failure(&self) -> bool {
        matches!(self.failure, None | Some(Failure::Earlier))
    }

    /// Returns whether the file has changes that no publish has started on or failed with.
    fn is_healthy(&self) -> bool {
        self.phase == Phase::Dirty && self.has_no_current_failure()
    }

    /// Returns whether the contents start with all bytes of the base version.
    fn extends_base(&self) -> bool {
        !self.base_is_foreign && self.unchanged.covers(&(0..self.base_size))
    }

    fn base_content(&self) -> Option<ContentId> {
        self.base.as_ref()?.content_id()
    }

    /// Marks the file as modified.
    fn touch(&mut self) {
        self.generation += 1;
        if self.phase == Phase::Clean {
            self.phase = Phase::Dirty;
        }
        if matches!(
            self.failure,
            Some(Failure::Publish(_) | Failure::Unreported(_))
        ) {
            self.failure = Some(Failure::Earlier);
        }
    }

    /// Advances the ctime to `now`, and past that of the base version.
    fn advance_ctime(&mut self, now: Timestamp) {
        let base = self.base.as_ref();
        let after_base = base.map_or(now, |base| base.changed.plus(Duration::from_millis(1)));
        self.changed = self.changed.max(now).max(after_base);
    }

    /// Starts a modification. The caller applies it to the disk, and then calls [`Self::finish_edit`].
    pub(crate) fn start_edit(&mut self, edit: &Edit, writer: Writer) -> Result<(), Blocked> {
        let mode = writer.mode;
        self.check_edit(edit, mode)?;
        let truncates = *edit == Edit::Resize(0) && mode == WriteMode::Replace;
        if self.phase == Phase::Clean {
            (self.mode, self.mode_is_fixed) = (mode, truncates);
        } else if truncates && !self.mode_is_fixed {
            (self.mode, self.mode_is_fixed) = (mode, true);
        } else if !self.mode_is_fixed && self.mode != mode {
            self.mode = WriteMode::Edit;
        }
        let (range, in_place) = match edit {
            Edit::Write(range) => (range.clone(), range.start < self.unchanged.end),
            Edit::Resize(size) => (*size..u64::MAX, false),
        };
        // A file that is modified in place will be modified again, so streaming it is wasted.
        self.upload.is_stream_stopped |= in_place || range.start < self.upload.streamed;
        self.unchanged.change(&range);
        self.conflicts.is_outdated |= writer.is_outdated;
        self.deferral = match self.deferral {
            deferral if writer.origin == Origin::Merge => deferral,
            Some(Deferral::Lock { is_closed }) => is_closed.then_some(Deferral::Close),
            Some(Deferral::Truncation | Deferral::LockAfterChange) => None,
            deferral => deferral,
        };
        self.touch();
        Ok(())
    }

    fn check_edit(&mut self, edit: &Edit, mode: WriteMode) -> Result<(), Blocked> {
        if self.is_retired {
            return Err(Blocked::Retired);
        }
        if self.link_copy.is_some() {
            self.link_copy = Some(LinkCopy::Incomplete);
            self.check_name();
        }
        match (self.failure, mode) {
            (Some(Failure::Incomplete(errno)), _) => return Err(Blocked::Failed(errno)),
            (Some(Failure::Nameless), _) => return Err(Blocked::Failed(Errno::STALE)),
            (Some(Failure::Unreported(errno)), WriteMode::Append) => {
                self.failure = Some(Failure::Publish(errno));
                return Err(Blocked::Failed(errno));
            }
            (_, WriteMode::Append) => return Ok(()),
            _ => {}
        }
        match *edit {
            _ if self.phase == Phase::Uploading => Err(Blocked::Uploading),
            _ if self.has_deferred_appends() => Err(Blocked::DelayedAppends),
            Edit::Resize(0) => Ok(()),
            Edit::Write(Range { start, .. }) | Edit::Resize(start)
                if self.is_released && start < self.upload.streamed =>
            {
                Err(Blocked::Released)
            }
            Edit::Write(Range { start, .. }) if start < self.local_from => Err(Blocked::NeedsBase),
            _ => Ok(()),
        }
    }

    pub(crate) fn finish_edit(&mut self, edit: &Edit, writer: Writer) {
        match *edit {
            Edit::Write(Range { start, end }) => {
                self.size = self.size.max(end);
                if start <= self.frontier {
                    self.frontier = self.frontier.max(end);
                }
            }
            Edit::Resize(size) => {
                self.size = size;
                self.frontier = self.frontier.min(size);
                self.local_from = self.local_from.min(size);
                self.is_released &= size > 0;
            }
        }
        if *edit == Edit::Resize(0) && writer.mode == WriteMode::Replace {
            self.conflicts.truncated_at = writer.now;
        }
        if writer.origin == Origin::Call {
            self.conflicts.last_write = writer.now;
        }
        (self.modified, self.pending.modified) = (writer.now, None);
        self.advance_ctime(writer.now);
        if writer.mode == WriteMode::Append {
            self.timer.record_append(writer.at);
        }
    }

    /// Records that a write has failed. Returns `false` if an earlier one had.
    pub(crate) fn fail_write(&mut self, errno: Errno, at: Instant) -> bool {
        let is_first = self.is_complete();
        if is_first {
            self.failure = Some(Failure::Incomplete(errno));
        }
        if self.timer.is_delayed() {
            self.timer.delay_until(at);
        }
        is_first
    }

    /// Records that the file was created with `O_APPEND`, so that the timer publishes it.
    pub(crate) fn opened_as_log(&mut self, at: Instant) {
        self.timer.record_append(at);
    }

    /// Records that the file was truncated after `read`, which a conflict may show to be stale.
    pub(crate) fn truncated_after(&mut self, read: LastRead) {
        self.conflicts.last_read = Some(read);
    }

    /// Records that the base version is now on the local disk.
    pub(crate) fn base_downloaded(&mut self) {
        self.local_from = 0;
    }

    /// Returns the range of local bytes that can be read from the base version instead.
    pub(crate) fn stored_prefix(&self) -> Range<u64> {
        // After a failed publish, the base version may no longer be in the store. A retired file may
        // be in the read cache.
        let is_stored = (self.phase == Phase::Clean || self.is_healthy())
            && !self.is_released
            && !self.is_retired
            && self.extends_base();
        if is_stored {
            self.local_from..self.base_size.max(self.local_from)
        } else {
            0..0
        }
    }

    /// Records that the base version is no longer on the local disk.
    pub(crate) fn base_dropped(&mut self) {
        self.local_from = self.base_size;
    }

    /// Changes attributes that the next publish stores. `hides_contents` is whether the change takes
    /// read access away from other users.
    pub(crate) fn set_attributes(
        &mut self,
        change: AttributeChange,
        hides_contents: bool,
        now: Timestamp,
    ) {
        self.pending = overlay(change, std::mem::take(&mut self.pending));
        self.advance_ctime(now);
        self.touch();
        // After a crash, recovery would publish the open upload with the mode that it started with.
        if hides_contents && !self.is_released {
            self.restart_upload();
        }
    }

    /// Records that a change of attributes has narrowed the mode of the stored file, now `status`, to
    /// `mode`. `modified` is the time that it sets.
    pub(crate) fn restrict(
        &mut self,
        status: &FileStatus,
        mode: u32,
        modified: Option<Timestamp>,
        now: Timestamp,
    ) {
        self.observe_permissions(status);
        let change = AttributeChange {
            mode: self.pending.mode.map(|pending| pending & mode),
            modified,
            ..AttributeChange::default()
        };
        self.set_attributes(change, false, now);
    }

    /// Clears the setuid and setgid bits that the next publish would store.
    pub(crate) fn drop_privileges(&mut self) {
        self.pending.mode = self.pending.mode.map(mode_without_privileges);
    }

    /// Takes the mode and owner from `status`, if that is a newer status of the stored file.
    pub(crate) fn observe_permissions(&mut self, status: &FileStatus) {
        if let Some(base) = self.base.as_mut().filter(|base| base.inode == status.inode)
            && (base.mode, &base.owner, &base.group) != (status.mode, &status.owner, &status.group)
        {
            let base = Arc::make_mut(base);
            (base.mode, base.owner, base.group) =
                (status.mode, status.owner.clone(), status.group.clone());
        }
    }

    /// Returns whether a `close` or `fsync` has anything to do. Fails if its data has no name.
    pub(crate) fn needs_publish(&self) -> Result<bool> {
        match self.failure {
            Some(Failure::Nameless) => Err(Errno::STALE),
            _ => Ok(self.is_unpublished()),
        }
    }

    /// Handles a writer's `close`.
    pub(crate) fn close(&mut self, close: Close) -> OnClose {
        match (close.remaining, close.append_delay) {
            (Remaining::Duplicate, _) => return OnClose::Return,
            (Remaining::OtherHandle, _) => self.leave_to_other_handle(close.at),
            (Remaining::Unknown, _) => {
                if self.is_bare_truncation() && !self.is_tentative() {
                    self.deferral = Some(Deferral::Truncation);
                }
            }
            (Remaining::Nothing, Some(delay)) if self.can_defer_appends(close) => {
                self.defer_appends(false);
                self.timer.delay_for(delay, close.at);
            }
            (Remaining::Nothing, _) => return OnClose::Publish,
        }
        OnClose::Defer
    }

    fn leave_to_other_handle(&mut self, at: Instant) {
        let is_complete = self.is_complete();
        match &mut self.deferral {
            _ if !is_complete => {}
            Some(Deferral::Appends { end, .. }) => {
                *end = self.size;
                if !self.timer.is_delayed() {
                    self.timer.delay_until(at);
                }
            }
            Some(Deferral::Lock { is_closed }) => *is_closed = true,
            Some(Deferral::Truncation) => {}
            deferral => *deferral = Some(Deferral::Close),
        }
    }

    fn can_defer_appends(&self, close: Close) -> bool {
        matches!(self.phase, Phase::Dirty | Phase::Uploading)
            && self.has_no_current_failure()
            && !self.is_released
            && (self.mode, close.mode) == (WriteMode::Append, WriteMode::Append)
            && !close.is_exiting
    }

    fn defer_appends(&mut self, has_failed_close: bool) {
        self.deferral = Some(Deferral::Appends {
            end: self.size,
            has_failed_close,
        });
    }

    /// Handles a `close` whose publish has failed with `errno`, while the file has this many `writers`.
    /// Returns whether the next `open` must not find the unpublished data.
    pub(crate) fn close_failed(&mut self, close: Close, errno: Errno, writers: u32) -> bool {
        // Only an outage leaves the timer scheduled. Without a retry, the next append would leave a gap.
        if (self.mode, close.mode) == (WriteMode::Append, WriteMode::Append)
            && matches!(errno, Errno::IO | Errno::BUSY)
            && self.deadline().is_some()
        {
            self.touch();
            if self.can_defer_appends(close) {
                self.defer_appends(close.append_delay.is_none());
                self.timer.delay_until(close.at);
            }
        }
        // Appends that are still being retried stay visible, and later ones must follow them.
        (errno == Errno::STALE || writers <= 1) && !self.is_retrying_appends()
    }

    fn is_retrying_appends(&self) -> bool {
        self.has_deferred_appends() && self.timer.is_delayed()
    }

    /// Returns which changes have had their `close` without being published, and can still be.
    pub(crate) fn closed_changes(&self, has_writers: bool) -> Option<Scope> {
        let is_closed = match self.deferral {
            Some(Deferral::Close | Deferral::Lock { is_closed: true }) => true,
            _ => !has_writers && self.size == 0 && self.is_unpublished(),
        };
        if is_closed && self.is_complete() && (has_writers || self.has_no_current_failure()) {
            Some(Scope::All)
        } else {
            self.is_retrying_appends().then_some(Scope::Deferred)
        }
    }

    /// Handles the end of the last writer. Returns whether to publish the remaining changes, such as
    /// writes to a mapping. The caller then calls [`Self::finish_release`].
    pub(crate) fn start_release(&mut self) -> bool {
        self.link_copy = None;
        self.failure.take_if(|it| *it == Failure::Nameless);
        self.deferral.take_if(|it| *it == Deferral::LockAfterChange);
        (self.is_healthy() || self.is_uploading()) && !self.waits_for_timer()
    }

    /// Ends a release, whose publish has returned `published`.
    pub(crate) fn finish_release(&mut self, published: Result<()>) -> OnRelease {
        let is_truncation = self.deferral == Some(Deferral::Truncation)
            || self.mode == WriteMode::Replace && self.size == 0;
        if is_truncation && published == Err(Errno::STALE) {
            self.unlinked();
            OnRelease::Yielded
        } else if self.waits_for_timer() {
            OnRelease::WaitForTimer
        } else if self.is_unpublished() {
            self.timer.cancel();
            self.upload.is_stream_stopped = true;
            let must_log = self.abandon();
            OnRelease::Abandon { must_log }
        } else {
            OnRelease::Done
        }
    }

    fn waits_for_timer(&self) -> bool {
        self.timer.is_delayed() && self.deadline().is_some()
    }

    /// Records that any unpublished changes will stay so. Returns whether that has to be logged.
    pub(crate) fn abandon(&mut self) -> bool {
        let must_log = self.is_unpublished() && self.has_no_current_failure();
        if must_log {
            self.failure = Some(Failure::Earlier);
        }
        must_log
    }

    /// Records that the file has lost its name.
    pub(crate) fn unlinked(&mut self) {
        self.phase = Phase::Orphaned;
        self.failure
            .take_if(|it| !matches!(it, Failure::Incomplete(_)));
        self.deferral
            .take_if(|it| matches!(it, Deferral::Appends { .. } | Deferral::Close));
        self.check_name();
    }

    /// Records that `link` has copied the file while it has writers.
    pub(crate) fn linked(&mut self) {
        self.link_copy = Some(LinkCopy::Complete);
    }

    fn check_name(&mut self) {
        if self.phase == Phase::Orphaned && self.link_copy == Some(LinkCopy::Incomplete) {
            self.failure.get_or_insert(Failure::Nameless);
        }
    }

    /// Handles a lock request. `O_TRUNC` precedes it, and must not erase what the holder has written
    /// since.
    pub(crate) fn lock_requested(&mut self) {
        if self.is_bare_truncation() && !self.is_tentative() {
            let is_closed = self.deferral == Some(Deferral::Close);
            self.deferral = Some(Deferral::Lock { is_closed });
        }
        // Libraries poll an empty lock file with `O_TRUNC`. Publishing each attempt would cost a `PUT`,
        // and would restore a lock file that its holder has deleted.
        let changes_nothing = self.base.is_some()
            && self.pending == AttributeChange::default()
            && self.upload.in_doubt.is_empty()
            && (self.size, self.base_size, self.upload.streamed) == (0, 0, 0)
            && !self.base_is_foreign;
        if changes_nothing && self.is_healthy() && !self.has_deferred_appends() {
            self.phase = Phase::Clean;
            self.end_deferred_close();
        }
    }

    /// Handles the grant of a lock to a handle with `mode`. `is_first` is whether it is that handle's
    /// first.
    pub(crate) fn lock_granted(&mut self, mode: Option<WriteMode>, is_first: bool) -> OnLock {
        if mode != Some(WriteMode::Replace) {
            return if self.is_tentative() {
                OnLock::Publish
            } else {
                OnLock::Nothing
            };
        }
        self.deferral = match self.deferral {
            Some(Deferral::Lock { is_closed }) => is_closed.then_some(Deferral::Close),
            Some(Deferral::LockAfterChange) if is_first => None,
            _ => return OnLock::Nothing,
        };
        match self.size {
            0 => OnLock::Nothing,
            _ => OnLock::Truncate,
        }
    }

    fn end_deferred_close(&mut self) {
        match &mut self.deferral {
            Some(Deferral::Close) => self.deferral = None,
            Some(Deferral::Lock { is_closed }) => *is_closed = false,
            _ => {}
        }
    }

    /// Rejects further modifications if nothing is unpublished, so that the inode can drop this file.
    /// Returns whether they are rejected.
    pub(crate) fn retire(&mut self) -> bool {
        self.is_retired |= self.phase == Phase::Clean && self.is_complete();
        self.is_retired
    }

    /// Returns the state that follows this retired one if another host has stored `version` while the
    /// file has writers, or `None` if there is nothing to remember.
    pub(crate) fn next(&self, version: &Arc<FileStatus>) -> Option<Self> {
        let waits = matches!(
            self.deferral,
            Some(Deferral::Lock { .. } | Deferral::LockAfterChange)
        );
        (waits || self.link_copy.is_some()).then(|| Self {
            deferral: waits.then_some(Deferral::LockAfterChange),
            link_copy: self.link_copy,
            ..Self::existing(Arc::clone(version))
        })
    }
}

#[cfg(test)]
mod exploration;
#[cfg(test)]
mod tests;

//! The state machine of a staging file. It does no I/O.
//!
//! ```text
//!           write            publish             success
//!  Clean ---------> Dirty -----------> Uploading ---------> Clean
//!                     ^                  ^   |
//!                     | write    publish |   | error        unlink or rename over it,
//!                     +---------------- Failed              from any phase: Orphaned
//! ```
//!
//! The contents of the file are the first `local_from` bytes of its base version, followed by the bytes
//! on the local disk. Appending and truncating therefore download nothing.

use std::ops::Range;

use rustix::io::Errno;

use super::unchanged::Unchanged;

#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) enum Phase {
    /// The file has no local changes: its contents equal the stored version.
    Clean,
    Dirty,
    /// The file is being uploaded and committed. Appends continue, and other writes wait.
    Uploading,
    /// The last attempt to upload and commit the file failed. The next `close` or `fsync` tries
    /// again.
    Failed,
    /// The file was unlinked or replaced by a rename. It stays usable and is never uploaded.
    Orphaned,
}

/// The kind of write, from the flags that the file was opened with. It decides what the commit does
/// when another host has changed the file.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) enum WriteMode {
    /// The file was opened with `O_TRUNC`. If another host has changed it, the commit replaces that
    /// version, unless this writer has been idle.
    Replace,
    /// The file was opened with `O_APPEND`. If another host has changed it, the commit appends the
    /// new local bytes to that version.
    Append,
    /// The file was opened with neither `O_TRUNC` nor `O_APPEND`. If another host has changed it,
    /// the commit fails with `ESTALE`.
    Edit,
}

/// A modification of the contents.
#[derive(Debug, Clone, PartialEq, Eq)]
pub(crate) enum Edit {
    Write(Range<u64>),
    Resize(u64),
}

/// Why a modification cannot be applied now.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) enum Blocked {
    /// The file is being uploaded and committed. The modification must wait for that.
    Uploading,
    /// The appends that `append.delay` has deferred past their `close` must be committed first,
    /// because this modification would put them at risk.
    DelayedAppends,
    /// The modification overwrites bytes that are only in the stored version, which must be
    /// downloaded first.
    NeedsBase,
    /// The modification changes bytes that were uploaded and then freed from the local disk.
    Released,
    /// The modification must fail with this earlier error, which has already been logged.
    Failed(Errno),
}

/// Which local changes a publish (the upload and commit of a file) includes.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) enum Scope {
    All,
    /// Upload only the appends whose `close` has already returned, because `append.delay` deferred
    /// them.
    Acknowledged,
}

#[derive(Debug, Clone)]
pub(crate) struct State {
    phase: Phase,
    /// The combined write mode of the modifications that are not committed yet.
    mode: WriteMode,
    /// `true` if later modifications cannot change `mode`, because the file was opened with
    /// `O_TRUNC` or `O_EXCL`.
    mode_is_fixed: bool,
    size: u64,
    base_size: u64,
    unchanged: Unchanged,
    /// `true` if the next commit will overwrite a version that another client wrote, and the local
    /// contents are not based on that version.
    base_is_foreign: bool,
    local_from: u64,
    /// Whether the bytes below `local_from` were freed from the local disk and exist only in the
    /// open upload, not in a stored version.
    released: bool,
    /// The end of the bytes that were written without a gap.
    frontier: u64,
    /// The bytes handed to the open upload.
    streamed: u64,
    /// Whether the upload that was started during writing is invalid. No new one starts until the
    /// file is committed.
    stream_stopped: bool,
    /// Whether the open upload must be restarted, because it has outdated attributes.
    restart: bool,
    /// The file size at the last `close` that returned before its appends were uploaded
    /// (`append.delay`), if they are still pending.
    acknowledged: Option<u64>,
    /// The size of the version that is being published. Later appends are not part of it.
    publish_size: u64,
    /// The error of a failed write. If set, the contents are incomplete and must not be committed.
    poison: Option<Errno>,
    /// The error of a background upload that has not been returned to the application yet.
    unreported: Option<Errno>,
    /// Increases with every modification.
    generation: u64,
    /// The generation of a truncation whose writer has requested a lock and not received it.
    tentative: Option<u64>,
}

impl State {
    /// Returns the state of an unmodified file whose stored version has `size` bytes. `is_local` is
    /// whether those bytes are on the local disk.
    pub(crate) fn existing(size: u64, is_local: bool) -> Self {
        Self {
            phase: Phase::Clean,
            mode: WriteMode::Edit,
            mode_is_fixed: false,
            size,
            base_size: size,
            unchanged: Unchanged::all(size),
            base_is_foreign: false,
            local_from: if is_local { 0 } else { size },
            released: false,
            frontier: size,
            streamed: 0,
            stream_stopped: false,
            restart: false,
            acknowledged: None,
            publish_size: size,
            poison: None,
            unreported: None,
            generation: 0,
            tentative: None,
        }
    }

    /// Returns the state of a new file, which is uploaded even if nothing is written. `exclusive`
    /// and `truncate` are the `O_EXCL` and `O_TRUNC` flags.
    pub(crate) fn created(exclusive: bool, truncate: bool) -> Self {
        let mode = match (exclusive, truncate) {
            (true, _) => WriteMode::Edit,
            (false, true) => WriteMode::Replace,
            // Appending no bytes to another host's file adopts that file.
            (false, false) => WriteMode::Append,
        };
        Self {
            phase: Phase::Dirty,
            mode,
            mode_is_fixed: exclusive || truncate,
            ..Self::existing(0, true)
        }
    }

    pub(crate) fn phase(&self) -> Phase {
        self.phase
    }

    pub(crate) fn mode(&self) -> WriteMode {
        self.mode
    }

    pub(crate) fn size(&self) -> u64 {
        self.size
    }

    pub(crate) fn base_size(&self) -> u64 {
        self.base_size
    }

    pub(crate) fn local_from(&self) -> u64 {
        self.local_from
    }

    pub(crate) fn is_released(&self) -> bool {
        self.released
    }

    pub(crate) fn poison(&self) -> Option<Errno> {
        self.poison
    }

    pub(crate) fn generation(&self) -> u64 {
        self.generation
    }

    pub(crate) fn has_acknowledged(&self) -> bool {
        self.acknowledged.is_some()
    }

    /// Returns `true` if the file has uncommitted local changes or a failed write. Returns `false`
    /// for a file that has been unlinked.
    pub(crate) fn is_unpublished(&self) -> bool {
        self.phase != Phase::Orphaned && (self.phase != Phase::Clean || self.poison.is_some())
    }

    pub(crate) fn is_unchanged(&self, range: &Range<u64>) -> bool {
        self.unchanged.covers(range)
    }

    /// Returns `true` if the local contents start with all bytes of the stored version that they
    /// are based on. This is the case if the file has only been appended to.
    pub(crate) fn extends_base(&self) -> bool {
        !self.base_is_foreign && self.unchanged.covers(&(0..self.base_size))
    }

    /// Checks that a modification can be applied now, and records that it has started. The caller
    /// applies it to the disk and then calls [`Self::finish_edit`].
    pub(crate) fn start_edit(&mut self, edit: &Edit, mode: WriteMode) -> Result<(), Blocked> {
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
        self.stream_stopped |= in_place || range.start < self.streamed;
        self.unchanged.change(&range);
        self.touch();
        Ok(())
    }

    fn check_edit(&mut self, edit: &Edit, mode: WriteMode) -> Result<(), Blocked> {
        if let Some(errno) = self.poison {
            return Err(Blocked::Failed(errno));
        }
        if mode == WriteMode::Append {
            return self
                .unreported
                .take()
                .map_or(Ok(()), |e| Err(Blocked::Failed(e)));
        }
        if self.phase == Phase::Uploading {
            return Err(Blocked::Uploading);
        }
        if self.acknowledged.is_some() {
            return Err(Blocked::DelayedAppends);
        }
        match *edit {
            Edit::Resize(0) => Ok(()),
            Edit::Write(Range { start, .. }) | Edit::Resize(start)
                if self.released && start < self.streamed =>
            {
                Err(Blocked::Released)
            }
            Edit::Write(Range { start, .. }) if start < self.local_from => Err(Blocked::NeedsBase),
            _ => Ok(()),
        }
    }

    pub(crate) fn finish_edit(&mut self, edit: &Edit) {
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
                self.released &= size > 0;
            }
        }
    }

    /// Marks the file as modified, so that it must be uploaded and committed.
    pub(crate) fn touch(&mut self) {
        self.generation += 1;
        if matches!(self.phase, Phase::Clean | Phase::Failed) {
            self.phase = Phase::Dirty;
        }
    }

    /// Marks the file as unmodified if both it and its stored version are empty.
    pub(crate) fn discard_empty_truncation(&mut self) {
        let is_empty = self.size == 0 && self.base_size == 0 && self.streamed == 0;
        if is_empty
            && self.phase == Phase::Dirty
            && !self.base_is_foreign
            && !self.has_acknowledged()
        {
            self.phase = Phase::Clean;
        }
    }

    /// Returns whether the only change is the truncation of an `open` with `O_TRUNC`.
    pub(crate) fn is_bare_truncation(&self) -> bool {
        let is_healthy = self.phase == Phase::Dirty && self.poison.is_none();
        is_healthy && self.mode == WriteMode::Replace && self.size == 0
    }

    /// If the only change is a truncation, makes it yield to any newer version from another host.
    pub(crate) fn make_truncation_tentative(&mut self) {
        if self.is_bare_truncation() {
            self.tentative = Some(self.generation);
        }
    }

    pub(crate) fn is_tentative_truncation(&self) -> bool {
        self.tentative == Some(self.generation) && self.size == 0
    }

    /// Makes a tentative truncation final. Returns whether it has already yielded.
    pub(crate) fn confirm_truncation(&mut self) -> bool {
        self.tentative.take() == Some(self.generation) && self.size > 0
    }

    /// Records that a write failed.
    pub(crate) fn fail_write(&mut self, errno: Errno) {
        self.poison.get_or_insert(errno);
    }

    /// Records that the bytes of the stored version, on which the changes are based, are now on the
    /// local disk.
    pub(crate) fn base_downloaded(&mut self) {
        self.local_from = 0;
    }

    /// Returns the range of local bytes that can be read from the stored version instead.
    pub(crate) fn stored_prefix(&self) -> Range<u64> {
        // After a failed publish, the base version may no longer be in the store.
        let is_stored = matches!(self.phase, Phase::Clean | Phase::Dirty)
            && !self.released
            && self.extends_base();
        if is_stored {
            self.local_from..self.base_size.max(self.local_from)
        } else {
            0..0
        }
    }

    /// Records that the bytes of the stored version, on which the changes are based, are no longer
    /// on the local disk.
    pub(crate) fn local_bytes_dropped(&mut self) {
        self.local_from = self.base_size;
    }

    /// Returns the number of new bytes that can be uploaded before the file is closed.
    pub(crate) fn streamable(&self) -> u64 {
        if self.phase == Phase::Dirty && !self.stream_stopped && self.poison.is_none() {
            self.frontier
                .saturating_sub(self.streamed.max(self.unchanged.end))
        } else {
            0
        }
    }

    /// Returns whether all local bytes can be uploaded, and then freed from the disk, before the
    /// file is closed.
    pub(crate) fn can_stream_all(&self) -> bool {
        let is_healthy = !self.stream_stopped && self.poison.is_none();
        self.phase == Phase::Dirty
            && is_healthy
            && self.acknowledged.is_none()
            && self.frontier == self.size
    }

    /// Records that `bytes` more bytes are passed to the open upload, and returns the upload's new
    /// length.
    pub(crate) fn start_streaming(&mut self, bytes: u64) -> u64 {
        self.streamed = self.streamed.max(self.unchanged.end) + bytes;
        self.streamed
    }

    /// Invalidates the open upload. If uploaded bytes were already freed from the local disk, this
    /// loses the contents.
    pub(crate) fn stop_streaming(&mut self) {
        self.stream_stopped = true;
    }

    /// Invalidates the open upload, and lets a new one start.
    pub(crate) fn restart_open_upload(&mut self) {
        self.restart = true;
        if !self.released {
            self.streamed = 0;
        }
    }

    /// Returns `true` if the file's upload in progress must be restarted, and clears that flag. The
    /// caller must then restart the upload.
    pub(crate) fn take_restart(&mut self) -> bool {
        std::mem::take(&mut self.restart)
    }

    pub(crate) fn is_stream_stopped(&self) -> bool {
        self.stream_stopped
    }

    /// Returns the range of local bytes that the open upload has received.
    pub(crate) fn releasable(&self) -> Range<u64> {
        let is_valid = !self.stream_stopped && !self.restart;
        if self.phase == Phase::Dirty && is_valid && self.acknowledged.is_none() {
            self.local_from..self.streamed.max(self.local_from)
        } else {
            0..0
        }
    }

    /// Records that the bytes that the open upload has received ([`Self::releasable`]) were removed
    /// from the local disk.
    pub(crate) fn release(&mut self) {
        self.local_from = self.streamed;
        self.released = true;
    }

    /// Tries to defer the upload of the file's changes, so that `close` can return immediately.
    /// Returns `false` if the upload cannot be deferred, for example because some changes are not
    /// appends.
    pub(crate) fn acknowledge(&mut self) -> bool {
        let has_changes = matches!(self.phase, Phase::Dirty | Phase::Uploading);
        let is_healthy = has_changes && self.poison.is_none() && !self.released;
        let can_delay = is_healthy && self.mode == WriteMode::Append && self.unreported.is_none();
        if can_delay {
            self.acknowledged = Some(self.size);
        }
        can_delay
    }

    /// Makes the current publish cover the first `size` bytes of the file.
    pub(crate) fn extend_publish(&mut self, size: u64) {
        self.publish_size = size;
    }

    /// Starts a publish (upload and commit) of the changes that `scope` selects. Returns `false` if
    /// there are none.
    pub(crate) fn start_publish(&mut self, scope: Scope) -> Result<bool, Errno> {
        let size = match (scope, self.poison) {
            _ if self.phase == Phase::Orphaned => None,
            (Scope::All, Some(errno)) => return Err(errno),
            (Scope::All, None) => (self.phase != Phase::Clean).then_some(self.size),
            (Scope::Acknowledged, _) => self.acknowledged,
        };
        if let Some(size) = size {
            self.phase = Phase::Uploading;
            self.publish_size = size;
        }
        Ok(size.is_some())
    }

    /// Returns the size of the version that is being uploaded and committed.
    pub(crate) fn publish_size(&self) -> u64 {
        self.publish_size
    }

    /// Moves the appends that are not committed yet to the end of a newer stored version with
    /// `base_size` bytes.
    pub(crate) fn rebase(&mut self, base_size: u64) {
        let shift = |offset: u64| offset.saturating_sub(self.base_size) + base_size;
        self.size = shift(self.size);
        self.publish_size = shift(self.publish_size);
        self.acknowledged = self.acknowledged.map(shift);
        self.frontier = self.size;
        self.local_from = base_size;
        self.prefix_stored(base_size);
    }

    /// Records that the stored version now equals the first `size` bytes of the local contents.
    pub(crate) fn prefix_stored(&mut self, size: u64) {
        self.base_size = size;
        (self.unchanged, self.base_is_foreign) = (Unchanged::all(size), false);
    }

    /// Records that the next commit will overwrite a different stored version, which has `size`
    /// bytes. The local contents are not based on that version.
    pub(crate) fn base_replaced(&mut self, size: u64) {
        self.base_size = size;
        (self.unchanged, self.base_is_foreign) = (Unchanged::default(), true);
    }

    pub(crate) fn publish_succeeded(&mut self) {
        let size = self.publish_size();
        self.prefix_stored(size);
        self.frontier = self.size;
        self.acknowledged.take_if(|end| *end <= size);
        (self.unreported, self.released) = (None, false);
        if size == self.size {
            self.end_publish(Phase::Clean);
        } else {
            (self.mode, self.mode_is_fixed) = (WriteMode::Append, false);
            self.end_publish(Phase::Dirty);
        }
    }

    /// Records that uploading or committing the file failed. `in_background` means that no
    /// application call has received the error. The next append then does, unless it was an outage.
    pub(crate) fn publish_failed(&mut self, errno: Errno, in_background: bool) {
        let is_rejection = !matches!(errno, Errno::IO | Errno::BUSY);
        self.unreported = (in_background && is_rejection).then_some(errno);
        if self.released {
            self.fail_write(errno);
        }
        // Under `append.delay`, a `close` does not wait for an upload that the timer retries.
        let is_retried = in_background && !is_rejection && self.has_acknowledged();
        self.end_publish(if is_retried {
            Phase::Dirty
        } else {
            Phase::Failed
        });
    }

    fn end_publish(&mut self, phase: Phase) {
        (self.streamed, self.stream_stopped) = (0, false);
        if self.phase != Phase::Orphaned {
            self.phase = phase;
        }
    }

    pub(crate) fn orphan(&mut self) {
        (self.phase, self.acknowledged, self.unreported) = (Phase::Orphaned, None, None);
    }
}

#[cfg(test)]
mod tests;

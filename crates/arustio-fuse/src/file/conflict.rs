//! The events of a publish whose base version is no longer the current one.

use std::ops::Range;
use std::sync::Arc;
use std::time::Duration;

use arustio_client::{ErrorKind, FsError};
use arustio_types::meta::command::AttributeChange;
use arustio_types::meta::{FileStatus, mode_without_privileges};
use arustio_types::{ContentId, FileId, Timestamp};

use super::upload::append_in_doubt;
use super::{Deferral, Unchanged, WriteMode, WrittenFile};
use crate::attributes::{GROUP_AND_OTHER_BITS, Kind, overlay, permissions_of};
use crate::read_log::{LastRead, changed_since_read};

/// The longest time between a file's last write and its `close` for which it still replaces a version
/// that another writer has stored since it was opened. A hung job closes its files when it is killed,
/// and differs from a concurrent writer only in that it has not written for a while.
const MAX_IDLE_TO_REPLACE: Duration = Duration::from_secs(2);
/// Up to this difference from the store's time, which has whole seconds, the local clock is the better
/// estimate of the store's.
const MAX_CLOCK_DIFFERENCE: Duration = Duration::from_secs(2);

/// What decides whether the local changes may replace another writer's.
#[derive(Debug, Clone)]
pub(super) struct Evidence {
    /// When the file was created or last opened with `O_TRUNC`.
    pub(super) truncated_at: Timestamp,
    pub(super) last_write: Timestamp,
    /// This mount's last read of the file before it was truncated.
    pub(super) last_read: Option<LastRead>,
    /// Whether a handle has modified data of another host that it has not seen.
    pub(super) is_outdated: bool,
    /// The version that the last conflict has found.
    pub(super) version: Option<ContentId>,
    /// Whether the base version is another writer's, and was found after `truncated_at`.
    has_successor: bool,
}

impl Evidence {
    pub(super) fn new(now: Timestamp) -> Self {
        Self {
            truncated_at: now,
            last_write: now,
            last_read: None,
            is_outdated: false,
            version: None,
            has_successor: false,
        }
    }

    pub(super) fn reset(&mut self) {
        *self = Self {
            truncated_at: self.truncated_at,
            ..Self::new(self.last_write)
        };
    }
}

/// What a failed attempt has found at the file's name, and the circumstances.
#[derive(Debug, Clone)]
pub(crate) struct Conflict {
    pub(crate) newest: Option<Arc<FileStatus>>,
    /// The id that the file has on this mount.
    pub(crate) id: FileId,
    /// Whether this mount knows a stored version of the file.
    pub(crate) was_stored: bool,
    pub(crate) has_writers: bool,
    /// Whether another process serves the mount point. The writer may then have renamed or deleted the
    /// file itself, through that process.
    pub(crate) is_replaced: bool,
    pub(crate) now: Timestamp,
}

/// How a publish continues after a [`Conflict`].
#[derive(Debug)]
pub(crate) enum Resolution {
    /// The base version is still current. Try again after a backoff.
    Unchanged,
    /// An attempt in doubt has stored these contents.
    Committed(Arc<FileStatus>),
    /// This mount has nothing to add to another host's version, which now is the file's contents.
    Adopted(Arc<FileStatus>),
    /// The local appends now follow another host's version. Try again.
    Rebased,
    /// The local contents will replace the newest version. Try again.
    Replacing,
}

/// The access that all users of the written file have to the newest file at its name.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) enum Rights {
    None,
    /// They could open it in the same way.
    Open,
    /// They could also change its mode and times.
    Owner,
}

/// A version that another writer has stored, and that an idle writer would replace.
#[derive(Debug)]
pub(crate) struct Successor {
    pub(crate) version: Arc<FileStatus>,
    opened: Timestamp,
}

impl Successor {
    /// Fails unless the version is an external one from before the `open`, which may have used cached
    /// metadata. `store_now` and `now` are the current times of the store and of this host.
    pub(crate) fn check(
        &self,
        store_now: Option<Timestamp>,
        now: Timestamp,
    ) -> Result<(), FsError> {
        let modified = self.version.modified;
        if self.version.is_written_directly() && predates(modified, store_now, self.opened, now) {
            return Ok(());
        }
        let message = format!(
            "another client has written the file since it was opened, and its version is kept because \
             the last write on this mount was more than {MAX_IDLE_TO_REPLACE:?} ago; to replace that \
             version, write the file again"
        );
        Err(FsError::new(ErrorKind::Conflict, message))
    }
}

/// Returns whether the store's time `modified` is before the local time `opened`.
fn predates(
    modified: Timestamp,
    store_now: Option<Timestamp>,
    opened: Timestamp,
    now: Timestamp,
) -> bool {
    let is_skewed = |it: &Timestamp| it.since(now).max(now.since(*it)) > MAX_CLOCK_DIFFERENCE;
    store_now.filter(is_skewed).unwrap_or(now).since(modified) > now.since(opened)
}

impl WrittenFile {
    /// Fails if an edit is based on contents that another host had changed.
    pub(crate) fn check_current(&self) -> Result<(), FsError> {
        if self.conflicts.is_outdated && self.mode == WriteMode::Edit {
            return Err(changed_elsewhere());
        }
        Ok(())
    }

    /// Returns the version that must pass [`Successor::check`] before a publish that was `requested` at
    /// that time replaces it.
    pub(crate) fn successor(&self, requested: Timestamp) -> Option<Successor> {
        let is_idle = self.deferral == Some(Deferral::Truncation)
            || requested.since(self.conflicts.last_write) > MAX_IDLE_TO_REPLACE;
        let base = self.base.as_ref();
        let base = base.filter(|_| is_idle && self.conflicts.has_successor)?;
        Some(Successor {
            version: Arc::clone(base),
            opened: self.conflicts.truncated_at,
        })
    }

    /// Returns whether streaming resolves a conflict at once, because the data may not fit on the
    /// local disk until `close`.
    pub(crate) fn resolves_while_streaming(&self) -> bool {
        self.mode == WriteMode::Replace && !self.is_in_doubt()
    }

    /// Returns whether resolving a conflict can give the file the contents of the other version.
    pub(crate) fn may_adopt(&self) -> bool {
        self.mode == WriteMode::Append || self.is_tentative()
    }

    /// Starts to handle `conflict`, and fails if no resolution is allowed. Returns the range to compare
    /// with the newest version: if that differs, the caller calls [`Self::attempts_ruled_out`].
    pub(crate) fn conflict_found(
        &mut self,
        conflict: &Conflict,
    ) -> Result<Option<Range<u64>>, FsError> {
        let newest = conflict.newest.as_deref();
        self.conflicts.version = newest.and_then(FileStatus::content_id);
        if let Some((read, newest)) = self.conflicts.last_read.zip(newest)
            && read.is_stale(newest, conflict.now)
        {
            return Err(changed_since_read());
        }
        if conflict.is_replaced && self.base.is_some() && !self.is_same_file(newest) {
            let message =
                "the file was renamed or deleted after its mount was replaced; open it again";
            return Err(FsError::new(ErrorKind::Conflict, message));
        }
        // The appends of a job that has failed and exited must not end up in its successor's file.
        let is_other_file = newest.map_or(conflict.was_stored, |it| it.id != conflict.id);
        if let Some(Deferral::Appends {
            has_failed_close: true,
            ..
        }) = self.deferral
            && is_other_file
            && !conflict.has_writers
        {
            return Err(changed_elsewhere());
        }
        Ok(newest.and_then(|newest| self.first_append_in_doubt(newest)))
    }

    /// If the file has only grown since, a stored append directly follows its base version.
    fn first_append_in_doubt(&mut self, newest: &FileStatus) -> Option<Range<u64>> {
        if self.mode != WriteMode::Append || self.is_released {
            return None;
        }
        let start = self.base_size;
        let in_doubt = &mut self.upload.in_doubt;
        in_doubt.retain(|(_, attempt)| attempt.size > start);
        let end = in_doubt.iter().map(|(_, attempt)| attempt.size).min()?;
        let is_same_file = (self.base.as_ref()).map_or(self.upload.is_log, |it| it.id == newest.id);
        (is_same_file && newest.size > start).then_some(start..end)
    }

    /// Records that no attempt in doubt has been stored.
    pub(crate) fn attempts_ruled_out(&mut self) {
        self.upload.in_doubt.clear();
    }

    /// Returns the range of the newest version that other hosts have appended since a truncation's
    /// `close`. The caller appends it to this file with [`Origin::Merge`](super::Origin::Merge).
    pub(crate) fn later_appends(&self, conflict: &Conflict, rights: Rights) -> Option<Range<u64>> {
        let (base, newest) = self.base.as_ref().zip(conflict.newest.as_ref())?;
        let applies = self.deferral == Some(Deferral::Truncation)
            && !self.conflicts.has_successor
            && !conflict.has_writers
            && rights != Rights::None
            && base.id == newest.id;
        applies.then(|| base.size.min(newest.size)..newest.size)
    }

    /// Decides how the publish continues. If that changes the file's size, all local bytes move by the
    /// same amount.
    pub(crate) fn resolve(
        &mut self,
        conflict: Conflict,
        rights: Rights,
    ) -> Result<Resolution, FsError> {
        let is_merged = self.later_appends(&conflict, rights).is_some();
        if is_merged {
            self.upload.size = self.size;
        }
        let newest = conflict.newest;
        if let Some(newest) = &newest {
            self.observe_permissions(newest);
        }
        if is_same_version(self.base.as_deref(), newest.as_deref()) {
            // The object may have moved.
            self.base = newest;
            return Ok(Resolution::Unchanged);
        }
        if let Some(resolution) = newest.as_ref().and_then(|it| self.resolve_own_attempt(it)) {
            return Ok(resolution);
        }
        let is_regular = newest
            .as_deref()
            .is_none_or(|it| Kind::of(it) == Kind::File);
        let is_allowed = is_regular && rights != Rights::None;
        match (self.mode, newest) {
            (_, Some(newest)) if self.is_tentative() && is_allowed => {
                self.rebase_attributes(Some(&newest), true, rights)?;
                self.base_size = 0;
                self.rebase(Some(Arc::clone(&newest)));
                Ok(Resolution::Adopted(newest))
            }
            (WriteMode::Append, _) if self.is_in_doubt() => Err(append_in_doubt()),
            (WriteMode::Append, newest) if is_allowed && !self.is_released => {
                let is_empty = self.upload.size == self.base_size;
                self.rebase_attributes(newest.as_deref(), self.size == self.base_size, rights)?;
                self.rebase(newest.clone());
                let adopted = newest.filter(|_| is_empty);
                Ok(adopted.map_or(Resolution::Rebased, Resolution::Adopted))
            }
            (WriteMode::Replace, newest) if is_allowed && self.local_from == 0 => {
                self.keep_own_permissions(newest.as_deref());
                self.base_replaced(newest.as_ref().map_or(0, |it| it.size));
                self.conflicts.has_successor = newest.is_some() && !is_merged;
                self.base = newest;
                Ok(Resolution::Replacing)
            }
            _ => Err(changed_elsewhere()),
        }
    }

    /// Returns how to continue if an attempt in doubt has stored `newest`. Each attempt has a random
    /// content id, which recovery assigns only to the object that the attempt wrote.
    fn resolve_own_attempt(&mut self, newest: &Arc<FileStatus>) -> Option<Resolution> {
        let mut attempts = self.upload.in_doubt.iter();
        let (_, attempt) = *attempts.find(|(content, _)| Some(*content) == newest.content_id())?;
        let is_append = self.mode == WriteMode::Append;
        let has_everything = if is_append {
            attempt.size >= self.upload.size
        } else {
            (attempt.size, attempt.generation) == (self.upload.size, self.generation)
        };
        if has_everything {
            self.upload.size = attempt.size;
            return Some(Resolution::Committed(Arc::clone(newest)));
        }
        if is_append {
            self.prefix_stored(attempt.size)
        } else {
            self.base_replaced(attempt.size)
        }
        self.base = Some(Arc::clone(newest));
        self.conflicts.has_successor = false;
        self.upload.in_doubt.clear();
        Some(Resolution::Replacing)
    }

    /// Moves the unpublished appends to the end of `base`.
    fn rebase(&mut self, base: Option<Arc<FileStatus>>) {
        let (old, new) = (self.base_size, base.as_ref().map_or(0, |base| base.size));
        let shift = |offset: &mut u64| *offset = offset.saturating_sub(old) + new;
        shift(&mut self.size);
        shift(&mut self.upload.size);
        if let Some(Deferral::Appends { end, .. }) = &mut self.deferral {
            shift(end);
        }
        (self.frontier, self.local_from, self.base) = (self.size, new, base);
        self.prefix_stored(new);
    }

    /// Records that the next commit overwrites a version of `size` bytes that the contents do not use.
    fn base_replaced(&mut self, size: u64) {
        self.base_size = size;
        (self.unchanged, self.base_is_foreign) = (Unchanged::default(), true);
    }

    fn is_same_file(&self, newest: Option<&FileStatus>) -> bool {
        let versions = self.base.as_deref().zip(newest);
        versions.is_some_and(|(base, newest)| base.inode == newest.inode)
    }

    /// Makes the next commit set the mode and owner of the stored file, if that was deleted or replaced.
    fn keep_own_permissions(&mut self, newest: Option<&FileStatus>) {
        if let Some(base) = self.base.as_ref().filter(|_| !self.is_same_file(newest)) {
            let own = AttributeChange {
                mode: Some(mode_without_privileges(base.mode)),
                ..permissions_of(base)
            };
            self.pending = overlay(self.pending.clone(), own);
        }
    }

    /// Adjusts the pending attributes when appends move to the end of `newest`. If that is another
    /// file, it keeps its mode and owner, unless the appended data is private. Fails if the writers may
    /// not make it private too.
    fn rebase_attributes(
        &mut self,
        newest: Option<&FileStatus>,
        is_empty: bool,
        rights: Rights,
    ) -> Result<(), FsError> {
        let Some(newest) = newest.filter(|_| !self.is_same_file(newest)) else {
            self.keep_own_permissions(newest);
            return Ok(());
        };
        let is_private = |mode: u32| mode & GROUP_AND_OTHER_BITS == 0;
        let own_mode = self.pending.mode.or(self.base.as_ref().map(|it| it.mode));
        let must_narrow = !is_empty && own_mode.is_some_and(is_private) && !is_private(newest.mode);
        if must_narrow && rights != Rights::Owner {
            return Err(changed_elsewhere());
        }
        let private_mode = mode_without_privileges(newest.mode) & !GROUP_AND_OTHER_BITS;
        self.pending = AttributeChange {
            mode: must_narrow.then_some(private_mode),
            modified: self.pending.modified.filter(|_| rights == Rights::Owner),
            ..AttributeChange::default()
        };
        Ok(())
    }
}

fn is_same_version(base: Option<&FileStatus>, newest: Option<&FileStatus>) -> bool {
    match (base, newest) {
        (None, None) => true,
        // An object gets a new content id when a failed delete restores its name.
        (Some(base), Some(newest)) => {
            base.content_id() == newest.content_id()
                || base.source.is_some() && base.source == newest.source
        }
        _ => false,
    }
}

fn changed_elsewhere() -> FsError {
    let message = "another client has created, changed, renamed or deleted the file since it was \
                   opened; open it again";
    FsError::new(ErrorKind::Conflict, message)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn an_external_version_is_ordered_even_if_the_stores_clock_is_an_hour_off() {
        let at = |seconds| Timestamp::default().plus(Duration::from_secs(seconds));
        for store_now in [6_400, 10_000, 13_600] {
            let is_older = |age| {
                predates(
                    at(store_now - age),
                    Some(at(store_now)),
                    at(9_990),
                    at(10_000),
                )
            };
            assert!(is_older(15) && !is_older(5), "{store_now}");
        }
    }
}

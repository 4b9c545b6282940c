//! Decides the steps that copy a renamed object to its new key.
//!
//! The copy has a precondition on both keys. If its result is anything but a certain success, or an
//! earlier executor may have started it, a `HEAD` of the destination decides how to continue.

use arustio_client_core::error::{FsError, Result};
use arustio_types::meta::effect::ObjectRename;
use arustio_types::{Classify as _, ErrorKind, ObjectVersion, RetryAdvice};
use arustio_ufs::{EntryKind, ObjectEntry, WriteMode};

use super::end::{End, Lost, MAX_ATTEMPTS, Undo, exhausted_error, rejected_error};
use crate::effects::origin::EffectOrigin;

/// One object to move in the store, after its entry was renamed in the namespace.
#[derive(Debug, Clone, Copy)]
pub(crate) struct ObjectMove<'a> {
    pub(crate) rename: &'a ObjectRename,
    /// Whether the store has real directories, instead of key prefixes and marker objects.
    pub(crate) has_real_directories: bool,
}

impl ObjectMove<'_> {
    fn is_own_copy(&self, found: &ObjectEntry) -> bool {
        // Any marker will do, since a store may create one as the parent of a moved file.
        if found.kind == EntryKind::Marker {
            return true;
        }
        match found.write_id {
            Some(id) => id == self.rename.write_id,
            None => found.has_full_metadata() && self.is_source(found) && !self.is_replaced(found),
        }
    }

    /// Returns whether `found` is the local file to move. It may lack the write ID: symbolic links
    /// have none, and hard links share theirs.
    fn is_same_file(&self, found: &ObjectEntry) -> bool {
        found.version.is_same_local_file(&self.rename.version)
    }

    fn is_source(&self, found: &ObjectEntry) -> bool {
        found.kind == EntryKind::Marker || found.version.matches_despite_links(&self.rename.version)
    }

    fn is_replaced(&self, found: &ObjectEntry) -> bool {
        let expected = self.rename.expected.as_ref();
        expected.is_some_and(|expected| {
            found.version.matches_despite_links(expected) && !found.version.is_rewrite_of(expected)
        })
    }
}

/// What the executor does next.
#[derive(Debug)]
pub(crate) enum Action {
    /// Abort the recorded upload that an earlier attempt has left at the destination.
    AbortUploads,
    CheckDestination,
    CheckSource,
    /// Copy the object, with this precondition on the destination.
    Copy(WriteMode),
    /// Wait until the store can no longer execute the last copy.
    AwaitExpiry,
    /// Wait and report [`Event::Retrying`], or fail if the error is not retried.
    Backoff(FsError),
    /// Check whether the caller is still waiting, and if so keep later calls behind it.
    CheckCaller(FsError),
    End(End),
}

/// The result of an [`Action`].
#[derive(Debug)]
pub(crate) enum Event {
    UploadsAborted(Result<()>),
    DestinationChecked(Result<Option<ObjectEntry>>),
    SourceChecked(Result<Option<ObjectEntry>>),
    Copied {
        result: Result<ObjectVersion>,
        /// Whether a request got no response, and can still be executed.
        in_doubt: bool,
    },
    RequestExpired,
    Retrying,
    CallerChecked {
        cause: FsError,
        is_waiting: bool,
    },
}

/// Why no further copy is attempted. It applies unless the destination has an earlier copy.
#[derive(Debug)]
enum Obstacle {
    SourceChanged,
    Rejected(FsError),
}

/// The state of one execution of a rename effect.
#[derive(Debug)]
pub(crate) struct RenameSteps<'a> {
    object: ObjectMove<'a>,
    origin: EffectOrigin,
    attempts: usize,
    last_error: Option<FsError>,
    obstacle: Option<Obstacle>,
}

impl<'a> RenameSteps<'a> {
    /// Returns the initial state and the first action. If the effect `is_resumed`, another executor
    /// may have started it.
    pub(crate) fn start(
        object: ObjectMove<'a>,
        origin: EffectOrigin,
        is_resumed: bool,
    ) -> (Self, Action) {
        let mut steps = Self {
            object,
            origin,
            attempts: 0,
            last_error: None,
            obstacle: None,
        };
        // If no earlier attempt can have started, the destination's precondition is sufficient.
        let first = if is_resumed {
            Action::AbortUploads
        } else {
            steps.copy(object.rename.expected.clone())
        };
        (steps, first)
    }

    /// Returns the action that follows `event`.
    pub(crate) fn step(&mut self, event: Event) -> Action {
        match event {
            Event::UploadsAborted(Ok(())) => Action::CheckDestination,
            Event::UploadsAborted(Err(error)) => self.after_failed_abort(error),
            Event::DestinationChecked(Ok(found)) => self.after_check(found),
            // The operator accepts that a copy by a crashed executor may remain.
            Event::DestinationChecked(Err(error)) if self.is_denied_to_operator(&error) => {
                let cause = match self.obstacle.take() {
                    Some(Obstacle::Rejected(cause)) => cause,
                    _ => error,
                };
                self.reject(cause)
            }
            Event::DestinationChecked(Err(error)) => Action::Backoff(error),
            Event::SourceChecked(found) => self.after_source_check(found),
            Event::Copied { result, in_doubt } => self.after_copy(result, in_doubt),
            Event::RequestExpired => Action::AbortUploads,
            Event::Retrying => {
                self.attempts = 0;
                self.obstacle = None;
                Action::AbortUploads
            }
            Event::CallerChecked { cause, is_waiting } if is_waiting => self.undo(cause),
            Event::CallerChecked { cause, .. } => self.stay_pending(&cause),
        }
    }

    fn copy(&mut self, replaced: Option<ObjectVersion>) -> Action {
        if self.attempts == MAX_ATTEMPTS {
            let cause = match self.last_error.take() {
                Some(error) if error.is_outage() => return Action::Backoff(error),
                Some(error) => error.message().to_owned(),
                None => "the copy is not at its key".to_owned(),
            };
            return Action::End(End::Fail(
                exhausted_error(&cause).at(&self.object.rename.new_path),
            ));
        }
        self.attempts += 1;
        Action::Copy(replaced.map_or(WriteMode::CreateOnly, WriteMode::ReplaceIf))
    }

    fn after_failed_abort(&mut self, error: FsError) -> Action {
        if !self.is_denied_to_operator(&error) {
            return Action::Backoff(error);
        }
        self.obstacle = Some(Obstacle::Rejected(error));
        Action::CheckDestination
    }

    fn after_check(&mut self, found: Option<ObjectEntry>) -> Action {
        match (found, self.obstacle.take()) {
            (Some(found), _) if self.object.is_own_copy(&found) => {
                Action::End(End::RecordCopy(found.version))
            }
            // While the source exists, the destination may be the same entry in another letter case.
            (Some(found), Some(Obstacle::SourceChanged)) if self.object.is_same_file(&found) => {
                Action::End(End::RecordCopy(found.version))
            }
            (_, Some(Obstacle::SourceChanged)) => self.drop_lost(),
            (_, Some(Obstacle::Rejected(cause))) => self.reject(cause),
            (None, None) => self.copy(None),
            (Some(found), None) if self.object.is_replaced(&found) => {
                self.copy(Some(found.version))
            }
            // This attempt fails as stale if an earlier one has moved the file.
            (Some(found), None) if self.object.is_same_file(&found) => self.copy(None),
            (Some(_), None) => {
                let message = "another writer has created or changed the object at the \
                               destination, which is never replaced";
                let path = &self.object.rename.new_path;
                self.reject(FsError::on(ErrorKind::Conflict, path, message))
            }
        }
    }

    fn after_copy(&mut self, result: Result<ObjectVersion>, in_doubt: bool) -> Action {
        let next = if in_doubt {
            Action::AwaitExpiry
        } else {
            Action::CheckDestination
        };
        let error = match result {
            Ok(version) if !in_doubt => return Action::End(End::RecordCopy(version)),
            Ok(_) => return next,
            Err(error) => error,
        };
        self.last_error = Some(error.clone());
        self.obstacle = match error.kind() {
            ErrorKind::Stale => Some(Obstacle::SourceChanged),
            // Something that `HEAD` does not show, such as a directory, has the name.
            ErrorKind::AlreadyExists if self.attempts == MAX_ATTEMPTS => {
                Some(Obstacle::Rejected(error))
            }
            ErrorKind::AlreadyExists | ErrorKind::Conflict => None,
            _ if in_doubt || error.is_upload_gone() => None,
            ErrorKind::NoSpace if self.origin == EffectOrigin::Operator => {
                Some(Obstacle::Rejected(error))
            }
            // A full store is temporary, and other clients have already seen the new name.
            ErrorKind::NoSpace => return self.await_space(&error),
            _ if error.advice() == RetryAdvice::Later => return Action::Backoff(error),
            _ => Some(Obstacle::Rejected(error)),
        };
        next
    }

    /// Handles a copy that cannot succeed. Only the waiting caller or an operator may undo the rename:
    /// after it has been acknowledged, a program may consider the old path free, and would replace the
    /// restored file. Any executor drops a move whose source is gone, because its entry is unreadable
    /// and hides the object at the destination.
    fn reject(&mut self, cause: FsError) -> Action {
        let may_undo = matches!(self.origin, EffectOrigin::Caller | EffectOrigin::Operator);
        if self.object.rename.is_marker() && (may_undo || self.object.has_real_directories) {
            return self.undo_if_allowed(cause);
        }
        self.obstacle = Some(Obstacle::Rejected(cause));
        Action::CheckSource
    }

    fn after_source_check(&mut self, found: Result<Option<ObjectEntry>>) -> Action {
        // Keeping the entry is harmless, so do that if the source cannot be checked.
        let is_gone =
            found.is_ok_and(|found| found.is_none_or(|source| !self.object.is_source(&source)));
        match self.obstacle.take() {
            Some(Obstacle::Rejected(cause)) if !is_gone => self.undo_if_allowed(cause),
            _ => self.drop_lost(),
        }
    }

    fn undo_if_allowed(&self, cause: FsError) -> Action {
        match self.origin {
            EffectOrigin::Caller => Action::CheckCaller(cause),
            EffectOrigin::Operator => self.undo(cause),
            _ => self.stay_pending(&cause),
        }
    }

    fn undo(&self, cause: FsError) -> Action {
        let ObjectRename {
            old_path, new_path, ..
        } = self.object.rename;
        let message = format!("{}; the old path {old_path} was restored", cause.message());
        let error = FsError::on(cause.kind(), new_path, message);
        Action::End(End::Undo(Undo {
            mode: self.origin.restore_mode(),
            cause,
            restored: Some(old_path.clone()),
            uncertain: Some(new_path.clone()),
            error: (self.origin == EffectOrigin::Caller).then_some(error),
        }))
    }

    fn drop_lost(&self) -> Action {
        let ObjectRename {
            old_path, new_path, ..
        } = self.object.rename;
        let message = format!(
            "the object of {old_path} was replaced or deleted in the store before it could be \
             moved; the file no longer exists (`arustio fs pending` lists all such files)"
        );
        let error = FsError::on(ErrorKind::Conflict, new_path, message);
        Action::End(End::Drop(Lost {
            mode: self.origin.restore_mode(),
            file: (!self.object.rename.is_marker()).then(|| (new_path.clone(), error)),
        }))
    }

    fn stay_pending(&self, cause: &FsError) -> Action {
        let message = format!(
            "{}; the object stays at {} until a retry succeeds, or `arustio fs pending --undo PATH` \
             restores {}",
            cause.message(),
            self.object.rename.from,
            self.object.rename.old_path
        );
        Action::End(End::Fail(
            rejected_error(message).at(&self.object.rename.new_path),
        ))
    }

    fn await_space(&self, cause: &FsError) -> Action {
        let message = format!(
            "{}; the object moves when the store has space again, or `arustio fs pending --undo \
             PATH` restores {}",
            cause.message(),
            self.object.rename.old_path
        );
        let error = FsError::on(ErrorKind::NoSpace, &self.object.rename.new_path, message);
        Action::End(End::Fail(error))
    }

    fn is_denied_to_operator(&self, error: &FsError) -> bool {
        self.origin == EffectOrigin::Operator && error.kind() == ErrorKind::PermissionDenied
    }
}

//! Decides the steps that delete one version of an object.
//!
//! The first action is always a delete, which the executor can send in a batch with others.
//!
//! Another version at the key is left alone, because it is newer than the call. That is not known if
//! the recorded version was never checked. The first request of such a delete therefore makes the
//! other version its target, while the pending effect still holds back other clients' writes. After
//! a retry, the delete is undone instead.

use arustio_client_core::error::{FsError, Result};
use arustio_types::{Classify as _, ErrorKind, FsPath, RetryAdvice, UfsKey};

use super::end::{End, MAX_ATTEMPTS, Undo, exhausted_error, rejected_error};
use crate::effects::origin::EffectOrigin;

/// One object to delete, after its entry was deleted or renamed in the namespace.
#[derive(Debug)]
pub(crate) struct ObjectDelete<'a> {
    pub(crate) key: &'a UfsKey,
    /// The path of `key`, if it has a valid one.
    pub(crate) path: Option<FsPath>,
    /// The new path, if this executor has just copied the object for a rename.
    pub(crate) copied_to: Option<&'a FsPath>,
    /// Whether the first request is [optimistic](arustio_ufs::UfsDeleteOptions::optimistic).
    pub(crate) is_optimistic: bool,
    /// Whether the recorded version was not checked in the store before the command.
    pub(crate) is_unchecked: bool,
}

/// What the executor does next.
#[derive(Debug)]
pub(crate) enum Action {
    Delete,
    /// Make the version that the store has now the one to delete.
    Retarget,
    /// Wait until the store can no longer execute an earlier delete.
    AwaitExpiry,
    /// Wait and report [`Event::Retrying`], or report [`Event::NotRetried`].
    Backoff(FsError),
    /// Check whether the caller is still waiting, and if so keep later calls behind it.
    CheckCaller(FsError),
    End(End),
}

/// The result of an [`Action`].
#[derive(Debug)]
pub(crate) enum Event {
    Deleted {
        result: Result<()>,
        /// Whether a request got no response, and can still be executed.
        in_doubt: bool,
    },
    /// Whether the key has an object.
    Retargeted(Result<bool>),
    RequestExpired,
    Retrying,
    NotRetried(FsError),
    CallerChecked {
        cause: FsError,
        is_waiting: bool,
    },
}

/// The state of one execution of a delete.
#[derive(Debug)]
pub(crate) struct DeleteSteps<'a> {
    object: ObjectDelete<'a>,
    origin: EffectOrigin,
    /// Whether the effect may be released, to be completed after a request has expired.
    may_defer: bool,
    in_doubt: bool,
    is_first_request: bool,
    expiries: usize,
    /// The error of the last delete, or `None` if it succeeded.
    last_error: Option<FsError>,
}

impl<'a> DeleteSteps<'a> {
    /// Returns the state in which the first delete is in flight.
    pub(crate) fn start(object: ObjectDelete<'a>, origin: EffectOrigin, may_defer: bool) -> Self {
        Self {
            object,
            origin,
            may_defer,
            in_doubt: false,
            is_first_request: true,
            expiries: 0,
            last_error: None,
        }
    }

    /// Returns the action that follows `event`.
    pub(crate) fn step(&mut self, event: Event) -> Action {
        match event {
            Event::Deleted { result, in_doubt } => {
                self.in_doubt |= in_doubt;
                let is_first_request = std::mem::take(&mut self.is_first_request);
                if let Err(error) = &result {
                    let is_conflict = error.kind() == ErrorKind::Conflict;
                    if is_conflict && self.object.is_unchecked {
                        return self.after_unchecked_conflict(error.clone(), is_first_request);
                    }
                    // An ordinary request is retried, and renews expired credentials.
                    if !is_conflict && is_first_request && self.object.is_optimistic {
                        return Action::Delete;
                    }
                }
                // A conflict is a success, because any other version must be left alone.
                self.last_error = result.err().filter(|it| it.kind() != ErrorKind::Conflict);
                match self.last_error.clone() {
                    Some(error) => Action::Backoff(error),
                    None if !self.in_doubt => Action::End(End::Finish(None)),
                    None if self.may_defer => Action::End(End::Defer),
                    None => Action::AwaitExpiry,
                }
            }
            Event::Retargeted(Ok(true)) => {
                self.object.is_unchecked = false;
                Action::Delete
            }
            Event::Retargeted(Ok(false)) => Action::End(End::Finish(None)),
            Event::Retargeted(Err(error)) => Action::CheckCaller(error),
            Event::Retrying => Action::Delete,
            Event::NotRetried(_) if self.in_doubt => Action::AwaitExpiry,
            Event::NotRetried(error) if error.advice() == RetryAdvice::Never => self.reject(error),
            Event::NotRetried(error) => Action::End(End::Fail(error)),
            Event::RequestExpired => {
                self.in_doubt = false;
                self.expiries += 1;
                match &self.last_error {
                    None => Action::End(End::Finish(None)),
                    Some(_) if self.expiries < MAX_ATTEMPTS => Action::Delete,
                    Some(error) => Action::End(End::Fail(exhausted_error(error.message()))),
                }
            }
            Event::CallerChecked { cause, is_waiting } if is_waiting => self.undo(cause),
            Event::CallerChecked { cause, .. } if cause.kind() == ErrorKind::Conflict => {
                Action::End(End::Finish(None))
            }
            Event::CallerChecked { cause, .. } => self.stay_pending(&cause),
        }
    }

    fn after_unchecked_conflict(&mut self, error: FsError, is_first_request: bool) -> Action {
        if self.in_doubt {
            self.last_error = Some(error);
            return Action::AwaitExpiry;
        }
        if is_first_request {
            return Action::Retarget;
        }
        // The object may be much newer than the call, so the caller must not delete it by itself.
        Action::CheckCaller(FsError::busy(
            "another program has replaced the object in the store, possibly while its delete was \
             being retried; the new version was kept, so delete it again if it is not needed",
        ))
    }

    fn reject(&self, cause: FsError) -> Action {
        match self.origin {
            EffectOrigin::Caller => Action::CheckCaller(cause),
            EffectOrigin::Operator => self.undo(cause),
            _ => self.stay_pending(&cause),
        }
    }

    fn undo(&self, cause: FsError) -> Action {
        let error = match self.object.copied_to {
            None => cause.clone(),
            Some(new_path) => {
                let message = format!(
                    "{}; the object was copied to {new_path} and now has both names, so keep the \
                     destination",
                    cause.message()
                );
                FsError::new(cause.kind(), message)
            }
        };
        Action::End(End::Undo(Undo {
            mode: self.origin.restore_mode(),
            cause,
            restored: self.object.path.clone(),
            uncertain: self.object.path.clone(),
            error: (self.origin == EffectOrigin::Caller).then_some(error),
        }))
    }

    fn stay_pending(&self, cause: &FsError) -> Action {
        let path = self.object.path.as_ref();
        let name = path.map_or(self.object.key.as_str(), FsPath::as_str);
        let message = format!(
            "{}; an earlier rename or delete stays pending until a retry succeeds, or `arustio fs \
             pending --undo PATH` restores {name}",
            cause.message()
        );
        Action::End(End::Fail(rejected_error(message)))
    }
}

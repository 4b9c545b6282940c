//! Decides the steps that write a directory marker.

use arustio_client_core::error::{FsError, Result};
use arustio_types::{Classify as _, ErrorKind, ObjectVersion, RetryAdvice};
use arustio_ufs::ObjectEntry;

use super::end::{End, MAX_ATTEMPTS, exhausted_error};
use crate::effects::origin::EffectOrigin;

/// What the executor does next.
#[derive(Debug)]
pub(crate) enum Action {
    /// Write the marker unless its key has an object, with retries during an outage.
    Put,
    /// Request the object at the marker's key, with retries during an outage.
    Check,
    /// Check whether the store accepts a request for another key, after it failed with this error.
    CheckStore(FsError),
    /// Wait until the store can no longer execute an earlier write.
    AwaitExpiry,
    End(End),
}

/// The result of an [`Action`].
#[derive(Debug)]
pub(crate) enum Event {
    Written {
        result: Result<ObjectVersion>,
        /// Whether a request got no response, and can still be executed.
        in_doubt: bool,
    },
    Checked(Result<Option<ObjectEntry>>),
    StoreChecked {
        cause: FsError,
        accepts_other_keys: bool,
    },
    RequestExpired,
}

/// The state of one execution of a marker effect.
#[derive(Debug)]
pub(crate) struct MarkerSteps {
    origin: EffectOrigin,
    /// Whether the effect may be released, to be completed after a request has expired.
    may_defer: bool,
    /// Whether the write has attributes that a later executor would omit.
    pub(crate) has_attributes: bool,
    attempts: usize,
    last_error: Option<FsError>,
}

impl MarkerSteps {
    /// Returns the initial state and the first action.
    pub(crate) fn start(origin: EffectOrigin, may_defer: bool) -> (Self, Action) {
        let steps = Self {
            origin,
            may_defer,
            has_attributes: false,
            attempts: 0,
            last_error: None,
        };
        (steps, Action::Put)
    }

    /// Returns the action that follows `event`.
    pub(crate) fn step(&mut self, event: Event) -> Action {
        match event {
            Event::Written { result, in_doubt } => self.after_write(result, in_doubt),
            Event::RequestExpired => Action::Check,
            // Any empty object serves as the marker, regardless of its writer.
            Event::Checked(Ok(Some(found))) => {
                Action::End(End::Finish((found.size == 0).then_some(found.version)))
            }
            Event::Checked(Ok(None)) if self.attempts < MAX_ATTEMPTS => Action::Put,
            Event::Checked(Ok(None)) => {
                let last_error = self.last_error.as_ref();
                let cause = last_error.map_or("the marker is not at its key", FsError::message);
                Action::End(End::Fail(exhausted_error(cause)))
            }
            // No retry would succeed. The next sync removes the directory from the namespace.
            Event::StoreChecked {
                cause,
                accepts_other_keys: true,
            } => Action::End(End::Cancel(cause)),
            Event::StoreChecked { cause, .. } | Event::Checked(Err(cause)) => {
                Action::End(End::Fail(cause))
            }
        }
    }

    fn after_write(&mut self, result: Result<ObjectVersion>, in_doubt: bool) -> Action {
        self.attempts += 1;
        self.last_error = result.as_ref().err().cloned();
        let has_object = self.last_error.as_ref().is_none_or(|error| {
            matches!(error.kind(), ErrorKind::AlreadyExists | ErrorKind::Conflict)
        });
        match result {
            _ if in_doubt && has_object && self.may_defer => Action::End(End::Defer),
            _ if in_doubt => Action::AwaitExpiry,
            Ok(version) => Action::End(End::Finish(Some(version))),
            Err(_) if has_object => Action::Check,
            Err(error) if error.kind() == ErrorKind::InvalidArgument => Action::CheckStore(error),
            Err(error) if error.advice() != RetryAdvice::Never => Action::End(End::Fail(error)),
            // The directory then exists only while it has entries.
            Err(error) if self.origin == EffectOrigin::Operator || self.has_attributes => {
                Action::End(End::Cancel(error))
            }
            Err(error) => {
                let message = format!(
                    "{}; the directory marker stays pending until a retry succeeds, or `arustio fs \
                     pending --undo PATH` cancels it",
                    error.message()
                );
                Action::End(End::Fail(FsError::new(error.kind(), message)))
            }
        }
    }
}

//! The ways in which the execution of an effect ends.

use arustio_client_core::error::FsError;
use arustio_types::meta::effect::RestoreMode;
use arustio_types::{ErrorKind, FsPath, ObjectVersion};

/// The number of requests with an inconclusive result after which an effect stays pending for a later
/// retry.
pub(crate) const MAX_ATTEMPTS: usize = 8;

/// What an executor records in the namespace after its last store request.
#[derive(Debug, Clone)]
pub(crate) enum End {
    /// Mark the effect as complete. A marker effect passes the version of its object.
    Finish(Option<ObjectVersion>),
    /// Record the copy with this version as the file's object, and then delete the old object.
    RecordCopy(ObjectVersion),
    /// Give up a directory marker because of the error. An operator is notified of it, and any other
    /// caller receives it.
    Cancel(FsError),
    /// Restore the entry at its old path.
    Undo(Undo),
    /// Remove the renamed entry, because its object is gone.
    Drop(Lost),
    /// Leave the effect to a background task. The store has applied it, but could still execute an
    /// earlier request that got no response.
    Defer,
    /// Leave the effect pending with this error.
    Fail(FsError),
}

/// The undo of a rename or delete.
#[derive(Debug, Clone)]
pub(crate) struct Undo {
    pub(crate) mode: RestoreMode,
    /// Why the store did not apply the effect.
    pub(crate) cause: FsError,
    /// The path that returns, or `None` if the key is not a valid path.
    pub(crate) restored: Option<FsPath>,
    /// The path whose object another application may have changed, and that has to be synced.
    pub(crate) uncertain: Option<FsPath>,
    /// The error for a waiting caller, or `None` if an operator has requested the undo.
    pub(crate) error: Option<FsError>,
}

/// A rename whose source was replaced or deleted before it was copied.
#[derive(Debug, Clone)]
pub(crate) struct Lost {
    /// The permissions with which a file returns that the rename would have replaced.
    pub(crate) mode: RestoreMode,
    /// The new path and the error of a file. A marker has no data, and its loss is not an error.
    pub(crate) file: Option<(FsPath, FsError)>,
}

/// Returns the error of an effect that the store rejects and that stays pending. Its kind keeps callers
/// from retrying automatically, because a retry would replace the file that an operator restores.
pub(crate) fn rejected_error(message: String) -> FsError {
    FsError::new(ErrorKind::PermissionDenied, message)
}

/// Returns the error of an effect that has used all its attempts, the last of which had the result
/// `cause`.
pub(super) fn exhausted_error(cause: &str) -> FsError {
    let message = format!(
        "{cause}; after {MAX_ATTEMPTS} attempts, the operation stays pending and will be retried \
         (see `arustio fs pending`)"
    );
    FsError::new(ErrorKind::Unavailable, message)
}

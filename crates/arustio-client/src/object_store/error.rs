//! Converts this crate's errors to those of `object_store`.

use arustio_client_core::error::FsError;
use arustio_types::ErrorKind;
use object_store::Error;
use object_store::path::Path;

/// Returns whether `error` from a lookup means that there is no object at the path.
pub(super) fn is_absent(error: &FsError) -> bool {
    matches!(
        error.kind(),
        ErrorKind::NotFound | ErrorKind::NotADirectory | ErrorKind::IsADirectory
    )
}

/// Converts an error from reading or listing `key`. A directory, or a path below a file, is a
/// missing object.
pub(super) fn read_error(key: &Path, error: FsError) -> Error {
    if is_absent(&error) {
        return Error::NotFound {
            path: key.to_string(),
            source: error.into(),
        };
    }
    write_error(key, error)
}

/// Converts an error from changing `key`.
pub(super) fn write_error(key: &Path, error: FsError) -> Error {
    let kind = error.kind();
    let path = key.to_string();
    let source = error.into();
    match kind {
        ErrorKind::NotFound => Error::NotFound { path, source },
        ErrorKind::AlreadyExists => Error::AlreadyExists { path, source },
        ErrorKind::PermissionDenied | ErrorKind::ReadOnly => {
            Error::PermissionDenied { path, source }
        }
        ErrorKind::Unauthenticated => Error::Unauthenticated { path, source },
        // The first three mean that the key would be both an object and a prefix.
        ErrorKind::NotADirectory
        | ErrorKind::IsADirectory
        | ErrorKind::NotEmpty
        | ErrorKind::Unsupported => Error::NotSupported { source },
        // Callers can downcast the source to distinguish the other kinds.
        _ => generic_error(source),
    }
}

pub(super) fn generic_error(source: impl Into<Box<dyn std::error::Error + Send + Sync>>) -> Error {
    Error::Generic {
        store: "Arustio",
        source: source.into(),
    }
}

//! Checks a mount's permissions before anything is written.
//!
//! The requests target a key or an upload that does not exist. Stores check permissions first, so
//! the response reveals whether the request is allowed, and nothing is left in the store.

use std::sync::Arc;
use std::time::Duration;

use arustio_types::{Classify, ErrorKind, UfsKey, WriteId};
use futures::StreamExt as _;

use crate::error::{Result, UfsError};
use crate::ufs::{UfsDeleteOptions, UfsListOptions, UnderFileSystem};
use crate::upload::{AbortOptions, UfsUploadOptions, UploadId};

/// An upload ID that no store ever issues.
const NONEXISTENT_UPLOAD_ID: &str = "arustio-probe-of-an-upload-that-is-not";

/// User-facing warnings about missing permissions that a mount can work without.
#[derive(Debug, Default)]
pub(super) struct PermissionWarnings {
    /// The warning to show if the credentials cannot delete objects.
    pub(super) delete: Option<String>,
}

/// Checks that the store is reachable and can be listed, which every mount requires. Returns whether
/// it may have objects. Fails with [`UfsError::MissingPermissions`] if a named permission is missing,
/// and otherwise with the listing's error.
pub async fn check_list_permission(ufs: &dyn UnderFileSystem) -> Result<bool> {
    let mut pages = ufs.list(UfsListOptions {
        limit: Some(1),
        ..UfsListOptions::default()
    });
    let error = match pages.next().await.transpose() {
        Ok(page) => return Ok(page.is_some_and(|it| it.key_count() > 0 || it.next.is_some())),
        Err(error) => error,
    };
    match denial_details(&error).0 {
        "" => Err(error),
        _ => Err(missing_permissions(
            ufs,
            &[error],
            "check that the credentials are valid and have that permission, or mount a prefix that \
             they can list",
        )),
    }
}

/// Checks the permissions of a writable mount, using `key`, which must not exist. Returns warnings
/// for missing optional permissions, and fails if a required one is missing.
pub(super) async fn check_write_permissions(
    ufs: &dyn UnderFileSystem,
    key: &UfsKey,
    write_id: WriteId,
    deadline: Duration,
) -> Result<PermissionWarnings> {
    let delete_options = UfsDeleteOptions::new(None, deadline);
    let delete = permission_error(ufs.delete(key, delete_options).await);
    if let Some(error) = permission_error(ufs.head(key).await) {
        let advice = "grant the permission, which every read requires";
        return Err(missing_permissions(ufs, &[error], advice));
    }
    let options = AbortOptions { deadline };
    let nonexistent_upload = UploadId::new(NONEXISTENT_UPLOAD_ID);
    let missing = match permission_error(ufs.abort_upload(key, &nonexistent_upload, options).await)
    {
        Some(abort) => Some(abort),
        // Aborting is allowed, so the write permission can be tested by starting an upload and
        // aborting it.
        None => {
            let options = UfsUploadOptions::new(write_id, deadline);
            match ufs.begin_upload(key, options).await {
                Ok(upload) => permission_error(upload.abort(AbortOptions { deadline }).await),
                started => permission_error(started),
            }
        }
    };
    if let Some(missing) = missing {
        let all: Vec<UfsError> = [missing].into_iter().chain(delete).collect();
        return Err(missing_write_permissions(ufs, &all));
    }
    let warning = |error: &UfsError, consequence: &str| {
        format!(
            "the credentials lack {}: {consequence}",
            permission_name(error)
        )
    };
    Ok(PermissionWarnings {
        delete: delete.as_ref().map(|error| {
            warning(
                error,
                "the store was not probed, and deletes and renames will fail",
            )
        }),
    })
}

/// Returns the error in `result` if it is a permission error, and `None` otherwise. Other failures
/// are ignored, because this check is only about permissions.
pub(super) fn permission_error<T>(result: Result<T>) -> Option<UfsError> {
    let error = result.err()?;
    (error.kind() == ErrorKind::PermissionDenied).then_some(error)
}

/// Builds the error for a writable mount from the permission errors in `errors`.
pub(super) fn missing_write_permissions(
    ufs: &dyn UnderFileSystem,
    errors: &[UfsError],
) -> UfsError {
    let advice = "grant the missing permissions, or mount it read-only (library: `readonly`, \
                  CLI: --read-only)";
    missing_permissions(ufs, errors, advice)
}

fn missing_permissions(
    ufs: &dyn UnderFileSystem,
    errors: &[UfsError],
    advice: &'static str,
) -> UfsError {
    let mut permissions: Vec<_> = errors.iter().map(permission_name).collect();
    permissions.dedup();
    let details = errors.iter().map(|error| denial_details(error).1);
    UfsError::MissingPermissions {
        ufs: Arc::clone(&ufs.describe().root),
        rights: permissions.join(" and "),
        detail: details
            .max_by_key(|detail| detail.len())
            .unwrap_or_default()
            .to_owned(),
        instead: advice,
    }
}

/// Returns the name of the missing permission and the store's message. Both are empty if `error` is
/// not a permission error.
fn denial_details(error: &UfsError) -> (&'static str, &str) {
    match error {
        UfsError::PermissionDenied {
            right: permission,
            detail,
            ..
        } => (*permission, detail),
        UfsError::Exhausted { last, .. } => denial_details(last),
        _ => ("", ""),
    }
}

fn permission_name(error: &UfsError) -> &'static str {
    match denial_details(error).0 {
        "" => "write permission",
        permission => permission,
    }
}

#[cfg(test)]
mod tests {
    use arustio_types::SystemClock;

    use super::*;
    use crate::error::KeyLocation;
    use crate::memory::{MemoryStore, MemoryUfs};

    #[test]
    fn a_permission_that_two_requests_need_is_named_once() {
        let ufs = MemoryUfs::new("m", MemoryStore::new(1, Arc::new(SystemClock)));
        let denied = || UfsError::PermissionDenied {
            at: KeyLocation::new(&ufs.describe().root, &UfsKey::new("k")),
            right: "blobs/delete",
            detail: String::new(),
        };
        let message = missing_write_permissions(&ufs, &[denied(), denied()]).to_string();
        assert_eq!(message.matches("blobs/delete").count(), 1, "{message}");
    }
}

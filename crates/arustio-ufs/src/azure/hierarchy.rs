//! Accounts with a hierarchical namespace (Data Lake Storage Gen2), through the Blob API.
//!
//! Their directories are real: a write creates the parents of its blob, and a directory stays until
//! it is deleted. Each is presented as the directory marker `NAME/`, as in a `file://` store.

use std::sync::Arc;
use std::time::Duration;

use arustio_types::azure_keys::UPLOADS_DIRECTORY;
use arustio_types::{ObjectVersion, UfsKey};

use super::client::{BlobRequest, Container};
use super::list::reports_resource_types;
use super::metadata::{Attributes, DIRECTORY_HEADER, directory_version};
use crate::deadline::DeadlineTimer;
use crate::error::{Result, UfsError};
use crate::http::messages::READ_DEADLINE;
use crate::ufs::{Payload, WriteMode, Written};

/// The number of attempts to delete a directory whose ETag changes. After that, another writer is
/// assumed to use it.
const MAX_DELETE_ATTEMPTS: usize = 4;

/// Returns whether the account has a hierarchical namespace, or `None` if that cannot be determined.
pub(super) async fn detect(container: &Arc<Container>) -> Result<Option<bool>> {
    // Rejections are tolerated below, but a mount without credentials must fail promptly.
    if !container.anonymous {
        let credential = container.credentials.current().await;
        credential.map_err(|fault| container.error(&UfsKey::new(""), fault))?;
    }
    let mut request = BlobRequest::default();
    request.query = vec![("restype", "account".into()), ("comp", "properties".into())];
    match container.send(request, READ_DEADLINE).await {
        Ok(response) => {
            if let Some(flag) = response.headers().get("x-ms-is-hns-enabled") {
                return Ok(Some(flag.as_bytes().eq_ignore_ascii_case(b"true")));
            }
        }
        Err(error) if error.is_transient() => return Err(error),
        // The Storage Blob Data roles do not allow Get Account Information.
        Err(_) => {}
    }
    match reports_resource_types(container).await {
        Err(error) if !error.is_transient() => Ok(None),
        detected => detected,
    }
}

impl Container {
    /// Returns whether `key` is the marker of a real directory.
    pub(super) fn is_real_directory(&self, key: &UfsKey) -> bool {
        self.is_hierarchical && key.as_str().ends_with('/')
    }

    /// Creates the directory of the marker `key`, if `mode` holds. Never replaces a file, or the
    /// metadata and access control list of an existing directory.
    pub(super) async fn create_directory(
        &self,
        key: &UfsKey,
        attributes: &Attributes,
        mode: &WriteMode,
        deadline: Duration,
    ) -> Result<Written> {
        let at = self.location(key);
        let timer = DeadlineTimer::new(deadline);
        let written = Written::acknowledged(directory_version());
        if self.directory_blob(key).await?.is_none() {
            if matches!(mode, WriteMode::ReplaceIf(_)) {
                return Err(UfsError::Conflict { at });
            }
            let name = UfsKey::new(key.as_str().trim_end_matches('/'));
            let mut request = BlobRequest::put(&name, Payload::default())
                .whole_blob()
                .header(DIRECTORY_HEADER, "true".to_owned())
                .header("if-none-match", "*".to_owned());
            request.headers.extend(attributes.to_http());
            let error = match self.send(request, timer.remaining()).await {
                Ok(_) => return Ok(written),
                Err(error) if error.is_transient() || error.in_doubt() => return Err(error),
                Err(error) => error,
            };
            // A concurrent write may have created it. The error code for that is not documented.
            if self.directory_blob(key).await?.is_none() {
                return Err(match error {
                    UfsError::AlreadyExists { .. } | UfsError::NotFound { .. } => {
                        self.file_in_path(key)
                    }
                    error => error,
                });
            }
        }
        mode.check(at, Some(&written.version))?;
        Ok(written)
    }

    /// Deletes the directory of the marker `key` if it exists and is empty.
    pub(super) async fn delete_directory(
        &self,
        key: &UfsKey,
        required: Option<&ObjectVersion>,
        deadline: Duration,
    ) -> Result<()> {
        let timer = DeadlineTimer::new(deadline);
        let mut rejected = None;
        let name = UfsKey::new(key.as_str().trim_end_matches('/'));
        for _ in 0..MAX_DELETE_ATTEMPTS {
            let etag = self.head_directory(key).await?.map(|found| found.version);
            // If the ETag has not changed, the reason was that the directory is not empty.
            if etag.is_none() || etag == rejected {
                break;
            }
            if required.is_some_and(|version| *version != directory_version()) {
                let at = self.location(key);
                return Err(UfsError::Conflict { at });
            }
            // The precondition protects a file that has replaced the directory since.
            match self
                .delete_blob(&name, etag.as_ref(), timer.remaining())
                .await
            {
                Err(UfsError::Conflict { .. }) => {
                    let has_changed = self.delete_uploads_directory(key, timer.remaining());
                    rejected = if has_changed.await? { None } else { etag };
                }
                deleted => return deleted,
            }
        }
        Ok(())
    }

    /// Deletes the hidden directory that a former mount of `dir` has left, if it is empty. Returns
    /// whether it was deleted.
    async fn delete_uploads_directory(&self, dir: &UfsKey, deadline: Duration) -> Result<bool> {
        let name = UfsKey::new(&format!("{dir}{UPLOADS_DIRECTORY}"));
        let Some(found) = self
            .head_directory(&UfsKey::new(&format!("{name}/")))
            .await?
        else {
            return Ok(false);
        };
        match self
            .delete_blob(&name, Some(&found.version), deadline)
            .await
        {
            Err(UfsError::Conflict { .. }) => Ok(false),
            deleted => deleted.map(|()| true),
        }
    }

    /// Returns the error for a write to `key` that a file at one of its directories obstructs.
    pub(super) fn file_in_path(&self, key: &UfsKey) -> UfsError {
        UfsError::InvalidArgument {
            at: self.location(key),
            what: "a file has the name of a directory in this path; delete it, or choose another \
                   path"
                .to_owned(),
        }
    }
}

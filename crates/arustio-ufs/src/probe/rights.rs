//! Which rights a mount has, asked for before anything is written.
//!
//! Each request finds nothing to act on: a key that nobody has, an upload that nobody began. A
//! store looks at rights first, so that the answer tells them and nothing is there afterwards.

use std::sync::Arc;
use std::time::Duration;

use arustio_types::{Classify, ErrorKind, UfsKey, WriteId};
use futures::StreamExt as _;

use crate::error::{Result, UfsError};
use crate::ufs::{UfsDeleteOptions, UfsListOptions, UnderFileSystem};
use crate::upload::{AbortOptions, UploadId, UploadOptions};

/// No store gives such an id.
const NO_UPLOAD: &str = "arustio-probe-of-an-upload-that-is-not";

/// What is missing and can be done without, in words.
#[derive(Debug, Default)]
pub(super) struct Lacks {
    /// Nothing that is written could be removed.
    pub(super) delete: Option<String>,
    /// Uploads of others are not seen.
    pub(super) uploads: Option<String>,
}

/// Tries to list: who may not even do that has no use for a mount.
pub async fn reach(ufs: &dyn UnderFileSystem) -> Result<()> {
    let mut pages = ufs.list(UfsListOptions {
        limit: Some(1),
        ..UfsListOptions::default()
    });
    let Some(Err(error)) = pages.next().await else {
        return Ok(());
    };
    match named(&error).0 {
        "" => Err(error),
        _ => Err(refusal(
            ufs,
            &[error],
            "grant that, or mount what they may list, as in s3://BUCKET/PREFIX",
        )),
    }
}

/// What a writable mount lacks; an error where it cannot do without. `key` is nobody's.
pub(super) async fn ask(
    ufs: &dyn UnderFileSystem,
    key: &UfsKey,
    write_id: WriteId,
    deadline: Duration,
) -> Result<Lacks> {
    let nothing = UfsDeleteOptions::new(None, deadline);
    let delete = denied(ufs.delete(key, nothing).await);
    if let Some(error) = denied(ufs.head(key).await) {
        let instead = "grant that: nothing can be read without";
        return Err(refusal(ufs, &[error], instead));
    }
    let options = AbortOptions { deadline };
    let nobodys = UploadId::new(NO_UPLOAD);
    let missing = match denied(ufs.abort_upload(key, &nobodys, options).await) {
        Some(abort) => Some(abort),
        // Who may end an upload may begin one to see whether he may write.
        None => {
            let options = UploadOptions::new(write_id, deadline);
            match ufs.begin_upload(key, options).await {
                Ok(upload) => denied(upload.abort(AbortOptions { deadline }).await),
                begun => denied(begun),
            }
        }
    };
    if let Some(missing) = missing {
        let all: Vec<UfsError> = [missing].into_iter().chain(delete).collect();
        return Err(refusal_to_write(ufs, &all));
    }
    let uploads = ufs.list_uploads(key).next().await;
    let uploads = uploads.and_then(denied);
    let say = |error: &UfsError, so: &str| format!("the credentials lack {}: {so}", right(error));
    Ok(Lacks {
        delete: delete.as_ref().map(|error| {
            say(
                error,
                "nothing was written to measure the store, and what is removed or moved stays in it",
            )
        }),
        uploads: uploads.as_ref().map(|error| {
            say(
                error,
                "a name whose writer died stays taken, since his uploads cannot be found",
            )
        }),
    })
}

/// A refusal for want of rights. What else may go wrong is for those to say who need an answer.
fn denied<T>(result: Result<T>) -> Option<UfsError> {
    let error = result.err()?;
    (error.kind() == ErrorKind::PermissionDenied).then_some(error)
}

/// The error of a writable mount that lacks these rights.
pub(super) fn refusal_to_write(ufs: &dyn UnderFileSystem, lacking: &[UfsError]) -> UfsError {
    let instead = "grant that, or mount with --readonly";
    refusal(ufs, lacking, instead)
}

fn refusal(ufs: &dyn UnderFileSystem, lacking: &[UfsError], instead: &'static str) -> UfsError {
    let rights: Vec<_> = lacking.iter().map(right).collect();
    let details = lacking.iter().map(|error| named(error).1);
    UfsError::LacksRights {
        ufs: Arc::clone(&ufs.describe().root),
        rights: rights.join(" and "),
        detail: details
            .max_by_key(|detail| detail.len())
            .unwrap_or_default()
            .to_owned(),
        instead,
    }
}

/// The right that was missing, as the store calls it, and the store's words.
fn named(error: &UfsError) -> (&'static str, &str) {
    match error {
        UfsError::PermissionDenied { right, detail, .. } => (*right, detail),
        UfsError::Exhausted { last, .. } => named(last),
        _ => ("", ""),
    }
}

fn right(error: &UfsError) -> &'static str {
    match named(error).0 {
        "" => "the right to write",
        right => right,
    }
}

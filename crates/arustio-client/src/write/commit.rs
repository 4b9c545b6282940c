//! Interprets the result of a write's final store request, and then publishes the file or clears
//! the intent.
//!
//! The object is recognized by its write id, never by comparing its contents. A rejection can be
//! caused by this write's own earlier attempt, and a request without a response may still be
//! executed. So a `HEAD` request determines the outcome, and if a request is in doubt, a missing
//! object is conclusive only after that request has expired.
//!
//! Only `Unknown` leaves the outcome open. Every other error means that the write did not and will
//! not commit.

use std::sync::Arc;
use std::time::Duration;

use arustio_client_core::error::{FsError, Result};
use arustio_client_core::fs::Freshness;
use arustio_client_core::runtime::cancellation;
use arustio_meta_client::unexpected;
use arustio_types::ErrorKind;
use arustio_types::meta::command::{AttributeChange, CommitWrite};
use arustio_types::meta::{Command, FileStatus, Outcome};
use arustio_ufs::{Support, Written};

use super::PendingWrite;
use crate::effects::{
    LARGE_REQUEST_DEADLINE, SMALL_REQUEST_DEADLINE, SentRequest, has_attempt_in_doubt,
};

/// If a store request got no response, the commit reports how much longer the store might execute
/// that request. This is the minimum reported time. It is not zero, so that the metadata record of
/// the write (its intent) is kept after the commit.
const MIN_IN_DOUBT_DURATION: Duration = Duration::from_millis(1);

/// The lowest upload rate, in bytes per second, that the deadline of a PUT allows for.
const MIN_UPLOAD_RATE: u64 = 256 << 10;

/// The largest PUT, in bytes, that is sent again after a timeout. It fits into a socket's buffer, so
/// it would show no progress as a part either.
const MAX_RESENT_PUT_BYTES: u64 = 128 << 10;

/// What the store has at a write's key, when it is checked to determine the write's outcome.
#[derive(Debug)]
enum StoredObject {
    /// The object carries this write's random id in its metadata, so this write stored it.
    Ours(Written),
    /// The key is in the state that the write's precondition requires.
    Expected,
    /// Another writer has changed the key.
    Foreign,
}

/// The final outcome of a write in the store.
#[derive(Debug)]
pub(crate) enum CommitOutcome {
    /// The object was stored with this version and these headers.
    Stored(Written),
    /// The object was not stored and never will be.
    NotStored(FsError),
}

impl PendingWrite {
    /// Sends the request that creates the object, retrying during an outage, and returns whether
    /// the object was stored. `send` receives the deadline of one call. `payload_bytes` is `None`
    /// when the request completes a multipart upload. If this function returns an error, the object
    /// may or may not have been stored.
    ///
    /// It is safe to resend a request that got no response, because every attempt has the same
    /// precondition and the same write id. A PUT that [needs an upload](Self::needs_upload) is not
    /// resent.
    pub(crate) async fn store_object<F>(
        &self,
        payload_bytes: Option<u64>,
        send: impl Fn(Duration) -> F,
    ) -> Result<CommitOutcome>
    where
        F: Future<Output = arustio_ufs::Result<Written>>,
    {
        let mut retry = self.write_path.waits.store_retry();
        // A short deadline detects a lost response sooner, which only helps if there is a retry.
        let max_deadline = match payload_bytes.filter(|_| retry.is_enabled()) {
            Some(bytes) => SMALL_REQUEST_DEADLINE + Duration::from_secs(bytes / MIN_UPLOAD_RATE),
            None => LARGE_REQUEST_DEADLINE,
        };
        let mut in_doubt = None;
        loop {
            let sessions = &self.write_path.sessions;
            let deadline =
                sessions.deadline(self.session, max_deadline.min(LARGE_REQUEST_DEADLINE));
            let sent = match deadline.await {
                Ok(deadline) => SentRequest::now(deadline),
                Err(error) if in_doubt.is_none() => return Ok(CommitOutcome::NotStored(error)),
                Err(error) => return Err(error),
            };
            let result = send(sent.deadline).await;
            if has_attempt_in_doubt(&result) {
                self.intent.set_in_doubt(*in_doubt.insert(sent.closed()));
            }
            let error = match result {
                Ok(written) => return Ok(CommitOutcome::Stored(written)),
                Err(error) => self.ufs_failed(error),
            };
            let needs_upload = payload_bytes.is_some_and(|bytes| self.needs_upload(bytes, &error));
            if needs_upload || !retry.backoff(&error).await {
                return self.resolve_failure(error, in_doubt).await;
            }
        }
    }

    /// Returns whether a PUT of `bytes` that failed with `error` should be repeated as a multipart
    /// upload, whose parts time out only without progress.
    pub(super) fn needs_upload(&self, bytes: u64, error: &FsError) -> bool {
        let capabilities = self.mounted.ufs.capabilities();
        let put_if = match *self.expected.lock() {
            Some(_) => capabilities.replace_if,
            None => capabilities.create_only,
        };
        // A slow link must not weaken the precondition.
        let is_as_safe = capabilities.complete_if == Support::Atomic || put_if != Support::Atomic;
        error.kind() == ErrorKind::Timeout
            && error.is_retryable_store_error()
            && bytes > MAX_RESENT_PUT_BYTES
            && is_as_safe
            && self.write_path.waits.store_retry().is_enabled()
            && cancellation::check_not_canceled().is_ok()
    }

    /// Determines whether a write stored its object after its last attempt failed with `error`.
    /// `in_doubt` is the last request that got no response, if any.
    pub(super) async fn resolve_failure(
        &self,
        error: FsError,
        in_doubt: Option<SentRequest>,
    ) -> Result<CommitOutcome> {
        let rejected = is_failed_precondition(&error);
        if !rejected && in_doubt.is_none() {
            // An earlier attempt may have completed the upload although it got an error response.
            if error.is_upload_gone()
                && let StoredObject::Ours(written) = self.stored_object().await?
            {
                return Ok(CommitOutcome::Stored(written));
            }
            return Ok(CommitOutcome::NotStored(error));
        }
        let mut found = self.stored_object().await?;
        if let (StoredObject::Expected, Some(sent)) = (&found, in_doubt) {
            self.wait_until_expired(sent).await?;
            found = self.stored_object().await?;
        }
        match found {
            StoredObject::Ours(written) => Ok(CommitOutcome::Stored(written)),
            StoredObject::Expected if error.is_overtaken() => Ok(CommitOutcome::NotStored(error)),
            _ if in_doubt.is_none() => Ok(CommitOutcome::NotStored(self.precondition_failed())),
            StoredObject::Expected if !rejected => Ok(CommitOutcome::NotStored(error)),
            // The attempt in doubt may have committed before the other writer replaced it.
            StoredObject::Expected | StoredObject::Foreign => {
                let message = format!(
                    "the write got no response and another writer has changed {} since; the write \
                     may have been stored and then replaced, so check the file before retrying",
                    self.location()
                );
                Err(FsError::on(ErrorKind::Unknown, &self.path, message))
            }
        }
    }

    /// Publishes the stored object in the namespace, and returns the file's status. `in_doubt` is
    /// the last request that got no response. If there is one, the intent is kept and released, so
    /// that any client can clear it after that request has expired.
    pub(crate) async fn publish(
        &self,
        length: u64,
        written: Written,
        in_doubt: Option<SentRequest>,
        change: &AttributeChange,
    ) -> Result<FileStatus> {
        let modified = change.modified.or(self.plan.options.attributes.modified);
        let attributes = AttributeChange {
            modified: None,
            ..change.clone()
        };
        let time_until_expiry = |sent| {
            self.write_path
                .sessions
                .time_until_expiry(sent)
                .max(MIN_IN_DOUBT_DURATION)
        };
        // If the store has no headers, the intent has those of the caller or of the edited file.
        let has_default_headers = self.headers.is_none() && !self.is_edit;
        let mut headers = written
            .headers
            .or_else(|| self.rewrite.as_ref()?.kept_headers())
            .or_else(|| has_default_headers.then(Arc::default));
        if let Some(checksum) = &self.storage.checksum
            && let Some(known) = headers.as_deref().or(self.headers.as_deref())
        {
            let mut known = known.clone();
            known.storage.checksum = Some(checksum.clone());
            headers = Some(Arc::new(known.sanitized()));
        }
        let commit = Command::CommitWrite(CommitWrite {
            intent: self.grant.intent,
            length,
            version: written.version,
            modified: modified.unwrap_or_else(|| self.write_path.clock.now()),
            in_doubt: in_doubt.map(time_until_expiry),
            target: self.plan.target.clone(),
            attributes: attributes.clone(),
            headers: headers.clone(),
        });
        match self
            .write_path
            .sessions
            .propose_in(self.session, commit)
            .await?
        {
            Outcome::Committed(status) => {
                if in_doubt.is_none() {
                    self.intent.set_ended();
                } else {
                    // The process may exit next, and its lease would then block the path.
                    self.intent.release().await;
                }
                let replaced = self.plan.replaced.iter();
                replaced.for_each(|file| self.write_path.cache.mark_obsolete(file));
                let entries = &self.write_path.entry_attributes;
                let mut status = entries.ensure_attributes(status, attributes).await?;
                status.headers = headers;
                Ok(status)
            }
            Outcome::Superseded => Err(self.lease_lost_error()),
            Outcome::Rejected(rejection) => Err(FsError::from_rejection(rejection)),
            other => Err(unexpected("publishing a write", &other)),
        }
    }

    /// Updates the file's entry in the namespace from the store, after the write's precondition has
    /// failed. The intent must be cleared first, because a sync skips any path with a write in
    /// progress.
    pub(super) async fn refresh_name(&self) -> Result<()> {
        let (Some(dir), Some(name)) = (self.path.parent(), self.path.name()) else {
            return Ok(());
        };
        match self.write_path.prover.prove_name(&dir, name).await {
            // Clearing the intent has removed the parent directories that this write created.
            Err(error) if error.kind() == ErrorKind::NotFound => {
                let lookup = &self.write_path.lookup;
                lookup.stat(&self.path, Freshness::Refresh).await.map(drop)
            }
            result => result.map(drop),
        }
    }

    /// Removes the intent, once no request of this write can still change the store.
    pub(crate) async fn clear_intent(&self) -> Result<()> {
        let pending = &self.write_path.pending;
        pending
            .clear_intent(self.grant.intent, self.session)
            .await?;
        self.intent.set_ended();
        Ok(())
    }

    async fn stored_object(&self) -> Result<StoredObject> {
        let found = self.mounted.ufs.head(&self.grant.key).await;
        let expected = self.expected.lock().clone();
        Ok(match found.map_err(|error| self.ufs_failed(error))? {
            Some(object) if object.write_id == Some(self.write_id) => StoredObject::Ours(Written {
                headers: object.headers,
                ..Written::acknowledged(object.version)
            }),
            found if found.as_ref().map(|object| &object.version) == expected.as_ref() => {
                StoredObject::Expected
            }
            _ => StoredObject::Foreign,
        })
    }

    /// Returns the error of a write whose key another writer has changed.
    pub(super) fn precondition_failed(&self) -> FsError {
        let place = self.location();
        if self.expected.lock().is_none() {
            let message = format!("{place} already exists in the store; nothing was written");
            return FsError::on(ErrorKind::AlreadyExists, &self.path, message);
        }
        let message = format!(
            "another writer has replaced {place} since it was opened for writing; nothing was \
             written, so check the file and retry"
        );
        FsError::on(ErrorKind::Conflict, &self.path, message)
    }
}

/// Returns whether the store rejected a request because the key has changed.
pub(super) fn is_failed_precondition(error: &FsError) -> bool {
    matches!(error.kind(), ErrorKind::AlreadyExists | ErrorKind::Conflict)
}

/// Converts the error of a write that certainly did not commit, so that it is not `Unknown`.
pub(super) fn not_committed(error: FsError) -> FsError {
    if error.kind() != ErrorKind::Unknown {
        return error;
    }
    let message = "this client lost contact with the metadata service; nothing was written, so the \
                   write can be retried";
    FsError::new(ErrorKind::Unavailable, message)
}

/// Converts the error of a write that may have committed to `Unknown`.
pub(super) fn maybe_committed(error: FsError) -> FsError {
    if error.kind() == ErrorKind::Unknown {
        return error;
    }
    let message = format!(
        "the write may have been stored; check whether the file exists before writing it again \
         ({})",
        error.message()
    );
    FsError::new(ErrorKind::Unknown, message)
}

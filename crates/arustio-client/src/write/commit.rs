//! What the answer to the last request of a write means, and what follows.
//!
//! The object is recognised by its write id, never by equal bytes (W2). A refusal can be
//! our own earlier try; no answer can be a write that is still to come. So a look decides,
//! and where a request is open a look decides only after that request has expired.

use std::sync::Arc;
use std::time::Duration;

use arustio_types::meta::command::{AttributeChange, CommitWrite};
use arustio_types::meta::{Command, FileStatus, Outcome};
use arustio_types::{Classify, ErrorKind, ObjectVersion};
use arustio_ufs::{UfsError, Written};

use super::PendingWrite;
use crate::effects::Sent;
use crate::error::{FsError, Result};
use crate::metadata::unexpected;

/// An intent that is published and must not end with that waits at least so long.
const SHORTEST: Duration = Duration::from_millis(1);

/// What follows from an answer.
#[derive(Debug)]
pub(crate) enum Next {
    /// The object is there; an earlier try may still be carried out when `open`.
    Publish { version: ObjectVersion, open: bool },
    /// Refused: somebody else's object, or our own earlier try.
    Look { open: bool, error: UfsError },
    /// No answer: it may be there, or come.
    Unclear(UfsError),
    /// Certainly not written.
    GiveUp(UfsError),
}

/// What an answer means, from it alone.
pub(crate) fn next(answer: arustio_ufs::Result<Written>) -> Next {
    let error = match answer {
        Ok(written) => {
            return Next::Publish {
                version: written.version,
                open: written.unanswered,
            };
        }
        Err(error) => error,
    };
    let open = error.unanswered();
    match error.kind() {
        ErrorKind::AlreadyExists | ErrorKind::Conflict => Next::Look { open, error },
        _ if open => Next::Unclear(error),
        _ => Next::GiveUp(error),
    }
}

/// How a write ended at the store.
#[derive(Debug)]
pub(crate) enum CommitOutcome {
    /// It is there.
    There(ObjectVersion),
    /// It is not there and will not be.
    Not(FsError),
}

impl PendingWrite {
    /// Finds out whether the object is there. `open` is the request afterwards, as long as
    /// it, or an earlier try of it, may still be carried out; also with an error.
    pub(crate) async fn landed(
        &self,
        answer: arustio_ufs::Result<Written>,
        sent: Sent,
        open: &mut Option<Sent>,
    ) -> Result<CommitOutcome> {
        let (unanswered, error) = match next(answer) {
            Next::Publish {
                version,
                open: unanswered,
            } => {
                *open = unanswered.then_some(sent);
                return Ok(CommitOutcome::There(version));
            }
            Next::GiveUp(error) => return Ok(CommitOutcome::Not(self.ufs_failed(error))),
            Next::Look {
                open: unanswered,
                error,
            } => (unanswered, error),
            Next::Unclear(error) => (true, error),
        };
        *open = unanswered.then_some(sent);
        if let Some(version) = self.own_object().await? {
            return Ok(CommitOutcome::There(version));
        }
        if unanswered {
            self.wait_until_expired(sent).await?;
            *open = None;
            if let Some(version) = self.own_object().await? {
                return Ok(CommitOutcome::There(version));
            }
        }
        Ok(CommitOutcome::Not(self.lost_condition(error)))
    }

    /// Publishes the file; `open` is the last request that got no answer. With one the
    /// intent stays: what came of it is looked for after it has expired.
    pub(crate) async fn publish(
        &self,
        length: u64,
        version: ObjectVersion,
        open: Option<Sent>,
        change: &AttributeChange,
    ) -> Result<FileStatus> {
        let modified = change.modified.or(self.modified);
        let attributes = AttributeChange {
            modified: None,
            ..change.clone()
        };
        let still_open = |sent| self.write_path.sessions.still_open(sent).max(SHORTEST);
        let commit = Command::CommitWrite(CommitWrite {
            intent: self.grant.intent,
            length,
            version,
            modified: modified.unwrap_or_else(|| self.write_path.clock.now()),
            unanswered: open.map(still_open),
            target: self.target.clone(),
            attributes: attributes.clone(),
        });
        match self
            .write_path
            .sessions
            .propose_in(self.session, commit)
            .await?
        {
            Outcome::Committed(status) => {
                let replaced = self.replaced.iter();
                replaced.for_each(|file| self.write_path.cache.retire(file));
                let namespace = &self.write_path.namespace;
                namespace.described(status, attributes).await
            }
            Outcome::Superseded => Err(self.lost()),
            Outcome::Refused(refusal) => Err(FsError::refused(refusal)),
            other => Err(unexpected("publishing a write", &other)),
        }
    }

    /// Tells the namespace of an object that was there before ours.
    pub(super) async fn learn_what_is_there(&self) {
        let (Some(dir), Some(name)) = (self.path.parent(), self.path.name()) else {
            return;
        };
        if let Err(error) = self.write_path.ufs_sync.prove_name(&dir, name).await {
            // The next look finds it.
            tracing::debug!(path = %self.path, %error, "an object could not be looked at");
        }
    }

    /// Clears the intent of a write that is not there and will not be.
    pub(crate) async fn clear(&self) -> Result<()> {
        let abort = Command::AbortWrite {
            intent: self.grant.intent,
        };
        match self
            .write_path
            .effects
            .retry_until_quiesced(self.session, abort)
            .await?
        {
            Outcome::Refused(refusal) => Err(FsError::refused(refusal)),
            _ => Ok(()),
        }
    }

    /// Ends the intent of a published write once `open` has expired, after a look for the
    /// upload that it may have left.
    pub(crate) fn end_when_silent(self: &Arc<Self>, open: Sent) {
        let write = Arc::clone(self);
        self.write_path.tasks.background(async move {
            tokio::time::sleep_until(write.write_path.sessions.expired_at(open)).await;
            let ended = async {
                write.abort_uploads(&[]).await?;
                write.clear().await
            };
            if let Err(error) = ended.await {
                let path = &write.path;
                tracing::debug!(%path, %error, "a published write is left to recovery");
            }
        });
    }

    /// Leaves the write to recovery. Others wait for our lease; this client may begin at
    /// once, but not before `open` has expired, which nobody else may know of.
    pub(crate) fn leave(self: &Arc<Self>, open: Option<Sent>) {
        let Some(open) = open else { return };
        let write = Arc::clone(self);
        self.write_path.tasks.background(async move {
            tokio::time::sleep_until(write.write_path.sessions.expired_at(open)).await;
            drop(write);
        });
    }

    async fn own_object(&self) -> Result<Option<ObjectVersion>> {
        let found = self.mounted.ufs.head(&self.grant.key).await;
        let found = found.map_err(|error| {
            let cause = self.ufs_failed(error);
            FsError::on(
                ErrorKind::Unknown,
                &self.path,
                format!(
                    "the write got no answer, and looking for it failed: look whether the file is \
                     there before writing it again ({})",
                    cause.message()
                ),
            )
        })?;
        let ours = found.filter(|object| object.write_id == Some(self.write_id));
        Ok(ours.map(|object| object.version))
    }

    fn lost_condition(&self, error: UfsError) -> FsError {
        match error.kind() {
            ErrorKind::AlreadyExists | ErrorKind::Conflict => {}
            _ => return self.ufs_failed(error),
        }
        let place = self.place();
        if self.grant.expected.is_none() {
            let message = format!("the store has {place} already; nothing was written");
            return FsError::on(ErrorKind::AlreadyExists, &self.path, message);
        }
        let message = format!(
            "somebody else replaced {place} since it was opened for writing; nothing was written: \
             look, then write again"
        );
        FsError::on(ErrorKind::Conflict, &self.path, message)
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use arustio_types::UfsKey;
    use arustio_ufs::KeyLocation;
    use std::time::Duration;

    fn at() -> KeyLocation {
        KeyLocation::new(&"mem://x".into(), &UfsKey::new("k"))
    }

    #[test]
    fn w2_a_refusal_is_looked_at_and_no_answer_is_never_taken_for_a_failure() {
        let version = ObjectVersion::new("v");
        let answered = next(Ok(Written::answered(version)));
        assert!(matches!(answered, Next::Publish { open: false, .. }));
        let taken = next(Err(UfsError::AlreadyExists { at: at() }));
        assert!(matches!(taken, Next::Look { open: false, .. }));
        let silent = UfsError::Timeout {
            at: at(),
            after: Duration::from_secs(1),
            unanswered: true,
        };
        assert!(matches!(next(Err(silent)), Next::Unclear(_)));
        let denied = UfsError::PermissionDenied {
            at: at(),
            right: "s3:PutObject",
            detail: String::new(),
        };
        assert!(matches!(next(Err(denied)), Next::GiveUp(_)));
        let late_conflict = UfsError::Exhausted {
            attempts: 2,
            elapsed: Duration::from_secs(1),
            last: Box::new(UfsError::Conflict { at: at() }),
            unanswered: true,
        };
        assert!(matches!(
            next(Err(late_conflict)),
            Next::Look { open: true, .. }
        ));
    }
}

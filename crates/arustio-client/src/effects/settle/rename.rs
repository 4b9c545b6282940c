//! Executes the effects of a rename: copies each object to its new key and records the copy (U4).
//!
//! The old object is returned to the parent module, which deletes it together with others.

use std::time::Duration;

use arustio_types::meta::effect::{Effect, EffectKind};
use arustio_types::meta::{Command, Outcome};
use arustio_types::{
    Classify, ErrorKind, FsPath, ObjectVersion, RetryAdvice, Source, UfsKey, WriteId,
};
use arustio_ufs::{
    ConditionCheck, EntryKind, UfsCopyOptions, UfsError, UfsRenameOptions, WriteMode, Written,
};
use futures::FutureExt as _;
use futures::future::BoxFuture;

use super::{MOST_ROUNDS, Origin, Settler, Step, Stop, directories_are_real};
use crate::effects::{LARGE_REQUEST, Sent};
use crate::error::{FsError, Result};
use crate::metadata::unexpected;

/// The parts of a rename that every step needs.
pub(super) struct Move<'a> {
    /// In replicated time.
    pub(super) recorded: u64,
    pub(super) from: &'a UfsKey,
    pub(super) version: &'a ObjectVersion,
    pub(super) to: &'a UfsKey,
    pub(super) expected: Option<&'a ObjectVersion>,
    pub(super) write_id: WriteId,
    pub(super) old_path: &'a FsPath,
    pub(super) new_path: &'a FsPath,
}

impl Move<'_> {
    /// Whether it is the marker of a directory.
    fn is_marker(&self) -> bool {
        self.from.as_str().ends_with('/')
    }
}

/// The state of a rename's destination.
enum Destination {
    Ours(ObjectVersion),
    AsExpected,
    Foreign,
}

impl Settler {
    /// Returns the old object, which is to go once the new one is recorded.
    pub(super) async fn rename(&self, step: &Move<'_>) -> Step<Option<Source>> {
        let (mut retry, mut resumed) = (self.retry.clone(), self.origin.taken_over);
        loop {
            match self.try_rename(step, resumed).await {
                Err(Stop::Failed(error)) if retry.backoff(&error).await => resumed = true,
                renamed => return renamed,
            }
        }
    }

    /// Copies the object. `resumed` means that an earlier attempt may have left a copy or an upload.
    async fn try_rename(&self, step: &Move<'_>, resumed: bool) -> Step<Option<Source>> {
        // If no earlier attempt can have started, the destination's precondition is sufficient.
        let mut looks = resumed;
        if looks {
            match self.abort_uploads(step).await {
                // Listing uploads is an optional permission, and our own requests have expired.
                Err(error)
                    if error.kind() == ErrorKind::PermissionDenied && !self.origin.taken_over => {}
                aborted => aborted?,
            }
        }
        for _ in 0..MOST_ROUNDS {
            if looks {
                match self.destination(step).await? {
                    Destination::Ours(version) => return self.copied(version).await,
                    Destination::Foreign => {
                        let message = "somebody put another object there";
                        let why = FsError::on(ErrorKind::Conflict, step.new_path, message);
                        return self.undo(step, why).await;
                    }
                    Destination::AsExpected => {}
                }
            }
            looks = true;
            let deadline = self.deadline(LARGE_REQUEST).await?;
            let sent = Sent::now(deadline);
            let (unanswered, error) = match self.copy(step, deadline).await {
                Ok(written) if !written.in_doubt => return self.copied(written.version).await,
                Ok(_) => (true, None),
                Err(error) => (error.in_doubt(), Some(error)),
            };
            if unanswered {
                self.wait_for_lease_expiry(sent, step.to).await?;
                self.abort_uploads(step).await?;
            }
            let Some(error) = error else {
                continue;
            };
            match error.kind() {
                ErrorKind::Stale => return self.source_gone(step).await,
                ErrorKind::AlreadyExists | ErrorKind::Conflict => {}
                _ if unanswered => {}
                _ if error.advice() == RetryAdvice::Later => {
                    return Err(self.failed(error).into());
                }
                // A full store is temporary, and other clients have already seen the new name (N1).
                ErrorKind::NoSpace if !self.origin.is_manual => {
                    let message = format!(
                        "{error}; the object moves when the store has space again, or `arustio fs \
                         pending --settle` restores {}",
                        step.old_path
                    );
                    return Err(FsError::on(ErrorKind::NoSpace, step.new_path, message).into());
                }
                _ => return self.refused(step, error).await,
            }
        }
        Err(self
            .gave_up(step.to, "the destination keeps changing")
            .into())
    }

    /// Ends copies that are uploads and whose ids nobody knows: their sender died, or the
    /// store's answer was lost.
    async fn abort_uploads(&self, step: &Move<'_>) -> Result<()> {
        let younger = self.runner.age(step.recorded).await?;
        let (mounted, to) = (&self.mounted, step.to);
        self.runner
            .abort_uploads(mounted, to, &[], younger, self.session)
            .await
    }

    /// Gives a directory's objects effects of their own, some at a time, and carries those
    /// out. An object that could not be moved stays recorded and keeps none of the others.
    pub(super) async fn rename_tree(&self) -> Step {
        let (effect, mut first) = (self.effect, Ok(()));
        loop {
            let effects = match self.record(Command::ExpandRename { effect }).await? {
                Outcome::Renamed { effects } => effects,
                other => return Err(unexpected("moving a directory", &other).into()),
            };
            let goes_on = effects.iter().any(|one| one.id == effect);
            let own = effects.into_iter().filter(|one| one.id != effect);
            let settled = self.settle_all(own.collect()).await;
            // Every further batch would wait for the whole timeout again.
            let timed_out =
                self.retry.is_enabled() && settled.as_ref().is_err_and(FsError::is_outage);
            first = first.and(settled);
            // What would keep all others as well is not recorded for each of a million objects.
            if !goes_on || timed_out || (first.is_err() && !self.origin.awaited) {
                return Ok(first?);
            }
        }
    }

    /// Effects of effects: the one place where this goes round.
    fn settle_all(&self, effects: Vec<Effect>) -> BoxFuture<'_, Result<()>> {
        let origin = Origin {
            taken_over: false,
            ..self.origin
        };
        self.runner
            .settle_begun(origin, self.runner.begin(effects), self.session)
            .boxed()
    }

    async fn copy(&self, step: &Move<'_>, deadline: Duration) -> Result<Written, UfsError> {
        let mode = match step.expected {
            Some(version) => WriteMode::ReplaceIf(version.clone()),
            None => WriteMode::CreateOnly,
        };
        let ufs = &self.mounted.ufs;
        if ufs.capabilities().atomic_rename && !step.is_marker() {
            let options = UfsRenameOptions {
                source_version: step.version.clone(),
                mode,
                write_id: step.write_id,
                deadline,
            };
            return ufs.rename(step.from, step.to, options).await;
        }
        let options = UfsCopyOptions {
            source_version: step.version.clone(),
            mode,
            write_id: step.write_id,
            deadline,
            condition_check: ConditionCheck::WithFallback,
        };
        ufs.copy(step.from, step.to, options).await
    }

    async fn destination(&self, step: &Move<'_>) -> Result<Destination> {
        let found = self.head(step.to).await?;
        Ok(match found {
            // Made on the way to a file that was moved into it: one directory is like another.
            Some(found)
                if directories_are_real(&self.mounted) && found.kind == EntryKind::Marker =>
            {
                Destination::Ours(found.version)
            }
            Some(found) if found.write_id == Some(step.write_id) => {
                Destination::Ours(found.version)
            }
            Some(found) if step.expected == Some(&found.version) => Destination::AsExpected,
            None if step.expected.is_none() => Destination::AsExpected,
            Some(_) | None => Destination::Foreign,
        })
    }

    async fn copied(&self, version: ObjectVersion) -> Step<Option<Source>> {
        let effect = self.effect;
        let outcome = self
            .record(Command::CopyCompleted { effect, version })
            .await?;
        match outcome {
            Outcome::CopyCompleted(Effect {
                kind: EffectKind::Delete { key, version },
                ..
            }) => Ok(Some(Source { key, version })),
            Outcome::Done => Err(Stop::Superseded),
            other => Err(unexpected("recording a copy", &other).into()),
        }
    }

    async fn source_gone(&self, step: &Move<'_>) -> Step<Option<Source>> {
        if let Destination::Ours(version) = self.destination(step).await? {
            return self.copied(version).await;
        }
        // A waiting caller receives only one error, so every lost file is recorded.
        let (effect, report) = (self.effect, true);
        self.record(Command::DropRename { effect, report }).await?;
        if step.is_marker() {
            // A marker carries no data, and the directory's entries are moved separately.
            return Ok(None);
        }
        let message = format!(
            "the object of {} was replaced or deleted in the under file system before it could be \
             moved; the name is gone (`arustio fs pending` lists all such files)",
            step.old_path
        );
        let error = FsError::on(ErrorKind::Conflict, step.new_path, message);
        if !self.origin.command_waits {
            // The rest of the move continues, and so does an operation that waited for this file.
            tracing::warn!("{error}");
            return Ok(None);
        }
        Err(error.into())
    }

    /// The store will never do this.
    async fn refused(&self, step: &Move<'_>, error: UfsError) -> Step<Option<Source>> {
        if let Destination::Ours(version) = self.destination(step).await? {
            return self.copied(version).await;
        }
        self.undo(step, self.failed(error)).await
    }

    /// Restores the old name, unless no caller would be notified: a rename that has returned
    /// success is never undone silently.
    async fn undo<T>(&self, step: &Move<'_>, why: FsError) -> Step<T> {
        if !self.origin.awaited {
            let message = format!(
                "{}; the object stays at {} until `arustio fs pending --settle`",
                why.message(),
                step.from
            );
            return Err(FsError::on(why.kind(), step.new_path, message).into());
        }
        let effect = self.effect;
        self.record(Command::UndoRename { effect }).await?;
        let message = format!("{}; {} has its name again", why.message(), step.old_path);
        Err(FsError::on(why.kind(), step.new_path, message).into())
    }
}

//! Ending what a dead writer left (W3).
//!
//! Uploads are aborted before the object is looked for: an upload that could still be
//! completed would make the look worthless. The object is recognised by its write id.

use std::sync::Arc;
use std::time::Duration;

use arustio_types::meta::command::{AttributeChange, CommitWrite, PendingOp};
use arustio_types::meta::intent::Intent;
use arustio_types::meta::{Command, Consistency, Outcome, Query, QueryResponse};
use arustio_types::{ErrorKind, SessionId, UfsKey};
use arustio_ufs::{AbortOptions, UploadId};
use futures::StreamExt as _;

use super::abandoned::Abandoned;
use super::{EffectRunner, SMALL_REQUEST};
use crate::error::{FsError, Result};
use crate::metadata::unexpected;
use crate::mounts::OpenedMount;
use crate::ufs_sync::probe::link_target;

/// How much earlier than by our reckoning an upload may have begun and still be the dead
/// writer's: replicated time stands still without a leader.
const UPLOAD_SLACK: Duration = Duration::from_secs(15 * 60);

impl EffectRunner {
    /// Ends an intent that `session` has taken over: the whole file, or nothing. Releases the
    /// intent again if that fails.
    pub(crate) async fn recover(
        self: &Arc<Self>,
        intent: Intent,
        session: SessionId,
    ) -> Result<()> {
        let owed = PendingOp::Intent(intent.id);
        let Some(running) = self.running.begin(owed) else {
            return Ok(());
        };
        let recovered = self.publish_or_clear(intent, session).await;
        if recovered
            .as_ref()
            .is_err_and(|error| error.kind() != ErrorKind::Unknown)
        {
            let work = Abandoned {
                owed,
                session,
                running: Some(running),
                in_doubt: None,
                reason: String::new(),
            };
            self.release(&work).await;
        }
        recovered
    }

    async fn publish_or_clear(&self, intent: Intent, session: SessionId) -> Result<()> {
        let mounted = self.mounts.mounted(intent.mount).await?;
        let younger = self.age(intent.recorded_time).await?;
        self.abort_uploads(&mounted, &intent.key, &intent.upload_ids, younger, session)
            .await?;
        let found = mounted.ufs.head(&intent.key).await;
        let found = found.map_err(|error| self.mounts.ufs_failed(&mounted, &intent.path, error))?;
        let ours = found.filter(|object| object.write_id == Some(intent.write_id));
        // A published write only waited for a request without an answer.
        if let Some(object) = ours.filter(|_| !intent.published) {
            let target = link_target(&*mounted.ufs, &object).await;
            let target =
                target.map_err(|error| self.mounts.ufs_failed(&mounted, &intent.path, error))?;
            let commit = Command::CommitWrite(CommitWrite {
                intent: intent.id,
                length: object.size,
                version: object.version,
                modified: object.modified,
                in_doubt: None,
                target,
                attributes: AttributeChange::default(),
            });
            match self.retry_until_quiesced(session, commit).await? {
                Outcome::Committed(_) | Outcome::Done | Outcome::Superseded => return Ok(()),
                // The name changed meanwhile: the object stays, the next sync shows it.
                Outcome::Rejected(refusal) if refusal.kind == ErrorKind::Conflict => {}
                Outcome::Rejected(refusal) => return Err(FsError::from_rejection(refusal)),
                other => return Err(unexpected("publishing a write", &other)),
            }
        }
        self.clear_intent(&intent, session).await
    }

    pub(crate) async fn clear_intent(&self, intent: &Intent, session: SessionId) -> Result<()> {
        let abort = Command::AbortWrite { intent: intent.id };
        match self.retry_until_quiesced(session, abort).await? {
            Outcome::Done | Outcome::Superseded => Ok(()),
            Outcome::Rejected(refusal) => Err(FsError::from_rejection(refusal)),
            other => Err(unexpected("clearing an intent", &other)),
        }
    }

    /// Aborts the recorded uploads and every other one of this very key that is younger, by the
    /// clock of its store.
    pub(crate) async fn abort_uploads(
        &self,
        mounted: &Arc<OpenedMount>,
        key: &UfsKey,
        recorded: &[String],
        younger: Duration,
        session: SessionId,
    ) -> Result<()> {
        let failed = |error| self.mounts.store_failed(mounted, error);
        let mut ids: Vec<UploadId> = recorded.iter().map(|id| UploadId::new(id)).collect();
        let mut listed = mounted.ufs.list_uploads(key);
        while let Some(upload) = listed.next().await {
            let upload = upload.map_err(failed)?;
            if upload.key == *key && upload.age <= younger && !ids.contains(&upload.id) {
                ids.push(upload.id);
            }
        }
        for id in ids {
            let deadline = self.sessions.deadline(session, SMALL_REQUEST).await?;
            let aborted = mounted
                .ufs
                .abort_upload(key, &id, AbortOptions { deadline })
                .await;
            aborted.map_err(failed)?;
        }
        Ok(())
    }

    /// How old something is that is owed since this replicated time, rather too old than too
    /// young.
    pub(crate) async fn age(&self, time: u64) -> Result<Duration> {
        let query = Query::Pending {
            after: None,
            limit: 1,
        };
        let now = match self.metadata.ask(query, Consistency::Linearizable).await? {
            QueryResponse::Pending { now, .. } => now,
            other => return Err(unexpected("asking for the time", &other)),
        };
        Ok(Duration::from_millis(now.saturating_sub(time)) + UPLOAD_SLACK)
    }
}

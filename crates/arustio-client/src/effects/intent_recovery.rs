//! Recovers the write intents of writers that died.
//!
//! Uploads are aborted before the store is checked for the object, because an upload that could
//! still complete would invalidate the check. The object is recognized by its write id.
//!
//! An upload with an upload record is not aborted. Only the holder of an intent may complete it,
//! and the requests of the dead holder have expired.

use std::sync::Arc;

use arustio_client_core::error::{FsError, Result};
use arustio_client_core::runtime::store_retry::SMALL_REQUEST_DEADLINE;
use arustio_meta_client::mounts::MountTable;
use arustio_meta_client::unexpected;
use arustio_types::meta::command::{AttributeChange, CommitWrite, PendingOp};
use arustio_types::meta::intent::{Intent, PathHold};
use arustio_types::meta::{Command, Outcome};
use arustio_types::{ErrorKind, SessionId};
use futures::TryStreamExt as _;

use super::commands::{Abandoned, PendingCommands};
use super::in_flight::RunningGuard;
use super::uploads::UploadCleaner;
use crate::sync::probe::link_target;

/// Completes the intents that this client has taken over.
#[derive(Debug)]
pub(super) struct IntentRecovery {
    pub(super) mounts: Arc<MountTable>,
    pub(super) commands: PendingCommands,
    pub(super) uploads: UploadCleaner,
}

impl IntentRecovery {
    /// Completes an intent that `session` has taken over: publishes the file if the store has it,
    /// and otherwise clears the intent. If that fails, lets other sessions claim the intent again.
    pub(super) async fn recover(
        &self,
        intent: Intent,
        session: SessionId,
        running: RunningGuard,
    ) -> Result<()> {
        let pending_op = PendingOp::Intent(intent.id);
        let recovered = self.publish_or_clear(intent, session).await;
        if recovered
            .as_ref()
            .is_err_and(|error| error.kind() != ErrorKind::Unknown)
        {
            let work = Abandoned::new(pending_op, session, Some(running));
            self.commands.release(&work).await;
        }
        recovered
    }

    async fn publish_or_clear(&self, intent: Intent, session: SessionId) -> Result<()> {
        let mounted = self.mounts.mounted_for_write(intent.mount).await?;
        let mut uploads = intent.upload_ids.clone();
        // A local store stages even a single request, and names the write that each file belongs to.
        if intent.hold == PathHold::Claimed && mounted.ufs.capabilities().atomic_rename {
            let staged: arustio_ufs::Result<Vec<_>> =
                mounted.ufs.list_uploads(&intent.key).try_collect().await;
            let staged = staged.map_err(|error| self.mounts.store_failed(&mounted, error))?;
            let own = staged
                .iter()
                .filter(|it| it.write_id == Some(intent.write_id));
            uploads.extend(own.map(|it| it.id.as_str().to_owned()));
        }
        self.uploads
            .abort_uploads(&mounted, &intent.key, &uploads, session)
            .await?;
        // Without a claim, the writer cannot have sent its final request.
        if intent.hold != PathHold::Claimed {
            return self.commands.clear_intent(intent.id, session).await;
        }
        let found = mounted.ufs.head(&intent.key).await;
        let found = found.map_err(|error| self.mounts.ufs_failed(&mounted, &intent.path, error))?;
        let own_object = found.filter(|object| object.write_id == Some(intent.write_id));
        // The intent of a published write was kept only to outlast a request in doubt.
        if let Some(object) = own_object.filter(|_| !intent.published) {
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
                headers: object.headers,
            });
            match self.commands.retry_until_quiesced(session, commit).await? {
                Outcome::Committed(_) => {
                    // A local store can keep the parts of a recorded upload after a crash in its completion.
                    if mounted.ufs.capabilities().atomic_rename {
                        for id in &intent.upload_ids {
                            self.uploads
                                .abort_in_store(&mounted, &intent.key, id, SMALL_REQUEST_DEADLINE)
                                .await?;
                        }
                    }
                    return Ok(());
                }
                Outcome::Done | Outcome::Superseded => return Ok(()),
                // The path has changed since. The object stays in the store, and the next sync
                // finds it.
                Outcome::Rejected(rejection) if rejection.kind == ErrorKind::Conflict => {}
                Outcome::Rejected(rejection) => return Err(FsError::from_rejection(rejection)),
                other => return Err(unexpected("publishing a write", &other)),
            }
        }
        self.commands.clear_intent(intent.id, session).await
    }
}

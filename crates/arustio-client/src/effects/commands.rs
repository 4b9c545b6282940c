//! The commands with which the holder of an intent or effect completes or releases it. They ensure
//! that the record outlasts every store request that got no response.

use std::sync::Arc;
use std::time::Duration;

use arustio_client_core::error::{FsError, Result};
use arustio_meta_client::session::{SentRequest, Sessions};
use arustio_meta_client::unexpected;
use arustio_types::meta::command::{PendingOn, PendingOp};
use arustio_types::meta::{Command, Outcome};
use arustio_types::{IntentId, SessionId};
use arustio_ufs::Written;

use super::in_flight::RunningGuard;
use super::wait_policy::WaitPolicy;

/// The minimum delay between attempts to mark an intent or effect as complete. The metadata service
/// postpones completion for as long as the store could still execute a request that got no
/// response.
const MIN_QUIESCE_DELAY: Duration = Duration::from_millis(10);
const MAX_QUIESCE_DELAY: Duration = Duration::from_secs(5);

/// The maximum deadline of a store request that transfers or copies a lot of data.
pub(crate) const LARGE_REQUEST_DEADLINE: Duration = Duration::from_secs(50);

/// Returns whether any attempt of a write got no response, even if a later one succeeded.
pub(crate) fn has_attempt_in_doubt(result: &arustio_ufs::Result<Written>) -> bool {
    match result {
        Ok(written) => written.in_doubt,
        Err(error) => error.in_doubt(),
    }
}

/// An intent or an effect whose task stopped before finishing it.
#[derive(Debug)]
pub(super) struct Abandoned {
    pub(super) pending_op: PendingOp,
    /// The client session that owns the abandoned intent or effect. It may have expired.
    pub(super) session: SessionId,
    pub(super) running: Option<RunningGuard>,
    /// The last store request that got no response and so may still be executed, if any.
    pub(super) in_doubt: Option<SentRequest>,
    /// Why the work was abandoned. For an effect, users see this as its last error.
    pub(super) reason: String,
}

impl Abandoned {
    /// Describes abandoned work for which no store request is awaiting a response.
    pub(super) fn new(
        pending_op: PendingOp,
        session: SessionId,
        running: Option<RunningGuard>,
    ) -> Self {
        Self {
            pending_op,
            session,
            running,
            in_doubt: None,
            reason: String::new(),
        }
    }
}

/// Completes and releases the intents and effects that this client holds.
#[derive(Debug, Clone)]
pub(crate) struct PendingCommands {
    pub(super) sessions: Sessions,
    pub(super) waits: Arc<WaitPolicy>,
}

impl PendingCommands {
    /// Records in the metadata service that a store request got no response and may still be
    /// executed.
    pub(crate) async fn record_in_doubt(
        &self,
        session: SessionId,
        pending_op: PendingOp,
        sent: SentRequest,
    ) -> Result<()> {
        let at_most = self.sessions.time_until_expiry(sent);
        let command = Command::NoteInDoubt {
            pending_op,
            in_doubt_for: at_most,
            release: false,
        };
        // `Superseded` is harmless: the new owner waits for the lease under which the request was
        // sent.
        self.sessions.propose_in(session, command).await.map(|_| ())
    }

    /// Records that the store request `sent` got no response, and waits until the store can no
    /// longer execute it. Only then does a check of the store show the final outcome.
    ///
    /// If recording fails, this still waits before it returns the error, because no other client
    /// knows about the request. `target` is the object's name in the message to the user.
    pub(crate) async fn wait_for_request_expiry(
        &self,
        session: SessionId,
        pending_op: PendingOp,
        sent: SentRequest,
        target: &str,
    ) -> Result<()> {
        let recorded = self.record_in_doubt(session, pending_op, sent).await;
        let seconds = self.sessions.time_until_expiry(sent).as_secs() + 1;
        self.waits.notify(&format!(
            "waiting for a request on {target} that got no response, at most {seconds} s"
        ));
        let _phase = arustio_client_core::telemetry::timing::waiting();
        tokio::time::sleep_until(self.sessions.expires_at(sent)).await;
        recorded
    }

    /// Releases the intent or effect `work`, so that other clients can claim it. If one of its
    /// store requests got no response, they must first wait for that request to expire. If the
    /// release fails, the search for orphans or the expiry of the session releases the work later.
    pub(super) async fn release(&self, work: &Abandoned) {
        if let Err(error) = self.try_release(work).await {
            tracing::debug!(pending_op = ?work.pending_op, %error, "cannot release abandoned work yet");
        }
    }

    async fn try_release(&self, work: &Abandoned) -> Result<()> {
        let pending_op = work.pending_op;
        let session = work.session;
        let command = match pending_op {
            PendingOp::Intent(_) => Command::NoteInDoubt {
                pending_op,
                in_doubt_for: work
                    .in_doubt
                    .map_or(Duration::ZERO, |sent| self.sessions.time_until_expiry(sent)),
                release: true,
            },
            PendingOp::Effect(effect) => {
                if let Some(sent) = work.in_doubt {
                    self.record_in_doubt(session, pending_op, sent).await?;
                }
                let error = work.reason.clone();
                Command::EffectFailed { effect, error }
            }
        };
        self.sessions.propose_in(session, command).await.map(drop)
    }

    /// Submits `command`, which marks an intent or effect as complete, and retries until the
    /// metadata service stops postponing it. The service postpones completion while the store could
    /// still execute an earlier request on the same keys that got no response.
    ///
    /// Returns `Outcome::Pending` if a `CopyCompleted` or an `ExpandRename` must wait for another
    /// effect, which the caller may have to execute.
    pub(crate) async fn retry_until_quiesced(
        &self,
        session: SessionId,
        command: Command,
    ) -> Result<Outcome> {
        let is_for_caller = |blocker: &PendingOn| match command {
            Command::CopyCompleted { effect, .. } | Command::ExpandRename { effect } => {
                blocker.pending_op != PendingOp::Effect(effect)
            }
            _ => false,
        };
        loop {
            match self.sessions.propose_in(session, command.clone()).await? {
                Outcome::Pending(blocker) if !is_for_caller(&blocker) => {
                    let wait = blocker
                        .claimable_in
                        .clamp(MIN_QUIESCE_DELAY, MAX_QUIESCE_DELAY);
                    let _phase = arustio_client_core::telemetry::timing::waiting();
                    tokio::time::sleep(wait).await;
                }
                outcome => return Ok(outcome),
            }
        }
    }

    /// Removes `intent`, once no request of its write can still change the store.
    pub(crate) async fn clear_intent(&self, intent: IntentId, session: SessionId) -> Result<()> {
        let abort = Command::AbortWrite { intent };
        match self.retry_until_quiesced(session, abort).await? {
            Outcome::Done | Outcome::Superseded => Ok(()),
            Outcome::Rejected(rejection) => Err(FsError::from_rejection(rejection)),
            other => Err(unexpected("clearing an intent", &other)),
        }
    }
}

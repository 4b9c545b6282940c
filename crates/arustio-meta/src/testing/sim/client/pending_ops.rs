//! Executes pending operations on the store, and takes over those whose holder has died.

use arustio_types::meta::command::{AttributeChange, CommitWrite, PendingOp};
use arustio_types::meta::effect::{Effect, EffectKind, ObjectRename, RestoreMode};
use arustio_types::meta::intent::Intent;
use arustio_types::meta::{Command, Outcome, Query, QueryResponse};
use arustio_types::{ObjectVersion, SessionId, Timestamp, UfsKey, WriteId};

use super::{Client, NoOutcome};
use crate::testing::sim::store::{Operation, Reply};

/// Maximum number of attempts at an effect before it is left for another client to take over.
const MAX_STORE_ATTEMPTS: u32 = 6;
/// Maximum number of attempts to mark a write or store operation as complete. An attempt fails
/// while a store request that got no response could still execute.
const MAX_COMPLETION_ATTEMPTS: u32 = 40;

/// An effect and the session that executes it.
pub(super) type HeldEffect = (Effect, SessionId);

/// The error for a pending operation that this client stopped working on: another session took it
/// over, the lease expired, or the retries ran out.
struct Abandoned;

/// What the store holds at the destination key of a rename.
enum Destination {
    Ours(ObjectVersion),
    AsExpected,
    Foreign,
}

struct RenameStep<'e> {
    effect: &'e Effect,
    from: &'e UfsKey,
    version: &'e ObjectVersion,
    to: &'e UfsKey,
    expected: Option<&'e ObjectVersion>,
    write_id: WriteId,
    session: SessionId,
}

impl Client {
    /// Tries to take over every unfinished write and store operation. Returns `true` if there were
    /// any.
    pub(super) async fn recover_pending(&self) -> bool {
        let query = Query::Pending {
            after: None,
            limit: 100,
        };
        let QueryResponse::Pending {
            intents, effects, ..
        } = self.query(query).await
        else {
            return true;
        };
        let any_pending = !intents.is_empty() || !effects.is_empty();
        let intents = intents.iter().map(|intent| PendingOp::Intent(intent.id));
        let effects = effects.iter().map(|effect| PendingOp::Effect(effect.id));
        for pending_op in intents.chain(effects) {
            self.take_over(pending_op).await;
        }
        any_pending
    }

    /// Claims an unfinished write or store operation and completes it. Does nothing if its holder
    /// is still alive.
    pub(super) async fn take_over(&self, pending_op: PendingOp) {
        let session = self.session().await;
        match self
            .propose_in(session, Command::Claim { pending_op })
            .await
        {
            Ok(Outcome::IntentClaimed(intent)) => self.recover(&intent, session).await,
            Ok(Outcome::EffectClaimed(effect)) => self.execute(effect, session).await,
            _ => {}
        }
    }

    /// Recovers the unfinished write `intent` of a dead client: commits the file if its object
    /// exists, and otherwise aborts the write.
    async fn recover(&self, intent: &Intent, session: SessionId) {
        let found = self.head(&intent.key).await;
        let ours = found.filter(|object| object.write_id == Some(intent.write_id));
        if let Some(object) = ours.filter(|_| !intent.published) {
            let commit = Command::CommitWrite(CommitWrite {
                intent: intent.id,
                length: 1,
                version: object.version,
                modified: Timestamp::from_millis(0),
                in_doubt: None,
                target: None,
                attributes: AttributeChange::default(),
                headers: None,
            });
            // A rejection also ends the intent.
            let _ = self.complete_after_expiry(session, commit).await;
            return;
        }
        let _ = self
            .clear_intent(PendingOp::Intent(intent.id), session)
            .await;
    }

    /// Aborts the unfinished write `pending_op`. Returns `true` if this session held it and the
    /// abort succeeded.
    pub(super) async fn clear_intent(&self, pending_op: PendingOp, session: SessionId) -> bool {
        let PendingOp::Intent(intent) = pending_op else {
            return false;
        };
        let abort = Command::AbortWrite { intent };
        matches!(
            self.complete_after_expiry(session, abort).await,
            Ok(Outcome::Done)
        )
    }

    pub(super) async fn execute_all(&self, held: Vec<HeldEffect>) {
        for (effect, session) in held {
            self.execute(effect, session).await;
        }
    }

    async fn execute(&self, effect: Effect, session: SessionId) {
        let result = match &effect.kind {
            EffectKind::Delete { key, version } => {
                self.remove(&effect, key, version, session).await
            }
            EffectKind::Rename(ObjectRename {
                from,
                version,
                to,
                expected,
                write_id,
                ..
            }) => {
                let step = RenameStep {
                    effect: &effect,
                    from,
                    version,
                    to,
                    expected: expected.as_ref(),
                    write_id: *write_id,
                    session,
                };
                self.execute_rename(&step).await
            }
            EffectKind::DeleteTree { .. }
            | EffectKind::RenameTree(_)
            | EffectKind::PutMarker { .. }
            | EffectKind::LostFile { .. } => Ok(()),
        };
        if result.is_err() {
            // Abandon the session. Another client can take over only after its lease expires.
            self.drop_session(session);
        }
    }

    async fn remove(
        &self,
        effect: &Effect,
        key: &UfsKey,
        version: &ObjectVersion,
        session: SessionId,
    ) -> Result<(), Abandoned> {
        let pending_op = PendingOp::Effect(effect.id);
        for _ in 0..MAX_STORE_ATTEMPTS {
            let operation = Operation::Delete {
                version: version.clone(),
            };
            let sent = self
                .request(key, operation, WriteId::new(0), pending_op, session)
                .await;
            let (sent, reply) = sent.ok_or(Abandoned)?;
            if reply.is_some() {
                let finish = Command::FinishEffect {
                    effect: effect.id,
                    marker: None,
                };
                return self.complete_after_expiry(session, finish).await.map(drop);
            }
            if !self.wait_for_expiry(pending_op, session, sent).await {
                return Err(Abandoned);
            }
        }
        Err(Abandoned)
    }

    async fn execute_rename(&self, step: &RenameStep<'_>) -> Result<(), Abandoned> {
        let pending_op = PendingOp::Effect(step.effect.id);
        for _ in 0..MAX_STORE_ATTEMPTS {
            match self.destination(step).await {
                Destination::Ours(version) => return self.finish_copy(step, version).await,
                Destination::Foreign => {
                    let undo = Command::UndoEffect {
                        restore: RestoreMode::Original,
                        effect: step.effect.id,
                    };
                    return self
                        .complete_after_expiry(step.session, undo)
                        .await
                        .map(drop);
                }
                Destination::AsExpected => {}
            }
            let operation = Operation::Copy {
                from: step.from.clone(),
                version: step.version.clone(),
                expected: step.expected.cloned(),
            };
            let sent = self
                .request(step.to, operation, step.write_id, pending_op, step.session)
                .await;
            let (sent, reply) = sent.ok_or(Abandoned)?;
            match reply {
                // The next iteration verifies the result with a `HEAD` request.
                Some(Reply::Done(_) | Reply::Conflict) => {}
                Some(Reply::Stale) => return self.handle_missing_source(step).await,
                None if self.wait_for_expiry(pending_op, step.session, sent).await => {}
                None => return Err(Abandoned),
            }
        }
        Err(Abandoned)
    }

    async fn destination(&self, step: &RenameStep<'_>) -> Destination {
        match self.head(step.to).await {
            Some(found) if found.write_id == Some(step.write_id) => {
                Destination::Ours(found.version)
            }
            Some(found) if step.expected == Some(&found.version) => Destination::AsExpected,
            None if step.expected.is_none() => Destination::AsExpected,
            Some(_) | None => Destination::Foreign,
        }
    }

    async fn finish_copy(
        &self,
        step: &RenameStep<'_>,
        version: ObjectVersion,
    ) -> Result<(), Abandoned> {
        let settled = Command::CopyCompleted {
            effect: step.effect.id,
            version,
        };
        match self.complete_after_expiry(step.session, settled).await? {
            Outcome::CopyCompleted(effect) => match &effect.kind {
                EffectKind::Delete { key, version } => {
                    self.remove(&effect, key, version, step.session).await
                }
                _ => Err(Abandoned),
            },
            _ => Err(Abandoned),
        }
    }

    async fn handle_missing_source(&self, step: &RenameStep<'_>) -> Result<(), Abandoned> {
        if let Destination::Ours(version) = self.destination(step).await {
            return self.finish_copy(step, version).await;
        }
        let drop_name = Command::DropRename {
            effect: step.effect.id,
            report: false,
            restore: RestoreMode::Original,
        };
        self.complete_after_expiry(step.session, drop_name)
            .await
            .map(drop)
    }

    /// Proposes a command that completes a write or store operation, retrying until all of the
    /// operation's store requests that got no response have expired.
    async fn complete_after_expiry(
        &self,
        session: SessionId,
        command: Command,
    ) -> Result<Outcome, Abandoned> {
        for _ in 0..MAX_COMPLETION_ATTEMPTS {
            match self.propose_in(session, command.clone()).await {
                Ok(Outcome::Pending(on)) => {
                    let wait = on
                        .claimable_in
                        .clamp(super::MIN_IN_DOUBT_WAIT, super::MAX_IN_DOUBT_WAIT);
                    self.sleep(wait).await;
                }
                Ok(Outcome::Superseded) | Err(NoOutcome::NotApplied | NoOutcome::Unknown) => {
                    return Err(Abandoned);
                }
                Ok(outcome) => return Ok(outcome),
            }
        }
        Err(Abandoned)
    }
}

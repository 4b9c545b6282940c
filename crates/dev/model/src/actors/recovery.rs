//! The server, which takes over intents and effects whose lease has expired, one at a time.
//!
//! The lease of a client that has stopped can always expire. That of a client that is still working
//! expires only within the budget `early_takeovers`.

use super::executor::Executor;
use crate::config::ModelConfig;
use crate::ids::{Actor, ClientId};
use crate::rules::ModelRule;
use crate::state::{Activity, Execution, Intent, Recovery, RecoveryStep, State};
use crate::successors::Successors;

/// Adds the possible steps of the server.
pub(crate) fn steps(state: &State, config: &ModelConfig, out: &mut Successors) {
    if !matches!(state.recovery, Recovery::Idle) && state.budget.crashes > 0 {
        let mut next = stopped(state);
        next.budget.crashes -= 1;
        out.push(next, Actor::Server, "crashes and restarts");
    }
    match state.recovery {
        Recovery::Idle => {
            for owner in ClientId::ALL {
                take_over_intent(state, config, owner, out);
                take_over_effect(state, config, owner, out);
            }
        }
        Recovery::Intent {
            owner,
            write_id,
            step,
        } => match state.intents[owner].filter(|intent| intent.write.write_id == write_id) {
            Some(intent) => IntentRecovery {
                state,
                config,
                owner,
                intent,
            }
            .step(step, out),
            None => out.push(stopped(state), Actor::Server, "finds the intent finished"),
        },
        Recovery::Effect { owner, execution } => {
            let executor = Executor {
                state,
                config,
                actor: Actor::Server,
                owner,
                execution,
            };
            executor.steps(out);
        }
    }
}

fn take_over_intent(state: &State, config: &ModelConfig, owner: ClientId, out: &mut Successors) {
    let Some(intent) = state.intents[owner] else {
        return;
    };
    let write = intent.write;
    if config.has(ModelRule::FenceWriters) && state.has_delayed_request_of(write) {
        return;
    }
    let is_writing = matches!(
        state.clients[owner].activity,
        Activity::Writing(writing) if writing.write.write_id == write.write_id
    );
    let Some(mut next) = start_takeover(state, is_writing && intent.has_lease) else {
        return;
    };
    next.intents[owner] = Some(Intent {
        has_lease: false,
        ..intent
    });
    next.recovery = Recovery::Intent {
        owner,
        write_id: write.write_id,
        step: RecoveryStep::CheckObject,
    };
    out.push(
        next,
        Actor::Server,
        format_args!("takes over the intent of {owner}"),
    );
}

fn take_over_effect(state: &State, config: &ModelConfig, owner: ClientId, out: &mut Successors) {
    let Some(mut effect) = state.effects[owner] else {
        return;
    };
    // The model's server executes one effect at a time, so it must not wait for another one.
    if config.has(ModelRule::AwaitDeparture) && state.is_queued(&effect) {
        return;
    }
    let belongs_to_client = effect.executor != Actor::Server;
    let awaits_expiry = config.has(ModelRule::ClaimEffects)
        && config.has(ModelRule::FenceExecutors)
        && belongs_to_client
        && state.has_delayed_request_for(&effect);
    if !config.has(ModelRule::ResumeEffects) || awaits_expiry {
        return;
    }
    let is_executing = matches!(
        state.clients[owner].activity,
        Activity::CheckingEffect(_) | Activity::Executing(_)
    );
    let Some(mut next) = start_takeover(state, is_executing && belongs_to_client) else {
        return;
    };
    if config.has(ModelRule::ClaimEffects) {
        effect.executor = Actor::Server;
    }
    next.effects[owner] = Some(effect);
    next.recovery = Recovery::Effect {
        owner,
        execution: Execution::new(effect),
    };
    out.push(
        next,
        Actor::Server,
        format_args!("takes over the effect of {owner}"),
    );
}

/// Returns a copy of the state with the log index of a takeover, or `None` if the takeover would
/// interrupt a client and the budget does not allow that.
fn start_takeover(state: &State, interrupts_client: bool) -> Option<State> {
    let mut next = *state;
    next.log_index += 1;
    if interrupts_client {
        next.budget.early_takeovers = next.budget.early_takeovers.checked_sub(1)?;
    }
    Some(next)
}

fn stopped(state: &State) -> State {
    State {
        recovery: Recovery::Idle,
        ..*state
    }
}

/// The recovery of an intent, which publishes the file if the store has its object.
struct IntentRecovery<'a> {
    state: &'a State,
    config: &'a ModelConfig,
    owner: ClientId,
    intent: Intent,
}

impl IntentRecovery<'_> {
    fn step(&self, step: RecoveryStep, out: &mut Successors) {
        let write = self.intent.write;
        let key = write.key;
        match step {
            RecoveryStep::CheckObject => self.check_object(out),
            RecoveryStep::Publish(version) => {
                let mut next = stopped(self.state);
                next.log_index += 1;
                next.intents[self.owner] = None;
                let outcome = if next.publish(self.config, write, version) {
                    "done"
                } else {
                    "rejected, because the entry has changed"
                };
                out.push(
                    next,
                    Actor::Server,
                    format_args!("publishes {key}: {outcome}"),
                );
            }
            RecoveryStep::AbortUpload => {
                let mut next = self.at(RecoveryStep::ClearIntent);
                let has_aborted =
                    !self.config.has(ModelRule::AbortBeforeCheck) && self.abort_uploads(&mut next);
                let action = if has_aborted {
                    "aborts the upload"
                } else {
                    "aborts no upload"
                };
                out.push(next, Actor::Server, action);
            }
            RecoveryStep::ClearIntent => {
                let mut next = stopped(self.state);
                next.log_index += 1;
                next.clear_intent(self.config, self.owner);
                out.push(
                    next,
                    Actor::Server,
                    format_args!("clears the intent on {key}"),
                );
            }
        }
    }

    fn check_object(&self, out: &mut Successors) {
        let mut next = *self.state;
        if self.config.has(ModelRule::AbortBeforeCheck) && self.abort_uploads(&mut next) {
            out.push(next, Actor::Server, "aborts the upload");
            return;
        }
        if !self.intent.is_claimed {
            let next = self.at(RecoveryStep::AbortUpload);
            return out.push(next, Actor::Server, "needs no HEAD without a claim");
        }
        let key = self.intent.write.key;
        let object = self.state.objects[key];
        let (step, outcome) = if object.write_id == self.intent.write.write_id {
            (RecoveryStep::Publish(object.version), "committed")
        } else {
            (RecoveryStep::AbortUpload, "not committed")
        };
        out.push(
            self.at(step),
            Actor::Server,
            format_args!("HEAD {key}: {outcome}"),
        );
    }

    fn abort_uploads(&self, next: &mut State) -> bool {
        next.abort_uploads(self.config, self.intent.write, self.intent.has_upload_id)
    }

    /// Returns a copy of the state in which the server's next step is `step`.
    fn at(&self, step: RecoveryStep) -> State {
        let recovery = Recovery::Intent {
            owner: self.owner,
            write_id: self.intent.write.write_id,
            step,
        };
        State {
            recovery,
            ..*self.state
        }
    }
}

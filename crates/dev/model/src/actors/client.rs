//! A client, which runs one operation at a time and can crash during it.

use super::executor::Executor;
use super::operations;
use super::writer::Writer;
use crate::config::ModelConfig;
use crate::ids::{Actor, ClientId};
use crate::rules::ModelRule;
use crate::state::{Activity, Client, Execution, State};
use crate::successors::Successors;

/// Adds the possible steps of `client`.
pub(crate) fn steps(state: &State, config: &ModelConfig, client: ClientId, out: &mut Successors) {
    let activity = state.clients[client].activity;
    if !matches!(activity, Activity::Idle | Activity::Crashed) && state.budget.crashes > 0 {
        let mut next = *state;
        next.budget.crashes -= 1;
        next.clients[client] = Client::CRASHED;
        out.push(next, client, "crashes");
    }
    match activity {
        Activity::Crashed => {}
        Activity::Idle => operations::steps(state, config, client, out),
        Activity::Writing(writing) => Writer {
            state,
            config,
            client,
            writing,
        }
        .steps(out),
        Activity::RecordingEffect(effect) => {
            let mut next = *state;
            next.log_index += 1;
            next.effects[client] = Some(effect);
            next.clients[client].activity = Activity::CheckingEffect(effect);
            out.push(next, client, "records its effect in a separate command");
        }
        Activity::CheckingEffect(_) => check_effect(state, config, client, out),
        Activity::Executing(execution) => {
            let executor = Executor {
                state,
                config,
                actor: Actor::Client(client),
                owner: client,
                execution,
            };
            executor.steps(out);
        }
    }
}

fn check_effect(state: &State, config: &ModelConfig, client: ClientId, out: &mut Successors) {
    let mut next = *state;
    let own_effect = state.effects[client].filter(|effect| {
        !config.has(ModelRule::ClaimEffects) || effect.executor == Actor::Client(client)
    });
    if let Some(effect) = own_effect {
        next.clients[client].activity = Activity::Executing(Execution::new(effect));
        out.push(next, client, "starts its effect");
    } else {
        next.clients[client].activity = Activity::Idle;
        out.push(next, client, "finds its effect finished or taken over");
    }
}

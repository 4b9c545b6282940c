//! The checks that every reachable state must pass.

use crate::actors::recovery;
use crate::config::{Budget, ModelConfig};
use crate::ids::{Key, Token};
use crate::state::{Client, Recovery, State};
use crate::successors::Successors;
use crate::violation::ModelViolation;

/// The number of steps after which recovery counts as stuck. It is well above what two intents
/// and two effects need.
const MAX_RECOVERY_STEPS: usize = 60;

type Checked = Result<(), ModelViolation>;

/// Returns the first invariant that `state` breaks, if any.
pub(crate) fn check(state: &State, config: &ModelConfig) -> Checked {
    check_last_step(state)?;
    for key in Key::ALL {
        check_acknowledged(state, key)?;
    }
    check_displaced(state)?;
    check_no_duplicates(state)?;
    check_convergence(recover(state, config)?, config)
}

fn check_last_step(state: &State) -> Checked {
    state.history.violation.map_or(Ok(()), Err)
}

/// Checks that the content that was last acknowledged for `key` can be read under that path.
fn check_acknowledged(state: &State, key: Key) -> Checked {
    let content = state.history.acknowledged[key];
    let entry = state.entries[key];
    if content == Token::NONE {
        Ok(())
    } else if !entry.exists {
        Err(ModelViolation::LostContent)
    } else if entry.content != content {
        Err(ModelViolation::StaleEntry)
    } else if state.objects[entry.source].content == content || has_unpublished_write(state, key) {
        Ok(())
    } else if state.objects[key].content == content {
        Err(ModelViolation::UnreadableFile)
    } else {
        Err(ModelViolation::LostContent)
    }
}

/// Checks that a renamed file whose destination an external writer took is still under some path.
fn check_displaced(state: &State) -> Checked {
    let content = state.history.displaced;
    let has_content = |key: Key| {
        let entry = state.entries[key];
        let is_stored =
            state.objects[entry.source].content == content || state.objects[key].content == content;
        entry.exists && entry.content == content && (is_stored || has_unpublished_write(state, key))
    };
    if content == Token::NONE || Key::ALL.into_iter().any(has_content) {
        Ok(())
    } else {
        Err(ModelViolation::LostContent)
    }
}

fn check_no_duplicates(state: &State) -> Checked {
    if state.history.has_both_paths {
        return Ok(());
    }
    let files = state
        .entries
        .iter()
        .filter(|entry| entry.exists && entry.content.is_unique());
    for file in files.clone() {
        if files
            .clone()
            .filter(|other| other.content == file.content)
            .count()
            > 1
        {
            return Err(ModelViolation::DuplicateEntry);
        }
    }
    Ok(())
}

/// Returns whether a write that still has its intent has replaced the object at `key`.
fn has_unpublished_write(state: &State, key: Key) -> bool {
    let mut writes = state.intents.iter().flatten().map(|intent| intent.write);
    writes.any(|write| write.key == key && write.write_id == state.objects[key].write_id)
}

/// Crashes all clients, loses all delayed requests, and returns the state in which the server has
/// ended every intent and effect. This follows one order of steps, so it shows that recovery can
/// complete, not that it always does.
fn recover(state: &State, config: &ModelConfig) -> Result<State, ModelViolation> {
    let mut state = State {
        clients: [Client::CRASHED; 2],
        delayed: [None; 2],
        budget: Budget::default(),
        ..*state
    };
    let mut successors = Successors::default();
    for _ in 0..MAX_RECOVERY_STEPS {
        recovery::steps(&state, config, &mut successors);
        let Some(next) = successors.states.drain(..).next() else {
            break;
        };
        state = next;
        check_last_step(&state)?;
    }
    let is_complete = matches!(state.recovery, Recovery::Idle)
        && state.intents.iter().all(Option::is_none)
        && state.effects.iter().all(Option::is_none);
    is_complete
        .then_some(state)
        .ok_or(ModelViolation::StuckRecovery)
}

/// Checks that a recovered state has no recorded upload, and that one sync of each key results in a
/// namespace that matches the store and has all acknowledged content.
fn check_convergence(mut state: State, config: &ModelConfig) -> Checked {
    if state.uploads.iter().flatten().any(|it| it.is_recorded) {
        return Err(ModelViolation::Leftover);
    }
    for &key in config.bounds.keys {
        let listing = state.list(key, state.log_index);
        state.log_index += 1;
        state.merge(config, listing);
        check_last_step(&state)?;
        if !matches_store(&state, key) {
            return Err(ModelViolation::Leftover);
        }
    }
    for (entry, content) in state.entries.iter().zip(state.history.acknowledged) {
        if content != Token::NONE && !(entry.exists && entry.content == content) {
            return Err(ModelViolation::LostContent);
        }
    }
    Ok(())
}

fn matches_store(state: &State, key: Key) -> bool {
    let entry = state.entries[key];
    let object = state.objects[key];
    if !entry.exists {
        return !object.exists();
    }
    object.exists()
        && entry.source == key
        && entry.version == object.version
        && entry.content == object.content
}

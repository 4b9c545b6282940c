//! The commands with which an idle client starts an operation.
//!
//! Opening a file for writing and recording its intent are one step. It claims the key only for a
//! single PUT.
//!
//! A delete or rename is acknowledged as soon as its command is applied, and a rename may replace its
//! destination. In a scenario with rejections, the caller can also wait for the effect.

use crate::config::{ModelConfig, Operation};
use crate::ids::{Actor, ClientId, Key, Token, Version};
use crate::rules::ModelRule;
use crate::state::{
    Activity, Destination, Effect, EffectStep, Entry, Execution, Intent, State, Write, WriteStep,
    Writing,
};
use crate::successors::Successors;

/// Adds a step for each operation that `client` can start.
pub(super) fn steps(state: &State, config: &ModelConfig, client: ClientId, out: &mut Successors) {
    if state.clients[client].operations_left == 0 {
        return;
    }
    let caller = Caller {
        state,
        config,
        client,
    };
    for &key in config.bounds.keys {
        caller.open(key, Operation::Write, out);
        caller.open(key, Operation::MultipartWrite, out);
        caller.make_private(key, out);
        if state.entries[key].exists && caller.can_change(key) {
            caller.delete(key, out);
            caller.delete_optimistically(key, out);
            for &destination in config.bounds.keys {
                caller.rename(key, destination, out);
            }
        }
    }
    if config.allows(Operation::Directory) {
        caller.remove_directory(out);
        caller.create_directory(out);
    }
}

struct Caller<'a> {
    state: &'a State,
    config: &'a ModelConfig,
    client: ClientId,
}

impl Caller<'_> {
    fn open(&self, key: Key, operation: Operation, out: &mut Successors) {
        let config = self.config;
        let is_blocked =
            self.state.blocks_writer(config, key) || self.state.intents[self.client].is_some();
        if !config.allows(operation) || is_blocked {
            return;
        }
        let mut next = self.start_command();
        let write_id = next.new_token();
        let content = if config.store.hashes_content() {
            Token::SHARED
        } else {
            write_id
        };
        let write = Write {
            key,
            expected: self.state.current_version(key),
            write_id,
            content,
        };
        let is_multipart = operation == Operation::MultipartWrite;
        if !is_multipart {
            next.create_parent(config, key);
        }
        if config.has(ModelRule::RecordIntent) {
            next.intents[self.client] = Some(Intent {
                write,
                has_lease: true,
                has_upload_id: false,
                is_claimed: !is_multipart,
            });
        }
        let step = if is_multipart {
            WriteStep::CreateUpload
        } else {
            WriteStep::Commit { is_multipart }
        };
        next.clients[self.client].activity = Activity::Writing(Writing {
            write,
            step,
            written: Version::NONE,
        });
        out.push(next, self.client, format_args!("opens {key} for writing"));
    }

    fn delete(&self, key: Key, out: &mut Successors) {
        if self.config.allows(Operation::Delete) {
            let mut next = self.start_command();
            self.unlink(&mut next, key, None);
            out.push(next, self.client, format_args!("deletes {key}"));
            if let Some(next) = self.awaited(next) {
                out.push(next, self.client, format_args!("deletes {key}, and waits"));
            }
        }
    }

    fn delete_optimistically(&self, key: Key, out: &mut Successors) {
        if !self.config.allows(Operation::OptimisticDelete) {
            return;
        }
        let mut next = self.start_command();
        self.unlink(&mut next, key, None);
        let Some(effect) = next.effects[self.client].as_mut() else {
            return;
        };
        effect.is_awaited = true;
        let mut execution = Execution::new(*effect);
        execution.is_unchecked = true;
        if !self.config.store.ignores_conditions() {
            execution.step = EffectStep::Delete;
        }
        next.clients[self.client].activity = Activity::Executing(execution);
        let step = format_args!("deletes {key} optimistically");
        out.push(next, self.client, step);
    }

    fn rename(&self, from: Key, to: Key, out: &mut Successors) {
        let queues = self.config.allows(Operation::QueuedRename)
            && self.state.has_departure(to)
            && !self.state.entries[to].exists;
        if !self.config.allows(Operation::Rename) || from == to || !(queues || self.can_change(to))
        {
            return;
        }
        let mut next = self.start_command();
        next.create_parent(self.config, to);
        next.entries[to] = Entry {
            changed_at: next.log_index,
            ..self.state.entries[from]
        };
        next.history.acknowledged[to] = next.history.acknowledged[from];
        next.history.removed[to] = Token::NONE;
        let destination = Destination {
            key: to,
            expected: self.state.current_version(to),
        };
        self.unlink(&mut next, from, Some(destination));
        out.push(next, self.client, format_args!("renames {from} to {to}"));
        if let Some(next) = self.awaited(next).filter(|_| !queues) {
            let step = format_args!("renames {from} to {to}, and waits");
            out.push(next, self.client, step);
        }
    }

    /// Returns `next` with a caller that waits for its new effect, or `None` if that would make no
    /// difference because the store rejects nothing.
    fn awaited(&self, mut next: State) -> Option<State> {
        let effect = next.effects[self.client].as_mut()?;
        effect.is_awaited = true;
        next.clients[self.client].activity = Activity::CheckingEffect(*effect);
        (self.state.budget.rejections > 0).then_some(next)
    }

    fn make_private(&self, key: Key, out: &mut Successors) {
        if self.config.allows(Operation::Chmod) && self.state.entries[key].exists {
            let mut next = self.start_command();
            next.entries[key].is_private = true;
            // A call that fails restores its entry as it was, and so reverts a concurrent change.
            let mut effects = self.state.effects.iter().flatten();
            next.history.has_secret |= !effects.any(|effect| effect.is_awaited);
            out.push(next, self.client, format_args!("makes {key} private"));
        }
    }

    fn remove_directory(&self, out: &mut Successors) {
        if !self.state.has_directory || !self.can_change(Key::Nested) {
            return;
        }
        let mut next = self.start_command();
        if next.entries[Key::Nested].exists {
            self.unlink(&mut next, Key::Nested, None);
        }
        next.has_directory = false;
        next.last_root_removal = next.log_index;
        next.last_directory_removal = 0;
        out.push(next, self.client, "deletes the directory d recursively");
    }

    fn create_directory(&self, out: &mut Successors) {
        if !self.state.has_directory {
            let mut next = self.start_command();
            next.create_parent(self.config, Key::Nested);
            out.push(next, self.client, "creates the directory d");
        }
    }

    /// Removes the entry `key`, and records the effect that deletes its object or moves it to
    /// `destination`.
    fn unlink(&self, next: &mut State, key: Key, destination: Option<Destination>) {
        let entry = next.entries[key];
        next.remove_entry(key);
        next.history.acknowledged[key] = Token::NONE;
        next.history.removed[key] = entry.content;
        next.history.displaced = Token::NONE;
        let effect = Effect {
            key: entry.source,
            version: entry.version,
            content: entry.content,
            stamp: entry.stamp,
            destination,
            write_id: next.new_token(),
            executor: Actor::Client(self.client),
            is_awaited: false,
            was_private: entry.is_private,
        };
        if self.config.has(ModelRule::RecordEffectAtomically) {
            next.effects[self.client] = Some(effect);
            next.clients[self.client].activity = Activity::CheckingEffect(effect);
        } else {
            next.clients[self.client].activity = Activity::RecordingEffect(effect);
        }
    }

    /// Returns whether the client can delete or rename `key` now. The model has space for only one
    /// effect of each client.
    fn can_change(&self, key: Key) -> bool {
        let awaits_intent = self.config.has(ModelRule::AwaitIntents) && self.state.is_claimed(key);
        !awaits_intent && !self.awaits_effect(key) && self.state.effects[self.client].is_none()
    }

    fn awaits_effect(&self, key: Key) -> bool {
        self.config.has(ModelRule::AwaitEffects) && self.state.has_effect(key)
    }

    /// Returns a copy of the state with the log index of the operation's command.
    fn start_command(&self) -> State {
        let mut next = *self.state;
        next.clients[self.client].operations_left -= 1;
        next.log_index += 1;
        next
    }
}

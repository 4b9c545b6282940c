//! A client or the server that executes an effect.
//!
//! A rename copies the object and records the copy as the file's source, which turns the effect
//! into a delete of the old object.

use crate::config::ModelConfig;
use crate::ids::{Actor, ClientId, Key, Token, Version};
use crate::rules::ModelRule;
use crate::state::{
    Activity, CopyRequest, Destination, Effect, EffectStep, Entry, Execution, Recovery, Request,
    State,
};
use crate::store::{Arrival, CopyOutcome};
use crate::successors::Successors;
use crate::violation::ModelViolation;

pub(super) struct Executor<'a> {
    pub(super) state: &'a State,
    pub(super) config: &'a ModelConfig,
    pub(super) actor: Actor,
    /// The client that recorded the effect.
    pub(super) owner: ClientId,
    pub(super) execution: Execution,
}

impl Executor<'_> {
    /// Adds the possible steps of the effect.
    pub(super) fn steps(&self, out: &mut Successors) {
        let is_command = matches!(
            self.execution.step,
            EffectStep::Finish
                | EffectStep::RecordSource
                | EffectStep::RemoveLostFile
                | EffectStep::Undo
        );
        let is_fenced =
            self.config.has(ModelRule::ClaimEffects) && self.config.has(ModelRule::FenceExecutors);
        if !self.holds_effect() && (is_command || is_fenced) {
            out.push(
                self.stopped(),
                self.actor,
                "stops, because the effect is finished or taken over",
            );
        } else if !(self.is_queued() || (is_command && self.awaits_expiry())) {
            self.execute(out);
        }
    }

    fn execute(&self, out: &mut Successors) {
        let needs_head = (self.config.store.ignores_conditions() || self.compares_stamp())
            && self.config.has(ModelRule::DeleteRecordedVersion);
        match self.execution.step {
            EffectStep::StartDelete if needs_head => self.check_before_delete(out),
            EffectStep::StartDelete | EffectStep::Delete => self.delete(out),
            EffectStep::RetryDelete => self.retry(EffectStep::StartDelete, out),
            EffectStep::Retarget => self.retarget(out),
            EffectStep::Finish => self.finish(out),
            EffectStep::HandleRejection => self.handle_rejection(out),
            EffectStep::CheckDestination => self.check_destination(out),
            EffectStep::Copy if self.config.has(ModelRule::CopyBeforeDelete) => self.copy(out),
            EffectStep::Copy => self.delete_before_copy(out),
            EffectStep::RetryCopy => self.retry(EffectStep::CheckDestination, out),
            EffectStep::FindCopy => self.find_copy(out),
            EffectStep::RecordSource => self.record_source(out),
            EffectStep::RemoveLostFile => self.remove_lost_file(out),
            EffectStep::Undo => self.undo(out),
            EffectStep::Fail => out.push(self.stopped(), self.actor, "has no source to copy"),
        }
    }

    fn check_before_delete(&self, out: &mut Successors) {
        let Effect {
            key,
            version,
            stamp,
            ..
        } = self.execution.effect;
        let object = self.state.objects[key];
        let is_recorded =
            object.version == version && (object.stamp == stamp || !self.compares_stamp());
        let skips_comparison = !self.config.has(ModelRule::HeadBeforeDelete);
        let (step, outcome) = if is_recorded || (skips_comparison && object.exists()) {
            (EffectStep::Delete, "the object to delete")
        } else {
            (self.step_after_miss(), "nothing to delete")
        };
        out.push(
            self.at(step),
            self.actor,
            format_args!("HEAD {key}: {outcome}"),
        );
    }

    /// Returns the step that follows a delete that has left the object at its key alone, if there is
    /// one.
    fn step_after_miss(&self) -> EffectStep {
        let execution = self.execution;
        if !execution.is_unchecked || !self.state.objects[execution.effect.key].exists() {
            EffectStep::Finish
        } else if execution.is_retried {
            EffectStep::Undo
        } else {
            EffectStep::Retarget
        }
    }

    /// Makes the object that the store has now the target of the delete. Only the executor's copy of
    /// the effect changes.
    fn retarget(&self, out: &mut Successors) {
        let mut next = *self.state;
        let mut execution = self.execution;
        let key = execution.effect.key;
        let object = &mut next.objects[key];
        object.is_adopted = object.exists();
        execution.effect.version = object.version;
        execution.effect.stamp = object.stamp;
        execution.is_unchecked = false;
        execution.step = if object.exists() {
            EffectStep::StartDelete
        } else {
            EffectStep::Finish
        };
        self.set_execution(&mut next, execution);
        out.push(next, self.actor, format_args!("HEAD {key}: the new target"));
    }

    /// Returns whether a delete compares stamps. Only a store whose versions are hashes has them.
    fn compares_stamp(&self) -> bool {
        self.config.store.hashes_content() && self.config.has(ModelRule::CompareStamp)
    }

    fn delete(&self, out: &mut Successors) {
        let Effect {
            key,
            version,
            destination,
            ..
        } = self.execution.effect;
        let lacks_copy = destination.is_some() && !self.config.has(ModelRule::CopyBeforeDelete);
        let mut next = self.at(if lacks_copy {
            EffectStep::FindCopy
        } else {
            EffectStep::Finish
        });
        let outcome = if next.delete(self.config, key, version, Arrival::Immediate) {
            "done"
        } else {
            if !lacks_copy {
                next = self.at(self.step_after_miss());
            }
            "nothing to delete"
        };
        out.push(next, self.actor, format_args!("DELETE {key}: {outcome}"));

        let next = self.at(EffectStep::RetryDelete);
        if let Some(next) = next.with_delayed(self.actor, Request::Delete { key, version }) {
            out.push(next, self.actor, format_args!("DELETE {key}: no response"));
        }
        if let Some(next) = self.rejected() {
            out.push(next, self.actor, format_args!("DELETE {key}: rejected"));
        }
    }

    /// Returns the state in which the store has rejected a request, if the budget allows that.
    fn rejected(&self) -> Option<State> {
        let mut next = self.at(EffectStep::HandleRejection);
        next.budget.rejections = next.budget.rejections.checked_sub(1)?;
        Some(next)
    }

    /// Retries the effect, or undoes it for its waiting caller or for an operator.
    fn handle_rejection(&self, out: &mut Successors) {
        let effect = self.execution.effect;
        self.retry(Execution::new(effect).step, out);
        let may_have_copy =
            effect.destination.is_some() && (self.awaits_expiry() || self.finds_own_copy());
        if !may_have_copy {
            out.push(self.at(EffectStep::Undo), self.actor, "decides to undo");
        }
    }

    fn retry(&self, step: EffectStep, out: &mut Successors) {
        out.push(self.at(step), self.actor, "decides to retry");
    }

    fn finish(&self, out: &mut Successors) {
        let effect = self.execution.effect;
        let mut next = self.without_effect();
        if effect.destination.is_some() {
            self.link_copy(&mut next);
        }
        if self.config.has(ModelRule::FinishedEffectIsRemoval) {
            next.record_removal(effect.key);
        }
        out.push(
            next,
            self.actor,
            format_args!("finishes the effect on {}", effect.key),
        );
    }

    fn check_destination(&self, out: &mut Successors) {
        let Destination { key, expected } = self.destination();
        let version = self.state.objects[key].version;
        if version != expected && self.must_check_after_expiry() {
            return;
        }
        let (next, outcome) = if self.finds_own_copy() {
            let mut next = *self.state;
            self.advance(&mut next, self.step_after_copy(), version);
            (next, "its own copy")
        } else if version == expected {
            (self.at(EffectStep::Copy), "as expected")
        } else if self.config.has(ModelRule::UndoRename) {
            (self.at(EffectStep::Undo), "changed by another writer")
        } else {
            return;
        };
        out.push(next, self.actor, format_args!("HEAD {key}: {outcome}"));
    }

    fn copy(&self, out: &mut Successors) {
        let effect = self.execution.effect;
        let request = CopyRequest {
            destination: self.destination(),
            source: effect.key,
            source_version: effect.version,
            write_id: effect.write_id,
        };
        let from = request.source;
        let to = request.destination.key;
        let must_check_again = self.config.has(ModelRule::FenceExecutors)
            && self.config.has(ModelRule::CheckAfterExpiry)
            && self.state.has_delayed_request(to);
        let mut next = *self.state;
        let (step, copied, outcome) = match next.copy(self.config, request) {
            CopyOutcome::Copied(_) if must_check_again => {
                (EffectStep::CheckDestination, Version::NONE, "done")
            }
            CopyOutcome::Copied(version) => (self.step_after_copy(), version, "done"),
            CopyOutcome::SourceChanged => (EffectStep::FindCopy, Version::NONE, "wrong source"),
            CopyOutcome::DestinationChanged => (
                EffectStep::CheckDestination,
                Version::NONE,
                "wrong destination",
            ),
        };
        self.advance(&mut next, step, copied);
        out.push(
            next,
            self.actor,
            format_args!("COPY {from} to {to}: {outcome}"),
        );

        let next = self.at(EffectStep::RetryCopy);
        if let Some(next) = next.with_delayed(self.actor, Request::Copy(request)) {
            out.push(
                next,
                self.actor,
                format_args!("COPY {from} to {to}: no response"),
            );
        }
        if let Some(next) = self.rejected() {
            let step = format_args!("COPY {from} to {to}: rejected");
            out.push(next, self.actor, step);
        }
    }

    fn delete_before_copy(&self, out: &mut Successors) {
        let Effect { key, version, .. } = self.execution.effect;
        let mut next = self.at(EffectStep::StartDelete);
        if self.state.objects[key].version == version {
            next = self.at(EffectStep::Fail);
            next.delete(self.config, key, version, Arrival::Immediate);
        }
        out.push(
            next,
            self.actor,
            format_args!("DELETE {key} before the copy"),
        );
    }

    fn find_copy(&self, out: &mut Successors) {
        if self.must_check_after_expiry() {
            return;
        }
        let key = self.destination().key;
        if self.finds_own_copy() {
            let step = if self.config.has(ModelRule::RecordSourceBeforeDelete) {
                EffectStep::RecordSource
            } else {
                EffectStep::Finish
            };
            let mut next = *self.state;
            self.advance(&mut next, step, self.state.objects[key].version);
            out.push(next, self.actor, format_args!("HEAD {key}: its own copy"));
        } else {
            let next = self.at(EffectStep::RemoveLostFile);
            out.push(next, self.actor, format_args!("HEAD {key}: no copy"));
        }
    }

    fn record_source(&self, out: &mut Successors) {
        let mut next = *self.state;
        next.log_index += 1;
        self.link_copy(&mut next);
        if let Some(effect) = &mut next.effects[self.owner] {
            effect.destination = None;
            let execution = Execution::new(*effect);
            self.set_execution(&mut next, execution);
        }
        let key = self.destination().key;
        out.push(
            next,
            self.actor,
            format_args!("records the copy as the source of {key}"),
        );
    }

    fn remove_lost_file(&self, out: &mut Successors) {
        let key = self.destination().key;
        let mut next = self.without_effect();
        next.remove_entry(key);
        if self.config.has(ModelRule::FinishedEffectIsRemoval) {
            next.record_removal(self.execution.effect.key);
        }
        out.push(
            next,
            self.actor,
            format_args!("removes {key}, whose object is lost"),
        );
    }

    fn undo(&self, out: &mut Successors) {
        let effect = self.execution.effect;
        let from = effect.key;
        if self.config.has(ModelRule::KeepQueuedEntry) && self.state.entries[from].exists {
            let next = self.at(Execution::new(effect).step);
            out.push(next, self.actor, format_args!("finds {from} taken"));
            return;
        }
        let mut next = self.without_effect();
        let Some(Destination { key: to, .. }) = effect.destination else {
            self.undo_delete(&mut next);
            out.push(
                next,
                self.actor,
                format_args!("undoes the delete of {from}"),
            );
            return;
        };
        self.restore(&mut next);
        next.remove_entry(to);
        self.record_undo_in_history(&mut next, to, effect.content);
        out.push(
            next,
            self.actor,
            format_args!("undoes the rename of {from} to {to}"),
        );
    }

    fn undo_delete(&self, next: &mut State) {
        next.history.removed[self.execution.effect.key] = Token::NONE;
        next.history.has_both_paths = true;
        if self.config.has(ModelRule::RestoreEntry) {
            self.restore(next);
        }
    }

    /// Links the file again at the key of its object.
    fn restore(&self, next: &mut State) {
        let effect = self.execution.effect;
        let key = effect.key;
        // Any other executor undoes an effect only at an operator's request.
        let is_failing_call = effect.is_awaited && self.actor != Actor::Server;
        let becomes_private = !is_failing_call && self.config.has(ModelRule::RestoreAsPrivate);
        let is_private = effect.was_private || becomes_private;
        if next.history.has_secret && !is_private {
            next.report(ModelViolation::ExposedFile);
        }
        next.create_parent(self.config, key);
        next.entries[key] = Entry {
            is_private,
            stamp: effect.stamp,
            ..Entry::new(effect.content, key, effect.version, next.log_index)
        };
    }

    fn record_undo_in_history(&self, next: &mut State, to: Key, content: Token) {
        let Effect {
            key: from, version, ..
        } = self.execution.effect;
        let source = next.objects[from];
        let target = next.objects[to];
        let history = &mut next.history;
        if history.displaced == content && source.content == content {
            history.displaced = Token::NONE;
        }
        history.removed[from] = Token::NONE;
        // The file that the rename would have replaced returns, and may have the same content. The
        // rename does not expect that file if an earlier undo has left its object without an entry.
        let replaces =
            self.destination().expected != Version::NONE || (target.exists() && target.is_external);
        let replaces_equal = replaces && !content.is_unique();
        history.removed[to] = if replaces_equal { Token::NONE } else { content };
        history.acknowledged[from] = if source.version == version {
            content
        } else {
            Token::NONE
        };
        history.acknowledged[to] = Token::NONE;
    }

    /// Changes the renamed entry to refer to the copy.
    fn link_copy(&self, next: &mut State) {
        let key = self.destination().key;
        let entry = &mut next.entries[key];
        entry.source = key;
        entry.version = self.execution.copied;
        entry.stamp = Token::NONE;
        if self.config.has(ModelRule::NewSourceIsChange) {
            entry.changed_at = next.log_index;
        }
        next.check_source(key);
    }

    fn destination(&self) -> Destination {
        self.execution
            .effect
            .destination
            .expect("only a rename has steps that use a destination")
    }

    fn step_after_copy(&self) -> EffectStep {
        if self.config.has(ModelRule::RecordSourceBeforeDelete) {
            EffectStep::RecordSource
        } else {
            EffectStep::StartDelete
        }
    }

    /// Returns whether the executor regards the object at the destination as the effect's copy.
    fn finds_own_copy(&self) -> bool {
        let destination = self.destination();
        let object = self.state.objects[destination.key];
        let has_write_id = object.write_id == self.execution.effect.write_id;
        let is_new = object.exists() && object.version != destination.expected;
        (self.config.has(ModelRule::CopyHasWriteId) && has_write_id)
            || (!self.config.has(ModelRule::VerifyCopy) && is_new)
    }

    /// Returns whether the namespace still has the effect in the same phase, for this executor.
    fn holds_effect(&self) -> bool {
        let own = self.execution.effect;
        self.state.effects[self.owner].is_some_and(|recorded| {
            recorded.write_id == own.write_id
                && recorded.destination.is_some() == own.destination.is_some()
                && (!self.config.has(ModelRule::ClaimEffects) || recorded.executor == self.actor)
        })
    }

    fn is_queued(&self) -> bool {
        self.config.has(ModelRule::AwaitDeparture) && self.state.is_queued(&self.execution.effect)
    }

    fn awaits_expiry(&self) -> bool {
        self.config.has(ModelRule::FenceExecutors)
            && self.state.has_delayed_request_for(&self.execution.effect)
    }

    fn must_check_after_expiry(&self) -> bool {
        self.config.has(ModelRule::CheckAfterExpiry) && self.awaits_expiry()
    }

    /// Returns a copy of the state in which the executor's next step is `step`.
    fn at(&self, step: EffectStep) -> State {
        let mut next = *self.state;
        self.advance(&mut next, step, self.execution.copied);
        next
    }

    fn advance(&self, next: &mut State, step: EffectStep, copied: Version) {
        self.set_execution(
            next,
            Execution {
                step,
                copied,
                is_retried: self.execution.is_unchecked
                    && (self.execution.is_retried || step == EffectStep::RetryDelete),
                ..self.execution
            },
        );
    }

    fn set_execution(&self, next: &mut State, execution: Execution) {
        match self.actor {
            Actor::Client(client) => next.clients[client].activity = Activity::Executing(execution),
            Actor::Server => {
                next.recovery = Recovery::Effect {
                    owner: self.owner,
                    execution,
                }
            }
        }
    }

    /// Returns a copy of the state in which the executor has stopped.
    fn stopped(&self) -> State {
        let mut next = *self.state;
        match self.actor {
            Actor::Client(client) => {
                next.clients[client].activity = Activity::CheckingEffect(self.execution.effect)
            }
            Actor::Server => next.recovery = Recovery::Idle,
        }
        next
    }

    /// Returns a copy of the state in which a command has ended the effect.
    fn without_effect(&self) -> State {
        let mut next = self.stopped();
        next.log_index += 1;
        next.effects[self.owner] = None;
        next
    }
}

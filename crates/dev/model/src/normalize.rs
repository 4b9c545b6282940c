//! Renumbers a state, so that states that differ only in their numbering become equal.
//!
//! Versions and tokens are opaque, so they are numbered in the order of their first occurrence. Log
//! indexes are only compared, so they are replaced by their rank. This module must visit every
//! field of those three types.

use std::cmp::Reverse;

use crate::ids::{LogIndex, Token, Version};
use crate::state::{
    Activity, Effect, Execution, Recovery, RecoveryStep, Request, State, Syncer, Write,
};

/// An upper bound on the versions, tokens and log indexes of a state. It has fewer fields of each
/// type than this, and a step adds only one value to a normalized state.
const MAX_VALUES: usize = 64;

/// Converts `state` to its normal form.
pub(crate) fn normalize(state: &mut State) {
    state
        .delayed
        .sort_unstable_by_key(|&request| Reverse(request));
    let mut renumbering = Renumbering {
        versions: Numbers::new(),
        tokens: Numbers::new(),
    };
    renumbering.records(state);
    renumbering.actors(state);
    renumbering.history(state);
    state.last_version = Version(renumbering.versions.last);
    state.last_token = Token(renumbering.tokens.last);
    rank_log_indexes(state);
}

/// Assigns consecutive numbers to values. 0 and 1 are the reserved values `NONE` and `SHARED`.
struct Numbers {
    assigned: [u8; MAX_VALUES],
    last: u8,
}

impl Numbers {
    fn new() -> Self {
        Self {
            assigned: [0; MAX_VALUES],
            last: 1,
        }
    }

    fn renumber(&mut self, value: &mut u8) {
        if *value <= 1 {
            return;
        }
        let number = &mut self.assigned[usize::from(*value)];
        if *number == 0 {
            self.last += 1;
            *number = self.last;
        }
        *value = *number;
    }
}

struct Renumbering {
    versions: Numbers,
    tokens: Numbers,
}

impl Renumbering {
    fn records(&mut self, state: &mut State) {
        for object in &mut state.objects {
            self.version(&mut object.version);
            self.token(&mut object.content);
            self.token(&mut object.write_id);
            self.token(&mut object.stamp);
        }
        for entry in &mut state.entries {
            self.version(&mut entry.version);
            self.token(&mut entry.content);
            self.token(&mut entry.stamp);
        }
        for intent in state.intents.iter_mut().flatten() {
            self.write(&mut intent.write);
        }
        for effect in state.effects.iter_mut().flatten() {
            self.effect(effect);
        }
        for upload in state.uploads.iter_mut().flatten() {
            self.token(&mut upload.write_id);
            self.token(&mut upload.content);
        }
        for delayed in state.delayed.iter_mut().flatten() {
            self.request(&mut delayed.request);
        }
    }

    fn actors(&mut self, state: &mut State) {
        for client in &mut state.clients {
            match &mut client.activity {
                Activity::Idle | Activity::Crashed => {}
                Activity::Writing(writing) => {
                    self.write(&mut writing.write);
                    self.version(&mut writing.written);
                }
                Activity::RecordingEffect(effect) | Activity::CheckingEffect(effect) => {
                    self.effect(effect)
                }
                Activity::Executing(execution) => self.execution(execution),
            }
        }
        match &mut state.recovery {
            Recovery::Idle => {}
            Recovery::Intent { write_id, step, .. } => {
                self.token(write_id);
                if let RecoveryStep::Publish(version) = step {
                    self.version(version);
                }
            }
            Recovery::Effect { execution, .. } => self.execution(execution),
        }
        if let Syncer::Listed(listing) = &mut state.syncer {
            self.version(&mut listing.version);
            self.token(&mut listing.content);
            self.token(&mut listing.stamp);
        }
    }

    fn history(&mut self, state: &mut State) {
        let history = &mut state.history;
        for content in history.acknowledged.iter_mut().chain(&mut history.removed) {
            self.token(content);
        }
        self.token(&mut history.displaced);
    }

    fn request(&mut self, request: &mut Request) {
        match request {
            Request::Put(write) | Request::CompleteUpload(write) => self.write(write),
            Request::Copy(copy) => {
                self.version(&mut copy.destination.expected);
                self.version(&mut copy.source_version);
                self.token(&mut copy.write_id);
            }
            Request::Delete { version, .. } => self.version(version),
            Request::CreateUpload(upload) => {
                self.token(&mut upload.write_id);
                self.token(&mut upload.content);
            }
        }
    }

    fn write(&mut self, write: &mut Write) {
        self.version(&mut write.expected);
        self.token(&mut write.write_id);
        self.token(&mut write.content);
    }

    fn execution(&mut self, execution: &mut Execution) {
        self.version(&mut execution.copied);
        self.effect(&mut execution.effect);
    }

    fn effect(&mut self, effect: &mut Effect) {
        self.version(&mut effect.version);
        self.token(&mut effect.stamp);
        if let Some(destination) = &mut effect.destination {
            self.version(&mut destination.expected);
        }
        self.token(&mut effect.content);
        self.token(&mut effect.write_id);
    }

    fn version(&mut self, version: &mut Version) {
        self.versions.renumber(&mut version.0);
    }

    fn token(&mut self, token: &mut Token) {
        self.tokens.renumber(&mut token.0);
    }
}

/// Replaces each log index by the number of smaller ones in the state. The index 0 always counts,
/// so that it keeps its value.
fn rank_log_indexes(state: &mut State) {
    let mut used: u64 = 1;
    for_each_log_index(state, |index| used |= 1 << *index);
    for_each_log_index(state, |index| {
        let smaller = used & ((1 << *index) - 1);
        *index = smaller.count_ones() as LogIndex;
    });
}

fn for_each_log_index(state: &mut State, mut visit: impl FnMut(&mut LogIndex)) {
    visit(&mut state.log_index);
    visit(&mut state.last_root_removal);
    visit(&mut state.last_directory_removal);
    for entry in &mut state.entries {
        visit(&mut entry.changed_at);
    }
    match &mut state.syncer {
        Syncer::Idle => {}
        Syncer::Started { started_at, .. } => visit(started_at),
        Syncer::Listed(listing) => visit(&mut listing.started_at),
    }
}

//! Records client calls and their results, and checks them for linearizability at the end of a run.

use std::collections::BTreeSet;

use crate::testing::history::{self, Call, CallOutcome, Event, Verdict};

use super::invariants::{Checked, InvariantViolation};

/// Number of calls after which a new history (a series of calls checked for linearizability) starts
/// on fresh file names. Short histories are faster to check.
const CALLS_PER_HISTORY: usize = 36;
/// Number of search states after which a linearizability check is abandoned as undecided.
const MAX_SEARCH_STATES: usize = 400_000;
/// Number of file or directory names that each history (a series of calls checked for
/// linearizability) operates on.
pub(super) const NAMES_PER_HISTORY: usize = 3;

/// Identifies a file or directory by the unique number that its creator assigned to it.
pub(super) type Token = u128;

/// Identifies a recorded call by its history and its index in that history.
#[derive(Debug, Clone, Copy)]
pub(super) struct CallId(usize, usize);

/// The calls of one workload, either directories or files, split into consecutive histories that
/// are each checked for linearizability.
#[derive(Debug, Default)]
pub(super) struct Histories {
    all: Vec<Vec<Event<Token>>>,
    clock: u64,
}

impl Histories {
    /// Returns the index of the history for new calls, starting a new one if the last is full.
    pub(super) fn current(&mut self) -> usize {
        if self
            .all
            .last()
            .is_none_or(|last| last.len() >= CALLS_PER_HISTORY)
        {
            self.all.push(Vec::new());
        }
        self.all.len() - 1
    }

    pub(super) fn record_call(&mut self, history: usize, record_call: Call<Token>) -> CallId {
        self.clock += 1;
        let events = &mut self.all[history];
        events.push(Event {
            call: record_call,
            outcome: CallOutcome::Unknown,
            called: self.clock,
            returned: u64::MAX,
        });
        CallId(history, events.len() - 1)
    }

    pub(super) fn outcome(&mut self, CallId(history, index): CallId, outcome: CallOutcome<Token>) {
        self.clock += 1;
        let event = &mut self.all[history][index];
        (event.outcome, event.returned) = (outcome, self.clock);
    }

    pub(super) fn calls(&self) -> usize {
        self.all.iter().map(Vec::len).sum()
    }

    pub(super) fn count(&self) -> usize {
        self.all.len()
    }

    /// Checks the recorded histories for linearizability, and returns how many checks reached the
    /// search limit without a result. Skips histories that contain one of the writes in `unsound`,
    /// which did not follow the write protocol.
    pub(super) fn check(&self, unsound: &BTreeSet<Token>) -> Checked<usize> {
        let mut undecided = 0;
        let is_unsound_write = |event: &Event<Token>| match event.call {
            Call::Create(_, token) | Call::Write(_, token) => unsound.contains(&token),
            _ => false,
        };
        let histories = self.all.iter().enumerate();
        for (number, events) in histories.filter(|(_, events)| !events.iter().any(is_unsound_write))
        {
            match history::check(NAMES_PER_HISTORY, events, MAX_SEARCH_STATES) {
                Verdict::Linearizable => {}
                Verdict::Undecided => undecided += 1,
                Verdict::NotLinearizable => {
                    let events: Vec<_> =
                        events.iter().map(|event| format!("  {event:?}")).collect();
                    let detail = format!(
                        "no sequential order explains history {number}:\n{}",
                        events.join("\n")
                    );
                    return Err(InvariantViolation::new(
                        "what clients saw is linearizable",
                        detail,
                    ));
                }
            }
        }
        Ok(undecided)
    }
}

//! A linearizability checker for histories of namespace calls.
//!
//! A history is linearizable if some sequential order of its calls explains every result and
//! preserves the order of calls that did not overlap. The checker uses Wing and Gong's search with
//! Lowe's memoization of visited states.
//!
//! Each history covers a few names that calls such as rename can relate to each other. Unrelated
//! names go into separate histories to keep the search small. A call that got no response is in
//! doubt: it may take effect at any time after its invocation, or never.

use std::collections::HashSet;

/// Maximum number of calls in one history. The set of linearized calls is a `u128` bitmask.
pub const MAX_EVENTS: usize = 128;

/// An operation in a history that is checked for linearizability. A `usize` is an index into a
/// fixed list of file names. A token of type `T` uniquely identifies a file or directory.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Call<T> {
    /// Creates a file or directory. The fields are the index of its name, which must not exist yet,
    /// and a token that identifies the new file or directory.
    Create(usize, T),
    /// Creates or overwrites a file. The fields are the index of its name and a token that
    /// identifies the new file.
    Write(usize, T),
    /// Looks up a file or directory. The field is the index of its name.
    Stat(usize),
    /// Lists the names that exist.
    List,
    /// Deletes the file or directory whose name has the given index.
    Delete(usize),
    /// Renames the first name to the second, which must not exist.
    Rename(usize, usize),
    /// Renames the first name to the second, replacing the second if it exists.
    Replace(usize, usize),
}

/// The result of a [`Call`], as observed by the client.
#[derive(Debug, Clone, PartialEq, Eq)]
pub enum CallOutcome<T> {
    /// The modification succeeded.
    Done,
    /// A stat found the name. Holds the token that identifies the file or directory it refers to.
    Seen(T),
    /// A listing returned the names with these indexes.
    Listed(Vec<usize>),
    /// The name does not exist.
    NotFound,
    /// The name already exists.
    Exists,
    /// The call definitely had no effect, and its failure reveals nothing about the names.
    NoEffect,
    /// The call is in doubt: it may or may not have taken effect.
    Unknown,
}

/// One call in a history, with its result and logical timestamps.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct Event<T> {
    /// The operation that was invoked.
    pub call: Call<T>,
    /// The result that the client observed.
    pub outcome: CallOutcome<T>,
    /// Logical time at which the call was invoked.
    pub called: u64,
    /// Logical time at which the call returned.
    pub returned: u64,
}

/// The result of a linearizability check.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Verdict {
    /// Some sequential order explains the history.
    Linearizable,
    /// No sequential order explains the history.
    NotLinearizable,
    /// The history was too long, or the search reached its limit.
    Undecided,
}

type State<T> = Vec<Option<T>>;

/// Returns the state after `event`, or `None` if the event's result is impossible in `state`.
fn apply<T: Copy + PartialEq>(state: &State<T>, event: &Event<T>) -> Option<State<T>> {
    let mut next = state.clone();
    let unknown = event.outcome == CallOutcome::Unknown;
    let done = event.outcome == CallOutcome::Done || unknown;
    let is_consistent = match (event.call, &event.outcome) {
        (_, CallOutcome::NoEffect) => true,
        (Call::Create(at, token), _) if done => next[at].replace(token).is_none(),
        (Call::Create(at, _), CallOutcome::Exists) => state[at].is_some(),
        (Call::Write(at, token), _) if done => {
            next[at] = Some(token);
            true
        }
        (Call::Stat(at), CallOutcome::Seen(token)) => state[at] == Some(*token),
        (Call::Stat(at), CallOutcome::NotFound) => state[at].is_none(),
        (Call::List, CallOutcome::Listed(names)) => {
            let existing = (0..state.len()).filter(|at| state[*at].is_some());
            existing.eq(names.iter().copied())
        }
        (Call::Delete(at), _) if done => next[at].take().is_some(),
        (Call::Delete(at), CallOutcome::NotFound) => state[at].is_none(),
        (Call::Rename(from, to) | Call::Replace(from, to), _) if done => {
            let free = state[to].is_none() || matches!(event.call, Call::Replace(..));
            next[to] = next[from].take();
            free && next[to].is_some()
        }
        (Call::Rename(from, _) | Call::Replace(from, _), CallOutcome::NotFound) => {
            state[from].is_none()
        }
        (Call::Rename(_, to), CallOutcome::Exists) => state[to].is_some(),
        _ => false,
    };
    is_consistent.then_some(next)
}

/// Checks whether `events`, a history over `names` names, is linearizable. Visits at most
/// `max_states` distinct search states, each only once.
pub fn check<T>(names: usize, events: &[Event<T>], max_states: usize) -> Verdict
where
    T: Copy + PartialEq + Eq + std::hash::Hash,
{
    let is_informative = |event: &&Event<T>| {
        let is_read = matches!(event.call, Call::Stat(_) | Call::List);
        event.outcome != CallOutcome::NoEffect
            && !(is_read && event.outcome == CallOutcome::Unknown)
    };
    let mut events: Vec<Event<T>> = events.iter().filter(is_informative).cloned().collect();
    for event in &mut events {
        if event.outcome == CallOutcome::Unknown {
            event.returned = u64::MAX;
        }
    }
    if events.len() > MAX_EVENTS {
        return Verdict::Undecided;
    }
    let required_bit = |i: usize| u128::from(events[i].outcome != CallOutcome::Unknown) << i;
    let required: u128 = (0..events.len()).map(required_bit).sum();
    let mut visited = HashSet::new();
    let mut stack = vec![(0u128, vec![None; names])];
    while let Some((linearized, state)) = stack.pop() {
        if linearized & required == required {
            return Verdict::Linearizable;
        }
        if !visited.insert((linearized, state.clone())) {
            continue;
        }
        if visited.len() > max_states {
            return Verdict::Undecided;
        }
        let remaining = || (0..events.len()).filter(|i| linearized & (1 << i) == 0);
        // A call invoked after another one returned must be linearized after it.
        let bound = remaining()
            .map(|i| events[i].returned)
            .min()
            .unwrap_or(u64::MAX);
        // Push in reverse, so that the earliest call is popped first.
        for i in remaining().filter(|i| events[*i].called <= bound).rev() {
            if let Some(next) = apply(&state, &events[i]) {
                stack.push((linearized | 1 << i, next));
            }
        }
    }
    Verdict::NotLinearizable
}

/// Returns `true` if `events` is linearizable. The search is unbounded, so use this only for small
/// histories.
pub fn linearizable<T>(names: usize, events: &[Event<T>]) -> bool
where
    T: Copy + PartialEq + Eq + std::hash::Hash,
{
    check(names, events, usize::MAX) == Verdict::Linearizable
}

#[cfg(test)]
mod tests {
    use super::*;

    fn event(call: Call<u8>, outcome: CallOutcome<u8>, called: u64, returned: u64) -> Event<u8> {
        Event {
            call,
            outcome,
            called,
            returned,
        }
    }

    #[test]
    fn missing_an_acknowledged_create_is_not_linearizable() {
        let created = event(Call::Create(0, 1), CallOutcome::Done, 0, 1);
        let missed = |called| event(Call::Stat(0), CallOutcome::NotFound, called, 3);
        assert!(!linearizable(1, &[created.clone(), missed(2)]));
        // A stat that overlaps the create may or may not see the name.
        assert!(linearizable(1, &[created, missed(0)]));
    }

    #[test]
    fn a_name_reappearing_after_rename_is_not_linearizable() {
        let events = [
            event(Call::Create(0, 1), CallOutcome::Done, 0, 1),
            event(Call::Rename(0, 1), CallOutcome::Done, 2, 3),
            event(Call::Stat(1), CallOutcome::Seen(1), 4, 5),
            event(Call::Stat(0), CallOutcome::Seen(1), 6, 7),
        ];
        assert!(linearizable(2, &events[..3]));
        assert!(!linearizable(2, &events));
    }

    #[test]
    fn in_doubt_call_may_take_effect_late_or_never_but_not_twice() {
        let in_doubt = event(Call::Create(0, 1), CallOutcome::Unknown, 0, 1);
        let stat = |outcome, called| event(Call::Stat(0), outcome, called, called + 1);
        let seen = || stat(CallOutcome::Seen(1), 8);
        assert!(linearizable(
            1,
            &[in_doubt.clone(), stat(CallOutcome::NotFound, 4)]
        ));
        let late = [in_doubt.clone(), stat(CallOutcome::NotFound, 4), seen()];
        assert!(linearizable(1, &late));
        let deleted = event(Call::Delete(0), CallOutcome::Done, 5, 6);
        assert!(!linearizable(
            1,
            &[stat(CallOutcome::Seen(1), 2), in_doubt, deleted, seen()]
        ));
    }

    #[test]
    fn a_listing_is_atomic() {
        let events = [
            event(Call::Create(0, 1), CallOutcome::Done, 0, 1),
            event(Call::Replace(0, 1), CallOutcome::Done, 2, 9),
            event(Call::List, CallOutcome::Listed(vec![1]), 3, 4),
        ];
        assert!(linearizable(2, &events));
        let both = event(Call::List, CallOutcome::Listed(vec![0, 1]), 3, 4);
        assert!(!linearizable(
            2,
            &[events[0].clone(), events[1].clone(), both]
        ));
    }
}

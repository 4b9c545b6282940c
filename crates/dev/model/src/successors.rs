//! Collects the states that are one step away from a state.

use std::fmt;

use crate::state::State;

/// The results of the possible steps, in a deterministic order.
#[derive(Debug, Default)]
pub(crate) struct Successors {
    pub(crate) states: Vec<State>,
    /// A description of each step. Formatting is slow, so only the replay of a trace collects them.
    pub(crate) descriptions: Option<Vec<String>>,
}

impl Successors {
    /// Adds the step in which `actor` does `action`, which results in `state`.
    pub(crate) fn push(
        &mut self,
        state: State,
        actor: impl fmt::Display,
        action: impl fmt::Display,
    ) {
        self.states.push(state);
        if let Some(descriptions) = &mut self.descriptions {
            descriptions.push(format!("{actor}: {action}"));
        }
    }
}

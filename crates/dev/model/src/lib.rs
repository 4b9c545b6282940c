//! A model checker for the rules of writes, merges, effects and recovery.
//!
//! [`explore`] visits every interleaving of a small [`Scenario`], and checks the invariants in each
//! state. The model is a separate description of the rules: it shares no code with the product. The
//! crate's README lists what it covers and what it omits.
//!
//! Read `state` first, then `actors` for the steps and `invariants` for the checks.

#![forbid(unsafe_code)]

mod actors;
mod config;
mod ids;
mod invariants;
mod namespace;
mod normalize;
mod rules;
mod search;
mod state;
mod store;
mod successors;
#[cfg(test)]
mod tests;
mod violation;

pub use config::{ModelConfig, Scenario, StoreProfile};
pub use rules::ModelRule;
pub use search::{Counterexample, Exploration, SearchEnd, explore};
pub use violation::ModelViolation;

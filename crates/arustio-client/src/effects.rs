//! Operations that span both the metadata service and a store.
//!
//! [`step`] decides what an effect needs next, [`executor`] performs that, and [`schedule`] runs
//! effects and takes over those that block others. [`recover`] cleans up after writers that died,
//! [`pending`] finds operations that have no live owner, and [`abandoned`] finds this client's own
//! failed work. A server that does this work uses a client of its own, and only decides when to run it.
//! [`move_wait`] waits for the moves that this client runs in the background.
//!
//! Each step is one store request or one command, and a crash between any two leaves a state from
//! which the next executor can resume. The crate `arustio-model` checks a model of these steps for
//! single files; its README lists the limits.

pub(crate) mod abandoned;
mod delete_tree;
mod executor;
mod held;
mod in_flight;
mod move_wait;
mod moves;
mod order;
mod origin;
pub(crate) mod pending;
pub(crate) mod progress;
pub(crate) mod recover;
mod runner;
mod schedule;
mod start;
mod step;
mod undo;
mod uploads;
pub(crate) mod wait;

pub(crate) use executor::MarkerAttributes;
pub use runner::WaitNotifier;
pub(crate) use runner::{
    EffectRunner, LARGE_REQUEST_DEADLINE, RunnerServices, WaitPolicy, has_attempt_in_doubt,
};
pub(crate) use schedule::{ObjectDeletion, StartedDelete};

pub(crate) use crate::metadata::session::SentRequest;
pub(crate) use crate::runtime::store_retry::{PART_DEADLINE, SMALL_REQUEST_DEADLINE};

//! Operations that span both the metadata service and a store.
//!
//! From the bottom up:
//!
//! - [`pending`] lists the intents and effects of all clients, and [`InFlightOps`] tracks those that
//!   this client is working on. [`PendingCommands`] completes or releases one.
//! - [`step`] decides what one effect needs next, and [`executor`] performs that.
//!   [`intent_recovery`] and [`UploadCleaner`] clean up after a writer that died.
//! - [`EffectScheduler`] runs groups of effects, and takes over the work that blocks them.
//! - The rest chooses the work: [`abandoned`] this client's own failures, [`BackgroundMoves`] its
//!   acknowledged renames, and [`recovery`] and [`scan`] what has no live owner. [`undo`] and
//!   [`held`] act for an operator. A server scans with a client of its own.
//!
//! Each step is one store request or one command, and a crash between any two leaves a state from
//! which the next executor can resume. The crate `arustio-model` checks a model of these steps for
//! single files; its README lists the limits.

pub(crate) mod abandoned;
mod background_moves;
mod commands;
mod delete_tree;
mod executor;
mod held;
mod in_flight;
mod intent_recovery;
mod moves;
mod order;
mod origin;
pub(crate) mod pending;
pub(crate) mod progress;
mod recovery;
mod scan;
mod schedule;
mod start;
mod step;
mod undo;
mod undo_log;
mod uploads;
pub(crate) mod wait;
mod wait_policy;

pub(crate) use background_moves::BackgroundMoves;
pub(crate) use commands::{LARGE_REQUEST_DEADLINE, PendingCommands, has_attempt_in_doubt};
pub(crate) use executor::MarkerAttributes;
pub(crate) use held::find_held_copy;
pub(crate) use in_flight::InFlightOps;
pub use scan::RecoveryScanState;
pub(crate) use schedule::{EffectScheduler, ObjectDeletion, StartedDelete};
pub(crate) use start::{EffectDependencies, Effects};
pub(crate) use uploads::{UploadCleaner, query_uploads};
pub use wait_policy::WaitNotifier;
pub(crate) use wait_policy::WaitPolicy;

pub(crate) use arustio_client_core::runtime::store_retry::{PART_DEADLINE, SMALL_REQUEST_DEADLINE};
pub(crate) use arustio_meta_client::session::SentRequest;

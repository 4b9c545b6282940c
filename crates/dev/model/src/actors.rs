//! The steps of the model, with one module for each role.
//!
//! A step is one request to the store or one command, so any other actor can run between two steps.
//! An actor that has to wait adds no step.

pub(crate) mod client;
pub(crate) mod environment;
mod executor;
mod operations;
pub(crate) mod recovery;
mod writer;

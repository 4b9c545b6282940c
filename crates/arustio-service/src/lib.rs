//! The parts of an Arustio server that do not depend on its role.
//!
//! `arustio-meta-service`, `arustio-block-service` and the S3 endpoint share one data directory,
//! certificate, audit log and metrics registry, and run their background tasks in the same way.
//! This crate has no namespace, cache or store logic.
#![forbid(unsafe_code)]

pub mod auth;
pub mod config;
pub mod data_dir;
pub mod error;
pub mod metrics;
pub mod net;
pub mod random;
pub mod status;
pub mod tasks;

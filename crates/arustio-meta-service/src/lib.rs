//! Arustio's metadata service: a member of the Raft group, and its gRPC handlers.
//!
//! `arustio-meta` has the namespace rules and the consensus. This crate connects them to the
//! network. A handler converts a request, calls the component behind it, and converts the response.
//! Recovery is implemented in `arustio-client`, and this crate only schedules it.
//!
//! A server runs the service in this order:
//!
//! 1. [`MetadataService::prepare`] checks the data directory and the keys.
//! 2. [`serve_grpc`] serves the result of [`MetadataService::handlers`].
//! 3. [`MetadataNodeStarter::run`] bootstraps or joins the cluster, and opens the engines.
//! 4. After [`MetadataService::wait_for_leader`], [`MetadataService::start_jobs`] starts the jobs.
//! 5. To shut down, it stops the jobs, calls [`MetadataService::step_down`], stops the handlers and
//!    calls [`MetadataService::close`].
#![forbid(unsafe_code)]

mod auth;
mod bootstrap;
mod cache_policy;
pub mod config;
mod deferred;
mod engines;
pub mod error;
mod handshake;
mod jobs;
mod key_store;
mod liveness;
mod metrics;
mod node;
mod raft_transport;
mod reader_refresh;
mod rpc;
mod seal;
mod service;
mod store_issuers;
mod usage;

pub use engines::Engine;
pub use node::start::MetadataNodeStarter;
pub use rpc::users::LoginCallback;
pub use rpc::{Services, serve_grpc};
pub use service::{HandlerDependencies, MetadataService, OwnClient, S3EndpointSettings};

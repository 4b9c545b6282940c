//! Arustio's metadata service: a member of the Raft group, and its gRPC handlers.
//!
//! `arustio-meta` has the namespace rules and the consensus. This crate connects them to the
//! network. A handler converts a request, calls the component behind it, and converts the response.
//! Recovery is implemented in `arustio-client`, and this crate only schedules it.
//!
//! A request passes through `identity` and `limits`, which follow its row in `rpc_table`, to its
//! handler in `rpc`. The handlers and the `jobs` work on one `node`, which is assembled from `raft`,
//! `secrets`, `block_nodes`, `usage` and `data_sets`.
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

mod backup;
mod block_nodes;
pub mod config;
mod data_sets;
mod deferred;
pub mod error;
mod identity;
mod jobs;
mod limits;
mod metrics;
mod node;
mod own_client;
mod raft;
mod reader_refresh;
mod rpc;
mod rpc_table;
mod secrets;
mod service;
mod statuses;
mod usage;

pub use backup::BackupSource;
pub use node::start::MetadataNodeStarter;
pub use own_client::OwnClient;
pub use raft::engines::Engine;
pub use raft::probe::{ProbedServers, probe_servers};
pub use rpc::users::LoginCallback;
pub use rpc::{Services, serve_grpc};
pub use service::{HandlerDependencies, MetadataService, S3EndpointSettings};

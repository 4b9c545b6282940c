//! Serves an Arustio namespace through the S3 API.
//!
//! Buckets are top-level directories, and keys are paths below them. An [`Endpoint`] turns one HTTP
//! request into calls of an [`arustio_client::Client`] that is authenticated as the request's user.
//! It stores nothing, so any number of endpoints can serve the same namespace. The caller accepts
//! connections, resolves keys ([`Accounts`]) and records requests ([`Observer`]).
//!
//! `docs/design/interfaces.md` explains the design.

#![forbid(unsafe_code)]

mod account;
mod accounts;
mod attributes;
mod auth;
mod budget;
mod cached_reads;
mod checksum;
mod chunked;
mod conditions;
mod context;
mod endpoint;
mod error;
mod handlers;
mod incoming;
mod names;
mod object;
mod observer;
mod operation;
mod payload;
mod range_reader;
mod response;
mod screen;
mod service;
mod settings;
mod sts;

pub use account::{Account, Accounts};
pub use accounts::{AccountCache, ClientFactory, KeyResolver, TokenExchanger};
pub use context::S3Peer;
pub use endpoint::Endpoint;
pub use observer::{Observer, RequestRecord};
pub use response::Body;
pub use settings::Settings;

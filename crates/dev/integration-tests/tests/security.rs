//! Tests of authentication and access control. Each denial has a matching case that is allowed.

mod access_changes;
mod audit;
mod blocks;
mod capture;
mod floods;
mod grants;
mod join;
pub(crate) mod machine;
pub(crate) mod oidc;
mod prefetch;
mod reader_fills;
mod readers;
mod rotation;
mod rpcs;
mod s3_keys;
mod search;
mod tls;
mod users;
mod work_limits;
mod writers;

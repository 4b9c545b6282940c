//! The parts of the client that other Arustio crates and their tests use.
//!
//! Nothing in this module is part of the public API, and any release may change it.

#[cfg(target_os = "linux")]
pub use arustio_client_core::system_mounts as mount_table;

pub use crate::client::loader::NodeLoader;
pub use crate::effects::progress::EffectProgress;
pub use crate::error::is_not_found;
pub use crate::fs::fuse_support::{FailedPublishes, FuseSupport, LockGrant, LockLease};
pub use crate::load::repair::{CacheRepair, LostBlocks};
pub use arustio_client_core::setters;

pub mod block {
    pub use crate::block::*;
}

pub mod cancellation {
    pub use crate::runtime::cancellation::CanceledChanges;
}

pub mod entropy {
    pub use crate::runtime::entropy::*;
}

pub mod identity {
    pub use crate::fs::identity::{decode_grants, invalid_response};
}

pub mod key_order {
    pub use crate::key_order::*;
}

pub mod metadata {
    pub use crate::metadata::*;
}

pub mod panics {
    pub use crate::runtime::panics::{contain_panics, is_panic_contained};
}

pub mod shared_buffers {
    pub use crate::runtime::shared_buffers::*;
}

#[cfg(feature = "slow-log")]
pub mod slow_log {
    pub use crate::telemetry::slow_log::*;
}

#[cfg(feature = "user-settings")]
pub mod user_settings {
    pub use crate::config::user_settings::*;
}

//! Protobuf conversions for sync lock requests and their results.

use arustio_types::meta::sync::{SyncLockResult, SyncRequest, SyncTarget};
use arustio_types::{InodeId, LogIndex};

use super::ConvertError;
use super::field::{message, millis, optional_text, required, required_duration, timestamp};
use crate::meta::v1 as wire;

impl From<&SyncTarget> for wire::SyncTarget {
    fn from(target: &SyncTarget) -> Self {
        Self {
            dir: target.dir.get(),
            name: target.name.clone(),
        }
    }
}

impl TryFrom<wire::SyncTarget> for SyncTarget {
    type Error = ConvertError;
    fn try_from(target: wire::SyncTarget) -> Result<Self, ConvertError> {
        Ok(Self {
            dir: InodeId::new(target.dir),
            name: optional_text(target.name, "sync.target.name")?,
        })
    }
}

impl From<&SyncRequest> for wire::SyncRequest {
    fn from(request: &SyncRequest) -> Self {
        Self {
            target: Some((&request.target).into()),
            max_age: request.max_age.and_then(millis),
            keep: request.keep,
            paused: request.paused,
        }
    }
}

impl TryFrom<wire::SyncRequest> for SyncRequest {
    type Error = ConvertError;
    fn try_from(request: wire::SyncRequest) -> Result<Self, ConvertError> {
        Ok(Self {
            target: message(request.target, "sync.target")?,
            max_age: request.max_age.map(Into::into),
            keep: request.keep,
            paused: request.paused,
        })
    }
}

impl From<&SyncLockResult> for wire::SyncLockResult {
    fn from(result: &SyncLockResult) -> Self {
        use wire::sync_lock_result::Kind;
        let kind = match result {
            SyncLockResult::Fresh { checked_at } => Kind::Fresh(wire::SyncFresh {
                checked_at: checked_at.millis(),
            }),
            SyncLockResult::Acquired { ticket, seen } => Kind::Acquired(wire::SyncAcquired {
                ticket: *ticket,
                seen: seen.get(),
            }),
            SyncLockResult::Busy { retry_in } => Kind::Busy(wire::SyncBusy {
                retry_in: millis(*retry_in),
            }),
        };
        Self { kind: Some(kind) }
    }
}

impl TryFrom<wire::SyncLockResult> for SyncLockResult {
    type Error = ConvertError;
    fn try_from(result: wire::SyncLockResult) -> Result<Self, ConvertError> {
        use wire::sync_lock_result::Kind;
        Ok(match required(result.kind, "sync.turn")? {
            Kind::Fresh(fresh) => Self::Fresh {
                checked_at: timestamp(fresh.checked_at),
            },
            Kind::Acquired(granted) => Self::Acquired {
                ticket: granted.ticket,
                seen: LogIndex::new(granted.seen),
            },
            Kind::Busy(busy) => Self::Busy {
                retry_in: required_duration(busy.retry_in, "sync.busy.retry_in")?,
            },
        })
    }
}

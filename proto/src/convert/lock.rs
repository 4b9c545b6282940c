//! Protobuf conversions for file locks.

use std::time::Duration;

use arustio_types::meta::lock::{
    HeldLock, LockKey, LockMode, LockPage, LockQuery, LockRequest, LockState,
};
use arustio_types::{InodeId, MountId, SessionId};

use super::ConvertError;
use super::field::{
    MAX_LIST_LEN, list, message, messages, path, required, text, timestamp, whole_millis,
};
use crate::meta::v1 as wire;

/// The maximum length of a host name, as in DNS.
const MAX_HOST_BYTES: usize = 255;

pub(super) fn encode_mode(mode: Option<LockMode>) -> i32 {
    i32::from(match mode {
        None => wire::LockMode::Unspecified,
        Some(LockMode::Shared) => wire::LockMode::Shared,
        Some(LockMode::Exclusive) => wire::LockMode::Exclusive,
    })
}

pub(super) fn decode_mode(code: i32) -> Result<Option<LockMode>, ConvertError> {
    match wire::LockMode::try_from(code) {
        Ok(wire::LockMode::Unspecified) => Ok(None),
        Ok(wire::LockMode::Shared) => Ok(Some(LockMode::Shared)),
        Ok(wire::LockMode::Exclusive) => Ok(Some(LockMode::Exclusive)),
        Err(_) => Err(ConvertError::Value {
            field: "lock.mode",
            value: code.into(),
        }),
    }
}

impl From<&LockKey> for wire::LockKey {
    fn from(key: &LockKey) -> Self {
        Self {
            mount: key.mount.get(),
            inode: key.inode.get(),
        }
    }
}

impl TryFrom<wire::LockKey> for LockKey {
    type Error = ConvertError;
    fn try_from(key: wire::LockKey) -> Result<Self, ConvertError> {
        Ok(Self {
            mount: MountId::new(key.mount),
            inode: InodeId::new(key.inode),
        })
    }
}

impl From<&LockRequest> for wire::LockRequest {
    fn from(request: &LockRequest) -> Self {
        Self {
            key: Some((&request.key).into()),
            mode: encode_mode(Some(request.mode)),
            path: request.path.as_str().to_owned(),
            host: request.host.clone(),
        }
    }
}

impl TryFrom<wire::LockRequest> for LockRequest {
    type Error = ConvertError;
    fn try_from(request: wire::LockRequest) -> Result<Self, ConvertError> {
        Ok(Self {
            key: message(request.key, "lock.key")?,
            mode: required(decode_mode(request.mode)?, "lock.mode")?,
            path: path(&request.path, "lock.path")?,
            host: text(request.host, MAX_HOST_BYTES, "lock.host")?,
        })
    }
}

impl From<&HeldLock> for wire::HeldLock {
    fn from(lock: &HeldLock) -> Self {
        Self {
            request: Some((&lock.request).into()),
            session: lock.session.get(),
            user: lock.user.clone(),
            since: lock.since.millis(),
        }
    }
}

impl TryFrom<wire::HeldLock> for HeldLock {
    type Error = ConvertError;
    fn try_from(lock: wire::HeldLock) -> Result<Self, ConvertError> {
        Ok(Self {
            request: message(lock.request, "lock.request")?,
            session: SessionId::new(lock.session),
            user: lock.user,
            since: timestamp(lock.since),
        })
    }
}

impl From<&LockQuery> for wire::QueryLock {
    fn from(query: &LockQuery) -> Self {
        Self {
            key: Some((&query.key).into()),
            session: query.session.get(),
            wanted: encode_mode(query.wanted),
            wait: query.wait,
        }
    }
}

impl TryFrom<wire::QueryLock> for LockQuery {
    type Error = ConvertError;
    fn try_from(query: wire::QueryLock) -> Result<Self, ConvertError> {
        Ok(Self {
            key: message(query.key, "lock.key")?,
            session: SessionId::new(query.session),
            wanted: decode_mode(query.wanted)?,
            wait: query.wait,
        })
    }
}

impl From<&LockState> for wire::LockState {
    fn from(state: &LockState) -> Self {
        Self {
            own: encode_mode(state.own),
            held: encode_mode(state.held),
            holder: state.holder.as_deref().map(Into::into),
            expires_in_millis: whole_millis(state.expires_in),
            is_wanted: state.is_wanted,
            is_reserved: state.is_reserved,
        }
    }
}

impl TryFrom<wire::LockState> for LockState {
    type Error = ConvertError;
    fn try_from(state: wire::LockState) -> Result<Self, ConvertError> {
        Ok(Self {
            own: decode_mode(state.own)?,
            held: decode_mode(state.held)?,
            holder: state
                .holder
                .map(HeldLock::try_from)
                .transpose()?
                .map(Box::new),
            expires_in: Duration::from_millis(state.expires_in_millis),
            is_wanted: state.is_wanted,
            is_reserved: state.is_reserved,
        })
    }
}

impl From<&LockPage> for wire::LockPage {
    fn from(page: &LockPage) -> Self {
        Self {
            locks: messages(&page.locks),
            next: page.next.clone().map(Into::into),
        }
    }
}

impl TryFrom<wire::LockPage> for LockPage {
    type Error = ConvertError;
    fn try_from(page: wire::LockPage) -> Result<Self, ConvertError> {
        Ok(Self {
            locks: list(page.locks, MAX_LIST_LEN, "locks")?,
            next: page.next.map(Into::into),
        })
    }
}

//! Protobuf conversions for pins.

use arustio_types::meta::pin::{Pin, PinRequest, PinStatus};
use arustio_types::{LogIndex, MountId, Timestamp};

use super::ConvertError;
use super::field::{message, millis, path, timestamp};
use crate::meta::v1 as wire;

impl From<&Pin> for wire::Pin {
    fn from(pin: &Pin) -> Self {
        Self {
            path: pin.path.as_str().to_owned(),
            mount: pin.mount.get(),
            files: pin.files,
            bytes: pin.bytes,
            expires: pin.expires.map(Timestamp::millis),
            changed_at: pin.changed_at.get(),
        }
    }
}

impl TryFrom<wire::Pin> for Pin {
    type Error = ConvertError;
    fn try_from(pin: wire::Pin) -> Result<Self, ConvertError> {
        Ok(Self {
            path: path(&pin.path, "pin.path")?,
            mount: MountId::new(pin.mount),
            files: pin.files,
            bytes: pin.bytes,
            expires: pin.expires.map(timestamp),
            changed_at: LogIndex::new(pin.changed_at),
        })
    }
}

impl From<&PinRequest> for wire::PinRequest {
    fn from(request: &PinRequest) -> Self {
        Self {
            path: request.path.as_str().to_owned(),
            files: request.files,
            bytes: request.bytes,
            ttl: request.ttl.and_then(millis),
            capacity: request.capacity,
        }
    }
}

impl TryFrom<wire::PinRequest> for PinRequest {
    type Error = ConvertError;
    fn try_from(request: wire::PinRequest) -> Result<Self, ConvertError> {
        Ok(Self {
            path: path(&request.path, "pin.path")?,
            files: request.files,
            bytes: request.bytes,
            ttl: request.ttl.map(Into::into),
            capacity: request.capacity,
        })
    }
}

impl From<&PinStatus> for wire::PinStatus {
    fn from(status: &PinStatus) -> Self {
        Self {
            pin: Some((&status.pin).into()),
            active: status.active,
            unprotected_bytes: status.unprotected_bytes,
        }
    }
}

impl TryFrom<wire::PinStatus> for PinStatus {
    type Error = ConvertError;
    fn try_from(status: wire::PinStatus) -> Result<Self, ConvertError> {
        Ok(Self {
            pin: message(status.pin, "pin_status.pin")?,
            active: status.active,
            unprotected_bytes: status.unprotected_bytes,
        })
    }
}

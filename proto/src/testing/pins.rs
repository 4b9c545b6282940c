//! Proptest strategies for pins.

use arustio_types::meta::Command;
use arustio_types::meta::pin::{Pin, PinRequest, PinStatus};
use arustio_types::{LogIndex, MountId, Timestamp};
use proptest::option::of;
use proptest::prelude::*;

use super::{duration, path};

pub(super) fn command() -> BoxedStrategy<Command> {
    let pin = (path(), any::<[u64; 3]>(), of(duration()));
    let pin = pin.prop_map(|(path, [files, bytes, capacity], ttl)| {
        Command::Pin(PinRequest {
            path,
            files,
            bytes,
            ttl,
            capacity,
        })
    });
    prop_oneof![pin, path().prop_map(|path| Command::Unpin { path })].boxed()
}

pub(super) fn status() -> BoxedStrategy<PinStatus> {
    let fields = (path(), any::<[u64; 5]>(), of(any::<i64>()), any::<bool>());
    let status = fields.prop_map(|(path, numbers, expires, active)| {
        let [mount, files, bytes, changed_at, unprotected_bytes] = numbers;
        let pin = Pin {
            path,
            mount: MountId::new(mount),
            files,
            bytes,
            expires: expires.map(Timestamp::from_millis),
            changed_at: LogIndex::new(changed_at),
        };
        PinStatus {
            pin,
            active,
            unprotected_bytes,
        }
    });
    status.boxed()
}

//! Admits pins and cache quotas.
//!
//! A pin's record reserves space. It does not list the files: the leader derives them from the
//! namespace. The pins of a mount never exceed its quota, and are deleted with the mount.

use arustio_types::meta::command::{Outcome, Rejection};
use arustio_types::meta::pin::{MAX_PINNED_FILES, MAX_PINS, Pin, PinRequest, PinStatus};
use arustio_types::{BlockSize, ByteSize, ErrorKind, FsPath, MountId, Timestamp};

use super::txn::{Context, Read, Step, Txn};
use super::{resolve, settings};
use crate::engine::{Family, key};

/// The cache space that a file can take in addition to its size: one page for the header of its
/// last block, and one for padding.
const FILE_OVERHEAD_BYTES: u64 = 8192;

/// Creates or replaces the pin on a path, and deletes the pins that have expired.
pub(crate) fn pin(txn: &mut Txn<'_>, ctx: &Context, request: &PinRequest) -> Step<Outcome> {
    let path = &request.path;
    let reject = |kind, message: String| Rejection::on(kind, path, message);
    let resolved = resolve::lookup(txn, path)?
        .map_err(|_| reject(ErrorKind::NotFound, "no such file or directory".to_owned()))?;
    let mut mounts = txn.mounts()?.into_iter().map(|mount| mount.spec.path);
    if let Some(inner) = mounts.find(|inner| inner != path && inner.starts_with(path)) {
        let message = format!("it contains the mount {inner}; pin paths within one mount");
        return Err(reject(ErrorKind::InvalidArgument, message).into());
    }
    let mount = resolved.mount_ctx.ok_or_else(|| {
        let message = "it is not in a mount; see: arustio fs list".to_owned();
        reject(ErrorKind::InvalidArgument, message)
    })?;
    let pin = Pin {
        path: path.clone(),
        mount: mount.id(),
        files: request.files,
        bytes: request.bytes,
        expires: request.ttl.map(|ttl| ctx.now.plus(ttl)),
        changed_at: ctx.log_index,
    };
    delete_if(txn, |other| {
        other.path == *path || other.is_expired(ctx.now)
    })?;
    let quota = settings::own(txn, &mount.entry.spec.path)?.cache_quota;
    check_fit(&pin, &all(txn)?, request.capacity, quota)
        .map_err(|message| reject(ErrorKind::NoSpace, message))?;
    txn.put(Family::Jobs, key::pin(path.as_str()), &pin);
    Ok(Outcome::Done)
}

/// Returns the reason why `pin` does not fit in addition to `others`, if it does not.
fn check_fit(
    pin: &Pin,
    others: &[Pin],
    capacity: u64,
    quota: Option<ByteSize>,
) -> Result<(), String> {
    const ADVICE: &str = "pin less, or remove a pin (see: arustio fs pins)";
    let human = |bytes| ByteSize(bytes).human();
    if others.len() >= MAX_PINS {
        return Err(format!(
            "the cluster has the maximum of {MAX_PINS} pins; {ADVICE}"
        ));
    }
    let files = sum(others.iter().map(|other| other.files)).saturating_add(pin.files);
    if files > MAX_PINNED_FILES {
        return Err(format!(
            "{files} files would be pinned, but the limit is {MAX_PINNED_FILES}; {ADVICE}"
        ));
    }
    let taken = bytes_in_mount(others, pin.mount);
    if let Some(quota) = quota.filter(|quota| taken.saturating_add(pin.bytes) > quota.get()) {
        return Err(format!(
            "it needs {}, but the mount's cache.quota is {}, of which other pins take {}; raise \
             the quota, {ADVICE}",
            human(pin.bytes),
            quota.human(),
            human(taken)
        ));
    }
    let space = |pin: &Pin| pin.bytes.saturating_add(pin.files * FILE_OVERHEAD_BYTES);
    let taken = sum(others.iter().map(space));
    if taken.saturating_add(space(pin)) > capacity {
        return Err(format!(
            "it needs {}, but pins may take {} of the cache, of which other pins take {}; add \
             cache capacity, {ADVICE}",
            human(space(pin)),
            human(capacity),
            human(taken)
        ));
    }
    Ok(())
}

/// Removes the pin on exactly `path`.
pub(crate) fn unpin(txn: &mut Txn<'_>, path: &FsPath) -> Step<Outcome> {
    let record_key = key::pin(path.as_str());
    if txn.raw(Family::Jobs, &record_key)?.is_none() {
        let message = "there is no pin on exactly this path; see: arustio fs pins";
        return Err(Rejection::on(ErrorKind::NotFound, path, message).into());
    }
    txn.delete(Family::Jobs, record_key);
    Ok(Outcome::Done)
}

/// Rejects a quota unless `path` is a mount point whose pins fit in it at the time `now`.
pub(crate) fn check_quota(
    txn: &mut Txn<'_>,
    now: Timestamp,
    path: &FsPath,
    quota: ByteSize,
) -> Step<()> {
    let mut mounts = txn.mounts()?.into_iter();
    let Some(mount) = mounts.find(|mount| mount.spec.path == *path) else {
        let message = "cache.quota can be set only on a mount point; see: arustio fs list";
        return Err(Rejection::on(ErrorKind::InvalidArgument, path, message).into());
    };
    delete_if(txn, |pin| pin.is_expired(now))?;
    let pinned = ByteSize(bytes_in_mount(&all(txn)?, mount.id));
    if pinned.get() > quota.get() {
        let message = format!(
            "the mount's pins take {}, which exceeds this quota; first remove a pin (see: arustio \
             fs pins)",
            pinned.human()
        );
        return Err(Rejection::on(ErrorKind::Conflict, path, message).into());
    }
    Ok(())
}

/// Returns the block size that applies where the tree at `path` overlaps a pin, for each such pin
/// that has not expired at the time `now`.
pub(crate) fn block_sizes(txn: &Txn<'_>, now: Timestamp, path: &FsPath) -> Read<Vec<BlockSize>> {
    let mut sizes = Vec::new();
    for pin in all(txn)?.iter().filter(|pin| !pin.is_expired(now)) {
        let overlap = if pin.path.starts_with(path) {
            &pin.path
        } else if path.starts_with(&pin.path) {
            path
        } else {
            continue;
        };
        sizes.push(settings::effective(txn, overlap)?.effective_block_size());
    }
    Ok(sizes)
}

/// Rejects a change to the settings of `path` unless [`block_sizes`] still returns `before`.
/// Readers would not find the pinned blocks under another block size.
pub(crate) fn check_block_sizes(
    txn: &Txn<'_>,
    now: Timestamp,
    path: &FsPath,
    before: &[BlockSize],
) -> Step<()> {
    if block_sizes(txn, now, path)? == before {
        return Ok(());
    }
    let message = "changing block.size would uncache pinned files; an administrator must first \
                   remove the pin (see: arustio fs pins)";
    Err(Rejection::on(ErrorKind::Conflict, path, message).into())
}

/// Returns the quota of each mount that has one.
pub(crate) fn quotas(txn: &Txn<'_>) -> Read<Vec<(MountId, ByteSize)>> {
    let mut quotas = Vec::new();
    if txn.has_settings()? {
        for mount in txn.mounts()? {
            let quota = settings::own(txn, &mount.spec.path)?.cache_quota;
            quotas.extend(quota.map(|quota| (mount.id, quota)));
        }
    }
    Ok(quotas)
}

/// Returns all pins, including expired ones. The server fills in their status.
pub(crate) fn list(txn: &Txn<'_>) -> Read<Vec<PinStatus>> {
    let status = |pin| PinStatus {
        pin,
        active: false,
        unprotected_bytes: 0,
    };
    Ok(all(txn)?.into_iter().map(status).collect())
}

/// Deletes the pins for which `is_selected` returns `true`.
pub(crate) fn delete_if(txn: &mut Txn<'_>, is_selected: impl Fn(&Pin) -> bool) -> Read<()> {
    for pin in all(txn)?.into_iter().filter(is_selected) {
        txn.delete(Family::Jobs, key::pin(pin.path.as_str()));
    }
    Ok(())
}

/// Returns the number of pins in `mount` that have not expired.
pub(crate) fn count_in_mount(txn: &Txn<'_>, now: Timestamp, mount: MountId) -> Read<usize> {
    let is_counted = |pin: &&Pin| pin.mount == mount && !pin.is_expired(now);
    Ok(all(txn)?.iter().filter(is_counted).count())
}

fn all(txn: &Txn<'_>) -> Read<Vec<Pin>> {
    txn.records(Family::Jobs, key::ALL_PINS, key::ALL_PINS, MAX_PINS)
}

fn bytes_in_mount(pins: &[Pin], mount: MountId) -> u64 {
    sum(pins
        .iter()
        .filter(|pin| pin.mount == mount)
        .map(|pin| pin.bytes))
}

fn sum(numbers: impl Iterator<Item = u64>) -> u64 {
    numbers.fold(0, u64::saturating_add)
}

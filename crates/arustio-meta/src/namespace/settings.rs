//! Per-path settings, which everything under the path inherits.
//!
//! Settings belong to the path and not to the inode. They can be set before the path exists, and
//! they survive when the file or directory is replaced.

use arustio_types::ErrorKind;
use arustio_types::FsPath;
use arustio_types::meta::command::{Outcome, Rejection};
use arustio_types::meta::mount::WriteType;
use arustio_types::meta::setting::{Origin, PathConf};

use super::txn::{Context, Read, Step, Txn};
use crate::engine::Family;

/// Returns the settings that are set on exactly `path`, without inherited ones.
pub(crate) fn own(txn: &Txn<'_>, path: &FsPath) -> Read<PathConf> {
    let stored = txn.get(Family::Settings, path.as_str().as_bytes())?;
    Ok(stored.unwrap_or_default())
}

/// Returns the settings in effect for `path`: its own, combined with those inherited from its
/// ancestors.
pub(crate) fn effective(txn: &Txn<'_>, path: &FsPath) -> Read<PathConf> {
    if !txn.has_settings()? {
        return Ok(PathConf::default());
    }
    let mut conf = PathConf::default();
    for ancestor in path.ancestors() {
        conf = own(txn, &ancestor)?.inherit_from(&conf);
    }
    // A quota belongs to one mount, and does not apply to the mounts under it.
    conf.cache_quota = None;
    Ok(own(txn, path)?.inherit_from(&conf))
}

/// Returns, for each setting in effect for `path`, the path on which it was set.
pub(crate) fn origins(txn: &Txn<'_>, path: &FsPath) -> Read<Vec<Origin>> {
    let mut found: Vec<Origin> = Vec::new();
    let mut paths = path.ancestors();
    paths.push(path.clone());
    // The setting on the nearest path takes precedence.
    for (distance, path) in paths.into_iter().rev().enumerate() {
        let mut conf = own(txn, &path)?;
        conf.cache_quota = conf.cache_quota.filter(|_| distance == 0);
        for (key, _) in conf.entries() {
            if !found.iter().any(|origin| origin.key == key) {
                let key = key.to_owned();
                let path = path.clone();
                found.push(Origin { key, path });
            }
        }
    }
    Ok(found)
}

/// Returns `true` if any path strictly under `path` has settings.
pub(crate) fn any_below(txn: &Txn<'_>, path: &FsPath) -> Read<bool> {
    Ok(txn.has_settings()? && txn.any(Family::Settings, child_prefix(path).as_bytes())?)
}

fn child_prefix(path: &FsPath) -> String {
    if path.is_root() {
        "/".to_owned()
    } else {
        format!("{path}/")
    }
}

/// Applies `set` to the settings of `path`, then removes the keys in `unset`.
pub(crate) fn change(
    txn: &mut Txn<'_>,
    ctx: &Context,
    path: &FsPath,
    set: &PathConf,
    unset: &[String],
) -> Step<Outcome> {
    let mut conf = set.inherit_from(&own(txn, path)?);
    if conf.write_type == Some(WriteType::AsyncThrough) && !ctx.limits.stores_async_through {
        conf.write_type = Some(WriteType::CacheThrough);
    }
    for key in unset {
        conf.unset(key)
            .map_err(|error| Rejection::on(ErrorKind::InvalidArgument, path, error.to_string()))?;
    }
    let record_key = path.as_str().as_bytes().to_vec();
    if conf.is_empty() {
        txn.delete(Family::Settings, record_key)
    } else {
        txn.put(Family::Settings, record_key, &conf)
    }
    Ok(Outcome::Done)
}

/// Deletes the settings of every path strictly under `path`.
pub(crate) fn delete_below(txn: &mut Txn<'_>, path: &FsPath) -> Read<()> {
    for record_key in txn.keys(Family::Settings, child_prefix(path).as_bytes(), usize::MAX)? {
        // The key of `/` matches its own child prefix, and must be kept.
        if record_key != path.as_str().as_bytes() {
            txn.delete(Family::Settings, record_key);
        }
    }
    Ok(())
}

//! Dumps the records of a path and of everything under it.
//!
//! Directory entries and inodes are found by walking the tree. Mounts, settings, intents and
//! effects are selected by their paths. Records that belong to no path (sessions, block nodes,
//! counters) are omitted.

use std::collections::BTreeMap;
use std::io::Write;

use arustio_types::meta::effect::{Effect, EffectKind};
use arustio_types::meta::intent::Intent;
use arustio_types::meta::mount::MountEntry;
use arustio_types::{FsPath, MountId, UfsKey};

use super::dump::{DumpError, dump_family, write_record};
use crate::engine::record::Record;
use crate::engine::{Family, KvEngine, key};
use crate::namespace::tree;
use crate::namespace::txn::Txn;

/// Writes one line of JSON for each record at or under `path`, and returns the number of lines.
///
/// Fails if `path` does not exist, if the tree cannot be read, or if writing to `out` fails.
pub fn dump_subtree(
    engine: &dyn KvEngine,
    path: &FsPath,
    out: &mut dyn Write,
) -> Result<u64, DumpError> {
    let txn = Txn::new(engine);
    let mut count = dump_entries(&txn, path, out)?;
    let mounts = txn.mounts()?.into_iter();
    let mounts: BTreeMap<MountId, FsPath> =
        mounts.map(|entry| (entry.id, entry.spec.path)).collect();
    let is_in_subtree = |other: &FsPath| other.starts_with(path);
    count += dump_family(engine, Family::Mounts, out, &mut |_, value| {
        MountEntry::decode(value).is_ok_and(|entry| is_in_subtree(&entry.spec.path))
    })?;
    count += dump_family(engine, Family::Settings, out, &mut |record_key, _| {
        let settings_path = std::str::from_utf8(record_key)
            .ok()
            .and_then(|record_key| FsPath::new(record_key).ok());
        settings_path.is_some_and(|settings_path| is_in_subtree(&settings_path))
    })?;
    count += dump_family(engine, Family::Intents, out, &mut |record_key, value| {
        record_key.starts_with(key::RECORDS)
            && Intent::decode(value).is_ok_and(|intent| is_in_subtree(&intent.path))
    })?;
    count += dump_family(engine, Family::Effects, out, &mut |record_key, value| {
        record_key.starts_with(key::RECORDS)
            && Effect::decode(value)
                .is_ok_and(|effect| affected_paths(&effect, &mounts).iter().any(is_in_subtree))
    })?;
    out.flush().map_err(DumpError::Output)?;
    Ok(count)
}

/// Dumps the directory entry and inode of `path` and of everything under it. Returns the number of
/// lines written.
fn dump_entries(txn: &Txn<'_>, path: &FsPath, out: &mut dyn Write) -> Result<u64, DumpError> {
    let mut inode_id = txn.root()?;
    let mut count = 0;
    let mut last_dentry = None;
    for name in path.components() {
        let entry = txn.dentry(inode_id, name)?;
        let entry = entry.ok_or_else(|| DumpError::Missing { path: path.clone() })?;
        last_dentry = Some((inode_id, name));
        inode_id = entry.child;
    }
    if let Some((parent, name)) = last_dentry {
        count += dump_record(txn, Family::Dentries, key::dentry(parent, name), out)?;
    }
    count += dump_record(txn, Family::Inodes, key::inode(inode_id), out)?;
    for node in tree::walk(txn, inode_id) {
        let node = node?;
        let name = key::dentry(node.parent, &node.name);
        count += dump_record(txn, Family::Dentries, name, out)?;
        count += dump_record(txn, Family::Inodes, key::inode(node.id), out)?;
    }
    Ok(count)
}

/// Dumps one record if it exists. Returns the number of lines written, 0 or 1.
fn dump_record(
    txn: &Txn<'_>,
    family: Family,
    record_key: Vec<u8>,
    out: &mut dyn Write,
) -> Result<u64, DumpError> {
    let Some(value) = txn.raw(family, &record_key)? else {
        return Ok(0);
    };
    write_record(family, &record_key, &value, out)?;
    Ok(1)
}

/// Returns the namespace paths of the objects that `effect` applies to. `mounts` maps each mount to
/// its mount point.
fn affected_paths(effect: &Effect, mounts: &BTreeMap<MountId, FsPath>) -> Vec<FsPath> {
    let keys = match &effect.kind {
        EffectKind::Delete { key, .. } | EffectKind::PutMarker { key, .. } => vec![key],
        EffectKind::DeleteTree { prefix, .. } => vec![prefix],
        EffectKind::Rename { from, to, .. } => vec![from, to],
        EffectKind::RenameTree(tree) => vec![&tree.from, &tree.to],
        EffectKind::LostFile {
            old_path, new_path, ..
        } => return vec![old_path.clone(), new_path.clone()],
    };
    let Some(mount) = mounts.get(&effect.mount) else {
        return Vec::new();
    };
    let path = |key: &UfsKey| {
        let relative = key.as_str();
        let relative = relative.strip_suffix('/').unwrap_or(relative);
        mount.join_relative(relative).ok()
    };
    keys.into_iter().filter_map(path).collect()
}

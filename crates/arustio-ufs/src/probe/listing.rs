//! Tests the listing order and the directory markers of an S3-compatible store.
//!
//! A sync removes the entries that a listing lacks, so the store's own order is used only after a
//! test has shown that it is byte order.

use arustio_types::{Classify as _, ErrorKind, UfsKey};
use futures::TryStreamExt as _;
use futures::future::join_all;

use super::scratch::{Scratch, unsupported};
use crate::error::{Result, UfsError};
use crate::key::just_before;
use crate::ufs::{UfsListOptions, UnderFileSystem};

/// The keys of the test directory, in byte order. Sorting by path component moves `a/1` forward.
const TEST_KEYS: [&str; 6] = ["a-b/1", "a.b", "a/1", "b", "b-c", "empty/"];
/// The same keys in a listing with a delimiter.
const TEST_CHILDREN: [&str; 6] = ["a-b/", "a.b", "a/", "b", "b-c", "empty/"];
/// How many existing keys are searched for one that reveals the order: one page.
const MAX_SAMPLED_KEYS: usize = 1000;

impl Scratch<'_> {
    /// Returns whether the store lists test objects in byte order. Fails if not even `sorting`, a
    /// handle that sorts its listings, returns them correctly.
    pub(super) async fn test_listing(&self, sorting: &dyn UnderFileSystem) -> Result<bool> {
        let dir = self.new_key("/");
        let track = |name: &str| self.track(UfsKey::new(&format!("{dir}{name}")));
        let children = TEST_CHILDREN.map(track);
        let keys = TEST_KEYS.map(track);
        for written in join_all(keys.iter().map(|key| self.put(key, ""))).await {
            written?;
        }
        if lists_exactly(self.ufs, &dir, &keys, &children).await? {
            Ok(true)
        } else if lists_exactly(sorting, &dir, &keys, &children).await? {
            Ok(false)
        } else {
            Err(unusable_listings(sorting))
        }
    }

    /// Returns whether the store still lists a common prefix after its only object is deleted.
    pub(super) async fn lists_deleted_prefixes(&self) -> Result<bool> {
        let dir = self.new_key("/");
        let prefix = self.track(UfsKey::new(&format!("{dir}a/")));
        let key = self.track(UfsKey::new(&format!("{prefix}1")));
        self.put(&key, "").await?;
        self.delete(key).await?;
        let listed = ordered_keys(self.ufs, UfsListOptions::level(dir.as_str())).await?;
        Ok(listed.is_some_and(|keys| keys.contains(&prefix)))
    }
}

/// Returns whether the keys that `ufs` already has show that it lists in byte order. Writes
/// nothing. Fails if they show an order that `sorting` cannot correct.
pub(super) async fn infer_byte_order(
    ufs: &dyn UnderFileSystem,
    sorting: &dyn UnderFileSystem,
) -> Result<bool> {
    let sample = UfsListOptions {
        limit: Some(MAX_SAMPLED_KEYS),
        ..UfsListOptions::default()
    };
    let Some(keys) = ordered_keys(ufs, sample.clone()).await? else {
        let sorted = ordered_keys(sorting, sample).await?;
        return sorted.map(|_| false).ok_or_else(|| unusable_listings(ufs));
    };
    let after = |start_after| UfsListOptions {
        start_after,
        limit: Some(2),
        ..UfsListOptions::default()
    };
    // Only in byte order does `a/1` follow `a.`.
    let mut dirs = keys.iter().filter_map(|key| key.as_str().split_once('/'));
    if let Some((dir, _)) = dirs.find(|(dir, _)| !dir.is_empty()) {
        let dir = format!("{dir}/");
        let found = ordered_keys(ufs, after(just_before(&dir))).await?;
        return Ok(found
            .iter()
            .flatten()
            .any(|key| key.as_str().starts_with(&dir)));
    }
    // Only in byte order does `a.b` not follow `a/0`.
    let mut stems = keys
        .iter()
        .filter_map(|key| key.as_str().split_once(|it| it < '/'));
    let Some((stem, _)) = stems.find(|(stem, _)| !stem.is_empty()) else {
        return Ok(false);
    };
    let start = UfsKey::new(&format!("{stem}/0"));
    Ok(ordered_keys(ufs, after(Some(start))).await?.is_some())
}

/// Returns whether listings of `dir`, from its start and from its middle, have the expected keys.
async fn lists_exactly(
    ufs: &dyn UnderFileSystem,
    dir: &UfsKey,
    keys: &[UfsKey; 6],
    children: &[UfsKey; 6],
) -> Result<bool> {
    let all = UfsListOptions::all(dir.as_str());
    let rest = UfsListOptions {
        start_after: Some(keys[1].clone()),
        ..all.clone()
    };
    let level = UfsListOptions::level(dir.as_str());
    for (options, expected) in [(all, &keys[..]), (rest, &keys[2..]), (level, &children[..])] {
        let mut found = ordered_keys(ufs, options).await?.unwrap_or_default();
        // A store with real directories may report a marker for each.
        found.retain(|key| !key.as_str().ends_with('/') || expected.contains(key));
        if found != expected {
            return Ok(false);
        }
    }
    Ok(true)
}

/// Returns the keys and common prefixes of a listing, or `None` if the backend rejects its order.
async fn ordered_keys(
    ufs: &dyn UnderFileSystem,
    options: UfsListOptions,
) -> Result<Option<Vec<UfsKey>>> {
    let mut pages = ufs.list(UfsListOptions {
        limit: options.limit.or(Some(MAX_SAMPLED_KEYS)),
        ..options
    });
    let mut keys = Vec::new();
    loop {
        match pages.try_next().await {
            Ok(Some(page)) => {
                keys.extend(page.entries.into_iter().map(|entry| entry.key));
                keys.extend(page.common_prefixes);
            }
            Ok(None) => break,
            Err(error) if error.kind() == ErrorKind::Unsupported => return Ok(None),
            Err(error) => return Err(error),
        }
    }
    keys.sort();
    Ok(Some(keys))
}

fn unusable_listings(ufs: &dyn UnderFileSystem) -> UfsError {
    unsupported(
        ufs,
        "listing all objects and directory markers in order",
        "files would be missing from the mount, so use another server or bucket",
    )
}

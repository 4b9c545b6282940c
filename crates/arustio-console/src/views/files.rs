//! The views of the file browser. Their cost does not depend on the size of a directory.
//!
//! They show what the namespace has, and query the store only for a path or a directory that has
//! never been loaded. Browsing therefore does not reset the metadata age that it displays.

use std::time::Duration;

use arustio_client::{
    ByteSize, CacheControl as _, CachedRange, Client, ErrorKind, FileStatus, FileSystem as _,
    Freshness, FsError, FsPath, ListOptions, NodeShare, Result, StatOptions,
};
use futures::{StreamExt as _, TryStreamExt as _};
use serde_json::{Value, json};
use tokio::time::timeout;

/// The number of entries in a page.
const PAGE_ENTRIES: usize = 100;
/// The maximum number of entries that one request adds up for a directory.
const MAX_SCANNED_ENTRIES: usize = 5_000;
/// How long a page waits for a store before it shows the entries that the namespace has.
const LOAD_TIMEOUT: Duration = Duration::from_secs(5);
/// The maximum number of cached ranges in an explanation.
const MAX_RANGES: usize = 1_000;

/// Returns the entries of the directory `path` whose names sort after `after`. The page can
/// lack entries of the store only if it has a `load_error`, or if the directory was loaded earlier.
pub(super) async fn page(client: &Client, path: &FsPath, after: Option<String>) -> Result<Value> {
    let directory = known_status(client, path).await?;
    if !directory.is_dir() {
        return Err(FsError::on(ErrorKind::NotADirectory, path, "it is a file"));
    }
    let options = ListOptions::new().start_after(after);
    let (loaded, load_error) = if is_loaded(&directory) {
        (None, None)
    } else {
        let load = first_entries(client, path, options.clone().seek_in_store(true));
        match timeout(LOAD_TIMEOUT, load).await {
            Ok(Ok(entries)) => (Some(entries), None),
            Ok(Err(error)) => (None, Some(error.to_string())),
            Err(_) => (None, Some("listing the store takes too long".to_owned())),
        }
    };
    // A stale read could miss the entries that have just been loaded.
    let mut entries = match loaded {
        Some(entries) => entries,
        None => first_entries(client, path, options.freshness(Freshness::StaleOk)).await?,
    };
    let has_more = entries.len() > PAGE_ENTRIES;
    entries.truncate(PAGE_ENTRIES);
    let cached = client.cached_bytes(&entries).await?;
    let rows = entries.iter().zip(cached).map(|(entry, cached)| {
        json!({
            "name": entry.path.name(),
            "type": entry_type(entry),
            "size": entry.size,
            "modified": entry.modified.millis(),
            "cached": cached,
        })
    });
    Ok(json!({"rows": Vec::from_iter(rows), "has_more": has_more, "load_error": load_error}))
}

/// Returns the total and the cached size of the files under `path`. `is_complete` is false if they
/// are only a sample, because the tree is large or has not been loaded.
pub(super) async fn usage(client: &Client, path: &FsPath) -> Result<Value> {
    let top = client
        .stat(path, StatOptions::new().freshness(Freshness::StaleOk))
        .await?;
    let entries = client.list(
        path,
        ListOptions::new()
            .recursive(true)
            .freshness(Freshness::StaleOk),
    );
    let mut entries: Vec<_> = entries.take(MAX_SCANNED_ENTRIES + 1).try_collect().await?;
    let is_complete =
        entries.len() <= MAX_SCANNED_ENTRIES && is_loaded(&top) && entries.iter().all(is_loaded);
    entries.retain(|entry| !entry.is_dir());
    let size = entries.iter().map(|file| file.size);
    let mut cached = client.cached_bytes(&entries).await?.into_iter();
    Ok(json!({
        "size": size.fold(0, u64::saturating_add),
        "cached": cached.try_fold(0, |sum: u64, bytes| Some(sum.saturating_add(bytes?))),
        "is_complete": is_complete,
    }))
}

/// Returns what `arustio fs explain` shows. It omits the target of a symbolic link, which is that
/// file's content.
pub(super) async fn explain(client: &Client, path: &FsPath) -> Result<Value> {
    let explanation = client.explain(path).await?;
    let status = &explanation.status;
    let settings = &explanation.settings;
    let setting = |(key, value): (&str, String)| {
        let origin = settings.origin(key).map(FsPath::as_str);
        json!({"key": key, "value": value, "origin": origin})
    };
    let node = |share: &NodeShare| {
        json!({
            "id": share.node.id.get(),
            "address": share.node.address,
            "owned_blocks": share.owned_blocks,
            "cached": share.cached_bytes,
        })
    };
    let range = |range: &CachedRange| {
        json!({
            "start": range.range.start,
            "end": range.range.end,
            "cached": range.cached_bytes,
            "nodes": Vec::from_iter(range.nodes.iter().map(|node| node.get())),
        })
    };
    let mount = explanation.mount.as_ref();
    let pins = explanation.pins.as_ref();
    let pins = pins.map(|pins| Vec::from_iter(pins.iter().map(|it| it.pin.path.as_str())));
    let cost = explanation.cost.map(|cost| {
        json!({
            "cache_bytes": cost.cache_bytes,
            "store_bytes": cost.store_bytes,
            "store_requests": cost.store_reads + cost.store_checks,
        })
    });
    Ok(json!({
        "type": entry_type(status),
        "size": status.size,
        "modified": status.modified.millis(),
        "block_size": status.block_size.bytes(),
        "content_id": status.content_id().map(|id| id.to_string()),
        "object_key": status.source.as_ref().map(|source| source.key.to_string()),
        "object_version": status.source.as_ref().map(|source| source.version.identity.to_string()),
        "mount": mount.map(|it| json!({"path": it.spec.path.as_str(), "uri": it.spec.uri})),
        "quota": explanation.cache_quota.map(ByteSize::get),
        "pins": pins,
        "metadata_age": explanation.metadata_age.map(|age| age.as_secs()),
        "is_metadata_expired": explanation.is_metadata_expired,
        "settings": Vec::from_iter(explanation.settings_with_defaults().into_iter().map(setting)),
        "nodes": Vec::from_iter(explanation.nodes.iter().map(node)),
        "ranges": Vec::from_iter(explanation.ranges.iter().take(MAX_RANGES).map(range)),
        "total_ranges": explanation.ranges.len(),
        "cost": cost,
    }))
}

/// Returns the entries of a page, and one more if there is a next page.
async fn first_entries(
    client: &Client,
    path: &FsPath,
    options: ListOptions,
) -> Result<Vec<FileStatus>> {
    let entries = client.list(path, options);
    entries.take(PAGE_ENTRIES + 1).try_collect().await
}

/// Returns the status of `path`, and queries the store only if the namespace does not have it.
async fn known_status(client: &Client, path: &FsPath) -> Result<FileStatus> {
    match client
        .stat(path, StatOptions::new().freshness(Freshness::StaleOk))
        .await
    {
        Err(error) if error.kind() == ErrorKind::NotFound => {
            client.stat(path, StatOptions::new()).await
        }
        result => result,
    }
}

/// Returns `false` for a directory whose entries have not all been loaded from its store.
fn is_loaded(entry: &FileStatus) -> bool {
    !entry.is_dir() || entry.loaded || entry.mount.is_none()
}

fn entry_type(entry: &FileStatus) -> &'static str {
    match (entry.mount_point, entry.is_dir(), &entry.target) {
        (true, ..) => "mount",
        (_, true, _) => "directory",
        (_, _, Some(_)) => "link",
        _ => "file",
    }
}

//! `fs explain`: shows what determines the cost of reading a path.

use std::ffi::OsStr;

use arustio_client::{CachedRange, Client, Explanation, FsError, NodeShare, ReadCost};
use arustio_types::meta::pin::PinStatus;
use arustio_types::{ByteSize, FsPath, NodeId};
use serde_json::{Map, Value, json};

use crate::output::{
    Output, age, counted, entry_json, local_time, mount_json, percent, printable, rfc3339, size,
};
use crate::path_args::{fs_path, resolve_fuse_path};

/// The maximum number of ranges in the text output.
const MAX_PRINTED_RANGES: usize = 16;

/// Runs `fs explain`.
pub(crate) async fn explain(fs: &Client, out: &mut Output, path: &OsStr) -> Result<u8, FsError> {
    let path = fs_path(&resolve_fuse_path(fs, path).await?)?;
    let explanation = fs.explain(&path).await?;
    if out.is_json() {
        return out.object(&to_json(&explanation)).map(|()| 0);
    }
    for (mut label, lines) in sections(&explanation) {
        for line in lines {
            out.line(&format!("{label:<10}{}", printable(&line)))?;
            label = "";
        }
    }
    Ok(0)
}

/// Returns the label and the lines of each section of the text output.
fn sections(explanation: &Explanation) -> Vec<(&'static str, Vec<String>)> {
    let status = &explanation.status;
    let kind = if status.is_dir() {
        "directory".to_owned()
    } else {
        size(status.size, true)
    };
    let modified = local_time(status.modified);
    let path = format!("{} ({kind}, modified {modified})", status.path);
    let mount = explanation.mount.as_ref().map_or("none".to_owned(), |it| {
        let access = if it.spec.readonly { ", read-only" } else { "" };
        format!("{} at {} (ID {}{access})", it.spec.uri, it.spec.path, it.id)
    });
    let version = status.source.iter().map(|source| {
        let key = &source.key;
        let version = &source.version.identity;
        format!("{version} of the object {key}")
    });
    let setting = |(key, value): (&str, String)| match explanation.settings.origin(key) {
        Some(origin) => format!("{key}={value} (set on {origin})"),
        None => format!("{key}={value} (default)"),
    };
    let settings = explanation.settings_with_defaults().into_iter();
    let nodes = explanation.nodes.iter().filter_map(node_line);
    let quota = explanation
        .cache_quota
        .map(|quota| format!("{} for the whole mount", quota.human()));
    vec![
        ("path", vec![path]),
        ("mount", vec![mount]),
        ("quota", quota.into_iter().collect()),
        ("version", version.collect()),
        ("metadata", vec![metadata_line(explanation)]),
        ("settings", settings.map(setting).collect()),
        ("pinned", pin_lines(explanation)),
        ("cached", cached_lines(explanation)),
        ("nodes", nodes.collect()),
        ("read", explanation.cost.iter().map(cost_line).collect()),
    ]
}

fn metadata_line(explanation: &Explanation) -> String {
    let checked = match explanation.metadata_age {
        _ if explanation.is_newly_loaded => "loaded from the store by this command".to_owned(),
        Some(since) => format!("checked against the store {} ago", age(since)),
        None => "no check against the store is recorded".to_owned(),
    };
    let bound = explanation.metadata_max_age.map_or_else(
        || "never expires".to_owned(),
        |max| format!("trusted for {}", age(max)),
    );
    if explanation.is_metadata_expired {
        format!("{checked} ({bound}); the next lookup checks the store")
    } else {
        format!("{checked} ({bound}); the next lookup needs no store request")
    }
}

fn pin_lines(explanation: &Explanation) -> Vec<String> {
    let line = |status: &PinStatus| {
        let until = status.pin.expires.map(local_time);
        let until = until.map_or(String::new(), |time| format!(" until {time}"));
        let overflow = match status.unprotected_bytes {
            0 => String::new(),
            bytes => format!("; {} of that tree exceed the pin", size(bytes, true)),
        };
        format!("by the pin on {}{until}{overflow}", status.pin.path)
    };
    match explanation.pins.as_deref() {
        None => Vec::new(),
        Some([]) => vec!["no".to_owned()],
        Some(pins) => pins.iter().map(line).collect(),
    }
}

fn cached_lines(explanation: &Explanation) -> Vec<String> {
    let status = &explanation.status;
    let ranges = &explanation.ranges;
    let Some(cost) = explanation.cost else {
        return vec![if status.is_dir() {
            "see: arustio fs du -h PATH".to_owned()
        } else {
            "unknown, because the file has too many blocks".to_owned()
        }];
    };
    let mut lines = vec![format!(
        "{} ({} of {}, in blocks of {})",
        percent(Some(cost.cache_bytes), status.size),
        size(cost.cache_bytes, true),
        size(status.size, true),
        size(status.block_size.bytes(), true)
    )];
    lines.extend(ranges.iter().take(MAX_PRINTED_RANGES).map(range_line));
    if ranges.len() > MAX_PRINTED_RANGES {
        let more = ranges.len() - MAX_PRINTED_RANGES;
        lines.push(format!("and {more} more (--json lists all ranges)"));
    }
    lines
}

fn range_line(cached: &CachedRange) -> String {
    let CachedRange { range, nodes, .. } = cached;
    let ids: Vec<String> = nodes.iter().map(NodeId::to_string).collect();
    let location = match cached.cached_bytes {
        0 => "not cached".to_owned(),
        bytes if bytes == range.end - range.start => format!("on node {}", ids.join(", ")),
        bytes => format!("{} of it on node {}", size(bytes, true), ids.join(", ")),
    };
    let start = size(range.start, true);
    let end = size(range.end, true);
    format!("{start} to {end}: {location}")
}

/// Describes a node that owns or has a part of the file.
fn node_line(share: &NodeShare) -> Option<String> {
    let state = match share.cached_bytes {
        Some(0) | None if share.owned_blocks == 0 => return None,
        Some(bytes) => format!("has {}", size(bytes, true)),
        None => "does not respond to this host (arustio admin doctor)".to_owned(),
    };
    let node = &share.node;
    let owned = counted(share.owned_blocks, "block");
    Some(format!(
        "node {} at {} owns {owned} and {state}",
        node.id, node.address
    ))
}

fn cost_line(cost: &ReadCost) -> String {
    format!(
        "{} from the cache and {} from the store, with {} ({} HEAD, {} GET)",
        size(cost.cache_bytes, true),
        size(cost.store_bytes, true),
        counted(cost.store_checks + cost.store_reads, "store request"),
        cost.store_checks,
        cost.store_reads
    )
}

fn to_json(explanation: &Explanation) -> Value {
    let status = &explanation.status;
    let cost = explanation.cost;
    let setting = |(key, value): (&str, String)| {
        let from = explanation.settings.origin(key).map(FsPath::as_str);
        (key.to_owned(), json!({"value": value, "from": from}))
    };
    let settings = explanation.settings_with_defaults().into_iter();
    let range = |it: &CachedRange| {
        json!({
            "offset": it.range.start,
            "length": it.range.end - it.range.start,
            "cached_bytes": it.cached_bytes,
            "nodes": it.nodes.iter().map(|node| node.get()).collect::<Vec<_>>(),
        })
    };
    let node = |it: &NodeShare| {
        json!({
            "node": it.node.id.get(),
            "address": it.node.address,
            "owned_blocks": it.owned_blocks,
            "cached_bytes": it.cached_bytes,
        })
    };
    let pin = |it: &PinStatus| {
        json!({
            "path": it.pin.path.as_str(),
            "expires": it.pin.expires.map(rfc3339),
            "unprotected_bytes": it.unprotected_bytes,
        })
    };
    json!({
        "entry": entry_json(status, cost.map(|cost| cost.cache_bytes)),
        "object_key": status.source.as_ref().map(|source| source.key.as_str()),
        "mount": explanation.mount.as_ref().map(mount_json),
        "cache_quota": explanation.cache_quota.map(ByteSize::get),
        "settings": settings.map(setting).collect::<Map<_, _>>(),
        "metadata_age_seconds": explanation.metadata_age.map(|age| age.as_secs_f64()),
        "metadata_max_age_seconds": explanation.metadata_max_age.map(|age| age.as_secs_f64()),
        "metadata_expired": explanation.is_metadata_expired,
        "newly_loaded": explanation.is_newly_loaded,
        "pins": explanation.pins.as_ref().map(|pins| pins.iter().map(pin).collect::<Vec<_>>()),
        "ranges": explanation.ranges.iter().map(range).collect::<Vec<_>>(),
        "nodes": explanation.nodes.iter().map(node).collect::<Vec<_>>(),
        "read": cost.map(|cost| json!({
            "cache_bytes": cost.cache_bytes,
            "store_bytes": cost.store_bytes,
            "store_reads": cost.store_reads,
            "store_checks": cost.store_checks,
        })),
    })
}

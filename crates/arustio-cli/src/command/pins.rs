//! `pin`, `unpin` and `pins`: protect trees from eviction, and list the protected trees.

use std::ffi::OsStr;

use arustio_client::{CacheControl as _, Client, FsError, PinOptions, PinStatus};
use arustio_types::ErrorKind;
use serde_json::{Value, json};

use super::admin::columns;
use super::cached::{CacheUsage, cache_usage};
use super::load::load;
use crate::args::{Global, LoadArgs, PinArgs};
use crate::output::{Output, counted, local_time, percent, printable, rfc3339, size};
use crate::path_args::fs_path;

/// Runs `fs pin`, which creates the pin and then loads its files. The pin stays if the load fails.
pub(crate) async fn pin(
    fs: &Client,
    out: &mut Output,
    global: &Global,
    args: PinArgs,
) -> Result<u8, FsError> {
    if args.ttl.is_some_and(|ttl| ttl.is_zero()) {
        let message = "--for must be greater than 0; omit it for a pin that does not expire";
        return Err(FsError::new(ErrorKind::InvalidArgument, message));
    }
    let path = fs_path(&args.path)?;
    // If the pins cannot be listed, creating one reports the reason.
    let earlier = fs.pins().await.unwrap_or_default();
    let status = fs.pin(&path, PinOptions::new().ttl(args.ttl)).await?;
    let pin = &status.pin;
    let replaced = earlier.iter().find(|it| it.pin.path == path);
    if let Some(replaced) = replaced.filter(|it| it.pin.expires != pin.expires) {
        let advice = if pin.expires.is_none() {
            "; to set an expiry, pin it again with --for"
        } else {
            ""
        };
        eprintln!(
            "warning: the pin's expiry changed from {} to {}{advice}",
            replaced.pin.expires.map_or("never".to_owned(), local_time),
            pin.expires.map_or("never".to_owned(), local_time)
        );
    }
    if out.is_json() {
        out.object(&pin_json(&status))?;
    } else {
        let until = pin
            .expires
            .map(|expires| format!(", until {}", local_time(expires)));
        out.line(&format!(
            "pinned {}: {}, {}{}",
            printable(pin.path.as_str()),
            counted(pin.files, "file"),
            size(pin.bytes, true),
            until.unwrap_or_default()
        ))?;
    }
    if args.no_load {
        return Ok(0);
    }
    out.flush()?;
    let load_args = LoadArgs {
        // The pin reserves space for one copy.
        replicas: Some(1),
        require_cached: true,
        verify: false,
        bandwidth: None,
        shard: None,
        paths: vec![args.path],
    };
    load(fs, out, global, load_args).await
}

/// Runs `fs unpin`.
pub(crate) async fn unpin(fs: &Client, path: &OsStr) -> Result<u8, FsError> {
    fs.unpin(&fs_path(path)?).await?;
    Ok(0)
}

/// Runs `fs pins`, which prints each pin and how much of its tree is cached now.
pub(crate) async fn list(fs: &Client, out: &mut Output) -> Result<u8, FsError> {
    let header = ["PATH", "RESERVED", "SIZE", "CACHED", "EXPIRES", "STATE"];
    let mut rows = vec![header.map(str::to_owned)];
    for status in fs.pins().await? {
        let pin = &status.pin;
        let usage = match cache_usage(fs, &pin.path, true).await {
            Err(error)
                if matches!(error.kind(), ErrorKind::NotFound | ErrorKind::NotADirectory) =>
            {
                CacheUsage::default()
            }
            usage => usage?,
        };
        if out.is_json() {
            let mut object = pin_json(&status);
            object["size"] = json!(usage.size);
            object["cached_bytes"] = usage.json();
            out.object(&object)?;
            continue;
        }
        let state = match status.unprotected_bytes {
            _ if !status.active => "waiting for block nodes".to_owned(),
            0 if usage.size == 0 => "no data at this path".to_owned(),
            0 => "active".to_owned(),
            bytes => format!("{} unprotected; pin it again", size(bytes, true)),
        };
        rows.push([
            printable(pin.path.as_str()),
            size(pin.bytes, true),
            size(usage.size, true),
            percent(usage.bytes, usage.size),
            pin.expires.map_or("never".to_owned(), local_time),
            state,
        ]);
    }
    if rows.len() > 1 {
        out.lines(columns(&rows))?;
    } else if !out.is_json() {
        out.line("no pins")?;
    }
    Ok(0)
}

fn pin_json(status: &PinStatus) -> Value {
    let pin = &status.pin;
    json!({
        "path": pin.path.as_str(),
        "reserved_files": pin.files,
        "reserved_bytes": pin.bytes,
        "expires": pin.expires.map(rfc3339),
        "active": status.active,
        "unprotected_bytes": status.unprotected_bytes,
    })
}

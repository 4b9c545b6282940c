//! `location`: shows which block nodes own a file's blocks and how many bytes each has cached.

use std::ffi::OsString;

use arustio_client::types::cluster::NodeInfo;
use arustio_client::{CacheControl as _, Client, FileLocation, FsError, NodeShare};
use serde_json::{Value, json};

use super::admin::columns;
use crate::output::{Output, counted, printable, size};
use crate::path_args::fs_path;

/// Runs `fs location`, which shows where each file is cached: one line per block node, or one line
/// per block if `blocks` is set.
pub(crate) async fn location(
    fs: &Client,
    out: &mut Output,
    paths: &[OsString],
    blocks: bool,
) -> Result<u8, FsError> {
    for (at, path) in paths.iter().enumerate() {
        let location = fs.location(&fs_path(path)?).await?;
        if !out.is_json() && paths.len() > 1 {
            let gap = if at > 0 { "\n" } else { "" };
            out.line(&format!(
                "{gap}{}:",
                printable(location.status.path.as_str())
            ))?;
        }
        if blocks {
            by_block(out, &location)?
        } else {
            by_node(out, &location)?
        }
    }
    Ok(0)
}

fn by_node(out: &mut Output, location: &FileLocation) -> Result<(), FsError> {
    if out.is_json() {
        let mut nodes = location.nodes.iter();
        return nodes.try_for_each(|share| out.object(&share_object(location, share)));
    }
    let header = ["NODE", "ADDRESS", "OWNED", "CACHED"];
    let mut rows = vec![header.map(str::to_owned)];
    for share in &location.nodes {
        let draining_suffix = if share.node.draining {
            ", draining"
        } else {
            ""
        };
        rows.push([
            share.node.id.to_string(),
            printable(&share.node.address),
            format!(
                "{} of {}{draining_suffix}",
                share.owned_blocks,
                counted(location.blocks(), "block")
            ),
            share
                .cached_bytes
                .map_or("-".to_owned(), |bytes| size(bytes, true)),
        ]);
    }
    out.lines(columns(&rows))
}

fn share_object(location: &FileLocation, share: &NodeShare) -> Value {
    json!({
        "path": location.status.path.as_str(),
        "node": share.node.id.get(),
        "address": share.node.address,
        "draining": share.node.draining,
        "owned_blocks": share.owned_blocks,
        "blocks": location.blocks(),
        "cached_bytes": share.cached_bytes,
    })
}

fn by_block(out: &mut Output, location: &FileLocation) -> Result<(), FsError> {
    let block = location.status.block_size.bytes();
    for index in 0..location.blocks() {
        let offset = index * block;
        let length = block.min(location.status.size - offset);
        let owners = location.owners(index);
        if out.is_json() {
            let owners: Vec<Value> = owners.iter().map(|node| owner(node)).collect();
            out.object(&json!({
                "path": location.status.path.as_str(),
                "block": index,
                "offset": offset,
                "length": length,
                "owners": owners,
            }))?;
            continue;
        }
        let owners: Vec<String> = owners.iter().map(|node| node.address.clone()).collect();
        let owners = if owners.is_empty() {
            "no block node".to_owned()
        } else {
            printable(&owners.join(" "))
        };
        out.line(&format!("{index}\t{offset}\t{length}\t{owners}"))?;
    }
    Ok(())
}

fn owner(node: &NodeInfo) -> Value {
    json!({"node": node.id.get(), "address": node.address})
}

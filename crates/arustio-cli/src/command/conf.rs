//! `set-conf` and `get-conf`: change and show per-path settings.

use std::ffi::OsStr;
use std::time::Duration;

use arustio_admin::Admin;
use arustio_client::{Client, FsError, MountControl as _};
use arustio_types::meta::setting::PathConf;
use arustio_types::{ErrorKind, FsPath};
use serde_json::json;
use tokio::time::{sleep, timeout};

use crate::compat::is_similar;
use crate::connect::Connection;
use crate::output::{Output, printable};
use crate::path_args::fs_path;

/// How long `set-conf` waits for the block nodes to apply a quota. With the default settings, it
/// covers a heartbeat and the expiry of a node that has died.
const QUOTA_TIMEOUT: Duration = Duration::from_secs(30);
const QUOTA_POLL_INTERVAL: Duration = Duration::from_millis(100);

fn invalid(message: impl Into<String>) -> FsError {
    FsError::new(ErrorKind::InvalidArgument, message)
}

/// Returns the error for a rejected value of `key`. `get-conf` prints an unset quota as `none`, so
/// the error for a quota explains how to remove one.
fn invalid_value(key: &str, reason: &str) -> FsError {
    if key == "cache.quota" {
        invalid(format!(
            "{reason}; to remove a quota, run: arustio fs set-conf --unset cache.quota PATH"
        ))
    } else {
        invalid(reason)
    }
}

/// Returns the error for an unknown setting, which lists the valid keys and suggests a similar one.
fn unknown_key(key: &str) -> FsError {
    let similar = PathConf::KEYS
        .into_iter()
        .find(|known| is_similar(key, known));
    let suggestion = similar.map_or(".".to_owned(), |known| format!("; did you mean {known}?"));
    invalid(format!(
        "unknown setting {key:?}{suggestion} Valid settings are {}",
        PathConf::KEYS.join(", ")
    ))
}

/// Runs `fs set-conf`, which applies the `key=value` pairs in `values` and clears the keys in
/// `unset`.
pub(crate) async fn set(
    connection: &Connection,
    path: &OsStr,
    values: &[String],
    unset: &[String],
) -> Result<u8, FsError> {
    let path = fs_path(path)?;
    if values.is_empty() && unset.is_empty() {
        return Err(invalid(
            "nothing to set: specify key=value, for example write.type=THROUGH",
        ));
    }
    let mut conf = PathConf::default();
    for pair in values {
        let (key, value) = pair
            .split_once('=')
            .ok_or_else(|| invalid(format!("invalid setting {pair:?}: expected key=value")))?;
        let canonical = PathConf::canonical(key).ok_or_else(|| unknown_key(key))?;
        conf.set(canonical, value)
            .map_err(|error| invalid_value(canonical, &error.to_string()))?;
    }
    let mut cleared = Vec::new();
    for key in unset {
        let canonical = PathConf::canonical(key).ok_or_else(|| unknown_key(key))?;
        cleared.push(canonical.to_owned());
    }
    let changes_quota =
        conf.cache_quota.is_some() || cleared.iter().any(|key| key == "cache.quota");
    connection.fs().set_conf(&path, conf, cleared).await?;
    if changes_quota {
        let reason = match timeout(QUOTA_TIMEOUT, Box::pin(wait_for_quotas(connection))).await {
            Ok(Ok(())) => return Ok(0),
            Ok(Err(error)) => printable(error.message()),
            Err(_) => format!("timed out after {QUOTA_TIMEOUT:?}"),
        };
        eprintln!(
            "warning: cache.quota was changed, but a block node may not have applied it yet \
             ({reason}); see: arustio admin node list"
        );
    }
    Ok(0)
}

/// Waits until every live block node has acknowledged the current quotas.
async fn wait_for_quotas(connection: &Connection) -> Result<(), FsError> {
    let admin = Admin::new(connection.config())?;
    loop {
        let nodes = admin.nodes().await?.nodes;
        let mut live = nodes
            .iter()
            .filter(|node| matches!(node.state(), "serves" | "draining"));
        if live.all(|node| node.has_current_quotas) {
            return Ok(());
        }
        sleep(QUOTA_POLL_INTERVAL).await;
    }
}

/// Runs `fs get-conf`, which prints each effective setting and whether it is set on the path,
/// inherited or a default.
pub(crate) async fn get(
    fs: &Client,
    out: &mut Output,
    path: &OsStr,
    key: Option<&str>,
) -> Result<u8, FsError> {
    let path = fs_path(path)?;
    let wanted = match key {
        Some(key) => Some(PathConf::canonical(key).ok_or_else(|| unknown_key(key))?),
        None => None,
    };
    let view = fs.conf(&path).await?;
    let mut entries = view.effective.with_defaults().entries();
    // `cache.quota` and `cache.replicas` have no default.
    if let Some(wanted) = wanted
        && entries.iter().all(|(key, _)| *key != wanted)
    {
        entries.push((wanted, "none".to_owned()));
    }
    for (key, value) in entries {
        if wanted.is_some_and(|wanted| wanted != key) {
            continue;
        }
        let from = view.origin(key);
        let origin = match from {
            Some(from) if *from == path => "set here",
            Some(_) => "inherited",
            None => "default",
        };
        if out.is_json() {
            out.object(&json!({
                "path": path.as_str(),
                "key": key,
                "value": value,
                "origin": origin,
                "from": from.map(FsPath::as_str),
            }))?;
        } else if wanted.is_some() {
            out.line(&value)?;
        } else {
            let from = from.filter(|from| **from != path);
            let from = from.map_or(String::new(), |from| {
                format!(" from {}", printable(from.as_str()))
            });
            out.line(&format!("{key}={value} ({origin}{from})"))?;
        }
    }
    Ok(0)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn mistyped_key_suggests_a_similar_key() {
        let error = unknown_key("wrte.type");
        assert!(error.message().contains("did you mean write.type?"));
    }

    #[test]
    fn unrelated_key_only_lists_the_valid_keys() {
        let error = unknown_key("pin");
        assert!(!error.message().contains("did you mean"), "{error}");
        assert!(error.message().contains("sync.interval"), "{error}");
    }
}

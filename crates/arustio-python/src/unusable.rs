//! Lists the keys of a directory that are not valid paths, which fsspec shows as s3fs does.

use arustio_client::key_order::{KeyKind, KeyQuery, KeyWalk};
use arustio_client::{Client, FsError, FsPath};
use pyo3::IntoPyObject;

/// A key that is not a valid path. Python receives it as a dictionary.
#[derive(Debug, IntoPyObject)]
pub(crate) struct UnusableRow {
    /// The key, relative to the listed directory. A common prefix ends in a slash.
    key: String,
    size: u64,
    etag: Option<String>,
    mtime_millis: i64,
}

/// Lists `dir` in the store, and returns the keys that its listing in the namespace omits.
pub(crate) async fn list(
    client: &Client,
    dir: &FsPath,
    recursive: bool,
) -> Result<Vec<UnusableRow>, FsError> {
    let query = KeyQuery {
        delimiter: if recursive { "" } else { "/" },
        skip_markers: true,
        ..KeyQuery::default()
    };
    let mut walk = KeyWalk::start(client, dir, query).await?;
    let mut rows = Vec::new();
    while let Some(entry) = walk.next().await? {
        let object = match entry.kind {
            KeyKind::Unusable(object) => Some(object),
            KeyKind::CommonPrefix if dir.join(entry.key.trim_end_matches('/')).is_err() => None,
            KeyKind::CommonPrefix | KeyKind::Entry(_) => continue,
        };
        rows.push(UnusableRow {
            key: entry.key,
            size: object.as_ref().map_or(0, |it| it.size),
            mtime_millis: object.as_ref().map_or(0, |it| it.modified.millis()),
            etag: object.map(|it| it.etag),
        });
    }
    Ok(rows)
}

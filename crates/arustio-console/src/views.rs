//! The JSON documents that the pages display. They are private to the console, and can change in
//! any release.
//!
//! Every view has a bounded size. Sizes are in bytes, durations in seconds, and times in
//! milliseconds since the Unix epoch.

mod cluster;
mod files;

use arustio_client::{ErrorKind, FsError, FsPath, Result};
use percent_encoding::percent_decode_str;
use serde_json::Value;

use crate::session::Session;

/// Computes the view `name` as the session's user. `query` is the URL's query string.
pub(crate) async fn render(session: &Session, name: &str, query: &str) -> Result<Value> {
    let admin = &session.user.admin;
    let path =
        || FsPath::new(&parameter(query, "path")?.unwrap_or_default()).map_err(FsError::from);
    match name {
        "cluster" => cluster::overview(admin).await,
        "history" => cluster::history(admin).await,
        "clients" => cluster::clients(admin).await,
        "mounts" => cluster::mounts(session.client().await?).await,
        "pins" => cluster::pins(session.client().await?).await,
        "pending" => cluster::pending(session.client().await?).await,
        "files" => {
            files::page(
                session.client().await?,
                &path()?,
                parameter(query, "after")?,
            )
            .await
        }
        "usage" => files::usage(session.client().await?, &path()?).await,
        "explain" => files::explain(session.client().await?, &path()?).await,
        _ => Err(FsError::new(ErrorKind::NotFound, "there is no such view")),
    }
}

/// Returns whether the view `name` reads hundreds of mounts, entries or blocks. The others do
/// not wait for these, so a slow store cannot hide the cluster's health.
pub(crate) fn is_expensive(name: &str) -> bool {
    matches!(name, "files" | "usage" | "explain" | "pending" | "mounts")
}

/// Returns the decoded value of a query parameter. A `+` is not a space.
fn parameter(query: &str, name: &str) -> Result<Option<String>> {
    let mut pairs = query.split('&');
    let Some(value) = pairs.find_map(|pair| pair.strip_prefix(name)?.strip_prefix('=')) else {
        return Ok(None);
    };
    let decoded = percent_decode_str(value).decode_utf8().map_err(|_| {
        let message = format!("the parameter `{name}` is not valid UTF-8");
        FsError::new(ErrorKind::InvalidArgument, message)
    })?;
    Ok(Some(decoded.into_owned()))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn every_view_that_needs_no_administrator_is_limited() {
        for name in ["files", "usage", "explain", "pending", "mounts"] {
            assert!(is_expensive(name), "{name}");
        }
        assert!(!is_expensive("cluster"));
    }
}

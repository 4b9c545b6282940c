//! Reports the keys of a store that are not valid paths, with the reason for each (U3).

use std::sync::Arc;
use std::time::Duration;

use arustio_types::meta::QueryResponse;
use arustio_types::meta::store_access::RefreshScope;
use arustio_types::{ErrorKind, FsPath};
use arustio_ufs::key::{KeyFault, classify_key};
use arustio_ufs::{ListPage, ObjectEntry, UfsListOptions};
use futures::stream::BoxStream;
use futures::{StreamExt as _, TryStreamExt as _};

use super::UfsSync;
use crate::error::{FsError, Result};
use crate::fs::SyncFinding;
use crate::metadata::unexpected;
use crate::mounts::OpenedMount;

impl UfsSync {
    /// Lists the store under `path`, and streams the keys that are not valid paths. `path` does not
    /// have to exist in the namespace, because the store may have only invalid keys under it.
    pub(crate) fn sync_report(
        self: Arc<Self>,
        path: FsPath,
    ) -> BoxStream<'static, Result<SyncFinding>> {
        let start = async move {
            let mount = match self.metadata.query_stat(&path).await? {
                QueryResponse::Status(status) => status.mount,
                QueryResponse::Absent(absent) => absent.mount,
                other => return Err(unexpected("querying a path", &other)),
            };
            let mount = mount.ok_or_else(|| {
                let message = "it is not in any store; give a path in a mount";
                FsError::on(ErrorKind::InvalidArgument, &path, message)
            })?;
            let mounted = self.mounts.mounted(mount).await?;
            if mounted.is_reader() {
                let finding = self.count_unusable_keys(&mounted, &path).await?;
                return Ok(futures::stream::iter(finding.map(Ok)).boxed());
            }
            findings(mounted, path)
        };
        futures::stream::once(start).try_flatten().boxed()
    }

    /// Requests that a server list the store under `path`, and returns one finding for all unusable
    /// keys. They belong to no file, so a reader may not see their names.
    async fn count_unusable_keys(
        &self,
        mounted: &OpenedMount,
        path: &FsPath,
    ) -> Result<Option<SyncFinding>> {
        let scope = RefreshScope::Tree(Duration::ZERO);
        let count = self.delegate(mounted.id(), path, scope).await?.unusable;
        let key = format!("{}...", mounted.directory_key(path)?);
        let reason = format!(
            "{count} of the keys under this prefix cannot be used as paths; listing them requires \
             write access"
        );
        Ok((count > 0).then_some(SyncFinding { key, reason }))
    }
}

fn findings(
    mounted: Arc<OpenedMount>,
    path: FsPath,
) -> Result<BoxStream<'static, Result<SyncFinding>>> {
    let prefix = mounted.directory_key(&path)?;
    let pages = mounted.ufs.list(UfsListOptions::all(prefix.as_str()));
    let mut shadows = ShadowTracker::default();
    let found = pages.map(move |page| {
        let page = page.map_err(|error| FsError::from_store(error).at(&path))?;
        let found = page_findings(&mounted, &mut shadows, page);
        Ok::<_, FsError>(futures::stream::iter(found.into_iter().map(Ok)))
    });
    Ok(found.try_flatten().boxed())
}

fn page_findings(
    mounted: &OpenedMount,
    shadows: &mut ShadowTracker,
    page: ListPage,
) -> Vec<SyncFinding> {
    let mut found = Vec::new();
    for skipped in page.skipped {
        found.push(SyncFinding {
            key: skipped.name,
            reason: skipped.reason.to_owned(),
        });
    }
    for entry in &page.entries {
        for shadowed in shadows.advance(entry.key.as_str()) {
            found.push(finding(&shadowed, KeyFault::Shadowed));
        }
        if let Some(reason) = key_fault(mounted, entry) {
            found.push(SyncFinding {
                key: entry.key.to_string(),
                reason,
            });
        } else if !entry.key.as_str().ends_with('/') {
            shadows.add_file(entry.key.to_string());
        }
    }
    found
}

fn key_fault(mounted: &OpenedMount, entry: &ObjectEntry) -> Option<String> {
    if let Err(fault) = classify_key(&entry.key, entry.size) {
        return Some(fault.to_string());
    }
    let relative = entry.key.as_str().trim_end_matches('/');
    let path = mounted.entry.spec.path.join_relative(relative);
    path.err().map(|error| error.fault().to_string())
}

fn finding(key: &str, fault: KeyFault) -> SyncFinding {
    SyncFinding {
        key: key.to_owned(),
        reason: fault.to_string(),
    }
}

/// Detects files that are hidden by a directory with the same name. It tracks only the files that
/// are prefixes of the current key, so it stays small.
#[derive(Debug, Clone, Default)]
pub(super) struct ShadowTracker(Vec<String>);

impl ShadowTracker {
    pub(super) fn add_file(&mut self, key: String) {
        self.0.push(key);
    }

    /// Advances to the next listed `key`. Returns the files seen earlier that have the same name as
    /// a directory in `key`, and are therefore hidden. Keys must be passed in byte order.
    pub(super) fn advance(&mut self, key: &str) -> Vec<String> {
        let mut hidden = Vec::new();
        self.0.retain(|file| match key.strip_prefix(file.as_str()) {
            Some(rest) if rest.starts_with('/') => {
                hidden.push(file.clone());
                false
            }
            Some(_) => true,
            None => false,
        });
        hidden
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn u3_a_file_hidden_by_a_directory_is_found_despite_keys_in_between() {
        let mut shadows = ShadowTracker::default();
        let mut hidden = Vec::new();
        for key in ["a", "a-1", "a-1/x", "a.txt", "a/b", "a/b/c", "b"] {
            hidden.extend(shadows.advance(key));
            shadows.add_file(key.to_string());
        }
        assert_eq!(hidden, ["a-1", "a", "a/b"]);
    }
}

//! Reports the keys of a store that are not valid paths, with the reason for each.

use std::sync::Arc;

use arustio_client_core::error::{FsError, Result};
use arustio_client_core::fs::SyncFinding;
use arustio_meta_client::mounts::OpenedMount;
use arustio_types::FsPath;
use arustio_ufs::key::{KeyFault, classify_key};
use arustio_ufs::{ListPage, ObjectEntry, UfsListOptions};
use futures::stream::BoxStream;
use futures::{StreamExt as _, TryStreamExt as _};

/// Lists the store under `path`, and streams the keys that are not valid paths.
pub(super) fn findings(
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
    fn a_file_hidden_by_a_directory_is_found_despite_keys_in_between() {
        let mut shadows = ShadowTracker::default();
        let mut hidden = Vec::new();
        for key in ["a", "a-1", "a-1/x", "a.txt", "a/b", "a/b/c", "b"] {
            hidden.extend(shadows.advance(key));
            shadows.add_file(key.to_string());
        }
        assert_eq!(hidden, ["a-1", "a", "a/b"]);
    }
}

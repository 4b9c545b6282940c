//! Estimates the size of a source, for progress reports.

use arustio_client::{Freshness, ListOptions, UsageOptions};
use arustio_client_core::error::is_not_found;
use futures::StreamExt as _;

use crate::TreeRunner;
use crate::entry::{Scope, TreeKind};
use crate::pattern::Filter;
use crate::place::TreePath;

impl TreeRunner<'_> {
    /// Returns the total size of the files at or under `source` that `filter` selects, or `None` if
    /// it cannot be determined, as for a pipe. Missing and unreadable entries count as empty.
    ///
    /// This sends no store request, so it counts only the entries that the namespace has loaded. A
    /// copy or mirror loads all of a source before it transfers any data from it.
    pub async fn measure(&self, source: &TreePath, filter: &Filter) -> Option<u64> {
        let mut total: u64 = 0;
        match source {
            TreePath::Namespace(top) if filter.selects_all() => {
                let options = UsageOptions::new().stale_ok(true);
                match self.fs.usage(top, options.estimate(true)).await {
                    Ok(usage) => total = usage.bytes,
                    Err(error) if is_not_found(&error) => {}
                    Err(_) => return None,
                }
            }
            TreePath::Namespace(top) => {
                let options = ListOptions::new()
                    .recursive(true)
                    .freshness(Freshness::StaleOk);
                let mut entries = self.fs.list(top, options);
                while let Some(entry) = entries.next().await {
                    let entry = entry.ok()?;
                    let relative = entry.path.relative_to(top).unwrap_or_default();
                    if !entry.is_dir() && filter.selects(relative) {
                        total = total.saturating_add(entry.size);
                    }
                }
            }
            TreePath::Local(_) => match source.stat(self.fs).await {
                Ok(Some(top)) if top.kind == TreeKind::Stream => return None,
                Ok(Some(top)) if top.kind == TreeKind::File => total = top.size,
                Ok(Some(_)) => {
                    let scope = Scope::of_source(self.preserve_links);
                    let mut entries = source.walk_with(self.fs, scope, filter);
                    while let Some(entry) = entries.next().await {
                        if let Ok(entry) = entry
                            && entry.kind == TreeKind::File
                            && filter.selects(&entry.path)
                        {
                            total = total.saturating_add(entry.size);
                        }
                    }
                }
                Ok(None) | Err(_) => {}
            },
        }
        Some(total)
    }
}

//! Replaces the link checks of a scan through a large directory with a sample.
//!
//! If the sample has no symbolic link, files with the same extensions count as regular files until
//! they are read. This is a guess of one client, and the namespace never records it. All clients
//! choose the same sample, so only the first one sends requests to the store.

use std::collections::HashSet;
use std::time::Duration;

use arustio_client_core::error::Result;
use arustio_types::FsPath;
use arustio_types::meta::{Consistency, FileStatus};
use arustio_types::path::MAX_TARGET;
use futures::future::try_join_all;
use tokio::time::Instant;

use super::{HeadResolver, SINGLE_CHECKS};

/// A directory with up to this many files of a link's size has all of them checked.
const MAX_FULLY_CHECKED_FILES: usize = 64;
const SAMPLE_FILES: usize = 16;
/// The number of unusually small files that are checked too, because most links have short targets.
const SMALLEST_FILES: usize = 4;
/// The number of entries from which the sample is taken.
const SAMPLE_PAGE_ENTRIES: usize = 1000;
/// How long the result of a sample is used, since the directory may change.
const SAMPLE_TTL: Duration = Duration::from_secs(60);
/// A lookup is checked regardless of the sample if none in its directory was for this long. So a
/// lookup that is not part of a scan is always exact.
const EXACT_CHECK_INTERVAL: Duration = Duration::from_secs(1);

/// The sampling state of one directory.
#[derive(Debug, Default)]
pub(super) struct LinkSample {
    unresolved_lookups: usize,
    taken_at: Option<Instant>,
    /// The extensions of the files that need no check.
    regular_extensions: HashSet<String>,
    last_exact_check: Option<Instant>,
}

impl LinkSample {
    fn is_due(&self) -> bool {
        self.unresolved_lookups > SINGLE_CHECKS
            && self.taken_at.is_none_or(|at| at.elapsed() >= SAMPLE_TTL)
    }
}

impl HeadResolver {
    /// Counts a lookup that found `status`, and returns whether a sample of its directory makes a
    /// link check unnecessary.
    pub(crate) async fn may_skip_link_check(&self, status: &FileStatus) -> bool {
        let path = &status.path;
        let Some(parent) = path.parent() else {
            return false;
        };
        let directory = if status.maybe_link {
            Some(self.link_checks.directory(&parent))
        } else {
            self.link_checks.tracked(&parent)
        };
        let Some(directory) = directory else {
            return false;
        };
        if status.maybe_link {
            let _sampling = directory.sampling.lock().await;
            directory.sample.lock().unresolved_lookups += 1;
            if directory.sample.lock().is_due() {
                // After a failure, each file gets its own check, which reports the error.
                let extensions = Box::pin(self.take_sample(&parent, path)).await;
                let mut sample = directory.sample.lock();
                sample.regular_extensions = extensions.unwrap_or_default();
                sample.taken_at = Some(Instant::now());
            }
        }
        let mut sample = directory.sample.lock();
        if !sample.regular_extensions.contains(&extension(path)) {
            if sample.taken_at.is_some() {
                self.link_checks.count_lookup(path);
            }
            return false;
        }
        if !status.maybe_link {
            return false;
        }
        let last_check = sample.last_exact_check;
        let is_scan = last_check.is_some_and(|at| at.elapsed() < EXACT_CHECK_INTERVAL);
        if !is_scan {
            sample.last_exact_check = Some(Instant::now());
        }
        is_scan
    }

    /// Discards the sample of the directory that contains the symbolic link `link`.
    pub(crate) fn distrust_link_sample(&self, link: &FsPath) {
        if let Some(directory) = link.parent().and_then(|dir| self.link_checks.tracked(&dir)) {
            directory.sample.lock().regular_extensions.clear();
        }
    }

    /// Checks a sample of the files in `dir`, and returns their extensions. Returns none if the
    /// directory is small or has a symbolic link.
    async fn take_sample(&self, dir: &FsPath, requested: &FsPath) -> Result<HashSet<String>> {
        // The small files of a huge directory may all come after its first page.
        for after in [None, requested.name()] {
            let files = self.link_sized_files(dir, after).await?;
            if files.iter().any(FileStatus::is_link) {
                break;
            }
            if files.len() <= MAX_FULLY_CHECKED_FILES {
                continue;
            }
            // Runs of neighbors cover alternating extensions, such as `1.json`, `1.txt`, `2.json`.
            let run = SAMPLE_FILES.isqrt();
            let runs = files.chunks(files.len().div_ceil(run));
            let sample: Vec<_> = runs.flat_map(|it| it.iter().rev().take(run)).collect();
            let mut checks = Vec::new();
            let candidates = sample.iter().copied().chain(smallest(&files));
            for file in candidates.filter(|file| file.maybe_link) {
                checks.push(self.resolve_headers(&file.path));
            }
            try_join_all(checks).await?;
            let checked = self.link_sized_files(dir, after).await?;
            if checked.iter().any(FileStatus::is_link) {
                break;
            }
            return Ok(sample.iter().map(|file| extension(&file.path)).collect());
        }
        Ok(HashSet::new())
    }

    /// Returns the files in one page of `dir` whose size a symbolic link can have.
    async fn link_sized_files(&self, dir: &FsPath, after: Option<&str>) -> Result<Vec<FileStatus>> {
        let after = after.map(str::to_owned);
        let page = self
            .metadata
            .page(dir, after, SAMPLE_PAGE_ENTRIES, Consistency::Linearizable);
        let entries = page.await?.entries.into_iter();
        let fits = |file: &FileStatus| (1..=MAX_TARGET as u64).contains(&file.size);
        Ok(entries.filter(fits).collect())
    }
}

/// Returns the smallest of the `files` that are below the median size.
fn smallest(files: &[FileStatus]) -> Vec<&FileStatus> {
    let mut by_size: Vec<_> = files.iter().collect();
    by_size.sort_by_key(|file| file.size);
    let median = by_size.get(files.len() / 2).map_or(0, |file| file.size);
    by_size.truncate(SMALLEST_FILES);
    by_size.retain(|file| file.size < median);
    by_size
}

/// Returns the extension of `path` with its dot but without digits, so that `part.1` and `part.2`
/// have the same one.
fn extension(path: &FsPath) -> String {
    let name = path.name().unwrap_or_default();
    let suffix = name.rfind('.').map_or("", |dot| &name[dot..]);
    suffix.replace(|c: char| c.is_ascii_digit(), "")
}

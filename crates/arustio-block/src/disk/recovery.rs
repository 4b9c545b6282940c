//! The startup scan, which rebuilds the index from the files of a previous process.
//!
//! The scan runs in the background, one subdirectory at a time, while the tier serves requests. A
//! read or write of a block that is not indexed yet looks up its file by name. Blocks are spread
//! evenly over the subdirectories, so the scanned ones give an estimate of the space that the others
//! use. Writes leave that much free, and the scan evicts any excess as it finds it.
//!
//! Unusable files that are named like block files are removed and counted in the metrics. Other
//! files are counted but left in place.

use super::files::BlockFiles;
use super::format;

/// The number of files that an estimate is based on, for an error of about 3%.
const MIN_SAMPLE_FILES: u64 = 1000;

/// The files that the scan has added to the index.
#[derive(Debug, Default, Clone, Copy)]
pub(crate) struct ScannedFiles {
    count: u64,
    bytes: u64,
}

/// Estimates the disk usage of the files that the scan has yet to index.
#[derive(Debug, Default)]
pub(crate) struct ScanEstimator {
    remaining_dirs: u64,
    sample_dirs: u64,
    sample: ScannedFiles,
}

impl ScanEstimator {
    pub(crate) fn new(dir_count: u64) -> Self {
        Self {
            remaining_dirs: dir_count,
            ..Self::default()
        }
    }

    /// Records a scanned subdirectory. Returns a new estimate in bytes if that completes a sample.
    pub(crate) fn finish_dir(&mut self, found: ScannedFiles) -> Option<u64> {
        self.remaining_dirs -= 1;
        self.sample_dirs += 1;
        self.sample.count += found.count;
        self.sample.bytes += found.bytes;
        if self.sample.count < MIN_SAMPLE_FILES {
            return None;
        }
        let bytes_per_dir = self.sample.bytes / self.sample_dirs;
        *self = Self::new(self.remaining_dirs);
        Some(bytes_per_dir * self.remaining_dirs)
    }
}

impl BlockFiles {
    /// Adds all block files in the subdirectory `dir` to the catalog.
    pub(crate) fn recover_dir(&self, dir: &str) -> ScannedFiles {
        let mut found = ScannedFiles::default();
        let names = match self.backend.list(dir) {
            Ok(names) => names,
            Err(error) => {
                self.counters.io_errors.add(1);
                if self.has_disk_failed() {
                    return found;
                }
                tracing::warn!(%error, dir, "failed to list a subdirectory of the disk cache");
                return found;
            }
        };
        for name in names {
            match format::parse_name(&format!("{dir}/{name}")) {
                Some(key) if self.catalog.peek(key).is_some() => {}
                Some(key) => {
                    if let Some(entry) = self.index_existing_file(key) {
                        found.count += 1;
                        found.bytes += format::disk_usage(entry.presence());
                    }
                }
                None => self.counters.foreign.add(1),
            }
        }
        found
    }
}

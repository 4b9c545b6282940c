//! The startup scan, which rebuilds the index from the files of a previous process.
//!
//! The scan runs in the background, one subdirectory at a time, while the tier serves reads. A read
//! of a block that is not indexed yet looks up its file by name. The tier rejects writes until the
//! scan finishes, because its space usage is not known before that.
//!
//! Unusable files that are named like block files are removed and counted in the metrics. Other
//! files are counted but left in place.

use super::files::BlockFiles;
use super::format;

impl BlockFiles {
    /// Adds all block files in the subdirectory `dir` to the catalog.
    pub(crate) fn recover_dir(&self, dir: &str) {
        let names = match self.backend.list(dir) {
            Ok(names) => names,
            Err(error) => {
                self.counters.io_errors.add(1);
                if self.has_disk_failed() {
                    return;
                }
                tracing::warn!(%error, dir, "failed to list a subdirectory of the disk cache");
                return;
            }
        };
        for name in names {
            match format::parse_name(&format!("{dir}/{name}")) {
                Some(key) => {
                    self.index_existing_file(key);
                }
                None => self.counters.foreign.add(1),
            }
        }
    }
}

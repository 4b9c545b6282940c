//! Predicts from earlier files that a file will be read whole. It does no I/O.
//!
//! A job treats the files of one type in one tree alike. Each file that is read whole earns credit,
//! and each prediction spends some, which bounds the bytes that are fetched in vain even if many
//! files are opened together. One partial read cancels all credit.

use std::num::NonZeroUsize;
use std::sync::Arc;

use arustio_client_core::config::ReadConfig;
use arustio_types::FsPath;
use lru::LruCache;
use parking_lot::Mutex;

/// Far more file types than the jobs of one host read concurrently.
const MAX_FILE_TYPES: NonZeroUsize = NonZeroUsize::new(64).expect("not zero");
/// Lets 16 large files start together.
const MAX_CREDIT_BYTES: u64 = 256 << 20;
/// A file counts as read whole without this fraction of it, which may be padding or an index.
const UNREAD_DIVISOR: u64 = 16;

/// The files that a client has recently read whole, by file type.
#[derive(Debug)]
pub(crate) struct ReadHistory(Mutex<LruCache<String, Streak>>);

/// The files of one type that were read whole since the last partial read among them.
#[derive(Debug)]
struct Streak {
    /// Their common ancestor. A job that reads headers elsewhere neither uses nor ends the streak.
    tree: FsPath,
    credit_bytes: u64,
}

/// The reads of a handle that began at the start of its file. Dropping it before they have covered
/// the file records a partial read.
#[derive(Debug)]
pub(super) struct Scan {
    /// Whether the file is expected to be read whole.
    pub(super) is_predicted: bool,
    history: Arc<ReadHistory>,
    path: FsPath,
    unread_bytes: u64,
    /// The bytes that a prediction fetches with the first read.
    cost_bytes: u64,
}

impl ReadHistory {
    pub(crate) fn new() -> Arc<Self> {
        Arc::new(Self(Mutex::new(LruCache::new(MAX_FILE_TYPES))))
    }

    /// Starts to track the reads of the file at `path`, which has `size` bytes.
    pub(super) fn start(self: &Arc<Self>, path: &FsPath, size: u64, config: &ReadConfig) -> Scan {
        let cost_bytes = size.min(config.whole_object.get());
        Scan {
            is_predicted: self.try_spend(path, cost_bytes),
            history: Arc::clone(self),
            path: path.clone(),
            unread_bytes: size - size / UNREAD_DIVISOR,
            cost_bytes,
        }
    }

    fn try_spend(&self, path: &FsPath, bytes: u64) -> bool {
        match self.0.lock().get_mut(path.file_type()) {
            Some(streak) if path.starts_with(&streak.tree) && streak.credit_bytes >= bytes => {
                streak.credit_bytes -= bytes;
                true
            }
            _ => false,
        }
    }

    fn earn(&self, path: &FsPath, bytes: u64) {
        let mut streaks = self.0.lock();
        let streak = streaks.get_or_insert_mut(path.file_type().to_owned(), || Streak {
            tree: path.clone(),
            credit_bytes: 0,
        });
        while !path.starts_with(&streak.tree)
            && let Some(parent) = streak.tree.parent()
        {
            streak.tree = parent;
        }
        streak.credit_bytes = (streak.credit_bytes + bytes).min(MAX_CREDIT_BYTES);
    }

    fn end_streak(&self, path: &FsPath) {
        let mut streaks = self.0.lock();
        let streak = streaks.peek(path.file_type());
        if streak.is_some_and(|streak| path.starts_with(&streak.tree)) {
            streaks.pop(path.file_type());
        }
    }
}

impl Scan {
    /// Records a read of `bytes`. The one that completes the file earns half of a prediction, in
    /// addition to a refund of the file's own.
    pub(super) fn record(&mut self, bytes: u64) {
        if (1..=bytes).contains(&self.unread_bytes) {
            let refund = u64::from(self.is_predicted) * self.cost_bytes;
            let credit = refund + self.cost_bytes.div_ceil(2);
            self.history.earn(&self.path, credit);
        }
        self.unread_bytes = self.unread_bytes.saturating_sub(bytes);
    }
}

impl Drop for Scan {
    fn drop(&mut self) {
        if self.unread_bytes > 0 {
            self.history.end_streak(&self.path);
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    const SIZE: u64 = 3 << 20;

    fn open(history: &Arc<ReadHistory>, path: &str) -> Scan {
        history.start(&FsPath::new(path).unwrap(), SIZE, &ReadConfig::default())
    }

    #[test]
    fn a_prediction_applies_to_one_file_type_in_one_tree_until_a_partial_read() {
        let history = ReadHistory::new();
        for (path, bytes, is_predicted) in [
            ("/set/a/x.rec-1", SIZE, false),
            ("/set/b/x.rec-2", SIZE - 10_240, false),
            ("/set/c/x.rec-3", SIZE, true),
            ("/set/c/x.tif", 100, false),
            ("/other/x.rec-1", 100, false),
            ("/set/d/x.rec-4", 100, true),
            ("/set/d/x.rec-5", SIZE, false),
        ] {
            let mut scan = open(&history, path);
            scan.record(bytes);
            assert_eq!(scan.is_predicted, is_predicted, "{path}");
        }
    }

    #[test]
    fn files_that_stay_open_are_predicted_for_half_of_the_bytes_that_were_read_whole() {
        let history = ReadHistory::new();
        let open = |number| open(&history, &format!("/set/{number}"));
        (0..10).for_each(|number| open(number).record(SIZE));
        let scans: Vec<_> = (10..100).map(open).collect();
        assert_eq!(scans.iter().filter(|scan| scan.is_predicted).count(), 5);
    }
}

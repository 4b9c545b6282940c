//! Recent error messages by path, for the extended attribute `user.arustio.error`.

use std::collections::VecDeque;

use parking_lot::Mutex;

/// The maximum number of paths whose last error is remembered. Older failures are only in the log.
const MAX_FAILURES: usize = 256;

/// Paths and their last error message, the most recent first.
#[derive(Debug, Default)]
pub(crate) struct Failures(Mutex<VecDeque<(String, String)>>);

impl Failures {
    pub(crate) fn record(&self, path: String, message: String) {
        self.clear(&path);
        let mut failures = self.0.lock();
        failures.push_front((path, message));
        failures.truncate(MAX_FAILURES);
    }

    pub(crate) fn clear(&self, path: &str) {
        self.0.lock().retain(|(failed, _)| failed != path);
    }

    /// Returns the last error message for `path` or for one of its direct children. Deeper paths
    /// are excluded, because the caller may not have permission to list them.
    pub(crate) fn get(&self, path: &str) -> Option<String> {
        let directory = Some(path.trim_end_matches('/'));
        let failures = self.0.lock();
        let found = failures.iter().find(|(failed, _)| {
            failed == path || failed.rsplit_once('/').map(|(parent, _)| parent) == directory
        });
        found.map(|(_, message)| message.clone())
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_directory_reports_failures_of_its_own_entries_only() {
        let failures = Failures::default();
        failures.record("/a/private/f".to_owned(), "denied".to_owned());
        let found = ["/a/private/f", "/a/private", "/a", "/"].map(|p| failures.get(p).is_some());
        assert_eq!(found, [true, true, false, false]);
    }
}

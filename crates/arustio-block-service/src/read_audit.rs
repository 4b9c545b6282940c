//! Records the reads of mounts with `audit_opens` in a block node's audit log.
//!
//! Clients report the paths that they open to the metadata leader. A modified client can omit that
//! report, but not this record. A node has no paths, so the record has the file's content ID.

use std::collections::{BTreeSet, HashSet};
use std::hash::BuildHasher as _;
use std::time::Duration;

use arustio_service::auth::audit::{Audit, AuditOutcome, Privilege};
use arustio_service::auth::caller::Caller;
use arustio_types::ContentId;
use arustio_types::access::Authority;
use parking_lot::{Mutex, RwLock};
use tokio::time::Instant;

/// The maximum time for which one record covers further reads of a file by the same user and host.
const DEDUPLICATION_WINDOW: Duration = Duration::from_secs(600);
/// The number of records after which a new window starts early. Their hashes take under 3 MiB.
const MAX_RECORDS_PER_WINDOW: usize = 200_000;

/// Decides which reads a block node records. Its two locks are never held together.
#[derive(Debug, Default)]
pub(crate) struct ReadAudit {
    mounts: RwLock<BTreeSet<u64>>,
    window: Mutex<Window>,
}

#[derive(Debug, Default)]
struct Window {
    ends: Option<Instant>,
    /// The hashes of the recorded reads. The hash key is random, so a user cannot cause a collision.
    recorded: HashSet<u64>,
}

impl ReadAudit {
    /// Replaces the IDs of the audited mounts.
    pub(crate) fn set_mounts(&self, mounts: &[u64]) {
        *self.mounts.write() = mounts.iter().copied().collect();
    }

    /// Records that `caller` was allowed to read `content`, if that needs a record.
    pub(crate) fn record(&self, audit: &Audit, caller: &Caller, content: ContentId) {
        if self.needs_record(caller, content) {
            let target = content.to_string();
            audit.record_as(
                Privilege::AuditedRead,
                caller,
                "cache.read",
                &target,
                AuditOutcome::Ok,
            );
        }
    }

    fn needs_record(&self, caller: &Caller, content: ContentId) -> bool {
        let principal = &caller.principal;
        let is_audited = self.mounts.read().contains(&content.mount().get());
        if !is_audited || principal.authority == Authority::BlockNode {
            return false;
        }
        let now = Instant::now();
        let mut window = self.window.lock();
        if window.ends.is_none_or(|ends| ends <= now)
            || window.recorded.len() >= MAX_RECORDS_PER_WINDOW
        {
            window.ends = Some(now + DEDUPLICATION_WINDOW);
            window.recorded.clear();
        }
        let read = (
            principal.authority as u8,
            &principal.user,
            caller.peer.ip(),
            content,
        );
        let hash = window.recorded.hasher().hash_one(read);
        window.recorded.insert(hash)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_read_is_recorded_once_per_user_and_window_in_bounded_memory() {
        let reads = ReadAudit::default();
        let [ann, bob] = ["ann", "bob"].map(|name| {
            let mut caller = Caller::unnamed(Authority::User, ([10, 0, 0, 1], 1).into());
            caller.principal.user = name.to_owned();
            caller
        });
        let file = ContentId::new(1 << 96);
        assert!(!reads.needs_record(&ann, file));
        reads.set_mounts(&[file.mount().get()]);
        assert!(reads.needs_record(&ann, file));
        assert!(!reads.needs_record(&ann, file));
        assert!(reads.needs_record(&bob, file));

        reads.window.lock().ends = Some(Instant::now());
        assert!(reads.needs_record(&ann, file));
        reads
            .window
            .lock()
            .recorded
            .extend(0..MAX_RECORDS_PER_WINDOW as u64);
        assert!(reads.needs_record(&ann, file));
        assert_eq!(reads.window.lock().recorded.len(), 1);
    }
}

//! Recovers from earlier mounts that died in the same cache directory.
//!
//! The store may already have the object of a write that such a mount did not commit. An application that
//! restarts with the mount would open the previous version, and then conflict with its own earlier write.
//! Lookups of those paths therefore wait until the outcome is known.

use std::collections::HashMap;
use std::sync::Arc;
use std::time::Duration;

use arustio_client::{PendingItem, PendingKind, RecoveryControl};
use parking_lot::Mutex;
use tokio::time::{Instant, sleep, timeout_at};

use crate::cache_dir::CacheDir;
use crate::inode::Entry;

const POLL_INTERVAL: Duration = Duration::from_millis(250);

/// The unfinished writes of earlier FUSE mounts whose processes have died.
#[derive(Debug)]
pub(crate) struct Recovery {
    fs: Arc<dyn RecoveryControl>,
    /// The ids of the unfinished writes' metadata records (intents), by path.
    writes: Mutex<HashMap<String, u64>>,
    deadline: Instant,
}

impl Recovery {
    /// Ends the metadata sessions of earlier mounts that have died, and records this mount's client
    /// so that the next mount can end its sessions too. A session that cannot be ended expires
    /// later. Lookups wait for the unfinished writes of the dead mounts for at most `timeout` from
    /// now.
    pub(crate) async fn start(
        fs: Arc<dyn RecoveryControl>,
        dir: &CacheDir,
        timeout: Duration,
    ) -> Self {
        if let Err(error) = dir.record_client(fs.lease_holder()) {
            tracing::debug!(%error, "cannot record the client in the cache directory");
        }
        let mut writes = HashMap::new();
        for client in &dir.dead_clients {
            match fs.revoke_sessions(*client).await {
                Ok(work) => {
                    let intents = work.into_iter().filter(is_intent);
                    writes.extend(intents.map(|intent| (intent.subject, intent.id)));
                }
                Err(error) => {
                    tracing::warn!("{error}; its paths stay busy until its lease expires")
                }
            }
        }
        Self {
            fs,
            writes: Mutex::new(writes),
            deadline: Instant::now() + timeout,
        }
    }

    /// Waits until a dead mount's unfinished write of `entry` is committed or discarded, if there
    /// is one.
    pub(crate) async fn wait_for(&self, entry: &Entry) {
        if self.writes.lock().is_empty() {
            return;
        }
        if Instant::now() >= self.deadline {
            return self.writes.lock().clear();
        }
        let path = entry.display();
        let Some(id) = self.writes.lock().get(&path).copied() else {
            return;
        };
        let is_listed = |items: Vec<PendingItem>| items.iter().any(|i| is_intent(i) && i.id == id);
        let resolved = async {
            while self.fs.pending().await.map_or(true, is_listed) {
                sleep(POLL_INTERVAL).await;
            }
        };
        if timeout_at(self.deadline, resolved).await.is_err() {
            tracing::warn!("a write of {path} is still pending; see `arustio fs pending`");
        }
        self.writes.lock().remove(&path);
    }
}

fn is_intent(item: &PendingItem) -> bool {
    item.kind == PendingKind::Intent
}

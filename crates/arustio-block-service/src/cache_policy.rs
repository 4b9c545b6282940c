//! Receives a block node's pins and quotas through its heartbeats, and applies them.
//!
//! The list of pinned content IDs arrives in pages, and takes effect when it is complete. It is
//! stored in the data directory, so that it applies from the start of the next process. The file
//! has a magic number with the format version, the list's version, the IDs, and a CRC32C of all
//! preceding bytes, each in big-endian order.

use std::collections::BTreeMap;
use std::fs::File;
use std::io::{Read as _, Write as _};
use std::path::{Path, PathBuf};
use std::sync::Arc;
use std::sync::atomic::{AtomicU64, Ordering};
use std::time::Duration;

use arustio_block::{BlockStore as _, NodePlacement, PinnedContents, QuotaStore};
use arustio_proto::node::v1::{CachePolicy, PinProgress};
use arustio_service::data_dir::{ignore_not_found, write_atomically};
use arustio_service::error::ServerError;
use arustio_service::tasks::{Tick, Ticker, blocking};
use arustio_types::meta::pin::MAX_PINNED_FILES;
use arustio_types::{BlockSelector, ContentId, MountId, NodeId};
use parking_lot::Mutex;
use tokio::sync::{Notify, watch};
use tokio::time::Instant;
use tokio_util::sync::CancellationToken;

use crate::read_audit::ReadAudit;

/// The name of the file in the data directory.
pub(crate) const PIN_FILE: &str = "pinned-contents";
const MAGIC: &[u8; 8] = b"ARUPINS1";
const MAX_FILE_BYTES: u64 = 20 + 16 * MAX_PINNED_FILES;
/// The minimum time between periodic recounts of the mounts with a quota.
const MIN_RECOUNT_INTERVAL: Duration = Duration::from_secs(1);
/// The time between recounts as a multiple of their duration, which limits their share of a core.
const RECOUNT_INTERVAL_FACTOR: u32 = 50;
/// The maximum time between recounts. A recount that evicts much takes long, but uses little CPU.
const MAX_RECOUNT_INTERVAL: Duration = Duration::from_secs(300);
/// The delay before another attempt to store the list.
const SAVE_RETRY_INTERVAL: Duration = Duration::from_secs(60);

/// A complete list of pinned content IDs.
#[derive(Debug, Clone, Default, PartialEq, Eq)]
pub(crate) struct PinList {
    pub(crate) version: u64,
    pub(crate) contents: PinnedContents,
}

impl PinList {
    /// Reads the list from `path`, with blocking I/O. A missing or unusable file counts as an empty
    /// list, which the first heartbeat replaces.
    pub(crate) fn load(path: &Path) -> Self {
        let mut bytes = Vec::new();
        let read =
            File::open(path).and_then(|file| file.take(MAX_FILE_BYTES).read_to_end(&mut bytes));
        let reason = match (ignore_not_found(read), Self::decode(&bytes)) {
            (Ok(None), _) => return Self::default(),
            (Ok(Some(_)), Some(list)) => return list,
            (Ok(Some(_)), None) => "it is corrupt".to_owned(),
            (Err(error), _) => error.to_string(),
        };
        tracing::warn!(
            path = %path.display(), reason,
            "ignored the stored list of pins; pinned blocks are unprotected until the first heartbeat",
        );
        Self::default()
    }

    fn decode(bytes: &[u8]) -> Option<Self> {
        let (checked, checksum) = bytes.split_last_chunk()?;
        let (version, ids) = checked.strip_prefix(MAGIC)?.split_first_chunk()?;
        (crc32c::crc32c(checked) == u32::from_be_bytes(*checksum)).then(|| Self {
            version: u64::from_be_bytes(*version),
            contents: PinnedContents::new(decode_ids(ids).collect()),
        })
    }

    fn save(&self, path: &Path) -> Result<(), ServerError> {
        let mut bytes = [*MAGIC, self.version.to_be_bytes()].concat();
        for content in self.contents.as_slice() {
            bytes.extend_from_slice(&content.get().to_be_bytes());
        }
        bytes.extend(crc32c::crc32c(&bytes).to_be_bytes());
        write_atomically(path, 0o600, |file| {
            file.write_all(&bytes)
                .map_err(ServerError::io("write", path))
        })
    }
}

fn decode_ids(bytes: &[u8]) -> impl Iterator<Item = ContentId> {
    let (ids, _) = bytes.as_chunks();
    ids.iter()
        .map(|id| ContentId::new(u128::from_be_bytes(*id)))
}

/// The list of pinned content IDs that is being received, or was received last.
#[derive(Debug, Default)]
struct Download {
    version: u64,
    count: u64,
    /// The IDs so far. They are moved out when the list is complete.
    contents: Vec<ContentId>,
}

impl Download {
    /// Adds the page in `policy`, and returns the list if that completes it.
    fn add(&mut self, policy: &CachePolicy) -> Option<PinList> {
        let is_new = self.version != policy.version;
        if is_new {
            *self = Self {
                version: policy.version,
                ..Self::default()
            };
        }
        let before = self.count;
        let total = policy.count.min(MAX_PINNED_FILES);
        if policy.offset == before && before < total {
            self.contents
                .extend(decode_ids(&policy.page).take((total - before) as usize));
            self.count = self.contents.len() as u64;
        }
        (self.count == total && (is_new || self.count > before)).then(|| PinList {
            version: self.version,
            contents: PinnedContents::new(std::mem::take(&mut self.contents)),
        })
    }
}

/// The placements that determine which pinned blocks a node protects.
#[derive(Debug, Clone, Default, PartialEq, Eq)]
struct Placements {
    current: NodePlacement,
    /// The placement for which the leader last repaired the pins.
    repaired: NodePlacement,
}

/// Applies the pins and quotas in heartbeat responses to a block node's cache.
#[derive(Debug)]
pub(crate) struct PolicyReceiver {
    store: Arc<QuotaStore>,
    path: PathBuf,
    download: Mutex<Download>,
    /// Records the reads of the mounts that the policy lists as audited.
    pub(crate) read_audit: ReadAudit,
    /// The latest complete list, which the background task applies.
    received: watch::Sender<PinList>,
    /// The latest placement, which the background task applies.
    placement: watch::Sender<Placements>,
    applied_version: AtomicU64,
    quota_version: AtomicU64,
    enforcement_needed: Notify,
    /// Notified when the node needs the next page, or has applied a list or new quotas.
    pub(crate) heartbeat_needed: Notify,
}

impl PolicyReceiver {
    /// Creates a receiver for a store that already protects `applied`, which is stored at `path`.
    pub(crate) fn new(store: Arc<QuotaStore>, path: PathBuf, applied: PinList) -> Self {
        let download = Download {
            version: applied.version,
            count: applied.contents.as_slice().len() as u64,
            contents: Vec::new(),
        };
        Self {
            store,
            path,
            read_audit: ReadAudit::default(),
            download: Mutex::new(download),
            applied_version: AtomicU64::new(applied.version),
            quota_version: AtomicU64::new(0),
            received: watch::Sender::new(applied),
            placement: watch::Sender::default(),
            enforcement_needed: Notify::new(),
            heartbeat_needed: Notify::new(),
        }
    }

    /// Returns what the next heartbeat reports.
    pub(crate) fn progress(&self) -> PinProgress {
        let download = self.download.lock();
        PinProgress {
            applied_version: self.applied_version.load(Ordering::Acquire),
            received_version: download.version,
            received_count: download.count,
            quota_version: self.quota_version.load(Ordering::Acquire),
        }
    }

    /// Returns whether `selector` can select a pinned block.
    pub(crate) fn is_pinned(&self, selector: BlockSelector) -> bool {
        self.received.borrow().contents.overlaps(selector)
    }

    /// Accepts the policy in a heartbeat response, without waiting for it to be applied.
    pub(crate) fn receive(&self, policy: &CachePolicy) {
        self.read_audit.set_mounts(&policy.audited_mounts);
        let decode = |weights: &BTreeMap<u64, u32>| NodePlacement {
            node: NodeId::new(policy.node),
            weights: weights
                .iter()
                .map(|(node, weight)| (NodeId::new(*node), *weight))
                .collect(),
        };
        let placement = Placements {
            current: decode(&policy.weights),
            repaired: decode(&policy.repaired_weights),
        };
        let is_new_placement = *self.placement.borrow() != placement;
        if is_new_placement {
            self.placement.send_replace(placement);
        }
        let quotas = policy
            .quotas
            .iter()
            .map(|(mount, bytes)| (MountId::new(*mount), *bytes));
        if self.store.set_quotas(&quotas.collect()) {
            self.enforcement_needed.notify_one();
        }
        if self
            .quota_version
            .swap(policy.quota_version, Ordering::AcqRel)
            != policy.quota_version
        {
            self.heartbeat_needed.notify_one();
        }
        let mut download = self.download.lock();
        let before = (download.version, download.count);
        match download.add(policy) {
            Some(list) => drop(self.received.send_replace(list)),
            None if before != (download.version, download.count) => {
                self.heartbeat_needed.notify_one()
            }
            None => {}
        }
    }

    /// Applies new lists of pins and enforces quotas, until `stop` is canceled.
    pub(crate) async fn run(self: Arc<Self>, stop: CancellationToken) {
        let quotas = stop.run_until_cancelled(self.enforce_quotas());
        tokio::join!(self.apply_pins(&stop), quotas);
    }

    /// Applies each new placement, and applies and stores each new list. It finishes a write that
    /// has started, because the next process may use the file.
    async fn apply_pins(&self, stop: &CancellationToken) {
        let mut received = self.received.subscribe();
        let mut saved_version = self.applied_version.load(Ordering::Acquire);
        let mut placements = self.placement.subscribe();
        let mut applied_placement = Placements::default();
        let mut ticker = Ticker::every(SAVE_RETRY_INTERVAL).until(stop);
        loop {
            // A heartbeat sets the placement first, so this order never pairs a list with an older one.
            let list = received.borrow_and_update().clone();
            let placement = placements.borrow_and_update().clone();
            let version = list.version;
            let is_saved = version == saved_version;
            let is_applied = version == self.applied_version.load(Ordering::Acquire);
            if !is_saved || !is_applied || placement != applied_placement {
                applied_placement.clone_from(&placement);
                let store = Arc::clone(&self.store);
                let path = self.path.clone();
                let apply = move || {
                    store.set_placement(placement.current.clone());
                    let owned = list.contents.primary_copies(&Arc::new(placement.current));
                    store.protect(&owned.and_previous_copies(placement.repaired));
                    if is_saved { Ok(()) } else { list.save(&path) }
                };
                match blocking(apply).await {
                    Ok(()) => saved_version = version,
                    Err(error) => {
                        tracing::warn!("failed to store the list of pins; will retry: {error}")
                    }
                }
                self.applied_version.store(version, Ordering::Release);
                self.enforcement_needed.notify_one();
                self.heartbeat_needed.notify_one();
            }
            let changed = async {
                tokio::select! {
                    _ = received.changed() => {}
                    _ = placements.changed() => {}
                }
            };
            if ticker.tick_or(changed).await.is_none() {
                return;
            }
        }
    }

    async fn enforce_quotas(&self) {
        let mut interval = MIN_RECOUNT_INTERVAL;
        let mut last_changes = 0;
        let mut ticker = Ticker::every(interval);
        while let Some(tick) = ticker.tick_or(self.enforcement_needed.notified()).await {
            let tiers = self.store.metrics().into_iter();
            let changes: u64 = tiers
                .map(|tier| {
                    tier.stored
                        + tier.evictions
                        + tier.recovered
                        + tier.corruptions
                        + tier.io_errors
                })
                .sum();
            if tick == Tick::Event || changes != last_changes {
                last_changes = changes;
                let started = Instant::now();
                self.store.enforce().await;
                interval = (started.elapsed() * RECOUNT_INTERVAL_FACTOR)
                    .clamp(MIN_RECOUNT_INTERVAL, MAX_RECOUNT_INTERVAL);
            }
            ticker.set_delay(interval);
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn page(version: u64, count: u64, offset: u64, ids: &[u128]) -> CachePolicy {
        let page: Vec<u8> = ids.iter().flat_map(|id| id.to_be_bytes()).collect();
        CachePolicy {
            version,
            count,
            offset,
            page: page.into(),
            ..CachePolicy::default()
        }
    }

    fn list(version: u64, ids: &[u128]) -> PinList {
        let contents = PinnedContents::new(ids.iter().copied().map(ContentId::new).collect());
        PinList { version, contents }
    }

    #[test]
    fn a_list_takes_effect_once_when_all_of_its_pages_have_arrived() {
        let mut download = Download::default();
        assert_eq!(download.add(&page(0, 0, 0, &[])), None);
        assert_eq!(download.add(&page(7, 3, 0, &[9])), None);
        assert_eq!(download.add(&page(8, 3, 0, &[1, 2])), None);
        assert_eq!(download.add(&page(8, 3, 0, &[1, 2])), None);
        assert_eq!(
            download.add(&page(8, 3, 2, &[3, 4])),
            Some(list(8, &[1, 2, 3]))
        );
        assert_eq!(download.add(&page(8, 3, 3, &[])), None);
        assert_eq!(download.add(&page(0, 0, 0, &[])), Some(list(0, &[])));
    }

    #[test]
    fn a_stored_list_is_read_back_unless_it_is_damaged() {
        let dir = tempfile::tempdir().unwrap();
        let path = dir.path().join(PIN_FILE);
        assert_eq!(PinList::load(&path), PinList::default());
        list(5, &[1, 2]).save(&path).unwrap();
        assert_eq!(PinList::load(&path), list(5, &[1, 2]));
        let bytes = std::fs::read(&path).unwrap();
        for at in 0..bytes.len() {
            let mut flipped = bytes.clone();
            flipped[at] ^= 1;
            assert_eq!(PinList::decode(&flipped), None);
            assert_eq!(PinList::decode(&bytes[..at]), None);
        }
    }
}

//! Syncs metadata from a store into the namespace. See `docs/design/lookup.md`.
//!
//! A sync reads the current log index, sends a request to the store, and merges the response under
//! that index. A lock from the leader lets one client at a time sync a given entry or directory.
//! Losing that lock only costs time.
//!
//! Each module uses only those that follow it:
//!
//! - [`for_reader`] runs the syncs of users with a read grant, in a server.
//! - [`lookup`] serves every `stat` and `open`.
//! - [`revalidate`] decides whether a lookup checks the store, also after [`invalidations`].
//! - [`opens`] reports the opens from which the leader determines bulk use.
//! - [`heads`] and [`read_headers`] add the links and headers that a listing lacks.
//! - [`directory_times`] fetches the time that a listing lacks for a directory.
//! - [`proof`] proves that a file can be created at a path.
//! - [`entry`] syncs one path, and returns what it has [`found`].
//! - [`listing`] syncs a directory or a tree, and [`key_page`] one page of keys.
//! - [`neighbors`] lists a key range if the leader finds that cheaper than many lookups.
//! - [`walk`] merges a listing page by page.
//! - [`delegate`] sends a sync to a server, and [`outage`] detects that a store does not respond.
//! - [`lock`] holds a sync lock, and [`merge`] applies a result.
//! - [`probe`], [`report`] and [`order`] query a store and interpret its keys.
//! - [`new_paths`] remembers the directories that this client is populating.

pub(crate) mod delegate;
mod directory_times;
pub(crate) mod entry;
pub(crate) mod for_reader;
pub(crate) mod found;
mod heads;
pub(crate) mod invalidations;
pub(crate) mod key_page;
pub(crate) mod listing;
pub(crate) mod lock;
pub(crate) mod lookup;
pub(crate) mod merge;
mod neighbors;
pub(crate) mod new_paths;
pub(crate) mod opens;
pub(crate) mod order;
pub(crate) mod outage;
pub(crate) mod probe;
pub(crate) mod proof;
pub(crate) mod read_headers;
mod report;
mod revalidate;
pub(crate) mod walk;

use std::sync::Arc;
use std::sync::atomic::AtomicU64;
use std::time::Duration;

use arustio_block_client::cache::BlockCache;
use arustio_client_core::config::ClientConfig;
use arustio_client_core::runtime::entropy::Entropy;
use arustio_client_core::runtime::tasks::ClientTasks;
use arustio_meta_client::MetadataClient;
use arustio_meta_client::cached::CachedMetadata;
use arustio_meta_client::mounts::MountTable;
use arustio_meta_client::session::Sessions;
use parking_lot::Mutex;
use tokio::sync::Semaphore;

use self::delegate::SyncDelegator;
use self::directory_times::{DirectoryTimes, Parents};
use self::entry::EntrySync;
use self::for_reader::ReaderSync;
use self::heads::{HeadResolver, LinkChecks};
use self::invalidations::Invalidations;
use self::key_page::KeyPageSync;
use self::listing::DirSync;
use self::lock::SyncLocks;
use self::lookup::PathLookup;
use self::merge::Merger;
use self::neighbors::{NeighborLister, ScanLimits};
use self::new_paths::NewPaths;
use self::opens::OpenReporter;
use self::outage::{OutageDetector, StoreChecks};
use self::proof::AbsenceProver;
use self::read_headers::ReadHeaders;
use self::revalidate::{MAX_BACKGROUND_SYNCS, Revalidator};

/// The maximum number of times that one operation checks the same path in the store. Only a path
/// that other clients keep changing needs more, and the operation then fails.
pub(crate) const MAX_SYNC_ROUNDS: usize = 8;
/// The age at which the neighbors of an entry are due for a listing, if its reads have to be current.
pub(crate) const DEFAULT_INTERVAL: Duration = Duration::from_secs(60);
/// A maximum age that accepts metadata of any age.
const UNLIMITED_AGE: Duration = Duration::from_secs(100 * 365 * 86_400);

/// What syncs need from the rest of the client.
pub(crate) struct SyncDependencies {
    pub(crate) metadata: Arc<dyn MetadataClient>,
    pub(crate) sessions: Sessions,
    pub(crate) mounts: Arc<MountTable>,
    pub(crate) cache: Arc<BlockCache>,
    pub(crate) cached: Arc<CachedMetadata>,
    pub(crate) tasks: ClientTasks,
    pub(crate) entropy: Arc<Entropy>,
    /// See [`Builder::with_delegation_token`](crate::Builder::with_delegation_token).
    pub(crate) has_delegation_token: bool,
}

/// The parts that the rest of the client uses.
#[derive(Debug, Clone)]
pub(crate) struct SyncServices {
    pub(crate) lookup: Arc<PathLookup>,
    pub(crate) entry_sync: Arc<EntrySync>,
    pub(crate) dir_sync: Arc<DirSync>,
    pub(crate) key_pages: Arc<KeyPageSync>,
    pub(crate) directory_times: Arc<DirectoryTimes>,
    pub(crate) prover: Arc<AbsenceProver>,
    pub(crate) merger: Arc<Merger>,
    pub(crate) delegator: Arc<SyncDelegator>,

    pub(crate) read_headers: Arc<ReadHeaders>,
    pub(crate) invalidations: Arc<Invalidations>,
    pub(crate) new_paths: Arc<NewPaths>,
    pub(crate) reader_sync: Arc<ReaderSync>,
}

impl SyncServices {
    /// Creates and connects the parts.
    pub(crate) fn new(dependencies: SyncDependencies, config: &ClientConfig) -> Self {
        let SyncDependencies {
            metadata,
            sessions,
            mounts,
            cache,
            cached,
            tasks,
            entropy,
            has_delegation_token,
        } = dependencies;
        let new_paths = Arc::new(NewPaths::default());
        let invalidations = Arc::new(Invalidations::default());
        let merger = Arc::new(Merger {
            metadata: Arc::clone(&metadata),
            sessions,
            mounts: Arc::clone(&mounts),
            cache,
            new_paths: Arc::clone(&new_paths),
        });
        let locks = Arc::new(SyncLocks {
            metadata: Arc::clone(&metadata),
            mounts: Arc::clone(&mounts),
            tasks: tasks.clone(),
            entropy: Arc::clone(&entropy),
        });
        let delegator = Arc::new(SyncDelegator {
            metadata: Arc::clone(&metadata),
            mounts: Arc::clone(&mounts),
            entropy: Arc::clone(&entropy),
        });
        let key_pages = Arc::new(KeyPageSync::new(
            Arc::clone(&merger),
            Arc::clone(&locks),
            Arc::clone(&delegator),
        ));
        let opens = OpenReporter::new(Arc::clone(&metadata), tasks.clone(), entropy);
        let outages = Arc::new(OutageDetector {
            mounts: Arc::clone(&mounts),
            tasks: tasks.clone(),
            store_checks: StoreChecks::default(),
        });
        let neighbors = Arc::new(NeighborLister {
            merger: Arc::clone(&merger),
            locks: Arc::clone(&locks),
            scan_limits: ScanLimits::default(),
        });
        let dir_sync = Arc::new(DirSync {
            metadata: Arc::clone(&metadata),
            mounts: Arc::clone(&mounts),
            merger: Arc::clone(&merger),
            locks,
            neighbors: Arc::clone(&neighbors),
            delegator: Arc::clone(&delegator),
            high_latency: config.high_latency,
        });
        let entry_sync = Arc::new(EntrySync {
            metadata: Arc::clone(&metadata),
            mounts: Arc::clone(&mounts),
            merger: Arc::clone(&merger),
            neighbors,
            delegator: Arc::clone(&delegator),
            new_paths: Arc::clone(&new_paths),
            miss_alignment: if config.read.cache {
                config.read.min_fetch.get()
            } else {
                1
            },
        });
        let prover = Arc::new(AbsenceProver {
            metadata: Arc::clone(&metadata),
            mounts: Arc::clone(&mounts),
            merger: Arc::clone(&merger),
            entry_sync: Arc::clone(&entry_sync),
            new_paths: Arc::clone(&new_paths),
        });
        let heads = Arc::new(HeadResolver {
            metadata: Arc::clone(&metadata),
            mounts: Arc::clone(&mounts),
            merger: Arc::clone(&merger),
            entry_sync: Arc::clone(&entry_sync),
            delegator: Arc::clone(&delegator),
            outages: Arc::clone(&outages),
            link_checks: LinkChecks::default(),
        });
        let read_headers = Arc::new(ReadHeaders {
            metadata: Arc::clone(&metadata),
            merger: Arc::clone(&merger),
            tasks: tasks.clone(),
            has_delegation_token,
            flushing: tokio::sync::Mutex::default(),
            state: Mutex::default(),
        });
        let revalidator = Arc::new(Revalidator {
            cached: Arc::clone(&cached),
            metadata: Arc::clone(&metadata),
            mounts: Arc::clone(&mounts),
            tasks,
            entry_sync: Arc::clone(&entry_sync),
            outages: Arc::clone(&outages),
            new_paths: Arc::clone(&new_paths),
            invalidations: Arc::clone(&invalidations),
            key_pages: Arc::clone(&key_pages),
            background_syncs: Arc::new(Semaphore::new(MAX_BACKGROUND_SYNCS)),
        });
        let directory_times = Arc::new(DirectoryTimes {
            metadata: Arc::clone(&metadata),
            cached: Arc::clone(&cached),
            mounts: Arc::clone(&mounts),
            merger: Arc::clone(&merger),
            key_pages: Arc::clone(&key_pages),
            delegator: Arc::clone(&delegator),
            outages: Arc::clone(&outages),
            parents: Parents::default(),
        });
        let lookup = Arc::new(PathLookup {
            metadata: Arc::clone(&metadata),
            mounts,
            cached,
            revalidator: Arc::clone(&revalidator),
            heads: Arc::clone(&heads),
            read_headers: Arc::clone(&read_headers),
            outages: Arc::clone(&outages),
            opens,
            offline_directories: AtomicU64::new(0),
        });
        let reader_sync = Arc::new(ReaderSync {
            metadata,
            revalidator,
            entry_sync: Arc::clone(&entry_sync),
            dir_sync: Arc::clone(&dir_sync),
            key_pages: Arc::clone(&key_pages),
            heads,
            outages,
            directory_times: Arc::clone(&directory_times),
        });
        Self {
            directory_times,
            lookup,
            entry_sync,
            dir_sync,
            key_pages,
            prover,
            merger,
            delegator,
            read_headers,
            invalidations,
            new_paths,
            reader_sync,
        }
    }
}

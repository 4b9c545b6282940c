//! Measures and loads the data sets that `data_sets` schedules, while this server is the leader.
//!
//! As in the repair of a pin, the loaders fetch the missing blocks, so no data passes through this
//! server. Each data set has a task, which can be canceled at any point.

mod walk;

use std::collections::HashMap;
use std::error::Error;
use std::sync::Arc;
use std::time::Duration;

use arustio_client::{CacheRepair, Client, ClientConfig};
use arustio_meta::state_machine::StateMachine as _;
use arustio_service::tasks::Ticker;
use arustio_types::FsPath;
use arustio_types::meta::{FileStatus, Query, QueryResponse};
use tokio::sync::OnceCell;
use tokio::time::{Instant, sleep, timeout};
use tokio_util::sync::CancellationToken;
use tokio_util::task::AbortOnDropHandle;

use self::walk::Walk;
use crate::block_nodes::cache_policy::{Footprint, prefetch_capacity};
use crate::data_sets::{DataSet, DataSets, MeasurementLimit};
use crate::deferred::Deferred;
use crate::node::{MetadataNode, is_leader};
use crate::own_client::OwnClient;

/// How often the schedule and the credit are checked. Readers wait for the store until then.
const POLL_INTERVAL: Duration = Duration::from_millis(100);
/// The number of blocks that are checked with one request to each node, and then loaded.
const BATCH_BLOCKS: u64 = 2048;
/// A file with more blocks is skipped, because a batch holds all of their keys. By default, that is
/// 1 TiB.
const MAX_FILE_BLOCKS: u64 = 1 << 18;
/// The most credit that a load spends in advance, and so loses if it is canceled.
const MAX_ADVANCE_BYTES: u64 = 4 << 30;
const CLOSE_TIMEOUT: Duration = Duration::from_secs(1);

type Result<T> = std::result::Result<T, Box<dyn Error + Send + Sync>>;

/// Prefetches data sets until `stop` is canceled.
pub(crate) async fn run(
    deferred: Arc<Deferred<MetadataNode>>,
    own_client: OwnClient,
    stop: CancellationToken,
) {
    let Some(node) = stop.run_until_cancelled(deferred.wait()).await else {
        return;
    };
    let prefetcher = Arc::new(Prefetcher {
        node: Arc::clone(&deferred),
        own_client,
        client: OnceCell::new(),
    });
    let mut tasks: HashMap<DataSet, AbortOnDropHandle<()>> = HashMap::new();
    let mut ticker = Ticker::every(POLL_INTERVAL).until(&stop);
    while ticker.tick().await {
        if !is_leader(node) {
            *node.data_sets.lock() = DataSets::default();
        }
        // The schedule must include the results of the tasks that are removed here.
        tasks.retain(|_, task| !task.is_finished());
        let scheduled = node.data_sets.lock().schedule(Instant::now());
        tasks.retain(|set, _| scheduled.contains(set));
        for set in scheduled {
            tasks.entry(set.clone()).or_insert_with(|| {
                AbortOnDropHandle::new(tokio::spawn(Arc::clone(&prefetcher).prefetch(set)))
            });
        }
    }
    drop(tasks);
    if let Some(client) = prefetcher.client.get() {
        // The session holds no intents or effects, so it can just as well expire.
        let _ = timeout(CLOSE_TIMEOUT, client.close()).await;
    }
}

/// What the tasks of all data sets share.
struct Prefetcher {
    node: Arc<Deferred<MetadataNode>>,
    own_client: OwnClient,
    /// Connected by the first load.
    client: OnceCell<Client>,
}

impl Prefetcher {
    async fn prefetch(self: Arc<Self>, set: DataSet) {
        let node = self.node.wait().await;
        if let Err(error) = Box::pin(self.measure_and_load(node, &set)).await {
            tracing::info!(path = %set.dir, %error, "stopped prefetching; will retry after more cache misses");
            node.data_sets.lock().record_failure(&set);
        }
    }

    async fn measure_and_load(&self, node: &MetadataNode, set: &DataSet) -> Result<()> {
        if !is_enabled(node, set.dir.clone()) {
            node.data_sets.lock().record_completion(set);
            return Ok(());
        }
        let (term, view) = node.live_view().await?;
        let limit = node.data_sets.lock().measurement_limit(set);
        if let Some(limit) = limit {
            let footprint = measure(Walk::new(node, set), limit).await?;
            let bytes = footprint.map(|it| it.file_bytes);
            let heartbeats = node.liveness.last_heartbeats(term);
            let tiers_of = |id| Some(&heartbeats.get(&id)?.tiers[..]);
            let spare_bytes = footprint
                .and_then(|it| prefetch_capacity(&view, tiers_of, &it))
                .unwrap_or(0);
            if bytes > Some(spare_bytes) {
                tracing::info!(
                    path = %set.dir,
                    bytes,
                    spare_bytes,
                    "not prefetching a data set that exceeds the cache's free and idle space"
                );
            }
            node.data_sets.lock().record_size(set, bytes, spare_bytes);
        }
        let Some(start) = node.data_sets.lock().load_start(set) else {
            return Ok(());
        };
        tracing::debug!(path = %set.dir, %start, "prefetching a data set");
        let connect = || {
            self.own_client
                .connect(ClientConfig::new(), &node.allowed_stores)
        };
        let client = self.client.get_or_try_init(connect).await?;
        let repair = client.start_repair(view).await?;
        load(node, set, &start, &repair).await?;
        node.data_sets.lock().record_completion(set);
        Ok(())
    }
}

/// Returns the size of the files of `walk`, or `None` if it reaches `limit`.
async fn measure(mut walk: Walk<'_>, limit: MeasurementLimit) -> Result<Option<Footprint>> {
    let mut footprint = Footprint::default();
    while let Some((_, files)) = walk.next_page().await? {
        for file in files {
            footprint.add_file(file.size, file.block_size);
        }
        if footprint.file_bytes > limit.bytes || walk.visited_entries > limit.entries {
            return Ok(None);
        }
    }
    Ok(Some(footprint))
}

/// Loads all files of `set`, starting after the file `start`.
async fn load(
    node: &MetadataNode,
    set: &DataSet,
    start: &FsPath,
    repair: &CacheRepair,
) -> Result<()> {
    let mut walk = Walk::new(node, set).starting_after(start);
    let mut batch = Vec::new();
    let mut blocks = 0;
    while let Some((dir, mut files)) = walk.next_page().await? {
        files.retain(|file| node.data_sets.lock().selects(set, &file.path));
        if files.is_empty() || !is_enabled(node, dir) {
            continue;
        }
        for file in files {
            let file_blocks = file.size.div_ceil(file.block_size.bytes());
            if !(1..=MAX_FILE_BLOCKS).contains(&file_blocks) {
                continue;
            }
            blocks += file_blocks;
            batch.push(file);
            if blocks >= BATCH_BLOCKS {
                load_batch(node, set, std::mem::take(&mut batch), repair).await?;
                blocks = 0;
            }
        }
    }
    load_batch(node, set, batch, repair).await
}

/// Loads the uncached blocks of `files`, and waits whenever `set` lacks the credit for the next.
async fn load_batch(
    node: &MetadataNode,
    set: &DataSet,
    files: Vec<FileStatus>,
    repair: &CacheRepair,
) -> Result<()> {
    let mut missing = repair.find_lost(files).await;
    while missing.bytes() > 0 {
        let paid = {
            let mut data_sets = node.data_sets.lock();
            let paid = missing.take(data_sets.credit(set).min(MAX_ADVANCE_BYTES));
            data_sets.spend(set, paid.bytes());
            paid
        };
        if paid.bytes() == 0 {
            sleep(POLL_INTERVAL).await;
        } else {
            repair.prefetch(paid).await?;
        }
    }
    Ok(())
}

/// Returns the `cache.prefetch` setting of `path`, or `false` if it cannot be read.
fn is_enabled(node: &MetadataNode, path: FsPath) -> bool {
    match node
        .store
        .with_state(|state| state.query(Query::Conf { path }))
    {
        Ok(QueryResponse::Conf { effective, .. }) => effective.effective_cache_prefetch(),
        _ => false,
    }
}

//! The diagnostic methods of [`Client`].

use std::time::Duration;

use arustio_block_client::location::CachedRange;
use arustio_client_core::error::{FsError, Result};
use arustio_client_core::fs::Freshness;
use arustio_meta_client::unexpected;
use arustio_types::FsPath;
use arustio_types::meta::pin::PinStatus;
use arustio_types::meta::{FileStatus, QueryResponse};
use futures::future::BoxFuture;

use super::{Client, ErrorContext as _};
use crate::control::{Explanation, ReadCost};

impl Client {
    /// Returns the mount, settings, version and metadata age of `path`, which of its ranges are
    /// cached on which block nodes, and what reading it would cost now.
    ///
    /// It neither refreshes the metadata nor fills the cache. The store is contacted only for a
    /// path that the namespace does not have yet. Data on a block node that does not respond counts
    /// as not cached, as it does for a reader.
    ///
    /// # Errors
    /// Returns `NotFound` if the path does not exist, and `Unavailable` if the metadata service has
    /// no leader.
    ///
    /// # Examples
    /// ```no_run
    /// # async fn example(fs: arustio_client::Client) -> arustio_client::Result<()> {
    /// let path = arustio_client::FsPath::new("/data/model.bin")?;
    /// if let Some(cost) = fs.explain(&path).await?.cost {
    ///     println!("{} bytes would be read from the store", cost.store_bytes);
    /// }
    /// # Ok(()) }
    /// ```
    pub async fn explain(&self, path: &FsPath) -> Result<Explanation> {
        let client = self.clone();
        let explained = self.query(path, |_, path| async move {
            client.build_explanation(&path).await
        });
        explained.await.context("explain", path)
    }

    /// Checks that this client can list the store of `mount`, with one request.
    ///
    /// Afterward, the client reports no errors for that mount, because a host without access to the
    /// store must not degrade the cluster by checking it.
    #[doc(hidden)]
    pub async fn check_store(&self, mount: arustio_types::MountId) -> Result<()> {
        use std::sync::atomic::Ordering;

        let counters = self.services.usage.mount(mount);
        counters.is_probed.store(true, Ordering::Relaxed);
        self.call(|it| async move {
            // A diagnosis reports the cause of an outage instead of waiting for its end.
            let check = async {
                let mounted = it.mounts.mounted(mount).await?;
                let listed = arustio_ufs::probe::check_list_permission(&*mounted.ufs).await;
                listed.map(drop).map_err(FsError::caused_by)
            };
            arustio_ufs::layer::with_retry_timeout(Duration::ZERO, check).await
        })
        .await
    }

    /// Returns the pins that cover `entry`, or `None` if the caller may not list pins.
    async fn pins_covering(&self, entry: &FileStatus) -> Result<Option<Vec<PinStatus>>> {
        // A rejected query would be recorded as a denial in the audit log.
        if !self.whoami().await?.admin {
            return Ok(None);
        }
        let mut pins = self.services.namespace.pin_manager.pins().await?;
        pins.retain(|it| Some(it.pin.mount) == entry.mount && entry.path.starts_with(&it.pin.path));
        Ok(Some(pins))
    }

    fn build_explanation<'a>(&'a self, path: &'a FsPath) -> BoxFuture<'a, Result<Explanation>> {
        Box::pin(async move {
            let services = &self.services;
            let (status, is_newly_loaded) = match services.metadata.query_stat(path).await? {
                QueryResponse::Status(status) => (status, false),
                QueryResponse::Absent(_) => {
                    let status = services.sync.lookup.stat(path, Freshness::Recent);
                    (status.await?, true)
                }
                other => return Err(unexpected("querying a path", &other)),
            };
            let (pins, mounts, settings) = tokio::try_join!(
                self.pins_covering(&status),
                services.metadata.query_mounts(),
                services.metadata.path_conf(path)
            )?;
            let mount = mounts
                .into_iter()
                .find(|mount| Some(mount.id) == status.mount);
            let cache_quota = match &mount {
                Some(mount) => {
                    services
                        .metadata
                        .path_conf(&mount.spec.path)
                        .await?
                        .own
                        .cache_quota
                }
                None => None,
            };
            let mut explanation = Explanation {
                mount,
                cache_quota,
                settings,
                metadata_age: status.freshness.and_then(|freshness| freshness.age),
                metadata_max_age: if status.needs_check() {
                    Some(Duration::ZERO)
                } else {
                    status.freshness.and_then(|freshness| freshness.max_age())
                },
                is_metadata_expired: is_expired(&status),
                is_newly_loaded,
                pins,
                nodes: Vec::new(),
                ranges: Vec::new(),
                cost: None,
                status,
            };
            if explanation.status.is_dir() {
                return Ok(explanation);
            }
            let (nodes, ranges) = services.cache.cached_ranges(&explanation.status).await?;
            explanation.nodes = nodes;
            if let Some(ranges) = ranges {
                let cache_bytes = ranges.iter().map(|range| range.cached_bytes).sum();
                let is_incomplete =
                    |it: &&CachedRange| it.cached_bytes < it.range.end - it.range.start;
                let missing = ranges.iter().filter(is_incomplete);
                let missing: Vec<_> = missing.map(|it| it.range.clone()).collect();
                let size = explanation.status.size;
                let starts_in_store = missing.first().is_some_and(|range| range.start == 0);
                let is_checked_by_read = starts_in_store && explanation.status.needs_check();
                explanation.cost = Some(ReadCost {
                    cache_bytes,
                    store_bytes: size - cache_bytes,
                    store_reads: services.read.count_store_reads(size, &missing),
                    store_checks: (explanation.is_metadata_expired && !is_checked_by_read).into(),
                });
                explanation.ranges = ranges;
            }
            Ok(explanation)
        })
    }
}

/// Returns whether a lookup would check `status` against the store. A mount point, and an entry
/// outside all mounts, have no object to check.
fn is_expired(status: &FileStatus) -> bool {
    let is_fresh = status.freshness.is_some_and(|known| known.is_fresh());
    status.needs_check() || status.mount.is_some() && !status.mount_point && !is_fresh
}

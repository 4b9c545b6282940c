//! Checks file locks: four hosts increment one counter under a lock file, and must lose no increment.

use std::collections::BTreeMap;
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};
use std::time::Duration;

use anyhow::{Context as _, Result, bail, ensure};
use arustio_client::{CreateOptions, FileSystem as _};
use futures::future::try_join_all;
use parking_lot::Mutex;
use tokio::time::{sleep, timeout};

use crate::agent::{Interface, fs_path};
use crate::client::Client;
use crate::operation::{COUNTER_FILE, LOCK_FILE, Operation, Reply};
use crate::testbed::Testbed;
use crate::wait::RECOVERY_LIMIT;

/// The number of increments that a run must complete.
pub(crate) const MIN_INCREMENTS: usize = 1_000;
/// A host with fewer increments has starved.
const MIN_INCREMENTS_PER_HOST: usize = 100;
const FAILURE_BACKOFF: Duration = Duration::from_millis(500);

/// The hosts that increment the counter, and their results.
pub(crate) struct Counter {
    hosts: Vec<Arc<Client>>,
    results: Mutex<Results>,
}

#[derive(Default)]
struct Results {
    /// The host that wrote each acknowledged value.
    writers: BTreeMap<u64, String>,
    /// The number of increments whose outcome is unknown.
    in_doubt: u64,
}

impl Counter {
    /// Creates the counter and its lock file.
    pub(crate) async fn create(testbed: &Testbed) -> Result<Self> {
        for name in [LOCK_FILE, COUNTER_FILE] {
            let mut writer = testbed
                .fs
                .create_with(&fs_path(name)?, CreateOptions::new())
                .await?;
            writer.write("0".into()).await?;
            writer.commit().await?;
        }
        let mut hosts = testbed.clients.clone();
        hosts.retain(|it| it.config.may_write && it.config.interface != Interface::Cli);
        Ok(Self {
            hosts,
            results: Mutex::default(),
        })
    }

    /// Returns the number of acknowledged increments.
    pub(crate) fn increments(&self) -> usize {
        self.results.lock().writers.len()
    }

    /// Has every host increment the counter, with `delay` between its attempts, until `work` ends.
    pub(crate) async fn increment_during(
        &self,
        delay: Duration,
        work: impl Future<Output = Result<()>>,
    ) -> Result<()> {
        let is_done = &AtomicBool::new(false);
        let hosts = try_join_all(self.hosts.iter().map(|client| async move {
            while !is_done.load(Ordering::Relaxed) {
                let before = self.results.lock().highest();
                let reply = client.call(Operation::Increment).await;
                let backoff = if reply.is_definite() {
                    Duration::ZERO
                } else {
                    FAILURE_BACKOFF
                };
                self.results
                    .lock()
                    .record(&client.host.name, before, reply)?;
                sleep(delay.max(backoff)).await;
            }
            anyhow::Ok(())
        }));
        tokio::pin!(hosts);
        tokio::select! {
            failed = &mut hosts => return failed.map(drop),
            result = work => result?,
        }
        is_done.store(true, Ordering::Relaxed);
        let stopped = timeout(RECOVERY_LIMIT, hosts).await;
        stopped
            .context("a host still waits for the lock")?
            .map(drop)
    }

    /// Fails if the counter exceeds the attempts, or a host has starved. Prints a summary.
    pub(crate) fn check(&self) -> Result<()> {
        let results = self.results.lock();
        let Results { writers, in_doubt } = &*results;
        let count_of = |client: &Arc<Client>| {
            writers
                .values()
                .filter(|it| **it == client.host.name)
                .count()
        };
        let counts: Vec<_> = self.hosts.iter().map(count_of).collect();
        let value = results.highest();
        println!("the counter is {value}, after {counts:?} increments and {in_doubt} in doubt");
        ensure!(
            value <= writers.len() as u64 + in_doubt,
            "the counter is too high"
        );
        ensure!(
            counts.iter().all(|count| *count >= MIN_INCREMENTS_PER_HOST),
            "a host has starved"
        );
        Ok(())
    }
}

impl Results {
    fn highest(&self) -> u64 {
        self.writers.last_key_value().map_or(0, |(value, _)| *value)
    }

    /// Checks the reply to an increment that started after the value `before` was acknowledged.
    fn record(&mut self, host: &str, before: u64, reply: Reply) -> Result<()> {
        match reply {
            Reply::Count(value) => {
                if let Some(other) = self.writers.insert(value, host.to_owned()) {
                    bail!("lost an increment: both {other} and {host} wrote {value}");
                }
                ensure!(
                    value > before,
                    "lost an increment: {host} wrote {value} after {before}"
                );
            }
            Reply::Unknown(_) => self.in_doubt += 1,
            Reply::Failed(_) => {}
            other => bail!("an increment of {host} returned {other:?}"),
        }
        Ok(())
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_duplicate_or_decreasing_value_is_a_lost_increment() {
        let mut results = Results::default();
        results.record("a", 0, Reply::Count(3)).unwrap();
        results.record("b", 0, Reply::Count(2)).unwrap();
        assert!(results.record("c", 0, Reply::Count(3)).is_err());
        assert!(results.record("d", 3, Reply::Count(1)).is_err());
    }
}

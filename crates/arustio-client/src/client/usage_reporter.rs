//! Periodically reports this client's store and cache usage to the metadata service.
//!
//! The reports feed status output and metrics. They let a cluster show how many requests its stores
//! received and how much the cache saved, although that traffic bypasses the metadata servers.
//! They also name the files that were read whole from a store, so that the leader can prefetch.
//!
//! No operation waits for a report. A report that fails is sent again unchanged, so that the leader
//! can recognize it. The last seconds of a client that crashes are lost.

use std::collections::BTreeMap;
use std::sync::{Arc, Weak};
use std::time::Duration;

use arustio_block_client::cache::BlockCache;
use arustio_client_core::config::ClientKind;
use arustio_client_core::telemetry::miss_log::{FileMiss, MissLog};
use arustio_client_core::telemetry::usage_counters::UsageCounters;
use arustio_meta_client::{MetadataClient, UsageReport};
use arustio_types::client_usage::ClientUsage;
use arustio_types::{MountId, NodeId};
use parking_lot::Mutex;
use tokio::time::{Instant, timeout};

use crate::control::fuse_support::FailedPublishes;

/// The interval between the reports of a client that has traffic.
const REPORT_INTERVAL: Duration = Duration::from_secs(5);
/// The interval between the reports of an idle client, which show that it is still connected.
const IDLE_REPORT_INTERVAL: Duration = Duration::from_secs(30);
const FINAL_REPORT_TIMEOUT: Duration = Duration::from_secs(1);
/// The maximum number of mounts in one report, which keeps it within the server's limits on lists.
const MAX_MOUNTS_PER_REPORT: usize = 64;
/// The maximum number of unreachable nodes in one report. The server stores no more.
const MAX_UNREACHABLE_NODES: usize = 16;

/// Sends the usage reports of one client.
#[derive(Debug)]
pub(crate) struct UsageReporter {
    counters: Arc<UsageCounters>,
    cache: Arc<BlockCache>,
    metadata: Arc<dyn MetadataClient>,
    outbox: Mutex<Outbox>,
}

impl UsageReporter {
    pub(crate) fn new(
        kind: ClientKind,
        counters: Arc<UsageCounters>,
        cache: Arc<BlockCache>,
        metadata: Arc<dyn MetadataClient>,
    ) -> Self {
        Self {
            counters,
            cache,
            metadata,
            outbox: Mutex::new(Outbox::new(kind, Instant::now())),
        }
    }

    /// Sets the failed publishes that the following reports include.
    pub(crate) fn set_failed_publishes(&self, failed: Option<FailedPublishes>) {
        self.outbox.lock().failed_publishes = failed;
    }

    /// Reports every [`REPORT_INTERVAL`], or earlier after several `misses`, until the client is
    /// dropped.
    pub(crate) async fn run(reporter: Weak<Self>, misses: Arc<MissLog>) {
        loop {
            let _ = timeout(REPORT_INTERVAL, misses.report_due()).await;
            let Some(reporter) = reporter.upgrade() else {
                return;
            };
            reporter.report(false).await;
        }
    }

    /// Sends the last report when the client closes, waiting at most [`FINAL_REPORT_TIMEOUT`].
    pub(crate) async fn report_final(&self) {
        // Best effort: a timeout is not an error.
        let _ = timeout(FINAL_REPORT_TIMEOUT, self.report(true)).await;
    }

    /// Sends any report that failed earlier, and then the new usage. Cancel safe.
    async fn report(&self, is_final: bool) {
        self.outbox.lock().misses = self.counters.misses.take();
        let usage = self.counters.by_mount();
        let mut unreachable = self.cache.unreachable_nodes();
        unreachable.truncate(MAX_UNREACHABLE_NODES);
        self.outbox.lock().serves_expired = self.counters.has_outage();
        loop {
            let now = Instant::now();
            let next = self.outbox.lock().next(&usage, &unreachable, is_final, now);
            let Some(report) = next else {
                return;
            };
            if let Err(error) = self.metadata.report_usage(&report).await {
                tracing::debug!(%error, "failed to report this client's usage; will retry");
                return;
            }
            self.outbox
                .lock()
                .acknowledge(report.sequence, Instant::now());
        }
    }
}

/// Decides what to report, and retains a report until it is acknowledged.
#[derive(Debug)]
struct Outbox {
    kind: ClientKind,
    /// The usage that all reports so far include.
    reported: BTreeMap<MountId, ClientUsage>,
    last: Option<UsageReport>,
    /// When `last` was acknowledged, or `None` if it has not been.
    acknowledged_at: Option<Instant>,
    /// The end of the last period that was reported or had no traffic.
    period_start: Instant,
    misses: Vec<FileMiss>,
    failed_publishes: Option<FailedPublishes>,
    serves_expired: bool,
}

impl Outbox {
    fn new(kind: ClientKind, now: Instant) -> Self {
        Self {
            kind,
            reported: BTreeMap::new(),
            last: None,
            acknowledged_at: None,
            period_start: now,
            misses: Vec::new(),
            failed_publishes: None,
            serves_expired: false,
        }
    }

    /// Returns the report to send, given the client's cumulative `usage`, or `None` if none is due.
    fn next(
        &mut self,
        usage: &BTreeMap<MountId, ClientUsage>,
        unreachable: &[NodeId],
        is_final: bool,
        now: Instant,
    ) -> Option<UsageReport> {
        if self.last.is_some() && self.acknowledged_at.is_none() {
            return self.last.clone();
        }
        let mut mounts = Vec::new();
        for (mount, current) in usage {
            let reported = self.reported.entry(*mount).or_default();
            let delta = current.since(reported);
            // A slow reader can finish a file whose bytes are in an earlier report.
            let has_news = !delta.is_zero() || self.misses.iter().any(|it| it.mount == *mount);
            if has_news && mounts.len() < MAX_MOUNTS_PER_REPORT {
                *reported = reported.plus(&delta);
                mounts.push((*mount, delta));
            }
        }
        let period = now.duration_since(std::mem::replace(&mut self.period_start, now));
        if mounts.is_empty() && !self.is_status_due(unreachable, is_final, now) {
            return None;
        }
        let add = |sum: ClientUsage, usage| sum.plus(usage);
        self.acknowledged_at = None;
        self.last = Some(UsageReport {
            sequence: self.last.as_ref().map_or(1, |last| last.sequence + 1),
            kind: self.kind,
            mounts,
            misses: std::mem::take(&mut self.misses),
            period,
            total: usage.values().fold(ClientUsage::default(), add),
            unreachable_nodes: unreachable.to_vec(),
            failed_publishes: self.failed_publishes.clone(),
            serves_expired: self.serves_expired,
            is_final,
        });
        self.last.clone()
    }

    /// Returns whether a report is due although there is no new usage.
    fn is_status_due(&self, unreachable: &[NodeId], is_final: bool, now: Instant) -> bool {
        // The idle clients of a server would only clutter the list of clients.
        let shows_when_idle = !is_final && self.kind != ClientKind::Server;
        let Some((last, acknowledged_at)) = self.last.as_ref().zip(self.acknowledged_at) else {
            return shows_when_idle
                || !unreachable.is_empty()
                || self.failed_publishes.is_some()
                || self.serves_expired;
        };
        last.is_final != is_final
            || last.unreachable_nodes != unreachable
            || last.failed_publishes != self.failed_publishes
            || last.serves_expired != self.serves_expired
            || (shows_when_idle || self.serves_expired)
                && now.duration_since(acknowledged_at) >= IDLE_REPORT_INTERVAL
    }

    fn acknowledge(&mut self, sequence: u64, now: Instant) {
        if self
            .last
            .as_ref()
            .is_some_and(|last| last.sequence == sequence)
        {
            self.acknowledged_at = Some(now);
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn usage(mounts: u64, cache_bytes: u64) -> BTreeMap<MountId, ClientUsage> {
        let usage = ClientUsage {
            cache_bytes,
            ..ClientUsage::default()
        };
        (1..=mounts)
            .map(|id| (MountId::new(id), usage.clone()))
            .collect()
    }

    #[test]
    fn a_failed_report_is_resent_unchanged_before_new_usage() {
        let now = Instant::now();
        let mut outbox = Outbox::new(ClientKind::Cli, now);
        let first = outbox.next(&usage(1, 7), &[], false, now).unwrap();
        assert_eq!(outbox.next(&usage(1, 9), &[], true, now), Some(first));
        outbox.acknowledge(1, now);
        let second = outbox.next(&usage(1, 9), &[], true, now).unwrap();
        assert_eq!((second.sequence, second.is_final), (2, true));
        assert_eq!(second.mounts[0].1.cache_bytes, 2);
        assert_eq!(second.total.cache_bytes, 9);
        outbox.acknowledge(2, now);
        assert_eq!(outbox.next(&usage(1, 9), &[], true, now), None);
    }

    #[test]
    fn a_miss_is_reported_with_its_mount_even_without_new_traffic() {
        let now = Instant::now();
        let mut outbox = Outbox::new(ClientKind::Cli, now);
        outbox.misses.push(FileMiss {
            mount: MountId::new(1),
            path: "/file".parse().unwrap(),
            bytes: 1,
            read_at: now,
        });
        let report = outbox.next(&usage(2, 0), &[], false, now).unwrap();
        assert_eq!((report.mounts.len(), report.misses.len()), (1, 1));
    }

    #[test]
    fn many_mounts_are_split_over_several_reports() {
        let now = Instant::now();
        let mut outbox = Outbox::new(ClientKind::Cli, now);
        let mut sizes = Vec::new();
        while let Some(report) = outbox.next(&usage(100, 1), &[], true, now) {
            outbox.acknowledge(report.sequence, now);
            sizes.push(report.mounts.len());
        }
        assert_eq!(sizes, [64, 36]);
    }

    #[test]
    fn an_idle_client_reports_rarely_or_when_its_state_changes() {
        let start = Instant::now();
        let idle = usage(0, 0);
        assert_eq!(
            Outbox::new(ClientKind::Cli, start).next(&idle, &[], true, start),
            None
        );
        let mut outbox = Outbox::new(ClientKind::Fuse, start);
        let mut sends = |seconds, unreachable: &[NodeId], is_final| {
            let now = start + Duration::from_secs(seconds);
            let report = outbox.next(&idle, unreachable, is_final, now);
            report
                .map(|report| outbox.acknowledge(report.sequence, now))
                .is_some()
        };
        assert!(sends(5, &[], false));
        assert!(!sends(10, &[], false));
        assert!(sends(35, &[], false));
        assert!(sends(40, &[NodeId::new(1)], false));
        assert!(sends(45, &[], false));
        assert!(sends(46, &[], true));
    }
}

//! Adds up usage reports: by mount, by client and over time. It does no I/O.

use std::collections::{BTreeMap, BTreeSet, VecDeque};
use std::time::Duration;

use arustio_client::EffectProgress;
use arustio_proto::admin::v1 as admin;
use arustio_proto::meta::v1 as wire;
use arustio_types::access::{Access, Permissions};
use arustio_types::client_usage::{BypassReason, ClientUsage, StoreUsage};
use arustio_types::{MountId, Timestamp};
use tokio::time::Instant;

use super::clients::ClientTable;

/// The time that one sample of the history covers. It is twice the clients' report interval.
const SAMPLE_INTERVAL: Duration = Duration::from_secs(10);
/// The length of the history: one hour.
const MAX_SAMPLES: usize = 360;
/// The number of samples that count as recent: five minutes.
const RECENT_SAMPLES: usize = 30;
/// The maximum number of mounts with their own totals. The others count only in the sum.
const MAX_MOUNTS: usize = 1_000;
/// The largest value that a counter in a report can plausibly have. Without a limit, one false
/// report could saturate the totals.
const MAX_REPORTED_COUNT: u64 = 1 << 48;

/// The totals, the history and the clients, as known to one leader.
#[derive(Debug)]
pub(crate) struct Ledger {
    start: Instant,
    total: ClientUsage,
    mounts: BTreeMap<MountId, ClientUsage>,
    /// The history, oldest first. It is never empty.
    samples: VecDeque<ClientUsage>,
    /// The store traffic in each of the last [`RECENT_SAMPLES`] samples, oldest first, with the keys
    /// of `mounts`. It is never empty.
    store_samples: VecDeque<BTreeMap<MountId, StoreSample>>,
    /// The start of the last sample.
    sample_start: Instant,
    pub(crate) clients: ClientTable,
    pub(crate) effects: EffectProgress,
}

/// The store traffic of one mount during one or more samples.
#[derive(Debug, Default)]
struct StoreSample {
    usage: StoreUsage,
    /// The cache misses that no loader has filled.
    unfilled_misses: u64,
}

impl StoreSample {
    fn add(&mut self, usage: &StoreUsage, unfilled_misses: u64) {
        self.usage = self.usage.plus(usage);
        self.unfilled_misses = self.unfilled_misses.saturating_add(unfilled_misses);
    }
}

impl Ledger {
    pub(super) fn new(now: Instant) -> Self {
        Self {
            start: now,
            total: ClientUsage::default(),
            mounts: BTreeMap::new(),
            samples: [ClientUsage::default()].into(),
            store_samples: [BTreeMap::new()].into(),
            sample_start: now,
            clients: ClientTable::default(),
            effects: EffectProgress::default(),
        }
    }

    /// Adds a report of `user`, and returns the usage that it has counted. That excludes a repeated
    /// report, a report that lists a mount twice, and the mounts that `permissions` do not allow the
    /// user to read.
    pub(crate) fn record(
        &mut self,
        user: &str,
        permissions: &Permissions,
        mut report: wire::ReportUsageRequest,
        now: Instant,
    ) -> Vec<(MountId, ClientUsage)> {
        // Repeating a mount would multiply `MAX_REPORTED_COUNT`.
        let mut seen = BTreeSet::new();
        if !report.mounts.iter().all(|entry| seen.insert(entry.mount)) {
            return Vec::new();
        }
        // A user without a grant reads no blocks, and must not be able to degrade the cluster.
        if *permissions == Permissions::NONE {
            report.unreachable_nodes.clear();
            report.failed_publishes = None;
            report.serves_expired = false;
        }
        let mounts = std::mem::take(&mut report.mounts)
            .into_iter()
            .map(decode_mount);
        let is_accepted = |(mount, usage): &(MountId, ClientUsage)| {
            permissions.allows(*mount, Access::Read) && is_plausible(usage)
        };
        let mounts: Vec<_> = mounts.filter(is_accepted).collect();
        let delta = sum(mounts.iter().map(|(_, usage)| usage));
        if !self.clients.record(user, report, &delta, now) {
            return Vec::new();
        }
        self.advance(now);
        for (mount, usage) in &mounts {
            self.add_to_mount(*mount, usage);
        }
        if let Some(sample) = self.samples.back_mut() {
            *sample = sample.plus(&delta);
        }
        self.total = self.total.plus(&delta);
        mounts
    }

    /// Drops the totals of removed mounts. A mount whose ID is above all of `current` may have been
    /// created since that list was read, and is retained.
    pub(crate) fn retain_mounts(&mut self, current: &BTreeSet<MountId>) {
        self.mounts
            .retain(|id, _| current.contains(id) || Some(id) > current.last());
    }

    /// Returns the time that the totals cover.
    pub(crate) fn period(&self, now: Instant) -> Duration {
        now.duration_since(self.start)
    }

    /// Returns the total usage of all mounts, including removed ones.
    pub(crate) fn total(&self) -> &ClientUsage {
        &self.total
    }

    /// Returns the usage of the last five minutes.
    pub(crate) fn recent(&mut self, now: Instant) -> ClientUsage {
        self.advance(now);
        sum(self.samples.iter().rev().take(RECENT_SAMPLES))
    }

    /// Returns the total and the recent traffic of the mount at `path`.
    pub(crate) fn mount_traffic(
        &mut self,
        mount: MountId,
        path: &str,
        now: Instant,
    ) -> admin::MountTraffic {
        self.advance(now);
        let mut recent = StoreSample::default();
        for sample in self.store_samples.iter().filter_map(|it| it.get(&mount)) {
            recent.add(&sample.usage, sample.unfilled_misses);
        }
        admin::MountTraffic {
            mount: mount.get(),
            path: path.to_owned(),
            usage: self.mounts.get(&mount).map(Into::into),
            recent_ufs_requests: recent.usage.requests,
            recent_ufs_errors: recent.usage.errors,
            recent_unfilled_misses: recent.unfilled_misses,
        }
    }

    /// Returns the history. `wall` is the wall-clock time at `now`.
    pub(crate) fn history(
        &mut self,
        now: Instant,
        wall: Timestamp,
    ) -> admin::GetTrafficHistoryResponse {
        self.advance(now);
        let last_age = now.duration_since(self.sample_start);
        let sample = |(usage, index): (&ClientUsage, u32)| {
            let age = (last_age + SAMPLE_INTERVAL * index).as_millis();
            admin::TrafficSample {
                start_millis: wall.millis() - i64::try_from(age).unwrap_or_default(),
                usage: Some(usage.into()),
            }
        };
        let mut samples: Vec<_> = self.samples.iter().rev().zip(0..).map(sample).collect();
        samples.reverse();
        admin::GetTrafficHistoryResponse {
            interval: Some(SAMPLE_INTERVAL.into()),
            samples,
        }
    }

    fn add_to_mount(&mut self, mount: MountId, usage: &ClientUsage) {
        if self.mounts.len() >= MAX_MOUNTS && !self.mounts.contains_key(&mount) {
            return;
        }
        let total = self.mounts.entry(mount).or_default();
        *total = total.plus(usage);
        if let Some(samples) = self.store_samples.back_mut() {
            let unfilled_misses = usage.bypasses[BypassReason::NoLoader as usize];
            let sample = samples.entry(mount).or_default();
            sample.add(&usage.ufs_total(), unfilled_misses);
        }
    }

    /// Appends empty samples until the last one covers `now`.
    fn advance(&mut self, now: Instant) {
        while now.duration_since(self.sample_start) >= SAMPLE_INTERVAL {
            self.sample_start += SAMPLE_INTERVAL;
            if self.samples.len() >= MAX_SAMPLES {
                self.samples.pop_front();
            }
            self.samples.push_back(ClientUsage::default());
            if self.store_samples.len() >= RECENT_SAMPLES {
                self.store_samples.pop_front();
            }
            self.store_samples.push_back(BTreeMap::new());
        }
    }
}

fn decode_mount(mount: wire::MountUsage) -> (MountId, ClientUsage) {
    let usage = mount.usage.map(Into::into).unwrap_or_default();
    (MountId::new(mount.mount), usage)
}

fn sum<'a>(all: impl Iterator<Item = &'a ClientUsage>) -> ClientUsage {
    all.fold(ClientUsage::default(), |sum, usage| sum.plus(usage))
}

fn is_plausible(usage: &ClientUsage) -> bool {
    let StoreUsage {
        requests,
        errors,
        bytes_in,
        bytes_out,
    } = usage.ufs_total();
    let others = [
        usage.read_bytes(),
        usage.hit_requests,
        usage.miss_requests,
        usage.ufs_latency_micros,
    ];
    let counts = [requests, errors, bytes_in, bytes_out].into_iter();
    let counts = counts.chain(usage.bypasses).chain(usage.dropped_fills);
    let mut counts = counts.chain(others).chain(usage.ufs_latency);
    counts.all(|count| count <= MAX_REPORTED_COUNT)
}

#[cfg(test)]
mod tests;

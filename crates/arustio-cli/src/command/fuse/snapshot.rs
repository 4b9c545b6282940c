//! The figures that a mount's process reports to `arustio fuse status`.
//!
//! The two processes can have different versions, so a missing field is zero. The field names are
//! also those of the JSON output.

use std::collections::BTreeMap;
use std::ops::Sub;
use std::time::Duration;

use arustio_client_core::telemetry::slow_log::{OngoingWait, WAIT_CAUSES};
use serde::{Deserialize, Serialize};

use super::metrics::{MountMetrics, read_bytes_by_source};

/// A call or an operation is reported individually when it has been running for this long.
const MIN_LONG_WAIT: Duration = Duration::from_secs(1);

/// The state of a mount at one instant.
#[derive(Debug, Default, Serialize, Deserialize)]
#[serde(default)]
pub(super) struct Snapshot {
    pub(super) total: Activity,
    pub(super) slow_threshold: Duration,
    pub(super) longest_call: Option<LongCall>,
    pub(super) longest_operation: Option<LongOperation>,
}

/// What a mount has done during a period of `seconds`.
#[derive(Debug, Default, Serialize, Deserialize)]
#[serde(default)]
pub(super) struct Activity {
    pub(super) seconds: f64,
    /// The time in which no call was waiting.
    pub(super) idle_seconds: f64,
    /// The time that calls have waited, by cause. Concurrent calls add up.
    pub(super) wait_seconds: BTreeMap<String, f64>,
    /// The number of calls, by FUSE operation.
    pub(super) calls: BTreeMap<String, u64>,
    /// The number of bytes read, by source.
    pub(super) read_bytes: BTreeMap<String, u64>,
    pub(super) written_bytes: u64,
}

/// A FUSE call that has not finished.
#[derive(Debug, Default, Serialize, Deserialize)]
#[serde(default)]
pub(super) struct LongCall {
    pub(super) name: String,
    pub(super) seconds: f64,
}

/// An operation of the mount's client that has not finished.
#[derive(Debug, Default, Serialize, Deserialize)]
#[serde(default)]
pub(super) struct LongOperation {
    pub(super) name: String,
    pub(super) path: String,
    pub(super) cause: String,
    pub(super) seconds: f64,
}

impl Snapshot {
    /// Reads the counters of this process. It sends no request.
    pub(super) fn take(sources: &MountMetrics) -> Self {
        let mount = sources.mount.stats();
        let waits = sources.slow_log.waits();
        let is_long = |wait: &OngoingWait| wait.duration >= MIN_LONG_WAIT;
        let longest_call = waits.longest_call.filter(is_long);
        let longest_operation = waits.longest_operation.filter(is_long);
        Self {
            total: Activity {
                seconds: waits.elapsed.as_secs_f64(),
                idle_seconds: waits.idle.as_secs_f64(),
                wait_seconds: by_name(WAIT_CAUSES.into_iter().zip(waits.seconds)),
                calls: by_name(mount.calls),
                read_bytes: by_name(read_bytes_by_source(&sources.client.traffic())),
                written_bytes: mount.written_bytes,
            },
            slow_threshold: sources.slow_log.threshold(),
            longest_call: longest_call.map(|call| LongCall {
                name: call.name.to_string(),
                seconds: call.duration.as_secs_f64(),
            }),
            longest_operation: longest_operation.map(|operation| LongOperation {
                name: operation.name.to_string(),
                path: operation.path.to_string(),
                cause: operation.cause.to_owned(),
                seconds: operation.duration.as_secs_f64(),
            }),
        }
    }
}

impl Activity {
    /// Returns what has happened since the totals were `earlier`.
    pub(super) fn since(&self, earlier: &Self) -> Self {
        Self {
            seconds: increase(self.seconds, earlier.seconds),
            idle_seconds: increase(self.idle_seconds, earlier.idle_seconds),
            wait_seconds: increases(&self.wait_seconds, &earlier.wait_seconds),
            calls: increases(&self.calls, &earlier.calls),
            read_bytes: increases(&self.read_bytes, &earlier.read_bytes),
            written_bytes: increase(self.written_bytes, earlier.written_bytes),
        }
    }
}

fn by_name<T>(values: impl IntoIterator<Item = (&'static str, T)>) -> BTreeMap<String, T> {
    let entry = |(name, value): (&str, T)| (name.to_owned(), value);
    values.into_iter().map(entry).collect()
}

/// Returns by how much a counter has grown. The counters of a mount that has ended are zero.
fn increase<T: Default + PartialOrd + Sub<Output = T>>(now: T, earlier: T) -> T {
    if now > earlier {
        now - earlier
    } else {
        T::default()
    }
}

fn increases<T: Copy + Default + PartialOrd + Sub<Output = T>>(
    now: &BTreeMap<String, T>,
    earlier: &BTreeMap<String, T>,
) -> BTreeMap<String, T> {
    let mut values = now.clone();
    for (name, value) in &mut values {
        *value = increase(*value, earlier.get(name).copied().unwrap_or_default());
    }
    values
}

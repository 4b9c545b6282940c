//! The state of the leader's scheduled backups, for the cluster's health and the metrics.

use std::sync::Arc;
use std::time::Duration;

use arustio_proto::admin::v1 as wire;
use arustio_service::metrics::{MetricSample, Metrics};
use arustio_types::Timestamp;
use parking_lot::Mutex;
use prometheus_client::metrics::MetricType;

/// What this server knows about its scheduled backups.
#[derive(Debug, Default)]
pub(crate) struct BackupProgress {
    /// The interval between backups, or `None` unless this is the leader and has a location.
    pub(crate) interval: Option<Duration>,
    /// When the newest verified backup was started.
    pub(crate) last_success: Option<Timestamp>,
    /// The error of the last attempt, if it failed.
    pub(crate) last_error: Option<String>,
}

impl BackupProgress {
    /// Returns an empty state that `metrics` exports.
    pub(crate) fn register(metrics: &Metrics) -> Arc<Mutex<Self>> {
        let progress = Arc::new(Mutex::new(Self::default()));
        let exported = Arc::clone(&progress);
        metrics.register_collector(move || exported.lock().samples());
        progress
    }

    /// Returns the status for the cluster's summary, or `None` if no backups are scheduled.
    pub(crate) fn status(&self, now: Timestamp) -> Option<wire::BackupStatus> {
        Some(wire::BackupStatus {
            interval: Some(self.interval?.into()),
            age: self.last_success.map(|started| now.since(started).into()),
            last_error: self.last_error.clone(),
        })
    }

    fn samples(&self) -> Vec<MetricSample> {
        let gauge = |name, help, value: Duration| MetricSample {
            name,
            help,
            kind: MetricType::Gauge,
            values: vec![(None, value.as_secs())],
        };
        let epoch = Timestamp::from_millis(0);
        vec![
            gauge(
                "arustio_meta_backup_interval_seconds",
                "Interval between scheduled backups; reported by the leader, and 0 on other \
                 metadata servers or without backup.location",
                self.interval.unwrap_or_default(),
            ),
            gauge(
                "arustio_meta_backup_last_success_timestamp_seconds",
                "Unix time at which the newest verified backup was started; reported by the \
                 leader, and 0 on other metadata servers or if none is known",
                self.last_success.unwrap_or(epoch).since(epoch),
            ),
        ]
    }
}

//! Measures the baseline for a benchmark result and formats the comparison.

use std::collections::HashMap;
use std::time::Duration;

use arustio_client::FsError;
use arustio_types::{ByteSize, ErrorKind};
use serde_json::{Value, json};

use crate::baseline;

const BASELINE_DURATION: Duration = Duration::from_secs(1);
/// The maximum number of connections in a baseline. Using more connections than cores adds no
/// information.
const MAX_CONNECTIONS: usize = 64;

/// The kind of baseline that a measurement is compared with.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Hash)]
pub(super) enum BaselineKind {
    /// Single-threaded memory copies: the baseline for reads through shared descriptors.
    Memory {
        /// The size of each copy, in bytes.
        request: usize,
    },
    /// Loopback TCP throughput: the baseline for other bulk transfers.
    Loopback {
        /// The number of connections.
        streams: usize,
    },
    /// Round trips of small TCP messages: the baseline for operation rates.
    PingPong {
        /// The number of connections.
        streams: usize,
    },
    /// The baseline for small reads over sockets. It measures round trips of small TCP messages,
    /// and converts them to a throughput by counting `request` bytes per round trip.
    Requests {
        /// The number of connections.
        streams: usize,
        /// The size of each read request, in bytes.
        request: u64,
    },
}

/// A measured baseline rate, in bytes or round trips per second.
#[derive(Debug, Clone, Copy)]
pub(super) struct Baseline {
    name: &'static str,
    rate: f64,
    bytes: bool,
}

impl Baseline {
    /// Returns `rate` as a percentage of this baseline.
    fn percent(&self, rate: f64) -> f64 {
        rate / self.rate.max(1e-9) * 100.0
    }

    pub(super) fn json(&self, rate: f64) -> Value {
        let ratio = self.percent(rate) / 100.0;
        json!({"name": self.name, "rate": self.rate, "ratio": ratio})
    }

    pub(super) fn text(&self, rate: f64) -> String {
        let shown = if self.bytes {
            format!("{}/s", ByteSize(self.rate as u64).human())
        } else {
            format!("{:.0}/s", self.rate)
        };
        let percent = self.percent(rate);
        // Show one decimal below 10%, so that a small ratio is not rounded to zero.
        let digits = usize::from(percent < 10.0);
        format!("baseline: {} {shown} ({percent:.digits$}%)", self.name)
    }
}

/// Caches the baselines of one run, so that each is measured only once.
pub(super) struct Baselines {
    enabled: bool,
    cache: HashMap<BaselineKind, Baseline>,
}

impl Baselines {
    pub(super) fn new(enabled: bool) -> Self {
        Self {
            enabled,
            cache: HashMap::new(),
        }
    }

    /// Returns the baseline of the given kind, measuring it on first use, or `None` if baselines
    /// are disabled.
    pub(super) async fn get_or_measure(
        &mut self,
        get_or_measure: BaselineKind,
    ) -> Result<Option<Baseline>, FsError> {
        if !self.enabled {
            return Ok(None);
        }
        if let Some(baseline) = self.cache.get(&get_or_measure) {
            return Ok(Some(*baseline));
        }
        let baseline = measure(get_or_measure).await.map_err(|error| {
            let message = format!("cannot measure the baseline: {error}; skip it with --no-limit");
            FsError::new(ErrorKind::Unavailable, message)
        })?;
        self.cache.insert(get_or_measure, baseline);
        Ok(Some(baseline))
    }
}

async fn measure(kind: BaselineKind) -> std::io::Result<Baseline> {
    let baseline = |name, bytes, rate| Baseline { name, rate, bytes };
    match kind {
        BaselineKind::Memory { request } => {
            let copied =
                tokio::task::spawn_blocking(move || baseline::copy(request, BASELINE_DURATION));
            let rate = copied.await.map_err(std::io::Error::other)?;
            Ok(baseline("single-threaded memory copy", true, rate))
        }
        BaselineKind::Loopback { streams } => {
            let rate = baseline::loopback(streams.min(MAX_CONNECTIONS), BASELINE_DURATION).await?;
            Ok(baseline("loopback TCP on this machine", true, rate))
        }
        BaselineKind::PingPong { streams } => {
            let rate = baseline::ping_pong(streams.min(MAX_CONNECTIONS), BASELINE_DURATION).await?;
            Ok(baseline(
                "64-byte TCP ping-pong on this machine",
                false,
                rate,
            ))
        }
        BaselineKind::Requests { streams, request } => {
            let rate = baseline::ping_pong(streams.min(MAX_CONNECTIONS), BASELINE_DURATION).await?;
            let name = "64-byte TCP ping-pong on this machine, one round trip per request,";
            Ok(baseline(name, true, rate * request as f64))
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn baseline_is_shown_with_the_percentage_reached() {
        let bytes = Baseline {
            name: "loopback TCP on this machine",
            rate: 4e9,
            bytes: true,
        };
        assert_eq!(
            bytes.text(2e9),
            "baseline: loopback TCP on this machine 3.7 GiB/s (50%)"
        );
        let round_trips = Baseline {
            name: "ping-pong",
            rate: 1000.0,
            bytes: false,
        };
        assert_eq!(round_trips.text(15.0), "baseline: ping-pong 1000/s (1.5%)");
        assert_eq!(round_trips.json(500.0)["ratio"], 0.5);
    }
}

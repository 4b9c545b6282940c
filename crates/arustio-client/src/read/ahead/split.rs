//! Decides whether a stream splits its window into smaller requests (ADR 0102). It does no I/O.
//!
//! If each connection is slow, more requests raise the throughput without more memory. They also
//! cost more, so a stream uses them only while it is clearly faster than large requests could be.

use std::ops::Range;
use std::time::Duration;

use arustio_client_core::config::ReadConfig;
use tokio::time::Instant;

/// A faster request is not split. The default window then already delivers 270 MB/s.
const SLOW_REQUEST: Duration = Duration::from_millis(250);
/// The factor by which small requests must raise the throughput.
const MIN_GAIN: f64 = 1.2;
/// The number of windows that must remain for a split to start. Measuring it takes two.
const MIN_REMAINING_WINDOWS: u64 = 3;
/// The number of windows after which a split that gained too little is tried again.
const WINDOWS_BETWEEN_TRIALS: u64 = 32;

/// Whether one stream sends small requests.
#[derive(Debug)]
pub(super) enum Split {
    /// Requests are large, at least until the stream is at the offset `until`.
    Off { until: u64 },
    On {
        /// The shortest duration of a large request. A window of them takes at least that long.
        large_request: Duration,
        /// The time at which the last large request was consumed, and its end offset.
        since: Instant,
        start: u64,
    },
}

impl Split {
    /// Returns the size in bytes of a request that would otherwise have `bytes`.
    pub(super) fn request_bytes(&self, bytes: u64, config: &ReadConfig) -> u64 {
        match self {
            Self::Off { .. } => bytes,
            Self::On { .. } => bytes.min(small_request_bytes(config)),
        }
    }

    /// Returns the size limit of the window in bytes.
    pub(super) fn window_bytes(&self, config: &ReadConfig) -> u64 {
        let bytes = configured_window_bytes(config);
        match self {
            Self::Off { .. } => bytes,
            // The default budget allows this much for one stream.
            Self::On { .. } => bytes.saturating_add(bytes / 4),
        }
    }

    /// Records that the consumer has finished the request for `range`, which took `duration`.
    pub(super) fn record(
        &mut self,
        range: &Range<u64>,
        duration: Duration,
        stream_end: u64,
        now: Instant,
        config: &ReadConfig,
    ) {
        let window = configured_window_bytes(config);
        let is_large = range.end - range.start > small_request_bytes(config);
        let on = |large_request| Self::On {
            large_request,
            since: now,
            start: range.end,
        };
        match *self {
            Self::Off { until } => {
                let is_long =
                    stream_end.saturating_sub(range.end) / window >= MIN_REMAINING_WINDOWS;
                if is_large && is_long && duration >= SLOW_REQUEST && range.end >= until {
                    *self = on(duration);
                }
            }
            // The slow request was an outlier.
            Self::On { .. } if is_large && duration < SLOW_REQUEST => {
                *self = Self::Off { until: 0 }
            }
            Self::On { large_request, .. } if is_large => *self = on(large_request.min(duration)),
            Self::On {
                large_request,
                since,
                start,
            } => {
                let windows = range.end.saturating_sub(start) as f64 / window as f64;
                let max_seconds = windows * large_request.as_secs_f64() / MIN_GAIN;
                if windows >= 1.0 && (now - since).as_secs_f64() > max_seconds {
                    let distance = window.saturating_mul(WINDOWS_BETWEEN_TRIALS);
                    let until = range.end.saturating_add(distance);
                    *self = Self::Off { until };
                }
            }
        }
    }
}

fn configured_window_bytes(config: &ReadConfig) -> u64 {
    config.part.get().saturating_mul(config.parallel as u64)
}

fn small_request_bytes(config: &ReadConfig) -> u64 {
    (config.part.get() / 4).next_multiple_of(config.min_fetch.get())
}

//! Decides whether a block node that has not completed a request is busy, silent or trickling.
//!
//! The age of a request never matters, only the bytes that move. The watchdog counts its own checks
//! instead of reading a clock, so a client that was suspended or starved does not blame the node.

use std::time::Duration;

/// The number of consecutive checks without any received byte after which a node is silent.
const CHECKS_PER_TIMEOUT: u32 = 8;
/// The number of checks without progress after which the node is pinged. The rest of the timeout
/// leaves time for a handshake with a lost packet.
const CHECKS_BEFORE_PING: u32 = 2;
/// The bytes that a connection must transfer per [`progress_window`] while a request waits.
pub(super) const MIN_PROGRESS_BYTES: u64 = 64 << 10;
const MIN_PROGRESS_WINDOW: Duration = Duration::from_secs(10);
/// The number of windows for which a request may wait in the node's queue. The limit detects a
/// broken connection to a node whose queue never empties.
const MAX_QUEUED_WINDOWS: u32 = 12;

/// A snapshot of cumulative byte counters.
#[derive(Debug, Clone, Copy, Default)]
pub(super) struct Progress {
    /// Bytes received from the node on all connections.
    pub(super) node_bytes: u64,
    /// Bytes received and uploaded on the request's connection.
    pub(super) connection_bytes: u64,
    /// The node's work for all clients, as of its last ping response.
    pub(super) activity: NodeActivity,
    /// Whether the request's connection has a write in flight.
    pub(super) is_uploading: bool,
}

/// The cumulative counters in a ping response.
#[derive(Debug, Clone, Copy, Default)]
pub(super) struct NodeActivity {
    /// Bytes of reads that have left the node's queue for memory.
    pub(super) dequeued_bytes: u64,
    /// Bytes of writes that have reached the node. A socket buffers megabytes, so a writer cannot
    /// see that itself.
    pub(super) uploaded_bytes: u64,
}

impl NodeActivity {
    /// Adds the increase from `earlier` to `later`. A node that has restarted adds nothing.
    pub(super) fn add_increase(&mut self, earlier: Self, later: Self) {
        let dequeued = later.dequeued_bytes.saturating_sub(earlier.dequeued_bytes);
        let uploaded = later.uploaded_bytes.saturating_sub(earlier.uploaded_bytes);
        self.dequeued_bytes = self.dequeued_bytes.wrapping_add(dequeued);
        self.uploaded_bytes = self.uploaded_bytes.wrapping_add(uploaded);
    }
}

/// The reason to stop waiting for a request.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(super) enum Stall {
    /// The node has sent nothing, not even a ping response.
    Silent,
    /// The node responds, but transfers almost no data.
    Trickling,
    /// The node transfers data, but not on this connection.
    Connection,
}

/// What to do about a request that is still pending.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(super) enum Verdict {
    Wait,
    Ping,
    Abort(Stall),
}

/// Watches one request.
#[derive(Debug)]
pub(super) struct Watchdog {
    timeout: Duration,
    node_bytes: u64,
    silent_checks: u32,
    window_start: Progress,
    window_checks: u32,
    queued_windows: u32,
}

impl Watchdog {
    /// Creates a watchdog that tolerates silence for `timeout`.
    pub(super) fn new(timeout: Duration, start: Progress) -> Self {
        Self {
            timeout,
            node_bytes: start.node_bytes,
            silent_checks: 0,
            window_start: start,
            window_checks: 0,
            queued_windows: 0,
        }
    }

    /// Judges the request. Call this once per [`check_interval`].
    pub(super) fn check(&mut self, now: Progress) -> Verdict {
        if std::mem::replace(&mut self.node_bytes, now.node_bytes) == now.node_bytes {
            self.silent_checks += 1;
        } else {
            self.silent_checks = 0;
        }
        if self.silent_checks >= CHECKS_PER_TIMEOUT {
            return Verdict::Abort(Stall::Silent);
        }
        self.window_checks += 1;
        let start = self.window_start;
        let advanced = |from: u64, to: u64| to.saturating_sub(from) >= MIN_PROGRESS_BYTES;
        let waited = check_interval(self.timeout).saturating_mul(self.window_checks);
        if advanced(start.connection_bytes, now.connection_bytes) {
            self.queued_windows = 0;
            self.start_window(now);
        } else if waited >= progress_window(self.timeout) {
            let is_queued = advanced(start.activity.dequeued_bytes, now.activity.dequeued_bytes)
                || (start.is_uploading || now.is_uploading)
                    && advanced(start.activity.uploaded_bytes, now.activity.uploaded_bytes);
            if !is_queued && !advanced(start.node_bytes, now.node_bytes) {
                return Verdict::Abort(Stall::Trickling);
            }
            self.queued_windows += 1;
            if !is_queued || self.queued_windows >= MAX_QUEUED_WINDOWS {
                return Verdict::Abort(Stall::Connection);
            }
            self.start_window(now);
        }
        if self.silent_checks.max(self.window_checks) >= CHECKS_BEFORE_PING {
            Verdict::Ping
        } else {
            Verdict::Wait
        }
    }

    fn start_window(&mut self, now: Progress) {
        self.window_start = now;
        self.window_checks = 0;
    }
}

/// Returns the time between two checks of a request with this silence `timeout`.
pub(super) fn check_interval(timeout: Duration) -> Duration {
    timeout / CHECKS_PER_TIMEOUT
}

/// Returns the time in which a connection must transfer [`MIN_PROGRESS_BYTES`].
pub(super) fn progress_window(timeout: Duration) -> Duration {
    timeout.max(MIN_PROGRESS_WINDOW)
}

#[cfg(test)]
mod tests {
    use super::*;

    const PING_BYTES: u64 = 96;

    /// Returns why and after how many seconds a request is aborted if the counters grow by these
    /// amounts per check, or `None` if it still waits after an hour.
    fn outcome(node: u64, connection: u64, dequeued: u64) -> Option<(Stall, u64)> {
        outcome_of(|check| Progress {
            node_bytes: check * node,
            connection_bytes: check * connection,
            activity: NodeActivity {
                dequeued_bytes: check * dequeued,
                uploaded_bytes: 0,
            },
            is_uploading: false,
        })
    }

    fn outcome_of(progress: impl Fn(u64) -> Progress) -> Option<(Stall, u64)> {
        let mut watchdog = Watchdog::new(Duration::from_secs(2), Progress::default());
        (1..4 * 3600).find_map(|check| match watchdog.check(progress(check)) {
            Verdict::Abort(stall) => Some((stall, check / 4)),
            Verdict::Wait | Verdict::Ping => None,
        })
    }

    #[test]
    fn silent_node_is_left_after_the_timeout_even_if_its_socket_accepts_data() {
        assert_eq!(outcome(0, 0, 0), Some((Stall::Silent, 2)));
        assert_eq!(outcome(0, 1 << 20, 0), Some((Stall::Silent, 2)));
    }

    #[test]
    fn node_is_left_only_below_64_kib_in_10_seconds() {
        assert_eq!(outcome(1, 1, 0), Some((Stall::Trickling, 10)));
        assert_eq!(outcome(1638, 1638, 0), Some((Stall::Trickling, 10)));
        assert_eq!(outcome(1639, 1639, 0), None);
        assert_eq!(outcome(PING_BYTES, 1639, 0), None, "a slow upload");
    }

    #[test]
    fn only_a_writer_waits_for_a_node_that_is_busy_receiving() {
        let outcome = |is_uploading, uploaded: u64| {
            outcome_of(|check| Progress {
                node_bytes: check * PING_BYTES,
                connection_bytes: 0,
                activity: NodeActivity {
                    dequeued_bytes: 0,
                    uploaded_bytes: check * uploaded,
                },
                is_uploading,
            })
        };
        assert_eq!(outcome(true, 1 << 20), Some((Stall::Connection, 120)));
        assert_eq!(outcome(true, 0), Some((Stall::Trickling, 10)));
        assert_eq!(outcome(false, 1 << 20), Some((Stall::Trickling, 10)));
    }

    #[test]
    fn stalled_connection_of_a_working_node_is_replaced() {
        assert_eq!(outcome(1 << 20, 0, 0), Some((Stall::Connection, 10)));
        let queued = outcome(PING_BYTES, 0, 1 << 20);
        assert_eq!(queued, Some((Stall::Connection, 120)));
    }
}

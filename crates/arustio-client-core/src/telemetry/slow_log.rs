//! A `tracing` layer that logs slow operations with a breakdown of their time.
//!
//! It measures the spans of the module `timing`. Each instant of an operation is charged to exactly
//! one phase, so the parts add up to the total. If phases overlap, the first in `PHASES` wins.
//! In a FUSE mount, the layer also sums the time that calls wait.
//!
//! A span's extensions are locked before the sums.

mod wait_tracker;

use std::sync::Arc;
use std::sync::atomic::{AtomicU64, Ordering};
use std::time::Duration;

pub use arustio_ufs::timing::TARGET as SPAN_TARGET;
use parking_lot::Mutex;
use tokio::time::Instant;
use tracing::field::{Field, Visit};
use tracing::span::{Attributes, Id};
use tracing::{Level, Subscriber};
use tracing_subscriber::filter::Targets;
use tracing_subscriber::layer::{Context, Layer};
use tracing_subscriber::registry::LookupSpan;

use self::wait_tracker::{OTHER, QUEUES, WaitTracker, Waiter, WaiterKind};
pub use self::wait_tracker::{OngoingWait, WAIT_CAUSES, WaitTotals};
use super::timing;

/// The target of the log lines.
pub const LOG_TARGET: &str = "arustio_slow";
/// The default threshold. It is longer than a leader election and than an 8 MiB request to a distant
/// store, which are routine.
pub const DEFAULT_THRESHOLD: Duration = Duration::from_secs(5);

/// The maximum number of lines in each [`RATE_LIMIT_WINDOW`]. In an outage, every operation is slow.
const MAX_LINES_PER_WINDOW: u32 = 10;
const RATE_LIMIT_WINDOW: Duration = Duration::from_secs(10);

/// The names of the phase spans, by precedence. A store request may wait for the metadata service to
/// sign it, a reader waits for another client's store request with a request to a block node, and a
/// wait for a limit is charged to the requests that occupy it.
const PHASES: [&str; 5] = ["application", "metadata", "store", "nodes", "waiting"];

/// Logs the operations of all clients in this process that take at least a given time. Clones share
/// all state.
#[derive(Debug, Clone)]
pub struct SlowLog {
    threshold_nanos: Arc<AtomicU64>,
    count: Arc<AtomicU64>,
    limit: Arc<Mutex<RateLimit>>,
    waits: Option<Arc<Mutex<WaitTracker>>>,
}

impl SlowLog {
    /// Creates a log for operations that take `threshold` or longer. Zero disables it.
    pub fn new(threshold: Duration) -> Self {
        let log = Self {
            threshold_nanos: Arc::default(),
            count: Arc::default(),
            limit: Arc::default(),
            waits: None,
        };
        log.set_threshold(threshold);
        log
    }

    /// Creates a log that also sums the waits of FUSE calls, even while `threshold` is zero.
    pub fn for_mount(threshold: Duration) -> Self {
        Self {
            waits: Some(Arc::new(Mutex::new(WaitTracker::new(Instant::now())))),
            ..Self::new(threshold)
        }
    }

    /// Returns the duration from which operations are logged, or zero if none are.
    pub fn threshold(&self) -> Duration {
        Duration::from_nanos(self.threshold_nanos.load(Ordering::Relaxed))
    }

    /// Changes the threshold, also for the operations in progress. Zero disables the log.
    pub fn set_threshold(&self, threshold: Duration) {
        let nanos = u64::try_from(threshold.as_nanos()).unwrap_or(u64::MAX);
        self.threshold_nanos.store(nanos, Ordering::Relaxed);
    }

    /// Returns the waits of FUSE calls so far. They are zero unless this log was created with
    /// [`for_mount`](Self::for_mount).
    pub fn waits(&self) -> WaitTotals {
        match &self.waits {
            Some(waits) => waits.lock().totals(Instant::now()),
            None => WaitTotals::default(),
        }
    }

    /// Returns the layer to install, or `None` if it would have no effect. Other layers should filter
    /// out [`SPAN_TARGET`], and one of them must print warnings for [`LOG_TARGET`].
    pub fn layer<S>(&self) -> Option<impl Layer<S> + use<S>>
    where
        S: Subscriber + for<'a> LookupSpan<'a>,
    {
        let spans = Targets::new().with_target(SPAN_TARGET, Level::DEBUG);
        let is_needed = self.waits.is_some() || !self.threshold().is_zero();
        is_needed.then(|| self.clone().with_filter(spans))
    }

    /// Returns the number of slow operations so far, including those that were not logged.
    pub fn count(&self) -> u64 {
        self.count.load(Ordering::Relaxed)
    }

    /// Applies `change` to the numbers of open phases of the operation `id`.
    fn change_phases(
        &self,
        id: &Id,
        operation: &mut TimedOperation,
        now: Instant,
        change: impl FnOnce(&mut [u32; PHASES.len()]),
    ) {
        operation.charge(now);
        let previous_cause = operation.cause();
        change(&mut operation.active);
        let cause = operation.cause();
        if self.waits.is_some() && cause != previous_cause {
            let waiter = cause.map(|cause| operation.waiter(operation.kind, cause));
            self.set_waiter(id, waiter, now);
        }
    }

    fn set_waiter(&self, id: &Id, waiter: Option<Waiter>, now: Instant) {
        if let Some(waits) = &self.waits {
            waits.lock().set(id.into_u64(), waiter, now);
        }
    }

    fn finish(&self, mut operation: TimedOperation, now: Instant) {
        operation.charge(now);
        let [_application, parts @ ..] = operation.spent;
        let total: Duration = parts.iter().sum();
        let threshold = self.threshold();
        if threshold.is_zero() || total < threshold {
            return;
        }
        self.count.fetch_add(1, Ordering::Relaxed);
        let Some(suppressed) = self.limit.lock().admit(now) else {
            return;
        };
        let millis = |time: Duration| u64::try_from(time.as_millis()).unwrap_or(u64::MAX);
        let [metadata_ms, store_ms, nodes_ms, waiting_ms, other_ms] = parts.map(millis);
        // Both log formats escape control characters in string fields.
        tracing::warn!(
            target: LOG_TARGET,
            parent: None,
            operation = &*operation.name,
            path = &*operation.path,
            offset = operation.offset,
            length = operation.length,
            total_ms = millis(total),
            metadata_ms,
            nodes_ms,
            store_ms,
            waiting_ms,
            other_ms,
            suppressed = (suppressed > 0).then_some(suppressed),
            "slow operation"
        );
    }
}

impl<S> Layer<S> for SlowLog
where
    S: Subscriber + for<'a> LookupSpan<'a>,
{
    fn on_new_span(&self, attributes: &Attributes<'_>, id: &Id, context: Context<'_, S>) {
        let Some(span) = context.span(id) else {
            return;
        };
        let now = Instant::now();
        if let Some(phase) = phase_index(span.name()) {
            if let Some(parent) = span.parent()
                && let Some(operation) = parent.extensions_mut().get_mut::<TimedOperation>()
            {
                self.change_phases(&parent.id(), operation, now, |active| active[phase] += 1);
            }
            return;
        }
        let mut operation = TimedOperation::new(now);
        attributes.record(&mut operation);
        if let Some(cause) = call_cause(span.name()) {
            let waiter = operation.waiter(WaiterKind::Call, cause);
            self.set_waiter(id, Some(waiter), now);
        } else {
            span.extensions_mut().insert(operation);
        }
    }

    fn on_close(&self, id: Id, context: Context<'_, S>) {
        let Some(span) = context.span(&id) else {
            return;
        };
        let now = Instant::now();
        if let Some(phase) = phase_index(span.name()) {
            if let Some(parent) = span.parent()
                && let Some(operation) = parent.extensions_mut().get_mut::<TimedOperation>()
            {
                self.change_phases(&parent.id(), operation, now, |active| active[phase] -= 1);
            }
        } else if call_cause(span.name()).is_some() {
            self.set_waiter(&id, None, now);
        } else {
            let operation = span.extensions_mut().remove::<TimedOperation>();
            if let Some(operation) = operation {
                self.finish(operation, now);
            }
        }
    }
}

/// Returns the cause with which a FUSE call starts to wait, or `None` for any other span.
fn call_cause(span_name: &str) -> Option<usize> {
    match span_name {
        "call" => Some(OTHER),
        "lock_call" => Some(QUEUES),
        _ => None,
    }
}

fn phase_index(span_name: &str) -> Option<usize> {
    PHASES.iter().position(|phase| *phase == span_name)
}

/// An operation in progress, stored in its span.
#[derive(Debug)]
struct TimedOperation {
    name: Arc<str>,
    path: Arc<str>,
    kind: WaiterKind,
    offset: Option<u64>,
    length: Option<u64>,
    /// The time up to which `spent` is complete.
    charged_until: Instant,
    /// The number of open spans of each phase.
    active: [u32; PHASES.len()],
    /// The time spent in each phase, followed by the time spent in none.
    spent: [Duration; PHASES.len() + 1],
}

impl TimedOperation {
    fn new(now: Instant) -> Self {
        Self {
            name: Arc::default(),
            path: Arc::default(),
            kind: if timing::is_in_call() {
                WaiterKind::Foreground
            } else {
                WaiterKind::Background
            },
            offset: None,
            length: None,
            charged_until: now,
            active: Default::default(),
            spent: Default::default(),
        }
    }

    /// Adds the time since the last call to the active phase with the highest precedence.
    fn charge(&mut self, now: Instant) {
        let phase = self.phase().unwrap_or(PHASES.len());
        let elapsed = now.saturating_duration_since(self.charged_until);
        self.spent[phase] += elapsed;
        self.charged_until += elapsed;
    }

    fn phase(&self) -> Option<usize> {
        self.active.iter().position(|count| *count > 0)
    }

    /// Returns what the operation waits for, as an index into [`WAIT_CAUSES`]. Returns `None` if it
    /// is running or waits for the application.
    fn cause(&self) -> Option<usize> {
        self.phase()?.checked_sub(1)
    }

    fn waiter(&self, kind: WaiterKind, cause: usize) -> Waiter {
        let [_application, parts @ ..] = self.spent;
        let duration: Duration = parts.iter().sum();
        Waiter {
            kind,
            cause,
            name: Arc::clone(&self.name),
            path: Arc::clone(&self.path),
            since: self.charged_until - duration,
        }
    }
}

impl Visit for TimedOperation {
    fn record_str(&mut self, field: &Field, value: &str) {
        match field.name() {
            "name" => self.name = value.into(),
            "path" => self.path = value.into(),
            _ => {}
        }
    }

    fn record_u64(&mut self, field: &Field, value: u64) {
        match field.name() {
            "offset" => self.offset = Some(value),
            "length" => self.length = Some(value),
            _ => {}
        }
    }

    fn record_debug(&mut self, _field: &Field, _value: &dyn std::fmt::Debug) {}
}

/// A fixed-window limit on the number of log lines.
#[derive(Debug, Default)]
struct RateLimit {
    window_ends: Option<Instant>,
    lines: u32,
    suppressed: u64,
}

impl RateLimit {
    /// Returns `None` if a line must be suppressed. Otherwise returns how many were suppressed since
    /// the previous one.
    fn admit(&mut self, now: Instant) -> Option<u64> {
        if self.window_ends.is_none_or(|end| now >= end) {
            (self.window_ends, self.lines) = (Some(now + RATE_LIMIT_WINDOW), 0);
        }
        if self.lines == MAX_LINES_PER_WINDOW {
            self.suppressed += 1;
            return None;
        }
        self.lines += 1;
        Some(std::mem::take(&mut self.suppressed))
    }
}

#[cfg(test)]
mod tests;

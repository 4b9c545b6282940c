//! A `tracing` layer that logs slow operations with a breakdown of their time.
//!
//! It measures the spans of the module `timing`. Each instant of an operation is charged to exactly
//! one phase, so the parts add up to the total. If phases overlap, the first in [`PHASES`] wins.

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
/// the counter and the rate limit.
#[derive(Debug, Clone)]
pub struct SlowLog {
    threshold: Duration,
    count: Arc<AtomicU64>,
    limit: Arc<Mutex<RateLimit>>,
}

impl SlowLog {
    /// Creates a log for operations that take `threshold` or longer. Zero disables it.
    pub fn new(threshold: Duration) -> Self {
        Self {
            threshold,
            count: Arc::default(),
            limit: Arc::default(),
        }
    }

    /// Returns the layer to install, or `None` if the log is disabled. Other layers should filter out
    /// [`SPAN_TARGET`], and one of them must print warnings for [`LOG_TARGET`].
    pub fn layer<S>(&self) -> Option<impl Layer<S> + use<S>>
    where
        S: Subscriber + for<'a> LookupSpan<'a>,
    {
        let spans = Targets::new().with_target(SPAN_TARGET, Level::DEBUG);
        (!self.threshold.is_zero()).then(|| self.clone().with_filter(spans))
    }

    /// Returns the number of slow operations so far, including those that were not logged.
    pub fn count(&self) -> u64 {
        self.count.load(Ordering::Relaxed)
    }

    fn finish(&self, mut operation: TimedOperation, now: Instant) {
        operation.charge(now);
        let [_application, parts @ ..] = operation.spent;
        let total: Duration = parts.iter().sum();
        if total < self.threshold {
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
            operation = operation.name.as_str(),
            path = operation.path.as_str(),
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
        let Some(phase) = phase_index(span.name()) else {
            let mut operation = TimedOperation::new(Instant::now());
            attributes.record(&mut operation);
            return span.extensions_mut().insert(operation);
        };
        if let Some(parent) = span.parent()
            && let Some(operation) = parent.extensions_mut().get_mut::<TimedOperation>()
        {
            operation.charge(Instant::now());
            operation.active[phase] += 1;
        }
    }

    fn on_close(&self, id: Id, context: Context<'_, S>) {
        let Some(span) = context.span(&id) else {
            return;
        };
        let Some(phase) = phase_index(span.name()) else {
            let operation = span.extensions_mut().remove::<TimedOperation>();
            if let Some(operation) = operation {
                self.finish(operation, Instant::now());
            }
            return;
        };
        if let Some(parent) = span.parent()
            && let Some(operation) = parent.extensions_mut().get_mut::<TimedOperation>()
        {
            operation.charge(Instant::now());
            operation.active[phase] -= 1;
        }
    }
}

fn phase_index(span_name: &str) -> Option<usize> {
    PHASES.iter().position(|phase| *phase == span_name)
}

/// An operation in progress, stored in its span.
#[derive(Debug)]
struct TimedOperation {
    name: String,
    path: String,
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
            name: String::new(),
            path: String::new(),
            offset: None,
            length: None,
            charged_until: now,
            active: Default::default(),
            spent: Default::default(),
        }
    }

    /// Adds the time since the last call to the active phase with the highest precedence.
    fn charge(&mut self, now: Instant) {
        let phase = self.active.iter().position(|count| *count > 0);
        self.spent[phase.unwrap_or(PHASES.len())] += now.duration_since(self.charged_until);
        self.charged_until = now;
    }
}

impl Visit for TimedOperation {
    fn record_str(&mut self, field: &Field, value: &str) {
        match field.name() {
            "name" => value.clone_into(&mut self.name),
            "path" => value.clone_into(&mut self.path),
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

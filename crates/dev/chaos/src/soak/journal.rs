//! The record of a run, from which the verdict is computed. Times are seconds since its start.

use std::fs::File;
use std::io::Write as _;
use std::path::Path;
use std::time::{Duration, Instant};

use anyhow::Result;
use parking_lot::{Mutex, MutexGuard};
use serde::{Deserialize, Serialize};
use tokio::sync::watch;

use super::schedule::Event;

pub(super) struct Journal {
    start: Instant,
    finished: watch::Sender<bool>,
    records: Mutex<Records>,
    progress_log: File,
    events_file: File,
    samples_file: File,
}

#[derive(Default)]
pub(super) struct Records {
    pub(super) operations: Vec<Operation>,
    pub(super) events: Vec<EventRecord>,
    pub(super) checks: Vec<Check>,
    pub(super) acknowledged: Vec<AcknowledgedWrite>,
    pub(super) external_writes: Vec<ExternalWrite>,
    pub(super) samples: Vec<Sample>,
    /// The time at which the workloads were stopped.
    pub(super) end: f64,
}

#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(super) enum Criterion {
    Contents,
    Durability,
    Reads,
    Writes,
    CachedDuringOutage,
    Progress,
    Freshness,
    Resumption,
    Access,
    Events,
    Processes,
    Trend,
}

#[derive(Debug, Clone, Copy, PartialEq, Eq, Deserialize)]
#[serde(rename_all = "snake_case")]
pub(super) enum Workload {
    TrainingRead,
    CheckpointWrite,
    Query,
    TableWrite,
    IncomingRead,
    PinnedMountRead,
    PinnedCliRead,
    PinnedQuery,
}

#[derive(Debug, Clone, Copy, Serialize)]
pub(super) struct Span {
    pub(super) start: f64,
    pub(super) end: f64,
}

pub(super) struct Operation {
    pub(super) workload: Workload,
    pub(super) span: Span,
    pub(super) outcome: Outcome,
}

#[derive(Debug, Deserialize)]
#[serde(rename_all = "snake_case")]
pub(super) enum Outcome {
    /// The operation transferred this many bytes, and those that it read were correct.
    Verified(u64),
    Failed(String),
    WrongData(String),
}

#[derive(Serialize)]
pub(super) struct EventRecord {
    pub(super) event: Event,
    #[serde(flatten)]
    pub(super) span: Span,
}

pub(super) struct Check {
    pub(super) criterion: Criterion,
    pub(super) violation: Option<String>,
}

#[derive(Clone, Serialize, Deserialize)]
pub(super) struct AcknowledgedWrite {
    /// The key in the bucket, which is also the path in the namespace.
    pub(super) key: String,
    pub(super) sha256: String,
}

/// An object that the producer wrote directly to the bucket.
pub(super) struct ExternalWrite {
    pub(super) written: f64,
    /// The last listing that lacked the object.
    pub(super) last_missed: Option<Span>,
    pub(super) was_read: bool,
}

/// A measurement. All byte counts and the cost are totals, not rates.
#[derive(Default, Serialize)]
pub(super) struct Sample {
    pub(super) time: f64,
    pub(super) verified_read_bytes: u64,
    pub(super) written_bytes: u64,
    /// The cluster's own statistics, if the leader responded.
    pub(super) reported_read_bytes: Option<u64>,
    pub(super) reported_hit_bytes: Option<u64>,
    pub(super) store_read_bytes: u64,
    /// The cost of the store's requests, in `GET` requests.
    pub(super) store_cost: f64,
    pub(super) processes: Vec<ProcessSample>,
}

#[derive(Serialize)]
pub(super) struct ProcessSample {
    pub(super) name: String,
    pub(super) id: u32,
    pub(super) memory_bytes: u64,
    pub(super) descriptors: u64,
    /// The descriptors that are blocks of a memory tier. They help to explain a trend.
    pub(super) memfds: u64,
}

impl Journal {
    /// Starts the clock, and creates the journal's files in `dir`.
    pub(super) fn start(dir: &Path) -> Result<Self> {
        Ok(Self {
            start: Instant::now(),
            finished: watch::Sender::new(false),
            records: Mutex::default(),
            progress_log: File::create(dir.join("soak.log"))?,
            events_file: File::create(dir.join("events.jsonl"))?,
            samples_file: File::create(dir.join("samples.jsonl"))?,
        })
    }

    pub(super) fn now(&self) -> f64 {
        self.start.elapsed().as_secs_f64()
    }

    pub(super) fn since(&self, start: f64) -> Span {
        let end = self.now();
        Span { start, end }
    }

    pub(super) fn records(&self) -> MutexGuard<'_, Records> {
        self.records.lock()
    }

    /// Stops the workloads.
    pub(super) fn finish(&self) {
        self.records().end = self.now();
        self.finished.send_replace(true);
    }

    pub(super) async fn finished(&self) {
        let _ = self.finished.subscribe().wait_for(|it| *it).await;
    }

    /// Waits for `duration`. Returns `false` immediately when the run has finished.
    pub(super) async fn pause(&self, duration: Duration) -> bool {
        tokio::select! {
            biased;
            () = self.finished() => false,
            () = tokio::time::sleep(duration) => true,
        }
    }

    /// Records an operation that has just returned.
    pub(super) fn operation(&self, workload: Workload, start: f64, outcome: Outcome) {
        let span = self.since(start);
        if !matches!(outcome, Outcome::Verified(_)) {
            self.log(&format!("{workload:?} since {}: {outcome:?}", clock(start)));
        }
        self.records().operations.push(Operation {
            workload,
            span,
            outcome,
        });
    }

    /// Records the result of a check of `subject`.
    pub(super) fn check(&self, criterion: Criterion, subject: &str, result: Result<()>) {
        let violation = result.err().map(|error| {
            self.log(&format!("VIOLATION: {subject}: {error:#}"));
            format!("{} {subject}: {error:#}", clock(self.now()))
        });
        self.records().checks.push(Check {
            criterion,
            violation,
        });
    }

    /// Records an event that has just ended.
    pub(super) fn event(&self, event: Event, start: f64) {
        let span = self.since(start);
        let record = EventRecord { event, span };
        self.append(&self.events_file, &record);
        self.records().events.push(record);
    }

    pub(super) fn sample(&self, sample: Sample) {
        self.append(&self.samples_file, &sample);
        self.records().samples.push(sample);
    }

    pub(super) fn log(&self, message: &str) {
        let line = format!("{} {message}", clock(self.now()));
        println!("{line}");
        // The line has also been printed.
        let _ = writeln!(&self.progress_log, "{line}");
    }

    fn append(&self, mut file: &File, record: &impl Serialize) {
        let line = serde_json::to_string(record).map_err(std::io::Error::from);
        if let Err(error) = line.and_then(|line| writeln!(file, "{line}")) {
            self.log(&format!("cannot write the data for the plot: {error}"));
        }
    }
}

impl Workload {
    pub(super) const ALL: [Self; 8] = [
        Self::TrainingRead,
        Self::CheckpointWrite,
        Self::Query,
        Self::TableWrite,
        Self::IncomingRead,
        Self::PinnedMountRead,
        Self::PinnedCliRead,
        Self::PinnedQuery,
    ];

    pub(super) fn is_write(self) -> bool {
        matches!(self, Self::CheckpointWrite | Self::TableWrite)
    }

    /// Returns whether the workload reads only data that is known to be cached.
    pub(super) fn is_pinned(self) -> bool {
        matches!(
            self,
            Self::PinnedMountRead | Self::PinnedCliRead | Self::PinnedQuery
        )
    }
}

impl Span {
    pub(super) fn seconds(self) -> f64 {
        self.end - self.start
    }

    /// Returns the number of seconds that are in both spans.
    pub(super) fn overlap(self, other: Self) -> f64 {
        (self.end.min(other.end) - self.start.max(other.start)).max(0.0)
    }
}

impl Outcome {
    /// Returns the outcome of a read of `subject` that should return `expected`.
    pub(super) fn of_read(subject: &str, actual: Result<Vec<u8>>, expected: &[u8]) -> Self {
        match actual {
            Ok(bytes) if bytes == expected => Self::Verified(bytes.len() as u64),
            Ok(bytes) => Self::WrongData(format!(
                "{subject}: got {} bytes that differ from the expected {}",
                bytes.len(),
                expected.len()
            )),
            Err(error) => Self::Failed(format!("{subject}: {error:#}")),
        }
    }
}

/// Formats a time as minutes and seconds.
pub(super) fn clock(seconds: f64) -> String {
    let seconds = seconds as u64;
    format!("{:02}:{:02}", seconds / 60, seconds % 60)
}

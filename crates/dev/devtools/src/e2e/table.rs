//! The table of results, with one row per step.

use std::fmt;
use std::ops::AddAssign;
use std::time::Duration;

use arustio_testkit::processes::S3RequestCounts;
use arustio_types::ByteSize;

/// The work that a step did, as counted by the clients.
#[derive(Debug, Clone, Copy, Default)]
pub(crate) struct StepCounters {
    /// Number of files or paths operated on.
    pub(crate) operations: u64,
    /// Number of bytes written, or read and verified.
    pub(crate) bytes: u64,
    /// Number of metadata requests that the clients retried internally.
    pub(crate) retries: u64,
}

impl StepCounters {
    /// Creates counters with the given number of operations, and no bytes or retries.
    pub(crate) fn operations(operations: u64) -> Self {
        Self {
            operations,
            ..Self::default()
        }
    }
}

impl AddAssign for StepCounters {
    fn add_assign(&mut self, other: Self) {
        self.operations += other.operations;
        self.bytes += other.bytes;
        self.retries += other.retries;
    }
}

/// The measurements of one finished step.
#[derive(Debug)]
pub(crate) struct Row {
    pub(crate) step: &'static str,
    pub(crate) counters: StepCounters,
    pub(crate) time: Duration,
    /// The requests that the store received during the step; `None` if it does not count them.
    pub(crate) requests: Option<S3RequestCounts>,
}

impl Row {
    fn cells(&self) -> [String; 6] {
        [
            self.step.to_owned(),
            self.counters.operations.to_string(),
            ByteSize(self.counters.bytes).human(),
            format!("{:.1} s", self.time.as_secs_f64()),
            self.counters.retries.to_string(),
            self.requests
                .as_ref()
                .map_or_else(|| "-".to_owned(), |requests| requests.total().to_string()),
        ]
    }
}

/// The rows of all finished steps.
#[derive(Debug, Default)]
pub(crate) struct Table(Vec<Row>);

impl Table {
    /// Adds a row and immediately prints it to stderr as progress.
    pub(crate) fn add(&mut self, row: Row) {
        let [step, operations, bytes, time, retries, _] = row.cells();
        eprintln!("  {step:<44} {operations:>6} ops {bytes:>9} {time:>7}, {retries} retries");
        if let Some(requests) = row
            .requests
            .as_ref()
            .filter(|requests| requests.total() > 0)
        {
            eprintln!("    {requests}");
        }
        self.0.push(row);
    }

    fn total_row(&self) -> Row {
        let mut counters = StepCounters::default();
        self.0.iter().for_each(|row| counters += row.counters);
        let requests = self.0.iter().map(|row| row.requests.clone());
        let requests: Option<Vec<S3RequestCounts>> = requests.collect();
        Row {
            step: "total",
            counters,
            time: self.0.iter().map(|row| row.time).sum(),
            requests: requests.map(|all| all.into_iter().sum()),
        }
    }
}

impl fmt::Display for Table {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        let mut table = comfy_table::Table::new();
        table.load_style(comfy_table::presets::ASCII_MARKDOWN);
        table.set_header([
            "step",
            "operations",
            "bytes",
            "time",
            "retries",
            "store requests",
        ]);
        for row in self.0.iter().chain([&self.total_row()]) {
            table.add_row(row.cells());
        }
        write!(f, "{table}")
    }
}

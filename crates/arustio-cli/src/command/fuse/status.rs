//! `arustio fuse status`: shows what a mount is doing, and what its calls wait for.
//!
//! The command is also a liveness probe. It sends no request to the cluster, and succeeds for a live
//! mount even if it cannot get that mount's figures.

use std::path::Path;
use std::time::Duration;

use arustio_client::FsError;
use arustio_types::unit::format_duration;
use arustio_types::{ByteSize, ErrorKind};
use serde_json::json;
use tokio::time::sleep;

use super::control::{Channel, Request};
use super::snapshot::{Activity, Snapshot};
use crate::args::FuseStatusArgs;
use crate::output::{Output, printable};

/// The period that is measured without `--watch`. A Kubernetes probe times out after a second by
/// default.
const SINGLE_PERIOD: Duration = Duration::from_millis(500);
const WATCH_PERIOD: Duration = Duration::from_secs(1);
/// The number of rows after which `--watch` repeats the header.
const ROWS_PER_HEADER: u64 = 20;
const HEADER: &str = " calls/s ms/call     read/s  written/s  hits  application metadata nodes store \
                      queues other  largest wait";

/// A snapshot, and the process that has reported it.
struct Sample {
    pid: Option<i32>,
    snapshot: Snapshot,
}

pub(super) async fn run(args: &FuseStatusArgs, out: &mut Output) -> Result<(), FsError> {
    let dir = args.dir.as_path();
    if let Some(threshold) = args.slow_threshold {
        let request = Request::SetSlowThreshold(threshold);
        connect(dir).await?.call::<()>(&request).await?;
    }
    if args.watch {
        return watch(dir, out).await;
    }
    match measure(dir).await {
        Ok((sample, recent)) if out.is_json() => out.object(&to_json(dir, &sample, &recent))?,
        Ok((sample, recent)) => print_lines(out, &report(dir, &sample.snapshot, &recent))?,
        Err(error) if error.kind() == ErrorKind::PermissionDenied => {
            let reason = error.message();
            let object =
                json!({"dir": dir.to_string_lossy(), "mounted": true, "no_figures": reason});
            let text = format!("{} is mounted\nNo figures: {reason}", dir.display());
            out.result(&object, &text)?;
        }
        Err(error) => return Err(error),
    }
    out.flush()
}

/// Prints a row for each period, until the mount ends or the user stops the command.
async fn watch(dir: &Path, out: &mut Output) -> Result<(), FsError> {
    let mut previous = Sample::take(dir).await?;
    let mut rows: u64 = 0;
    loop {
        sleep(WATCH_PERIOD).await;
        let sample = match Sample::take(dir).await {
            // A process that is being replaced can exit before it responds.
            Err(error) if error.kind() == ErrorKind::Unavailable => Sample::take(dir).await?,
            sample => sample?,
        };
        let recent = sample.since(&previous);
        if out.is_json() {
            out.object(&to_json(dir, &sample, &recent))?;
        } else {
            if rows.is_multiple_of(ROWS_PER_HEADER) {
                out.line(HEADER)?;
            }
            print_lines(out, &[row(&recent)])?;
            print_lines(out, &long_waits(&sample.snapshot))?;
        }
        out.flush()?;
        previous = sample;
        rows += 1;
    }
}

/// Prints `lines` with control characters escaped. Any user can create a mount that reports them.
fn print_lines(out: &mut Output, lines: &[String]) -> Result<(), FsError> {
    lines.iter().try_for_each(|line| out.line(&printable(line)))
}

/// Returns the mount's state after [`SINGLE_PERIOD`], and what has happened in that time.
async fn measure(dir: &Path) -> Result<(Sample, Activity), FsError> {
    let first = Sample::take(dir).await?;
    sleep(SINGLE_PERIOD).await;
    let second = Sample::take(dir).await?;
    let recent = second.since(&first);
    Ok((second, recent))
}

/// Connects to the process that now serves `dir`. Fails with `PermissionDenied` if the mount is alive
/// but the caller cannot reach it.
async fn connect(dir: &Path) -> Result<Channel, FsError> {
    Channel::connect(dir).await?.ok_or_else(|| {
        let message = "the mount's process is in another network namespace; run this command in \
                       the container that serves the mount";
        FsError::new(ErrorKind::PermissionDenied, message).at_text(&dir.to_string_lossy())
    })
}

impl Sample {
    async fn take(dir: &Path) -> Result<Self, FsError> {
        let mut channel = connect(dir).await?;
        let snapshot = channel.call::<Snapshot>(&Request::Status).await?;
        Ok(Self {
            pid: channel.pid(),
            snapshot,
        })
    }

    /// Returns what has happened since `earlier`, or since the start of a process that has replaced
    /// that one.
    fn since(&self, earlier: &Self) -> Activity {
        let total = &self.snapshot.total;
        // A process in another PID namespace has no ID.
        if self.pid == earlier.pid && total.seconds >= earlier.snapshot.total.seconds {
            total.since(&earlier.snapshot.total)
        } else {
            total.since(&Activity::default())
        }
    }
}

fn to_json(dir: &Path, sample: &Sample, recent: &Activity) -> serde_json::Value {
    let snapshot = &sample.snapshot;
    json!({
        "dir": dir.to_string_lossy(),
        "mounted": true,
        "pid": sample.pid,
        "largest_wait": largest_wait(recent),
        "recent": recent,
        "total": snapshot.total,
        "longest_call": snapshot.longest_call,
        "longest_operation": snapshot.longest_operation,
        "slow_threshold_seconds": snapshot.slow_threshold.as_secs_f64(),
    })
}

fn report(dir: &Path, snapshot: &Snapshot, recent: &Activity) -> Vec<String> {
    let total = &snapshot.total;
    let cause = largest_wait(recent);
    let (subject, advice) = explain(cause);
    let percent = 100.0 * share(recent, cause);
    let mut lines = vec![
        format!("{} is mounted", dir.display()),
        format!("Largest wait: {subject}, {percent:.0}% of the time. {advice}"),
    ];
    lines.extend(long_waits(snapshot));
    let threshold = if snapshot.slow_threshold.is_zero() {
        "off".to_owned()
    } else {
        format_duration(snapshot.slow_threshold)
    };
    lines.extend([
        String::new(),
        format!("       {HEADER}"),
        format!("now    {}", row(recent)),
        format!("average{}", row(total)),
        String::new(),
        format!(
            "Calls in the last {:.1} s: {}",
            recent.seconds,
            calls(recent)
        ),
        format!("Calls in all {:.0} s: {}", total.seconds, calls(total)),
        format!("Slow threshold: {threshold}"),
    ]);
    lines
}

/// Formats the columns of [`HEADER`].
fn row(activity: &Activity) -> String {
    let calls = activity.calls.values().sum::<u64>() as f64;
    let waited: f64 = activity.wait_seconds.values().sum();
    let read: u64 = activity.read_bytes.values().sum();
    let missed = activity.read_bytes.get("store").copied().unwrap_or(0);
    let rate = |bytes: u64| ByteSize(ratio(bytes as f64, activity.seconds) as u64).human();
    let percent = |fraction: f64| format!("{:.0}%", 100.0 * fraction);
    let time = |cause: &str| percent(share(activity, cause));
    let hits = match read {
        0 => "-".to_owned(),
        _ => percent((read - missed) as f64 / read as f64),
    };
    format!(
        "{:>8.0} {:>7.1} {:>10} {:>10} {hits:>5} {:>12} {:>8} {:>5} {:>5} {:>6} {:>5}  {}",
        ratio(calls, activity.seconds),
        1e3 * waited / calls.max(1.0),
        rate(read),
        rate(activity.written_bytes),
        time("application"),
        time("metadata"),
        time("nodes"),
        time("store"),
        time("queues"),
        time("other"),
        largest_wait(activity),
    )
}

/// Lists the numbers of calls by operation, largest first.
fn calls(activity: &Activity) -> String {
    let mut counts = Vec::from_iter(&activity.calls);
    counts.retain(|(_, count)| **count > 0);
    if counts.is_empty() {
        return "none".to_owned();
    }
    counts.sort_by_key(|(_, count)| std::cmp::Reverse(**count));
    let counts = counts.iter().map(|(name, count)| format!("{count} {name}"));
    counts.collect::<Vec<_>>().join(", ")
}

fn long_waits(snapshot: &Snapshot) -> Vec<String> {
    let mut lines = Vec::new();
    if let Some(call) = &snapshot.longest_call {
        lines.push(format!(
            "Longest call: {}, for {:.0} s so far",
            call.name, call.seconds
        ));
    }
    if let Some(operation) = &snapshot.longest_operation {
        lines.push(format!(
            "Longest operation: {} {}, for {:.0} s so far, now waiting for {}",
            operation.name,
            operation.path,
            operation.seconds,
            explain(&operation.cause).0,
        ));
    }
    lines
}

/// Returns the fraction of the period that is attributed to `cause`. The application gets the time in
/// which no call was waiting, and the other causes divide the rest.
fn share(activity: &Activity, cause: &str) -> f64 {
    // Rounding errors can exceed 1.
    let idle = ratio(activity.idle_seconds, activity.seconds).min(1.0);
    if cause == "application" {
        return idle;
    }
    let waited = activity.wait_seconds.get(cause).copied().unwrap_or(0.0);
    (1.0 - idle) * ratio(waited, activity.wait_seconds.values().sum())
}

fn largest_wait(activity: &Activity) -> &str {
    let mut largest = "application";
    for cause in activity.wait_seconds.keys() {
        if share(activity, cause) > share(activity, largest) {
            largest = cause.as_str();
        }
    }
    largest
}

/// Returns what `cause` refers to, and what to do about it.
fn explain(cause: &str) -> (&'static str, &'static str) {
    match cause {
        "application" => (
            "the application",
            "No call was waiting for the mount, so the job is idle or busy elsewhere.",
        ),
        "metadata" => (
            "the metadata service",
            "Check the leader and the network to it. For static data, set `names.ttl`.",
        ),
        "nodes" => (
            "the block nodes",
            "Check the network to them, and their disks and load.",
        ),
        "store" => (
            "the store",
            "Check the store and the network to it. For reads, run `arustio fs load`.",
        ),
        "queues" => (
            "a queue",
            "Calls wait for a file lock, another client's change or a memory limit.",
        ),
        _ => (
            "this host",
            "Check its CPU load and the disk of the mount's cache directory.",
        ),
    }
}

fn ratio(part: f64, whole: f64) -> f64 {
    if whole > 0.0 { part / whole } else { 0.0 }
}

#[cfg(test)]
mod tests {
    use super::*;

    /// Returns a sample of a mount that has been idle for `idle_seconds`, and has then had one call
    /// wait for each of `waits` in sequence.
    fn sample(pid: i32, idle_seconds: f64, waits: &[(&str, f64)]) -> Sample {
        let mut snapshot = Snapshot::default();
        let total = &mut snapshot.total;
        total.idle_seconds = idle_seconds;
        total.seconds = idle_seconds;
        for &(cause, seconds) in waits {
            total.seconds += seconds;
            total.wait_seconds.insert(cause.to_owned(), seconds);
        }
        Sample {
            pid: Some(pid),
            snapshot,
        }
    }

    #[test]
    fn the_largest_wait_is_that_of_the_last_period() {
        let earlier = sample(1, 9_000.0, &[("store", 5_000.0)]);
        let later = sample(1, 9_000.25, &[("store", 5_000.0), ("nodes", 0.75)]);
        let lines = report(Path::new("/m"), &later.snapshot, &later.since(&earlier));
        assert!(lines[1].starts_with("Largest wait: the block nodes, 75% of the time."));
        assert!(lines[4].ends_with("nodes") && lines[5].ends_with("application"));
        assert_eq!(lines[3].find("largest wait"), lines[4].find("nodes"));
    }

    #[test]
    fn a_mostly_idle_mount_points_at_the_application() {
        let sample = sample(1, 0.75, &[("store", 0.25)]);
        assert_eq!(largest_wait(&sample.snapshot.total), "application");
    }

    #[test]
    fn a_new_process_restarts_the_differences() {
        let old = sample(1, 0.0, &[("store", 2.0)]);
        let new = sample(2, 1.0, &[("store", 2.0)]);
        assert_eq!(largest_wait(&new.since(&old)), "store");
    }
}

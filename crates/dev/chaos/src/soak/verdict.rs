//! Decides from the journal whether each criterion holds. A criterion that was never checked fails.

use std::fmt;

use super::journal::{
    Criterion, ExternalWrite, Outcome, ProcessSample, Records, Span, Workload, clock,
};
use super::schedule::{Event, FULL_RUN_MINUTES};

const CRITERIA: [(Criterion, &str); 12] = [
    (Criterion::Contents, "Every read returns the right bytes"),
    (Criterion::Durability, "Nothing acknowledged is lost"),
    (
        Criterion::Reads,
        "No read fails while its data is pinned or the store is reachable",
    ),
    (
        Criterion::Writes,
        "No write fails while the store is reachable",
    ),
    (
        Criterion::CachedDuringOutage,
        "Pinned data is read throughout each outage",
    ),
    (Criterion::Progress, "No workload stalls"),
    (
        Criterion::Freshness,
        "External writes appear within a minute",
    ),
    (
        Criterion::Resumption,
        "Training resumes from its last checkpoint",
    ),
    (
        Criterion::Access,
        "Expired credentials and the other team are rejected",
    ),
    (Criterion::Events, "Every event completes and has an effect"),
    (Criterion::Processes, "No process exits or panics"),
    (Criterion::Trend, "Memory and descriptors level off"),
];
/// The minute within which external changes appear, plus the second for which a FUSE mount caches
/// directory entries.
const FRESHNESS_SECONDS: f64 = 61.0;
/// The longest time without a successful operation of a workload, not counting outages. It spans
/// several checkpoints.
const MAX_STALL_SECONDS: f64 = 180.0;
/// The length of the periods whose means are compared. Each has the same events.
const TREND_PERIOD_SECONDS: f64 = 600.0;
/// The growth over the last half hour that is within the variation of an allocator.
const MAX_TOTAL_GROWTH: f64 = 0.1;
/// After more growth than that, the amount by which the last period may exceed all earlier ones. A
/// steady leak adds more than 3% in each period.
const MAX_FINAL_GROWTH: f64 = 0.02;

pub(super) struct Verdict {
    rows: Vec<Row>,
    /// The totals of each workload.
    summary: Vec<String>,
}

struct Row {
    criterion: Criterion,
    title: &'static str,
    applies: bool,
    checks: usize,
    violations: Vec<String>,
    notes: Vec<String>,
}

/// Returns the verdict on a run of `minutes`, in which `processes` should not have grown.
pub(super) fn judge(records: &Records, processes: &[&str], minutes: u32) -> Verdict {
    let rows = CRITERIA.map(|(criterion, title)| Row {
        criterion,
        title,
        applies: criterion != Criterion::Trend || minutes == FULL_RUN_MINUTES,
        checks: 0,
        violations: Vec::new(),
        notes: Vec::new(),
    });
    let mut verdict = Verdict {
        rows: rows.into(),
        summary: Vec::new(),
    };
    for check in &records.checks {
        verdict.row(check.criterion).add(check.violation.clone());
    }
    let outages = spans(records, &[Event::Outage]);
    verdict.judge_operations(records, &outages);
    for workload in Workload::ALL {
        verdict.judge_progress(records, workload, &outages);
        verdict.summary.push(summarize(records, workload));
    }
    verdict.judge_freshness(records);
    if minutes == FULL_RUN_MINUTES {
        for name in processes {
            verdict.judge_trend(records, name);
        }
    }
    verdict
}

impl Verdict {
    pub(super) fn passed(&self) -> bool {
        self.rows.iter().all(Row::passed)
    }

    fn row(&mut self, criterion: Criterion) -> &mut Row {
        let row = self.rows.iter_mut().find(|row| row.criterion == criterion);
        row.expect("`CRITERIA` lists every criterion")
    }

    /// Allows a failure only if the operation overlaps an outage and may need the store. The schedule
    /// always leaves a quorum, so there is no other excuse.
    fn judge_operations(&mut self, records: &Records, outages: &[Span]) {
        for operation in &records.operations {
            let workload = operation.workload;
            let describe = |problem: &str| {
                let start = clock(operation.span.start);
                let seconds = operation.span.seconds();
                format!("{start} {workload:?} after {seconds:.1} s: {problem}")
            };
            let may_fail = !workload.is_pinned() && overlap(operation.span, outages) > 0.0;
            let failure = match &operation.outcome {
                Outcome::Failed(error) if !may_fail => Some(describe(error)),
                _ => None,
            };
            if workload.is_write() {
                self.row(Criterion::Writes).add(failure);
                continue;
            }
            self.row(Criterion::Reads).add(failure);
            match &operation.outcome {
                Outcome::Verified(_) => self.row(Criterion::Contents).add(None),
                Outcome::WrongData(it) => self.row(Criterion::Contents).add(Some(describe(it))),
                Outcome::Failed(_) => {}
            }
        }
    }

    /// Detects operations that hang instead of failing.
    fn judge_progress(&mut self, records: &Records, workload: Workload, outages: &[Span]) {
        let successes: Vec<f64> = (records.operations.iter())
            .filter(|it| it.workload == workload && matches!(it.outcome, Outcome::Verified(_)))
            .map(|it| it.span.end)
            .collect();
        let times = [&[0.0], &successes[..], &[records.end]].concat();
        let mut gaps = times.windows(2).map(|pair| Span {
            start: pair[0],
            end: pair[1],
        });
        let stall = gaps.find(|gap| gap.seconds() - overlap(*gap, outages) > MAX_STALL_SECONDS);
        let describe = |gap: Span| {
            let start = clock(gap.start);
            format!(
                "no {workload:?} succeeded from {start} to {}",
                clock(gap.end)
            )
        };
        self.row(Criterion::Progress).add(stall.map(describe));
        if !workload.is_pinned() {
            return;
        }
        for third in outages.iter().copied().flat_map(thirds) {
            let was_read = (successes.iter()).any(|time| (third.start..third.end).contains(time));
            let violation = (!was_read).then(|| describe(third));
            self.row(Criterion::CachedDuringOutage).add(violation);
        }
    }

    fn judge_freshness(&mut self, records: &Records) {
        let faults = spans(records, &[Event::Outage, Event::Throttle]);
        let row = self.row(Criterion::Freshness);
        let mut longest: f64 = 0.0;
        for write in &records.external_writes {
            let delay = invisible_seconds(write, &faults);
            longest = longest.max(delay);
            if delay > FRESHNESS_SECONDS {
                let written = clock(write.written);
                let violation = format!("{written} an object was missing after {delay:.1} s");
                row.add(Some(violation));
            } else if write.was_read {
                row.add(None);
            }
        }
        row.notes.push(format!("the longest delay: {longest:.1} s"));
    }

    /// Compares the means of the last four periods, which must be those of one process.
    fn judge_trend(&mut self, records: &Records, name: &str) {
        let periods = [4.0, 3.0, 2.0, 1.0].map(|age| {
            let start = records.end - age * TREND_PERIOD_SECONDS;
            let period = start..start + TREND_PERIOD_SECONDS;
            let samples = records.samples.iter();
            let samples = samples.filter(|it| period.contains(&it.time));
            let processes = samples.flat_map(|sample| &sample.processes);
            processes.filter(|it| it.name == name).collect::<Vec<_>>()
        });
        let row = self.row(Criterion::Trend);
        let first_id = periods[0].first().map(|it| it.id);
        if first_id.is_none() || first_id != periods[3].last().map(|it| it.id) {
            return row.add(Some(format!("{name} did not run through all periods")));
        }
        let mut compare = |unit: &str, value: fn(&ProcessSample) -> f64| {
            let [first, second, third, last] = periods.each_ref().map(|samples| {
                samples.iter().map(|it| value(it)).sum::<f64>() / samples.len() as f64
            });
            let text = format!("{name}: {first:.1}, {second:.1}, {third:.1}, {last:.1} {unit}");
            let is_flat = last <= first * (1.0 + MAX_TOTAL_GROWTH);
            let has_leveled_off = last <= second.max(third) * (1.0 + MAX_FINAL_GROWTH);
            if is_flat || has_leveled_off {
                row.notes.push(text);
                row.add(None);
            } else {
                row.add(Some(text));
            }
        };
        compare("MiB", |it| it.memory_bytes as f64 / f64::from(1 << 20));
        compare("descriptors", |it| it.descriptors as f64);
    }
}

impl Row {
    fn add(&mut self, violation: Option<String>) {
        self.checks += 1;
        self.violations.extend(violation);
    }

    fn passed(&self) -> bool {
        !self.applies || (self.checks > 0 && self.violations.is_empty())
    }
}

impl fmt::Display for Verdict {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        for line in &self.summary {
            writeln!(f, "{line}")?;
        }
        writeln!(f)?;
        for row in &self.rows {
            if !row.applies {
                writeln!(f, "SKIP  {} (only in a full run)", row.title)?;
                continue;
            }
            let result = if row.passed() { "PASS" } else { "FAIL" };
            writeln!(f, "{result}  {} (checks: {})", row.title, row.checks)?;
            for violation in &row.violations {
                writeln!(f, "      VIOLATION: {violation}")?;
            }
            for note in &row.notes {
                writeln!(f, "      {note}")?;
            }
        }
        Ok(())
    }
}

/// Returns how long an object is known to have been invisible while the store was healthy. A fault
/// of the store restarts that time, because clients then use the last known metadata.
fn invisible_seconds(write: &ExternalWrite, faults: &[Span]) -> f64 {
    let Some(listing) = write.last_missed else {
        return 0.0;
    };
    let mut longest: f64 = 0.0;
    let mut healthy_since = write.written;
    for fault in faults.iter().filter(|fault| fault.start < listing.end) {
        longest = longest.max(fault.start.min(listing.start) - healthy_since);
        healthy_since = healthy_since.max(fault.end);
    }
    longest.max(listing.start - healthy_since)
}

fn summarize(records: &Records, workload: Workload) -> String {
    let mut verified = 0;
    let mut failed = 0;
    let mut bytes = 0;
    let mut longest: f64 = 0.0;
    let outages = spans(records, &[Event::Outage]);
    for operation in records
        .operations
        .iter()
        .filter(|it| it.workload == workload)
    {
        if let Outcome::Verified(size) = operation.outcome {
            verified += 1;
            bytes += size;
        } else {
            failed += 1;
        }
        if overlap(operation.span, &outages) == 0.0 {
            longest = longest.max(operation.span.seconds());
        }
    }
    format!(
        "{workload:?}: {verified} succeeded with {} MiB, {failed} failed, and the slowest outside \
         an outage took {longest:.1} s",
        bytes >> 20
    )
}

fn spans(records: &Records, kinds: &[Event]) -> Vec<Span> {
    let events = records.events.iter().filter(|it| kinds.contains(&it.event));
    events.map(|it| it.span).collect()
}

fn overlap(span: Span, others: &[Span]) -> f64 {
    others.iter().map(|other| span.overlap(*other)).sum()
}

fn thirds(span: Span) -> [Span; 3] {
    let length = span.seconds() / 3.0;
    [0.0, 1.0, 2.0].map(|index| Span {
        start: span.start + index * length,
        end: span.start + (index + 1.0) * length,
    })
}

#[cfg(test)]
mod tests {
    use super::super::journal::{Check, EventRecord, Operation, Sample};
    use super::*;

    const OUTAGE: Span = Span {
        start: 1000.0,
        end: 1075.0,
    };

    /// Returns the journal of a full run with one outage, in which every criterion holds.
    fn good_run() -> Records {
        let mut records = Records {
            end: 3600.0,
            ..Records::default()
        };
        records.events.push(EventRecord {
            event: Event::Outage,
            span: OUTAGE,
        });
        for time in (0..3600).step_by(10).map(f64::from) {
            for workload in Workload::ALL {
                add(&mut records, workload, time, Outcome::Verified(1));
            }
            let process = ProcessSample {
                name: "server".to_owned(),
                id: 1,
                memory_bytes: 1000,
                descriptors: 100,
                memfds: 0,
            };
            records.samples.push(Sample {
                time,
                processes: vec![process],
                ..Sample::default()
            });
        }
        for criterion in [
            Criterion::Durability,
            Criterion::Resumption,
            Criterion::Access,
            Criterion::Events,
            Criterion::Processes,
        ] {
            records.checks.push(Check {
                criterion,
                violation: None,
            });
        }
        miss(&mut records, 100.0, 160.0);
        records
    }

    /// Adds an operation that takes a second.
    fn add(records: &mut Records, workload: Workload, start: f64, outcome: Outcome) {
        let end = start + 1.0;
        records.operations.push(Operation {
            workload,
            span: Span { start, end },
            outcome,
        });
    }

    /// Adds an external write that a listing at `start` still lacked.
    fn miss(records: &mut Records, written: f64, start: f64) {
        let end = start + 1.0;
        records.external_writes.push(ExternalWrite {
            written,
            last_missed: Some(Span { start, end }),
            was_read: true,
        });
    }

    /// Returns the criteria that fail after `change` has been applied to a good run.
    fn failures(change: impl FnOnce(&mut Records)) -> Vec<Criterion> {
        let mut records = good_run();
        change(&mut records);
        let verdict = judge(&records, &["server"], FULL_RUN_MINUTES);
        let failed = verdict.rows.iter().filter(|row| !row.passed());
        let failed: Vec<_> = failed.map(|row| row.criterion).collect();
        assert_eq!(verdict.passed(), failed.is_empty());
        assert_eq!(verdict.to_string().contains("FAIL"), !failed.is_empty());
        failed
    }

    #[test]
    fn only_operations_that_need_the_store_may_fail_and_only_during_an_outage() {
        let fail = |workload, start| {
            failures(|records| add(records, workload, start, Outcome::Failed(String::new())))
        };
        assert_eq!(fail(Workload::TrainingRead, 999.5), []);
        assert_eq!(fail(Workload::TableWrite, 1074.0), []);
        assert_eq!(fail(Workload::TrainingRead, 998.0), [Criterion::Reads]);
        assert_eq!(fail(Workload::Query, 1075.5), [Criterion::Reads]);
        assert_eq!(fail(Workload::TableWrite, 1075.5), [Criterion::Writes]);
        assert_eq!(fail(Workload::PinnedQuery, 1030.0), [Criterion::Reads]);
    }

    #[test]
    fn wrong_bytes_are_a_violation_even_during_an_outage() {
        let outcome = Outcome::of_read("file", Ok(b"other".to_vec()), b"right");
        let failed = failures(|records| add(records, Workload::Query, 1030.0, outcome));
        assert_eq!(failed, [Criterion::Contents]);
    }

    #[test]
    fn hanging_operations_are_a_violation() {
        let hang = |workload, times: std::ops::Range<f64>| {
            failures(|records| {
                let hangs =
                    |it: &Operation| it.workload == workload && times.contains(&it.span.end);
                records.operations.retain(|it| !hangs(it));
            })
        };
        assert_eq!(hang(Workload::Query, 1000.0..1200.0), []);
        assert_eq!(hang(Workload::Query, 2000.0..2200.0), [Criterion::Progress]);
        assert_eq!(hang(Workload::Query, 3400.0..3600.0), [Criterion::Progress]);
        let failed = hang(Workload::PinnedCliRead, 1045.0..1080.0);
        assert_eq!(failed, [Criterion::CachedDuringOutage]);
    }

    #[test]
    fn external_write_may_stay_invisible_for_a_minute_without_a_store_fault() {
        let late = |written, listed| failures(|records| miss(records, written, listed));
        assert_eq!(late(990.0, 1130.0), []);
        assert_eq!(late(2000.0, 2062.0), [Criterion::Freshness]);
        assert_eq!(late(990.0, 1140.0), [Criterion::Freshness]);
        assert_eq!(late(900.0, 1080.0), [Criterion::Freshness]);
    }

    #[test]
    fn late_growth_above_ten_percent_or_a_restart_violates_the_trend() {
        let at_the_end = |change: fn(&mut ProcessSample)| {
            failures(|records| {
                let last = records.samples.iter_mut().filter(|it| it.time >= 3000.0);
                last.for_each(|sample| change(&mut sample.processes[0]));
            })
        };
        assert_eq!(at_the_end(|it| it.memory_bytes = 1090), []);
        assert_eq!(at_the_end(|it| it.memory_bytes = 1110), [Criterion::Trend]);
        assert_eq!(at_the_end(|it| it.descriptors = 111), [Criterion::Trend]);
        assert_eq!(at_the_end(|it| it.id = 2), [Criterion::Trend]);
        assert_eq!(failures(|it| it.samples.clear()), [Criterion::Trend]);
    }

    #[test]
    fn memory_may_shrink_or_level_off_but_not_keep_growing() {
        let by_period = |bytes: [u64; 6]| {
            failures(|records| {
                for sample in &mut records.samples {
                    sample.processes[0].memory_bytes = bytes[sample.time as usize / 600];
                }
            })
        };
        assert_eq!(by_period([100, 100, 100, 90, 80, 70]), []);
        assert_eq!(by_period([50, 80, 100, 120, 130, 131]), []);
        assert_eq!(by_period([50, 80, 100, 130, 120, 131]), []);
        assert_eq!(by_period([92, 96, 100, 104, 108, 112]), [Criterion::Trend]);
    }

    #[test]
    fn short_run_skips_only_the_trend() {
        let mut records = good_run();
        records.samples.clear();
        assert!(judge(&records, &["server"], 6).passed());
        records.checks.pop();
        assert!(!judge(&records, &["server"], 6).passed());
    }

    #[test]
    fn criterion_fails_if_it_was_violated_or_never_checked() {
        let lose = |records: &mut Records| records.checks[0].violation = Some("lost".to_owned());
        assert_eq!(failures(lose), [Criterion::Durability]);
        assert_eq!(
            failures(|it| it.events.clear()),
            [Criterion::CachedDuringOutage]
        );
    }
}

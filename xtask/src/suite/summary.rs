//! Adds up the results that `cargo test` prints for each test binary.

use std::fmt;
use std::io::{self, BufRead, Write};
use std::iter::Sum;
use std::time::Duration;

use anyhow::{Result, ensure};

use crate::shell::human_time;

/// The start of the list of the slowest tests.
pub(crate) const SLOWEST_HEADING: &str = "test: the slowest tests:";
const MAX_SLOWEST_TESTS: usize = 20;

/// The numbers of tests by result.
#[derive(Debug, Default, PartialEq, Eq)]
pub(super) struct Summary {
    passed: u64,
    failed: u64,
    skipped: u64,
    filtered_out: u64,
    /// One line for each test or command that has failed.
    failures: Vec<String>,
    /// The tests whose durations were reported.
    durations: Vec<(Duration, String)>,
}

impl Summary {
    /// Copies the standard output of `cargo test` from `input` to `output`, without the durations of
    /// tests, and returns its totals.
    pub(super) fn collect(mut input: impl BufRead, mut output: impl Write) -> io::Result<Self> {
        let mut summary = Self::default();
        let mut line = Vec::new();
        while input.read_until(b'\n', &mut line)? > 0 {
            if let Some((result, duration)) = split_duration(&line) {
                let name = result.split(' ').nth(1).unwrap_or_default();
                summary.durations.push((duration, name.to_owned()));
                line = format!("{result}\n").into_bytes();
            }
            output.write_all(&line)?;
            summary.add(&String::from_utf8_lossy(&line));
            line.clear();
        }
        Ok(summary)
    }

    /// Records that the tests belong to `target`.
    pub(super) fn of_target(mut self, target: &str) -> Self {
        for (_, name) in &mut self.durations {
            *name = format!("{target} {name}");
        }
        self
    }

    /// Returns a heading, and an indented line for each of the slowest tests.
    pub(super) fn slowest(&self) -> String {
        let mut durations = Vec::from_iter(&self.durations);
        durations.sort_by(|a, b| b.cmp(a));
        let lines = durations.iter().take(MAX_SLOWEST_TESTS);
        let lines = lines.map(|(time, name)| format!(" {:>6.1} s  {name}\n", time.as_secs_f64()));
        format!("{SLOWEST_HEADING}\n{}", String::from_iter(lines))
    }

    pub(super) fn add_failure(&mut self, description: String) {
        self.failures.push(description);
    }

    /// Prints the totals, or returns an error that lists the failures and ends with the totals.
    pub(super) fn report(&self, time: Duration) -> Result<()> {
        let totals = format!("test: {self} in {}", human_time(time));
        ensure!(
            self.failures.is_empty(),
            "the tests did not pass; their output is above\n  {}\n{totals}",
            self.failures.join("\n  ")
        );
        ensure!(
            self.passed + self.skipped > 0 || self.filtered_out == 0,
            "no test matches the filter; `cargo xtask test -- --list` prints their names"
        );
        println!("{totals}");
        Ok(())
    }

    fn add(&mut self, line: &str) {
        if let Some(test) = line.trim_end().strip_suffix(" ... FAILED") {
            self.add_failure(format!("{test} failed"));
        }
        if !line.starts_with("test result: ") {
            return;
        }
        let count = |label: &str| {
            let (before, _) = line.split_once(label)?;
            before.rsplit(' ').next()?.parse::<u64>().ok()
        };
        self.passed += count(" passed;").unwrap_or(0);
        self.failed += count(" failed;").unwrap_or(0);
        self.skipped += count(" ignored;").unwrap_or(0);
        self.filtered_out += count(" filtered out").unwrap_or(0);
    }
}

/// Splits a line such as `test a ... ok <0.012s>` into the result and the duration.
fn split_duration(line: &[u8]) -> Option<(&str, Duration)> {
    let line = str::from_utf8(line)
        .ok()
        .filter(|it| it.starts_with("test "))?;
    let (result, seconds) = line.strip_suffix("s>\n")?.rsplit_once(" <")?;
    Some((
        result,
        Duration::try_from_secs_f64(seconds.parse().ok()?).ok()?,
    ))
}

impl Sum for Summary {
    fn sum<I: Iterator<Item = Self>>(summaries: I) -> Self {
        summaries.fold(Self::default(), |total, summary| Self {
            passed: total.passed + summary.passed,
            failed: total.failed + summary.failed,
            skipped: total.skipped + summary.skipped,
            filtered_out: total.filtered_out + summary.filtered_out,
            failures: [total.failures, summary.failures].concat(),
            durations: [total.durations, summary.durations].concat(),
        })
    }
}

impl fmt::Display for Summary {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        let Self {
            passed,
            failed,
            skipped,
            ..
        } = self;
        write!(f, "{passed} passed, {failed} failed, {skipped} skipped")
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn the_results_of_all_binaries_are_added_and_the_output_is_unchanged() {
        let input = b"test a ... ok\n\xff 9 passed;\n\
            test result: ok. 12 passed; 0 failed; 3 ignored; 0 measured; 5 filtered out\n\
            test result: FAILED. 1 passed; 2 failed; 1 ignored; 0 measured; 0 filtered out";
        let mut output = Vec::new();
        let summary = Summary::collect(&input[..], &mut output).unwrap();
        assert_eq!(summary.to_string(), "13 passed, 2 failed, 4 skipped");
        assert_eq!(output, input);
    }

    #[test]
    fn the_slowest_tests_are_listed_and_a_timed_failure_is_reported() {
        let quick = "test quick ... ok <0.001s>\n".repeat(30);
        let input = format!("{quick}test a ... FAILED <2.500s>\ntest b ... ok <61.000s>\n");
        let mut output = Vec::new();
        let summary = Summary::collect(input.as_bytes(), &mut output).unwrap();
        assert!(output.ends_with(b"test a ... FAILED\ntest b ... ok\n"));
        assert_eq!(summary.failures, ["test a failed"]);
        let slowest = summary.of_target("t").slowest();
        let lines = Vec::from_iter(slowest.lines().map(str::trim));
        assert_eq!(
            (lines.len(), &lines[1..3]),
            (21, &["61.0 s  t b", "2.5 s  t a"][..])
        );
    }

    #[test]
    fn a_filter_that_matches_nothing_fails() {
        let input = b"test result: ok. 0 passed; 0 failed; 0 ignored; 0 measured; 5 filtered out;";
        let summary = Summary::collect(&input[..], io::sink()).unwrap();
        summary.report(Duration::ZERO).unwrap_err();
    }

    #[test]
    fn the_report_lists_the_failed_tests_and_ends_with_the_totals() {
        let outputs = [
            "test a ... FAILED\ntest result: FAILED. 2 passed; 1 failed; 4 ignored;",
            "test b ... ok\ntest result: ok. 1 passed; 0 failed; 1 ignored;",
        ];
        let summaries = outputs.map(|text| Summary::collect(text.as_bytes(), io::sink()).unwrap());
        let total: Summary = summaries.into_iter().sum();
        let error = total.report(Duration::ZERO).unwrap_err().to_string();
        let end = "above\n  test a failed\ntest: 3 passed, 1 failed, 5 skipped in 0 ms";
        assert!(error.ends_with(end), "{error}");
    }
}

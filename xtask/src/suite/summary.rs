//! Adds up the results that `cargo test` prints for each test binary.

use std::fmt;
use std::io::{self, BufRead, Write};
use std::iter::Sum;
use std::time::Duration;

use anyhow::{Result, ensure};

use crate::shell::human_time;

/// The numbers of tests by result.
#[derive(Debug, Default, PartialEq, Eq)]
pub(super) struct Summary {
    passed: u64,
    failed: u64,
    skipped: u64,
    filtered_out: u64,
    /// One line for each test or command that has failed.
    failures: Vec<String>,
}

impl Summary {
    /// Copies the standard output of `cargo test` from `input` to `output`, and returns its totals.
    pub(super) fn collect(mut input: impl BufRead, mut output: impl Write) -> io::Result<Self> {
        let mut summary = Self::default();
        let mut line = Vec::new();
        while input.read_until(b'\n', &mut line)? > 0 {
            output.write_all(&line)?;
            summary.add(&String::from_utf8_lossy(&line));
            line.clear();
        }
        Ok(summary)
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

impl Sum for Summary {
    fn sum<I: Iterator<Item = Self>>(summaries: I) -> Self {
        summaries.fold(Self::default(), |total, summary| Self {
            passed: total.passed + summary.passed,
            failed: total.failed + summary.failed,
            skipped: total.skipped + summary.skipped,
            filtered_out: total.filtered_out + summary.filtered_out,
            failures: [total.failures, summary.failures].concat(),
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

//! Adds up the results that `cargo test` prints for each test binary.

use std::fmt;
use std::io::{self, BufRead, Write};

/// The numbers of tests by result.
#[derive(Debug, Default, PartialEq, Eq)]
pub(super) struct Summary {
    passed: u64,
    pub(super) failed: u64,
    skipped: u64,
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

    fn add(&mut self, line: &str) {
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
    }
}

impl fmt::Display for Summary {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        let Self {
            passed,
            failed,
            skipped,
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
}

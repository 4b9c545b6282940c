//! Progress indicators for operations that may take longer than a second. They appear only on a
//! terminal.

use std::io::IsTerminal;
use std::time::Duration;

use indicatif::{ProgressBar, ProgressDrawTarget, ProgressStyle};

const BAR_TEMPLATE: &str =
    "{msg} {bar:30} {binary_bytes}/{binary_total_bytes} {binary_bytes_per_sec} {eta}";
const COUNTER_TEMPLATE: &str = "{msg} {spinner} {binary_bytes} {binary_bytes_per_sec} {elapsed}";
const SPINNER_TEMPLATE: &str = "{msg} {spinner} {elapsed}";

/// A progress bar or spinner on stderr. It is hidden in quiet mode and when stderr is not a
/// terminal.
#[derive(Debug, Clone)]
pub(crate) struct Progress(ProgressBar);

impl Progress {
    /// Creates a progress bar for `total` bytes, or a byte counter if the total is unknown.
    pub(crate) fn new(quiet: bool, message: &str, total: Option<u64>) -> Self {
        let template = if total.is_some() {
            BAR_TEMPLATE
        } else {
            COUNTER_TEMPLATE
        };
        Self::with_template(template, quiet, message, total)
    }

    /// Creates a spinner with a message, for work that is not measured in bytes.
    pub(crate) fn spinner(quiet: bool, message: &str) -> Self {
        Self::with_template(SPINNER_TEMPLATE, quiet, message, None)
    }

    fn with_template(template: &str, quiet: bool, message: &str, total: Option<u64>) -> Self {
        if quiet || !std::io::stderr().is_terminal() {
            return Self(ProgressBar::hidden());
        }
        let target = ProgressDrawTarget::stderr_with_hz(4);
        let bar = ProgressBar::with_draw_target(total, target);
        if let Ok(style) = ProgressStyle::with_template(template) {
            bar.set_style(style);
        }
        bar.set_message(message.to_owned());
        bar.enable_steady_tick(Duration::from_millis(250));
        Self(bar)
    }

    /// Replaces the message next to the indicator.
    pub(crate) fn set_message(&self, message: &str) {
        self.0.set_message(message.to_owned());
    }

    /// Returns `true` if nothing is drawn.
    pub(crate) fn is_hidden(&self) -> bool {
        self.0.is_hidden()
    }

    /// Sets the total in bytes, which turns a byte counter into a bar with the remaining time.
    pub(crate) fn set_total(&self, total: u64) {
        self.0.set_length(total);
        if let Ok(style) = ProgressStyle::with_template(BAR_TEMPLATE) {
            self.0.set_style(style);
        }
    }

    /// Subtracts `bytes` from the total, if there is one.
    pub(crate) fn reduce_total(&self, bytes: u64) {
        self.0.dec_length(bytes);
    }

    /// Advances the progress by `bytes`.
    pub(crate) fn add(&self, bytes: u64) {
        self.0.inc(bytes);
    }

    /// Prints a line to stderr above the indicator, even if the indicator is hidden.
    pub(crate) fn print_line(&self, line: &str) {
        self.0.suspend(|| eprintln!("{line}"));
    }

    /// Removes the indicator from the terminal.
    pub(crate) fn finish(&self) {
        self.0.finish_and_clear();
    }
}

//! `cargo xtask ci`: runs the lints, the Rust tests and the short suites, and with `--full` the long
//! jobs too.
//!
//! Each step runs in its own process and writes to its own log, so that steps can overlap. A stage
//! runs all its steps, and the run stops after the first stage with a failure. A step that this
//! machine cannot run is reported as skipped, and fails if the variable `CI` is set.

mod features;
mod install;
mod jobs;
mod package;
pub(crate) mod site;
mod steps;
mod tools;

use std::path::{Path, PathBuf};
use std::time::{Duration, Instant};
use std::{fmt, fs, thread};

use anyhow::{Context as _, Result, ensure};
use clap::Args;
use clap::builder::PossibleValuesParser;

use self::jobs::JOBS;
use self::steps::{ADVISORIES, BUILD, Lane, STAGES, Stage, Step};
use crate::rocksdb::RocksDb;
use crate::shell::{Cmd, Exit, human_time, is_ci};
use crate::suite::summary::SLOWEST_HEADING;
use crate::{files, setup, workspace};

/// Run the lints, the Rust tests and the short suites.
#[derive(Debug, Args)]
pub(crate) struct Ci {
    /// Also run all long jobs, from `console` on, which takes many hours
    #[arg(long, conflicts_with = "step")]
    full: bool,
    /// Run only this step or job
    #[arg(value_parser = PossibleValuesParser::new(all_names()))]
    step: Option<String>,
    /// Do not run the step `build` first
    #[arg(long, hide = true, requires = "step")]
    built: bool,
}

impl Ci {
    pub(crate) fn run(&self) -> Result<()> {
        let Some(name) = &self.step else {
            return run_stages(if self.full { JOBS } else { &[] });
        };
        if let Some(job) = JOBS.iter().find(|job| job.name == name) {
            steps::install_tools()?;
            return (job.run)();
        }
        let found = all_steps().find(|(_, step)| step.name == name);
        let (stage, step) = found.with_context(|| format!("there is no step {name}"))?;
        if stage.needs_build && !self.built {
            (BUILD.run)()?;
        }
        (step.run)()
    }
}

fn all_names() -> impl Iterator<Item = &'static str> {
    let steps = all_steps().map(|(_, step)| step);
    steps.chain(JOBS).map(|step| step.name)
}

fn all_steps() -> impl Iterator<Item = (&'static Stage, &'static Step)> {
    STAGES.iter().flat_map(|stage| {
        let steps = stage.lanes.iter().copied().flatten();
        steps.map(move |step| (stage, step))
    })
}

#[derive(Debug, PartialEq, Eq)]
enum Outcome {
    Passed,
    /// This machine cannot run the step, for the given reason.
    Skipped(String),
    Failed,
}

/// The result of one step.
struct Report {
    name: &'static str,
    outcome: Outcome,
    time: Duration,
    log: String,
}

impl Report {
    fn is_failure(&self, is_ci: bool) -> bool {
        match self.outcome {
            Outcome::Passed => false,
            Outcome::Skipped(_) => is_ci && self.name != ADVISORIES.name,
            Outcome::Failed => true,
        }
    }

    /// Returns the number of Rust tests that were ignored, because they lack a prerequisite.
    fn ignored_tests(&self) -> usize {
        let lines = self.log.lines();
        lines.filter(|line| line.contains("... ignored, ")).count()
    }
}

impl fmt::Display for Report {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        let time = human_time(self.time);
        write!(f, "{:<11} ", self.name)?;
        match &self.outcome {
            Outcome::Passed => match self.ignored_tests() {
                0 => write!(f, "passed in {time}"),
                count => write!(f, "passed in {time}, but {count} skipped; see its log"),
            },
            Outcome::Skipped(reason) if self.is_failure(is_ci()) => {
                write!(f, "FAILED, because no step may be skipped in CI: {reason}")
            }
            Outcome::Skipped(reason) => write!(f, "skipped: {reason}"),
            Outcome::Failed => write!(f, "FAILED after {time}"),
        }
    }
}

/// Runs the stages, and if they pass, all of `jobs`.
fn run_stages(jobs: Lane) -> Result<()> {
    let start = Instant::now();
    // The steps have no terminal on which they could prompt for the installation of a tool.
    setup::ensure_build_tools(RocksDb::Prebuilt)?;
    let runner = Runner::new()?;
    println!("ci: the logs are in {}", runner.log_dir.display());
    let mut reports = Vec::new();
    for stage in &STAGES {
        reports.extend(runner.run_stage(stage));
        if reports.iter().any(|report| report.is_failure(is_ci())) {
            return summarize(&reports, start.elapsed());
        }
    }
    reports.extend(runner.run_lane(jobs));
    summarize(&reports, start.elapsed())
}

/// Prints the logs of the failed steps and the result of every step. Fails if a step has failed.
fn summarize(reports: &[Report], time: Duration) -> Result<()> {
    let mut failed = Vec::new();
    for report in reports.iter().filter(|report| report.is_failure(is_ci())) {
        println!("\nci: the log of {}:", report.name);
        for line in report.log.lines().filter(|line| !line.ends_with("... ok")) {
            println!("{line}");
        }
        failed.push(report.name);
    }
    for report in reports {
        if let Some((_, list)) = report.log.split_once(&format!("{SLOWEST_HEADING}\n")) {
            println!("\nci: the slowest tests of {}:", report.name);
            let lines = list.lines().take_while(|line| line.starts_with(' '));
            lines.for_each(|line| println!("{line}"));
        }
    }
    println!();
    for report in reports {
        println!("{report}");
    }
    let time = human_time(time);
    ensure!(
        failed.is_empty(),
        "{} failed after {time}; run one step again with `cargo xtask ci STEP`",
        failed.join(", ")
    );
    let passed = reports.iter().filter(|it| it.outcome == Outcome::Passed);
    let passed = passed.count();
    let skipped = reports.len() - passed;
    println!("ci: {passed} steps passed and {skipped} skipped in {time}");
    Ok(())
}

/// Starts each step in its own process.
struct Runner {
    /// The command that takes the name of a step as its next argument.
    command: Cmd,
    log_dir: PathBuf,
}

impl Runner {
    fn new() -> Result<Self> {
        Ok(Self {
            command: Cmd::xtask("ci --built")?,
            log_dir: files::empty_dir(workspace::target_dir()?.join("ci/logs"))?,
        })
    }

    fn run_stage(&self, stage: &Stage) -> Vec<Report> {
        thread::scope(|scope| {
            let spawn = |lane| scope.spawn(move || self.run_lane(lane));
            let lanes: Vec<_> = stage.lanes.iter().copied().map(spawn).collect();
            let joined = lanes.into_iter().map(|lane| lane.join());
            joined
                .flat_map(|lane| lane.unwrap_or_else(|panic| std::panic::resume_unwind(panic)))
                .collect()
        })
    }

    fn run_lane(&self, lane: Lane) -> Vec<Report> {
        let mut reports = Vec::new();
        for step in lane {
            println!("ci: {:<11} started", step.name);
            let command = self.command.clone().arg(step.name);
            let log_file = self.log_dir.join(step.name).with_extension("log");
            let report = run_step(step.name, command, &log_file);
            println!("ci: {report}");
            reports.push(report);
        }
        reports
    }
}

fn run_step(name: &'static str, command: Cmd, log_file: &Path) -> Report {
    let start = Instant::now();
    let result = command.log_to(log_file).run();
    let mut log = String::from_utf8_lossy(&fs::read(log_file).unwrap_or_default()).into_owned();
    let outcome = match result {
        Ok(()) => Outcome::Passed,
        Err(error) if Exit::is_unsupported(&error) => {
            // A program that skips its checks prints the reason last.
            let reason = log.lines().last().unwrap_or_default();
            Outcome::Skipped(reason.trim_start_matches("xtask: ").to_owned())
        }
        Err(error) => {
            log += &format!("{error:#}");
            Outcome::Failed
        }
    };
    Report {
        name,
        outcome,
        time: start.elapsed(),
        log,
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn run_script(name: &'static str, script: &str) -> Report {
        let log_file = std::env::temp_dir().join(format!("arustio-{name}-{}", std::process::id()));
        let report = run_step(name, Cmd::new("sh").args(["-c", script]), &log_file);
        fs::remove_file(log_file).unwrap();
        report
    }

    #[test]
    fn a_skipped_step_has_its_reason_and_fails_only_in_ci() {
        let script = "echo probing; echo 'xtask: it needs root' >&2; exit 77";
        let report = run_script("skipped", script);
        assert_eq!(report.outcome, Outcome::Skipped("it needs root".into()));
        assert!(report.is_failure(true));
        assert!(!report.is_failure(false));
        assert!(!run_script(ADVISORIES.name, script).is_failure(true));
    }

    #[test]
    fn a_step_that_passes_reports_its_skipped_tests() {
        let report = run_script("ignored", "echo 'test a ... ignored, needs FUSE'");
        assert!(report.to_string().contains("but 1 skipped"), "{report}");
    }

    #[test]
    fn a_failed_step_fails_the_run_and_retains_its_log() {
        let report = run_script("failed", "echo the cause; exit 1");
        assert!(report.log.starts_with("the cause\n"), "{}", report.log);
        assert!(summarize(&[report], Duration::ZERO).is_err());
        assert!(summarize(&[run_script("passed", "true")], Duration::ZERO).is_ok());
    }

    #[test]
    fn every_step_has_a_unique_name_and_is_documented() {
        let page = include_str!("../../docs/contributing/testing.md");
        for name in all_names() {
            assert_eq!(all_names().filter(|it| *it == name).count(), 1, "{name}");
            // The page lists numbered jobs as a range.
            let stem = name.trim_end_matches(|c: char| c.is_ascii_digit());
            assert!(page.contains(&format!("`{stem}")), "{name}");
        }
    }
}

//! Runs simulation seeds on several threads and prints a summary table. With `--trace`, runs a
//! single seed and prints every event. `cargo xtask sim` builds and starts this program.

#![expect(
    clippy::print_stdout,
    clippy::print_stderr,
    clippy::disallowed_methods,
    reason = "this is a command-line program"
)]

use std::process::ExitCode;
use std::sync::atomic::{AtomicU64, Ordering};
use std::time::{Duration, Instant};

use arustio_meta::testing::Mutation;
use arustio_meta::testing::sim::{self, FailedSeed, Report, Setup, SimFaultCounts};
use parking_lot::Mutex;

const USAGE: &str = "usage: sim [--seeds N] [--seed FIRST] [--peers 3|5] [--steps N] \
                     [--threads N] [--workload default|caching] [--mutation NAME] [--trace]";
/// Number of failed seeds after which no new seed is started.
const MAX_FAILURES: usize = 10;
/// Interval between progress lines.
const PROGRESS_INTERVAL: Duration = Duration::from_secs(10);

#[derive(Debug, Clone, Copy)]
struct Options {
    seeds: u64,
    first_seed: u64,
    threads: u64,
    trace: bool,
    /// Whether each seed runs both workloads, instead of the one in `setup`.
    runs_both_workloads: bool,
    setup: Setup,
}

fn main() -> ExitCode {
    let options = match parse(std::env::args().skip(1)) {
        Ok(options) => options,
        Err(error) => {
            eprintln!("sim: {error}\n{USAGE}");
            return ExitCode::from(2);
        }
    };
    if options.trace {
        trace(options)
    } else {
        run_seeds(options)
    }
}

fn parse(mut args: impl Iterator<Item = String>) -> Result<Options, String> {
    let cores = std::thread::available_parallelism().map_or(1, |cores| cores.get() as u64);
    let mut options = Options {
        seeds: 100,
        first_seed: 1,
        threads: cores,
        trace: false,
        runs_both_workloads: true,
        setup: Setup::default(),
    };
    while let Some(flag) = args.next() {
        if flag == "--trace" {
            options.trace = true;
            continue;
        }
        let value = args.next().ok_or(format!("{flag} needs a value"))?;
        let number = || {
            let parsed = value.parse::<u64>();
            parsed.map_err(|_| format!("{flag} {value}: not a number"))
        };
        match flag.as_str() {
            "--seeds" => options.seeds = number()?,
            "--seed" => options.first_seed = number()?,
            "--threads" => options.threads = number()?.max(1),
            "--steps" => options.setup.steps = number()?,
            "--peers" => options.setup.peers = Some(parse_peers(number()?)?),
            "--workload" => {
                options.runs_both_workloads = false;
                options.setup.caching = parse_is_caching(&value)?;
            }
            "--mutation" => options.setup.mutation = Some(parse_mutation(&value)?),
            _ => return Err(format!("unknown flag {flag}")),
        }
    }
    Ok(options)
}

fn parse_peers(count: u64) -> Result<u8, String> {
    match count {
        3 => Ok(3),
        5 => Ok(5),
        _ => Err(format!("--peers {count}: must be 3 or 5")),
    }
}

fn parse_is_caching(workload: &str) -> Result<bool, String> {
    match workload {
        "default" => Ok(false),
        "caching" => Ok(true),
        _ => Err(format!("--workload {workload}: must be default or caching")),
    }
}

fn parse_mutation(name: &str) -> Result<Mutation, String> {
    let valid_names = || Mutation::ALL.map(Mutation::name).join(", ");
    Mutation::from_name(name)
        .ok_or_else(|| format!("--mutation {name}: must be one of {}", valid_names()))
}

/// Runs a single seed and prints every event.
fn trace(options: Options) -> ExitCode {
    match sim::run_traced(options.first_seed, options.setup, &mut |line| {
        println!("{line}")
    }) {
        Ok(report) => {
            println!("seed {} passed; trace {:016x}", report.seed, report.trace);
            ExitCode::SUCCESS
        }
        Err(failure) => {
            println!("{failure}");
            ExitCode::FAILURE
        }
    }
}

#[derive(Debug, Default)]
struct Results {
    reports: Vec<Report>,
    failures: Vec<FailedSeed>,
}

fn run_seeds(options: Options) -> ExitCode {
    let start = Instant::now();
    let next = AtomicU64::new(options.first_seed);
    let end = options.first_seed.saturating_add(options.seeds);
    let results = Mutex::new(Results::default());
    let last_progress = Mutex::new(start);
    std::thread::scope(|scope| {
        for _ in 0..options.threads {
            scope.spawn(|| {
                while results.lock().failures.len() < MAX_FAILURES {
                    let seed = next.fetch_add(1, Ordering::Relaxed);
                    if seed >= end {
                        break;
                    }
                    for setup in setups(options) {
                        run_seed(seed, setup, &results);
                    }
                    print_progress(options, &results, &last_progress);
                }
            });
        }
    });
    let results = results.into_inner();
    print_summary(&results, start.elapsed());
    for failure in &results.failures {
        println!("\n{failure}\nreplay: {}", replay_command(options, failure));
    }
    if results.failures.is_empty() {
        ExitCode::SUCCESS
    } else {
        ExitCode::FAILURE
    }
}

/// Returns the setups with which each seed runs.
fn setups(options: Options) -> Vec<Setup> {
    let with_caching = Setup {
        caching: true,
        ..options.setup
    };
    let mut setups = vec![options.setup];
    setups.extend(options.runs_both_workloads.then_some(with_caching));
    setups
}

fn run_seed(seed: u64, setup: Setup, results: &Mutex<Results>) {
    let result = sim::run(seed, setup);
    let mut results = results.lock();
    match result {
        Ok(report) => results.reports.push(report),
        Err(failure) => {
            eprintln!("sim: {failure}");
            results.failures.push(*failure);
        }
    }
}

fn print_progress(options: Options, results: &Mutex<Results>, last_progress: &Mutex<Instant>) {
    let mut last_progress = last_progress.lock();
    if last_progress.elapsed() >= PROGRESS_INTERVAL {
        *last_progress = Instant::now();
        let results = results.lock();
        let done = results.reports.len();
        let failed = results.failures.len();
        eprintln!(
            "sim: {done} of {} runs done, {failed} failed",
            options.seeds.saturating_mul(setups(options).len() as u64)
        );
    }
}

fn replay_command(options: Options, failure: &FailedSeed) -> String {
    let mut line = format!("cargo xtask sim --seed {} --trace", failure.seed);
    if failure.caching {
        line += " --workload caching";
    }
    if let Some(peers) = options.setup.peers {
        line += &format!(" --peers {peers}");
    }
    if options.setup.steps != Setup::default().steps {
        line += &format!(" --steps {}", options.setup.steps);
    }
    if let Some(mutation) = options.setup.mutation {
        line += &format!(" --mutation {}", mutation.name());
    }
    line
}

fn print_summary(results: &Results, time: Duration) {
    let sum = |metric: fn(&Report) -> u64| results.reports.iter().map(metric).sum::<u64>();
    let min = |metric: fn(&Report) -> u64| results.reports.iter().map(metric).min().unwrap_or(0);
    let mut faults = SimFaultCounts::default();
    for report in &results.reports {
        faults.add(&report.faults);
    }
    let row = |name: &str, value: u64| println!("{name:<38} {value:>12}");
    row(
        "runs",
        (results.reports.len() + results.failures.len()) as u64,
    );
    row("steps", sum(|report| report.steps));
    row("  minimum per run", min(|report| report.steps));
    row("client operations", sum(|report| report.operations));
    row("calls in histories", sum(|report| report.calls));
    row("  minimum per run", min(|report| report.calls));
    row("  served from a cache", sum(|report| report.cache_hits));
    row("committed entries", sum(|report| report.entries));
    row("scheduled faults", sum(|report| report.faults.scheduled()));
    row("  minimum per run", min(|report| report.faults.scheduled()));
    print!("{faults}");
    row("histories checked", sum(|report| report.histories));
    row(
        "  undecided (search limit reached)",
        sum(|report| report.undecided),
    );
    row("violations", results.failures.len() as u64);
    let virtual_time = sum(|report| report.virtual_time.as_secs());
    row("virtual time (s)", virtual_time);
    println!("{:<38} {:>12.1}", "wall-clock time (s)", time.as_secs_f64());
}

//! `cargo xtask bench publish`: runs each published benchmark three times on one release build, and
//! regenerates the result tables from the medians.
//!
//! The results are saved after each benchmark, so the command can be interrupted and started again.

mod median;

use std::collections::BTreeMap;
use std::path::{Path, PathBuf};
use std::time::Instant;

use anyhow::{Context as _, Result, ensure};
use clap::Parser;
use clap::builder::PossibleValuesParser;
use serde_json::Value;

use self::median::median_lines;
use crate::build::{self, BENCH, PROGRAMS, Profile, S3_SERVER};
use crate::results::{Results, Run, Subject};
use crate::shell::{Cmd, Exit, find_program, human_time, is_root};
use crate::{files, pages, workspace};

/// The number of runs whose medians are published.
const RUNS: usize = 3;
/// A run is stopped after twice its expected duration and this many seconds.
const TIMEOUT_MARGIN_SECONDS: u64 = 120;

/// A published benchmark.
#[derive(Debug)]
struct Benchmark {
    name: &'static str,
    /// The arguments of `cargo xtask bench`.
    options: &'static str,
    /// The arguments with `--smoke`.
    smoke_options: &'static str,
    /// The expected duration of one run on two idle cores.
    seconds: u64,
    /// The programs that it compares Arustio with.
    peers: &'static [Peer],
}

#[derive(Debug)]
struct Peer {
    program: &'static str,
    version_argument: &'static str,
}

const fn peer(program: &'static str, version_argument: &'static str) -> Peer {
    Peer {
        program,
        version_argument,
    }
}

const MOUNTS: &[Peer] = &[peer("rclone", "version"), peer("s3fs", "--version")];

/// The published benchmarks, with the most important ones first. The last two measure no times, so
/// they do not need an idle machine.
const PUBLISHED: [Benchmark; 15] = [
    Benchmark {
        name: "training",
        options: "training --only direct,cold,warm --layouts classes --interfaces fuse,s3 \
                  --duration 120 --working-set 100000",
        smoke_options: "training --only direct,cold,warm --layouts classes --interfaces fuse,s3 \
                        --duration 4 --working-set 200 --files 2000",
        seconds: 800,
        peers: &[],
    },
    Benchmark {
        name: "first-epoch",
        options: "training --only direct,epoch,load --layouts classes --interfaces fuse,s3 \
                  --duration 20 --working-set 100000",
        smoke_options: "training --only direct,epoch,load --layouts classes --interfaces fuse,s3 \
                        --duration 4 --working-set 200",
        seconds: 420,
        peers: &[],
    },
    Benchmark {
        name: "data-path",
        options: "data-path --interfaces fuse,s3 --rounds 1",
        smoke_options: "data-path --interfaces fuse,s3 --rounds 1 --only small --files 10",
        seconds: 120,
        peers: &[],
    },
    Benchmark {
        name: "direct",
        options: "cluster direct",
        smoke_options: "cluster direct",
        seconds: 55,
        peers: &[peer("curl", "--version")],
    },
    Benchmark {
        name: "accelerators",
        options: "accelerators --rounds 1",
        smoke_options: "accelerators --only cosmoflow --files 20 --rounds 1",
        seconds: 190,
        peers: &[],
    },
    Benchmark {
        name: "scaling",
        options: "cluster scaling --nodes 1,8",
        smoke_options: "cluster scaling --nodes 1",
        seconds: 120,
        peers: &[],
    },
    Benchmark {
        name: "workloads",
        options: "workloads --only model,query,records,checkpoint --size 256 --rounds 1 \
                  --no-idle-wait",
        smoke_options: "workloads --only model,query,records,checkpoint --size 8 --rounds 1 \
                        --no-idle-wait",
        seconds: 180,
        peers: MOUNTS,
    },
    Benchmark {
        name: "mount",
        options: "mount --s3 builtin --size 512 --files 1000 --rounds 1 --no-idle-wait",
        smoke_options: "mount --s3 builtin --size 8 --files 20 --rounds 1 --no-idle-wait",
        seconds: 70,
        peers: MOUNTS,
    },
    Benchmark {
        name: "commands",
        options: "commands --rounds 1 --no-idle-wait",
        smoke_options: "commands --store-delay 0 --files 10 --rounds 1 --no-idle-wait",
        seconds: 310,
        peers: MOUNTS,
    },
    Benchmark {
        name: "trees",
        options: "trees --store-delay 30 --size 512 --files 900 --rounds 1 --no-idle-wait",
        smoke_options: "trees --store-delay 30 --size 8 --files 30 --rounds 1 --no-idle-wait",
        seconds: 65,
        peers: &[peer("s5cmd", "version")],
    },
    Benchmark {
        name: "metadata",
        options: "stat create --rounds 1 --seconds 1",
        smoke_options: "stat create --rounds 1 --seconds 0.2",
        seconds: 45,
        peers: &[peer("etcd", "--version")],
    },
    Benchmark {
        name: "dead-node",
        options: "cluster dead-node",
        smoke_options: "cluster dead-node",
        seconds: 20,
        peers: &[],
    },
    Benchmark {
        name: "metadata-size",
        options: "metadata-size --layouts hashed --files 500000",
        smoke_options: "metadata-size --layouts hashed --files 20000",
        seconds: 20,
        peers: &[],
    },
    Benchmark {
        name: "epochs",
        options: "cluster epochs",
        smoke_options: "cluster epochs",
        seconds: 100,
        peers: &[],
    },
    Benchmark {
        name: "clients",
        options: "cluster clients --clients 500",
        smoke_options: "cluster clients --clients 20",
        seconds: 50,
        peers: &[],
    },
];

/// Run the published benchmarks on one release build, and update the tables (needs root).
#[derive(Debug, Parser)]
#[command(bin_name = "cargo xtask bench publish")]
pub(crate) struct Publish {
    /// The benchmarks to run, even if they have a result or the other results are from another build
    /// [default: those that have none]
    #[arg(value_name = "NAME", value_parser = PossibleValuesParser::new(PUBLISHED.map(|it| it.name)))]
    names: Vec<String>,
    /// Measure the release binaries in this directory instead of building them
    #[arg(long, value_name = "DIR")]
    bin_dir: Option<PathBuf>,
    /// The commit that the binaries in --bin-dir were built from
    #[arg(long, value_name = "REV", requires = "bin_dir")]
    commit: Option<String>,
    /// Use the `arustio-bench-rows` and `fake-s3` in this directory instead of building them
    #[arg(long, value_name = "DIR")]
    tools_dir: Option<PathBuf>,
    /// Discard the recorded results
    #[arg(long)]
    restart: bool,
    /// Write the results and the documents to this directory instead of the checkout
    #[arg(long, value_name = "DIR")]
    output_dir: Option<PathBuf>,
    /// Use tiny sizes and single runs, to test this command
    #[arg(long, requires = "output_dir")]
    smoke: bool,
}

impl Publish {
    pub(crate) fn run(&self) -> Result<()> {
        if !is_root() {
            return Err(Exit::unsupported("the published benchmarks need root").into());
        }
        let root = workspace::root()?;
        let output_dir = self.output_dir.as_ref().unwrap_or(&root);
        let work_dir = workspace::target_dir()?.join("publish");
        let _lock = files::lock_dir(&work_dir)?;
        self.collect_binaries(&work_dir)?;
        let recorded = if self.restart {
            None
        } else {
            Results::load(output_dir)?
        };
        let subject = self.describe(&root, &work_dir)?;
        let mut results = match recorded {
            Some(results) if !self.names.is_empty() => results,
            recorded => Results::resume(recorded, subject.clone())?,
        };
        let selected: Vec<_> = PUBLISHED
            .iter()
            .filter(|benchmark| self.selects(benchmark, &results))
            .collect();
        let seconds: u64 = selected.iter().map(|benchmark| benchmark.seconds).sum();
        let minutes = (seconds * self.runs() as u64).div_ceil(60);
        eprintln!("xtask: this takes about {minutes} min");
        let mut failed = Vec::new();
        for benchmark in selected {
            let name = benchmark.name;
            let published = self.measure(benchmark, &work_dir).and_then(|run| {
                results.insert(name, run, &subject);
                results.save(output_dir)?;
                pages::write(output_dir)
            });
            if let Err(error) = published {
                eprintln!("xtask: {name} FAILED: {error:#}");
                failed.push(name);
            }
        }
        pages::write(output_dir)?;
        ensure!(
            failed.is_empty(),
            "these benchmarks failed: {}; the other results are saved, so run the command again \
             without --restart",
            failed.join(", ")
        );
        eprintln!(
            "xtask: the tables and README.md are updated; edit the text around them to match"
        );
        Ok(())
    }

    /// Copies the binaries and the tools to `dir`, where no other build replaces them during the run.
    fn collect_binaries(&self, dir: &Path) -> Result<()> {
        let build_release = || build::portable_release(&[]);
        let bin_dir = self.bin_dir.clone().map_or_else(build_release, Ok)?;
        build::copy_binaries(&PROGRAMS, &bin_dir, dir)?;
        let tools = [BENCH, S3_SERVER];
        let build_tools = || Profile::Optimized.build(&tools);
        let tools_dir = self.tools_dir.clone().map_or_else(build_tools, Ok)?;
        build::copy_binaries(&tools, &tools_dir, dir)
    }

    fn describe(&self, root: &Path, bin_dir: &Path) -> Result<Subject> {
        let mut sha256 = BTreeMap::new();
        for name in PROGRAMS {
            let output = Cmd::new("sha256sum").arg(bin_dir.join(name)).read()?;
            let checksum = output.split(' ').next().unwrap_or_default();
            sha256.insert(name.to_owned(), checksum.to_owned());
        }
        let git = Cmd::new("git").current_dir(root);
        let commit = match (&self.commit, &self.bin_dir) {
            (Some(commit), _) => Some(git.words("rev-parse --verify").arg(commit).read()?),
            (None, None) => {
                let describe = git.words("describe --always --dirty --abbrev=40 --exclude *");
                Some(describe.read()?)
            }
            (None, Some(_)) => None,
        };
        let cli = Cmd::new(bin_dir.join(PROGRAMS[0]));
        Ok(Subject {
            version: cli.arg("--version").read()?.trim().to_owned(),
            commit: commit.map(|commit| commit.trim().to_owned()),
            sha256,
            machine: describe_machine()?,
        })
    }

    fn selects(&self, benchmark: &Benchmark, results: &Results) -> bool {
        if !self.names.is_empty() {
            return self.names.iter().any(|name| name == benchmark.name);
        }
        let run = results.runs.get(benchmark.name);
        run.is_none_or(|run| {
            run.options != self.options(benchmark) || run.median_of != Some(self.runs())
        })
    }

    fn runs(&self) -> usize {
        if self.smoke { 1 } else { RUNS }
    }

    fn options(&self, benchmark: &Benchmark) -> &'static str {
        if self.smoke {
            benchmark.smoke_options
        } else {
            benchmark.options
        }
    }

    fn measure(&self, benchmark: &Benchmark, dir: &Path) -> Result<Run> {
        let peers = benchmark.peers.iter().map(Peer::describe);
        let peers = peers.collect::<Result<_>>()?;
        let options = self.options(benchmark);
        let output = dir.join("output.json");
        let command = Cmd::new("timeout").words("--foreground --kill-after 30");
        // A smoke test may use unoptimized binaries, so it has no timeout.
        let timeout = 2 * benchmark.seconds + TIMEOUT_MARGIN_SECONDS;
        let command = command.arg(if self.smoke { 0 } else { timeout }.to_string());
        let command = command.arg(dir.join(BENCH)).arg("--bin-dir").arg(dir);
        let command = command.words(options).arg("--output").arg(&output);
        let start = Instant::now();
        let mut runs: Vec<Vec<Value>> = Vec::new();
        for _ in 0..self.runs() {
            files::write(&output, "")?;
            command.print_and_run()?;
            runs.push(serde_json::from_str(&files::read(&output)?)?);
        }
        let time = start.elapsed();
        eprintln!("xtask: {} took {}", benchmark.name, human_time(time));
        let date = Cmd::new("date").words("--utc +%F").read()?;
        Ok(Run {
            date: date.trim().to_owned(),
            options: options.to_owned(),
            median_of: Some(runs.len()),
            seconds: time.as_secs(),
            peers,
            subject: None,
            lines: median_lines(&runs)?,
        })
    }
}

impl Peer {
    /// Returns the program's name and version. Fails if it is not installed.
    fn describe(&self) -> Result<String> {
        let name = self.program;
        let program = find_program(name).with_context(|| {
            format!("{name} is not installed; see docs/reference/performance.md")
        })?;
        let output = Cmd::new(program).arg(self.version_argument).read()?;
        let mut words = output.split(|c: char| !c.is_ascii_digit() && c != '.');
        let version = words.find(|word| word.contains('.'));
        Ok(format!("{name} {}", version.unwrap_or("(unknown version)")))
    }
}

fn describe_machine() -> Result<String> {
    let field = |file: &str, name: &str| {
        let text = files::read(Path::new(file))?;
        let line = text.lines().find(|line| line.starts_with(name));
        let value = line.and_then(|line| line.split_once(':'));
        anyhow::Ok(value.map(|(_, value)| value.trim().to_owned()))
    };
    let model = field("/proc/cpuinfo", "model name")?;
    let model = model.as_deref().unwrap_or(std::env::consts::ARCH);
    let memory = field("/proc/meminfo", "MemTotal")?.context("/proc/meminfo has no MemTotal")?;
    let memory_kib: u64 = memory.trim_end_matches(" kB").parse()?;
    let kernel = Cmd::new("uname").arg("-r").read()?;
    let kernel: Vec<_> = kernel.split('.').take(2).collect();
    Ok(format!(
        "{} cores ({model}), {} GiB of memory and Linux {}",
        std::thread::available_parallelism()?,
        memory_kib.div_ceil(1 << 20),
        kernel.join(".")
    ))
}

#[cfg(test)]
mod tests {
    use super::*;

    fn parse(words: &str) -> Result<Publish, clap::Error> {
        Publish::try_parse_from(words.split(' '))
    }

    #[test]
    fn a_second_run_selects_only_missing_outdated_and_named_benchmarks() {
        let mut results = Results::resume(None, Subject::default()).unwrap();
        for benchmark in &PUBLISHED[1..] {
            let run = Run {
                options: benchmark.options.replace("1,8", "1,2"),
                median_of: (benchmark.name != "trees").then_some(RUNS),
                ..Run::default()
            };
            results.runs.insert(benchmark.name.to_owned(), run);
        }
        let selected = |words| {
            let publish = parse(words).unwrap();
            let selected = PUBLISHED.iter().filter(|it| publish.selects(it, &results));
            selected.map(|it| it.name).collect::<Vec<_>>()
        };
        assert_eq!(selected("publish"), ["training", "scaling", "trees"]);
        assert_eq!(selected("publish mount"), ["mount"]);
    }

    #[test]
    fn a_smoke_run_cannot_write_to_the_checkout_by_default() {
        assert!(parse("publish --smoke").is_err());
        assert!(parse("publish --smoke --output-dir out").is_ok());
    }

    #[test]
    fn the_recorded_results_have_the_published_options() {
        let results = Results::load(&workspace::root().unwrap()).unwrap();
        for (name, run) in results.iter().flat_map(|results| &results.runs) {
            let benchmark = PUBLISHED.iter().find(|it| it.name == name);
            assert_eq!(benchmark.map(|it| it.options), Some(run.options.as_str()));
        }
    }
}

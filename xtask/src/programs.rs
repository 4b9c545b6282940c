//! The programs that show and measure the whole system: built here, then started in our place.
//!
//! What they do is theirs: `arustio-demo`, `arustio-cluster` and `arustio-containers` belong to `arustio-testkit`, `arustio-bench-rows` to
//! `arustio-benches`. They learn where the binaries are by `--bin-dir` and get the flags unchanged.

use std::ffi::OsString;
use std::path::{Path, PathBuf};

use anyhow::{Context as _, Result, bail};
use cargo_metadata::TargetKind;
use clap::{Args, ValueEnum};

use crate::progress::{self, Targets};
use crate::rocksdb::RocksDb;
use crate::shell::Cmd;
use crate::{install, setup, suite, workspace};

/// What people run.
pub(crate) const PROGRAMS: [&str; 2] = ["arustio", "arustio-server"];
/// What the other programs start beside those.
const STORE: &str = "arustio-s3";

const DEMO: (&str, &str) = ("arustio-testkit", "arustio-demo");
const CLUSTER: (&str, &str) = ("arustio-testkit", "arustio-cluster");
const CONTAINERS: (&str, &str) = ("arustio-testkit", "arustio-containers");
const MOUNT_SUITE: (&str, &str) = ("arustio-testkit", "arustio-mount-suite");
const BENCH: (&str, &str) = ("arustio-benches", "arustio-bench-rows");

/// Build both servers and the command, and show the main job on real data.
#[derive(Debug, Args)]
pub(crate) struct Demo {
    /// Less data, for a quick look
    #[arg(long)]
    small: bool,
    /// The S3 server: the one of this repository, or MinIO
    #[arg(long, value_enum)]
    s3: Option<S3>,
    /// Leave everything running, and say how to talk to it
    #[arg(long)]
    keep: bool,
    /// How to compile: `dev` reuses what the tests have built
    #[arg(long, value_enum, default_value_t = Profile::Release)]
    profile: Profile,
}

#[derive(Debug, Clone, Copy, ValueEnum)]
pub(crate) enum S3 {
    #[value(alias = "testkit")]
    Builtin,
    Minio,
}

#[derive(Debug, Clone, Copy, PartialEq, Eq, ValueEnum)]
pub(crate) enum Profile {
    /// Optimised
    Release,
    /// As the tests have built them
    Dev,
}

impl S3 {
    /// As the programs know it.
    pub(crate) fn name(self) -> &'static str {
        match self {
            Self::Builtin => "builtin",
            Self::Minio => "minio",
        }
    }
}

impl Demo {
    pub(crate) fn run(&self) -> Result<()> {
        start(DEMO, self.profile, self.flags())
    }

    fn flags(&self) -> Vec<OsString> {
        let mut flags = Vec::new();
        if self.small {
            flags.push("--small".into());
        }
        if let Some(s3) = self.s3 {
            flags.extend(["--s3".into(), s3.name().into()]);
        }
        if self.keep {
            flags.push("--keep".into());
        }
        flags
    }
}

/// Start, stop and hurt a cluster of real daemons.
#[derive(Debug, Args)]
#[command(disable_help_flag = true)]
pub(crate) struct Cluster {
    /// How to compile: `dev` reuses what the tests have built
    #[arg(long, value_enum, default_value_t = Profile::Dev)]
    profile: Profile,
    /// The verb and its flags; see them with: cargo xtask cluster help
    #[arg(trailing_var_arg = true, allow_hyphen_values = true)]
    words: Vec<OsString>,
}

impl Cluster {
    pub(crate) fn run(&self) -> Result<()> {
        let words = match self.words.is_empty() {
            true => vec!["help".into()],
            false => self.words.clone(),
        };
        // Ending something must not wait for a compiler.
        let starts = words[0] == "up" || words[0] == "start";
        if !starts && let Some(folder) = built(CLUSTER, self.profile)? {
            return become_program(CLUSTER, &folder, words);
        }
        start(CLUSTER, self.profile, words)
    }
}

/// Run the compose files of deploy/ with a real Docker daemon; exit code 77 where it cannot run.
#[derive(Debug, Args)]
pub(crate) struct Containers {
    /// Only make the image arustio/arustio:local, with the daemon that runs
    #[arg(long)]
    image: bool,
    /// Compile the source in a container too, which takes long, and say how long it took
    #[arg(long)]
    source: bool,
    /// How to compile: `dev` reuses what the tests have built
    #[arg(long, value_enum, default_value_t = Profile::Release)]
    profile: Profile,
}

impl Containers {
    pub(crate) fn run(&self) -> Result<()> {
        let metadata = workspace::members()?;
        let deploy = metadata.workspace_root.join("deploy");
        let mut flags: Vec<OsString> = vec!["--deploy".into(), deploy.into()];
        let given = [("--image", self.image), ("--source", self.source)];
        let given = given.iter().filter(|(_, given)| *given);
        flags.extend(given.map(|(name, _)| OsString::from(name)));
        if self.profile == Profile::Dev {
            return start(CONTAINERS, self.profile, flags);
        }
        // An image keeps somebody's data, as an installed program does.
        let folder = released(&[STORE, CONTAINERS.1], RocksDb::Bundled)?;
        become_program(CONTAINERS, &folder, flags)
    }
}

/// Run other people's programs on a mounted directory.
#[derive(Debug, Args)]
pub(crate) struct MountSuite {
    /// Only these, such as `git` and `fsx`; all of them if none is named
    programs: Vec<OsString>,
    /// The S3 server: the one of this repository, or MinIO
    #[arg(long, value_enum, default_value_t = S3::Builtin)]
    s3: S3,
    /// How to compile: `dev` reuses what the tests have built
    #[arg(long, value_enum, default_value_t = Profile::Release)]
    profile: Profile,
}

impl MountSuite {
    pub(crate) fn run(&self) -> Result<()> {
        let mut flags: Vec<OsString> = vec!["--s3".into(), self.s3.name().into()];
        flags.extend(self.programs.iter().cloned());
        start(MOUNT_SUITE, self.profile, flags)
    }
}

/// Measure a row of docs/performance.md beside its limit.
#[derive(Debug, Args)]
pub(crate) struct Bench {
    /// The number of the row, or `stop`, `memory`, `trees`, `mount` or `workloads`; without it, all of them
    #[arg(long)]
    row: Option<String>,
    /// One JSON object a line on stdout, and nothing else
    #[arg(long)]
    json: bool,
    /// Rounds of ours and the limit in turn
    #[arg(long)]
    rounds: Option<usize>,
    /// Seconds of one measurement of rows 8 and 9
    #[arg(long)]
    seconds: Option<f64>,
    /// How many times as large rows 10 to 12 are
    #[arg(long)]
    scale: Option<u64>,
    /// MiB of the large file in mount, or of the model in workloads
    #[arg(long, value_name = "MIB")]
    size: Option<u64>,
    /// Files of rows 14, trees, mount and workloads
    #[arg(long)]
    files: Option<u64>,
    /// Store latency in rows 4, 5, 14, trees, mount and workloads
    #[arg(long, value_name = "MS")]
    store_delay: Option<u64>,
    /// The store of rows trees and mount [default: minio]; at a distance it is the built-in one
    #[arg(long, value_enum)]
    s3: Option<S3>,
    /// Measure the `arustio` and `arustio-server` in this directory instead of building them
    #[arg(long, value_name = "DIR")]
    bin_dir: Option<PathBuf>,
    /// Run only these parts. mount: large, small, list, write, create. workloads: model, query,
    /// epoch, records, checkpoint
    #[arg(long, value_name = "NAME,...", requires = "row")]
    only: Option<String>,
    /// Skip rclone and s3fs in mount and workloads
    #[arg(long)]
    no_peers: bool,
    /// Generate the input of mount and workloads in this directory, and reuse it in later runs
    #[arg(long, value_name = "DIR")]
    input_dir: Option<PathBuf>,
    /// In mount and workloads, pause briefly between runs instead of waiting for an idle machine
    #[arg(long)]
    no_idle_wait: bool,
}

impl Bench {
    pub(crate) fn run(&self) -> Result<()> {
        let tools = [STORE, BENCH.1];
        let Some(bin_dir) = &self.bin_dir else {
            return become_program(BENCH, &released(&tools, RocksDb::System)?, self.flags());
        };
        exec_with_binaries(&optimised(&tools)?.join(BENCH.1), bin_dir, self.flags())
    }

    fn flags(&self) -> Vec<OsString> {
        let mut flags = Vec::new();
        if let Some(row) = &self.row {
            flags.extend(["--row".into(), row.into()]);
        }
        if let Some(only) = &self.only {
            flags.extend(["--only".into(), only.into()]);
        }
        if let Some(directory) = &self.input_dir {
            flags.extend(["--input-dir".into(), directory.into()]);
        }
        let switches = [
            ("--json", self.json),
            ("--no-peers", self.no_peers),
            ("--no-idle-wait", self.no_idle_wait),
        ];
        let enabled = switches.iter().filter(|(_, enabled)| *enabled);
        flags.extend(enabled.map(|(name, _)| OsString::from(name)));
        if let Some(s3) = self.s3 {
            flags.extend(["--s3".into(), s3.name().into()]);
        }
        let numbers = [
            ("--rounds", self.rounds.map(|number| number.to_string())),
            ("--seconds", self.seconds.map(|number| number.to_string())),
            ("--scale", self.scale.map(|number| number.to_string())),
            ("--size", self.size.map(|number| number.to_string())),
            ("--files", self.files.map(|number| number.to_string())),
            (
                "--store-delay",
                self.store_delay.map(|number| number.to_string()),
            ),
        ];
        for (flag, value) in numbers {
            flags.extend(
                value
                    .into_iter()
                    .flat_map(|value| [flag.into(), value.into()]),
            );
        }
        flags
    }
}

/// Play groups of metadata servers from seeds, and judge every step.
#[derive(Debug, Args)]
pub(crate) struct Sim {
    /// How many seeds
    #[arg(long, default_value_t = 100)]
    seeds: u64,
    /// The first of them
    #[arg(long, default_value_t = 1)]
    seed: u64,
    /// Members that found the group, 3 or 5; otherwise the seed decides
    #[arg(long)]
    peers: Option<u8>,
    /// Steps of a seed, at least
    #[arg(long)]
    steps: Option<u64>,
    /// Threads; otherwise one for each core
    #[arg(long)]
    threads: Option<u64>,
    /// A rule to break, by name, to see who notices
    #[arg(long)]
    mutation: Option<String>,
    /// Tell the first seed line by line
    #[arg(long)]
    trace: bool,
}

impl Sim {
    pub(crate) fn run(&self) -> Result<()> {
        // Every optimised build has the simulation in it, and needs nothing that the tests have not compiled.
        let optimised = optimised(&[])?;
        let built = folder(&workspace::members()?, Profile::Dev);
        let program = optimised.join("sim");
        install::replace(&built.join("examples").join("sim"), &program)?;
        let run = Cmd::new(program).args(self.flags());
        eprintln!("$ {run}");
        run.exec()
    }

    fn flags(&self) -> Vec<OsString> {
        let mut flags: Vec<OsString> = Vec::new();
        let mut flag = |name: &str, value: Option<String>| {
            if let Some(value) = value {
                flags.extend([name.into(), value.into()]);
            }
        };
        flag("--seeds", Some(self.seeds.to_string()));
        flag("--seed", Some(self.seed.to_string()));
        flag("--peers", self.peers.map(|peers| peers.to_string()));
        flag("--steps", self.steps.map(|steps| steps.to_string()));
        flag("--threads", self.threads.map(|threads| threads.to_string()));
        flag("--mutation", self.mutation.clone());
        if self.trace {
            flags.push("--trace".into());
        }
        flags
    }
}

/// Whether the demo can be run at the present state of the tree.
pub(crate) fn demo_exists() -> Result<bool> {
    let metadata = workspace::members()?;
    Ok(has_program(&metadata, DEMO))
}

fn has_program(metadata: &cargo_metadata::Metadata, (package, program): (&str, &str)) -> bool {
    workspace::find(metadata, package).is_some_and(|package| {
        workspace::targets(package, TargetKind::Bin)
            .iter()
            .any(|bin| bin.name == program)
    })
}

/// Builds a program and those that it starts, and becomes it.
pub(crate) fn start(program: (&str, &str), profile: Profile, flags: Vec<OsString>) -> Result<()> {
    let metadata = workspace::members()?;
    if !has_program(&metadata, program) {
        bail!("the package {} has no program {} yet", program.0, program.1);
    }
    let folder = match profile {
        Profile::Dev => {
            let env = setup::ready()?;
            let build = suite::programs();
            eprintln!("$ {build}");
            progress::build(build, Targets::AllPrograms, RocksDb::System, &env)?;
            folder(&metadata, profile)
        }
        Profile::Release => optimised(&[PROGRAMS, [STORE, program.1]].concat())?,
    };
    become_program(program, &folder, flags)
}

/// Builds optimised programs quickly, and returns the folder in which they are.
///
/// They come out of the development profile, so that the tests find every dependency compiled. Cargo
/// puts them where it puts those of the tests, too; the next build would replace them while they run,
/// and so they get a second name in a folder of their own.
pub(crate) fn optimised(programs: &[&str]) -> Result<PathBuf> {
    let env = setup::ready()?;
    let metadata = workspace::members()?;
    // All packages are named, and an example, since features follow from who asks for them: the tests ask
    // for more than the programs do, and any difference would compile half of the dependencies again.
    let build = Cmd::cargo("build --workspace --example sim --config")
        .arg(workspace::root()?.join("xtask/optimised.toml"))
        .args(programs.iter().flat_map(|program| ["--bin", program]));
    eprintln!("$ {build}");
    progress::build(build, Targets::Programs(programs), RocksDb::System, &env)?;
    let to = folder(&metadata, Profile::Release);
    gather(programs, &folder(&metadata, Profile::Dev), &to)?;
    Ok(to)
}

/// Builds the two programs as people run them (ADR 0040), and returns a folder with them and `helpers`.
pub(crate) fn released(helpers: &[&str], rocksdb: RocksDb) -> Result<PathBuf> {
    let env = setup::ready()?;
    let target = workspace::members()?.target_directory.into_std_path_buf();
    let to = target.join("released");
    if !helpers.is_empty() {
        gather(helpers, &optimised(helpers)?, &to)?;
    }
    let build = Cmd::cargo("build --release --bins -p arustio-cli -p arustio-server");
    let build = match rocksdb {
        RocksDb::System => build,
        RocksDb::Bundled => build
            .arg("--config")
            .arg(workspace::root()?.join("xtask/installed.toml")),
    };
    eprintln!("$ {build}");
    progress::build(build, Targets::Released(&PROGRAMS), rocksdb, &env)?;
    gather(&PROGRAMS, &target.join("release"), &to)?;
    Ok(to)
}

fn gather(programs: &[&str], from: &Path, to: &Path) -> Result<()> {
    std::fs::create_dir_all(to).with_context(|| format!("cannot create {}", to.display()))?;
    for program in programs {
        install::replace(&from.join(program), &to.join(program))?;
    }
    Ok(())
}

/// Where the programs of a profile are once they are built.
pub(crate) fn folder(metadata: &cargo_metadata::Metadata, profile: Profile) -> PathBuf {
    let target = metadata.target_directory.as_std_path();
    target.join(match profile {
        Profile::Release => "optimised",
        Profile::Dev => "debug",
    })
}

/// The folder of a program that was built before.
fn built(program: (&str, &str), profile: Profile) -> Result<Option<PathBuf>> {
    let folder = folder(&workspace::members()?, profile);
    Ok(folder.join(program.1).is_file().then_some(folder))
}

fn become_program(program: (&str, &str), folder: &Path, flags: Vec<OsString>) -> Result<()> {
    exec_with_binaries(&folder.join(program.1), folder, flags)
}

/// Replaces this process with `program`, which runs the Arustio binaries in `bin_dir`.
fn exec_with_binaries(program: &Path, bin_dir: &Path, flags: Vec<OsString>) -> Result<()> {
    let run = Cmd::new(program).arg("--bin-dir").arg(bin_dir).args(flags);
    eprintln!("$ {run}");
    run.exec()
}

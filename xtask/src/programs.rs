//! Subcommands that build a demo, test or benchmark binary and then replace this process with it.
//!
//! A binary receives the location of `arustio` and `arustio-server` in `--bin-dir`. xtask forwards
//! all other arguments unchanged, except for `--profile` and `--release`.

use std::path::{Path, PathBuf};

use anyhow::{Context as _, Result, anyhow};
use clap::{Args, Parser as _, ValueEnum as _};

use crate::build::{self, BENCH, CHAOS, CLUSTER, PROGRAMS, Profile, S3_SERVER};
use crate::environment::{Dirs, Environment};
use crate::publish::Publish;
use crate::setup::{self, Need};
use crate::shell::{Cmd, Exit, is_root};
use crate::{files, outside, python};

pub(crate) const DEMO: &str = "arustio-demo";
pub(crate) const E2E: &str = "arustio-e2e";
const MOUNT_SUITE: &str = "arustio-mount-suite";
/// The benchmark that is a Python script instead of a part of [`BENCH`].
const S3_BENCHMARK: &str = "s3-endpoint";
/// The benchmark that runs in the sandbox of the chaos harness.
const CLUSTER_BENCHMARK: &str = "cluster";
/// The programs that the soak test runs, from conda-forge.
const SOAK_PACKAGES: &str = "python=3.14 pip duckdb-cli=1.5.1 duckdb-extension-httpfs=1.5.1";

/// The arguments of a program that xtask builds and starts.
#[derive(Debug, Default, Args)]
pub(crate) struct Forwarded {
    /// Arguments for the program, which `-- --help` builds and lists. `--profile dev` selects the
    /// unoptimized build, and `--release` or `--profile optimized` an optimized one
    #[arg(trailing_var_arg = true, allow_hyphen_values = true)]
    args: Vec<String>,
}

impl Forwarded {
    pub(crate) fn new(words: &str) -> Self {
        let args = words.split_whitespace().map(str::to_owned).collect();
        Self { args }
    }

    /// Removes the option `name` and returns its value.
    fn take(&mut self, name: &str) -> Result<Option<String>> {
        let is_named = |arg: &String| arg.split('=').next() == Some(name);
        let Some(index) = self.args.iter().position(is_named) else {
            return Ok(None);
        };
        if let Some((_, value)) = self.args.remove(index).split_once('=') {
            return Ok(Some(value.to_owned()));
        }
        let value = (index < self.args.len()).then(|| self.args.remove(index));
        Ok(Some(
            value.with_context(|| format!("{name} needs a value"))?,
        ))
    }

    fn take_profile(&mut self, default: Profile) -> Result<Profile> {
        if let Some(index) = self.args.iter().position(|arg| arg == "--release") {
            self.args[index] = "--profile=optimized".to_owned();
        }
        let Some(name) = self.take("--profile")? else {
            return Ok(default);
        };
        let profile = Profile::from_str(&name, false);
        profile.map_err(|_| anyhow!("there is no profile `{name}`; use `dev` or `optimized`"))
    }

    /// Returns the command that runs `program` on the binaries in `bin_dir`, unless the arguments
    /// name another directory.
    pub(crate) fn command(mut self, program: &Path, bin_dir: &Path) -> Result<Cmd> {
        let chosen = self.take("--bin-dir")?;
        let bin_dir = std::path::absolute(chosen.as_ref().map_or(bin_dir, Path::new))?;
        let command = Cmd::new(program).arg("--bin-dir").arg(bin_dir);
        Ok(command.args(self.args))
    }

    /// Builds `program` and the binaries that it starts, and returns the command that runs it.
    fn build(mut self, program: &str, default: Profile) -> Result<Cmd> {
        let names = [PROGRAMS, [S3_SERVER, program]].concat();
        let dir = self.take_profile(default)?.build(&names)?;
        self.command(&dir.join(program), &dir)
    }
}

pub(crate) fn demo(mut args: Forwarded) -> Result<()> {
    let profile = args.take_profile(Profile::Dev)?;
    let note = (profile == Profile::Dev).then_some("--unoptimized");
    args.build(DEMO, profile)?.args(note).exec()
}

pub(crate) fn e2e(args: Forwarded) -> Result<()> {
    let is_full = args.args.iter().any(|arg| arg == "--full");
    let mut e2e = args.build(E2E, Profile::Dev)?;
    // Its first build takes as long as the default run.
    if is_full {
        e2e = e2e.arg("--outside").arg(outside::build()?);
    }
    e2e.exec()
}

pub(crate) fn mount_suite(args: Forwarded) -> Result<()> {
    args.build(MOUNT_SUITE, Profile::Optimized)?.exec()
}

pub(crate) fn cluster(mut args: Forwarded) -> Result<()> {
    let profile = args.take_profile(Profile::Dev)?;
    let dir = profile.dir()?;
    // Only subcommands that start servers rebuild, so stopping a cluster never waits for the
    // compiler.
    let starts = matches!(args.args.first().map(String::as_str), Some("up" | "start"));
    if starts || !dir.join(CLUSTER).is_file() {
        return args.build(CLUSTER, profile)?.exec();
    }
    args.command(&dir.join(CLUSTER), &dir)?.exec()
}

pub(crate) fn bench(mut args: Forwarded) -> Result<()> {
    if args.args.first().is_some_and(|name| name == "publish") {
        return Publish::parse_from(args.args).run();
    }
    let chosen = args
        .take("--bin-dir")?
        .map(std::path::absolute)
        .transpose()?;
    if args.args.first().is_some_and(|name| name == S3_BENCHMARK) {
        let profile = args.take_profile(Profile::Optimized)?;
        let bin_dir = chosen.map_or_else(|| profile.build(&build::CLUSTER_PROGRAMS), Ok)?;
        return python::bench_s3(&bin_dir, &args.args[1..]);
    }
    if args
        .args
        .first()
        .is_some_and(|name| name == CLUSTER_BENCHMARK)
    {
        return bench_cluster(args, chosen);
    }
    let helpers = [S3_SERVER, BENCH];
    let only_prints = args
        .args
        .iter()
        .any(|arg| arg == "--list" || arg == "--help");
    let dir = if chosen.is_some() || only_prints {
        Profile::Optimized.build(&helpers)?
    } else {
        Profile::Optimized.build(&[PROGRAMS, helpers].concat())?
    };
    let bench = args.command(&dir.join(BENCH), chosen.as_ref().unwrap_or(&dir))?;
    bench.exec()
}

/// Runs the `cluster` benchmark on the binaries in `bin_dir`, or else on a new build.
fn bench_cluster(mut args: Forwarded, bin_dir: Option<PathBuf>) -> Result<()> {
    require_namespaces()?;
    setup::install_missing(Need::Tests)?;
    let profile = args.take_profile(Profile::Optimized)?;
    let names = [&PROGRAMS[..], &[S3_SERVER]].concat();
    let bin_dir = bin_dir.map_or_else(|| profile.build(&names), Ok)?;
    // The harness only starts processes and compares their output, so it needs no optimization.
    let harness = Profile::Dev.build(&[BENCH])?.join(BENCH);
    args.command(&harness, &bin_dir)?.exec()
}

pub(crate) fn sim(mut args: Forwarded) -> Result<()> {
    let program = args
        .take_profile(Profile::Optimized)?
        .build_example("sim")?;
    Cmd::new(program).args(args.args).exec()
}

/// Runs the fault injection test. It tests the development build by default, which checks overflows.
pub(crate) fn chaos(mut args: Forwarded) -> Result<()> {
    require_namespaces()?;
    if !Path::new("/dev/fuse").exists() {
        return Err(Exit::unsupported("chaos needs /dev/fuse").into());
    }
    setup::install_missing(Need::Tests)?;
    setup::install_missing(Need::Chaos)?;
    if args.args.iter().any(|arg| arg == "soak") {
        return soak(args);
    }
    let names = [&PROGRAMS[..], &[S3_SERVER]].concat();
    let dir = args.take_profile(Profile::Dev)?.build(&names)?;
    let program = Profile::Dev.build(&[CHAOS])?.join(CHAOS);
    args.command(&program, &dir)?.exec()
}

/// Runs the soak test on the binaries that `cargo xtask dist` packages, or on those in `--bin-dir`.
fn soak(mut args: Forwarded) -> Result<()> {
    let harness = Cmd::new(Profile::Dev.build(&[CHAOS])?.join(CHAOS));
    let dirs = Dirs::of("crates/dev/chaos", "soak")?;
    let tools = Environment::with_programs_and_requirements(&dirs, "tools", SOAK_PACKAGES)?;
    let profile = args.take_profile(Profile::Optimized)?;
    let bin_dir = match (args.take("--bin-dir")?, profile) {
        (Some(chosen), _) => chosen.into(),
        (None, Profile::Dev) => Profile::Dev.build(&PROGRAMS)?,
        (None, Profile::Optimized) => build::portable_release(&[])?,
    };
    let out = match args.take("--out")? {
        Some(chosen) => chosen.into(),
        None => files::empty_dir(dirs.target.join("run"))?,
    };
    let soak = harness.arg("--bin-dir").arg(bin_dir).args(args.args);
    let soak = soak.arg("--tools").arg(tools.bin_dir());
    soak.arg("--out").arg(out).exec()
}

/// Fails if this process cannot create the sandbox of the chaos harness.
fn require_namespaces() -> Result<()> {
    let probe = Cmd::new("unshare").words("--pid --mount-proc --net --fork true");
    if is_root() && probe.run().is_ok() {
        return Ok(());
    }
    let reason = "this command needs root, `unshare`, and permission to create PID, mount and \
                  network namespaces";
    Err(Exit::unsupported(reason).into())
}

#[cfg(test)]
mod tests {
    use super::*;

    fn command_line(words: &str) -> Result<(Profile, String)> {
        let mut args = Forwarded::new(words);
        let profile = args.take_profile(Profile::Optimized)?;
        let command = args.command(Path::new("demo"), Path::new("/built"))?;
        Ok((profile, command.to_string()))
    }

    #[test]
    fn all_arguments_but_the_profile_are_forwarded() {
        for words in ["--small --profile dev a", "--profile=dev --small a"] {
            let expected = (Profile::Dev, "demo --bin-dir /built --small a".to_owned());
            assert_eq!(command_line(words).unwrap(), expected);
        }
        let expected = (Profile::Optimized, "demo --bin-dir /other a".to_owned());
        assert_eq!(command_line("a --bin-dir /other").unwrap(), expected);
        let release = Forwarded::new("--release").take_profile(Profile::Dev);
        assert_eq!(release.unwrap(), Profile::Optimized);
        assert!(command_line("--small --profile").is_err());
        assert!(command_line("--profile fast").is_err());
    }
}

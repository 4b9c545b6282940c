//! `cargo xtask chaos`: builds and starts the example `chaos` of `arustio-devtools`.
//!
//! It tests the development binaries, which the tests have already built and which have assertions on.

use std::path::{Path, PathBuf};

use anyhow::Result;
use clap::Args;

use crate::programs::{self, Profile};
use crate::progress;
use crate::shell::{Cmd, Exit};
use crate::{setup, suite, workspace};

/// Inject faults into a cluster of real processes, and check safety and liveness.
#[derive(Debug, Default, Args)]
pub(crate) struct Chaos {
    /// How long to inject faults [default: 2]
    #[arg(long)]
    minutes: Option<u64>,
    /// The seed of the fault schedule and the workload [default: random]
    #[arg(long)]
    seed: Option<u64>,
    /// Inject only these faults, which docs/reliability.md lists
    #[arg(long, value_name = "NAME,...")]
    faults: Option<String>,
    /// Keep the logs and histories even if the run passes
    #[arg(long)]
    keep: bool,
    /// Test the `arustio` and `arustio-server` in this directory instead of the development build
    #[arg(long, value_name = "DIR")]
    bin_dir: Option<PathBuf>,
}

impl Chaos {
    pub(crate) fn run(&self) -> Result<()> {
        if let Some(reason) = unsupported() {
            return Err(Exit::unsupported(reason).into());
        }
        let command = self.prepare()?;
        eprintln!("$ {command}");
        command.exec()
    }

    /// Installs and builds what a run needs, and returns the command that starts it.
    pub(crate) fn prepare(&self) -> Result<Cmd> {
        let env = setup::ensure_build_tools()?;
        setup::install_chaos_tools()?;
        let build = suite::programs();
        eprintln!("$ {build}");
        progress::build(build, &env)?;
        let built = programs::output_dir(&workspace::members()?, Profile::Dev);
        let mut command = Cmd::new(built.join("examples").join("chaos"))
            .arg("--bin-dir")
            .arg(self.bin_dir.as_ref().unwrap_or(&built))
            .args(self.keep.then_some("--keep"));
        let options = [
            ("--minutes", self.minutes.map(|minutes| minutes.to_string())),
            ("--seed", self.seed.map(|seed| seed.to_string())),
            ("--faults", self.faults.clone()),
        ];
        for (name, value) in options {
            if let Some(value) = value {
                command = command.arg(name).arg(value);
            }
        }
        Ok(command)
    }
}

/// Returns why this machine cannot run the test, if it cannot.
pub(crate) fn unsupported() -> Option<&'static str> {
    if !setup::is_root() {
        return Some("chaos needs root to create network namespaces");
    }
    if !Path::new("/dev/fuse").exists() {
        return Some("chaos needs /dev/fuse");
    }
    let probe = Cmd::new("unshare").words("--pid --mount-proc --net --fork true");
    let reason = "chaos needs `unshare` and permission to create PID, mount and network namespaces";
    probe.run().is_err().then_some(reason)
}

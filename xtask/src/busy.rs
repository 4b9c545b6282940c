//! The tests that live in real time, once on a machine that has much else to do.
//!
//! No test may depend on the speed of the machine. What can break that is a test that starts servers or
//! processes and waits for them, and those are the integration tests: every target in a folder `tests/`
//! is run here, so that a new one need not be named. Unit tests have their clocks in their hands, and so
//! have those of the namespace's rules, which only compute.
//!
//! Beside them runs `stress-ng`: more work than there are cores, and disks that are told to write
//! everything down all the time. It ends by itself after [`LONGEST`], whatever becomes of us; tests that
//! have not run by then run without it, so that a slow machine is not kept for ever.

use std::collections::BTreeSet;
use std::num::NonZero;
use std::process::{Child, Command, Stdio};
use std::thread;
use std::time::{Duration, Instant};

use anyhow::{Context as _, Result};
use cargo_metadata::{Metadata, TargetKind};

use crate::shell::{Cmd, find_program, human_time};
use crate::{setup, suite, workspace};

const TOOL: &str = "stress-ng";
/// The tests that only compute.
const RULES: &str = "namespace";
const LONGEST: Duration = Duration::from_secs(4 * 60);
/// Workers that compute, and workers that write, for each core.
const COMPUTE: usize = 2;
const WRITE: usize = 1;

pub(crate) fn run() -> Result<()> {
    if find_program(TOOL).is_none() {
        println!("busy: skipped, since {TOOL} is not installed; `cargo xtask setup` names it");
        return Ok(());
    }
    let env = setup::ready()?;
    // What the model finds does not depend on time; a few of its steps are enough here.
    let tests = targets(&workspace::members()?)
        .into_iter()
        .fold(Cmd::cargo("test --workspace"), |tests, target| {
            tests.arg("--test").arg(target)
        })
        .quiet_env(&suite::threads())
        .env("ARUSTIO_MODEL_STEPS", "500")
        .env("ARUSTIO_MOUNT_OPS", "50");
    // Compilers would only wait.
    for build in [suite::programs(), tests.clone().arg("--no-run")] {
        eprintln!("$ {build}");
        build.quiet_env(&env).run()?;
    }
    let start = Instant::now();
    let noise = Noise::start()?;
    eprintln!("$ {tests}");
    tests.quiet_env(&env).run()?;
    drop(noise);
    let time = human_time(start.elapsed());
    println!("busy: the tests that live in real time passed beside {TOOL} in {time}");
    Ok(())
}

fn targets(metadata: &Metadata) -> BTreeSet<String> {
    let targets = metadata
        .packages
        .iter()
        .flat_map(|package| workspace::targets(package, TargetKind::Test));
    let names = targets.map(|target| target.name.clone());
    names.filter(|name| name != RULES).collect()
}

/// The other work; it ends with this.
struct Noise(Child);

impl Noise {
    fn start() -> Result<Self> {
        let cores = thread::available_parallelism().map_or(1, NonZero::get);
        let workers = |each: usize| cores.saturating_mul(each).to_string();
        let child = Command::new(TOOL)
            .args(["--cpu", &workers(COMPUTE), "--io", &workers(WRITE)])
            .args(["--timeout", &LONGEST.as_secs().to_string(), "--quiet"])
            .stdin(Stdio::null())
            .spawn();
        child
            .map(Self)
            .with_context(|| format!("cannot start {TOOL}"))
    }
}

impl Drop for Noise {
    fn drop(&mut self) {
        // Asked to end, it takes its workers along; it may have ended by itself, and is not waited for by
        // anybody else, so that the number is still its own.
        let asked = Cmd::new("kill").arg(self.0.id().to_string()).run();
        if asked.is_err() {
            let _ = self.0.kill();
        }
        let _ = self.0.wait();
    }
}

//! `cargo xtask busy`: runs the integration tests once under heavy CPU and disk load.
//!
//! No test may depend on the speed of the machine. The tests at risk are those that start servers
//! or processes and wait for them, which are the integration tests. Every target in a `tests/`
//! directory is run, so new ones are included automatically. Unit tests control their clocks and
//! are skipped, as are the namespace rule tests, which only compute.
//!
//! `stress-ng` generates the load, with more CPU workers than cores and constant disk syncs. It
//! exits after [`MAX_STRESS_DURATION`] even if this process dies. Any remaining tests then run
//! without load, which bounds the time on a slow machine.

use std::collections::BTreeSet;
use std::num::NonZero;
use std::process::{Child, Command, Stdio};
use std::thread;
use std::time::{Duration, Instant};

use anyhow::{Context as _, Result};
use cargo_metadata::{Metadata, TargetKind};

use crate::shell::{Cmd, find_program, human_time};
use crate::{setup, suite, workspace};

const STRESS_TOOL: &str = "stress-ng";
/// The integration test target that is not run under CPU and disk load, because it does not depend
/// on real time.
const SKIPPED_TARGET: &str = "namespace";
const MAX_STRESS_DURATION: Duration = Duration::from_secs(4 * 60);
/// The number of `stress-ng` CPU workers per core.
const CPU_WORKERS_PER_CORE: usize = 2;
const IO_WORKERS_PER_CORE: usize = 1;

pub(crate) fn run() -> Result<()> {
    if find_program(STRESS_TOOL).is_none() {
        println!("busy: skipped, because {STRESS_TOOL} is not installed; see `cargo xtask setup`");
        return Ok(());
    }
    let env = setup::ensure_build_tools()?;
    // The model tests do not depend on timing, so a few steps are enough here.
    let tests = targets(&workspace::members()?)
        .into_iter()
        .fold(Cmd::cargo("test --workspace"), |tests, target| {
            tests.arg("--test").arg(target)
        })
        .quiet_env(&suite::threads())
        .env("ARUSTIO_MODEL_STEPS", "500")
        .env("ARUSTIO_MOUNT_OPS", "50");
    // Build before starting the load, which would only slow down the compiler.
    for build in [suite::programs(), tests.clone().arg("--no-run")] {
        eprintln!("$ {build}");
        build.quiet_env(&env).run()?;
    }
    let start = Instant::now();
    let stress = StressProcess::start()?;
    eprintln!("$ {tests}");
    tests.quiet_env(&env).run()?;
    drop(stress);
    let time = human_time(start.elapsed());
    println!("busy: the integration tests passed under {STRESS_TOOL} load in {time}");
    Ok(())
}

fn targets(metadata: &Metadata) -> BTreeSet<String> {
    let targets = metadata
        .packages
        .iter()
        .flat_map(|package| workspace::targets(package, TargetKind::Test));
    let names = targets.map(|target| target.name.clone());
    names.filter(|name| name != SKIPPED_TARGET).collect()
}

/// A running `stress-ng` process, which is terminated on drop.
struct StressProcess(Child);

impl StressProcess {
    fn start() -> Result<Self> {
        let cores = thread::available_parallelism().map_or(1, NonZero::get);
        let workers = |per_core: usize| cores.saturating_mul(per_core).to_string();
        let child = Command::new(STRESS_TOOL)
            .args([
                "--cpu",
                &workers(CPU_WORKERS_PER_CORE),
                "--io",
                &workers(IO_WORKERS_PER_CORE),
            ])
            .args([
                "--timeout",
                &MAX_STRESS_DURATION.as_secs().to_string(),
                "--quiet",
            ])
            .stdin(Stdio::null())
            .spawn();
        child
            .map(Self)
            .with_context(|| format!("cannot start {STRESS_TOOL}"))
    }
}

impl Drop for StressProcess {
    fn drop(&mut self) {
        // Send SIGTERM, so that `stress-ng` also stops its workers. It may have exited already, but
        // it has not been reaped, so its process ID cannot have been reused.
        let terminated = Cmd::new("kill").arg(self.0.id().to_string()).run();
        if terminated.is_err() {
            let _ = self.0.kill();
        }
        let _ = self.0.wait();
    }
}

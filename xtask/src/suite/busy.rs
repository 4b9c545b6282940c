//! `cargo xtask test busy`: runs the integration tests once under heavy CPU and disk load.
//!
//! No test may depend on the speed of the machine. The tests at risk are those that start servers
//! or processes and wait for them, which are the integration tests. It selects every target in a
//! `tests/` directory that `cargo test` runs by default, so new ones are included automatically.
//! Unit tests control their clocks and are skipped, as are the namespace rule tests, which only
//! compute.
//!
//! `stress-ng` generates the load, with more CPU workers than cores and constant disk syncs. It
//! exits after [`MAX_STRESS_DURATION`] even if this process dies. Any remaining tests then run
//! without load, which bounds the time on a slow machine.

use std::collections::BTreeSet;
use std::num::NonZero;
use std::process::{Child, Command, Stdio};
use std::thread;
use std::time::Duration;

use anyhow::{Context as _, Result};
use cargo_metadata::{Metadata, TargetKind};

use crate::setup::{self, Need};
use crate::shell::Cmd;
use crate::workspace;

const STRESS_TOOL: &str = "stress-ng";
/// The integration test target that is not run under CPU and disk load, because it does not depend
/// on real time.
const SKIPPED_TARGET: &str = "namespace";
const MAX_STRESS_DURATION: Duration = Duration::from_secs(4 * 60);
/// The number of `stress-ng` CPU workers per core.
const CPU_WORKERS_PER_CORE: usize = 2;
const IO_WORKERS_PER_CORE: usize = 1;

/// Runs the integration tests with the `cargo test` command `tests`.
pub(super) fn run(tests: Cmd) -> Result<()> {
    setup::install_missing(Need::Busy)?;
    let targets = targets(&workspace::members()?);
    // The model tests do not depend on timing, so a few steps are enough here.
    let tests = tests
        .args(targets.iter().flat_map(|target| ["--test", target]))
        .env("ARUSTIO_MODEL_STEPS", "500")
        .env("ARUSTIO_MOUNT_OPS", "50");
    // Build before starting the load, which would only slow down the compiler.
    tests.clone().arg("--no-run").print_and_run()?;
    let _stress = StressProcess::start()?;
    super::run_and_summarize(tests)
}

fn targets(metadata: &Metadata) -> BTreeSet<String> {
    let targets = metadata
        .packages
        .iter()
        .flat_map(|package| workspace::targets(package, TargetKind::Test))
        .filter(|target| target.test);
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

#[cfg(test)]
mod tests {
    use super::*;
    use crate::suite::stores;

    #[test]
    fn the_tests_that_need_emulators_are_not_selected() {
        let targets = targets(&workspace::members().unwrap());
        assert!(targets.contains("library"), "{targets:?}");
        assert!(!targets.contains(stores::TEST_TARGET), "{targets:?}");
    }
}

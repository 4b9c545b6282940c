//! Reports that a long build is still running.
//!
//! Cargo prints each package when it starts compiling it. RocksDB and link-time optimization then
//! print nothing for many minutes, which looks like a hang.

use std::sync::mpsc::{RecvTimeoutError, channel};
use std::thread;
use std::time::{Duration, Instant};

use anyhow::Result;

use crate::setup::BuildEnv;
use crate::shell::{Cmd, human_time};

const REPORT_INTERVAL: Duration = Duration::from_secs(30);

/// Runs a cargo build command, and periodically prints the elapsed time on stderr.
pub(crate) fn build(cmd: Cmd, env: &BuildEnv) -> Result<()> {
    let start = Instant::now();
    thread::scope(|scope| {
        // Dropping the sender stops the reporting thread.
        let (_running, finished) = channel::<()>();
        scope.spawn(move || {
            while finished.recv_timeout(REPORT_INTERVAL) == Err(RecvTimeoutError::Timeout) {
                eprintln!(
                    "xtask: still building after {}",
                    human_time(start.elapsed())
                );
            }
        });
        cmd.quiet_env(env).run()
    })
}

//! Checks the logs of the servers and the CLI after each step.
//!
//! A clean run logs no WARN or ERROR lines except those that its steps cause on purpose.
//! [`EXPECTED_WARNINGS`] lists these, each with its reason.

use std::collections::BTreeMap;
use std::fs::File;
use std::io::{self, Read as _, Seek as _, SeekFrom};
use std::path::{Path, PathBuf};

use anyhow::{Context as _, Result, ensure};
use arustio_testkit::cluster::LocalCluster;

// The steps that cause warnings on purpose.

/// The name of the first step of the end-to-end test. The log check after that step also covers the
/// cluster's startup.
pub(crate) const MOUNT_STEP: &str = "mount a bucket and a directory";
pub(crate) const KILL_STEP: &str = "kill the leader under load";
pub(crate) const RESTART_STEP: &str = "rolling restart of all nodes under load";
pub(crate) const RESTORE_STEP: &str = "restore the backup into an empty cluster";
/// The name of the last step of the end-to-end test, which stops all servers.
pub(crate) const STOP_STEP: &str = "stop all servers";

/// Maximum number of unexpected log lines included in the error.
const MAX_REPORTED_LINES: usize = 10;

/// A warning or error that is allowed in the logs.
struct ExpectedWarning {
    /// The steps in which the line is allowed. Empty means all steps.
    steps: &'static [&'static str],
    /// Text that the log line contains.
    substring: &'static str,
}

/// Steps in which servers start or stop while others are running.
const RESTART_STEPS: &[&str] = &[MOUNT_STEP, KILL_STEP, RESTART_STEP, RESTORE_STEP, STOP_STEP];

const EXPECTED_WARNINGS: &[ExpectedWarning] = &[
    // Each member of the group warns once about a peer that has not started yet or has stopped.
    ExpectedWarning {
        steps: RESTART_STEPS,
        substring: "cannot reach another metadata server",
    },
    // Block nodes send heartbeats to all metadata servers, and warn about those that are down.
    ExpectedWarning {
        steps: RESTART_STEPS,
        substring: "failed to register this block node or send its heartbeat",
    },
    // A leader that stops under load never learns the outcome of its last proposals. The clients
    // retry them on the next leader.
    ExpectedWarning {
        steps: &[RESTART_STEP],
        substring: "requests did not finish within",
    },
    // When all servers stop together, the leader may outlive the others by an election timeout.
    ExpectedWarning {
        steps: &[STOP_STEP],
        substring: "stepped down to follower since quorum is not active",
    },
    // Block nodes start together with the metadata servers, and can join only once there is a leader.
    ExpectedWarning {
        steps: &[MOUNT_STEP, RESTORE_STEP],
        substring: "waiting to join the cluster",
    },
    // Clients warn about a block node that is down.
    ExpectedWarning {
        steps: RESTART_STEPS,
        substring: "reading from other nodes or the store instead",
    },
    // Any operation can be slow on a busy machine.
    ExpectedWarning {
        steps: &[],
        substring: "arustio_slow",
    },
    // Initial members wait for each other during bootstrap, and a restarted member waits for a
    // leader.
    ExpectedWarning {
        steps: RESTART_STEPS,
        substring: "waiting for",
    },
];

/// Checks log files incrementally, remembering how far each has been read.
#[derive(Debug)]
pub(crate) struct LogChecker {
    cli_log: PathBuf,
    offsets: BTreeMap<PathBuf, u64>,
}

impl LogChecker {
    /// Creates a checker that starts at the beginning of each log. `cli_log` holds the stderr of
    /// CLI commands.
    pub(crate) fn new(cli_log: PathBuf) -> Self {
        Self {
            cli_log,
            offsets: BTreeMap::new(),
        }
    }

    /// Reads the new lines of all logs, and fails if one is a warning, error or panic that is not
    /// expected in `step`.
    pub(crate) fn check(&mut self, step: &str, cluster: &LocalCluster) -> Result<()> {
        let logs = cluster.plan().nodes.iter().map(|node| node.log.clone());
        let logs: Vec<PathBuf> = logs.chain([self.cli_log.clone()]).collect();
        let mut unexpected = Vec::new();
        for log in logs {
            let name = log
                .file_stem()
                .unwrap_or_default()
                .to_string_lossy()
                .into_owned();
            let text = self.read_new_lines(&log)?;
            let lines = text.lines().filter(|line| is_unexpected(line, step));
            unexpected.extend(lines.map(|line| format!("{name}: {line}")));
        }
        let first = unexpected
            .iter()
            .take(MAX_REPORTED_LINES)
            .cloned()
            .collect::<Vec<_>>();
        ensure!(
            unexpected.is_empty(),
            "{} unexpected log lines in step {step:?}:\n{}",
            unexpected.len(),
            first.join("\n")
        );
        Ok(())
    }

    /// Returns the complete lines that were appended to `log` since the previous call.
    fn read_new_lines(&mut self, log: &Path) -> Result<String> {
        let offset = self.offsets.entry(log.to_owned()).or_default();
        let added = read_from(log, *offset).with_context(|| log.display().to_string())?;
        let complete = added.iter().rposition(|byte| *byte == b'\n');
        let complete = &added[..complete.map_or(0, |end| end + 1)];
        *offset += complete.len() as u64;
        Ok(String::from_utf8_lossy(complete).into_owned())
    }
}

fn read_from(log: &Path, start: u64) -> io::Result<Vec<u8>> {
    let mut file = File::open(log)?;
    file.seek(SeekFrom::Start(start))?;
    let mut bytes = Vec::new();
    file.read_to_end(&mut bytes)?;
    Ok(bytes)
}

fn is_unexpected(line: &str, step: &str) -> bool {
    let level = line.split_whitespace().nth(1);
    let is_warning = matches!(level, Some("WARN" | "ERROR")) || line.contains("panicked");
    is_warning
        && !EXPECTED_WARNINGS
            .iter()
            .any(|expected| expected.matches(line, step))
}

impl ExpectedWarning {
    fn matches(&self, line: &str, step: &str) -> bool {
        let in_step = self.steps.is_empty() || self.steps.contains(&step);
        in_step && line.contains(self.substring)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn warning_is_unexpected_unless_listed_for_its_step() {
        let line = "2026-01-01T00:00:00Z  WARN link: cannot reach another metadata server: x";
        assert!(!is_unexpected(line, KILL_STEP));
        assert!(is_unexpected(line, "upload the tree"));
        assert!(is_unexpected(
            "2026-01-01T00:00:00Z ERROR x: broken",
            KILL_STEP
        ));
        assert!(!is_unexpected(
            "2026-01-01T00:00:00Z  INFO x: WARN me",
            "any"
        ));
        assert!(is_unexpected(
            "thread 'main' panicked at src/x.rs",
            KILL_STEP
        ));
    }

    #[test]
    fn partial_line_is_read_only_once_complete() {
        let dir = tempfile::tempdir().unwrap();
        let log = dir.path().join("x.log");
        let mut logs = LogChecker::new(log.clone());
        std::fs::write(&log, "one\ntw").unwrap();
        assert_eq!(logs.read_new_lines(&log).unwrap(), "one\n");
        std::fs::write(&log, "one\ntwo\n").unwrap();
        assert_eq!(logs.read_new_lines(&log).unwrap(), "two\n");
    }
}

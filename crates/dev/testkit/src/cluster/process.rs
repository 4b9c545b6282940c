//! Identifies a process by its PID and start time, so that a later process that reuses the PID is
//! never mistaken for it.

use anyhow::{Context as _, Result};
use rustix::process::{Pid, PidfdFlags, Signal, pidfd_open, pidfd_send_signal};
use serde::{Deserialize, Serialize};

/// The identity of a process on this machine, safe against PID reuse.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize, Deserialize)]
pub struct ProcessId {
    /// The process ID.
    pub pid: i32,
    /// The process's start time, in clock ticks since boot.
    pub started: u64,
}

/// Selected fields of `/proc/<pid>/stat`.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
struct ProcStat {
    state: char,
    threads: u64,
    started: u64,
}

impl ProcessId {
    /// Returns the identity of the process that currently has this PID.
    ///
    /// # Errors
    /// Fails if there is no such process.
    pub fn of(pid: u32) -> Result<Self> {
        let pid = i32::try_from(pid).context("invalid process ID")?;
        let stat = read_stat(pid).with_context(|| format!("process {pid} does not exist"))?;
        Ok(Self {
            pid,
            started: stat.started,
        })
    }

    /// Returns whether the process still exists. A process paused by SIGSTOP counts as alive.
    pub fn is_alive(&self) -> bool {
        // A zombie has exited and is only waiting to be reaped. However, the main thread can be a
        // zombie while other threads still hold open files and their locks.
        self.current_stat()
            .is_some_and(|stat| !matches!(stat.state, 'Z' | 'X') || stat.threads > 1)
    }

    /// Returns whether the process is paused by a signal such as SIGSTOP.
    pub fn is_stopped(&self) -> bool {
        self.current_stat().is_some_and(|stat| stat.state == 'T')
    }

    fn current_stat(&self) -> Option<ProcStat> {
        read_stat(self.pid).filter(|stat| stat.started == self.started)
    }

    /// Sends a signal to the process. Returns `false` if the process no longer exists.
    ///
    /// # Errors
    /// Fails if the operating system rejects the signal.
    pub fn signal(&self, signal: Signal) -> Result<bool> {
        let Some(pid) = Pid::from_raw(self.pid) else {
            return Ok(false);
        };
        let Ok(pidfd) = pidfd_open(pid, PidfdFlags::empty()) else {
            return Ok(false);
        };
        // Open the pidfd before checking the start time, so that the PID cannot be reused between
        // the check and the signal.
        if !self.is_alive() {
            return Ok(false);
        }
        match pidfd_send_signal(&pidfd, signal) {
            Ok(()) => Ok(true),
            Err(rustix::io::Errno::SRCH) => Ok(false),
            Err(error) => Err(error).with_context(|| format!("cannot signal {}", self.pid)),
        }
    }
}

fn read_stat(pid: i32) -> Option<ProcStat> {
    parse_stat(&std::fs::read_to_string(format!("/proc/{pid}/stat")).ok()?)
}

/// Parses the contents of `/proc/<pid>/stat`. The program name is in parentheses and can contain
/// any character, including parentheses.
fn parse_stat(stat: &str) -> Option<ProcStat> {
    let (_, rest) = stat.rsplit_once(')')?;
    let mut fields = rest.split_whitespace();
    Some(ProcStat {
        state: fields.next()?.chars().next()?,
        threads: fields.nth(16)?.parse().ok()?,
        started: fields.nth(1)?.parse().ok()?,
    })
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn parses_a_program_name_that_contains_parentheses() {
        let stat = "7 (a ) b) S 1 7 7 0 -1 4194560 1 2 3 4 5 6 7 8 20 0 1 0 4711 9 9";
        let parsed = parse_stat(stat).unwrap();
        assert_eq!(
            (parsed.state, parsed.threads, parsed.started),
            ('S', 1, 4711)
        );
        assert_eq!(parse_stat("nonsense"), None);
    }

    #[test]
    fn process_with_a_reused_pid_is_not_signaled() {
        let mut own = ProcessId::of(std::process::id()).unwrap();
        assert!(own.is_alive());
        own.started += 1;
        assert!(!own.is_alive());
        assert!(!own.signal(Signal::KILL).unwrap());
    }

    #[test]
    fn zombie_process_is_not_alive() {
        let mut child = std::process::Command::new("sleep")
            .arg("60")
            .spawn()
            .unwrap();
        let process = ProcessId::of(child.id()).unwrap();
        assert!(process.is_alive());
        assert!(process.signal(Signal::KILL).unwrap());
        while process.is_alive() {
            std::thread::yield_now();
        }
        assert!(!process.signal(Signal::KILL).unwrap());
        child.wait().unwrap();
    }
}

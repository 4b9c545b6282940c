//! Runs `train.py` on two hosts, as a job scheduler would: it records what the ranks report, preempts
//! them, and resumes from the last checkpoint that both ranks have acknowledged.

use std::collections::BTreeMap;
use std::process::Stdio;
use std::time::Duration;

use anyhow::{Context as _, Result, bail, ensure};
use parking_lot::Mutex;
use rustix::process::{Pid, Signal, kill_process_group};
use serde::{Deserialize, Serialize};
use serde_json::json;
use tokio::io::{AsyncBufReadExt as _, BufReader};
use tokio::process::Child;
use tokio::sync::Notify;
use tokio::time::timeout;

use super::dataset::Dataset;
use super::deployment::{Deployment, poll};
use super::journal::{AcknowledgedWrite, Criterion, Journal, Outcome, Workload};
use crate::wait::RECOVERY_LIMIT;

const RANKS: usize = 2;
const RESTART_DELAY: Duration = Duration::from_secs(2);
/// Each attempt adds its number, because the previous port can still be in use.
const RENDEZVOUS_BASE_PORT: u32 = 20_000;

#[derive(Default)]
pub(super) struct Job {
    state: Mutex<JobState>,
    /// Notified when the first rank has written half of a shard.
    saving: Notify,
}

#[derive(Default)]
struct JobState {
    /// The shards of the current attempt's checkpoints, by step.
    shards: BTreeMap<u64, Vec<Shard>>,
    last_checkpoint: Vec<Shard>,
    is_preemption_requested: bool,
    resumed_ranks: usize,
}

/// One rank's file of a checkpoint.
#[derive(Clone, Serialize, Deserialize)]
struct Shard {
    #[serde(flatten)]
    file: AcknowledgedWrite,
    step: u64,
    /// A digest of the model's parameters at `step`.
    parameters: String,
}

/// A line of a rank's output.
#[derive(Deserialize)]
#[serde(rename_all = "snake_case")]
enum Report {
    Operation {
        workload: Workload,
        seconds: f64,
        outcome: Outcome,
    },
    /// The rank has written half of its shard.
    Saving {},
    Saved(Shard),
    /// The rank has verified the bytes of all shards, and has loaded them.
    Resumed {
        step: u64,
        parameters: String,
    },
}

impl Job {
    /// Trains until the end of the run.
    pub(super) async fn run(&self, deployment: &Deployment, dataset: &Dataset, journal: &Journal) {
        for attempt in 1.. {
            let result = self.attempt(attempt, deployment, dataset, journal).await;
            journal.check(Criterion::Processes, "the training job", result);
            if !journal.pause(RESTART_DELAY).await {
                return;
            }
        }
    }

    /// Kills the job in the middle of its next checkpoint, and waits until it has resumed.
    pub(super) async fn preempt(&self) -> Result<()> {
        self.state.lock().resumed_ranks = 0;
        self.state.lock().is_preemption_requested = true;
        let killed = poll(async || {
            let is_waiting = self.state.lock().is_preemption_requested;
            ensure!(!is_waiting, "the job saves no checkpoint");
            Ok(())
        });
        let killed = killed.await;
        self.state.lock().is_preemption_requested = false;
        killed?;
        poll(async || {
            let resumed_ranks = self.state.lock().resumed_ranks;
            ensure!(resumed_ranks >= RANKS, "the job has not resumed");
            Ok(())
        })
        .await
    }

    /// Waits until the first rank is in the middle of its next checkpoint.
    pub(super) async fn wait_for_open_checkpoint(&self) -> Result<()> {
        let saving = timeout(RECOVERY_LIMIT, self.saving.notified()).await;
        saving.context("the job saves no checkpoint")
    }

    /// Runs the ranks until a preemption or the end of the run. Fails if one of them exits.
    async fn attempt(
        &self,
        attempt: u32,
        deployment: &Deployment,
        dataset: &Dataset,
        journal: &Journal,
    ) -> Result<()> {
        self.state.lock().shards.clear();
        let checkpoint = self.state.lock().last_checkpoint.clone();
        let leader = deployment.ranks[0].host.address;
        let start = |rank: usize| {
            let workstation = &deployment.ranks[rank];
            let settings = json!({
                "rank": rank,
                "ranks": RANKS,
                "rendezvous": format!("tcp://{leader}:{}", RENDEZVOUS_BASE_PORT + attempt),
                "mount": workstation.mount_point,
                "description": dataset.description,
                "run": format!("runs/attempt-{attempt}"),
                "checkpoint": checkpoint,
            });
            let mut command = workstation.host.enter()?;
            command.arg(deployment.tools.join("python"));
            command.args(["-I", "-c", include_str!("train.py"), &settings.to_string()]);
            command.env("GLOO_SOCKET_IFNAME", "eth0");
            command.env("TMPDIR", &deployment.disk);
            // The group includes the workers of the `DataLoader`.
            anyhow::Ok(command.process_group(0).stdout(Stdio::piped()).spawn()?)
        };
        let mut first = start(0)?;
        let mut second = start(1)?;
        let result = tokio::select! {
            result = self.follow(&mut first, &checkpoint, journal) => result,
            result = self.follow(&mut second, &checkpoint, journal) => result,
            () = journal.finished() => Ok(()),
        };
        for rank in [&first, &second] {
            let group = rank.id().and_then(|id| Pid::from_raw(id.cast_signed()));
            kill_process_group(group.context("no process ID")?, Signal::KILL)?;
        }
        tokio::try_join!(first.wait(), second.wait())?;
        result
    }

    /// Records the reports of a rank that has started from `checkpoint`. Returns when the rank is to
    /// be preempted.
    async fn follow(
        &self,
        rank: &mut Child,
        checkpoint: &[Shard],
        journal: &Journal,
    ) -> Result<()> {
        let mut lines = BufReader::new(rank.stdout.as_mut().context("no output")?).lines();
        while let Some(line) = lines.next_line().await? {
            let mut state = self.state.lock();
            match serde_json::from_str(&line).context(line)? {
                Report::Operation {
                    workload,
                    seconds,
                    outcome,
                } => journal.operation(workload, journal.now() - seconds, outcome),
                Report::Saving {} => {
                    self.saving.notify_waiters();
                    if state.is_preemption_requested && !state.last_checkpoint.is_empty() {
                        state.is_preemption_requested = false;
                        return Ok(());
                    }
                }
                Report::Saved(shard) => {
                    journal.records().acknowledged.push(shard.file.clone());
                    let shards = state.shards.entry(shard.step).or_default();
                    shards.push(shard);
                    if shards.len() == RANKS {
                        state.last_checkpoint = shards.clone();
                    }
                }
                Report::Resumed { step, parameters } => {
                    journal.log(&format!("a rank has resumed at step {step}"));
                    state.resumed_ranks += 1;
                    let matches = check_resumption(checkpoint, step, &parameters);
                    journal.check(Criterion::Resumption, "the restored model", matches);
                }
            }
        }
        bail!("a rank exited; see the logs of the hosts rank-0 and rank-1")
    }
}

fn check_resumption(checkpoint: &[Shard], step: u64, parameters: &str) -> Result<()> {
    let matches = |shard: &Shard| shard.step == step && shard.parameters == parameters;
    ensure!(
        checkpoint.len() == RANKS && checkpoint.iter().all(matches),
        "it differs from the saved one"
    );
    Ok(())
}

//! Executes the events of the schedule, one at a time. The cluster therefore always has a quorum.

use std::time::Duration;

use anyhow::{Context as _, Result, ensure};
use rustix::process::Signal;
use serde_json::Value;
use tokio::time::sleep;

use super::deployment::{Deployment, Servers, TEAMS, poll};
use super::journal::{Criterion, Journal};
use super::schedule::{self, Event, SERVERS};
use super::training::Job;

/// The time after the last event in which the workloads show that they have recovered.
const MIN_FINAL_SECONDS: f64 = 45.0;
/// How long a server stays down, as a share of the run. In a full run, its node expires.
const DOWNTIME_SHARE: f64 = 1.0 / 240.0;

struct Executor<'a> {
    deployment: &'a Deployment,
    servers: &'a mut Servers,
    job: &'a Job,
    downtime: Duration,
    joined_nodes: u32,
}

/// Executes all events, and returns at the end of the run. An event that takes long delays the next.
pub(super) async fn run(
    deployment: &Deployment,
    servers: &mut Servers,
    job: &Job,
    journal: &Journal,
    minutes: u32,
) {
    let seconds = f64::from(minutes) * 60.0;
    let sleep_until = |time: f64| sleep(Duration::from_secs_f64((time - journal.now()).max(0.0)));
    let mut executor = Executor {
        deployment,
        servers,
        job,
        downtime: Duration::from_secs_f64(seconds * DOWNTIME_SHARE),
        joined_nodes: 0,
    };
    for (time, event) in schedule::plan(minutes) {
        sleep_until(time).await;
        if event == Event::Outage {
            let cached = poll(async || check_pins(deployment).await).await;
            journal.check(Criterion::Events, "the repair of the pins", cached);
        }
        let subject = format!("{event:?}");
        journal.log(&subject);
        let start = journal.now();
        let result = executor.execute(event).await;
        journal.event(event, start);
        journal.check(Criterion::Events, &subject, result);
    }
    sleep_until(seconds.max(journal.now() + MIN_FINAL_SECONDS)).await;
}

impl Executor<'_> {
    async fn execute(&mut self, event: Event) -> Result<()> {
        match event {
            Event::Restart(name) => self.restart(name, Signal::TERM).await,
            Event::Crash(name) => self.restart(name, Signal::KILL).await,
            Event::Join => self.join().await,
            Event::Drain => self.drain().await,
            Event::Throttle => self.deployment.store.throttle().await,
            Event::Outage => self.deployment.store.go_down().await,
            Event::Preempt => self.job.preempt().await,
            Event::Remount => {
                self.job.wait_for_open_checkpoint().await?;
                self.deployment.replace_mount().await
            }
        }
    }

    async fn restart(&mut self, name: &str, signal: Signal) -> Result<()> {
        let other = SERVERS[usize::from(name == SERVERS[0])];
        *self.deployment.s3_endpoint.write().await = self.servers.address(other);
        let stopped = self.servers.stop(self.deployment, name, signal).await;
        sleep(self.downtime).await;
        self.servers.start(self.deployment, name).await?;
        self.deployment.wait_for_servers().await?;
        stopped
    }

    async fn join(&mut self) -> Result<()> {
        self.joined_nodes += 1;
        let name = self.newest_node();
        self.servers.add_node(self.deployment, &name).await?;
        poll(async || self.find_newest_node().await).await.map(drop)
    }

    async fn drain(&mut self) -> Result<()> {
        let node = self.find_newest_node().await?;
        let id = &node["id"];
        let drain = format!("admin node drain --wait {id}");
        let drained = self.deployment.admin(&drain).await;
        let name = self.newest_node();
        let stopped = self.servers.stop(self.deployment, &name, Signal::TERM);
        let stopped = stopped.await;
        let remove = format!("admin node remove {id}");
        self.deployment.admin(&remove).await?;
        ensure!(node["used"].as_u64() > Some(0), "{name} cached nothing");
        drained.and(stopped)
    }

    fn newest_node(&self) -> String {
        format!("extra-{}", self.joined_nodes)
    }

    /// Returns the row of `admin node list` for the node that has joined last.
    async fn find_newest_node(&self) -> Result<Value> {
        let name = self.newest_node();
        let has_started = self.deployment.process_ids.lock().contains_key(&name);
        ensure!(has_started, "{name} has not started");
        let address = format!("{}:7411", self.servers.address(&name));
        let mut nodes = self.deployment.admin("admin node list").await?.into_iter();
        let node = nodes.find(|node| node["address"] == address);
        node.with_context(|| format!("{name} is not registered"))
    }
}

/// Fails unless the cluster reports that all pinned data is cached.
async fn check_pins(deployment: &Deployment) -> Result<()> {
    let pins = deployment.admin("fs pins").await?;
    let is_cached =
        |pin: &&Value| pin["size"].as_u64() > Some(0) && pin["cached_bytes"] == pin["size"];
    ensure!(
        pins.iter().filter(is_cached).count() == TEAMS.len(),
        "{pins:?}"
    );
    Ok(())
}

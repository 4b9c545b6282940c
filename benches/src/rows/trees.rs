//! Row `trees`: what people do with files in a bucket, beside the programs that they do it with
//! now.
//!
//! Everybody has a copy of the same files and does one job after the other, in turn. A line is
//! held against whoever of the others is faster at it. What came down is compared with what went
//! up, and what was moved, removed or counted with what the store holds: a wrong answer is an
//! error, however fast it was.

use std::collections::BTreeMap;
use std::ops::RangeInclusive;
use std::path::Path;
use std::time::{Duration, Instant};

use anyhow::{Context, Result, ensure};
use arustio_testkit::processes;
use futures::{StreamExt, TryStreamExt};
use object_store::ObjectStore;
use object_store::aws::AmazonS3;
use rand::SeedableRng;
use rand::rngs::SmallRng;
use serde_json::{Value, json};
use tokio::process::Command;
use tokio::time::{sleep, timeout};

use super::Pace;
use crate::copier::{Copier, Job};
use crate::report::{Line, median};
use crate::rest::at_rest;
use crate::stage::{BUCKET, Stage};
use crate::tree;

/// Files, unless it is told otherwise; 46 are counted for 3 that are copied.
const FILES: u64 = 3000;
const SIZES: RangeInclusive<usize> = 1 << 10..=100 << 10;
/// Files of a local directory.
const EACH: u64 = 100;
const GIB: usize = 1 << 30;
/// Milliseconds before each answer of the store: beside it, and a country away.
const DELAYS: [u64; 2] = [0, 30];
/// What a command has left to be done may take so long.
const PATIENCE: Duration = Duration::from_secs(600);
const LOOK_EVERY: Duration = Duration::from_millis(20);
/// Where each has its copy when it was moved.
const MOVED: &str = "-moved";

/// Measures everything beside the store and at a distance, or at the one that is asked for.
pub(crate) async fn measure(bin_dir: &Path, pace: Pace) -> Result<Vec<Line>> {
    let others = Copier::others().await?;
    let mut lines = Vec::new();
    for delay in pace
        .store_delay
        .map_or(DELAYS.to_vec(), |delay| vec![delay])
    {
        let stage = Stage::for_contest(bin_dir, pace.s3, Duration::from_millis(delay)).await?;
        let measured = contest(&stage, &others, pace, delay).await;
        let stopped = stage.stop().await;
        lines.extend(measured?);
        stopped?;
    }
    Ok(lines)
}

async fn contest(stage: &Stage, others: &[Copier], pace: Pace, delay: u64) -> Result<Vec<Line>> {
    let files = pace.files.unwrap_or(FILES);
    let (counted, directories) = (files * 46 / 3, files * 2);
    let (tree, file) = (stage.path("tree"), stage.path("file"));
    let mut rng = SmallRng::seed_from_u64(46);
    for first in (0..files).step_by(EACH as usize) {
        let folder = tree.join(format!("from-{first:06}"));
        tree::make(&folder, EACH.min(files - first), SIZES, &mut rng)?;
    }
    tree::make(&file, 1, GIB..=GIB, &mut rng)?;
    let (objects, folders) = (counted.to_string(), directories.to_string());
    stage.plain("fill", &["many", &objects, &folders]).await?;

    let mut contest = Contest {
        stage,
        order: others.iter().chain([&Copier::Arustio]).collect(),
        store: processes::bucket(stage.endpoint(), BUCKET)?,
    };
    let [mut up, mut cold, mut warm, mut count]: [Times; 4] = Default::default();
    let [mut file_up, mut file_warm, mut file_down, mut file_past]: [Times; 4] = Default::default();
    let [mut renamed, mut removed]: [Ending; 2] = Default::default();
    let (fill, empty): (&[_], &[_]) = (&["fs", "load", "--wait"], &["fs", "free"]);
    for _ in 0..pace.rounds {
        contest.up(&tree, &mut up).await?;
        contest.down(&tree, fill, &[], &mut warm).await?;
        contest.down(&tree, empty, &[], &mut cold).await?;
        contest.rename(files, &mut renamed).await?;
        contest.remove(MOVED, &mut removed).await?;
        contest.up(&file, &mut file_up).await?;
        contest.down(&file, fill, &[], &mut file_warm).await?;
        contest.down(&file, empty, &[], &mut file_down).await?;
        contest
            .down(&file, empty, &["--no-cache"], &mut file_past)
            .await?;
        contest.remove("", &mut Ending::default()).await?;
        contest.count(counted, &mut count).await?;
        contest.order.rotate_right(1);
    }
    let small = json!({"files": files, "store_delay_ms": delay});
    let large = json!({"files": 1, "size": GIB, "store_delay_ms": delay});
    let many = json!({"files": counted, "directories": directories, "store_delay_ms": delay});
    let bounded = |line: Line| line.bounded(1.0, 1.0);
    Ok(vec![
        bounded(up.line("up", &small)?),
        bounded(cold.line("down, cold", &small)?),
        bounded(warm.line("down, cached", &small)?),
        bounded(renamed.returned.line("rename", &small)?),
        renamed.finished.line("rename, objects", &small)?,
        bounded(removed.returned.line("remove", &small)?),
        removed.finished.line("remove, objects", &small)?,
        bounded(count.line("first count", &many)?),
        bounded(file_up.line("up", &large)?),
        // This run also fills the cache (ADR 0039), so the threshold applies to `--no-cache` instead.
        file_down.line("down, cold", &large)?,
        bounded(file_warm.line("down, cached", &large)?),
        bounded(file_past.line("down, --no-cache", &large)?),
    ])
}

/// Everybody at one store. Each has a key of its own name.
struct Contest<'a> {
    stage: &'a Stage,
    /// It changes with each round: who comes first finds the disk rested, and the store's caches cold.
    order: Vec<&'a Copier>,
    store: AmazonS3,
}

impl Contest<'_> {
    fn all(&self) -> impl Iterator<Item = &Copier> {
        self.order.iter().copied()
    }

    async fn up(&self, source: &Path, times: &mut Times) -> Result<()> {
        let from = source.to_str().context("the folder's name")?;
        for copier in self.all() {
            let (key, started) = (copier.name(), at_rest().await?);
            copier.run(self.stage, Job::Up { from, key }).await?;
            times.add(copier, started);
        }
        Ok(())
    }

    /// `prepare` decides what is in our cache.
    async fn down(
        &self,
        source: &Path,
        prepare: &[&str],
        options: &[&str],
        times: &mut Times,
    ) -> Result<()> {
        let ours = format!("/data/{}", Copier::Arustio.name());
        self.stage.cli().run(&[prepare, &[&ours]].concat()).await?;
        let back = self.stage.path("back");
        let to = back.to_str().context("the folder's name")?;
        for copier in self.all() {
            let (key, started) = (copier.name(), at_rest().await?);
            copier
                .run(self.stage, Job::Down { key, to, options })
                .await?;
            times.add(copier, started);
            let mut diff = Command::new("diff");
            let same = diff
                .args(["-r", "-q"])
                .arg(source)
                .arg(&back)
                .output()
                .await?;
            let differs = String::from_utf8_lossy(&same.stdout);
            ensure!(
                same.status.success(),
                "{key} brought something else: {differs}"
            );
            std::fs::remove_dir_all(&back)?;
        }
        Ok(())
    }

    async fn rename(&self, files: u64, times: &mut Ending) -> Result<()> {
        for copier in self.all() {
            let key = copier.name();
            let to = &format!("{key}{MOVED}");
            self.end(copier, key, Job::Rename { key, to }, times)
                .await?;
            let moved: Vec<_> = self
                .store
                .list(Some(&to.as_str().into()))
                .try_collect()
                .await?;
            ensure!(
                moved.len() as u64 == files,
                "{key} moved {} files",
                moved.len()
            );
        }
        Ok(())
    }

    async fn remove(&self, suffix: &str, times: &mut Ending) -> Result<()> {
        for copier in self.all() {
            let key = &format!("{}{suffix}", copier.name());
            self.end(copier, key, Job::Remove { key }, times).await?;
        }
        Ok(())
    }

    /// Does a job that leaves nothing below a key, and waits until nothing is there.
    async fn end(
        &self,
        copier: &Copier,
        key: &str,
        job: Job<'_>,
        times: &mut Ending,
    ) -> Result<()> {
        let started = at_rest().await?;
        copier.run(self.stage, job).await?;
        times.returned.add(copier, started);
        let key = key.into();
        let gone = async {
            while self
                .store
                .list(Some(&key))
                .next()
                .await
                .transpose()?
                .is_some()
            {
                sleep(LOOK_EVERY).await;
            }
            anyhow::Ok(())
        };
        let gone = timeout(PATIENCE, gone).await;
        gone.with_context(|| format!("{key} is still there after {PATIENCE:?}"))??;
        times.finished.add(copier, started);
        Ok(())
    }

    async fn count(&self, files: u64, times: &mut Times) -> Result<()> {
        self.stage.mount_again().await?;
        for copier in self.all() {
            let started = at_rest().await?;
            let counted = copier.count(self.stage, "many").await?;
            times.add(copier, started);
            ensure!(counted == files, "{} counts {counted} files", copier.name());
        }
        Ok(())
    }
}

/// Seconds until a command returned, and until the store had nothing left of the old name.
#[derive(Debug, Default)]
struct Ending {
    returned: Times,
    finished: Times,
}

/// Seconds of one job, round by round.
#[derive(Debug, Default)]
struct Times {
    ours: Vec<f64>,
    others: BTreeMap<&'static str, Vec<f64>>,
}

impl Times {
    fn add(&mut self, copier: &Copier, started: Instant) {
        let seconds = started.elapsed().as_secs_f64();
        match copier {
            Copier::Arustio => self.ours.push(seconds),
            other => self.others.entry(other.name()).or_default().push(seconds),
        }
    }

    /// Against the faster one of the others.
    fn line(&self, workload: &'static str, params: &Value) -> Result<Line> {
        let mut medians = Vec::new();
        for (name, times) in &self.others {
            medians.push((median(times)?, *name));
        }
        let fastest = medians
            .iter()
            .min_by(|one, other| one.0.total_cmp(&other.0));
        let (_, name) = fastest.context("nothing to compare with")?;
        let limits = &self.others[name];
        let ratios = limits.iter().zip(&self.ours);
        let ratios: Vec<f64> = ratios.map(|(limit, ours)| limit / ours).collect();
        let line = Line::stated("trees", workload, params.clone(), median(&self.ours)?, "s");
        let mut line = line.against(name, limits, &ratios)?;
        let peers = medians.iter();
        line.peers = peers
            .map(|(rate, name)| json!({"name": name, "rate": rate}))
            .collect();
        Ok(line)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn the_faster_of_the_others_is_the_limit_and_less_time_is_better() {
        let times = Times {
            ours: vec![2.0, 2.0, 2.0],
            others: BTreeMap::from([("a", vec![9.0, 1.0, 9.0]), ("b", vec![3.0, 3.0, 3.0])]),
        };
        let line = times.line("up", &Value::Null).unwrap();
        assert_eq!(line.limit, json!({"name": "b", "rate": 3.0}));
        assert_eq!(line.ratio, Some(1.5));
        assert_eq!(line.peers.len(), 2);
    }
}

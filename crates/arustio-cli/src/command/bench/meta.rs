//! The `bench meta` workload: metadata operations from many concurrent clients.
//!
//! Each client is a loop with one request in flight. Several clients share a connection, as the
//! tasks of an application would. The workload runs in a scratch directory, which is removed
//! afterward unless `--keep` is given. Setup happens before timing starts.

use std::time::Instant;

use arustio_client::{
    Client, DeleteOptions, FileSystem as _, FsError, ListOptions, MkdirOptions, RenameOptions,
    StatOptions,
};
use arustio_types::FsPath;
use futures::future::try_join_all;
use futures::{StreamExt, TryStreamExt, stream};
use rand::rngs::SmallRng;
use rand::{RngExt, SeedableRng};
use serde_json::{Value, json};

use super::{Measurement, micros_since};
use crate::args::{BenchMeta, MetaOp};
use crate::connect::Connection;

/// The default number of clients that share a connection.
const CLIENTS_PER_CONNECTION: usize = 16;
/// The number of directory entries created concurrently during setup.
const SETUP_CONCURRENCY: usize = 256;

impl BenchMeta {
    fn connections(&self) -> usize {
        let default = self.clients.div_ceil(CLIENTS_PER_CONNECTION);
        self.connections.unwrap_or(default).clamp(1, self.clients)
    }

    fn params(&self) -> Value {
        let mut params = json!({"clients": self.clients, "connections": self.connections()});
        if !matches!(self.op, MetaOp::Stat | MetaOp::Create) {
            params["files"] = self.files.into();
        }
        params
    }
}

/// Runs `bench meta`: `args.clients` concurrent loops in a scratch directory, for `args.duration`.
pub(super) async fn run(connection: &Connection, args: BenchMeta) -> Result<Measurement, FsError> {
    let fs = connection.fs();
    let run_id: u32 = rand::random();
    let scratch = args.path.join(&format!("bench-{run_id:08x}"))?;
    fs.mkdir(&scratch, MkdirOptions::default()).await?;
    let result = measure(connection, &args, &scratch).await;
    if args.keep {
        return result;
    }
    let options = DeleteOptions::new().recursive(true).arustio_only(false);
    let removed = fs.delete(&scratch, options).await;
    let measurement = result?;
    removed.map(|_| measurement)
}

async fn measure(
    connection: &Connection,
    args: &BenchMeta,
    scratch: &FsPath,
) -> Result<Measurement, FsError> {
    let mut connections = Vec::new();
    for _ in 0..args.connections() {
        connections.push(connection.connect_with(|_| {}).await?);
    }
    let mut clients = Vec::new();
    for number in 0..args.clients {
        let fs = &connections[number % connections.len()];
        clients.push(BenchClient::prepare(fs, args, scratch, number).await?);
    }
    let cpu = crate::process::resource_usage().cpu;
    let started = Instant::now();
    let end = started + args.duration;
    let loops = clients.into_iter().map(|client| client.work(args, end));
    let done = try_join_all(loops).await;
    let elapsed = started.elapsed();
    let cpu = crate::process::resource_usage().cpu.saturating_sub(cpu);
    for fs in &connections {
        fs.close().await?;
    }
    let latencies: Vec<u32> = done?.into_iter().flatten().collect();
    Ok(Measurement {
        workload: match args.op {
            MetaOp::Stat => "stat",
            MetaOp::Create => "create",
            MetaOp::Rename => "rename",
            MetaOp::List => "list",
            MetaOp::Mix => "mix",
        },
        params: args.params(),
        amount: latencies.len() as u64,
        unit: "op/s",
        elapsed,
        cpu: Some(cpu),
        latencies,
    })
}

/// One benchmark client and the paths that it operates on.
struct BenchClient<'a> {
    fs: &'a Client,
    scratch: FsPath,
    number: usize,
    created: u64,
    listed: FsPath,
    /// The current path of the directory that this client renames, and its next path.
    moved: (FsPath, FsPath),
    rng: SmallRng,
}

impl<'a> BenchClient<'a> {
    /// Creates a client and the directories that its operations need.
    async fn prepare(
        fs: &'a Client,
        args: &BenchMeta,
        scratch: &FsPath,
        number: usize,
    ) -> Result<Self, FsError> {
        let listed = scratch.join("listed")?;
        let moved = scratch.join(&format!("moved-{number}-a"))?;
        let back = scratch.join(&format!("moved-{number}-b"))?;
        let (lists, renames) = match args.op {
            MetaOp::Stat | MetaOp::Create => (false, false),
            MetaOp::Rename => (false, true),
            MetaOp::List => (true, false),
            MetaOp::Mix => (true, true),
        };
        // Listing is read-only, so all clients share one directory.
        if lists && number == 0 {
            fill(fs, &listed, args.files).await?;
        }
        if renames {
            fill(fs, &moved, args.files).await?;
        }
        Ok(Self {
            fs,
            scratch: scratch.clone(),
            number,
            created: 0,
            listed,
            moved: (moved, back),
            rng: SmallRng::seed_from_u64(number as u64),
        })
    }

    /// Runs operations until `end` or until `args.count` is reached, and returns their latencies in
    /// microseconds.
    async fn work(mut self, args: &BenchMeta, end: Instant) -> Result<Vec<u32>, FsError> {
        let mut latencies = Vec::new();
        let max_ops = args.count.unwrap_or(u64::MAX);
        while (latencies.len() as u64) < max_ops {
            let started = Instant::now();
            if started >= end {
                break;
            }
            self.run_one(args.op).await?;
            latencies.push(micros_since(started));
        }
        Ok(latencies)
    }

    async fn run_one(&mut self, op: MetaOp) -> Result<(), FsError> {
        match op {
            MetaOp::Stat => self.stat().await,
            MetaOp::Create => self.create().await,
            MetaOp::Rename => self.rename().await,
            MetaOp::List => self.list().await,
            MetaOp::Mix => match self.rng.random_range(0..100) {
                0..80 => self.stat().await,
                80..90 => self.list().await,
                90..97 => self.create().await,
                _ => self.rename().await,
            },
        }
    }

    async fn stat(&self) -> Result<(), FsError> {
        let stat = self.fs.stat(&self.scratch, StatOptions::default());
        stat.await.map(drop)
    }

    async fn create(&mut self) -> Result<(), FsError> {
        let path = self
            .scratch
            .join(&format!("{}-{}", self.number, self.created))?;
        self.created += 1;
        self.fs
            .mkdir(&path, MkdirOptions::default())
            .await
            .map(drop)
    }

    async fn rename(&mut self) -> Result<(), FsError> {
        let (from, to) = &self.moved;
        self.fs
            .rename_with(from, to, RenameOptions::default())
            .await?;
        std::mem::swap(&mut self.moved.0, &mut self.moved.1);
        Ok(())
    }

    async fn list(&self) -> Result<(), FsError> {
        let entries = self.fs.list(&self.listed, ListOptions::default());
        entries.try_fold((), |(), _| async { Ok(()) }).await
    }
}

/// Creates `dir` with `entries` subdirectories.
async fn fill(fs: &Client, dir: &FsPath, entries: usize) -> Result<(), FsError> {
    fs.mkdir(dir, MkdirOptions::default()).await?;
    stream::iter(0..entries)
        .map(|n| async move {
            let path = dir.join(&format!("entry-{n:08}"))?;
            fs.mkdir(&path, MkdirOptions::default()).await.map(drop)
        })
        .buffer_unordered(SETUP_CONCURRENCY)
        .try_collect()
        .await
}

#[cfg(test)]
mod tests {
    use std::time::Duration;

    use super::*;

    fn args(clients: usize, connections: Option<usize>) -> BenchMeta {
        BenchMeta {
            op: MetaOp::Stat,
            path: FsPath::root(),
            clients,
            connections,
            files: 10,
            duration: Duration::from_secs(1),
            count: None,
            keep: false,
        }
    }

    #[test]
    fn every_connection_has_a_client_and_every_client_a_connection() {
        assert_eq!(args(1, None).connections(), 1);
        assert_eq!(args(17, None).connections(), 2);
        assert_eq!(args(4, Some(64)).connections(), 4);
        assert_eq!(args(4, Some(0)).connections(), 1);
    }

    #[test]
    fn params_include_files_only_for_operations_that_use_them() {
        let mut args = args(1, None);
        assert!(args.params().get("files").is_none());
        args.op = MetaOp::Rename;
        assert_eq!(args.params()["files"], 10);
    }
}

//! The fixture of the end-to-end test: its processes, and access to the CLI, clients, the store and
//! request counters.

use std::fs::File;
use std::io::Write as _;
use std::path::PathBuf;
use std::time::Duration;

use anyhow::{Context as _, Result, ensure};
use arustio_admin::{Admin, NewUser};
use arustio_client::{Builder, Client, ClientConfig};
use arustio_testkit::cluster::{ClusterShape, LocalCluster, add_user};
use arustio_testkit::processes::{
    self, ACCESS_KEY, ArustioCommand, Process, ProcessHost, RunningS3, S3RequestCounts, SECRET_KEY,
};
use arustio_testkit::scratch::ScratchDir;
use arustio_testkit::wait::retry_for;
use object_store::aws::AmazonS3;
use parking_lot::Mutex;
use rustix::process::Signal;
use serde_json::Value;
use tokio::time::Instant;

use super::E2eOptions;
use super::logs::LogChecker;
use super::table::{Row, StepCounters, Table};
use super::tree::{Sources, Tree, cargo_sources};

/// The name of the file that holds the store's secret key. A file is used because arguments are
/// visible to all users.
const SECRET_FILE: &str = "secret";
pub(crate) const BUCKET: &str = "e2e-bucket";
/// The namespace path at which the bucket's `PREFIX` is mounted.
pub(crate) const MOUNT: &str = "/data";
pub(crate) const PREFIX: &str = "from/here";
/// The user who reads and writes the files. It is not an administrator.
pub(crate) const WRITER: &str = "writer";
/// Maximum number of files in a run without `--full`.
const SMALL_RUN_FILES: usize = 1500;
const FULL_RUN_FILES: usize = 20_000;
/// Disk space in bytes that a run needs in addition to the tree: metadata, logs, a backup and the
/// large file.
const EXTRA_DISK_BYTES: u64 = 1 << 30;
/// Number of copies of the tree that can be on disk at the same time: one download, plus the block
/// nodes' caches.
const TREE_COPIES: u64 = 3;
const METADATA_SERVERS: usize = 3;
const BLOCK_NODES: usize = 3;
/// Commands with more arguments than this are abbreviated in messages.
const MAX_DISPLAYED_ARGS: usize = 16;
/// Timeout for the cluster to recover after a fault.
const RECOVERY_TIMEOUT: Duration = Duration::from_secs(180);

/// The result of a CLI command: its JSON summary and its number of metadata retries.
#[derive(Debug)]
pub(crate) struct CliOutput {
    /// The last line of stdout, parsed as JSON; `Null` if there is none.
    pub(crate) summary: Value,
    pub(crate) retries: u64,
}

impl CliOutput {
    /// Returns the numeric field `name` of the summary.
    pub(crate) fn number(&self, name: &str) -> Result<u64> {
        let number = self.summary[name].as_u64();
        number.with_context(|| format!("{name} is missing from {}", self.summary))
    }

    /// Returns the command's operation, byte and retry counts. Each file counts as one operation.
    /// If the command reports no file count, the command itself counts as one operation.
    pub(crate) fn counters(&self) -> StepCounters {
        StepCounters {
            operations: self.summary["files"].as_u64().unwrap_or(1),
            bytes: self.summary["bytes"].as_u64().unwrap_or(0),
            retries: self.retries,
        }
    }
}

/// The processes and state of a run. Dropping it kills the processes and then deletes the temporary
/// directory.
#[derive(Debug)]
pub(crate) struct Fixture {
    pub(crate) options: E2eOptions,
    pub(crate) sources: Sources,
    /// The expected contents of the mount, by path relative to the mount.
    pub(crate) model: Tree,
    pub(crate) store: RunningS3,
    pub(crate) cluster: LocalCluster,
    /// The access token of [`WRITER`].
    pub(crate) writer_token: String,
    /// The access token of an administrator.
    pub(crate) admin_token: String,
    table: Table,
    logs: LogChecker,
    cli_log: Mutex<File>,
    s3: Option<Process>,
    scratch: ScratchDir,
}

impl Fixture {
    /// Starts the cluster and the S3 server, without mounting anything.
    pub(crate) async fn start(options: E2eOptions) -> Result<Self> {
        let root = match &options.tree {
            Some(root) => root.clone(),
            None => cargo_sources()?,
        };
        let max_files = if options.small {
            SMALL_RUN_FILES
        } else {
            FULL_RUN_FILES
        };
        let sources = Sources::choose(&root, max_files)?;
        let bytes = sources.tree.bytes();
        eprintln!(
            "using {} files ({}) from {}",
            sources.tree.len(),
            arustio_types::ByteSize(bytes).human(),
            root.display()
        );
        let scratch = ScratchDir::new("arustio-e2e-", EXTRA_DISK_BYTES + TREE_COPIES * bytes)?;
        let cli_log = File::create(scratch.path("commands.log"))?;
        std::fs::write(scratch.path(SECRET_FILE), SECRET_KEY)?;
        let shape = ClusterShape {
            metadata: METADATA_SERVERS,
            block: BLOCK_NODES,
            namespaces: options.namespaces,
        };
        let program = options.bin_dir.join("arustio-server");
        let cluster = LocalCluster::up(&scratch.path("cluster"), &program, shape).await?;
        let mut cluster = cluster.stop_on_drop();
        let host = cluster.add_host("s3")?;
        let host = host.map_or_else(ProcessHost::loopback, |(name, address)| {
            ProcessHost::namespace(name, address)
        });
        let bin_dir = &options.bin_dir;
        let data = scratch.path("s3");
        let s3 = processes::start_s3_in(&host, options.s3, bin_dir, &data, BUCKET);
        let (s3, store) = s3.await?;
        let servers = cluster.plan().metadata().join(",");
        eprintln!("metadata servers {servers}, S3 server {}", store.endpoint);
        // Only the first users are created with a server's local token.
        let local = Admin::new(&ClientConfig::new().addresses(cluster.plan().metadata()))?;
        Ok(Self {
            writer_token: add_user(&local, NewUser::new(WRITER)).await?,
            admin_token: add_user(&local, NewUser::new("operator").admin(true)).await?,
            logs: LogChecker::new(scratch.path("commands.log")),
            cli_log: Mutex::new(cli_log),
            table: Table::default(),
            model: Tree::default(),
            s3: Some(s3),
            options,
            sources,
            store,
            cluster,
            scratch,
        })
    }

    /// Runs one step, adds its row to the table, and checks the log lines that it produced.
    pub(crate) async fn step(
        &mut self,
        step: &'static str,
        work: impl AsyncFnOnce(&mut Self) -> Result<StepCounters>,
    ) -> Result<()> {
        let before = self.store.requests().await?;
        let started = Instant::now();
        let counters = work(self).await;
        if counters.is_err()
            && let Err(log_error) = self.logs.check(step, &self.cluster)
        {
            // The server logs may explain the failure.
            eprintln!("{log_error:#}");
        }
        let counters = counters.with_context(|| format!("step {step:?} failed"))?;
        let time = started.elapsed();
        let after = self.store.requests().await?;
        self.table.add(Row {
            step,
            counters,
            time,
            requests: after
                .zip(before)
                .map(|(after, before)| after.since(&before)),
        });
        self.logs.check(step, &self.cluster)
    }

    /// Checks the logs of an additional cluster that was started during `step`.
    pub(crate) fn check_logs_of(&mut self, step: &str, cluster: &LocalCluster) -> Result<()> {
        self.logs.check(step, cluster)
    }

    /// Stops all servers gracefully, block nodes first. This is the last step of the end-to-end
    /// test.
    pub(crate) async fn stop(&mut self) -> Result<StepCounters> {
        let nodes = self.cluster.plan().nodes.iter().rev();
        let running = nodes.filter(|node| node.is_running());
        let names: Vec<String> = running.map(|node| node.name.clone()).collect();
        for name in &names {
            self.cluster.signal(name, Signal::TERM).await?;
        }
        Ok(StepCounters::operations(names.len() as u64))
    }

    /// Prints the table, stops the S3 server, and deletes the temporary directory.
    pub(crate) async fn finish(mut self) -> Result<()> {
        println!("{}", self.table);
        if let Some(s3) = self.s3.take() {
            s3.stop().await.context("the S3 server did not stop")?;
        }
        drop(self.cluster);
        self.scratch.remove()
    }

    /// Stops everything after a failure, keeps the logs, and prints their location.
    pub(crate) async fn fail(mut self) {
        println!("{}", self.table);
        if let Some(s3) = self.s3.take() {
            // If the graceful stop fails, the process is killed on drop.
            let _ = s3.stop().await;
        }
        // Kill the servers before deleting their data.
        drop(self.cluster);
        let logs = self.scratch.keep_logs();
        eprintln!("the logs of this run are in {}", logs.display());
    }

    /// Returns the path of `name` in the run's temporary directory.
    pub(crate) fn path(&self, name: &str) -> PathBuf {
        self.scratch.path(name)
    }

    /// Runs the CLI with `args` against the main cluster, as [`WRITER`]. Fails on a nonzero exit
    /// code.
    pub(crate) async fn arustio(&self, args: &[&str]) -> Result<CliOutput> {
        let cli = self.cli_for(&self.cluster, &self.writer_token);
        self.arustio_with(&cli, args).await
    }

    /// Runs the CLI like [`arustio`](Self::arustio), but as an administrator.
    pub(crate) async fn arustio_as_admin(&self, args: &[&str]) -> Result<CliOutput> {
        let cli = self.cli_for(&self.cluster, &self.admin_token);
        self.arustio_with(&cli, args).await
    }

    /// Runs `cli` with `args`, and appends its stderr to the CLI log. Fails on a nonzero exit code.
    pub(crate) async fn arustio_with(
        &self,
        cli: &ArustioCommand,
        args: &[&str],
    ) -> Result<CliOutput> {
        let mut command = cli.command();
        command.args(["--json", "--verbose"]).args(args);
        command.env("ARUSTIO_LOG", "warn");
        let output = command.output().await.context("cannot start the CLI")?;
        let stdout = lossy(&output.stdout);
        let stderr = lossy(&output.stderr);
        let line = format!("{}: {}\n{stderr}", display_command(args), output.status);
        self.cli_log.lock().write_all(line.as_bytes())?;
        ensure!(
            output.status.success(),
            "{}: {}",
            display_command(args),
            stderr.trim()
        );
        let last = stdout.lines().rfind(|line| !line.is_empty());
        let value = last.and_then(|line| serde_json::from_str(line).ok());
        Ok(CliOutput {
            summary: value.unwrap_or(Value::Null),
            retries: parse_retry_count(&stderr),
        })
    }

    /// Returns a CLI that connects to `cluster` with the access token `token`.
    pub(crate) fn cli_for(&self, cluster: &LocalCluster, token: &str) -> ArustioCommand {
        let servers = cluster.plan().metadata().join(",");
        ArustioCommand::new(&self.options.bin_dir, &servers, &self.scratch.path(""))
            .with_token(token)
    }

    /// Returns the `-o` arguments, credentials and endpoint, for mounting the bucket.
    pub(crate) fn store_options(&self) -> Vec<String> {
        let options = [
            format!("access_key_id={ACCESS_KEY}"),
            format!("secret_access_key=@{}", self.path(SECRET_FILE).display()),
            format!("endpoint={}", self.store.endpoint),
        ];
        options
            .into_iter()
            .flat_map(|option| ["-o".to_owned(), option])
            .collect()
    }

    /// Returns an S3 client that accesses the bucket directly, bypassing Arustio.
    pub(crate) fn bucket(&self) -> Result<AmazonS3> {
        processes::bucket(&self.store.endpoint, BUCKET)
    }

    /// Connects a new client to the cluster, as [`WRITER`].
    pub(crate) async fn client(&self) -> Result<Client> {
        connect(&self.cluster, &self.writer_token).await
    }

    /// Returns an admin client for the cluster.
    pub(crate) fn admin(&self) -> Result<Admin> {
        let config = ClientConfig::new().addresses(self.cluster.plan().metadata());
        Ok(Admin::new(&config.token(&*self.admin_token))?)
    }

    /// Returns the requests that the store has received since the snapshot `before`, or `None` if
    /// the store does not count requests.
    pub(crate) async fn requests_since(
        &self,
        before: Option<S3RequestCounts>,
    ) -> Result<Option<S3RequestCounts>> {
        let now = self.store.requests().await?;
        Ok(now.zip(before).map(|(now, before)| now.since(&before)))
    }

    /// Waits until the group has a leader, all members have caught up with it, and all running
    /// block nodes are registered.
    pub(crate) async fn wait_until_healthy(&self) -> Result<()> {
        let admin = self.admin()?;
        eventually("the cluster is still unhealthy", async || {
            self.cluster.check_health(&admin).await
        })
        .await
    }
}

/// Connects a client to `cluster` with the access token `token`.
pub(crate) async fn connect(cluster: &LocalCluster, token: &str) -> Result<Client> {
    let config = ClientConfig::new().addresses(cluster.plan().metadata());
    Ok(Builder::new().config(config.token(token)).connect().await?)
}

/// Closes a client and adds its metadata retries to `counters`.
pub(crate) async fn close(fs: Client, counters: &mut StepCounters) -> Result<()> {
    counters.retries += fs.metadata_retries();
    Ok(fs.close().await?)
}

/// Polls `check` until it succeeds. On timeout, fails with `description` and the last error.
pub(crate) async fn eventually<F>(description: &str, check: impl Fn() -> F) -> Result<()>
where
    F: Future<Output = Result<()>>,
{
    let result = retry_for(RECOVERY_TIMEOUT, check).await;
    result.with_context(|| description.to_owned())
}

/// Formats a CLI command for messages. A long command is abbreviated to its first and last
/// arguments.
fn display_command(args: &[&str]) -> String {
    let (first, last) = if args.len() > MAX_DISPLAYED_ARGS {
        (&args[..MAX_DISPLAYED_ARGS / 2], &args[args.len() - 2..])
    } else {
        (args, &[][..])
    };
    let dots = (!last.is_empty()).then_some("...");
    let args: Vec<&str> = first
        .iter()
        .copied()
        .chain(dots)
        .chain(last.iter().copied())
        .collect();
    format!("arustio {}", args.join(" "))
}

fn lossy(bytes: &[u8]) -> String {
    String::from_utf8_lossy(bytes).into_owned()
}

/// Returns the number of metadata retries that `--verbose` printed to stderr at the end of a
/// command.
fn parse_retry_count(stderr: &str) -> u64 {
    let prefix = "metadata requests retried: ";
    let counts = stderr
        .lines()
        .filter_map(|line| line.strip_prefix(prefix)?.parse::<u64>().ok());
    counts.sum()
}

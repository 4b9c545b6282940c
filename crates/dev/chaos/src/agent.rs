//! The process on a client host, which executes operations through the library, the CLI or a FUSE mount.
//!
//! It reads requests from stdin, runs them concurrently and writes the replies to stdout. The
//! mapping of errors to replies encodes the guarantees of `docs/semantics.md`: an error is
//! [`Reply::Failed`] only where the operation is guaranteed to have no effect, and the checker then
//! holds it to that. No fault changes a user or a grant, so an error that reports missing access is
//! never retried.

use std::fs::{self, File};
use std::io::{self, Write as _};
use std::path::{Path, PathBuf};
use std::process::Stdio;
use std::sync::Arc;

use anyhow::{Context as _, Result, bail};
use arustio_client::{
    Builder, Client, ClientConfig, CreateOptions, DeleteOptions, ErrorKind, FileSystem as _,
    FsError, FsPath, ListOptions, ObjectsMove, OpenOptions, Precondition, RenameOptions,
};
use arustio_testkit::processes::{ArustioCommand, Process};
use arustio_testkit::wait::retry_for;
use futures::TryStreamExt as _;
use rustix::fs::{CWD, RenameFlags};
use serde::{Deserialize, Serialize};
use tokio::io::AsyncWriteExt as _;

use crate::content;
use crate::increment;
use crate::operation::{Operation, ROOT, Reply, TREE_FILES};
use crate::wait::RECOVERY_LIMIT;

/// How a client accesses the file system.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize, Deserialize)]
pub(crate) enum Interface {
    Library,
    Cli,
    Mount,
}

#[derive(Debug, Serialize, Deserialize)]
pub(crate) struct AgentConfig {
    pub(crate) interface: Interface,
    pub(crate) servers: Vec<String>,
    /// The access token of the client's user.
    pub(crate) token: String,
    /// Whether that user has a `write` grant. Otherwise it has a `read` grant.
    pub(crate) may_write: bool,
    /// The directory that serves as the simulated client host's local disk.
    pub(crate) home: PathBuf,
}

enum Backend {
    Library(Client),
    Cli(ArustioCommand),
    Mount { dir: PathBuf, _daemon: Process },
}

/// Runs the agent, the process that executes file system operations on a client host. Prints one
/// line when it is ready, and then serves requests from stdin until EOF.
pub(crate) async fn run(bin_dir: &Path, config: AgentConfig) -> Result<()> {
    let backend = Arc::new(Backend::start(bin_dir, &config).await?);
    println!("ready");
    // This blocks only the main thread, which runs no other task.
    for line in io::stdin().lines() {
        let (id, operation): (u64, Operation) = serde_json::from_str(&line?)?;
        let task = tokio::spawn(Arc::clone(&backend).execute(operation));
        tokio::spawn(async move {
            let reply = task.await;
            let reply = reply.unwrap_or_else(|panic| Reply::Violation(panic.to_string()));
            println!("{}", serde_json::json!([id, reply]));
        });
    }
    Ok(())
}

impl Backend {
    async fn start(bin_dir: &Path, config: &AgentConfig) -> Result<Self> {
        // With the boot ID of the block nodes, the client would bypass the network to read blocks. Mounts
        // are private to this host, because `ip netns exec` creates a mount namespace.
        let boot_id = config.home.join("boot_id");
        fs::write(&boot_id, format!("{:032x}\n", rand::random::<u128>()))?;
        rustix::mount::mount_bind(&boot_id, "/proc/sys/kernel/random/boot_id")?;
        let cli = ArustioCommand::new(bin_dir, &config.servers.join(","), &config.home);
        let cli = cli.with_token(&config.token);
        match config.interface {
            Interface::Library => {
                tracing_subscriber::fmt().with_writer(io::stderr).init();
                let connect = async || {
                    let builder = Builder::new().config(ClientConfig::new().token(&*config.token));
                    Ok(builder.addresses(&config.servers).connect().await?)
                };
                Ok(Self::Library(retry_for(RECOVERY_LIMIT, connect).await?))
            }
            Interface::Cli => Ok(Self::Cli(cli)),
            Interface::Mount => {
                let dir = config.home.join("mount");
                fs::create_dir_all(&dir)?;
                let mut command = cli.command();
                command.env("XDG_CACHE_HOME", config.home.join("cache"));
                command.args(["fuse", "mount", "--foreground"]);
                let mut daemon = Process::spawn("the FUSE mount", command.arg(&dir).arg(ROOT))?;
                daemon.first_line().await?;
                Ok(Self::Mount {
                    dir,
                    _daemon: daemon,
                })
            }
        }
    }

    async fn execute(self: Arc<Self>, operation: Operation) -> Reply {
        let reply = match &*self {
            Self::Library(fs) => Ok(call_library(fs, &operation)
                .await
                .unwrap_or_else(|error| classify(&operation, error.kind(), error.to_string()))),
            Self::Cli(cli) => call_cli(cli, &operation).await,
            Self::Mount { dir, .. } => Ok(tokio::task::block_in_place(|| {
                call_mount(dir, &operation)
                    .unwrap_or_else(|error| classify_errno(&operation, &error))
            })),
        };
        reply.unwrap_or_else(|error| Reply::Violation(format!("{error:#}")))
    }
}

fn verified(bytes: &[u8]) -> Reply {
    match content::verify(bytes) {
        Ok(token) => Reply::Content(token),
        Err(error) => Reply::Violation(format!("read {error}")),
    }
}

/// Converts an error of the client library or the CLI to a reply, which is `Failed` only if the
/// operation is guaranteed to have had no effect.
fn classify(operation: &Operation, kind: ErrorKind, message: String) -> Reply {
    match (operation, kind) {
        (_, ErrorKind::Internal | ErrorKind::Corrupt) => Reply::Violation(message),
        (_, ErrorKind::Unauthenticated | ErrorKind::PermissionDenied) => Reply::Denied(message),
        (_, ErrorKind::NotFound) => Reply::NotFound,
        // Another writer has created the file since it was opened.
        (
            Operation::Write {
                overwrite: true, ..
            },
            ErrorKind::AlreadyExists,
        ) => Reply::Failed(message),
        (_, ErrorKind::AlreadyExists) => Reply::Exists,
        (Operation::Read { .. } | Operation::ReadCached { .. } | Operation::List { .. }, _) => {
            Reply::Failed(message)
        }
        // Only `Unknown` leaves the outcome of a write open.
        (Operation::Write { .. }, kind) if kind != ErrorKind::Unknown => Reply::Failed(message),
        _ => Reply::Unknown(message),
    }
}

/// Converts the error of a system call to a reply, which is `Failed` only if the operation is
/// guaranteed to have had no effect.
fn classify_errno(operation: &Operation, error: &io::Error) -> Reply {
    let message = error.to_string();
    match (operation, error.kind()) {
        (_, io::ErrorKind::NotConnected | io::ErrorKind::ConnectionAborted) => {
            Reply::Violation(format!("the FUSE daemon has exited: {message}"))
        }
        (_, io::ErrorKind::PermissionDenied) => Reply::Denied(message),
        (_, io::ErrorKind::NotFound) => Reply::NotFound,
        // `O_EXCL` also fails while another client is writing the name, and that write may still abort.
        (Operation::Write { .. }, io::ErrorKind::AlreadyExists) => Reply::Failed(message),
        (_, io::ErrorKind::AlreadyExists) => Reply::Exists,
        (Operation::Read { .. }, _) => Reply::Failed(message),
        _ => Reply::Unknown(message),
    }
}

/// Returns the namespace path for a path relative to [`ROOT`].
pub(crate) fn fs_path(path: &str) -> Result<FsPath, FsError> {
    Ok(FsPath::new(&format!("{ROOT}/{path}"))?)
}

/// Runs an operation through the library.
pub(crate) async fn call_library(fs: &Client, operation: &Operation) -> Result<Reply, FsError> {
    let write = async |path: &str, token, options| {
        let mut writer = fs.create_with(&fs_path(path)?, options).await?;
        writer.write(content::generate(token).into()).await?;
        writer.commit().await
    };
    match operation {
        Operation::Write {
            path,
            token,
            overwrite,
        } => {
            let options = CreateOptions::new().precondition(Precondition::overwrite_if(*overwrite));
            write(path, *token, options).await?;
        }
        Operation::CreateTree { path, token } => {
            let staging = format!("staging/{token}");
            for file in TREE_FILES {
                let options = CreateOptions::new().parents(true);
                if let Err(error) = write(&format!("{staging}/{file}"), *token, options).await {
                    // The tree was not renamed to `path`, whatever the outcome of this write.
                    return Ok(match classify(operation, error.kind(), error.to_string()) {
                        denied @ Reply::Denied(_) => denied,
                        _ => Reply::Failed(error.to_string()),
                    });
                }
            }
            let options = RenameOptions::new().objects(ObjectsMove::ByServer);
            fs.rename_with(&fs_path(&staging)?, &fs_path(path)?, options)
                .await?;
        }
        Operation::Read { path } | Operation::ReadCached { path } => {
            let reader = fs
                .open_with(&fs_path(path)?, OpenOptions::default())
                .await?;
            let buffers: Vec<_> = reader.stream(0..u64::MAX).try_collect().await?;
            let reply = verified(&buffers.concat());
            let stats = reader.stats();
            let must_hit = matches!(
                (operation, &reply),
                (Operation::ReadCached { .. }, Reply::Content(_))
            );
            if must_hit && stats.cache_bytes == 0 {
                return Ok(Reply::Failed(format!(
                    "{path} was not read from the cache: {stats:?}"
                )));
            }
            return Ok(reply);
        }
        Operation::Increment => return increment::with_library(fs).await,
        Operation::List { path } => {
            let entries = fs.list(&fs_path(path)?, ListOptions::default());
            let names = entries.map_ok(|entry| file_name(entry.path.as_str()));
            return Ok(Reply::Entries(names.try_collect().await?));
        }
        Operation::Delete { path } => {
            let options = DeleteOptions::new().recursive(true);
            fs.delete(&fs_path(path)?, options).await?;
        }
        Operation::Rename {
            from,
            to,
            overwrite,
        } => {
            let options = RenameOptions::new().replace(*overwrite);
            fs.rename_with(&fs_path(from)?, &fs_path(to)?, options)
                .await?;
        }
    }
    Ok(Reply::Done)
}

fn file_name(path: &str) -> String {
    path.rsplit('/').next().unwrap_or(path).to_owned()
}

async fn call_cli(cli: &ArustioCommand, operation: &Operation) -> Result<Reply> {
    let full = |path: &str| format!("{ROOT}/{path}");
    let force = |overwrite: &bool| overwrite.then_some("--force");
    let mut input = Vec::new();
    let mut command = cli.command();
    command.args(["--quiet", "fs"]);
    match operation {
        Operation::Write {
            path,
            token,
            overwrite,
        } => {
            input = content::generate(*token);
            command.arg("copy-from-local").args(force(overwrite));
            command.args(["-", &full(path)])
        }
        Operation::Read { path } => command.args(["cat", &full(path)]),
        Operation::List { path } => command.args(["ls", "--json", &full(path)]),
        Operation::Delete { path } => command.args(["rm", &full(path)]),
        Operation::Rename {
            from,
            to,
            overwrite,
        } => {
            command.arg("mv").args(force(overwrite));
            command.args([full(from), full(to)])
        }
        Operation::CreateTree { .. } | Operation::ReadCached { .. } | Operation::Increment => {
            bail!("the CLI cannot run {operation:?}")
        }
    };
    command.stdin(Stdio::piped());
    command.stdout(Stdio::piped()).stderr(Stdio::piped());
    let mut child = command.spawn().context("cannot start the CLI")?;
    let mut stdin = child.stdin.take().context("the CLI has no stdin")?;
    // A command that fails early closes the pipe, and its exit status reports why.
    let feed = async move { stdin.write_all(&input).await };
    let output = tokio::join!(feed, child.wait_with_output()).1?;
    if !output.status.success() {
        let message = String::from_utf8_lossy(&output.stderr).trim().to_owned();
        let mut kinds = ErrorKind::ALL.iter();
        let kind = kinds.find(|kind| message.contains(&format!("error[{}]", kind.name())));
        let kind = kind.with_context(|| format!("the CLI ended with {}: {message}", output.status));
        return Ok(classify(operation, *kind?, message));
    }
    Ok(match operation {
        Operation::Read { .. } => verified(&output.stdout),
        Operation::List { .. } => {
            let mut names = Vec::new();
            for entry in serde_json::Deserializer::from_slice(&output.stdout).into_iter() {
                let entry: serde_json::Value = entry?;
                names.push(file_name(entry["path"].as_str().context("no path")?));
            }
            Reply::Entries(names)
        }
        _ => Reply::Done,
    })
}

fn call_mount(dir: &Path, operation: &Operation) -> io::Result<Reply> {
    match operation {
        Operation::Write {
            path,
            token,
            overwrite,
        } => {
            let mut file = if *overwrite {
                File::create(dir.join(path))?
            } else {
                File::create_new(dir.join(path))?
            };
            let written = file.write_all(&content::generate(*token));
            // `close` publishes the file, and dropping it would discard the result.
            let closed = nix::unistd::close(file);
            if let Err(error) = written {
                // After a failed `write`, the stored version stays.
                return Ok(Reply::Failed(format!("write: {error}")));
            }
            closed?;
        }
        Operation::Read { path } => return Ok(verified(&fs::read(dir.join(path))?)),
        Operation::Increment => return increment::with_mount(dir),
        Operation::Delete { path } => fs::remove_file(dir.join(path))?,
        Operation::Rename {
            from,
            to,
            overwrite,
        } => {
            let flags = if *overwrite {
                RenameFlags::empty()
            } else {
                RenameFlags::NOREPLACE
            };
            rustix::fs::renameat_with(CWD, dir.join(from), CWD, dir.join(to), flags)?;
        }
        Operation::List { .. } | Operation::CreateTree { .. } | Operation::ReadCached { .. } => {
            return Ok(Reply::Violation(format!(
                "a mount cannot run {operation:?}"
            )));
        }
    }
    Ok(Reply::Done)
}

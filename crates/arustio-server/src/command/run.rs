//! The entry point of the binary: loads the settings, starts the server, prints its addresses and
//! waits for shutdown.
//!
//! Results (`--print-config`, the `ready:` line) go to stdout, and everything else goes to stderr.
//! The first signal starts a graceful shutdown, and a second one exits immediately. A fatal error
//! in the metadata node makes the process exit with code 1.

use std::collections::BTreeMap;
use std::io::{self, Write as _};
use std::process::ExitCode;
use std::time::Duration;

use arustio_meta_service::Engine;
use arustio_service::data_dir::{create_key_file, write_line};
use arustio_service::error::ServerError;
use arustio_types::Classify as _;
use clap::CommandFactory as _;
use rustix::process::{Resource, Rlimit, getrlimit, setrlimit};
use tokio::runtime::{self, Runtime};
use tokio::signal::unix::{Signal, SignalKind, signal};

use crate::command::output::print_stdout;
use crate::command::{health, join_token, offline, telemetry};
use crate::config;
use crate::config::CheckedServer;
use crate::config::args::{Args, ServerCommand};
use crate::lifecycle::server::Server;

/// How long to wait at exit for runtime threads that are still running abandoned tasks.
const RUNTIME_SHUTDOWN_TIMEOUT: Duration = Duration::from_secs(2);
/// How long an idle blocking thread lives. Tokio wakes these threads in turn, so with its default of
/// 10 s, a light load keeps all threads of a past burst alive. The allocator retains about 4 MiB for
/// each.
const IDLE_THREAD_TIMEOUT: Duration = Duration::from_millis(100);
/// Exit code when a second signal interrupts the graceful shutdown.
const EXIT_INTERRUPTED: u8 = 130;

/// Runs `arustio-server` with the given arguments and returns its exit code. Errors are printed to
/// stderr.
pub fn main(args: &Args) -> ExitCode {
    match start(args) {
        Ok(code) => code,
        Err(error) => {
            let kind = error.kind();
            // If stderr is closed, the error cannot be reported anywhere.
            let _ = writeln!(io::stderr(), "error[{kind}]: {error}");
            ExitCode::from(kind.exit_code())
        }
    }
}

fn start(args: &Args) -> Result<ExitCode, ServerError> {
    if args.version {
        let engine = Engine::default().describe();
        let version = env!("CARGO_PKG_VERSION");
        print_stdout(&format!("arustio-server {version} ({engine})\n"))?;
        return Ok(ExitCode::SUCCESS);
    }
    if let Some(ServerCommand::Completions { shell }) = args.command {
        let mut script = Vec::new();
        clap_complete::generate(shell, &mut Args::command(), "arustio-server", &mut script);
        print_stdout(&String::from_utf8_lossy(&script))?;
        return Ok(ExitCode::SUCCESS);
    }
    if let Some(path) = &args.make_key {
        create_key_file(path)?;
        print_stdout(&format!(
            "created the cluster key {}; copy it to every metadata server and keep it secret\n",
            path.display()
        ))?;
        return Ok(ExitCode::SUCCESS);
    }
    let env = environment();
    let loaded = config::load(args, &env)?;
    if args.print_config {
        // A store URI with credentials is invalid, and must not be printed.
        loaded.config.identity.parsed_stores()?;
        loaded.config.backup.check()?;
        print_stdout(&config::print(&loaded)?)?;
        return Ok(ExitCode::SUCCESS);
    }
    if let Some(ServerCommand::Health { ready }) = &args.command {
        return health::run(loaded.config.health_address()?, *ready);
    }
    if let Some(ServerCommand::JoinToken {
        role,
        expires,
        output,
    }) = &args.command
    {
        let token = join_token::offline(&loaded.config, args.key_file.as_deref(), role, *expires)?;
        match output {
            Some(path) => write_line(path, &token, 0o600)?,
            None => print_stdout(&format!("{token}\n"))?,
        }
        return Ok(ExitCode::SUCCESS);
    }
    telemetry::install(&loaded.config.log, env.get("ARUSTIO_LOG"))?;
    if let Some(ServerCommand::Metadata { verb }) = &args.command {
        // These commands must work under any cluster settings, so the settings are not validated.
        return offline::run(verb, &loaded.config);
    }
    let is_init = loaded.is_init_requested();
    let remembered = loaded.to_remember()?;
    let mut checked = loaded.config.validate()?;
    checked.remembered = remembered;
    raise_open_file_limit();
    let runtime = build_runtime().map_err(ServerError::start("start the runtime threads"))?;
    let code = runtime.block_on(serve(checked, is_init));
    // Any remaining task is either finished or safe to retry. But tasks hold the engines, and
    // RocksDB aborts if it is used while the process exits, so drop the tasks first.
    runtime.shutdown_timeout(RUNTIME_SHUTDOWN_TIMEOUT);
    code
}

fn build_runtime() -> io::Result<Runtime> {
    runtime::Builder::new_multi_thread()
        .thread_keep_alive(IDLE_THREAD_TIMEOUT)
        .enable_all()
        .build()
}

/// Raises the soft limit on open files to the hard limit, because each block in memory uses a file
/// descriptor.
fn raise_open_file_limit() {
    let limit = getrlimit(Resource::Nofile);
    let raised = Rlimit {
        current: limit.maximum,
        ..limit
    };
    if let Err(error) = setrlimit(Resource::Nofile, raised) {
        tracing::info!("failed to raise the open file limit: {error}");
    }
}

async fn serve(checked: CheckedServer, is_init: bool) -> Result<ExitCode, ServerError> {
    let mut signals = Signals::new()?;
    let mut server = tokio::select! {
        server = Server::open(checked, Engine::default()) => server?,
        () = signals.next() => return Ok(ExitCode::SUCCESS),
    };
    // Handle signals even while the server is still waiting for its peers.
    let result = tokio::select! {
        result = run_until_failure(&mut server, is_init) => result,
        () = signals.next() => Ok(ExitCode::SUCCESS),
    };
    tracing::info!("stopping");
    tokio::select! {
        () = server.stop() => {
            tracing::info!("stopped");
            result
        }
        () = signals.next() => Ok(ExitCode::from(EXIT_INTERRUPTED)),
    }
}

/// Waits until the server is ready, prints the `ready:` line, and then waits for a fatal error.
/// With `is_init`, it also prints how other servers join.
async fn run_until_failure(server: &mut Server, is_init: bool) -> Result<ExitCode, ServerError> {
    server.ready().await?;
    let instructions = if is_init {
        join_token::instructions(server).await
    } else {
        String::new()
    };
    let ready = server.ready_line();
    print_stdout(&format!("{ready}\n{instructions}"))?;
    let error = server.failed().await;
    tracing::error!("{error}; shutting down because this error is fatal");
    Ok(ExitCode::from(1))
}

struct Signals {
    terminate: Signal,
    interrupt: Signal,
}

impl Signals {
    fn new() -> Result<Self, ServerError> {
        let listen = |kind| signal(kind).map_err(ServerError::start("listen for signals"));
        Ok(Self {
            terminate: listen(SignalKind::terminate())?,
            interrupt: listen(SignalKind::interrupt())?,
        })
    }

    async fn next(&mut self) {
        tokio::select! {
            _ = self.terminate.recv() => {}
            _ = self.interrupt.recv() => {}
        }
    }
}

fn environment() -> BTreeMap<String, String> {
    let text = |(name, value): (std::ffi::OsString, std::ffi::OsString)| {
        Some((name.into_string().ok()?, value.into_string().ok()?))
    };
    std::env::vars_os().filter_map(text).collect()
}

#[cfg(test)]
mod tests {
    use std::cell::RefCell;
    use std::sync::{Arc, Barrier};

    use super::*;

    #[test]
    fn threads_of_a_burst_exit_under_a_light_load() {
        const THREADS: usize = 32;
        thread_local! {
            static HELD: RefCell<Option<Arc<Barrier>>> = const { RefCell::new(None) };
        }
        let runtime = build_runtime().unwrap();
        let barrier = Arc::new(Barrier::new(THREADS + 1));
        for _ in 0..THREADS {
            let barrier = Arc::clone(&barrier);
            runtime.spawn_blocking(move || {
                barrier.wait();
                HELD.set(Some(barrier));
            });
        }
        barrier.wait();
        // Each thread holds one reference until it exits.
        let mut calls = 0;
        while Arc::strong_count(&barrier) > THREADS / 2 {
            assert!(calls < 1000, "the threads are still alive");
            runtime.block_on(async {
                tokio::task::spawn_blocking(|| ()).await.unwrap();
                tokio::time::sleep(Duration::from_millis(25)).await;
            });
            calls += 1;
        }
    }
}

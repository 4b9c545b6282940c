//! From the command line to an exit code.
//!
//! One place decides how a command ends: 0, the code of an error's kind, 2 for a
//! line that cannot be understood, 130 for ctrl-C. A first ctrl-C ends the work in
//! order (an upload is aborted, its intent cleared), a second one at once.

use std::error::Error;
use std::io::IsTerminal;
use std::process::ExitCode;

use arustio_client::FsError;
use arustio_types::ErrorKind;
use clap::error::ErrorKind as ClapError;
use clap::{CommandFactory, Parser};
use tracing_subscriber::filter::{LevelFilter, Targets};
use tracing_subscriber::prelude::*;

use crate::args::{Cli, CommandGroup, FuseCommand, Global};
use crate::command;
use crate::config;
use crate::connect::Connection;
use crate::habits;
use crate::output::Output;

const INTERRUPTED: u8 = 130;

/// Parses the arguments of this process, runs, reports; returns the exit code.
pub fn main() -> ExitCode {
    // With huge pages each thread that has ever read a file keeps megabytes. Where this is refused the
    // command only needs more memory.
    let _ = rustix::thread::disable_transparent_huge_pages(true);
    let typed = habits::complete(std::env::args_os());
    let cli = match Cli::try_parse_from(&typed) {
        Ok(cli) => cli,
        Err(error) => return usage(&error),
    };
    if let CommandGroup::Fuse {
        verb: FuseCommand::Mount(args),
    } = &cli.command
        && !args.foreground
    {
        if let Err(error) = arustio_fuse::background::close_inherited(args.fd) {
            let message = format!("cannot see which files are open: {error}");
            return report(&FsError::new(ErrorKind::Internal, message), false);
        }
        if !args.detached {
            return command::fuse::in_background(typed);
        }
    }
    telemetry(&cli.global);
    let runtime = match tokio::runtime::Builder::new_multi_thread()
        .worker_threads(workers(&cli.command))
        .enable_all()
        .build()
    {
        Ok(runtime) => runtime,
        Err(error) => {
            let message = format!("cannot start: {error}");
            return report(&FsError::new(ErrorKind::Internal, message), false);
        }
    };
    let verbose = cli.global.verbose;
    let ended = runtime.block_on(run(cli));
    // Reads of a terminal or a pipe cannot be cancelled; nobody waits for them.
    runtime.shutdown_background();
    match ended {
        Ok(code) => ExitCode::from(code),
        Err(error) => report(&error, verbose),
    }
}

/// A mount shares the processors with its programs and with the threads that take the kernel's requests.
/// More workers would mostly wake one another.
fn workers(command: &CommandGroup) -> usize {
    let processors = std::thread::available_parallelism().map_or(1, usize::from);
    match command {
        CommandGroup::Fuse { .. } => processors.div_ceil(2),
        _ => processors,
    }
}

async fn run(mut cli: Cli) -> Result<u8, FsError> {
    match cli.command {
        CommandGroup::Version => {
            println!("arustio {}", env!("CARGO_PKG_VERSION"));
            Ok(0)
        }
        CommandGroup::Completions { shell } => {
            let mut tree = Cli::command();
            clap_complete::generate(shell, &mut tree, "arustio", &mut std::io::stdout());
            Ok(0)
        }
        CommandGroup::Fs { verb } => {
            let mut config = config::load_for_one_pass(&cli.global)?;
            config.read.cache &= !verb.no_cache();
            let connection = Connection::open(&cli.global, config).await?;
            let work = command::fs(&connection, &cli.global, verb);
            interruptible(&connection, work).await
        }
        CommandGroup::Fuse { verb } => Box::pin(command::fuse::run(&mut cli.global, verb)).await,
        CommandGroup::Admin { verb } => tokio::select! {
            ended = Box::pin(command::admin::run(&cli.global, verb)) => ended,
            _ = tokio::signal::ctrl_c() => Ok(INTERRUPTED),
        },
        CommandGroup::Bench { no_limit, workload } => {
            let connection = Connection::open(&cli.global, config::load(&cli.global)?).await?;
            let work = command::bench::run(&connection, &cli.global, workload, !no_limit);
            interruptible(&connection, work).await
        }
    }
}

/// Runs `work` until it ends or ctrl-C; either way the connection is closed in order.
async fn interruptible(
    connection: &Connection,
    work: impl Future<Output = Result<u8, FsError>>,
) -> Result<u8, FsError> {
    let ended = {
        // Boxed: the work of a command is a large future.
        let work = Box::pin(work);
        tokio::select! {
            ended = work => Some(ended),
            _ = tokio::signal::ctrl_c() => None,
        }
    };
    let Some(ended) = ended else {
        eprintln!("interrupted, cleaning up (ctrl-C again ends at once)");
        tokio::select! {
            closed = connection.close() => closed?,
            _ = tokio::signal::ctrl_c() => {}
        }
        return Ok(INTERRUPTED);
    };
    let closed = connection.close().await;
    let code = ended?;
    closed.map(|()| code)
}

/// Clap's own text is good; its help goes to stdout and is no error.
fn usage(error: &clap::Error) -> ExitCode {
    match habits::hint(error) {
        Some(hint) => eprintln!("error: {hint}"),
        None => drop(error.print()),
    }
    match error.kind() {
        ClapError::DisplayHelp | ClapError::DisplayVersion => ExitCode::SUCCESS,
        _ => ExitCode::from(2),
    }
}

fn report(error: &FsError, verbose: bool) -> ExitCode {
    if error.message() == Output::CLOSED {
        // Whoever read our output has seen enough, as in `arustio fs cat f | head`.
        return ExitCode::SUCCESS;
    }
    eprintln!("error[{}]: {error}", error.kind());
    if verbose {
        let mut cause = error.source();
        while let Some(inner) = cause {
            eprintln!("  caused by: {inner}");
            cause = inner.source();
        }
    }
    ExitCode::from(error.exit_code())
}

/// Logs go to stderr, and only when somebody asks.
fn telemetry(global: &Global) {
    let usual = match global.verbose {
        true => LevelFilter::INFO,
        false => LevelFilter::ERROR,
    };
    let asked = std::env::var("ARUSTIO_LOG").ok();
    let filter = asked.and_then(|text| text.parse::<Targets>().ok());
    let lines = tracing_subscriber::fmt::layer()
        .with_writer(std::io::stderr)
        .with_ansi(std::io::stderr().is_terminal() && std::env::var_os("NO_COLOR").is_none())
        .with_filter(filter.unwrap_or_else(|| {
            // Programs on a mount are told a number; the log has the words.
            let lines = Targets::new().with_default(usual);
            lines.with_target("arustio_fuse", usual.max(LevelFilter::WARN))
        }));
    tracing_subscriber::registry().with(lines).init();
}

//! The CLI's entry point: parses the command line, runs the subcommand and chooses the exit code.
//!
//! The exit code is 0 on success, the error kind's code on failure, 2 for a usage error and 130
//! after Ctrl-C. The first Ctrl-C stops the work gracefully (an upload is aborted and its intent
//! cleared); a second one exits immediately.

use std::error::Error;
use std::ffi::OsString;
use std::process::ExitCode;

use arustio_client::FsError;
use arustio_client_core::telemetry::slow_log::{self, SlowLog};
use arustio_types::ErrorKind;
use arustio_types::text::LogLines;
use arustio_types::unit::parse_duration;
use arustio_ufs::redact::{find_misplaced_token, redact_usage_error};
use clap::error::{ContextKind, ContextValue, ErrorKind as ClapError};
use clap::{CommandFactory, Parser};
use futures::future::LocalBoxFuture;
use tracing_subscriber::filter::{LevelFilter, Targets};
use tracing_subscriber::prelude::*;

use crate::args::{Cli, CommandGroup, FuseCommand, MOUNT_OPTION_TIP};
use crate::command;
use crate::compat;
use crate::config;
use crate::connect::Connection;
use crate::output::{Output, error_line, printable};

/// The exit code after Ctrl-C.
pub const EXIT_INTERRUPTED: u8 = 130;

/// Parses this process's arguments, runs the subcommand, prints any error and returns the exit
/// code.
pub fn main() -> ExitCode {
    // With transparent huge pages, every thread that has read a file retains megabytes of memory.
    // If this call fails, the CLI only uses more memory.
    let _ = rustix::thread::disable_transparent_huge_pages(true);
    let typed_args: Vec<_> = std::env::args_os().collect();
    if let Some(position) = find_misplaced_token(&typed_args) {
        eprintln!(
            "error: argument {position} contains a token, which other users can see in the \
             process list; use `arustio login`, ARUSTIO_TOKEN or --token-file FILE"
        );
        return ExitCode::from(2);
    }
    let raw_args = compat::normalize_args(typed_args.iter().cloned());
    let cli = match Cli::try_parse_from(&raw_args) {
        Ok(cli) => cli,
        Err(error) => return report_usage_error(error, &typed_args),
    };
    if let CommandGroup::Fuse {
        verb: FuseCommand::Mount(args),
    } = &cli.command
        && !args.foreground
    {
        if let Err(error) = arustio_fuse::background::close_inherited(args.fd) {
            let message = format!("cannot list the inherited file descriptors: {error}");
            return report(&FsError::new(ErrorKind::Internal, message), false);
        }
        if !args.detached {
            return command::fuse::in_background(raw_args, args);
        }
    }
    let slow_log = create_slow_log(&cli);
    init_logging(&cli, &slow_log);
    let runtime = match tokio::runtime::Builder::new_multi_thread()
        .worker_threads(workers(&cli.command))
        .enable_all()
        .build()
    {
        Ok(runtime) => runtime,
        Err(error) => {
            let message = format!("cannot start the async runtime: {error}");
            return report(&FsError::new(ErrorKind::Internal, message), false);
        }
    };
    let verbose = cli.global.verbose;
    let result = runtime.block_on(run(cli, slow_log));
    // Reads from a terminal or a pipe cannot be canceled, so do not wait for them.
    runtime.shutdown_background();
    match result {
        Ok(code) => ExitCode::from(code),
        Err(error) => report(&error, verbose),
    }
}

/// Limits the workers of a mount with `--fd`. On Kubernetes, a hundred of those share one PID limit.
const MAX_VOLUME_WORKERS: usize = 8;

/// Returns the number of runtime worker threads: one per CPU, or half as many for a FUSE mount.
///
/// A mount shares the CPUs with the applications that use it and with the threads that receive
/// kernel requests. More workers would mostly wake each other.
fn workers(command: &CommandGroup) -> usize {
    let cpus = std::thread::available_parallelism().map_or(1, usize::from);
    match command {
        CommandGroup::Fuse {
            verb: FuseCommand::Mount(args),
        } if args.fd.is_some() => cpus.div_ceil(2).min(MAX_VOLUME_WORKERS),
        CommandGroup::Fuse { .. } => cpus.div_ceil(2),
        _ => cpus,
    }
}

async fn run(mut cli: Cli, slow_log: SlowLog) -> Result<u8, FsError> {
    match cli.command {
        CommandGroup::Version => {
            println!("arustio {}", env!("CARGO_PKG_VERSION"));
            Ok(0)
        }
        CommandGroup::PrintConfig => {
            let mut out = Output::new(cli.global.json);
            out.bytes(config::format_effective(&cli.global)?.as_bytes())?;
            out.flush().map(|()| 0)
        }
        CommandGroup::Completions { shell } => {
            let mut command = Cli::command();
            clap_complete::generate(shell, &mut command, "arustio", &mut std::io::stdout());
            Ok(0)
        }
        CommandGroup::Login => tokio::select! {
            result = Box::pin(command::login::login(&cli.global)) => result,
            _ = tokio::signal::ctrl_c() => Ok(EXIT_INTERRUPTED),
        },
        CommandGroup::Logout => command::login::logout(&cli.global),
        CommandGroup::Whoami => Box::pin(command::login::whoami(&cli.global)).await,
        CommandGroup::Fs { verb } => {
            let mut config = config::load_for_one_pass(&cli.global)?;
            config.read.cache &= !verb.no_cache();
            let connection = Connection::open(&cli.global, config).await?;
            let work = command::fs(&connection, &cli.global, verb);
            interruptible(&connection, Box::pin(work)).await
        }
        CommandGroup::S3 { verb } => {
            let connection = Connection::open(&cli.global, config::load(&cli.global)?).await?;
            let work = command::s3::run(connection.fs(), &cli.global, verb);
            interruptible(&connection, Box::pin(work)).await
        }
        CommandGroup::Fuse { verb } => {
            Box::pin(command::fuse::run(&mut cli.global, verb, slow_log)).await
        }
        CommandGroup::Admin { verb } => tokio::select! {
            result = Box::pin(command::admin::run(&cli.global, verb)) => result,
            _ = tokio::signal::ctrl_c() => Ok(EXIT_INTERRUPTED),
        },
        CommandGroup::Bench { workload } => {
            let connection = Connection::open(&cli.global, config::load(&cli.global)?).await?;
            let work = command::bench::run(&connection, &cli.global, workload);
            interruptible(&connection, Box::pin(work)).await
        }
    }
}

/// Runs `work` until it completes or the user presses Ctrl-C, then closes the connection
/// gracefully.
async fn interruptible(
    connection: &Connection,
    work: LocalBoxFuture<'_, Result<u8, FsError>>,
) -> Result<u8, FsError> {
    let result = tokio::select! {
        result = work => Some(result),
        _ = tokio::signal::ctrl_c() => None,
    };
    let Some(result) = result else {
        eprintln!("interrupted, cleaning up (press Ctrl-C again to exit immediately)");
        tokio::select! {
            closed = connection.close() => closed?,
            _ = tokio::signal::ctrl_c() => {}
        }
        return Ok(EXIT_INTERRUPTED);
    };
    let closed = connection.close().await;
    let code = result?;
    closed.map(|()| code)
}

/// Prints a clap error without option values and tokens, or a hint if one applies, and returns the
/// exit code. `--help` and `--version` go to stdout and succeed.
fn report_usage_error(mut error: clap::Error, typed_args: &[OsString]) -> ExitCode {
    compat::drop_unlikely_suggestions(&mut error);
    let rejected = [
        ContextKind::InvalidValue,
        ContextKind::InvalidSubcommand,
        ContextKind::InvalidArg,
    ];
    let rejected = rejected.into_iter().find_map(|kind| error.get(kind));
    let rejected = rejected.map(ToString::to_string).unwrap_or_default();
    // In a command that takes mount options, any argument may be the value of a mistyped option.
    let has_mount_options = typed_args.iter().any(|text| {
        matches!(
            text.to_str(),
            Some("mount" | "update-mount" | "updateMount" | "-o")
        )
    });
    if error.kind() == ClapError::UnknownArgument && !rejected.starts_with('-') && has_mount_options
    {
        let tips = ContextValue::StyledStrs(vec![MOUNT_OPTION_TIP.into()]);
        error.insert(ContextKind::Suggested, tips);
    }
    let redacted = redact_usage_error(&error.to_string(), &rejected, typed_args);
    match (compat::hint(&error), redacted) {
        (Some(hint), _) => eprintln!("error: {hint}"),
        (None, Some(redacted)) => eprint!("{redacted}"),
        (None, None) => drop(error.print()),
    }
    match error.kind() {
        ClapError::DisplayHelp | ClapError::DisplayVersion => ExitCode::SUCCESS,
        _ => ExitCode::from(2),
    }
}

fn report(error: &FsError, verbose: bool) -> ExitCode {
    if error.message() == Output::CLOSED {
        // The reader closed the pipe, as in `arustio fs cat f | head`. That is not an error.
        return ExitCode::SUCCESS;
    }
    print_escaped(&error_line(error));
    if verbose {
        let mut cause = error.source();
        while let Some(inner) = cause {
            print_escaped(&format!("  caused by: {inner}"));
            cause = inner.source();
        }
    }
    ExitCode::from(error.exit_code())
}

/// Prints `text` to stderr as one line.
fn print_escaped(text: &str) {
    eprintln!("{}", printable(text));
}

/// Returns the log of slow operations, with the threshold that the command line selects.
fn create_slow_log(cli: &Cli) -> SlowLog {
    let threshold = cli.global.slow_threshold;
    if let CommandGroup::Fuse {
        verb: FuseCommand::Mount(args),
    } = &cli.command
    {
        // The mount reports a malformed option.
        let option = args.option("slow_threshold");
        let option = option.and_then(|text| parse_duration(text).ok());
        return SlowLog::for_mount(option.or(threshold).unwrap_or(slow_log::DEFAULT_THRESHOLD));
    }
    let default = cli.global.verbose.then_some(slow_log::DEFAULT_THRESHOLD);
    SlowLog::new(threshold.or(default).unwrap_or_default())
}

/// Sets up logging to stderr. By default only errors, FUSE warnings and a mount's shutdown are
/// logged; `--verbose` or `ARUSTIO_LOG` enables more.
fn init_logging(cli: &Cli, slow_log: &SlowLog) {
    // A detached mount starts on the terminal, but later redirects stderr to its log file.
    let default_level = if cli.global.verbose {
        LevelFilter::INFO
    } else {
        LevelFilter::ERROR
    };
    let env_filter = std::env::var("ARUSTIO_LOG").ok();
    let filter = env_filter.and_then(|text| text.parse::<Targets>().ok());
    let filter = filter.unwrap_or_else(|| {
        // Applications on a mount receive only an errno, so the log must carry the error message.
        Targets::new()
            .with_default(default_level)
            .with_target("arustio_fuse", default_level.max(LevelFilter::WARN))
            // An unreachable block node causes no error, so only this warning reveals it.
            .with_target("arustio_block_client::cache::selection", default_level.max(LevelFilter::WARN))
            // The verifier logs a rejected certificate on every attempt, and the error repeats it.
            .with_target("rustls_platform_verifier", LevelFilter::OFF)
    });
    let filter = filter
        // reqsign logs the URLs of credential services, which can contain secrets.
        .with_target("reqsign", LevelFilter::OFF)
// fuser logs an error whenever the mount has already sent a reply without it.
.with_target("fuser::reply", LevelFilter::OFF)
        .with_target(slow_log::SPAN_TARGET, LevelFilter::OFF)
        .with_target(slow_log::LOG_TARGET, LevelFilter::WARN);
    let lines = tracing_subscriber::fmt::layer()
        .with_writer(LogLines::stderr)
        .with_ansi(false)
        // No filter hides a mount's notices, which say where unpublished data is.
        .with_filter(filter.with_target("arustio_cli::command::fuse", LevelFilter::INFO));
    tracing_subscriber::registry()
        .with(lines)
        .with(slow_log.layer())
        .init();
}

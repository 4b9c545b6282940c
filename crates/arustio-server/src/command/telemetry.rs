//! Sets up logging to stderr and makes a panic abort the process, unless it is in an S3 request.
//!
//! Only the binary installs these. A server that is embedded in a test or another application logs
//! through the existing subscriber.

use arustio_client_core::runtime::panics::is_panic_contained;
use arustio_client_core::telemetry::slow_log::{SPAN_TARGET, SlowLog};
use arustio_service::error::ServerError;
use arustio_types::text::LogLines;
use tracing_subscriber::filter::{LevelFilter, Targets};
use tracing_subscriber::prelude::*;

use crate::config::{LogConfig, LogFormat};

/// Installs the global `tracing` subscriber and the panic hook. `filter` (the value of
/// `ARUSTIO_LOG`) overrides `config.filter`.
///
/// # Errors
///
/// Fails if the filter is invalid or a subscriber is already installed.
pub fn install(config: &LogConfig, filter: Option<&String>) -> Result<(), ServerError> {
    let filter = filter.filter(|text| !text.trim().is_empty());
    let text = filter.unwrap_or(&config.filter);
    let filter = parse_filter(text).map_err(|reason| ServerError::Setting {
        setting: "log.filter (or ARUSTIO_LOG)".to_owned(),
        reason: format!("{text:?} is not a valid log filter: {reason}"),
    })?;
    let layer = tracing_subscriber::fmt::layer();
    let layer = match config.format {
        LogFormat::Text => layer.with_writer(LogLines::stderr).with_ansi(false).boxed(),
        LogFormat::Json => layer.with_writer(std::io::stderr).json().boxed(),
    };
    let subscriber = tracing_subscriber::registry()
        .with(layer.with_filter(filter.with_target(SPAN_TARGET, LevelFilter::OFF)))
        .with(SlowLog::new(config.slow_threshold).layer());
    let installed = subscriber.try_init();
    installed.map_err(ServerError::start("initialize logging"))?;
    abort_on_panic();
    Ok(())
}

/// Parses a log filter. [`Targets`] takes any unknown word for a module name, so a misspelled level
/// would hide all messages. A word without a level must therefore look like a module.
fn parse_filter(text: &str) -> Result<Targets, String> {
    let directives: Vec<&str> = text
        .split(',')
        .map(str::trim)
        .filter(|part| !part.is_empty())
        .collect();
    let is_misspelled = |word: &&&str| {
        !word.contains(['=', '_', ':'])
            && **word != "arustio"
            && word.parse::<LevelFilter>().is_err()
    };
    if let Some(word) = directives.iter().find(is_misspelled) {
        return Err(format!(
            "{word:?} is not a level; use error, warn, info, debug, trace or MODULE=LEVEL"
        ));
    }
    let filter = directives.join(",").parse::<Targets>();
    let filter = filter.map_err(|error| format!("{error}"))?;
    // reqsign logs the URLs of credential services, which can contain secrets.
    let filter = filter.with_target("reqsign", LevelFilter::OFF);
    // s3s logs an error for each rejected request, so any client could fill the log, and its
    // messages contain request bodies and signatures. The audit log records these requests.
    Ok(filter.with_target("s3s", LevelFilter::OFF))
}

/// Installs a hook that logs any panic and aborts the process, because a partially working metadata
/// node is worse than a dead one. A panic in an S3 request unwinds instead, and fails that request.
fn abort_on_panic() {
    let previous_hook = std::panic::take_hook();
    std::panic::set_hook(Box::new(move |panic| {
        tracing::error!("the server panicked; this is a bug, please report it: {panic}");
        previous_hook(panic);
        if !is_panic_contained() {
            std::process::abort();
        }
    }));
}

#[cfg(test)]
mod tests {
    use std::os::unix::process::ExitStatusExt as _;
    use std::process::Command;

    use arustio_client_core::runtime::panics::contain_panics;
    use rustix::process::{Resource, Rlimit, Signal, setrlimit};

    use super::*;

    /// The hook is global, so the test runs itself in another process.
    #[tokio::test]
    async fn only_a_panic_that_is_not_contained_aborts_the_process() {
        const IS_CHILD: &str = "PANIC_HOOK_TEST_CHILD";
        if std::env::var_os(IS_CHILD).is_some() {
            let no_dump = Rlimit {
                current: Some(0),
                maximum: Some(0),
            };
            setrlimit(Resource::Core, no_dump).unwrap();
            abort_on_panic();
            let request = tokio::spawn(contain_panics(async { panic!("in a request") }));
            assert!(request.await.is_err());
            panic!("outside a request");
        }
        let output = Command::new(std::env::current_exe().unwrap())
            .args(["only_a_panic_that_is_not_contained", "--nocapture"])
            .env(IS_CHILD, "1")
            .env("RUST_BACKTRACE", "0")
            .output()
            .unwrap();
        let log = String::from_utf8_lossy(&output.stderr);
        assert!(log.contains("outside a request"), "{log}");
        assert_eq!(output.status.signal(), Some(Signal::ABORT.as_raw()));
    }

    #[test]
    fn the_s3_protocol_library_never_logs() {
        let filter = parse_filter("trace").unwrap();
        assert!(!filter.would_enable("s3s::ops", &tracing::Level::ERROR));
    }

    #[test]
    fn a_typo_in_the_filter_does_not_hide_warnings() {
        assert!(parse_filter("warning").unwrap_err().contains("not a level"));
        for text in ["info,", "warn, arustio_meta=debug", "arustio_server"] {
            let filter = parse_filter(text).unwrap();
            assert!(
                filter.would_enable("arustio_server", &tracing::Level::WARN),
                "{text}"
            );
        }
    }
}

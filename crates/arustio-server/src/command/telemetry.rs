//! Sets up logging to stderr and makes a panic abort the process.
//!
//! Only the binary installs these. A server that is embedded in a test or another application logs
//! through the existing subscriber.

use tracing_subscriber::filter::Targets;
use tracing_subscriber::prelude::*;

use crate::config::{LogConfig, LogFormat};
use crate::error::ServerError;

/// Installs the global `tracing` subscriber and the panic hook. `filter` (the value of
/// `ARUSTIO_LOG`) overrides `config.filter`.
///
/// # Errors
///
/// Fails if the filter is invalid or a subscriber is already installed.
pub fn install(config: &LogConfig, filter: Option<&String>) -> Result<(), ServerError> {
    let text = filter.unwrap_or(&config.filter);
    let filter: Targets = text.parse().map_err(|error| ServerError::Setting {
        setting: "log.filter (or ARUSTIO_LOG)".to_owned(),
        reason: format!("{text:?} is not a valid log filter: {error}"),
    })?;
    let layer = tracing_subscriber::fmt::layer().with_writer(std::io::stderr);
    let layer = match config.format {
        LogFormat::Text => layer.with_ansi(false).boxed(),
        LogFormat::Json => layer.json().boxed(),
    };
    let subscriber = tracing_subscriber::registry().with(layer.with_filter(filter));
    let installed = subscriber.try_init();
    installed.map_err(ServerError::start("initialize logging"))?;
    abort_on_panic();
    Ok(())
}

/// Installs a hook that logs any panic and aborts the process, because a partially working metadata
/// node is worse than a dead one.
fn abort_on_panic() {
    let previous_hook = std::panic::take_hook();
    std::panic::set_hook(Box::new(move |panic| {
        tracing::error!("the server panicked; this is a bug, please report it: {panic}");
        previous_hook(panic);
        std::process::abort();
    }));
}

//! Prints the results of subcommands.

use std::io::{self, Write as _};

use arustio_service::error::ServerError;

/// Writes `text` to stdout and flushes it.
pub(super) fn print_stdout(text: &str) -> Result<(), ServerError> {
    let mut out = io::stdout().lock();
    let written = out.write_all(text.as_bytes()).and_then(|()| out.flush());
    written.map_err(ServerError::start("write to stdout"))
}

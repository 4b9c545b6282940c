//! Implements `arustio-server health`, which probes the server that uses the same settings.
//!
//! It lets containers and systemd units run health checks without installing another HTTP client.
//! It sends one request with a two-second timeout and a bounded response size, on one thread and
//! without logging.

use std::io::{self, Write as _};
use std::net::{Ipv4Addr, SocketAddr};
use std::process::ExitCode;
use std::time::Duration;

use arustio_service::error::ServerError;
use tokio::time::timeout;

use crate::command::output::print_stdout;
use crate::net::http_client::{HttpTextResponse, http_get};

/// Timeout for the whole request, from connecting to the last byte of the response.
const REQUEST_TIMEOUT: Duration = Duration::from_secs(2);

/// Queries `/readyz` if `ready` is set, or else `/healthz`, and prints the response. Returns exit
/// code 0 for status 200, and 1 otherwise.
pub(crate) fn run(listen_address: SocketAddr, ready: bool) -> Result<ExitCode, ServerError> {
    let path = if ready { "/readyz" } else { "/healthz" };
    let address = connect_address(listen_address);
    match probe(address, path)? {
        Ok(HttpTextResponse { status: 200, text }) => {
            print_stdout(&format!("{}\n", text.trim_end()))?;
            Ok(ExitCode::SUCCESS)
        }
        Ok(HttpTextResponse { text, .. }) => Ok(report_unhealthy(text.trim_end())),
        Err(error) => Ok(report_unhealthy(&format!(
            "no response from http://{address}{path}: {error}"
        ))),
    }
}

/// Sends `GET path` to `address` with a timeout. The outer error means that the runtime could not
/// start; the inner error means that the request failed.
fn probe(address: SocketAddr, path: &str) -> Result<io::Result<HttpTextResponse>, ServerError> {
    let mut runtime = tokio::runtime::Builder::new_current_thread();
    let runtime = runtime.enable_all().build();
    let runtime = runtime.map_err(ServerError::start("start the runtime"))?;
    let address = address.to_string();
    let request = async { timeout(REQUEST_TIMEOUT, http_get(&address, path)).await };
    let timed_out = |_| Err(io::Error::from(io::ErrorKind::TimedOut));
    Ok(runtime.block_on(request).unwrap_or_else(timed_out))
}

fn report_unhealthy(text: &str) -> ExitCode {
    // If stderr is closed, the error cannot be reported anywhere.
    let _ = writeln!(io::stderr(), "{text}");
    ExitCode::from(1)
}

/// Returns the address to connect to for a listen address, replacing a wildcard IP with loopback.
fn connect_address(listen_address: SocketAddr) -> SocketAddr {
    // A wildcard always accepts IPv4, while the host may have no IPv6.
    let ip = Some(listen_address.ip()).filter(|ip| !ip.is_unspecified());
    let ip = ip.unwrap_or(Ipv4Addr::LOCALHOST.into());
    SocketAddr::new(ip, listen_address.port())
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn wildcard_addresses_are_probed_on_loopback() {
        let target =
            |listen_address: &str| connect_address(listen_address.parse().unwrap()).to_string();
        assert_eq!(target("0.0.0.0:7413"), "127.0.0.1:7413");
        assert_eq!(target("[::]:7413"), "127.0.0.1:7413");
        assert_eq!(target("10.0.0.1:7413"), "10.0.0.1:7413");
    }
}

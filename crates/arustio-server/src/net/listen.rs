//! Binds the server's TCP listeners and reports their addresses.

use std::net::SocketAddr;
use std::path::Path;

use arustio_types::ByteSize;
use tokio::net::TcpListener;

use crate::error::ServerError;

/// The addresses that a server is listening on, with the ports that were actually assigned.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct Addresses {
    /// The address of the gRPC listener.
    pub grpc: SocketAddr,
    /// The address of the frame protocol listener, or `None` if the server has no block node.
    pub frames: Option<SocketAddr>,
    /// The address of the HTTP listener for health, metrics and version.
    pub http: SocketAddr,
}

pub(crate) async fn listen(
    address: SocketAddr,
    protocol: &'static str,
    flag: &'static str,
) -> Result<TcpListener, ServerError> {
    let listener = TcpListener::bind(address).await;
    listener.map_err(|source| ServerError::Listen {
        address,
        what: protocol,
        flag,
        source,
    })
}

pub(crate) fn local_address(listener: &TcpListener) -> Result<SocketAddr, ServerError> {
    let address = listener.local_addr();
    address.map_err(ServerError::start("determine the listener's address"))
}

/// Formats the `ready:` line that is printed at startup, with the listen addresses, the data
/// directory and the cache sizes. `tiers` holds the memory and disk capacity.
pub(crate) fn ready_line(
    addresses: Addresses,
    data: &Path,
    tiers: Option<[ByteSize; 2]>,
    insecure: bool,
) -> String {
    let compact = |size: ByteSize| size.human().replace(' ', "");
    let cache =
        tiers.map(|[memory, disk]| format!("{}+{} (memory+disk)", compact(memory), compact(disk)));
    let frames = addresses.frames.map(|address| address.to_string());
    let off = || "off".to_owned();
    let warning = if insecure {
        " INSECURE (no TLS: secrets and data are sent unencrypted)"
    } else {
        ""
    };
    format!(
        "ready: grpc {} frames {} http {} data {} cache {}{warning}",
        addresses.grpc,
        frames.unwrap_or_else(off),
        addresses.http,
        data.display(),
        cache.unwrap_or_else(off),
    )
}

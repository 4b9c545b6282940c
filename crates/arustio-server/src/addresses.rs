//! The addresses that a server listens on, and the line that reports them at startup.

use std::net::SocketAddr;
use std::path::Path;

use arustio_types::ByteSize;

/// The addresses that a server is listening on, with the ports that were actually assigned.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct Addresses {
    /// The address of the gRPC listener.
    pub grpc: SocketAddr,
    /// The address of the frame protocol listener, or `None` if the server has no block node.
    pub frames: Option<SocketAddr>,
    /// The address of the HTTP listener for health, metrics and version.
    pub http: SocketAddr,
    /// The address of the S3 endpoint, or `None` if the server does not have that role.
    pub s3: Option<SocketAddr>,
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
        "ready: grpc {} frames {} http {} s3 {} data {} cache {}{warning}",
        addresses.grpc,
        frames.unwrap_or_else(off),
        addresses.http,
        addresses.s3.map_or_else(off, |address| address.to_string()),
        data.display(),
        cache.unwrap_or_else(off),
    )
}

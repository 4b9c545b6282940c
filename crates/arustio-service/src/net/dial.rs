//! Connects to a metadata server on behalf of this server.

use std::io;
use std::time::Duration;

use arustio_proto::failure::Failure;
use arustio_transport::credentials::Credentials;
use arustio_transport::net::{self, Channel};
use arustio_types::error::root_cause;
use arustio_types::meta::RequestContext;
use arustio_types::{ErrorKind, SystemClock, WallClock as _};
use tokio::net::TcpStream;
use tokio::time::timeout;
use tonic::transport::Endpoint;

/// Timeout for connecting to another server. It includes the TLS handshake.
pub const CONNECT_TIMEOUT: Duration = Duration::from_secs(2);
/// Maximum length of a `host:port` address: a 253-byte host name, a colon and five digits.
const MAX_ADDRESS_BYTES: usize = 259;

/// Opens a connection to another server, waiting until it is established.
pub async fn connect(address: &str, credentials: &Credentials) -> Result<Channel, Failure> {
    let connected = net::connect_channel_with(&endpoint(address)?, credentials).await;
    connected.map_err(|error| connect_failure(&error))
}

/// Returns whether any process accepts TCP connections at `address`, even one that is paused or that
/// would fail the TLS handshake.
pub async fn is_listening(address: &str) -> bool {
    let connected = timeout(CONNECT_TIMEOUT, TcpStream::connect(address)).await;
    matches!(connected, Ok(Ok(_)))
}

/// Returns whether the host at `address` rejects TCP connections, which shows that no server runs
/// there. A timeout does not, because a partition causes one too.
pub async fn refuses_connections(address: &str) -> bool {
    let connected = timeout(CONNECT_TIMEOUT, TcpStream::connect(address)).await;
    matches!(connected, Ok(Err(error)) if error.kind() == io::ErrorKind::ConnectionRefused)
}

/// Converts a connection error. The kind is `Unavailable` even if the peer is not trusted, so that
/// an impostor at one address cannot make this server exit.
pub fn connect_failure(error: &tonic::transport::Error) -> Failure {
    Failure::new(ErrorKind::Unavailable, root_cause(error).to_string())
}

/// Returns the connection settings for another server, or `InvalidArgument` for a malformed address.
pub fn endpoint(address: &str) -> Result<Endpoint, Failure> {
    let invalid_address = |error: tonic::transport::Error| {
        let message = format!("{address:?} is not a valid address: {error}");
        Failure::new(ErrorKind::InvalidArgument, message)
    };
    let endpoint = Endpoint::from_shared(format!("http://{address}")).map_err(invalid_address)?;
    // Keepalives detect a partitioned peer within seconds.
    Ok(endpoint
        .connect_timeout(CONNECT_TIMEOUT)
        .http2_keep_alive_interval(Duration::from_secs(2))
        .keep_alive_timeout(Duration::from_secs(3))
        .keep_alive_while_idle(true))
}

/// Returns whether `text` has the form `host:port`.
pub fn is_address(text: &str) -> bool {
    let Some((host, port)) = text.rsplit_once(':') else {
        return false;
    };
    let is_forbidden = |c: char| c.is_whitespace() || c.is_control() || "/=,@?#".contains(c);
    !host.is_empty()
        && text.len() <= MAX_ADDRESS_BYTES
        && !text.contains(is_forbidden)
        && port.parse::<u16>().is_ok_and(|port| port != 0)
}

/// Builds the request context for a command that does not need a session.
pub fn context(deadline: Duration) -> RequestContext {
    RequestContext {
        deadline,
        now: SystemClock.now(),
        ..RequestContext::default()
    }
}

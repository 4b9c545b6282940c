//! TCP and gRPC connections to and between Arustio servers.
//!
//! Unlike the library default, both ends of a loopback connection use CUBIC congestion control. The
//! system default may be BBR, whose pacing halves loopback throughput. This is not configurable,
//! and a failure to set it is harmless.
//!
//! The caller's [`Credentials`] determine whether a channel uses TLS and which token it sends.

use std::error::Error as StdError;
use std::io;
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};
use std::task::{Context, Poll};

use http::header::AUTHORIZATION;
use http::{Request, Response, Uri};
use hyper_util::rt::TokioIo;
use tokio::io::{AsyncRead, AsyncWrite};
use tokio::net::TcpStream;
use tokio_util::either::Either;
use tokio_util::io::InspectReader;
use tonic::body::Body;
use tonic::transport::channel::ResponseFuture;
use tonic::transport::{self, Endpoint, Error};
use tower::Service;

use crate::credentials::{ChannelCredentials, Credentials};

/// A gRPC channel to an Arustio server. Each request carries the caller's token, if it has one.
#[derive(Debug, Clone)]
pub struct Channel {
    inner: transport::Channel,
    credentials: ChannelCredentials,
    accepted: Arc<AtomicBool>,
}

impl Channel {
    /// Returns whether the last TCP connection attempt that completed was accepted. The peer's
    /// kernel accepts connections even if its process is too busy for a TLS handshake.
    pub fn was_accepted(&self) -> bool {
        self.accepted.load(Ordering::Relaxed)
    }

    /// Reads the token file again, after the server has rejected the token.
    pub fn reload_token(&self) {
        self.credentials.reload();
    }
}

fn credentials_for(endpoint: &Endpoint, credentials: &Credentials) -> ChannelCredentials {
    let address = endpoint.uri().authority();
    credentials.for_address(address.map_or("", |address| address.as_str()))
}

impl Service<Request<Body>> for Channel {
    type Response = Response<Body>;
    type Error = Error;
    type Future = ResponseFuture;

    fn poll_ready(&mut self, cx: &mut Context<'_>) -> Poll<Result<(), Error>> {
        self.inner.poll_ready(cx)
    }

    fn call(&mut self, mut request: Request<Body>) -> ResponseFuture {
        if let Some(token) = self.credentials.header() {
            request.headers_mut().insert(AUTHORIZATION, token);
        }
        self.inner.call(request)
    }
}

/// Returns a channel that connects on first use and reconnects after the connection is lost.
pub fn channel(endpoint: &Endpoint, credentials: &Credentials) -> Channel {
    let credentials = credentials_for(endpoint, credentials);
    let connector = credentials.clone();
    let accepted = Arc::default();
    let flag = Arc::clone(&accepted);
    let connector =
        tower::service_fn(move |uri| connect_uri(uri, connector.clone(), Arc::clone(&flag)));
    let inner = endpoint.connect_with_connector_lazy(connector);
    Channel {
        inner,
        credentials,
        accepted,
    }
}

/// Connects to `endpoint` immediately, with the server's local token if this host has it.
///
/// # Errors
///
/// Fails in the same cases as [`connect_channel_with`].
pub async fn connect_channel(endpoint: &Endpoint) -> Result<Channel, Error> {
    connect_channel_with(endpoint, &Credentials::local()).await
}

/// Connects to `endpoint` immediately. The endpoint's connect timeout includes the TLS handshake.
///
/// # Errors
///
/// Fails if the connection cannot be established, or if the server is not trusted (see
/// [`TlsError::find`](crate::tls::TlsError::find)). No request has been sent in either case.
pub async fn connect_channel_with(
    endpoint: &Endpoint,
    credentials: &Credentials,
) -> Result<Channel, Error> {
    let credentials = credentials_for(endpoint, credentials);
    let connector = credentials.clone();
    let accepted = Arc::default();
    let flag = Arc::clone(&accepted);
    let connector =
        tower::service_fn(move |uri| connect_uri(uri, connector.clone(), Arc::clone(&flag)));
    let inner = endpoint.connect_with_connector(connector).await?;
    Ok(Channel {
        inner,
        credentials,
        accepted,
    })
}

/// Returns whether a request failed because no connection could be established, which proves that
/// it was not sent.
pub fn is_connect_error(status: &tonic::Status) -> bool {
    is_connect_timeout(status) || causes(status).any(<dyn StdError>::is::<tonic::ConnectError>)
}

/// Returns whether a request failed because the TCP or TLS handshake timed out.
pub fn is_connect_timeout(status: &tonic::Status) -> bool {
    // tonic applies `connect_timeout` around the connector, so it is not a `ConnectError`. No other
    // timeout of a channel has this shape.
    causes(status).any(|error| {
        let inner = error.downcast_ref().and_then(io::Error::get_ref);
        inner.is_some_and(|inner| inner.is::<tokio::time::error::Elapsed>())
    })
}

fn causes(status: &tonic::Status) -> impl Iterator<Item = &(dyn StdError + 'static)> {
    std::iter::successors(status.source(), |&error| error.source())
}

/// Enables CUBIC congestion control on `stream` if its peer is a loopback address. Other
/// connections, and all connections on other platforms than Linux, keep the system default.
pub fn use_cubic_on_loopback(stream: &TcpStream) {
    let peer = stream.peer_addr();
    if peer.is_ok_and(|peer| peer.ip().to_canonical().is_loopback()) {
        // If CUBIC is unavailable, the system default is good enough.
        #[cfg(target_os = "linux")]
        let _ = rustix::net::sockopt::set_tcp_congestion(stream, "cubic");
    }
}

async fn connect_uri(
    uri: Uri,
    credentials: ChannelCredentials,
    accepted: Arc<AtomicBool>,
) -> io::Result<TokioIo<impl AsyncRead + AsyncWrite>> {
    let authority = uri.authority().ok_or_else(missing_address_error)?;
    let stream = connect(authority.as_str()).await;
    accepted.store(stream.is_ok(), Ordering::Relaxed);
    let stream = stream?;
    let stream = match &credentials.tls {
        Some((name, trust)) => Either::Left(Box::new(trust().connect(stream, name).await?)),
        None => Either::Right(stream),
    };
    // The closure inspects nothing. It only ties `connected` to the stream's lifetime, so that the
    // token can detect when the connection closes.
    let connected = credentials.local_token.map(|token| token.connected());
    let stream = InspectReader::new(stream, move |_| _ = &connected);
    Ok(TokioIo::new(stream))
}

fn missing_address_error() -> io::Error {
    io::Error::new(
        io::ErrorKind::InvalidInput,
        "expected an address of the form host:port",
    )
}

/// Opens a TCP connection to `host:port`, with `TCP_NODELAY` and `SO_KEEPALIVE` set.
pub async fn connect(address: &str) -> io::Result<TcpStream> {
    let (host, port) = address.rsplit_once(':').ok_or_else(missing_address_error)?;
    let host = host.trim_start_matches('[').trim_end_matches(']');
    let port: u16 = port.parse().map_err(|_| missing_address_error())?;
    // Report a DNS failure as an unreachable host, because nothing was sent.
    let addresses = tokio::net::lookup_host((host, port)).await;
    let addresses =
        addresses.map_err(|error| io::Error::new(io::ErrorKind::HostUnreachable, error))?;
    let stream = TcpStream::connect(addresses.collect::<Vec<_>>().as_slice()).await?;
    stream.set_nodelay(true)?;
    // Without it, an idle connection to a host that has lost power would stay open forever.
    rustix::net::sockopt::set_socket_keepalive(&stream, true)?;
    use_cubic_on_loopback(&stream);
    Ok(stream)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[tokio::test]
    async fn a_connect_timeout_is_a_connect_error_and_a_request_timeout_is_not() {
        let timeout = std::time::Duration::from_millis(50);
        let socket = tokio::net::TcpSocket::new_v4().unwrap();
        socket.bind(([127, 0, 0, 1], 0).into()).unwrap();
        let listener = socket.listen(0).unwrap();
        let address = listener.local_addr().unwrap();
        let endpoint = Endpoint::from_shared(format!("http://{address}")).unwrap();
        let failure = async |endpoint: Endpoint| {
            let mut channel = channel(&endpoint, &Credentials::none());
            let ready = std::future::poll_fn(|context| channel.poll_ready(context));
            ready.await.unwrap();
            let error = channel.call(Request::new(Body::empty())).await.unwrap_err();
            tonic::Status::from_error(error.into())
        };
        // The kernel accepts this connection, and nothing responds on it.
        let status = failure(endpoint.clone().timeout(timeout)).await;
        assert!(!is_connect_error(&status), "{status:?}");

        // Once the accept queue is full, the kernel drops SYN packets.
        let mut queued = Vec::new();
        while let Ok(stream) = std::net::TcpStream::connect_timeout(&address, timeout) {
            queued.push(stream);
        }
        let status = failure(endpoint.connect_timeout(timeout)).await;
        assert!(is_connect_error(&status), "{status:?}");
    }
}

//! Connections to and between our own servers.
//!
//! One thing differs from the library's default: a peer on this machine is spoken to with
//! the cubic congestion control, from both ends. A machine's default may be BBR, which
//! paces, and pacing halves the rate of loopback. It is not a setting: where it cannot be
//! set nothing is lost.
//!
//! And a server on this machine is shown its [token](crate::token) with every request.

mod corked;

use std::io;
use std::path::Path;
use std::sync::Arc;
use std::task::{Context, Poll};

use http::header::AUTHORIZATION;
use http::{Request, Response, Uri};
use hyper_util::rt::TokioIo;
use tokio::io::{AsyncRead, AsyncWrite};
use tokio::net::TcpStream;
use tokio_util::io::InspectReader;
use tonic::body::Body;
use tonic::transport::channel::ResponseFuture;
use tonic::transport::{self, Endpoint, Error};
use tower::Service;

use crate::token::Token;
use corked::Corked;

/// A connection of gRPC to one of our servers.
#[derive(Debug, Clone)]
pub struct Channel {
    inner: transport::Channel,
    token: Option<Arc<Token>>,
}

impl Channel {
    /// Returns the same connection, but its requests do not carry the server's token.
    #[must_use]
    pub fn without_token(self) -> Self {
        Self {
            token: None,
            ..self
        }
    }
}

fn token_of(endpoint: &Endpoint, named: Option<&Path>) -> Option<Arc<Token>> {
    Token::of(endpoint.uri().authority()?.as_str(), named)
}

impl Service<Request<Body>> for Channel {
    type Response = Response<Body>;
    type Error = Error;
    type Future = ResponseFuture;

    fn poll_ready(&mut self, cx: &mut Context<'_>) -> Poll<Result<(), Error>> {
        self.inner.poll_ready(cx)
    }

    fn call(&mut self, mut request: Request<Body>) -> ResponseFuture {
        if let Some(token) = self.token.as_ref().and_then(|token| token.header()) {
            request.headers_mut().insert(AUTHORIZATION, token);
        }
        self.inner.call(request)
    }
}

/// A connection that is made when it is first used, and again after it was lost.
pub fn channel(endpoint: &Endpoint, token_file: Option<&Path>) -> Channel {
    let token = token_of(endpoint, token_file);
    let connector = token.clone();
    let connector = tower::service_fn(move |uri| connect_uri(uri, connector.clone()));
    let inner = endpoint.connect_with_connector_lazy(connector);
    Channel { inner, token }
}

/// A connection that is made now, within the time that the endpoint gives it.
///
/// # Errors
///
/// Why it could not be made; nothing was sent.
pub async fn channel_now(endpoint: &Endpoint) -> Result<Channel, Error> {
    let token = token_of(endpoint, None);
    let connector = token.clone();
    let connector = tower::service_fn(move |uri| connect_uri(uri, connector.clone()));
    let inner = endpoint.connect_with_connector(connector).await?;
    Ok(Channel { inner, token })
}

/// Returns whether a request failed because no connection could be established, which proves that
/// it was not sent.
pub fn is_connect_error(status: &tonic::Status) -> bool {
    let mut cause = std::error::Error::source(status);
    while let Some(error) = cause {
        // tonic applies `connect_timeout` around the connector, so it is not a `ConnectError`. No
        // other timeout of a channel has this shape.
        let inner = error.downcast_ref().and_then(io::Error::get_ref);
        let timed_out = inner.is_some_and(|inner| inner.is::<tokio::time::error::Elapsed>());
        if timed_out || error.is::<tonic::ConnectError>() {
            return true;
        }
        cause = error.source();
    }
    false
}

/// Speaks to a peer on this machine with the cubic congestion control; other peers are
/// left with the machine's default.
pub fn use_cubic_on_loopback(stream: &TcpStream) {
    let peer = stream.peer_addr();
    if peer.is_ok_and(|peer| peer.ip().to_canonical().is_loopback()) {
        // Where it is not to be had the machine's default will do.
        let _ = rustix::net::sockopt::set_tcp_congestion(stream, "cubic");
    }
}

async fn connect_uri(
    uri: Uri,
    token: Option<Arc<Token>>,
) -> io::Result<TokioIo<impl AsyncRead + AsyncWrite>> {
    let authority = uri.authority().ok_or_else(missing)?;
    let stream = connect(authority.as_str()).await?;
    // Nothing is inspected: the closure goes with the stream, and the token learns of its end.
    let connected = token.map(|token| token.connected());
    let stream = InspectReader::new(stream, move |_| _ = &connected);
    Ok(TokioIo::new(Corked::new(stream)))
}

fn missing() -> io::Error {
    io::Error::new(io::ErrorKind::InvalidInput, "an address is missing")
}

/// A connection to `host:port` that sends small messages at once.
pub(crate) async fn connect(address: &str) -> io::Result<TcpStream> {
    let (host, port) = address.rsplit_once(':').ok_or_else(missing)?;
    let host = host.trim_start_matches('[').trim_end_matches(']');
    let port: u16 = port.parse().map_err(|_| missing())?;
    // A name that is not found is a host that is not reached: nothing was sent.
    let found = tokio::net::lookup_host((host, port)).await;
    let found = found.map_err(|error| io::Error::new(io::ErrorKind::HostUnreachable, error))?;
    let stream = TcpStream::connect(found.collect::<Vec<_>>().as_slice()).await?;
    stream.set_nodelay(true)?;
    use_cubic_on_loopback(&stream);
    Ok(stream)
}

#[cfg(test)]
mod tests {
    use rustix::net::sockopt::{set_tcp_congestion, tcp_congestion};
    use tokio::net::TcpListener;

    use super::*;

    #[tokio::test]
    async fn a_peer_on_this_machine_is_spoken_to_with_cubic() {
        for address in ["127.0.0.1:0", "[::1]:0"] {
            let Ok(listener) = TcpListener::bind(address).await else {
                // A machine without IPv6.
                continue;
            };
            if set_tcp_congestion(&listener, "cubic").is_err() {
                // Not to be had here: nothing is asked of the machine's default.
                return;
            }
            // Every kernel has this one, and lets everybody use it.
            set_tcp_congestion(&listener, "reno").unwrap();
            let address = listener.local_addr().unwrap().to_string();
            let (made, accepted) = tokio::join!(connect(&address), listener.accept());
            let (made, (accepted, _)) = (made.unwrap(), accepted.unwrap());
            assert_eq!(tcp_congestion(&made).unwrap(), "cubic");
            assert_eq!(tcp_congestion(&accepted).unwrap(), "reno");
            use_cubic_on_loopback(&accepted);
            assert_eq!(tcp_congestion(&accepted).unwrap(), "cubic");
        }
    }

    #[tokio::test]
    async fn a_connect_timeout_is_a_connect_error_and_a_request_timeout_is_not() {
        let timeout = std::time::Duration::from_millis(50);
        let socket = tokio::net::TcpSocket::new_v4().unwrap();
        socket.bind(([127, 0, 0, 1], 0).into()).unwrap();
        let listener = socket.listen(0).unwrap();
        let address = listener.local_addr().unwrap();
        let endpoint = Endpoint::from_shared(format!("http://{address}")).unwrap();
        let failure = async |endpoint: Endpoint| {
            let mut channel = channel(&endpoint, None);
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

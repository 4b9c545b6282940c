//! Binds the server's TCP listeners.

use std::io;
use std::net::{Ipv4Addr, SocketAddr};

use tokio::net::{TcpListener, TcpSocket};

use crate::error::ServerError;

/// The length of the kernel's accept queue. With the default of 128, a burst of connections from one
/// host overflows it, and other hosts wait a second or more to retry.
const BACKLOG: u32 = 4096;

/// Binds `address`. `[::]` accepts both IPv6 and IPv4, or only IPv4 on a host without IPv6. An error
/// names the `protocol`, and the `flag` that sets the address.
pub fn listen(
    address: SocketAddr,
    protocol: &'static str,
    flag: &'static str,
) -> Result<TcpListener, ServerError> {
    let bind = || {
        let (socket, address) = open_socket(address, TcpSocket::new_v6)?;
        socket.set_reuseaddr(true)?;
        socket.bind(address)?;
        socket.listen(BACKLOG)
    };
    bind().map_err(|source| ServerError::Listen {
        address,
        what: protocol,
        flag,
        source,
    })
}

/// Returns a socket for `address`, and the address to bind it to.
fn open_socket(
    address: SocketAddr,
    new_v6: impl FnOnce() -> io::Result<TcpSocket>,
) -> io::Result<(TcpSocket, SocketAddr)> {
    if address.is_ipv4() {
        return Ok((TcpSocket::new_v4()?, address));
    }
    match new_v6() {
        Ok(socket) => {
            // The default depends on `net.ipv6.bindv6only`.
            socket2::SockRef::from(&socket).set_only_v6(false)?;
            Ok((socket, address))
        }
        Err(_) if address.ip().is_unspecified() => Ok((
            TcpSocket::new_v4()?,
            (Ipv4Addr::UNSPECIFIED, address.port()).into(),
        )),
        Err(error) => Err(error),
    }
}

/// Returns the address of a `peer` as IPv4 if it is that, although the listener accepts both families.
pub fn canonical_peer(peer: SocketAddr) -> SocketAddr {
    SocketAddr::new(peer.ip().to_canonical(), peer.port())
}

/// Returns the address of `listener`, with the port that was assigned.
pub fn local_address(listener: &TcpListener) -> Result<SocketAddr, ServerError> {
    let address = listener.local_addr();
    address.map_err(ServerError::start("determine the listener's address"))
}

#[cfg(test)]
mod tests {
    use tokio::net::TcpStream;

    use super::*;

    #[tokio::test]
    async fn the_wildcard_accepts_ipv4_with_or_without_ipv6() {
        let wildcard = "[::]:0".parse().unwrap();
        let listener = listen(wildcard, "a test", "--listen").unwrap();
        let port = local_address(&listener).unwrap().port();
        let client = TcpStream::connect((Ipv4Addr::LOCALHOST, port))
            .await
            .unwrap();
        let (_, peer) = listener.accept().await.unwrap();
        assert_eq!(canonical_peer(peer), client.local_addr().unwrap());

        let no_ipv6 = || Err(io::ErrorKind::Unsupported.into());
        let (_, address) = open_socket(wildcard, no_ipv6).unwrap();
        assert_eq!(address.to_string(), "0.0.0.0:0");
        assert!(open_socket("[::1]:0".parse().unwrap(), no_ipv6).is_err());
    }
}

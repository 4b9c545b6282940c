//! Binds the server's TCP listeners.

use std::net::SocketAddr;

use tokio::net::{TcpListener, TcpSocket};

use crate::error::ServerError;

/// The length of the kernel's accept queue. With the default of 128, a burst of connections from one
/// host overflows it, and other hosts wait a second or more to retry.
const BACKLOG: u32 = 4096;

/// Binds `address`. An error names the `protocol`, and the `flag` that sets the address.
pub fn listen(
    address: SocketAddr,
    protocol: &'static str,
    flag: &'static str,
) -> Result<TcpListener, ServerError> {
    let bind = || {
        let socket = match address {
            SocketAddr::V4(_) => TcpSocket::new_v4()?,
            SocketAddr::V6(_) => TcpSocket::new_v6()?,
        };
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

/// Returns the address of `listener`, with the port that was assigned.
pub fn local_address(listener: &TcpListener) -> Result<SocketAddr, ServerError> {
    let address = listener.local_addr();
    address.map_err(ServerError::start("determine the listener's address"))
}

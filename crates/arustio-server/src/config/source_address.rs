//! Finds the address that a block node advertises when it listens on all interfaces.
//!
//! Clients cannot connect to `0.0.0.0`, and a configuration file that is shared by all hosts cannot
//! name each host's address. Clients reach the metadata servers, so the interface that routes to
//! those servers is the best default. `server.advertise` overrides it.

use std::net::{IpAddr, SocketAddr, ToSocketAddrs as _, UdpSocket};

use arustio_service::error::ServerError;

use super::invalid_setting;

/// Returns the local IP address that this host would use to reach one of `servers` (each
/// `host:port`). Considers only address families that a listener bound to `wildcard` accepts.
/// Blocks while it resolves host names.
pub(super) fn detect(wildcard: IpAddr, servers: &[String]) -> Result<IpAddr, ServerError> {
    let resolved = servers
        .iter()
        .filter_map(|server| server.to_socket_addrs().ok());
    let usable = resolved
        .flatten()
        .filter(|server| wildcard.is_ipv6() || server.is_ipv4());
    prefer_external(usable.filter_map(source_ip)).ok_or_else(|| {
        let reason = format!(
            "this block node listens on {wildcard} and cannot determine its own address, because \
             it cannot resolve or has no route to any metadata server ({}). Check those \
             addresses, or pass --advertise HOST:PORT",
            servers.join(", ")
        );
        invalid_setting("server.advertise", reason)
    })
}

/// Returns the source address that the kernel selects for `server`. Connecting a UDP socket sends
/// no packet, so the server does not have to be running.
fn source_ip(server: SocketAddr) -> Option<IpAddr> {
    let wildcard = match server {
        SocketAddr::V4(_) => IpAddr::from([0_u8; 4]),
        SocketAddr::V6(_) => IpAddr::from([0_u8; 16]),
    };
    let socket = UdpSocket::bind((wildcard, 0)).ok()?;
    socket.connect(server).ok()?;
    Some(socket.local_addr().ok()?.ip().to_canonical())
}

/// Returns the first address that is not loopback, or else a loopback address. The name of a
/// metadata server on the same host often resolves to loopback, which other hosts cannot use.
fn prefer_external(candidates: impl Iterator<Item = IpAddr>) -> Option<IpAddr> {
    let mut loopback = None;
    for ip in candidates {
        if !ip.is_loopback() {
            return Some(ip);
        }
        loopback.get_or_insert(ip);
    }
    loopback
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn loopback_is_chosen_only_if_there_is_no_other_address() {
        let [local, external] = ["127.0.0.1", "10.0.0.4"].map(|ip| ip.parse().unwrap());
        assert_eq!(
            prefer_external([local, external].into_iter()),
            Some(external)
        );
        assert_eq!(prefer_external([local].into_iter()), Some(local));
    }
}

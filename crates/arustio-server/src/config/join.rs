//! The settings of a server that creates or joins a cluster with `--init` or `--join`.
//!
//! Such a server listens on all addresses by default, and remembers its role and addresses in its
//! data directory, so that it restarts without flags. Remembered settings have the lowest
//! precedence. The join token is never remembered or printed.

use std::net::{IpAddr, Ipv4Addr, Ipv6Addr, SocketAddr};
use std::path::PathBuf;

use arustio_service::error::ServerError;
use arustio_service::net::dial::is_address;
use arustio_types::input::{DEFAULT_PORT, server_addresses, with_default_port};
use arustio_types::user_file;
use serde::Deserialize;

use super::invalid_setting;

/// The name of the file in the data directory that holds the remembered settings.
pub(crate) const REMEMBERED_FILE: &str = "remembered.toml";
/// The settings that are remembered if they come from a flag or the environment.
pub(super) const REMEMBERED_KEYS: [&str; 11] = [
    "server.role",
    "server.listen",
    "server.advertise",
    "frames.listen",
    "frames.advertise",
    "http.listen",
    "s3.listen",
    "log.format",
    "cluster.init",
    "cluster.join",
    "cluster.key_file",
];
/// The default HTTP port is the gRPC port plus this offset.
pub(super) const HTTP_PORT_OFFSET: u16 = 2;

/// The text of a join token. `Debug` does not show it.
#[derive(Clone, PartialEq, Eq, Deserialize, derive_more::Debug, derive_more::From)]
#[serde(transparent)]
#[debug("JoinTokenText(set)")]
pub struct JoinTokenText(pub String);

/// The validated settings for joining a cluster.
#[derive(Debug, Clone, Default, PartialEq, Eq)]
pub(crate) struct JoinSettings {
    /// The addresses of the servers to contact. Empty if this server does not join with a token.
    pub(crate) servers: Vec<String>,
    token: Option<JoinTokenText>,
    token_file: Option<PathBuf>,
}

impl JoinSettings {
    /// Validates the addresses in `servers`, and adds the default port to those that have none.
    pub(super) fn new(
        servers: &[String],
        token: Option<JoinTokenText>,
        token_file: Option<PathBuf>,
    ) -> Result<Self, ServerError> {
        let servers = server_addresses(servers);
        if !servers.iter().all(|address| is_address(address)) {
            let reason = "not a valid list of addresses: expected HOST or HOST:PORT";
            return Err(invalid_setting("cluster.join", reason));
        }
        Ok(Self {
            servers,
            token,
            token_file,
        })
    }

    pub(crate) fn has_token(&self) -> bool {
        self.token.is_some() || self.token_file.is_some()
    }

    /// Returns the join token, which is read from its file if necessary. Fails if there is none.
    pub(crate) fn read_token(&self) -> Result<JoinTokenText, ServerError> {
        if let Some(token) = &self.token {
            return Ok(token.clone());
        }
        let Some(path) = &self.token_file else {
            let reason = "this server needs a token to join its cluster; pass --token-file or \
                          set ARUSTIO_JOIN_TOKEN. Create one with: arustio admin join-token";
            return Err(invalid_setting("cluster.token", reason));
        };
        let text = user_file::read(path);
        let text =
            text.map_err(|error| invalid_setting("cluster.token_file", error.to_string()))?;
        Ok(JoinTokenText(text))
    }
}

/// Returns the default listen address of a server that advertises `advertise`: the advertised port
/// on all addresses. A loopback IP address is used as it is, so that several servers can share a host.
pub(super) fn default_listen(advertise: Option<&str>) -> SocketAddr {
    let address = with_default_port(advertise.unwrap_or_default(), DEFAULT_PORT);
    let port = address
        .rsplit_once(':')
        .and_then(|(_, port)| port.parse().ok());
    let ip = match address.parse::<SocketAddr>().map(|address| address.ip()) {
        Ok(ip) if ip.is_loopback() => ip,
        Ok(_) | Err(_) => Ipv6Addr::UNSPECIFIED.into(),
    };
    SocketAddr::new(ip, port.unwrap_or(DEFAULT_PORT))
}

/// Returns the default HTTP address of a server whose gRPC listen address is `listen`. It is on
/// loopback, because HTTP is not authenticated. Returns `None` if `listen` has no fixed port.
pub(super) fn default_http(listen: &str) -> Option<SocketAddr> {
    let listen = with_default_port(listen, DEFAULT_PORT);
    let port: u16 = listen.rsplit_once(':')?.1.parse().ok()?;
    let port = port.checked_add(HTTP_PORT_OFFSET).filter(|_| port != 0)?;
    let ip = listen.parse::<SocketAddr>().ok().map(|listen| listen.ip());
    let ip = ip.filter(IpAddr::is_loopback);
    Some(SocketAddr::new(
        ip.unwrap_or(Ipv4Addr::LOCALHOST.into()),
        port,
    ))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn the_advertised_address_determines_the_default_listeners() {
        for (advertise, expected) in [
            ("node1", ["node1:7411", "[::]:7411", "127.0.0.1:7413"]),
            ("10.0.0.1:80", ["10.0.0.1:80", "[::]:80", "127.0.0.1:82"]),
            ("fd00::1", ["[fd00::1]:7411", "[::]:7411", "127.0.0.1:7413"]),
            ("[::1]", ["[::1]:7411", "[::1]:7411", "[::1]:7413"]),
            (
                "127.0.0.2",
                ["127.0.0.2:7411", "127.0.0.2:7411", "127.0.0.2:7413"],
            ),
        ] {
            let listen = default_listen(Some(advertise)).to_string();
            let http = default_http(&listen).unwrap().to_string();
            assert_eq!([with_default_port(advertise, 7411), listen, http], expected);
        }
    }
}

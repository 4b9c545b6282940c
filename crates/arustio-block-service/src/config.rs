//! The settings of the frame protocol, which are a section of `server.toml`.

use std::path::PathBuf;
use std::time::Duration;

use arustio_service::error::{ServerError, invalid_setting};
use arustio_service::net::dial::is_address;
use arustio_types::ByteSize;
use serde::{Deserialize, Serialize};

/// Maximum length of a UNIX socket path in bytes, a little below the lowest limit of any system.
pub const MAX_SOCKET_PATH_BYTES: usize = 100;
/// Default file name of the block node's UNIX socket in the data directory.
pub const SOCKET_NAME: &str = "block.sock";
/// The largest default for `frames.connections`. A TLS connection takes up to 170 KiB of memory.
const MAX_DEFAULT_CONNECTIONS: u64 = 32_768;

/// Which local users may receive file descriptors of cached blocks over the UNIX socket.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Default, Serialize, Deserialize)]
#[serde(rename_all = "kebab-case")]
pub enum Passing {
    /// No local user may receive file descriptors of cached blocks. All block data is sent through
    /// sockets.
    Nobody,
    /// Only root and the user that runs the server may receive file descriptors of cached blocks.
    #[default]
    SameUser,
    /// Every user on this host may receive file descriptors of cached blocks. The UNIX socket is
    /// accessible to all of them.
    Anyone,
}

/// The `[frames]` section: the frame protocol, which transfers block data between clients and block
/// nodes.
#[derive(Debug, Clone, PartialEq, Serialize, Deserialize)]
#[serde(default, deny_unknown_fields)]
pub struct FramesConfig {
    /// Listen address for the frame protocol, as `host:port`. Defaults to the host of
    /// `server.listen` and its port plus one.
    pub listen: Option<String>,
    /// The frame protocol address that clients connect to, as `host:port`. By default, it uses the
    /// host of the advertised gRPC address.
    pub advertise: Option<String>,
    /// Path of the UNIX socket for clients on this host. Defaults to `block.sock` in the data
    /// directory.
    pub socket: Option<PathBuf>,
    /// Which local users may receive file descriptors of cached blocks over the UNIX socket:
    /// `nobody`, `same-user` or `anyone`.
    pub pass: Passing,
    /// Maximum number of block file descriptors that one connection may hold. Beyond that, the
    /// client reads through the socket. By default, a client keeps up to 256 descriptors for blocks
    /// on disk, plus one for each in-memory block that it can map.
    #[serde(skip)]
    pub passes_per_connection: usize,
    /// Maximum number of open frame protocol connections. Further connections are rejected with a
    /// retryable error. Defaults to 25% of the file descriptor limit, up to 32,768.
    pub connections: Option<usize>,
    /// Maximum memory for one user's block data that is being received. All ordinary users together
    /// can use 1.5 times as much. A budget of the same size limits data that is waiting to be sent.
    pub transfer_buffer: ByteSize,
    /// Maximum amount of response data queued for one peer before its requests have to wait.
    #[serde(skip)]
    pub window: ByteSize,
    /// How long a peer may stall in the middle of sending or receiving before its connection is
    /// closed.
    #[serde(skip)]
    pub stall_timeout: Duration,
    /// How long a connection may go without requests before it is closed.
    #[serde(skip)]
    pub idle_timeout: Duration,
}

impl Default for FramesConfig {
    fn default() -> Self {
        Self {
            listen: None,
            advertise: None,
            socket: None,
            pass: Passing::default(),
            passes_per_connection: 16_384,
            connections: None,
            transfer_buffer: ByteSize::mib(256),
            window: ByteSize::mib(16),
            stall_timeout: Duration::from_secs(30),
            idle_timeout: Duration::from_secs(600),
        }
    }
}

impl FramesConfig {
    /// Returns the connection limit of a process that may open `descriptors` files. The memory tier
    /// uses up to half of those, and gRPC connections and block files share the rest.
    pub(crate) fn connection_limit(&self, descriptors: u64) -> usize {
        let derived = (descriptors / 4).clamp(1, MAX_DEFAULT_CONNECTIONS);
        self.connections.unwrap_or(derived as usize)
    }

    /// Validates the settings. The error names the first invalid one.
    pub fn check(&self) -> Result<(), ServerError> {
        if self.connections == Some(0) {
            return Err(invalid_setting("frames.connections", "must be at least 1"));
        }
        let is_invalid = |advertised: &&String| !is_address(advertised);
        if let Some(advertised) = self.advertise.as_ref().filter(is_invalid) {
            let reason = format!("{advertised:?} is not a valid address: expected HOST:PORT");
            return Err(invalid_setting("frames.advertise", reason));
        }
        Ok(())
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn connection_limit_follows_the_descriptor_limit() {
        let limit = |descriptors| FramesConfig::default().connection_limit(descriptors);
        assert_eq!([1024, 20_000, u64::MAX].map(limit), [256, 5000, 32_768]);
    }
}

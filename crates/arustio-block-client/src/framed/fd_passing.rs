//! Passes complete blocks to a node on this host as file descriptors.
//!
//! A block sent as a payload is copied three times: into the socket, out of it, and into the memfd
//! in which the node stores it. Instead, the client can write the block to a memfd itself and pass
//! the descriptor. The node then seals and adopts the file, so the block is copied once. This is
//! only done for complete blocks of a minimum size, because the node would have to copy a partial
//! block anyway.
//!
//! Other writes to such a node are sent as payloads over its UNIX socket, which needs no TLS. If
//! that socket is unreachable, the client silently falls back to TCP.

use std::fs::File;
use std::io::{self, Write as _};
use std::sync::Arc;
use std::time::Duration;

use arustio_proto::frame::{Flags, Status};
use arustio_types::cluster::NodeInfo;
use tokio::task::spawn_blocking;

use super::FramedBlocks;
use super::connection::{FrameRequest, FrameResponse, NodeEndpoint};
use super::pool::Route;
use crate::{NodeError, NodeWrite};

/// The minimum size of a block that is sent to a node as a memfd's descriptor instead of through
/// the socket. At 1 MiB, creating the memfd costs as much as it saves in copying, and for smaller
/// blocks it costs more.
pub const MIN_FD_PASSING_BYTES: u64 = 2 << 20;
/// The name of the memfds, as shown in `/proc`.
#[cfg(target_os = "linux")]
const MEMFD_NAME: &str = "arustio-fill";

/// Selects the writes that are passed to a block node as a memfd's file descriptor instead of being
/// copied through the socket.
#[derive(Debug)]
pub(super) struct FdPassingConfig {
    /// This host's boot id. Only nodes with the same boot id are passed descriptors.
    host: String,
    /// The minimum length in bytes of a block that is passed as a descriptor.
    min_block_bytes: u64,
}

impl FramedBlocks {
    /// Enables passing complete blocks of at least `min_block_bytes` as file descriptors to nodes
    /// whose boot id is `host` (see [`boot_id`](arustio_frames::boot_id)).
    #[must_use]
    pub fn with_fd_passing(mut self, host: String, min_block_bytes: u64) -> Self {
        self.fd_passing = Some(FdPassingConfig {
            host,
            min_block_bytes,
        });
        self
    }

    /// Sends `request`, which has the data of `write` as its payload, in the cheapest way that `node`
    /// supports.
    pub(super) async fn send_write(
        &self,
        node: &NodeInfo,
        write: &NodeWrite,
        request: FrameRequest,
        timeout: Duration,
    ) -> Result<FrameResponse, NodeError> {
        if let Some(config) = &self.fd_passing
            && node.data.host.as_ref() == Some(&config.host)
            && let Some(endpoint) = NodeEndpoint::unix(node)
            && let pool = self.pool(endpoint.clone())
            && let Ok(connection) = pool.connection(node.id, Route::Any, timeout).await
        {
            let mut request = request.clone();
            if write.len() == write.block_length
                && write.len() >= config.min_block_bytes
                && connection.accepts_memfds()
                && let Some(file) = write_to_memfd(write).await
            {
                request.header.flags = request.header.flags.with(Flags::IN_FILE);
                request.header.payload_length = 0;
                request.payload.clear();
                request.file = Some(Arc::new(file));
            }
            match self.request_at(endpoint, node, request, timeout).await {
                Ok(response) if response.header.status == Status::Unsupported => {}
                Err(NodeError::Unreachable { .. }) => {}
                result => return result,
            }
        }
        self.request(node, request, timeout).await
    }
}

/// Writes the data to a new memfd. Returns `None` if the memfd cannot be created or written.
async fn write_to_memfd(write: &NodeWrite) -> Option<File> {
    let pieces = write.pieces.clone();
    let written = spawn_blocking(move || {
        let mut file = create_memfd()?;
        let written = pieces.iter().try_for_each(|piece| file.write_all(piece));
        written.map(|()| file)
    });
    match written.await {
        Ok(Ok(file)) => Some(file),
        Ok(Err(error)) => {
            tracing::debug!(%error, "failed to write a block to a memfd; sending it over the socket instead");
            None
        }
        Err(_) => None,
    }
}

#[cfg(not(target_os = "linux"))]
fn create_memfd() -> io::Result<File> {
    Err(io::ErrorKind::Unsupported.into())
}

#[cfg(target_os = "linux")]
fn create_memfd() -> io::Result<File> {
    use rustix::fs::{MemfdFlags, memfd_create};
    use rustix::io::Errno;

    let flags = MemfdFlags::CLOEXEC | MemfdFlags::ALLOW_SEALING;
    let fd = match memfd_create(MEMFD_NAME, flags | MemfdFlags::NOEXEC_SEAL) {
        // Kernels before Linux 6.3 do not support `MFD_NOEXEC_SEAL`.
        Err(Errno::INVAL) => memfd_create(MEMFD_NAME, flags),
        other => other,
    };
    Ok(File::from(fd?))
}

#[cfg(test)]
mod tests;

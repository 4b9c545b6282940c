//! Passes complete blocks to a node on this host as file descriptors.
//!
//! A block sent as a payload is copied three times: into the socket, out of it, and into the memfd
//! in which the node stores it. Instead, the client can write the block to a memfd itself and pass
//! the descriptor. The node then seals and adopts the file, so the block is copied once. This is
//! only done for complete blocks of a minimum size, because the node would have to copy a partial
//! block anyway.
//!
//! If a memfd cannot be created, the node has no UNIX socket, or it does not accept files, the
//! client silently falls back to sending a payload.
//!
//! The kernel charges a file's pages to the cgroup of the process that wrote them, and cached
//! blocks outlive their writer. A client with a cgroup memory limit would use up that limit with
//! the node's cache, so it never passes descriptors.

use std::fs::File;
use std::io::{self, Write as _};
use std::sync::Arc;
use std::time::Duration;

use arustio_proto::frame::{Flags, Header, Status};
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

    /// Sends a write to `node` as a file descriptor if possible, and otherwise falls back to
    /// sending `request` with its payload.
    pub(super) async fn send_write(
        &self,
        node: &NodeInfo,
        write: &NodeWrite,
        request: FrameRequest,
        timeout: Duration,
    ) -> Result<FrameResponse, NodeError> {
        if let Some(endpoint) = self.fd_passing_socket(node, write) {
            let response = self
                .send_as_file(endpoint, node, write, &request, timeout)
                .await?;
            if let Some(response) = response {
                return Ok(response);
            }
        }
        self.request(node, request, timeout).await
    }

    /// Returns the node's UNIX socket if `write` can be passed to it as a file
    /// descriptor.
    fn fd_passing_socket(&self, node: &NodeInfo, write: &NodeWrite) -> Option<NodeEndpoint> {
        let config = self.fd_passing.as_ref()?;
        let same_host = node.data.host.as_ref() == Some(&config.host);
        let is_eligible_block =
            write.len() == write.block_length && write.len() >= config.min_block_bytes;
        NodeEndpoint::unix(node).filter(|_| same_host && is_eligible_block)
    }

    /// Sends `write` as a memfd. Returns `None` if that is not possible and the caller must send a
    /// payload instead.
    async fn send_as_file(
        &self,
        endpoint: NodeEndpoint,
        node: &NodeInfo,
        write: &NodeWrite,
        request: &FrameRequest,
        timeout: Duration,
    ) -> Result<Option<FrameResponse>, NodeError> {
        let pool = self.pool(endpoint.clone());
        match pool.connection(node.id, Route::Any, timeout).await {
            Ok(connection) if connection.accepts_memfds() => {}
            Ok(_) | Err(_) => return Ok(None),
        }
        let Some(file) = write_to_memfd(write).await else {
            return Ok(None);
        };
        let request = FrameRequest {
            header: Header {
                flags: request.header.flags.with(Flags::IN_FILE),
                payload_length: 0,
                ..request.header
            },
            payload: Vec::new(),
            file: Some(Arc::new(file)),
            ..request.clone()
        };
        match self.request_at(endpoint, node, request, timeout).await {
            Ok(response) => Ok(Some(response).filter(|it| it.header.status != Status::Unsupported)),
            Err(NodeError::Unreachable { .. }) => Ok(None),
            Err(error) => Err(error),
        }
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

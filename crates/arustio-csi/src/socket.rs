//! Listens on Unix sockets, and serves gRPC on them.

use std::fs::{self, Permissions};
use std::io;
use std::os::unix::fs::{FileTypeExt as _, PermissionsExt as _};
use std::path::{Path, PathBuf};

use anyhow::Context as _;
use tokio::net::{UnixListener, UnixStream};
use tokio::signal::unix::{SignalKind, signal};
use tokio_stream::wrappers::UnixListenerStream;
use tonic::service::Routes;
use tonic::transport::Server;

/// Removes the file of a listening socket on drop.
#[derive(Debug)]
pub(crate) struct SocketFile(PathBuf);

impl Drop for SocketFile {
    fn drop(&mut self) {
        // If this fails, the next `listen` replaces the socket.
        let _ = fs::remove_file(&self.0);
    }
}

/// Listens at `path` with the permission bits `mode`, replacing a stale socket.
pub(crate) fn listen(path: &Path, mode: u32) -> io::Result<(UnixListener, SocketFile)> {
    if fs::symlink_metadata(path).is_ok_and(|found| found.file_type().is_socket()) {
        fs::remove_file(path)?;
    }
    let listener = UnixListener::bind(path)?;
    let file = SocketFile(path.to_owned());
    fs::set_permissions(path, Permissions::from_mode(mode))?;
    Ok((listener, file))
}

/// Connects to the socket at `path`, or returns `None` if no process listens there.
pub(crate) async fn connect(path: &Path) -> Option<UnixStream> {
    UnixStream::connect(path).await.ok()
}

/// Serves `routes` at `path` to this process's user, until SIGTERM or SIGINT arrives. Requests in
/// flight are abandoned then, because every CSI request is idempotent and is retried.
pub(crate) async fn serve(path: &Path, routes: Routes) -> anyhow::Result<()> {
    let mut sigterm = signal(SignalKind::terminate())?;
    let (listener, _file) =
        listen(path, 0o600).with_context(|| format!("cannot listen on {}", path.display()))?;
    tracing::info!("listening on {}", path.display());
    let server = Server::builder().add_routes(routes);
    tokio::select! {
        served = server.serve_with_incoming(UnixListenerStream::new(listener)) => served?,
        _ = sigterm.recv() => {}
        _ = tokio::signal::ctrl_c() => {}
    }
    Ok(())
}

//! The UNIX socket for clients on the same host.
//!
//! The socket is in the data directory, which this process has locked, so an existing socket at
//! that path is left over from a killed process. Only the server's user may connect, unless
//! descriptor sharing is enabled for all users.

use std::fs::{self, DirBuilder};
use std::io;
use std::os::unix::fs::{DirBuilderExt as _, FileTypeExt as _, PermissionsExt as _};
use std::path::{Path, PathBuf};

use arustio_service::error::ServerError;
use tokio::net::{UnixListener, UnixStream};

use crate::config::{MAX_SOCKET_PATH_BYTES, Passing};

/// Socket file mode that allows only the owner to connect.
const OWNER_ONLY_MODE: u32 = 0o600;
/// Socket file mode that allows all users to connect.
const ALL_USERS_MODE: u32 = 0o666;

/// A listening UNIX socket whose file is removed on drop.
#[derive(Debug)]
pub(crate) struct Socket {
    listener: UnixListener,
    path: PathBuf,
}

impl Socket {
    /// Listens at `path`, replacing a stale socket. Logs a message and returns `None` if the path
    /// is too long. Fails if another kind of file exists there or the socket cannot be created.
    pub(crate) fn bind(path: &Path, passing: Passing) -> Result<Option<Self>, ServerError> {
        if path.as_os_str().len() > MAX_SOCKET_PATH_BYTES {
            tracing::info!(
                path = %path.display(),
                "the UNIX socket for block frames is disabled because its path is longer than \
                 {MAX_SOCKET_PATH_BYTES} bytes; set frames.socket to a shorter path"
            );
            return Ok(None);
        }
        let failed = |action| ServerError::io(action, path);
        match fs::symlink_metadata(path) {
            Ok(metadata) if !metadata.file_type().is_socket() => {
                let exists = io::Error::from(io::ErrorKind::AlreadyExists);
                return Err(failed("replace a non-socket file with the socket")(exists));
            }
            // Either a stale socket from a killed process, or nothing.
            Ok(_) | Err(_) => {}
        }
        // Bind in a private directory, and move the socket into place once its mode is set.
        let mut staging_dir = path.as_os_str().to_owned();
        staging_dir.push(".new");
        let staging_dir = Path::new(&staging_dir);
        let staged_socket = staging_dir.join("s");
        // Clean up after a process that was killed during this step. If the directory contains
        // anything else, it is kept and creating it below fails.
        if fs::symlink_metadata(staging_dir).is_ok_and(|metadata| metadata.is_dir()) {
            let _ = fs::remove_file(&staged_socket);
            let _ = fs::remove_dir(staging_dir);
        }
        let created = DirBuilder::new().mode(0o700).create(staging_dir);
        created.map_err(failed("create a staging directory for the socket"))?;
        let listener =
            UnixListener::bind(&staged_socket).map_err(failed("listen on the socket"))?;
        let mode = match passing {
            Passing::Anyone => ALL_USERS_MODE,
            Passing::Nobody | Passing::SameUser => OWNER_ONLY_MODE,
        };
        fs::set_permissions(&staged_socket, fs::Permissions::from_mode(mode))
            .map_err(failed("set the permissions of the socket"))?;
        fs::rename(&staged_socket, path).map_err(failed("move the socket into place"))?;
        let _ = fs::remove_dir(staging_dir);
        let socket = Self {
            listener,
            path: path.to_owned(),
        };
        Ok(Some(socket))
    }

    pub(crate) fn path(&self) -> &Path {
        &self.path
    }

    /// Accepts the next connection. Cancel safe.
    pub(super) async fn accept(&self) -> io::Result<UnixStream> {
        self.listener.accept().await.map(|(stream, _)| stream)
    }
}

impl Drop for Socket {
    fn drop(&mut self) {
        // If this fails, the next start replaces the socket.
        let _ = fs::remove_file(&self.path);
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[tokio::test]
    async fn bind_replaces_a_stale_socket_but_no_other_file() {
        let home = tempfile::tempdir().unwrap();
        let path = home.path().join("s.sock");
        let mode = || fs::metadata(&path).unwrap().permissions().mode() & 0o777;
        let killed = Socket::bind(&path, Passing::SameUser).unwrap().unwrap();
        assert_eq!(mode(), 0o600);
        std::mem::forget(killed);
        let second = Socket::bind(&path, Passing::Anyone).unwrap().unwrap();
        assert_eq!(mode(), 0o666);
        let (peer, accepted) = tokio::join!(UnixStream::connect(&path), second.accept());
        peer.unwrap();
        accepted.unwrap();
        drop(second);
        fs::write(&path, "a document").unwrap();
        Socket::bind(&path, Passing::SameUser).unwrap_err();
        assert_eq!(fs::read_to_string(&path).unwrap(), "a document");
        let left: Vec<_> = fs::read_dir(home.path()).unwrap().collect();
        assert_eq!(left.len(), 1);
        // An unrelated directory with the name of the staging directory is also left intact.
        let other = home.path().join("t.sock");
        let foreign_dir = home.path().join("t.sock.new");
        fs::create_dir(&foreign_dir).unwrap();
        fs::write(foreign_dir.join("letter"), "theirs").unwrap();
        Socket::bind(&other, Passing::SameUser).unwrap_err();
        assert_eq!(
            fs::read_to_string(foreign_dir.join("letter")).unwrap(),
            "theirs"
        );
    }
}

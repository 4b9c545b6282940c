//! The UNIX socket, for clients on this host.
//!
//! It lies in the data folder, which this process has locked, so a socket of that name is
//! left over from a process that was killed. Only the user that the server runs as may
//! connect, unless descriptors are for anyone.

use std::fs::{self, DirBuilder};
use std::io;
use std::os::unix::fs::{DirBuilderExt as _, FileTypeExt as _, PermissionsExt as _};
use std::path::{Path, PathBuf};

use tokio::net::{UnixListener, UnixStream};

use crate::config::{MAX_SOCKET_PATH_BYTES, Passing};
use crate::error::ServerError;

/// Read and written by its owner.
const OURS: u32 = 0o600;
/// Read and written by anyone.
const ANYONES: u32 = 0o666;

/// A socket that is removed when this is dropped.
#[derive(Debug)]
pub(crate) struct Socket {
    listener: UnixListener,
    path: PathBuf,
}

impl Socket {
    /// Listens at a path. `None`, with a line in the log, where the path is too long.
    pub(crate) fn bind(path: &Path, passing: Passing) -> Result<Option<Self>, ServerError> {
        if path.as_os_str().len() > MAX_SOCKET_PATH_BYTES {
            tracing::info!(
                path = %path.display(),
                "no UNIX socket for block frames: its path is longer than {MAX_SOCKET_PATH_BYTES} bytes; \
                 frames.socket names another one"
            );
            return Ok(None);
        }
        let failed = |action| ServerError::io(action, path);
        match fs::symlink_metadata(path) {
            Ok(found) if !found.file_type().is_socket() => {
                let taken = io::Error::from(io::ErrorKind::AlreadyExists);
                return Err(failed("listen on a socket where another file is")(taken));
            }
            // Left over from a process that was killed, or nothing.
            Ok(_) | Err(_) => {}
        }
        // Made where nobody else can reach it, and put in its place when its mode is right.
        let mut nursery = path.as_os_str().to_owned();
        nursery.push(".new");
        let nursery = Path::new(&nursery);
        let newborn = nursery.join("s");
        // Left by a process that was killed just then. With anything else in it, it stays and is
        // told below.
        if fs::symlink_metadata(nursery).is_ok_and(|found| found.is_dir()) {
            let _ = fs::remove_file(&newborn);
            let _ = fs::remove_dir(nursery);
        }
        let made = DirBuilder::new().mode(0o700).create(nursery);
        made.map_err(failed("make a folder for the socket"))?;
        let listener = UnixListener::bind(&newborn).map_err(failed("listen on the socket"))?;
        let mode = match passing {
            Passing::Anyone => ANYONES,
            Passing::Nobody | Passing::SameUser => OURS,
        };
        fs::set_permissions(&newborn, fs::Permissions::from_mode(mode))
            .map_err(failed("set who may use the socket"))?;
        fs::rename(&newborn, path).map_err(failed("put the socket in its place"))?;
        let _ = fs::remove_dir(nursery);
        let socket = Self {
            listener,
            path: path.to_owned(),
        };
        Ok(Some(socket))
    }

    pub(crate) fn path(&self) -> &Path {
        &self.path
    }

    /// The next peer. Safe to drop.
    pub(super) async fn accept(&self) -> io::Result<UnixStream> {
        self.listener.accept().await.map(|(stream, _)| stream)
    }
}

impl Drop for Socket {
    fn drop(&mut self) {
        // The next start removes it otherwise.
        let _ = fs::remove_file(&self.path);
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[tokio::test]
    async fn a_socket_takes_the_place_of_its_like_and_of_nothing_else() {
        let home = tempfile::tempdir().unwrap();
        let path = home.path().join("s.sock");
        let mode = || fs::metadata(&path).unwrap().permissions().mode() & 0o777;
        let killed = Socket::bind(&path, Passing::SameUser).unwrap().unwrap();
        assert_eq!(mode(), 0o600);
        std::mem::forget(killed);
        let second = Socket::bind(&path, Passing::Anyone).unwrap().unwrap();
        assert_eq!(mode(), 0o666);
        let (peer, met) = tokio::join!(UnixStream::connect(&path), second.accept());
        peer.unwrap();
        met.unwrap();
        drop(second);
        fs::write(&path, "a document").unwrap();
        Socket::bind(&path, Passing::SameUser).unwrap_err();
        assert_eq!(fs::read_to_string(&path).unwrap(), "a document");
        let left: Vec<_> = fs::read_dir(home.path()).unwrap().collect();
        assert_eq!(left.len(), 1);
        // Nor is a folder emptied that happens to have the name of the one that it is made in.
        let (other, theirs) = (home.path().join("t.sock"), home.path().join("t.sock.new"));
        fs::create_dir(&theirs).unwrap();
        fs::write(theirs.join("letter"), "theirs").unwrap();
        Socket::bind(&other, Passing::SameUser).unwrap_err();
        assert_eq!(fs::read_to_string(theirs.join("letter")).unwrap(), "theirs");
    }
}

//! The local token, with which a server's own user is an administrator on the server's host.
//!
//! Every user on a machine can connect to a loopback port. The server therefore generates a token
//! at each start and writes it to a file that only its own user, or the service's group, can read.
//! [`arustio_transport::token`] defines the directories and reads the token. It is valid
//! only on the server that wrote it. A server that runs with `--insecure` has none.
//!
//! The system deletes a user's runtime directory at logout, while the server may keep running. The
//! server therefore writes the same token again when one of its files is missing.

use std::fs::{self, DirBuilder, Permissions};
use std::io::{self, Write as _};
use std::net::{Ipv4Addr, Ipv6Addr, SocketAddr};
use std::os::unix::fs::{DirBuilderExt as _, MetadataExt as _, PermissionsExt as _};
use std::path::{Path, PathBuf};
use std::sync::Arc;
use std::time::Duration;

use arustio_proto::failure::Failure;
use arustio_transport::token::{SHARED_TOKEN_DIR, check_token_dir, file_name, user_token_dirs};
use arustio_types::ErrorKind;
use arustio_types::token::{BearerToken, CaFingerprint, TokenKind};
use parking_lot::Mutex;
use subtle::ConstantTimeEq as _;
use tokio_util::sync::CancellationToken;

use crate::data_dir::write_atomically;
use crate::error::ServerError;
use crate::random::random;
use crate::tasks::{Ticker, blocking};

/// How often the server checks that its token files exist.
const FILE_CHECK_INTERVAL: Duration = Duration::from_secs(1);

/// A server's access token. Removes its token files when dropped.
#[derive(Debug)]
pub struct Token {
    secret: Secret,
    /// The addresses (`host:port`) under which local clients find the token.
    addresses: Vec<String>,
    /// Candidate directories in order of preference.
    directories: Vec<Directory>,
    /// The files from which local clients read the access token, one per address.
    files: Mutex<Vec<PathBuf>>,
}

/// A directory that can hold the token files.
#[derive(Debug)]
struct Directory {
    path: PathBuf,
    file_mode: u32,
    /// The group ID and permissions that the directory had when it was last seen. They determine
    /// which other users can read the token, and are restored if the directory has to be recreated.
    access: Mutex<Option<(u32, Permissions)>>,
}

impl Directory {
    fn record_access(&self) {
        if let Ok(metadata) = fs::symlink_metadata(&self.path)
            && check_token_dir(&self.path).is_ok()
        {
            *self.access.lock() = Some((metadata.gid(), metadata.permissions()));
        }
    }

    /// Creates the token directory if it is missing. If the directory existed earlier, its previous
    /// group and permissions are restored. Otherwise only its owner can access it.
    fn create(&self) -> io::Result<()> {
        match DirBuilder::new().mode(0o700).create(&self.path) {
            Err(error) if error.kind() == io::ErrorKind::AlreadyExists => return Ok(()),
            created => created?,
        }
        // The group comes first, so that the mode never applies to another group.
        if let Some((group, mode)) = self.access.lock().clone()
            && let Err(error) = std::os::unix::fs::lchown(&self.path, None, Some(group))
                .and_then(|()| fs::set_permissions(&self.path, mode))
        {
            let path = self.path.display();
            tracing::warn!("cannot give group {group} access to {path} again: {error}");
        }
        Ok(())
    }
}

/// The token value, which is redacted from `Debug` output.
#[derive(derive_more::Debug)]
#[debug("Secret")]
struct Secret(String);

impl Token {
    /// Generates a token that names the CA `ca`, and writes one file for each address. Fails if no
    /// token directory is usable.
    pub fn write(addresses: &[String], ca: CaFingerprint) -> Result<Self, ServerError> {
        let shared = Path::new(SHARED_TOKEN_DIR);
        // The shared directory is created for the system service. Use it only if this user owns it.
        let user = rustix::process::geteuid().as_raw();
        let is_ours = fs::metadata(shared).is_ok_and(|dir| dir.uid() == user);
        let shared = is_ours.then(|| (shared.to_owned(), 0o640));
        let user_dirs = user_token_dirs().iter().map(|dir| (dir.clone(), 0o600));
        Self::write_to_first_usable(shared.into_iter().chain(user_dirs), addresses, ca)
    }

    /// Deletes the files that a killed server left for `addresses`. Clients would otherwise conclude
    /// that the insecure server which now listens there uses TLS.
    pub fn remove_stale_files(addresses: &[String]) {
        let shared = PathBuf::from(SHARED_TOKEN_DIR);
        let dirs = user_token_dirs().iter().chain([&shared]);
        for dir in dirs.filter(|dir| check_token_dir(dir).is_ok()) {
            for address in addresses {
                let _ = fs::remove_file(dir.join(file_name(address)));
            }
        }
    }

    /// Returns the token's text, which is a secret, for the server's own clients.
    pub fn reveal(&self) -> &str {
        &self.secret.0
    }

    /// Generates a token and writes it to the first usable directory in `dirs`. Each directory is
    /// paired with the mode for its token files.
    fn write_to_first_usable(
        dirs: impl IntoIterator<Item = (PathBuf, u32)>,
        addresses: &[String],
        ca: CaFingerprint,
    ) -> Result<Self, ServerError> {
        let secret = BearerToken {
            kind: TokenKind::Local,
            ca,
            body: random::<32>()?.to_vec(),
        };
        let directories = dirs.into_iter().map(|(path, file_mode)| Directory {
            path,
            file_mode,
            access: Mutex::default(),
        });
        let token = Self {
            secret: Secret(secret.reveal()),
            addresses: addresses.to_vec(),
            directories: directories.collect(),
            files: Mutex::default(),
        };
        token.ensure_files()?;
        Ok(token)
    }

    /// Writes the token files to the first usable directory, unless they all exist already.
    ///
    /// A file that contains a different token is left alone, because it belongs to another server
    /// with the same address. Otherwise the two servers would overwrite each other's token
    /// indefinitely.
    fn ensure_files(&self) -> Result<(), ServerError> {
        let mut files = self.files.lock();
        self.directories.iter().for_each(Directory::record_access);
        let exists = |file: &PathBuf| {
            file.is_file()
                && file
                    .parent()
                    .is_some_and(|dir| check_token_dir(dir).is_ok())
        };
        if !files.is_empty() && files.iter().all(exists) {
            return Ok(());
        }
        let mut reasons = Vec::new();
        for directory in &self.directories {
            let paths = self
                .addresses
                .iter()
                .map(|address| directory.path.join(file_name(address)));
            let paths: Vec<PathBuf> = paths.collect();
            match self.write_files(directory, &paths) {
                Ok(()) => {
                    files.retain(|file| !paths.contains(file));
                    self.remove_files(&files);
                    *files = paths;
                    return Ok(());
                }
                Err(error) => {
                    self.remove_files(&paths);
                    reasons.push(error.to_string());
                }
            }
        }
        Err(ServerError::NoToken {
            reasons: reasons.join("; "),
        })
    }

    /// Restores missing token files periodically until `stop` is cancelled.
    pub async fn maintain_files(self: Arc<Self>, stop: CancellationToken) {
        let mut ticker = Ticker::every(FILE_CHECK_INTERVAL).until(&stop);
        while ticker.tick().await {
            let token = Arc::clone(&self);
            if let Err(error) = blocking(move || token.ensure_files()).await {
                let warning = format!("the token file was deleted and cannot be restored: {error}");
                ticker.fail_and_warn(warning);
            }
        }
    }

    /// Deletes each of `files` that still contains this token. The other files are kept, because
    /// another server may have overwritten them with its own token.
    fn remove_files(&self, files: &[PathBuf]) {
        for file in files {
            let trusted = file
                .parent()
                .is_some_and(|dir| check_token_dir(dir).is_ok());
            if trusted && fs::read_to_string(file).is_ok_and(|text| text.trim() == self.secret.0) {
                let _ = fs::remove_file(file);
            }
        }
    }

    fn write_files(&self, directory: &Directory, paths: &[PathBuf]) -> Result<(), ServerError> {
        let dir = directory.path.as_path();
        let mode = directory.file_mode;
        let created = directory.create();
        created.map_err(ServerError::io("create the directory", dir))?;
        check_token_dir(dir).map_err(ServerError::io("use the directory", dir))?;
        for path in paths {
            write_atomically(path, 0o600, |file| {
                // Set the mode explicitly, because the service's umask would deny access to its
                // group.
                let permissions_set = file.get_ref().set_permissions(Permissions::from_mode(mode));
                let written = permissions_set.and_then(|()| writeln!(file, "{}", self.secret.0));
                written.map_err(ServerError::io("write", path))
            })?;
        }
        Ok(())
    }

    /// Compares `presented` with the token in constant time. On a mismatch, fails with
    /// `Unauthenticated` and explains how to get access.
    pub fn check(&self, presented: &[u8]) -> Result<(), Failure> {
        if bool::from(presented.ct_eq(self.secret.0.as_bytes())) {
            return Ok(());
        }
        // Clients retry once after a rejection, so restoring the files now hides their deletion
        // from the owner. `maintain_files` logs a failure.
        let _ = self.ensure_files();
        let file = self.files.lock().first().cloned().unwrap_or_default();
        let advice = if file.starts_with(SHARED_TOKEN_DIR) {
            "run as root, or have root add you with `usermod --append --groups arustio NAME` \
             and log in again"
                .to_owned()
        } else {
            let user = rustix::process::geteuid().as_raw();
            format!("run as the user who started it (uid {user}), or start your own server")
        };
        let message = format!(
            "this server only accepts clients that can read its token, {}: {advice}. A server \
             started with --insecure requires no token and accepts any client that can reach \
             it",
            file.display()
        );
        Err(Failure::new(ErrorKind::Unauthenticated, message))
    }
}

impl Drop for Token {
    fn drop(&mut self) {
        self.remove_files(&self.files.lock());
    }
}

/// Returns the addresses at which a client on this host reaches a listener that is bound to
/// `listening`. The first is the one to prefer.
pub fn local_addresses(listening: SocketAddr) -> Vec<String> {
    let port = listening.port();
    let ipv4 = SocketAddr::from((Ipv4Addr::LOCALHOST, port));
    let addresses = match listening {
        _ if !listening.ip().is_unspecified() => vec![listening],
        SocketAddr::V4(_) => vec![ipv4, listening],
        SocketAddr::V6(_) => vec![ipv4, (Ipv6Addr::LOCALHOST, port).into(), listening],
    };
    addresses.iter().map(ToString::to_string).collect()
}

#[cfg(test)]
mod tests {
    use super::*;

    const ADDRESSES: [&str; 2] = ["127.0.0.1:7411", "127.0.0.1:7412"];

    fn write(dirs: &[&Path]) -> Result<Token, ServerError> {
        let addresses = ADDRESSES.map(str::to_owned);
        let dirs = dirs.iter().map(|dir| (dir.to_path_buf(), 0o600));
        Token::write_to_first_usable(dirs, &addresses, CaFingerprint([1; 32]))
    }

    #[test]
    fn token_files_are_private_and_removed_on_drop() {
        let home = tempfile::tempdir().unwrap();
        let dir = home.path().join("arustio");
        let token = write(&[&dir]).unwrap();
        assert_eq!(fs::metadata(&dir).unwrap().mode() & 0o777, 0o700);
        let files = ADDRESSES.map(|address| dir.join(format!("{address}.token")));
        for file in &files {
            assert_eq!(fs::metadata(file).unwrap().mode() & 0o777, 0o600);
            let text = fs::read_to_string(file).unwrap();
            token.check(text.trim().as_bytes()).unwrap();
        }
        for wrong in [&b""[..], b"x", &[b'0'; 64]] {
            let rejection = token.check(wrong).unwrap_err();
            assert_eq!(rejection.kind, ErrorKind::Unauthenticated);
            assert!(!rejection.message.contains(&token.secret.0));
        }
        // A second server takes over the address before the first one has exited.
        let second = write(&[&dir]).unwrap();
        drop(token);
        let text = fs::read_to_string(&files[0]).unwrap();
        second.check(text.trim().as_bytes()).unwrap();
        drop(second);
        assert_eq!(fs::read_dir(&dir).unwrap().count(), 0);
    }

    #[test]
    fn rejection_explains_how_to_get_access() {
        let rejection_message = |dir: &str| {
            let token = Token {
                secret: Secret("right".to_owned()),
                addresses: Vec::new(),
                directories: Vec::new(),
                files: Mutex::new(vec![Path::new(dir).join("127.0.0.1:7411.token")]),
            };
            token.check(b"wrong").unwrap_err().message
        };
        assert!(rejection_message("/run/user/7/arustio").contains("the user who started it"));
        assert!(rejection_message(SHARED_TOKEN_DIR).contains("--groups arustio"));
    }

    #[test]
    fn unusable_directories_are_skipped_and_having_none_is_an_error() {
        let home = tempfile::tempdir().unwrap();
        let missing = home.path().join("no/arustio");
        let open = home.path().join("open");
        fs::create_dir(&open).unwrap();
        fs::set_permissions(&open, Permissions::from_mode(0o777)).unwrap();
        let link = home.path().join("link");
        std::os::unix::fs::symlink(home.path(), &link).unwrap();
        let error = write(&[&missing, &open, &link]).unwrap_err().to_string();
        for expected in ["no/arustio", "open: ", "link: ", "--insecure"] {
            assert!(error.contains(expected), "{error}");
        }
        let good = home.path().join("good");
        let token = write(&[&missing, &open, &link, &good]).unwrap();
        assert!(
            token
                .files
                .lock()
                .iter()
                .all(|file| file.starts_with(&good))
        );
    }

    #[tokio::test(start_paused = true)]
    async fn deleted_files_are_restored_in_the_first_usable_directory() {
        let home = tempfile::tempdir().unwrap();
        let session = home.path().join("session");
        fs::create_dir(&session).unwrap();
        let preferred = session.join("arustio");
        let fallback = home.path().join("fallback");
        let token = Arc::new(write(&[&preferred, &fallback]).unwrap());
        let stop = CancellationToken::new();
        let task = tokio::spawn(Arc::clone(&token).maintain_files(stop.clone()));
        for (deleted, expected) in [(&preferred, &preferred), (&session, &fallback)] {
            fs::remove_dir_all(deleted).unwrap();
            tokio::time::sleep(2 * FILE_CHECK_INTERVAL).await;
            for address in ADDRESSES {
                let file = expected.join(format!("{address}.token"));
                assert_eq!(fs::metadata(&file).unwrap().mode() & 0o777, 0o600);
                assert_eq!(fs::read_to_string(file).unwrap().trim(), token.secret.0);
            }
        }
        stop.cancel();
        task.await.unwrap();
        drop(token);
        assert_eq!(fs::read_dir(&fallback).unwrap().count(), 0);
    }

    #[test]
    fn the_token_of_another_server_is_not_overwritten() {
        let home = tempfile::tempdir().unwrap();
        let directory = home.path().join("arustio");
        let first = write(&[&directory]).unwrap();
        let second = write(&[&directory]).unwrap();
        first.ensure_files().unwrap();
        let text = fs::read_to_string(&first.files.lock()[0]).unwrap();
        assert_eq!(text.trim(), second.secret.0);
    }

    #[test]
    fn a_restored_directory_keeps_its_group_and_mode() {
        let home = tempfile::tempdir().unwrap();
        let directory = home.path().join("arustio");
        fs::create_dir(&directory).unwrap();
        fs::set_permissions(&directory, Permissions::from_mode(0o700)).unwrap();
        // Only root can choose an arbitrary group.
        let group = if rustix::process::geteuid().is_root() {
            4242
        } else {
            rustix::process::getegid().as_raw()
        };
        std::os::unix::fs::chown(&directory, None, Some(group)).unwrap();
        let token = write(&[&directory]).unwrap();
        // The operator may change the mode while the server is running.
        for mode in [0o2750, 0o2700] {
            fs::set_permissions(&directory, Permissions::from_mode(mode)).unwrap();
            token.ensure_files().unwrap();
            fs::remove_dir_all(&directory).unwrap();
            token.ensure_files().unwrap();
            let restored = fs::metadata(&directory).unwrap();
            assert_eq!((restored.gid(), restored.mode() & 0o7777), (group, mode));
            assert_eq!(fs::metadata(&token.files.lock()[0]).unwrap().gid(), group);
        }
    }
}

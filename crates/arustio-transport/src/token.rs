//! Finds the access token that a server on this machine requires from its callers.
//!
//! Every local user can connect to a loopback port, so a connection alone does not authorize a
//! caller. A server therefore writes a token to a file that only its user can read, named after its
//! listen address, and accepts callers that present the token. This module finds that file without
//! any configuration.
//!
//! A server generates a new token each time it starts, so a token is cached only for the lifetime
//! of a connection. It is sent in plaintext only to a loopback address.

use std::env;
use std::fs::{self, Metadata};
use std::io;
use std::net::{IpAddr, Ipv4Addr, Ipv6Addr, SocketAddr};
use std::os::unix::fs::MetadataExt as _;
use std::path::{Path, PathBuf};
use std::sync::{Arc, LazyLock, Weak};

use arustio_types::token::{BearerToken, CaFingerprint, TokenKind};
use http::HeaderValue;
use parking_lot::Mutex;

/// The directory in which a server that runs as a system service stores its group-readable token.
pub const SHARED_TOKEN_DIR: &str = "/run/arustio";

/// The maximum size of a token file. Larger files are ignored.
const MAX_TOKEN_FILE_BYTES: u64 = 1024;
/// The prefix of the `authorization` header's value.
const BEARER: &[u8] = b"Bearer ";

/// Returns the current user's directories that may hold token files, in order of preference.
///
/// The result does not depend on a login session's environment variables being set, so a cron job
/// finds a server that was started interactively.
pub fn user_token_dirs() -> &'static [PathBuf] {
    static DIRS: LazyLock<Vec<PathBuf>> = LazyLock::new(|| {
        let uid = rustix::process::geteuid().as_raw();
        let runtime_dir = env::var_os("XDG_RUNTIME_DIR").map(PathBuf::from);
        let runtime_dir = runtime_dir.filter(|dir| dir.is_absolute());
        let default_dir = PathBuf::from(format!("/run/user/{uid}"));
        let mut dirs: Vec<PathBuf> = runtime_dir.into_iter().chain([default_dir]).collect();
        dirs.dedup();
        for dir in &mut dirs {
            dir.push("arustio");
        }
        dirs.push(format!("/tmp/arustio-{uid}").into());
        dirs
    });
    &DIRS
}

/// Checks that no other user can create files in `dir`. Under `/tmp`, another user may have created
/// the directory.
///
/// # Errors
///
/// Fails if `dir` is not a directory, is owned by another user, or is writable by its group or by
/// others.
pub fn check_token_dir(dir: &Path) -> io::Result<()> {
    let metadata = fs::symlink_metadata(dir)?;
    let is_owner = metadata.uid() == rustix::process::geteuid().as_raw();
    if metadata.is_dir() && is_owner && metadata.mode() & 0o022 == 0 {
        return Ok(());
    }
    Err(io::Error::other(
        "the path is not a directory that only the current user can write to",
    ))
}

/// Returns the name of the token file of the server that clients reach at `address`
/// (`host:port`).
pub fn file_name(address: impl std::fmt::Display) -> String {
    format!("{address}.token")
}

/// Locates and caches the access token of one local server.
#[derive(Debug)]
pub(crate) struct Token {
    candidate_files: Vec<PathBuf>,
    cached: Mutex<CachedToken>,
}

/// The token cached for one connection. A connection never outlives a server restart, so the token
/// stays valid.
#[derive(Debug, Default)]
struct CachedToken {
    connection: Weak<()>,
    header: Option<HeaderValue>,
}

/// Distinguishes a file from its replacement, and orders files by modification time.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
struct FileVersion {
    mtime: (i64, i64),
    inode: u64,
}

impl Token {
    /// Returns the token source for the server at `address`, or `None` if the address is malformed.
    pub(crate) fn for_address(address: &str) -> Option<Arc<Self>> {
        let shared = PathBuf::from(SHARED_TOKEN_DIR);
        let dirs = user_token_dirs().iter().chain([&shared]);
        Self::in_dirs(dirs, address).map(Arc::new)
    }

    fn in_dirs<'a>(dirs: impl Iterator<Item = &'a PathBuf> + Clone, address: &str) -> Option<Self> {
        let mut names: Vec<String> = loopback_addresses(address).map(file_name).collect();
        if names.is_empty() && !address.contains('/') {
            names.push(file_name(address));
        }
        let files = |name| dirs.clone().map(move |dir| dir.join(name));
        let files: Vec<PathBuf> = names.iter().flat_map(files).collect();
        (!files.is_empty()).then(|| Self {
            candidate_files: files,
            cached: Mutex::default(),
        })
    }

    /// Returns the value for the `authorization` header, or `None` if this user has no token for
    /// the server, which is not necessarily an error.
    pub(crate) fn header(&self) -> Option<HeaderValue> {
        let mut cached = self.cached.lock();
        if cached.connection.strong_count() == 0 {
            return self.read();
        }
        if cached.header.is_none() {
            cached.header = self.read();
        }
        cached.header.clone()
    }

    /// Records a new connection. The token is read again, and then cached until the returned guard
    /// is dropped.
    pub(crate) fn connected(&self) -> Arc<()> {
        let connection = Arc::new(());
        *self.cached.lock() = CachedToken {
            connection: Arc::downgrade(&connection),
            header: None,
        };
        connection
    }

    /// Returns the CA that the token names, or `None` if this user has no token for the server.
    pub(crate) fn ca(&self) -> Option<CaFingerprint> {
        // A block-only node without a certificate knows no CA, and writes zeros.
        let ca = parse(&self.read()?)?.ca;
        (ca != CaFingerprint([0; 32])).then_some(ca)
    }

    fn read(&self) -> Option<HeaderValue> {
        Self::read_file(self.find()?)
    }

    fn read_file(file: &Path) -> Option<HeaderValue> {
        let metadata = fs::metadata(file).ok()?;
        if !metadata.is_file() || metadata.len() > MAX_TOKEN_FILE_BYTES {
            return None;
        }
        let text = fs::read(file).ok()?;
        let text = [BEARER, text.trim_ascii()].concat();
        let mut token = HeaderValue::from_bytes(&text).ok()?;
        token.set_sensitive(true);
        Some(token)
    }

    fn find(&self) -> Option<&PathBuf> {
        let uid = rustix::process::geteuid().as_raw();
        // A server that was killed leaves its token file behind, so use the newest file.
        let candidates = self.candidate_files.iter().filter_map(|file| {
            // A file planted by another user is either owned by that user or a link to one of this
            // user's files.
            let metadata = fs::symlink_metadata(file).ok()?;
            let trusted =
                metadata.is_file() && (metadata.uid() == uid || file.starts_with(SHARED_TOKEN_DIR));
            trusted.then(|| (FileVersion::of(&metadata), file))
        });
        let (_, file) = candidates.max()?;
        (file.starts_with(SHARED_TOKEN_DIR) || check_token_dir(file.parent()?).is_ok())
            .then_some(file)
    }
}

/// Returns the user ID of the system service, which owns [`SHARED_TOKEN_DIR`], if there is one.
pub fn shared_dir_owner() -> Option<u32> {
    fs::metadata(SHARED_TOKEN_DIR).ok().map(|dir| dir.uid())
}

/// Returns whether `address` (`host:port`) is a loopback address or `localhost`.
pub fn is_loopback(address: &str) -> bool {
    loopback_addresses(address).next().is_some()
}

/// Parses the value of an `authorization` header, if it holds a local token.
fn parse(header: &HeaderValue) -> Option<BearerToken> {
    let text = header.to_str().ok()?.get(BEARER.len()..)?;
    let token: BearerToken = text.parse().ok()?;
    (token.kind == TokenKind::Local).then_some(token)
}

/// Returns the local token for a plaintext connection to `address`, for protocols other than gRPC.
/// The result is empty if there is none, or if `address` is not a loopback address.
pub fn bytes(address: &str) -> Vec<u8> {
    let header = Token::for_address(address).and_then(|token| token.header());
    let header = header.filter(|_| is_loopback(address));
    let header = header.as_ref().map_or(&[][..], HeaderValue::as_bytes);
    header.strip_prefix(BEARER).unwrap_or_default().to_vec()
}

impl FileVersion {
    fn of(file: &Metadata) -> Self {
        Self {
            mtime: (file.mtime(), file.mtime_nsec()),
            inode: file.ino(),
        }
    }
}

/// Returns the loopback socket addresses that `address` (`host:port`) may refer to. The result is
/// empty for any other host.
fn loopback_addresses(address: &str) -> impl Iterator<Item = SocketAddr> {
    let (host, port) = address.rsplit_once(':').unwrap_or((address, ""));
    let host = host.trim_start_matches('[').trim_end_matches(']');
    let hosts = match host.parse::<IpAddr>() {
        Ok(host) => vec![host.to_canonical()],
        Err(_) if host.eq_ignore_ascii_case("localhost") => {
            vec![Ipv4Addr::LOCALHOST.into(), Ipv6Addr::LOCALHOST.into()]
        }
        Err(_) => Vec::new(),
    };
    let port: Option<u16> = port.parse().ok();
    let loopback = hosts.into_iter().filter(IpAddr::is_loopback);
    loopback.filter_map(move |host| Some(SocketAddr::new(host, port?)))
}

#[cfg(test)]
mod tests {
    use std::os::unix::fs::PermissionsExt as _;

    use super::*;

    #[test]
    fn only_loopback_addresses_get_the_token_in_plaintext() {
        let found = |address| {
            loopback_addresses(address)
                .map(file_name)
                .collect::<Vec<_>>()
        };
        assert_eq!(found("127.0.0.1:7411"), ["127.0.0.1:7411.token"]);
        assert_eq!(found("[::1]:7411"), ["[::1]:7411.token"]);
        assert_eq!(found("[::ffff:127.0.0.1]:1"), ["127.0.0.1:1.token"]);
        assert_eq!(found("LocalHost:1"), ["127.0.0.1:1.token", "[::1]:1.token"]);
        for other in ["10.0.0.1:7411", "node1:7411", "127.0.0.1", "x", ""] {
            assert!(!is_loopback(other), "{other}");
        }
    }

    /// The token file's contents are sent to any process that listens at the address, so the file
    /// must not be a link to another secret of this user.
    #[test]
    fn file_that_another_user_could_have_planted_is_never_used() {
        let home = tempfile::tempdir().unwrap();
        let secret = home.path().join("secret");
        fs::write(&secret, "of another program").unwrap();
        let dir = |name: &str, mode| {
            let dir = home.path().join(name);
            fs::create_dir(&dir).unwrap();
            fs::set_permissions(&dir, fs::Permissions::from_mode(mode)).unwrap();
            let token = Token::in_dirs([&dir].into_iter(), "127.0.0.1:7411").unwrap();
            (dir.join("127.0.0.1:7411.token"), token)
        };
        let (file, token) = dir("own", 0o700);
        std::os::unix::fs::symlink(&secret, &file).unwrap();
        assert_eq!(token.read(), None);
        let (file, token) = dir("open", 0o777);
        fs::hard_link(&secret, &file).unwrap();
        assert_eq!(token.read(), None);
    }

    #[test]
    fn newest_token_file_is_used_and_cached_per_connection() {
        let home = tempfile::tempdir().unwrap();
        let dirs = ["a", "b"].map(|name| home.path().join(name));
        for dir in &dirs {
            fs::create_dir(dir).unwrap();
            fs::set_permissions(dir, fs::Permissions::from_mode(0o700)).unwrap();
        }
        let token = Token::in_dirs(dirs.iter(), "127.0.0.1:7411").unwrap();
        let current_token = || {
            token
                .read()
                .map(|current_token| current_token.as_bytes().to_vec())
        };
        assert_eq!(current_token(), None);
        let write = |dir: &PathBuf, text: &str, second: u64| {
            let file = dir.join("127.0.0.1:7411.token");
            fs::write(&file, text).unwrap();
            let when = std::time::UNIX_EPOCH + std::time::Duration::from_secs(second);
            fs::File::options()
                .write(true)
                .open(file)
                .and_then(|file| file.set_modified(when))
                .unwrap();
        };
        write(&dirs[0], "killed\n", 1);
        assert_eq!(current_token().unwrap(), b"Bearer killed");
        write(&dirs[1], "running\n", 2);
        assert_eq!(current_token().unwrap(), b"Bearer running");
        write(&dirs[0], "started again\n", 3);
        assert_eq!(current_token().unwrap(), b"Bearer started again");
        let connection = token.connected();
        let header = || token.header().map(|header| header.as_bytes().to_vec());
        assert_eq!(header().unwrap(), b"Bearer started again");
        write(&dirs[1], "of the next start\n", 4);
        assert_eq!(header().unwrap(), b"Bearer started again");
        drop(connection);
        assert_eq!(header().unwrap(), b"Bearer of the next start");
        write(&dirs[0], &"x".repeat(5000), 5);
        assert_eq!(current_token(), None);
        write(&dirs[0], "no\nheader", 6);
        assert_eq!(current_token(), None);
    }
}

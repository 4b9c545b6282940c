//! The token that a server on this machine asks its callers for.
//!
//! Whoever reaches a port of loopback is not yet somebody who may use it: every user of the machine
//! does. So a server writes a token into a file that only its user can read, named after its
//! address, and whoever shows the token may call. Nobody configures that: the file is found here.
//!
//! Each start of a server makes another token, so what a file said is believed for as long as the
//! connection lasts. A token is shown to this machine only.

use std::env;
use std::fs::{self, Metadata};
use std::io;
use std::net::{IpAddr, Ipv4Addr, Ipv6Addr, SocketAddr};
use std::os::unix::fs::MetadataExt as _;
use std::path::{Path, PathBuf};
use std::sync::{Arc, LazyLock, Weak};

use http::HeaderValue;
use parking_lot::Mutex;

/// Where a server that runs as a service keeps its token, for a group.
pub const SHARED: &str = "/run/arustio";

/// What a longer file is not: a token.
const LONGEST: u64 = 1024;
/// How the header `authorization` begins.
const BEARER: &[u8] = b"Bearer ";

/// Folders of this user that may hold tokens, the best first.
///
/// They are the same whether or not the variables of a session are there: a job of cron finds the
/// server that was started at a desk.
pub fn own_folders() -> &'static [PathBuf] {
    static FOLDERS: LazyLock<Vec<PathBuf>> = LazyLock::new(|| {
        let user = rustix::process::geteuid().as_raw();
        let session = env::var_os("XDG_RUNTIME_DIR").map(PathBuf::from);
        let session = session.filter(|folder| folder.is_absolute());
        let usual = PathBuf::from(format!("/run/user/{user}"));
        let mut folders: Vec<PathBuf> = session.into_iter().chain([usual]).collect();
        folders.dedup();
        for folder in &mut folders {
            folder.push("arustio");
        }
        folders.push(format!("/tmp/arustio-{user}").into());
        folders
    });
    &FOLDERS
}

/// Refuses a folder into which another user can lay files. In `/tmp` he may have made it himself.
///
/// # Errors
///
/// It is no folder, or not this user's alone to write.
pub fn check_folder(folder: &Path) -> io::Result<()> {
    let found = fs::symlink_metadata(folder)?;
    let own = found.uid() == rustix::process::geteuid().as_raw();
    if found.is_dir() && own && found.mode() & 0o022 == 0 {
        return Ok(());
    }
    Err(io::Error::other("others can write there"))
}

/// The file with the token of the server that listens here.
pub fn file_name(address: SocketAddr) -> String {
    format!("{address}.token")
}

/// The token of one server.
#[derive(Debug)]
pub(crate) struct Token {
    files: Vec<PathBuf>,
    /// The file that the user has named instead of those.
    named: Option<PathBuf>,
    shown: Mutex<Shown>,
}

/// What a connection is shown, which is with one start of the server.
#[derive(Debug, Default)]
struct Shown {
    connection: Weak<()>,
    header: Option<HeaderValue>,
}

/// Tells a file from the one that took its place.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
struct Version {
    changed: (i64, i64),
    inode: u64,
}

impl Token {
    /// `None` for a server on another machine.
    pub(crate) fn of(address: &str, named: Option<&Path>) -> Option<Arc<Self>> {
        let shared = PathBuf::from(SHARED);
        let folders = own_folders().iter().chain([&shared]);
        let found = Self::within(folders, address)?;
        let named = named.map(Path::to_owned);
        Some(Arc::new(Self { named, ..found }))
    }

    fn within<'a>(
        folders: impl Iterator<Item = &'a PathBuf> + Clone,
        address: &str,
    ) -> Option<Self> {
        let names: Vec<String> = on_this_machine(address).map(file_name).collect();
        let files = |name| folders.clone().map(move |folder| folder.join(name));
        let files: Vec<PathBuf> = names.iter().flat_map(files).collect();
        (!files.is_empty()).then(|| Self {
            files,
            named: None,
            shown: Mutex::default(),
        })
    }

    /// The header `authorization` to show now; `None` where there is no token for this user, which
    /// may be as it should be.
    pub(crate) fn header(&self) -> Option<HeaderValue> {
        let mut shown = self.shown.lock();
        if shown.connection.strong_count() == 0 {
            return self.read();
        }
        if shown.header.is_none() {
            shown.header = self.read();
        }
        shown.header.clone()
    }

    /// There is a new connection, for as long as what is returned is kept.
    pub(crate) fn connected(&self) -> Arc<()> {
        let connection = Arc::new(());
        *self.shown.lock() = Shown {
            connection: Arc::downgrade(&connection),
            header: None,
        };
        connection
    }

    fn read(&self) -> Option<HeaderValue> {
        let file = self.named.as_ref().or_else(|| self.find())?;
        let found = fs::metadata(file).ok()?;
        if !found.is_file() || found.len() > LONGEST {
            return None;
        }
        let text = fs::read(file).ok()?;
        let text = [BEARER, text.trim_ascii()].concat();
        let mut token = HeaderValue::from_bytes(&text).ok()?;
        token.set_sensitive(true);
        Some(token)
    }

    fn find(&self) -> Option<&PathBuf> {
        let user = rustix::process::geteuid().as_raw();
        // A server that was killed leaves its file, so the newest counts.
        let found = self.files.iter().filter_map(|file| {
            // What a stranger has laid there is his own, or a link to something of ours.
            let found = fs::symlink_metadata(file).ok()?;
            let trusted = found.is_file() && (found.uid() == user || file.starts_with(SHARED));
            trusted.then(|| (Version::of(&found), file))
        });
        let (_, file) = found.max()?;
        (file.starts_with(SHARED) || check_folder(file.parent()?).is_ok()).then_some(file)
    }
}

/// What a server at this address is shown without gRPC; empty where there is no token.
pub(crate) fn bytes(address: &str, named: Option<&Path>) -> Vec<u8> {
    let header = Token::of(address, named).and_then(|token| token.header());
    let header = header.as_ref().map_or(&[][..], HeaderValue::as_bytes);
    header.strip_prefix(BEARER).unwrap_or_default().to_vec()
}

impl Version {
    fn of(file: &Metadata) -> Self {
        Self {
            changed: (file.mtime(), file.mtime_nsec()),
            inode: file.ino(),
        }
    }
}

/// Where a server may listen that is reached at `host:port` of this machine.
fn on_this_machine(address: &str) -> impl Iterator<Item = SocketAddr> {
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
    fn a_token_is_shown_to_this_machine_only() {
        let found = |address| on_this_machine(address).map(file_name).collect::<Vec<_>>();
        assert_eq!(found("127.0.0.1:7411"), ["127.0.0.1:7411.token"]);
        assert_eq!(found("[::1]:7411"), ["[::1]:7411.token"]);
        assert_eq!(found("[::ffff:127.0.0.1]:1"), ["127.0.0.1:1.token"]);
        assert_eq!(found("LocalHost:1"), ["127.0.0.1:1.token", "[::1]:1.token"]);
        for other in ["10.0.0.1:7411", "node1:7411", "127.0.0.1", "x", ""] {
            assert!(
                Token::of(other, Some(Path::new("named"))).is_none(),
                "{other}"
            );
        }
    }

    /// Whoever listens at an address is shown what lies there, so it must not be another secret of ours.
    #[test]
    fn what_a_stranger_could_have_laid_there_is_never_shown() {
        let home = tempfile::tempdir().unwrap();
        let secret = home.path().join("secret");
        fs::write(&secret, "of another program").unwrap();
        let folder = |name: &str, mode| {
            let folder = home.path().join(name);
            fs::create_dir(&folder).unwrap();
            fs::set_permissions(&folder, fs::Permissions::from_mode(mode)).unwrap();
            let token = Token::within([&folder].into_iter(), "127.0.0.1:7411").unwrap();
            (folder.join("127.0.0.1:7411.token"), token)
        };
        let (file, token) = folder("own", 0o700);
        std::os::unix::fs::symlink(&secret, &file).unwrap();
        assert_eq!(token.read(), None);
        let (file, token) = folder("open", 0o777);
        fs::hard_link(&secret, &file).unwrap();
        assert_eq!(token.read(), None);
    }

    #[test]
    fn the_newest_token_counts_and_each_connection_has_its_own() {
        let home = tempfile::tempdir().unwrap();
        let folders = ["a", "b"].map(|name| home.path().join(name));
        for folder in &folders {
            fs::create_dir(folder).unwrap();
            fs::set_permissions(folder, fs::Permissions::from_mode(0o700)).unwrap();
        }
        let token = Token::within(folders.iter(), "127.0.0.1:7411").unwrap();
        let shown = || token.read().map(|shown| shown.as_bytes().to_vec());
        assert_eq!(shown(), None);
        let write = |folder: &PathBuf, text: &str, second: u64| {
            let file = folder.join("127.0.0.1:7411.token");
            fs::write(&file, text).unwrap();
            let when = std::time::UNIX_EPOCH + std::time::Duration::from_secs(second);
            fs::File::options()
                .write(true)
                .open(file)
                .and_then(|file| file.set_modified(when))
                .unwrap();
        };
        write(&folders[0], "killed\n", 1);
        assert_eq!(shown().unwrap(), b"Bearer killed");
        write(&folders[1], "running\n", 2);
        assert_eq!(shown().unwrap(), b"Bearer running");
        write(&folders[0], "started again\n", 3);
        assert_eq!(shown().unwrap(), b"Bearer started again");
        let connection = token.connected();
        let header = || token.header().map(|shown| shown.as_bytes().to_vec());
        assert_eq!(header().unwrap(), b"Bearer started again");
        write(&folders[1], "of the next start\n", 4);
        assert_eq!(header().unwrap(), b"Bearer started again");
        drop(connection);
        assert_eq!(header().unwrap(), b"Bearer of the next start");
        write(&folders[0], &"x".repeat(5000), 5);
        assert_eq!(shown(), None);
        write(&folders[0], "no\nheader", 6);
        assert_eq!(shown(), None);
    }
}

//! The control channel, through which commands on this host query the process of a FUSE mount.
//!
//! It is a Unix socket in the abstract namespace, so it needs no directory and leaves no file behind.
//! Its name has the mount's device number, its start time, and a random suffix that keeps another
//! user from taking the name first. Such a socket has no permissions, so each side checks the other's
//! user ID.
//!
//! Every message is a line of JSON. The mount starts with a greeting, and then responds to each
//! [`Request`] with a `Result<T, String>`. The two sides can belong to different releases, so a command
//! checks the [`VERSION`] of a mount before it flushes or replaces it.

use std::collections::BTreeSet;
use std::io;
use std::path::{Path, PathBuf};
use std::sync::Arc;
use std::time::Duration;

use arustio_client::FsError;
use arustio_client_core::system_mounts::SystemMount;
use arustio_fuse::{DelaySuspension, WriterPause, find_mount, has_died};
use arustio_types::ErrorKind;
use rustix::fs::{major, minor};
use rustix::process::geteuid;
use rustix::time::{ClockId, clock_gettime};
use serde::de::DeserializeOwned;
use serde::{Deserialize, Serialize};
use serde_json::{Value, json};
use tokio::io::{AsyncBufReadExt as _, AsyncReadExt as _, AsyncWriteExt as _, BufReader};
use tokio::net::{UnixListener, UnixStream};
use tokio::sync::SetOnce;
use tokio::task::JoinSet;
use tokio::time::{Instant, sleep, sleep_until, timeout};
use tokio_util::sync::CancellationToken;

use super::drain::{check_published, drain};
use super::failed;
use super::metrics::{ACCEPT_BACKOFF, MountMetrics};
use super::snapshot::Snapshot;

/// The version of the messages. It changes only if an earlier release would misunderstand them.
pub(super) const VERSION: u32 = 1;
const MAX_MESSAGE_BYTES: u64 = 1 << 20;
/// How long a command waits for a response that needs no server and no store.
const RESPONSE_TIMEOUT: Duration = Duration::from_secs(30);

/// What a command can request from the process of a mount.
#[derive(Debug, Serialize, Deserialize)]
pub(super) enum Request {
    /// Returns a [`Snapshot`].
    Status,
    /// Sets the duration from which operations are logged.
    SetSlowThreshold(Duration),
    /// Returns a [`Description`].
    Describe,
    /// Waits until the store has the acknowledged changes. A replaced process also fails while it has
    /// other unpublished data.
    Flush,
    /// Waits for at most this long until another process can take over new opens.
    PrepareReplacement(Duration),
    /// Reports that another process now serves the mount point.
    Replaced,
}

/// What another process needs in order to replace or unmount a mount.
#[derive(Debug, Default, Serialize, Deserialize)]
pub(super) struct Description {
    /// The mount's [`VERSION`]. The first mounts reported none, which means 1.
    #[serde(default)]
    pub(super) version: u32,
    /// The configured address of the metrics port.
    pub(super) metrics_address: Option<String>,
    /// Whether it is the main process of a systemd service.
    pub(super) is_service: bool,
    /// The socket names of the processes that this one has replaced, directly or not.
    pub(super) predecessors: Vec<String>,
}

impl Description {
    fn parse(description: Value) -> Result<Self, FsError> {
        let unsupported = |message: String| FsError::new(ErrorKind::Unsupported, message);
        if description["version"].as_u64() > Some(VERSION.into()) {
            let message = "a newer release serves this mount; use that release or a later one";
            return Err(unsupported(message.to_owned()));
        }
        serde_json::from_value(description).map_err(|error| unsupported(error.to_string()))
    }
}

/// The mount's side of the control channel.
#[derive(Debug)]
pub(super) struct Server {
    pub(super) sources: MountMetrics,
    pub(super) description: Description,
    /// Canceled by [`Request::Replaced`].
    pub(super) replaced: CancellationToken,
    /// The longest time for which a replacement may pause writers.
    pub(super) max_pause: Duration,
    /// When the opens that a predecessor redirects here have arrived. It is set after the takeover.
    pub(super) settled_at: Arc<SetOnce<Instant>>,
}

/// What a replacement holds until its connection ends.
#[derive(Debug, Default)]
struct Preparation {
    delay: Option<DelaySuspension>,
    pause: Option<WriterPause>,
}

/// A connection to the process that serves a mount.
#[derive(Debug)]
pub(super) struct Channel {
    dir: PathBuf,
    /// The name of the socket.
    pub(super) name: String,
    /// The user who has mounted the directory.
    owner: Option<u32>,
    stream: BufReader<UnixStream>,
}

/// The state of a mount's process, as another process on the host finds it.
#[derive(Debug)]
pub(super) enum MountProcess {
    Connected(Channel),
    /// It runs in another network namespace, whose abstract sockets are invisible.
    Unreachable,
    Dead,
}

/// Binds the socket of the mount whose files have `device` as their `st_dev`.
pub(super) fn listen(device: u64) -> io::Result<UnixListener> {
    let prefix = name_prefix(&format!("{}:{}", major(device), minor(device)));
    // The fixed widths let names sort by time.
    let now = clock_gettime(ClockId::Monotonic);
    let started = format!("{:016x}{:08x}", now.tv_sec, now.tv_nsec);
    let suffix = rand::random::<u64>();
    UnixListener::bind(format!("\0{prefix}{started}{suffix:016x}"))
}

fn name_prefix(device: &str) -> String {
    format!("arustio-fuse/{device}/")
}

impl Server {
    /// Serves this process's user and root until the future is dropped.
    pub(super) async fn serve(self, listener: UnixListener) {
        let server = Arc::new(self);
        let mut connections = JoinSet::new();
        loop {
            let Ok((stream, _)) = listener.accept().await else {
                sleep(ACCEPT_BACKOFF).await;
                continue;
            };
            while connections.try_join_next().is_some() {}
            let mut stream = BufReader::new(stream);
            if is_trusted(stream.get_ref(), None) {
                connections.spawn(Arc::clone(&server).serve_connection(stream));
            } else {
                // The buffer of a new socket is empty, so another user cannot make this wait.
                let _may_be_closed = send(&mut stream, &false).await;
            }
        }
    }

    async fn serve_connection(
        self: Arc<Self>,
        mut stream: BufReader<UnixStream>,
    ) -> io::Result<()> {
        send(&mut stream, &true).await?;
        let mut preparation = Preparation::default();
        loop {
            let wait = match preparation.pause {
                Some(_) => self.max_pause,
                None => Duration::MAX,
            };
            let request = timeout(wait, receive(&mut stream)).await??;
            send(&mut stream, &self.respond(request, &mut preparation).await).await?;
        }
    }

    async fn respond(
        &self,
        request: Request,
        preparation: &mut Preparation,
    ) -> Result<Value, String> {
        let mount = &self.sources.mount;
        match request {
            Request::Status => return Ok(json!(Snapshot::take(&self.sources))),
            Request::Describe => return Ok(json!(self.description)),
            Request::SetSlowThreshold(threshold) => self.sources.slow_log.set_threshold(threshold),
            Request::Flush => {
                mount.flush().await.map_err(|error| error.to_string())?;
                if self.replaced.is_cancelled() {
                    check_published(mount).await?;
                }
            }
            Request::PrepareReplacement(wait) => {
                sleep_until(*self.settled_at.wait().await).await;
                preparation.delay = Some(mount.suspend_append_delay());
                preparation.pause = Some(drain(&self.sources, wait, self.max_pause).await?);
            }
            Request::Replaced => {
                tracing::info!("replaced: serving the remaining open files and directories");
                mount.set_replaced();
                preparation.pause = None;
                self.replaced.cancel();
                mount.publish_appends().await;
            }
        }
        Ok(Value::Null)
    }
}

impl MountProcess {
    /// Finds the process of the mount at `dir`. This sends no request to the cluster.
    ///
    /// Fails with `NotFound` if `dir` is not an Arustio mount, with `PermissionDenied` if it is
    /// another user's, and with `Unavailable` if the process does not respond.
    pub(super) async fn find(dir: &Path) -> Result<Self, FsError> {
        let io_error = |error: io::Error| failed(error.kind(), dir, error.to_string());
        let Some(mount) = find_mount(dir).map_err(io_error)? else {
            let message = "not an Arustio mount".to_owned();
            return Err(failed(io::ErrorKind::NotFound, dir, message));
        };
        let Some(mut channel) = find_socket(dir, &mount).await.map_err(io_error)? else {
            return Ok(if has_died(dir) {
                Self::Dead
            } else {
                Self::Unreachable
            });
        };
        if channel.receive(RESPONSE_TIMEOUT).await? {
            return Ok(Self::Connected(channel));
        }
        let message = "the mount belongs to another user; run this as that user or as root";
        Err(failed(io::ErrorKind::PermissionDenied, dir, message.into()))
    }
}

impl Channel {
    /// Connects to the process of the mount at `dir`, or returns `None` if it is unreachable. Fails
    /// like [`MountProcess::find`], and with `Unavailable` if the process has died.
    pub(super) async fn connect(dir: &Path) -> Result<Option<Self>, FsError> {
        match MountProcess::find(dir).await? {
            MountProcess::Connected(channel) => Ok(Some(channel)),
            MountProcess::Unreachable => Ok(None),
            MountProcess::Dead => Err(unavailable(
                dir,
                "the process that served this mount has died; mount it again",
            )),
        }
    }

    /// Connects to the socket `name`, unless it is closed or another user's imitation. The greeting is
    /// left unread.
    async fn open(dir: &Path, name: &str, owner: Option<u32>) -> Option<Self> {
        let stream = UnixStream::connect(format!("\0{name}")).await.ok()?;
        is_trusted(&stream, owner).then(|| Self {
            dir: dir.to_owned(),
            name: name.to_owned(),
            owner,
            stream: BufReader::new(stream),
        })
    }

    /// Connects to those of the processes in `description` that still serve open files.
    pub(super) async fn predecessors(&self, description: &Description) -> Vec<Self> {
        let mut channels = Vec::new();
        for name in &description.predecessors {
            if let Some(mut channel) = Self::open(&self.dir, name, self.owner).await
                && channel.receive(RESPONSE_TIMEOUT).await.unwrap_or(false)
            {
                channels.push(channel);
            }
        }
        channels
    }

    /// Returns the description of the mount. Fails with `Unsupported` if its messages are newer.
    pub(super) async fn describe(&mut self) -> Result<Description, FsError> {
        let description = self.call(&Request::Describe).await?;
        Description::parse(description).map_err(|error| error.at_text(&self.dir.to_string_lossy()))
    }

    /// Waits until the store has the acknowledged changes of the mount's process, and of those that it
    /// has replaced.
    pub(super) async fn flush(&mut self) -> Result<(), FsError> {
        let description = self.describe().await?;
        for mut predecessor in self.predecessors(&description).await {
            match predecessor.call(&Request::Flush).await {
                // Its last file was closed.
                Err(error) if error.kind() == ErrorKind::Unavailable => {}
                flushed => flushed?,
            }
        }
        self.call(&Request::Flush).await
    }

    /// Sends `request` and returns the response. Fails with `Conflict` if the mount reports an error,
    /// and with `Unavailable` if its process has exited or does not respond.
    pub(super) async fn call<T: DeserializeOwned>(
        &mut self,
        request: &Request,
    ) -> Result<T, FsError> {
        // If this fails, so does the receive.
        let _may_be_closed = send(&mut self.stream, request).await;
        let wait = match request {
            // The mount ends these when they make no progress.
            Request::Flush | Request::PrepareReplacement(_) => Duration::MAX,
            _ => RESPONSE_TIMEOUT,
        };
        let response: Result<T, String> = self.receive(wait).await?;
        response.map_err(|message| failed(io::ErrorKind::ResourceBusy, &self.dir, message))
    }

    /// Returns the ID of the mount's process, if it is in this PID namespace.
    pub(super) fn pid(&self) -> Option<i32> {
        let peer = self.stream.get_ref().peer_cred().ok()?;
        peer.pid().filter(|pid| *pid != 0)
    }

    async fn receive<T: DeserializeOwned>(&mut self, wait: Duration) -> Result<T, FsError> {
        let received = timeout(wait, receive(&mut self.stream)).await;
        let received = received.unwrap_or_else(|elapsed| Err(elapsed.into()));
        received.map_err(|error| {
            let message = format!("the process of this mount does not respond: {error}");
            unavailable(&self.dir, &message)
        })
    }
}

fn unavailable(dir: &Path, message: &str) -> FsError {
    FsError::new(ErrorKind::Unavailable, message).at_text(&dir.to_string_lossy())
}

/// Connects to the socket of `mount`, which is at `dir`.
async fn find_socket(dir: &Path, mount: &SystemMount) -> io::Result<Option<Channel>> {
    let sockets = std::fs::read("/proc/net/unix")?;
    let sockets = String::from_utf8_lossy(&sockets);
    let prefix = name_prefix(&mount.device);
    let names = sockets.lines().filter_map(|line| line.split_once(" @"));
    let names = names.map(|(_, name)| name);
    let names: BTreeSet<_> = names.filter(|name| name.starts_with(&prefix)).collect();
    // The kernel reuses a device number while the process of an earlier mount is still exiting, so
    // the newest socket comes first.
    for name in names.into_iter().rev() {
        if let Some(channel) = Channel::open(dir, name, mount.user).await {
            return Ok(Some(channel));
        }
    }
    Ok(None)
}

/// Returns whether the peer of `stream` is root, this process's user or `owner`.
fn is_trusted(stream: &UnixStream, owner: Option<u32>) -> bool {
    let trusted = [Some(0), Some(geteuid().as_raw()), owner];
    let peer = stream.peer_cred();
    peer.is_ok_and(|peer| trusted.contains(&Some(peer.uid())))
}

async fn send(stream: &mut BufReader<UnixStream>, message: &impl Serialize) -> io::Result<()> {
    let mut line = serde_json::to_vec(message)?;
    line.push(b'\n');
    stream.write_all(&line).await
}

async fn receive<T: DeserializeOwned>(stream: &mut BufReader<UnixStream>) -> io::Result<T> {
    let mut line = Vec::new();
    let mut bounded = stream.take(MAX_MESSAGE_BYTES);
    if bounded.read_until(b'\n', &mut line).await? == 0 {
        return Err(io::ErrorKind::ConnectionReset.into());
    }
    Ok(serde_json::from_slice(&line)?)
}

#[cfg(test)]
mod tests {
    use super::*;

    /// Every request of version 1, and the description of a mount. These lines never change.
    const REQUESTS: [&str; 6] = [
        r#""Status""#,
        r#"{"SetSlowThreshold":{"secs":1,"nanos":5}}"#,
        r#""Describe""#,
        r#""Flush""#,
        r#"{"PrepareReplacement":{"secs":60,"nanos":0}}"#,
        r#""Replaced""#,
    ];
    const DESCRIPTION: &str = r#"{"metrics_address":"h:1","is_service":true,"predecessors":["p"]}"#;

    #[test]
    fn the_messages_of_version_1_are_unchanged() {
        for line in REQUESTS {
            let request: Request = serde_json::from_str(line).unwrap();
            assert_eq!(serde_json::to_string(&request).unwrap(), line);
        }
        let mut sample: Value = DESCRIPTION.parse().unwrap();
        let description = Description::parse(sample.clone()).unwrap();
        sample["version"] = json!(1);
        let current = Description {
            version: VERSION,
            ..description
        };
        assert_eq!(json!(current), sample);
        Description::parse(sample).unwrap();
    }

    #[test]
    fn a_mount_with_newer_messages_is_rejected() {
        let error = Description::parse(json!({"version": 6})).unwrap_err();
        assert!(error.to_string().contains("newer release"), "{error}");
    }
}

//! Errors that prevent a server from starting or force it to stop.
//!
//! The messages are written for operators and explain what to do. The error kind determines the
//! exit code.

use std::future::pending;
use std::io;
use std::net::SocketAddr;
use std::path::{Path, PathBuf};
use std::sync::Arc;

use arustio_proto::failure::Failure;
use arustio_types::error::NEWER_FORMAT_ADVICE;
use arustio_types::text::shell_quoted;
use arustio_types::{Classify, ErrorKind};
use tokio::sync::watch;

/// An error that prevents a server from starting or forces it to stop.
#[derive(Debug, thiserror::Error)]
pub enum ServerError {
    /// The configuration file cannot be read or is invalid.
    #[error("cannot use the configuration file {}: {reason}", .path.display())]
    ConfigFile {
        /// Path of the configuration file.
        path: PathBuf,
        /// The read or parse error.
        reason: String,
    },
    /// A setting has an invalid value.
    #[error("{setting}: {reason}")]
    Setting {
        /// The name of the invalid setting, or of the source (such as an environment variable) that
        /// contains it.
        setting: String,
        /// Why the value is invalid, and how to fix it.
        reason: String,
    },
    /// Another server has locked the data directory.
    #[error(
        "the data directory {} is in use by another arustio-server{}; stop that server, or pass \
         a different --data-dir", .path.display(), .pid.map(|pid| format!(" (process {pid})")).unwrap_or_default()
    )]
    InUse {
        /// Path of the data directory.
        path: PathBuf,
        /// Process ID of the other server, if it could be read from the lock file.
        pid: Option<u32>,
    },
    /// The data directory has a format that this release cannot read.
    #[error(
        "the data directory {} has format {found}, but this release reads format {supported}: {}",
        .path.display(), NEWER_FORMAT_ADVICE
    )]
    UnsupportedFormat {
        /// Path of the data directory.
        path: PathBuf,
        /// The directory's format version.
        found: u32,
        /// The format version that this release reads.
        supported: u32,
    },
    /// The data directory or a file in it is corrupt or otherwise unusable.
    #[error("{}: {reason}", .path.display())]
    DataFile {
        /// Path of the file or directory.
        path: PathBuf,
        /// What is wrong with the file, and how to fix it.
        reason: String,
    },
    /// The file for a new cluster key already exists.
    #[error(
        "cannot create a cluster key at {}: the file already exists, and overwriting a key \
         would make the mount credentials unreadable. Choose another path", .path.display()
    )]
    KeyExists {
        /// Path of the existing file.
        path: PathBuf,
    },
    /// The cluster key file is missing on a server that belongs to a cluster or lists other servers.
    #[error(
        "cannot read the cluster key {0}: no such file. Copy it from another metadata server \
         (cluster.key in its data directory, or else its cluster.key_file) or from your backup. \
         Generate a key (arustio-server --make-key {0}) only for a new cluster or if no copy is \
         left, because existing tokens and mount credentials do not work with a new one", shell_quoted(.path.to_string_lossy())
    )]
    KeyMissing {
        /// The path at which the key was expected.
        path: PathBuf,
    },
    /// A file system operation failed.
    #[error("cannot {action} {}: {source}", .path.display())]
    Io {
        /// The operation that failed, such as `open`.
        action: &'static str,
        /// Path of the file or directory.
        path: PathBuf,
        /// The underlying I/O error.
        source: io::Error,
    },
    /// There is no usable directory for the access token that authenticates local clients.
    #[error(
        "there is no usable directory for the access token ({reasons}). Set XDG_RUNTIME_DIR to \
         a directory owned by this user, or pass --insecure to disable the token and give every \
         user on this machine access"
    )]
    NoToken {
        /// The directories that were tried, and why each one failed.
        reasons: String,
    },
    /// A TLS certificate cannot be issued or used.
    #[error("cannot set up this server's TLS certificate: {reason}")]
    Certificate {
        /// What is wrong with the certificate or its key.
        reason: String,
    },
    /// The server cannot listen on an address.
    #[error(
        "cannot listen on {address} for {what}: {source}. Check whether another server is using \
         the port, or choose another address with {flag}"
    )]
    Listen {
        /// The address that could not be bound.
        address: SocketAddr,
        /// The protocol that the listener is for, such as `gRPC`.
        what: &'static str,
        /// The command-line flag that sets the address.
        flag: &'static str,
        /// The underlying I/O error.
        source: io::Error,
    },
    /// The target directory of a restore is not empty.
    #[error(
        "a backup can only be restored into an empty data directory, but {} contains {found}; \
         pass a different --data-dir, or empty this directory", .path.display()
    )]
    Occupied {
        /// Path of the data directory.
        path: PathBuf,
        /// The name of a file or subdirectory that was found in the restore target, which must be
        /// empty.
        found: String,
    },
    /// The server can never be a member of its cluster with its current settings and data
    /// directory.
    #[error("this server cannot join its cluster: {0}")]
    JoinError(#[from] JoinError),
    /// A component of the server, such as the metadata database or the block cache, failed.
    #[error("{context}: {source}")]
    Component {
        /// What failed, such as `cannot open the block cache`.
        context: String,
        /// The kind of the component's error.
        kind: ErrorKind,
        /// The component's error.
        source: Box<dyn std::error::Error + Send + Sync>,
    },
    /// The metadata servers rejected a request that the S3 endpoint depends on.
    #[error("the S3 endpoint cannot use its cluster: {0}")]
    S3(#[source] Box<Failure>),
    /// The cluster permanently rejected this block node.
    #[error("the cluster rejected this block node: {reason}")]
    Rejected {
        /// Why the cluster rejected this block node, and what the operator should do.
        reason: String,
    },
    /// A fatal error from a background task, such as metadata node startup. It is reference-counted
    /// because several callers can observe it.
    #[error("{0}")]
    Fatal(Arc<ServerError>),
    /// Any other required startup step failed.
    #[error("cannot {action}: {reason}")]
    Start {
        /// The step that failed, such as `listen for signals`.
        action: &'static str,
        /// The message of the underlying error.
        reason: String,
    },
}

impl ServerError {
    /// Returns a closure for `map_err` that wraps an error in [`Self::Start`] for the given action.
    pub fn start<E: ToString>(action: &'static str) -> impl FnOnce(E) -> Self {
        move |error| {
            let reason = error.to_string();
            Self::Start { action, reason }
        }
    }

    /// Returns a closure for `map_err` that wraps an I/O error in [`Self::Io`] for the given action
    /// and path.
    pub fn io(action: &'static str, path: &Path) -> impl FnOnce(io::Error) -> Self {
        let path = path.to_owned();
        move |source| Self::Io {
            action,
            path,
            source,
        }
    }

    /// Returns a closure for `map_err` that wraps an error in [`Self::Component`].
    pub fn component<E: Classify + Send + Sync + 'static>(
        context: impl Into<String>,
    ) -> impl FnOnce(E) -> Self {
        move |error| Self::Component {
            context: context.into(),
            kind: error.kind(),
            source: Box::new(error),
        }
    }

    /// Creates an error for an unusable file in the data directory. `reason` should explain what is
    /// wrong and how to fix it.
    pub fn data_file(path: &Path, reason: impl Into<String>) -> Self {
        let path = path.to_owned();
        let reason = reason.into();
        Self::DataFile { path, reason }
    }
}

impl From<ServerError> for Failure {
    fn from(error: ServerError) -> Self {
        failure(error)
    }
}

/// Converts an error to the `Failure` that is sent to a client.
pub fn failure(error: impl Classify) -> Failure {
    Failure::of(&error)
}

impl Classify for ServerError {
    fn kind(&self) -> ErrorKind {
        match self {
            Self::ConfigFile { .. } | Self::Setting { .. } => ErrorKind::InvalidArgument,
            Self::InUse { .. } | Self::Rejected { .. } => ErrorKind::Conflict,
            Self::UnsupportedFormat { .. } => ErrorKind::Unsupported,
            Self::DataFile { .. } => ErrorKind::Corrupt,
            Self::Io { .. } | Self::NoToken { .. } | Self::Certificate { .. } => {
                ErrorKind::Internal
            }
            Self::Listen { .. } => ErrorKind::Unavailable,
            Self::Occupied { .. } | Self::KeyExists { .. } => ErrorKind::AlreadyExists,
            Self::KeyMissing { .. } => ErrorKind::NotFound,
            Self::Component { kind, .. } => *kind,
            Self::S3(failure) => failure.kind,
            Self::JoinError(error) => error.kind(),
            Self::Fatal(error) => error.kind(),
            Self::Start { .. } => ErrorKind::Internal,
        }
    }
}

/// Creates a [`ServerError::Setting`].
pub fn invalid_setting(setting: &'static str, reason: impl Into<String>) -> ServerError {
    ServerError::Setting {
        setting: setting.to_owned(),
        reason: reason.into(),
    }
}

/// A permanent reason why a server cannot be a member of its cluster. The message explains what to
/// do.
#[derive(Debug, Clone, PartialEq, Eq, thiserror::Error)]
#[error("{reason}")]
pub struct JoinError {
    kind: ErrorKind,
    reason: String,
}

impl JoinError {
    /// Creates the error. `reason` should say what the operator must do.
    pub fn new(kind: ErrorKind, reason: impl Into<String>) -> Self {
        let reason = reason.into();
        Self { kind, reason }
    }
}

impl Classify for JoinError {
    fn kind(&self) -> ErrorKind {
        self.kind
    }
}

/// Waits until the channel holds an error and returns it. Never completes if the sender is dropped
/// first.
pub async fn wait_for_failure(
    mut failure: watch::Receiver<Option<Arc<ServerError>>>,
) -> ServerError {
    let found = failure.wait_for(Option::is_some).await;
    let error = found.ok().and_then(|found| found.clone());
    match error {
        Some(error) => ServerError::Fatal(error),
        None => pending().await,
    }
}

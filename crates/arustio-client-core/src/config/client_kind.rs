//! The kinds of program that contain a client.

/// The kind of program that contains a client, as shown by `arustio admin clients`.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Hash, Default)]
#[non_exhaustive]
pub enum ClientKind {
    /// The `arustio` CLI.
    Cli,
    /// A FUSE mount.
    Fuse,
    /// The Python package.
    Python,
    /// An S3 endpoint, which has one client for each S3 key in use.
    S3,
    /// A metadata server, which completes pending operations and refreshes metadata for readers.
    Server,
    /// Any other application.
    #[default]
    Library,
}

impl ClientKind {
    /// All kinds, in declaration order.
    pub const ALL: [Self; 6] = [
        Self::Cli,
        Self::Fuse,
        Self::Python,
        Self::S3,
        Self::Server,
        Self::Library,
    ];

    /// Returns the kind's name in reports and metrics, such as `fuse`.
    pub const fn name(self) -> &'static str {
        match self {
            Self::Cli => "cli",
            Self::Fuse => "fuse",
            Self::Python => "python",
            Self::S3 => "s3",
            Self::Server => "server",
            Self::Library => "library",
        }
    }

    /// Returns the kind with this [`name`](Self::name), or `Library` if the name is unknown.
    pub fn from_name(name: &str) -> Self {
        let known = Self::ALL.into_iter().find(|kind| kind.name() == name);
        known.unwrap_or_default()
    }
}

//! Opens and closes the file system client for one CLI invocation.

use std::sync::Arc;

use arustio_client::{Builder, Client, ClientConfig, ClientKind, FsError};
use arustio_types::meta::command::Principal;

use crate::args::Global;
use crate::output::printable;

/// The file system client of one CLI invocation, with its settings.
#[derive(Debug)]
pub(crate) struct Connection {
    fs: Client,
    config: ClientConfig,
    verbose: bool,
}

impl Connection {
    /// Connects to the metadata servers in `config`.
    pub(crate) async fn open(global: &Global, config: ClientConfig) -> Result<Self, FsError> {
        Self::open_as(ClientKind::Cli, global, config).await
    }

    /// Connects like [`open`](Self::open), and reports the client to the cluster as `kind`.
    pub(crate) async fn open_as(
        kind: ClientKind,
        global: &Global,
        config: ClientConfig,
    ) -> Result<Self, FsError> {
        let fs = connect(kind, config.clone(), global.quiet).await?;
        Ok(Self {
            fs,
            config,
            verbose: global.verbose,
        })
    }

    /// Returns the file system client.
    pub(crate) fn fs(&self) -> &Client {
        &self.fs
    }

    /// Returns the client's settings.
    pub(crate) fn config(&self) -> &ClientConfig {
        &self.config
    }

    /// Connects a separate client, using this connection's settings as modified by `change`.
    pub(crate) async fn connect_with(
        &self,
        change: impl FnOnce(&mut ClientConfig),
    ) -> Result<Client, FsError> {
        let mut config = self.config.clone();
        change(&mut config);
        connect(ClientKind::Cli, config, true).await
    }

    /// Closes the client and shuts down its background tasks gracefully.
    pub(crate) async fn close(&self) -> Result<(), FsError> {
        let closed = self.fs.close().await;
        let retries = self.fs.metadata_retries();
        if self.verbose && retries > 0 {
            eprintln!("metadata requests retried: {retries}");
        }
        closed
    }
}

async fn connect(kind: ClientKind, config: ClientConfig, quiet: bool) -> Result<Client, FsError> {
    let mut builder = Builder::new()
        .config(config)
        .runtime(tokio::runtime::Handle::current())
        .principal(principal())
        .kind(kind);
    builder = if kind == ClientKind::Fuse {
        builder.retry_first_contact()
    } else {
        builder.without_directory_cache()
    };
    if !quiet {
        builder = builder.notice(Arc::new(|line| eprintln!("{}", printable(line))));
    }
    builder.connect().await
}

/// Returns the current user, from the `USER` or `LOGNAME` environment variable.
fn principal() -> Principal {
    let user = std::env::var("USER").or_else(|_| std::env::var("LOGNAME"));
    Principal {
        user: user.unwrap_or_default(),
        ..Principal::default()
    }
}

//! A user of the console, and the clients that call the cluster as that user.

use std::time::Duration;

use arustio_admin::Admin;
use arustio_client::{Builder, Client, Result};
use tokio::sync::OnceCell;
use tokio::time::timeout;

/// How long closing a client may take. Without a leader, it would wait for its request timeout.
const CLOSE_TIMEOUT: Duration = Duration::from_secs(1);

/// An authenticated user, to be passed to [`Console::create_login`](crate::Console::create_login).
#[derive(derive_more::Debug)]
#[debug("ConsoleUser {{ name: {name:?}, .. }}")]
pub struct ConsoleUser {
    /// The user's name, as grants spell it.
    pub name: String,
    /// Whether the user was an administrator at login. It only selects the pages to offer.
    pub is_admin: bool,
    /// An administration client with the user's credentials.
    pub admin: Admin,
    /// Returns the builder of a file system client with the user's credentials.
    pub client_builder: Box<dyn Fn() -> Builder + Send + Sync>,
}

/// A user who has logged in.
#[derive(Debug)]
pub(crate) struct Session {
    pub(crate) user: ConsoleUser,
    client: OnceCell<Client>,
}

impl Session {
    pub(crate) fn new(user: ConsoleUser) -> Self {
        let client = OnceCell::new();
        Self { user, client }
    }

    /// Returns the user's file system client, and connects it on first use.
    pub(crate) async fn client(&self) -> Result<&Client> {
        let connect = || Box::pin((self.user.client_builder)().connect());
        self.client.get_or_try_init(connect).await
    }

    /// Closes the file system client, if there is one.
    pub(crate) async fn close(&self) {
        if let Some(client) = self.client.get() {
            // A metadata session that is not closed expires.
            let _ = timeout(CLOSE_TIMEOUT, client.close()).await;
        }
    }
}

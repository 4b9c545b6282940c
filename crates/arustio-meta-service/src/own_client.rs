//! Connects the clients with which a server does its own work.

use arustio_client::{Builder, Client, ClientConfig, ClientKind, FsError};
use arustio_transport::credentials::Credentials;
use arustio_ufs::uri::UfsUri;

/// How a server's own clients connect to it.
#[derive(Debug, Clone)]
pub struct OwnClient {
    /// The server's gRPC address on its own host.
    pub address: String,
    /// The credentials that the server accepts from itself.
    pub credentials: Credentials,
}

impl OwnClient {
    /// Connects a client on the current runtime. It uses the server's own identity and files only
    /// for `allowed_stores`.
    pub(crate) async fn connect(
        &self,
        config: ClientConfig,
        allowed_stores: &[UfsUri],
    ) -> Result<Client, FsError> {
        let builder = Builder::new()
            .config(config)
            .kind(ClientKind::Server)
            .without_directory_cache()
            .runtime(tokio::runtime::Handle::current())
            .credentials(self.credentials.clone())
            .allow_own_credentials_for(allowed_stores.iter().cloned())
            .addresses([self.address.clone()]);
        builder.connect().await
    }
}

//! Users and grants in a test cluster.

use std::time::Duration;

use arustio_admin::{Admin, NewUser};
use arustio_client::{Client, ClientConfig};
use arustio_types::access::Access;

use super::{TestCluster, connect, p};

impl TestCluster {
    /// Returns an administration client that uses the servers' local tokens.
    pub fn admin(&self) -> Admin {
        Admin::new(&self.client_config()).unwrap()
    }

    /// Creates a user and returns its access token.
    pub async fn add_user(&self, name: &str, admin: bool, groups: &[&str]) -> String {
        let user = NewUser::new(name)
            .admin(admin)
            .token_lifetime(Duration::MAX);
        let user = user.groups(groups.iter().copied());
        let token = self.admin().add_user(&user).await.unwrap();
        token.unwrap().reveal().to_owned()
    }

    /// Gives `name` (a user, or `group:NAME`) access to the mount at `path`.
    pub async fn grant(&self, name: &str, path: &str, access: Access) {
        let grantee = name.parse().unwrap();
        let path = p(path);
        self.admin().grant(&grantee, &path, access).await.unwrap();
    }

    /// Removes the grant of `name` on the mount at `path`.
    pub async fn revoke(&self, name: &str, path: &str) {
        let grantee = name.parse().unwrap();
        let path = p(path);
        self.admin().revoke(&grantee, &path).await.unwrap();
    }

    /// Returns the configuration for a client that authenticates with `token`.
    pub fn config_as(&self, token: &str) -> ClientConfig {
        self.client_config().token(token)
    }

    /// Connects a new client that authenticates with `token`.
    pub async fn connect_as(&self, token: &str) -> Client {
        connect(self.config_as(token)).await
    }
}

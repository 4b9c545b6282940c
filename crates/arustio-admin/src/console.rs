//! Login URLs for the web console.

use std::time::Duration;

use arustio_client::Result;
use arustio_meta_client::leader_router::{RetryPolicy, RouteTarget, request};
use arustio_proto::users::v1 as wire;
use arustio_proto::users::v1::user_service_client::UserServiceClient;

use crate::Admin;

/// A one-time URL for the web console, as returned by [`Admin::console_login`]. `Debug` omits the
/// URL.
#[derive(Clone, derive_more::Debug)]
#[non_exhaustive]
#[debug("ConsoleLogin {{ lifetime: {lifetime:?}, .. }}")]
pub struct ConsoleLogin {
    /// The URL. It is a secret until it has been used or has expired.
    pub url: String,
    /// How long the URL is valid.
    pub lifetime: Duration,
    /// The SHA-256 of the console's certificate in hexadecimal, if the URL leads to a self-signed
    /// one. Compare it with the fingerprint that the browser shows.
    pub certificate_sha256: Option<String>,
    /// The server's host, if that is another host and its console listens only on loopback. The URL
    /// then needs a tunnel.
    pub tunnel_host: Option<String>,
}

impl Admin {
    /// Creates a URL that logs this client's user in to the web console of one metadata server.
    ///
    /// Any user may call this, and it works without a leader. That server retains the client's
    /// token in memory until the session ends. This method is cancel safe.
    ///
    /// # Errors
    /// Returns `Unsupported` if the server's console is disabled, and `Unavailable` if no server
    /// responds.
    pub async fn console_login(&self) -> Result<ConsoleLogin> {
        let call = self.call(RouteTarget::Any, RetryPolicy::Always);
        let response = self.router.call(call, |channel, time_left| async move {
            let rpc = request(wire::CreateConsoleLoginRequest {}, time_left);
            let mut service = UserServiceClient::new(channel);
            service.create_console_login(rpc).await
        });
        let response = response.await;
        let login = response
            .map_err(|failed| failed.into_query_error().during("create a login URL"))?
            .value;
        Ok(ConsoleLogin {
            url: login.url,
            lifetime: Duration::from_millis(login.lifetime_millis),
            certificate_sha256: login.certificate_sha256,
            tunnel_host: login.tunnel_host,
        })
    }
}

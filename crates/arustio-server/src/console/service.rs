//! Creates login URLs, and gives each session the clients with which it calls the cluster.
//!
//! A session uses the token with which its login URL was requested, so every existing check applies
//! to it, and it ends when that token is revoked.

use std::net::SocketAddr;
use std::sync::Arc;
use std::time::Duration;

use arustio_admin::Admin;
use arustio_client::{Builder, ClientConfig, ClientKind, FsError};
use arustio_console::{Console, ConsoleSettings, ConsoleUser, Transport};
use arustio_proto::failure::Failure;
use arustio_proto::users::v1::CreateConsoleLoginResponse;
use arustio_service::auth::caller::Caller;
use arustio_service::auth::token::local_addresses;
use arustio_service::error::ServerError;
use arustio_service::random::random;
use arustio_service::status::CertificateWatch;
use arustio_transport::credentials::Credentials;
use arustio_types::access::{Authority, OIDC_PREFIX};
use arustio_types::meta::s3_keys::SYSTEM_USER;
use arustio_types::token::CaFingerprint;
use arustio_types::{ErrorKind, SystemClock, WallClock as _};
use arustio_ufs::uri::UfsUri;
use bytes::Bytes;
use http::Response;
use http::request::Parts;
use tokio_util::sync::CancellationToken;

use super::certificate::ConsoleCertificate;
use crate::addresses::Addresses;
use crate::config::{ConsoleConfig, ServerConfig};
use crate::s3::certificate::host_names;

/// Timeout for a session's requests to the metadata service. It outlasts an election, and is short
/// enough that a page reports a missing leader while the user is still waiting.
const REQUEST_TIMEOUT: Duration = Duration::from_secs(4);

/// The console of a metadata server.
#[derive(Debug)]
pub(crate) struct ConsoleService {
    console: Console,
    config: ConsoleConfig,
    certificate: Arc<ConsoleCertificate>,
    tls: Arc<rustls::ServerConfig>,
    listening: SocketAddr,
    /// The host of the advertised gRPC address. An IPv6 address is in brackets.
    host: String,
    /// The settings of the sessions' clients, without a token.
    client: ClientConfig,
    /// Whether the server runs with `--insecure`, so that its callers have no tokens.
    is_insecure: bool,
    /// The stores that users may list with the server's credentials and file permissions.
    allowed_stores: Vec<UfsUri>,
    /// Whether this is a secured server that only its own host can reach. The holder of the local
    /// token is then the server's user, and may list every store with the server's identity.
    is_private: bool,
}

impl ConsoleService {
    /// Creates the console of a server that advertises the gRPC address `advertised`.
    pub(crate) async fn new(
        settings: &ServerConfig,
        addresses: Addresses,
        advertised: &str,
        ca: CaFingerprint,
    ) -> Result<Arc<Self>, ServerError> {
        let config = settings.console.clone();
        let names = [config.host_names()?, host_names(addresses.http, advertised)].concat();
        let certificate = ConsoleCertificate::new(&config, names.clone(), SystemClock.now());
        let certificate = certificate.await?;
        let console_settings = ConsoleSettings {
            server: advertised.to_owned(),
            host_names: names,
            login_lifetime: config.login_lifetime,
            session_lifetime: config.session_lifetime,
        };
        let mut client = ClientConfig::new()
            .addresses(vec![local_addresses(addresses.grpc).swap_remove(0)])
            .request_timeout(REQUEST_TIMEOUT);
        client.ca = Some(ca.to_string());
        let host = advertised.rsplit_once(':').map_or("", |(host, _)| host);
        Ok(Arc::new(Self {
            console: Console::new(console_settings, || random().ok()),
            config,
            tls: certificate.tls_config(),
            certificate,
            listening: addresses.http,
            host: host.to_owned(),
            client,
            is_private: !settings.server.insecure
                && addresses.grpc.ip().is_loopback()
                && addresses.http.ip().is_loopback(),
            is_insecure: settings.server.insecure,
            allowed_stores: settings.identity.parsed_stores()?,
        }))
    }

    /// Returns the TLS settings of the HTTP port.
    pub(crate) fn tls_config(&self) -> Arc<rustls::ServerConfig> {
        Arc::clone(&self.tls)
    }

    /// Adds the console's certificate to `watch`, if it comes from a file.
    pub(crate) fn watch_certificate(&self, watch: &CertificateWatch) {
        if self.config.cert_file.is_some() {
            watch.add("console", true, &self.certificate, |it| Some(it.current()));
        }
    }

    /// Returns the console's response to a request.
    pub(crate) async fn handle(&self, request: &Parts, transport: Transport) -> Response<Bytes> {
        self.console.handle(request, transport).await
    }

    /// Expires sessions and reloads the certificate until `stop` is canceled, and then ends all
    /// sessions.
    pub(crate) async fn run(self: Arc<Self>, stop: CancellationToken) {
        let reload = stop.run_until_cancelled(self.certificate.keep_current());
        tokio::join!(reload, self.console.run(&stop));
    }

    /// Creates a login URL for `caller`, whose request was authenticated with `token`.
    pub(crate) fn create_login(
        &self,
        caller: &Caller,
        token: Option<&str>,
        is_admin: bool,
    ) -> Result<CreateConsoleLoginResponse, Failure> {
        let user = self.user(caller, token, is_admin);
        let path = user.and_then(|user| self.console.create_login(user));
        let path = path.map_err(|error| Failure::new(error.kind(), error.to_string()))?;
        let lifetime_millis = self.config.login_lifetime.as_millis();
        let mut login = CreateConsoleLoginResponse {
            lifetime_millis: lifetime_millis.try_into().unwrap_or(u64::MAX),
            ..CreateConsoleLoginResponse::default()
        };
        let ip = self.listening.ip();
        let port = self.listening.port();
        let is_local_caller = caller.peer.ip().to_canonical().is_loopback();
        let origin = if let Some(url) = &self.config.public_url {
            url.trim_end_matches('/').to_owned()
        } else if ip.is_loopback() || (ip.is_unspecified() && is_local_caller) {
            login.tunnel_host = (!is_local_caller).then(|| self.host.clone());
            format!("http://{}", local_addresses(self.listening).swap_remove(0))
        } else if !ip.is_unspecified() {
            format!("https://{}", self.listening)
        } else {
            format!("https://{}:{port}", self.host)
        };
        // In a container, a loopback URL reaches the port from outside and is redirected to TLS.
        if !ip.is_loopback() {
            login.certificate_sha256 = self.certificate.self_signed_sha256();
        }
        login.url = origin + &path;
        Ok(login)
    }

    fn user(
        &self,
        caller: &Caller,
        token: Option<&str>,
        is_admin: bool,
    ) -> Result<ConsoleUser, FsError> {
        let principal = &caller.principal;
        let name = match principal.authority {
            Authority::System => SYSTEM_USER.to_owned(),
            Authority::Oidc => format!("{OIDC_PREFIX}{}", principal.user),
            _ => principal.user.clone(),
        };
        let credentials = match token {
            _ if self.is_insecure => Credentials::none(),
            Some(token) => self.client.clone().token(token).credentials()?,
            // The session of a member would outlast a rotation of the cluster key.
            None => {
                let message = "a console login needs a token; a server's certificate is not enough";
                return Err(FsError::new(ErrorKind::PermissionDenied, message));
            }
        };
        let is_servers_user = self.is_private && principal.authority == Authority::System;
        let allowed_stores = (!is_servers_user).then(|| self.allowed_stores.clone());
        let config = self.client.clone();
        Ok(ConsoleUser {
            name,
            is_admin,
            admin: Admin::with_credentials(&config, credentials.clone())?,
            client_builder: Box::new(move || {
                let builder = Builder::new()
                    .kind(ClientKind::Server)
                    .without_directory_cache()
                    .runtime(tokio::runtime::Handle::current())
                    .config(config.clone());
                let builder = builder.credentials(credentials.clone());
                match allowed_stores.clone() {
                    Some(stores) => builder.allow_own_credentials_for(stores),
                    None => builder,
                }
            }),
        })
    }
}

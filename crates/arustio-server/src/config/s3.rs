//! The settings of the S3 endpoint.

use std::net::SocketAddr;
use std::path::PathBuf;
use std::time::Duration;

use arustio_auth::ca::{MAX_S3_NAMES, check_s3_name};
use arustio_client::ClientConfig;
use arustio_service::error::ServerError;
use arustio_types::ByteSize;
use arustio_types::input::with_default_port;
use arustio_types::unit::duration;
use serde::{Deserialize, Serialize};

use super::{Role, ServerConfig, invalid_setting, origin_host, resolve_listen_address};

/// The default port of the S3 endpoint (7414) is the gRPC port plus this offset.
const S3_PORT_OFFSET: u16 = 3;

/// The `[s3]` section: settings for the `s3` role.
#[derive(Debug, Clone, PartialEq, Serialize, Deserialize)]
#[serde(default, deny_unknown_fields)]
pub struct S3Config {
    /// Listen address for the S3 endpoint, as `host:port`. Defaults to the host of `server.listen`
    /// and its port plus three. Clients on other hosts must use TLS.
    pub listen: Option<String>,
    /// The URL at which clients reach the endpoint, such as that of a load balancer. A metadata
    /// server reports it to `arustio s3 credentials`, also without the `s3` role.
    pub public_url: Option<String>,
    /// Further host names and IP addresses for the endpoint's certificate. It always has
    /// `localhost`, this machine's name and addresses, the advertised host and the host of
    /// `public_url`.
    pub names: Vec<String>,
    /// Domains for virtual-hosted-style requests: with `s3.example.com`, a request for the host
    /// `data.s3.example.com` addresses the bucket `data`. Path-style requests always work.
    pub domains: Vec<String>,
    /// PEM file with the certificate to present to S3 clients, followed by any intermediate
    /// certificates. Reloaded when it changes. Defaults to `tls.cert_file`, or else to a certificate
    /// from the cluster's CA.
    pub cert_file: Option<PathBuf>,
    /// PEM file with the private key of `cert_file`. Reloaded when it changes.
    pub key_file: Option<PathBuf>,
    /// Maximum number of open connections. One remote host may use half of them.
    pub connections: usize,
    /// Maximum number of S3 keys for which the endpoint keeps connections to the cluster open. Any
    /// further key replaces the one that was least recently used.
    pub active_keys: usize,
    /// How long a connection may take to send the headers of its next request before it is closed.
    /// Use more than the idle timeout of a load balancer.
    #[serde(with = "duration")]
    pub idle_timeout: Duration,
    /// How long a client may stall while it sends or receives a body before its request fails.
    #[serde(skip)]
    pub stall_timeout: Duration,
    /// Memory for the bodies of one user's small uploads. Further uploads are streamed to the store.
    /// All users together can use 1.5 times as much.
    pub upload_buffer: ByteSize,
    /// Memory for the start of each of one user's downloads, and separately for XML responses. All
    /// users together can use 1.5 times as much.
    pub read_buffer: ByteSize,
    // Replaces the default timeouts of the endpoint's clients in tests.
    #[doc(hidden)]
    #[serde(skip)]
    pub client: Option<ClientConfig>,
}

impl Default for S3Config {
    fn default() -> Self {
        let endpoint = arustio_s3::Settings::default();
        Self {
            listen: None,
            public_url: None,
            names: Vec::new(),
            domains: Vec::new(),
            cert_file: None,
            key_file: None,
            connections: 4096,
            active_keys: 256,
            idle_timeout: Duration::from_secs(75),
            stall_timeout: endpoint.body_timeout,
            upload_buffer: ByteSize::kib(endpoint.upload_buffer >> 10),
            read_buffer: ByteSize::kib(endpoint.read_buffer >> 10),
            client: None,
        }
    }
}

impl S3Config {
    /// Returns the host of `public_url`, if that is set. Fails if it is not a valid endpoint URL.
    pub(crate) fn public_host(&self) -> Result<Option<String>, ServerError> {
        let url = self.public_url.as_deref();
        url.map(|url| origin_host("s3.public_url", url)).transpose()
    }

    /// Returns the names that the settings add to the certificate.
    pub(crate) fn certificate_names(&self) -> Result<Vec<String>, ServerError> {
        let mut names = self.names.clone();
        names.extend(self.public_host()?);
        for domain in &self.domains {
            names.extend([domain.clone(), format!("*.{domain}")]);
        }
        let invalid = |reason| invalid_setting("s3.names, s3.domains, s3.public_url", reason);
        // The other half is for the names of this machine.
        if names.len() > MAX_S3_NAMES / 2 {
            return Err(invalid("too many names; use s3.cert_file".to_owned()));
        }
        let checked = names.iter().try_for_each(|name| check_s3_name(name));
        checked.map_err(|error| invalid(error.to_string()))?;
        Ok(names)
    }
}

impl ServerConfig {
    /// Validates the settings of the `s3` role, and returns its listen address. The default is
    /// derived from the `grpc` address.
    pub(super) fn check_s3(&self, grpc: SocketAddr) -> Result<SocketAddr, ServerError> {
        let s3 = &self.s3;
        s3.certificate_names()?;
        if s3.cert_file.is_some() != s3.key_file.is_some() {
            let reason = "set both files, or neither";
            return Err(invalid_setting("s3.cert_file, s3.key_file", reason));
        }
        if s3.connections == 0 || s3.active_keys == 0 {
            let setting = "s3.connections, s3.active_keys";
            return Err(invalid_setting(setting, "must be at least 1"));
        }
        if s3.idle_timeout.is_zero() {
            return Err(invalid_setting(
                "s3.idle_timeout",
                "must be greater than 0s",
            ));
        }
        if self.tls.cert_file.is_some() && self.has(Role::Block) && !self.has(Role::Metadata) {
            let reason = "a certificate from files identifies either a block node or an S3 \
                          server; run the two roles in separate processes";
            return Err(invalid_setting("server.role", reason));
        }
        if let Some(listen) = &s3.listen {
            let port = grpc.port().saturating_add(S3_PORT_OFFSET);
            return resolve_listen_address("s3.listen", &with_default_port(listen, port));
        }
        let port = match grpc.port() {
            0 => Some(0),
            port => port.checked_add(S3_PORT_OFFSET),
        };
        let reason = "the default is the gRPC port plus three, which is out of range; pass \
                      --s3-listen HOST:PORT";
        let port = port.ok_or_else(|| invalid_setting("s3.listen", reason))?;
        Ok(SocketAddr::new(grpc.ip(), port))
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn address(configure: impl FnOnce(&mut ServerConfig)) -> Result<Option<String>, String> {
        let mut config = ServerConfig::default();
        config.server.data_dir = Some("/d".into());
        configure(&mut config);
        let checked = config.validate().map_err(|error| error.to_string())?;
        Ok(checked.s3.map(|address| address.to_string()))
    }

    #[test]
    fn the_default_address_follows_the_grpc_address() {
        for (grpc, s3) in [
            ("127.0.0.1:7411", "127.0.0.1:7414"),
            ("0.0.0.0:7421", "0.0.0.0:7424"),
            ("127.0.0.2:0", "127.0.0.2:0"),
        ] {
            let derived = address(|config| config.server.listen = grpc.to_owned());
            assert_eq!(derived.unwrap().unwrap(), s3);
        }
        let error = address(|config| config.server.listen = "127.0.0.1:65533".to_owned());
        assert!(error.unwrap_err().contains("--s3-listen"));
    }

    #[test]
    fn a_configuration_that_lists_other_roles_has_no_endpoint() {
        let roles = vec![Role::Metadata, Role::Block];
        assert_eq!(address(|config| config.server.role = roles), Ok(None));
    }

    #[test]
    fn the_public_url_is_an_origin_and_no_name_is_internal() {
        let url = |url: &str| address(|config| config.s3.public_url = Some(url.to_owned()));
        url("https://s3.example.com").unwrap();
        url("http://[::1]:7414/").unwrap();
        for invalid in ["s3.example.com", "https://a/b", "https://user@a", "ftp://a"] {
            assert!(url(invalid).unwrap_err().contains("s3.public_url"));
        }
        let error = address(|config| config.s3.domains = vec!["arustio.internal".to_owned()]);
        assert!(error.unwrap_err().contains("reserved"));
    }
}

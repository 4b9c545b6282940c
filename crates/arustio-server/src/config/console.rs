//! The settings of the web console.

use std::path::PathBuf;
use std::time::Duration;

use arustio_auth::ca::check_s3_name;
use arustio_service::error::ServerError;
use serde::{Deserialize, Serialize};

use super::{invalid_setting, origin_host};

/// The `[console]` section: the web console, which a metadata server serves on its HTTP port.
#[derive(Debug, Clone, PartialEq, Serialize, Deserialize)]
#[serde(default, deny_unknown_fields)]
pub struct ConsoleConfig {
    /// Whether to serve the console.
    pub enabled: bool,
    /// The URL at which browsers reach this server's HTTP port, such as that of a proxy.
    /// `arustio admin console` prints it. Each server needs its own.
    pub public_url: Option<String>,
    /// Further host names under which browsers reach this server. The console always accepts IP
    /// addresses, `localhost`, this machine's name, the advertised host and the host of
    /// `public_url`, and rejects a request for any other host.
    pub names: Vec<String>,
    /// PEM file with the certificate to present to browsers, followed by any intermediate
    /// certificates. Reloaded when it changes. By default, the server creates a self-signed
    /// certificate at each start.
    pub cert_file: Option<PathBuf>,
    /// PEM file with the private key of `cert_file`. Reloaded when it changes.
    pub key_file: Option<PathBuf>,
    /// How long a login URL is valid.
    #[serde(skip)]
    pub login_lifetime: Duration,
    /// How long a session lasts after its login.
    #[serde(skip)]
    pub session_lifetime: Duration,
}

impl Default for ConsoleConfig {
    fn default() -> Self {
        Self {
            enabled: true,
            public_url: None,
            names: Vec::new(),
            cert_file: None,
            key_file: None,
            login_lifetime: Duration::from_secs(300),
            session_lifetime: Duration::from_secs(12 * 3_600),
        }
    }
}

impl ConsoleConfig {
    /// Returns `names` and the host of `public_url`. Fails if one of them is malformed.
    pub(crate) fn host_names(&self) -> Result<Vec<String>, ServerError> {
        let mut names = self.names.clone();
        if let Some(url) = &self.public_url {
            names.push(origin_host("console.public_url", url)?);
        }
        let is_invalid = |name: &&String| name.contains('*') || check_s3_name(name).is_err();
        if let Some(name) = names.iter().find(is_invalid) {
            let reason = format!("{name:?} is not a usable host name; omit ports and wildcards");
            return Err(invalid_setting("console.names, console.public_url", reason));
        }
        Ok(names)
    }

    pub(super) fn check(&self) -> Result<(), ServerError> {
        self.host_names()?;
        if self.cert_file.is_some() != self.key_file.is_some() {
            let setting = "console.cert_file, console.key_file";
            return Err(invalid_setting(setting, "set both files, or neither"));
        }
        Ok(())
    }
}

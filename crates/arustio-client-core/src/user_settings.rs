//! Resolves a user's client settings, identically for the CLI and the Python package.
//!
//! Arguments override the environment, which overrides the configuration file, which overrides the
//! stored login. The token of a stored login is used only for the servers of that login.

use std::path::{Path, PathBuf};

use arustio_types::input::{expand_home, server_addresses};
use arustio_types::redact::redact_url;
use arustio_types::{ErrorKind, settings, user_file};
use serde::{Deserialize, Serialize};

use crate::config::{ClientConfig, SecretToken, env_var};
use crate::error::{FsError, Result};

/// The settings that the user passed as flags or arguments.
#[derive(Debug, Default)]
pub struct Overrides {
    /// The configuration file, which must exist.
    pub config_file: Option<PathBuf>,
    /// The addresses of the metadata servers, unless this is empty.
    pub addresses: Vec<String>,
    /// The token. It takes precedence over `token_file`.
    pub token: Option<SecretToken>,
    /// The file that contains the token.
    pub token_file: Option<PathBuf>,
    /// The path or fingerprint of the cluster's CA.
    pub ca: Option<String>,
}

impl Overrides {
    /// Loads the configuration file, and applies the environment, these overrides and the stored
    /// login.
    ///
    /// # Errors
    /// Returns `InvalidArgument` if a file cannot be read or parsed, or an address is malformed.
    pub fn load(&self) -> Result<ClientConfig> {
        let (mut config, login) = self.load_with_login()?;
        if let Some(login) = login
            && config.token.is_none()
            && config.token_file.is_none()
        {
            config.token_file = Some(login.token_file);
            config.ca = config.ca.or(Some(login.ca));
        }
        Ok(config)
    }

    /// Loads the settings like [`load`](Self::load), but takes only the addresses from the stored
    /// login.
    ///
    /// # Errors
    /// Fails like [`load`](Self::load).
    pub fn load_for_login(&self) -> Result<ClientConfig> {
        self.load_with_login().map(|(config, _)| config)
    }

    /// Returns the configuration file from the overrides or `ARUSTIO_CONFIG`, or else the user's or
    /// the system's file, whichever is found first.
    pub fn find_file(&self) -> Option<PathBuf> {
        let variable = || env_var("ARUSTIO_CONFIG").map(PathBuf::from);
        self.config_file.clone().or_else(variable).or_else(|| {
            let system =
                || Some(PathBuf::from("/etc/arustio/config.toml")).filter(|it| it.is_file());
            own_file("config.toml").or_else(system)
        })
    }

    /// Returns the settings, and the stored login if it is for all of their servers.
    fn load_with_login(&self) -> Result<(ClientConfig, Option<SavedLogin>)> {
        let (mut config, file_has_addresses) = match self.find_file() {
            Some(path) => read(&path)?,
            None => (ClientConfig::default(), false),
        };
        let login = SavedLogin::load()?;
        let environment = ClientConfig::from_env();
        if !self.addresses.is_empty() {
            config.addresses.clone_from(&self.addresses);
        } else if env_var("ARUSTIO_SERVER").is_some() {
            config.addresses = environment.addresses;
        } else if let Some(login) = &login
            && !file_has_addresses
        {
            config.addresses.clone_from(&login.addresses);
        }
        config.addresses = server_addresses(&config.addresses);
        for address in &config.addresses {
            check_address(address)?;
        }
        if self.token.is_some() || self.token_file.is_some() {
            (config.token, config.token_file) = (self.token.clone(), self.token_file.clone());
        } else if environment.token.is_some() || environment.token_file.is_some() {
            (config.token, config.token_file) = (environment.token, environment.token_file);
        }
        config.token_file = config.token_file.map(absolute_if_exists);
        let ca = self.ca.clone().or(environment.ca).or(config.ca);
        config.ca = ca.map(|ca| absolute_if_exists(ca.into()).display().to_string());
        // The client may send the token to any of the addresses.
        let login = login.filter(|login| {
            let mut addresses = config.addresses.iter();
            addresses.all(|address| {
                login
                    .addresses
                    .iter()
                    .any(|it| it.eq_ignore_ascii_case(address))
            })
        });
        Ok((config, login))
    }
}

/// The contents of the file that `arustio login` writes.
#[derive(Debug, Serialize, Deserialize)]
pub struct SavedLogin {
    /// The addresses of the servers that the token is for.
    pub addresses: Vec<String>,
    /// The file that holds the token. It is stored relative to the login file.
    pub token_file: PathBuf,
    /// The fingerprint of the cluster's CA, which an OIDC token does not contain.
    pub ca: String,
}

impl SavedLogin {
    /// Returns the path of the login file, or `None` if the user has no home.
    pub fn path() -> Option<PathBuf> {
        // A FUSE mount changes its working directory.
        std::path::absolute(user_config_dir()?.join("login.toml")).ok()
    }

    /// Returns the stored login, or `None` if there is none.
    fn load() -> Result<Option<Self>> {
        let Some(path) = own_file("login.toml").and(Self::path()) else {
            return Ok(None);
        };
        let shown = path.display();
        let text = user_file::read(&path).map_err(|error| {
            let message = format!("{error}; fix its permissions, or delete it");
            FsError::new(ErrorKind::InvalidArgument, message)
        })?;
        let mut login: Self = toml::from_str(&text).map_err(|_| {
            let message = format!("{shown} is corrupt; run `arustio logout`, and log in again");
            FsError::new(ErrorKind::InvalidArgument, message)
        })?;
        login.token_file = path.with_file_name(&login.token_file);
        Ok(Some(login))
    }
}

/// Returns the directory of the user's configuration, or `None` if the user has no home.
fn user_config_dir() -> Option<PathBuf> {
    let home = || path_variable("HOME").map(|home| home.join(".config"));
    let base = path_variable("XDG_CONFIG_HOME").or_else(home);
    base.map(|dir| dir.join("arustio"))
}

/// Returns the path of the file `name` in that directory, unless it is absent.
fn own_file(name: &str) -> Option<PathBuf> {
    let home = path_variable("HOME");
    Some(user_config_dir()?.join(name)).filter(|path| !user_file::is_absent(path, home.as_deref()))
}

fn path_variable(name: &str) -> Option<PathBuf> {
    let value = std::env::var_os(name).filter(|value| !value.is_empty());
    value.map(PathBuf::from)
}

/// Returns the absolute path of an existing file, because a FUSE mount changes its working
/// directory. Links are not resolved, because Kubernetes renews a token by replacing one.
fn absolute_if_exists(path: PathBuf) -> PathBuf {
    let absolute = std::path::absolute(expand_home(&path)).ok();
    absolute.filter(|path| path.exists()).unwrap_or(path)
}

/// Returns the settings in a configuration file, and whether the file sets `addresses`.
fn read(path: &Path) -> Result<(ClientConfig, bool)> {
    let reject = |message: String| {
        FsError::new(ErrorKind::InvalidArgument, message)
            .during("read the configuration")
            .at_text(&path.to_string_lossy())
    };
    let text = user_file::read(path).map_err(|error| reject(error.cause.to_string()))?;
    let (config, keys) = settings::parse(&text).map_err(reject)?;
    Ok((config, keys.contains_key("addresses")))
}

fn check_address(address: &str) -> Result<()> {
    let port = address
        .rsplit_once(':')
        .map(|(_, port)| port.parse::<u16>());
    if matches!(port, Some(Ok(_))) && !address.contains('@') {
        return Ok(());
    }
    let address = redact_url(address);
    let message =
        format!("invalid address {address:?}: expected HOST or HOST:PORT, such as 127.0.0.1:7411");
    Err(FsError::new(ErrorKind::InvalidArgument, message))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn address_without_a_port_is_rejected() {
        assert!(check_address("localhost:7411").is_ok());
        assert!(check_address("[::1]:7411").is_ok());
        assert!(check_address("localhost").is_err());
        assert!(check_address("http://x").is_err());
    }

    #[test]
    fn endpoint_map_is_read_and_unknown_ufs_keys_are_rejected() {
        let dir = tempfile::tempdir().unwrap();
        let path = dir.path().join("config.toml");
        let map = "[ufs.endpoint_map]\n\"http://minio:9000\" = \"http://localhost:9000\"\n";
        std::fs::write(&path, map).unwrap();
        let (config, _) = read(&path).unwrap();
        assert_eq!(
            config.ufs.endpoint_map["http://minio:9000"],
            "http://localhost:9000"
        );
        std::fs::write(&path, "[ufs]\nendpoint_maps = {}\n").unwrap();
        let error = read(&path).unwrap_err().to_string();
        assert!(error.contains("did you mean `endpoint_map`?"), "{error}");
    }

    #[test]
    fn error_has_the_full_key_of_a_field_that_is_not_a_setting() {
        let dir = tempfile::tempdir().unwrap();
        let path = dir.path().join("config.toml");
        for key in [
            "sync.parallel",
            "read.whole_object",
            "write.in_flight",
            "high_latency",
        ] {
            std::fs::write(&path, format!("read.cache = true\n{key} = 1\n")).unwrap();
            let error = read(&path).unwrap_err().to_string();
            assert!(error.contains(&format!("cannot set `{key}`")), "{error}");
        }
    }

    #[test]
    fn unknown_key_is_rejected_with_a_suggestion() {
        let dir = tempfile::tempdir().unwrap();
        let path = dir.path().join("config.toml");
        std::fs::write(&path, "adresses = []\n").unwrap();
        let error = read(&path).unwrap_err();
        assert!(error.to_string().contains("adresses"), "{error}");
        assert!(
            error.to_string().contains("did you mean `addresses`?"),
            "{error}"
        );
    }
}

//! Loads the CLI's settings. Flags override the environment, which overrides the configuration
//! file, which overrides the stored login.

use std::collections::BTreeMap;
use std::path::{Path, PathBuf};

use arustio_client::{ByteSize, ClientConfig, FsError};
use arustio_types::ErrorKind;
use arustio_types::redact::{redact_toml_error, redact_url};

use crate::args::Global;
use crate::saved_login::{SavedLogin, user_config_dir};

/// The maximum edit distance at which a known key is suggested for an unknown one.
const MAX_SUGGESTION_DISTANCE: usize = 3;

/// The maximum total size of the cached blocks that the client keeps memory-mapped during a command
/// that reads each block only once.
const ONE_PASS_MAPPED_BYTES: ByteSize = ByteSize::mib(32);

/// Loads the client settings with a low limit on memory-mapped blocks. This suits commands that
/// read each byte once, and FUSE mounts, where the kernel caches the data. In both cases, keeping
/// blocks mapped would only inflate the process's memory usage.
pub(crate) fn load_for_one_pass(global: &Global) -> Result<ClientConfig, FsError> {
    let mut config = load(global)?;
    config.local.bytes = config.local.bytes.min(ONE_PASS_MAPPED_BYTES);
    Ok(config)
}

/// Loads the configuration file, applies the environment, the global options and the stored login,
/// and validates the server addresses.
pub(crate) fn load(global: &Global) -> Result<ClientConfig, FsError> {
    let (mut config, login) = load_with_login(global)?;
    if let Some(login) = login
        && config.token.is_none()
        && config.token_file.is_none()
    {
        config.token_file = Some(login.token_file);
        config.ca = config.ca.or(Some(login.ca));
    }
    Ok(config)
}

/// Loads the settings like [`load`], but takes only the addresses from the stored login.
pub(crate) fn load_for_login(global: &Global) -> Result<ClientConfig, FsError> {
    load_with_login(global).map(|(config, _)| config)
}

/// Returns the settings, and the stored login if it is for all of their servers.
fn load_with_login(global: &Global) -> Result<(ClientConfig, Option<SavedLogin>), FsError> {
    let (mut config, file_has_addresses) = match find(global) {
        Some(path) => read(&path)?,
        None => (ClientConfig::default(), false),
    };
    let login = SavedLogin::load()?;
    if !global.server.is_empty() {
        config.addresses = global.server.clone();
    } else if let Some(login) = &login
        && !file_has_addresses
    {
        config.addresses.clone_from(&login.addresses);
    }
    for address in &config.addresses {
        check_address(address)?;
    }
    let environment = ClientConfig::from_env();
    if global.token_file.is_some() {
        (config.token, config.token_file) = (None, global.token_file.clone());
    } else if environment.token.is_some() || environment.token_file.is_some() {
        (config.token, config.token_file) = (environment.token, environment.token_file);
    }
    config.token_file = config.token_file.map(absolute_if_exists);
    let ca = environment.ca.or(config.ca);
    config.ca = ca.map(|ca| absolute_if_exists(ca.into()).display().to_string());
    // The client may send the token to any of the addresses.
    let login = login.filter(|login| {
        let mut addresses = config.addresses.iter();
        addresses.all(|address| login.addresses.contains(address))
    });
    Ok((config, login))
}

/// Returns the absolute path of an existing file, because a FUSE mount changes its working
/// directory. Links are not resolved, because Kubernetes renews a token by replacing one.
fn absolute_if_exists(path: PathBuf) -> PathBuf {
    let absolute = std::path::absolute(&path).ok();
    absolute.filter(|path| path.exists()).unwrap_or(path)
}

/// Formats the effective settings as TOML, or as one JSON object with `--json`.
///
/// No setting is meant to hold a secret, and validation rejects secret variables in
/// `ufs.environment`. A URL can still contain one, so its user information and query are redacted.
pub(crate) fn format_effective(global: &Global) -> Result<String, FsError> {
    let mut config = load(global)?;
    let ufs = &mut config.ufs;
    let endpoints = ufs.endpoint_map.iter();
    ufs.endpoint_map = endpoints
        .map(|(from, to)| (redact_url(from), redact_url(to)))
        .collect();
    for value in ufs.environment.values_mut().flat_map(BTreeMap::values_mut) {
        *value = redact_url(value);
    }
    for address in &mut config.addresses {
        *address = redact_url(address);
    }
    config.validate()?;
    let failed = |message: String| FsError::new(ErrorKind::Internal, message);
    if global.json {
        let object = serde_json::to_string(&config).map_err(|error| failed(error.to_string()))?;
        return Ok(object + "\n");
    }
    let file = find(global).map_or("none".to_owned(), |path| path.display().to_string());
    let settings = toml::to_string(&config).map_err(|error| failed(error.to_string()))?;
    Ok(format!("# Configuration file: {file}\n{settings}"))
}

/// Returns the configuration file from `--config`, or else the user's or the system's file,
/// whichever is found first.
fn find(global: &Global) -> Option<PathBuf> {
    if global.config.is_some() {
        return global.config.clone();
    }
    let user = user_config_dir().map(|dir| dir.join("config.toml"));
    let system = Some(PathBuf::from("/etc/arustio/config.toml"));
    [user, system].into_iter().flatten().find(|p| p.is_file())
}

/// Returns the settings in a configuration file, and whether the file sets `addresses`.
fn read(path: &Path) -> Result<(ClientConfig, bool), FsError> {
    let reject = |message: String| {
        FsError::new(ErrorKind::InvalidArgument, message)
            .during("read the configuration")
            .at_text(&path.to_string_lossy())
    };
    let text = std::fs::read_to_string(path).map_err(|e| reject(e.to_string()))?;
    let invalid = |error| reject(explain(&error));
    let config = toml::from_str(&text).map_err(invalid)?;
    let keys: toml::Table = toml::from_str(&text).map_err(invalid)?;
    Ok((config, keys.contains_key("addresses")))
}

/// Returns the TOML parser's error message, with a suggestion if an unknown key resembles a known
/// one.
fn explain(error: &toml::de::Error) -> String {
    let text = redact_toml_error(&error.to_string());
    let mut quoted = error.message().split('`').skip(1).step_by(2);
    let unknown = quoted
        .next()
        .filter(|_| error.message().starts_with("unknown field"));
    let suggestion = unknown.and_then(|wrong| {
        let known = quoted.map(|known| (strsim::damerau_levenshtein(wrong, known), known));
        known
            .filter(|(distance, _)| *distance <= MAX_SUGGESTION_DISTANCE)
            .min()
    });
    match suggestion {
        Some((_, suggestion)) => format!("{text}\ndid you mean `{suggestion}`?"),
        None => text,
    }
}

fn check_address(address: &str) -> Result<(), FsError> {
    let port = address
        .rsplit_once(':')
        .map(|(_, port)| port.parse::<u16>());
    if matches!(port, Some(Ok(_))) && !address.contains('@') {
        return Ok(());
    }
    let address = redact_url(address);
    let message =
        format!("invalid address {address:?}: expected host:port, such as 127.0.0.1:7411");
    Err(FsError::new(ErrorKind::InvalidArgument, message))
}

#[cfg(test)]
mod tests {
    use clap::Parser as _;

    use super::*;
    use crate::args::Cli;

    fn printed(file: &str, flags: &[&str]) -> Result<String, FsError> {
        let dir = tempfile::tempdir().unwrap();
        let path = dir.path().join("config.toml");
        std::fs::write(&path, file).unwrap();
        let line = [
            "arustio",
            "--print-config",
            "--config",
            path.to_str().unwrap(),
        ];
        format_effective(&Cli::parse_from(line.iter().chain(flags)).global)
    }

    #[test]
    fn printed_settings_are_a_valid_file_with_the_flags_applied() {
        let file = "addresses = [\"a:1\"]\n[read]\nreplicas = 2\n";
        let mut expected = ClientConfig::default();
        (expected.addresses, expected.read.replicas) = (vec!["b:2".to_owned()], 2);
        let text = printed(file, &["--server", "b:2"]).unwrap();
        assert_eq!(toml::from_str::<ClientConfig>(&text).unwrap(), expected);
        let json = printed(file, &["--server", "b:2", "--json"]).unwrap();
        assert_eq!(
            serde_json::from_str::<ClientConfig>(&json).unwrap(),
            expected
        );
    }

    #[test]
    fn printed_settings_and_their_errors_contain_no_secrets() {
        for (file, expected) in [
            (
                "ufs.endpoint_map.'http://u:hush@a' = 'http://u:hush@b'",
                "http://REDACTED@b",
            ),
            (
                "ufs.environment.'s3://b'.AWS_ENDPOINT_URL_STS = 'http://a?key=hush'",
                "http://a?REDACTED",
            ),
            (
                "ufs.environment.'s3://b'.AWS_SECRET_ACCESS_KEY = 'hush'",
                "AWS_SECRET_ACCESS_KEY",
            ),
            ("token = 'hush'", "token = \"<redacted>\""),
            ("password = 'hush'", "unknown field `password`"),
            ("token = hush", "line 1"),
            (
                "ufs.environment.AWS_SECRET_ACCESS_KEY = 'hush'",
                "invalid type",
            ),
            (
                "ufs.endpoint_map.'http://a' = 'u:hush@b:9000'",
                "REDACTED@b:9000",
            ),
            (
                "ufs.endpoint_map.'http://a' = 'http://u:hush?x@b'",
                "http://REDACTED",
            ),
            (
                "ufs.environment.'s3://k:hush@b'.AWS_PROFILE = 'x'",
                "s3://REDACTED@b",
            ),
            ("addresses = ['u:hush@h:7411']", "REDACTED@h:7411"),
        ] {
            let text = printed(file, &[]).unwrap_or_else(|error| error.to_string());
            assert!(text.contains(expected) && !text.contains("hush"), "{text}");
        }
    }

    #[test]
    fn address_without_a_port_is_rejected() {
        assert!(check_address("localhost:7411").is_ok());
        assert!(check_address("[::1]:7411").is_ok());
        assert!(check_address("localhost").is_err());
        assert!(check_address("http://x").is_err());
    }

    #[test]
    fn optional_timeouts_are_read_as_durations() {
        let config: ClientConfig = toml::from_str("store_timeout = \"1m\"").unwrap();
        let seconds = config.store_timeout.map(|timeout| timeout.as_secs());
        assert_eq!((seconds, config.busy_timeout), (Some(60), None));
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

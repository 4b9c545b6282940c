//! Loads the CLI's settings. Flags override the environment, which overrides the configuration
//! file, which overrides the stored login.

use std::collections::BTreeMap;

use arustio_client::{ByteSize, ClientConfig, FsError};
use arustio_client_core::user_settings::Overrides;
use arustio_types::ErrorKind;
use arustio_types::redact::redact_url;

use crate::args::Global;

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
    overrides(global).load()
}

/// Loads the settings like [`load`], but takes only the addresses from the stored login.
pub(crate) fn load_for_login(global: &Global) -> Result<ClientConfig, FsError> {
    overrides(global).load_for_login()
}

fn overrides(global: &Global) -> Overrides {
    Overrides {
        config_file: global.config.clone(),
        addresses: global.server.clone(),
        token_file: global.token_file.clone(),
        ..Overrides::default()
    }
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
    let file = overrides(global).find_file();
    let file = file.map_or("none".to_owned(), |path| path.display().to_string());
    let settings = toml::to_string(&config).map_err(|error| failed(error.to_string()))?;
    Ok(format!("# Configuration file: {file}\n{settings}"))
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
        let file = "addresses = [\"a:1\"]\n[read]\ncache = false\n";
        let mut expected = ClientConfig::default();
        (expected.addresses, expected.read.cache) = (vec!["b:2".to_owned()], false);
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
                "http://u:REDACTED@b",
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
                "s3://k:REDACTED@b",
            ),
            ("addresses = ['u:hush@h:7411']", "REDACTED@h:7411"),
        ] {
            let text = printed(file, &[]).unwrap_or_else(|error| error.to_string());
            assert!(text.contains(expected) && !text.contains("hush"), "{text}");
        }
    }

    #[test]
    fn optional_timeouts_are_read_as_durations() {
        let config: ClientConfig = toml::from_str("busy_timeout = \"1m\"").unwrap();
        let seconds = config.busy_timeout.map(|timeout| timeout.as_secs());
        assert_eq!(seconds, Some(60));
    }
}

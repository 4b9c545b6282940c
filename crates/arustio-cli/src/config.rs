//! Loads the CLI's settings. Flags override the environment, which overrides the configuration
//! file.

use std::path::{Path, PathBuf};

use arustio_client::{ByteSize, ClientConfig, FsError};
use arustio_types::ErrorKind;

use crate::args::Global;

/// The maximum edit distance at which a known key is suggested for an unknown one.
const MAX_SUGGESTION_DISTANCE: usize = 3;

/// A setting from the previous release that no longer has any effect. This release accepts it with
/// a warning; the next one will reject it.
const DEPRECATED_KEY: &str = "transport";

/// The maximum total size of the blocks cached on this host that stay memory-mapped, for commands
/// that read no block twice.
const ONE_PASS_MAPPED_BYTES: ByteSize = ByteSize::mib(32);

/// Loads the settings for a command that reads each byte once, or for a FUSE mount, whose data the
/// kernel caches. Limits memory-mapped blocks, which would only inflate the process's memory usage.
pub(crate) fn load_for_one_pass(global: &Global) -> Result<ClientConfig, FsError> {
    let mut config = load(global)?;
    config.local.bytes = config.local.bytes.min(ONE_PASS_MAPPED_BYTES);
    Ok(config)
}

/// Loads the configuration file, applies the global options and validates the server addresses.
pub(crate) fn load(global: &Global) -> Result<ClientConfig, FsError> {
    let mut config = match find(global) {
        Some(path) => read(&path)?,
        None => ClientConfig::default(),
    };
    if !global.server.is_empty() {
        config.addresses = global.server.clone();
    }
    config.token_file = global.token_file.clone().or(config.token_file);
    for address in &config.addresses {
        check_address(address)?;
    }
    Ok(config)
}

/// Returns the configuration file from `--config`, or else the user's or the system's file,
/// whichever is found first.
fn find(global: &Global) -> Option<PathBuf> {
    if global.config.is_some() {
        return global.config.clone();
    }
    let user = std::env::var_os("XDG_CONFIG_HOME")
        .map(PathBuf::from)
        .or_else(|| std::env::var_os("HOME").map(|home| PathBuf::from(home).join(".config")))
        .map(|dir| dir.join("arustio").join("config.toml"));
    let system = Some(PathBuf::from("/etc/arustio/config.toml"));
    [user, system].into_iter().flatten().find(|p| p.is_file())
}

fn read(path: &Path) -> Result<ClientConfig, FsError> {
    let reject = |message: String| {
        FsError::new(ErrorKind::InvalidArgument, message)
            .during("read the configuration")
            .at_text(&path.to_string_lossy())
    };
    let text = std::fs::read_to_string(path).map_err(|e| reject(e.to_string()))?;
    let mut table: toml::Table = text.parse().map_err(|e| reject(explain(&e)))?;
    if table.remove(DEPRECATED_KEY).is_some() {
        let path = path.display();
        eprintln!(
            "warning: {path} sets {DEPRECATED_KEY}, which is deprecated and ignored; \
                   block data always uses the frame protocol"
        );
        // Deserialize the table, because the text still has the deprecated key. Errors then have no
        // line number.
        return table.try_into().map_err(|e| reject(explain(&e)));
    }
    toml::from_str(&text).map_err(|e| reject(explain(&e)))
}

/// Returns the TOML parser's error message, with a suggestion if an unknown key resembles a known
/// one.
fn explain(error: &toml::de::Error) -> String {
    let text = error.to_string().trim_end().to_owned();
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
    if matches!(port, Some(Ok(_))) {
        return Ok(());
    }
    let message =
        format!("invalid address {address:?}: expected host:port, such as 127.0.0.1:7411");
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
        let config = read(&path).unwrap();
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

    #[test]
    fn deprecated_transport_setting_is_still_accepted() {
        let dir = tempfile::tempdir().unwrap();
        let path = dir.path().join("config.toml");
        let with = |lines: &str| {
            std::fs::write(&path, lines).unwrap();
            read(&path)
        };
        let config = with("transport = \"grpc\"\naddresses = [\"n:1\"]\n").unwrap();
        assert_eq!(config.addresses, ["n:1"]);
        let rejected = with("transport = \"grpc\"\naddress = []\n").unwrap_err();
        assert!(rejected.to_string().contains("did you mean `addresses`?"));
    }
}

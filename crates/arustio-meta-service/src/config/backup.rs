//! The `[backup]` section: scheduled backups of the metadata.

use std::collections::BTreeMap;
use std::path::{Path, PathBuf};
use std::time::Duration;

use arustio_proto::failure::Failure;
use arustio_service::error::{ServerError, invalid_setting};
use arustio_types::ErrorKind;
use arustio_types::meta::mount::MountSpec;
use arustio_types::redact::redact_url;
use arustio_types::unit::duration;
use arustio_ufs::config::{is_secret, mount_options};
use arustio_ufs::error::ConfigError;
use arustio_ufs::registry::{Environment, OpenRequest};
use arustio_ufs::uri::{Scheme, UfsUri};
use serde::{Deserialize, Serialize, Serializer};

/// The `[backup]` section. Its `Debug` output and its serialized form omit the secrets.
#[derive(Clone, PartialEq, Serialize, Deserialize, derive_more::Debug)]
#[serde(default, deny_unknown_fields)]
pub struct BackupConfig {
    /// Where the leader writes backups: a URI such as `s3://BUCKET/PREFIX`, or the absolute path of
    /// a directory. If it is empty, there are no scheduled backups. Set the same location on every
    /// metadata server. It must be outside all mounts and the data directory.
    pub location: String,
    /// Interval between backups. Must be at least 1s.
    #[serde(with = "duration")]
    pub interval: Duration,
    /// The options of the store, with the same keys as the options of a mount, and strings as
    /// values. Without credentials here, the server uses its own. A restore also uses them.
    #[serde(serialize_with = "serialize_redacted")]
    #[debug(skip)]
    pub options: BTreeMap<String, String>,
}

impl Default for BackupConfig {
    fn default() -> Self {
        Self {
            location: String::new(),
            interval: Duration::from_secs(3600),
            options: BTreeMap::new(),
        }
    }
}

impl BackupConfig {
    /// Validates the settings without contacting the store. The error names the first invalid one.
    pub fn check(&self) -> Result<(), ServerError> {
        if self.interval < Duration::from_secs(1) {
            return Err(invalid_setting("backup.interval", "must be at least 1s"));
        }
        if self.location.is_empty() {
            return Ok(());
        }
        if self.location.contains('?') {
            let reason = "it must not have a query; use backup.options";
            return Err(invalid_setting("backup.location", reason));
        }
        let request = self.open_request(Environment::default()).map_err(|error| {
            let setting = match error {
                ConfigError::UnknownOption { .. }
                | ConfigError::InvalidOption { .. }
                | ConfigError::ConflictingValues { .. } => "backup.options",
                _ => "backup.location",
            };
            invalid_setting(setting, error.to_string())
        })?;
        if matches!(request.uri.scheme(), Scheme::Mem | Scheme::HuggingFace) {
            let reason = "this type of store cannot hold backups; use a bucket or a directory";
            return Err(invalid_setting("backup.location", reason));
        }
        Ok(())
    }

    /// Returns whether the location is in the local directory `dir`, which must be absolute.
    /// Follows symbolic links.
    pub fn is_in_directory(&self, dir: &Path) -> bool {
        let location = self.open_request(Environment::default()).ok();
        let location = location.and_then(|request| local_path(&request.uri));
        location.is_some_and(|path| resolve_links(&path).starts_with(resolve_links(dir)))
    }

    /// Fails if the location is inside the store of `mount`. The mount's readers could then see every
    /// path and user in the backups, and its writers could replace them. Endpoints are ignored,
    /// because one store can have several.
    pub(crate) fn check_outside(&self, mount: &MountSpec) -> Result<(), Failure> {
        let location = self.open_request(Environment::default());
        let (Ok(location), Ok(store)) = (location, UfsUri::parse_stored(&mount.uri)) else {
            return Ok(());
        };
        let is_inside = match local_path(&store) {
            Some(dir) => self.is_in_directory(&dir),
            None => store.covers(&location.uri),
        };
        if !is_inside {
            return Ok(());
        }
        let message = format!(
            "the mount of {} at {} would expose the backups in {}; set backup.location to a place \
             outside all mounts, and move the existing backups there",
            mount.uri, mount.path, self.location
        );
        Err(Failure::new(ErrorKind::Conflict, message))
    }

    /// Returns the request that opens the location.
    pub(crate) fn open_request(
        &self,
        environment: Environment,
    ) -> Result<OpenRequest, ConfigError> {
        let is_path = self.location.starts_with('/');
        let scheme = if is_path { "file://" } else { "" };
        let options = self.options.iter();
        let options = options.map(|(key, value)| (key.as_str(), value.as_str()));
        OpenRequest::parse(&format!("{scheme}{}", self.location), options, environment)
    }
}

/// Returns the absolute path of `uri` if it is a local directory.
fn local_path(uri: &UfsUri) -> Option<PathBuf> {
    (uri.scheme() == Scheme::File).then(|| Path::new("/").join(uri.path()))
}

/// Returns `path` with the symbolic links in its longest existing prefix resolved.
fn resolve_links(path: &Path) -> PathBuf {
    let resolved = path.ancestors().find_map(|ancestor| {
        let rest = path.strip_prefix(ancestor).ok()?;
        Some(ancestor.canonicalize().ok()?.join(rest))
    });
    resolved.unwrap_or_else(|| path.to_owned())
}

/// Serializes only the values of known options that are not secret, because an unknown key may be
/// a misspelled secret one.
fn serialize_redacted<S: Serializer>(
    options: &BTreeMap<String, String>,
    serializer: S,
) -> Result<S::Ok, S::Error> {
    serializer.collect_map(options.iter().map(|(key, value)| {
        let mut known = Scheme::all().flat_map(mount_options);
        if known.any(|option| option.key == key.as_str()) && !is_secret(key) {
            (key, redact_url(value))
        } else {
            (key, "REDACTED".to_owned())
        }
    }))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_symbolic_link_does_not_hide_that_a_location_is_in_a_directory() {
        let root = tempfile::tempdir().unwrap();
        let [real, link] = ["real", "link"].map(|name| root.path().join(name));
        std::fs::create_dir(&real).unwrap();
        std::os::unix::fs::symlink(&real, &link).unwrap();
        for (parent, dir) in [(&real, &link), (&link, &real)] {
            let config = BackupConfig {
                location: format!("{}/not/created", parent.display()),
                ..BackupConfig::default()
            };
            assert!(config.is_in_directory(dir));
            assert!(!config.is_in_directory(&dir.join("other")));
        }
    }
}

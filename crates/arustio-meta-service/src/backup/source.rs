//! Finds and reads the backup that an operator wants to restore. All functions block.

use std::collections::BTreeMap;
use std::fs::{self, File};
use std::io::{BufReader, Read};
use std::path::Path;

use arustio_meta::backup;
use arustio_proto::failure::Failure;
use arustio_service::error::{ServerError, failure};
use arustio_types::{ErrorKind, UfsKey};
use arustio_ufs::registry::Environment;
use tokio_util::sync::CancellationToken;

use super::location::BackupLocation;
use super::name::{BackupName, EXTENSION};
use super::stream::BlockingRunner;
use crate::config::BackupConfig;

/// One backup, in a local file or in a store.
#[derive(Debug)]
pub struct BackupSource {
    /// The backup's path or URI.
    name: String,
    /// Where the backup is stored, unless it is read as a local file.
    object: Option<(BackupLocation, UfsKey)>,
    /// The URI of the next older backup, if this is the newest of a location.
    previous: Option<String>,
}

impl BackupSource {
    /// Returns the backup that `source` selects: a file, a URI that ends in `.backup`, or the newest
    /// backup of a location. A store is opened with `config.options` and `environment`.
    ///
    /// The calling thread must have entered a multi-threaded runtime that outlives the result.
    ///
    /// # Errors
    ///
    /// Fails if a location cannot be listed, has no backup, or has backups of several incarnations.
    pub fn find(
        source: &str,
        config: &BackupConfig,
        environment: Environment,
    ) -> Result<Self, ServerError> {
        let path = Path::new(source);
        let uri = if source.contains("://") {
            source.to_owned()
        } else if path.is_dir() {
            let path = fs::canonicalize(path).map_err(ServerError::io("open", path))?;
            format!("file://{}", path.display())
        } else {
            return Ok(Self {
                name: source.to_owned(),
                object: None,
                previous: None,
            });
        };
        let has_key = !path.is_dir() && uri.ends_with(EXTENSION);
        let (location, key) = match uri.rsplit_once('/') {
            // In `s3://name.backup`, the last component is a bucket.
            Some((parent, key)) if has_key && !parent.ends_with('/') => (parent, Some(key)),
            _ => (uri.as_str(), None),
        };
        let mut config = config.clone();
        location.clone_into(&mut config.location);
        if location.starts_with("file://") {
            // The options can be those of a bucket, from which the backups were copied.
            config.options.clear();
        }
        Self::find_in_store(&config, key, environment)
            .map_err(ServerError::component("cannot find the backup"))
    }

    fn find_in_store(
        config: &BackupConfig,
        key: Option<&str>,
        environment: Environment,
    ) -> Result<Self, Failure> {
        let request = config.open_request(environment).map_err(failure)?;
        let runner = BlockingRunner::new(CancellationToken::new());
        let location = BackupLocation::open(request, runner)?;
        let (key, previous) = match key {
            Some(key) => (key.to_owned(), None),
            None => {
                let (newest, previous) = newest_two(&location)?;
                (newest.to_string(), previous)
            }
        };
        Ok(Self {
            name: location.uri_of(&key),
            previous: previous.map(|name| location.uri_of(&name.to_string())),
            object: Some((location, UfsKey::new(&key))),
        })
    }

    /// Returns the backup's path or URI.
    pub fn name(&self) -> &str {
        &self.name
    }

    /// Returns a reader that starts at the beginning of the backup.
    ///
    /// # Errors
    ///
    /// Fails if the backup does not exist or cannot be accessed.
    pub fn open(&self) -> Result<Box<dyn Read>, ServerError> {
        let Some((location, key)) = &self.object else {
            let path = Path::new(&self.name);
            let file = File::open(path).map_err(ServerError::io("open", path))?;
            return Ok(Box::new(BufReader::new(file)));
        };
        let reader = location.read(key);
        let reader = reader.map_err(ServerError::component("cannot read the backup"))?;
        Ok(Box::new(reader))
    }

    /// Reads and verifies the whole backup.
    ///
    /// # Errors
    ///
    /// Fails if it is unreadable or invalid. The error names the previous backup, if one is known.
    pub fn check(&self) -> Result<(), ServerError> {
        let Err(error) = backup::check(&mut self.open()?) else {
            return Ok(());
        };
        let mut error = failure(error);
        if let Some(previous) = &self.previous {
            error.message = format!("{error}; the previous backup is {previous}");
        }
        Err(ServerError::component(self.name.as_str())(error))
    }
}

/// Returns the newest backup in `location`, and the one before it.
///
/// Fails if there are several incarnations. Their times do not show which one is in production,
/// because a rehearsed restore may have written the newest backup.
fn newest_two(location: &BackupLocation) -> Result<(BackupName, Option<BackupName>), Failure> {
    let mut names: Vec<_> = location.list()?.verified().collect();
    // Later entries replace earlier ones.
    let newest_by_owner: BTreeMap<_, _> = names.iter().map(|name| (name.owner(), *name)).collect();
    if newest_by_owner.len() > 1 {
        let mut candidates: Vec<_> = newest_by_owner.into_values().collect();
        candidates.sort_by_key(BackupName::started_at);
        let uris = candidates
            .iter()
            .map(|name| location.uri_of(&name.to_string()));
        let message = format!(
            "the location has backups of several clusters or incarnations, because it is shared \
             or a cluster was restored; pass the URI of one backup. The newest of each are:\n{}",
            uris.collect::<Vec<_>>().join("\n")
        );
        return Err(Failure::new(ErrorKind::Conflict, message));
    }
    let Some(newest) = names.pop() else {
        let message = format!(
            "{} has no verified backup; check the location, or pass a file or a URI that ends in \
             {EXTENSION}",
            location.uri_of("")
        );
        return Err(Failure::new(ErrorKind::NotFound, message));
    };
    Ok((newest, names.pop()))
}

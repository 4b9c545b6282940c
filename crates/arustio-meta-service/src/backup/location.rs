//! Lists, writes, reads and deletes the backups in one location. All functions block.

use std::collections::BTreeSet;
use std::fs::{DirBuilder, File};
use std::os::unix::fs::{DirBuilderExt as _, OpenOptionsExt as _};
use std::path::PathBuf;
use std::sync::Arc;
use std::time::Duration;

use arustio_meta::backup::{self, BackupSummary};
use arustio_meta::engine::KvEngine;
use arustio_proto::failure::Failure;
use arustio_service::error::{ServerError, failure};
use arustio_service::random::random;
use arustio_types::{ClusterId, ErrorKind, Incarnation, UfsKey, WriteId};
use arustio_ufs::registry::{OpenRequest, UfsRegistry};
use arustio_ufs::uri::{Scheme, UfsUri};
use arustio_ufs::{
    AbortOptions, CompleteOptions, Payload, UfsDeleteOptions, UfsListOptions, UfsReadOptions,
    UfsUploadOptions, UfsWriteOptions, UnderFileSystem, WriteMode,
};
use futures::TryStreamExt as _;

use super::name::{BackupName, MARKER_EXTENSION, PREFIX, retained};
use super::stream::{BlockingRunner, BodyReader, PartWriter, REQUEST_DEADLINE};

/// How long a failing request is retried, so that a short outage does not restart a large backup.
const RETRY_TIMEOUT: Duration = Duration::from_secs(60);

/// The backups in a location, of all clusters.
#[derive(Debug, Default)]
pub(crate) struct Listing {
    objects: BTreeSet<BackupName>,
    markers: BTreeSet<BackupName>,
}

impl Listing {
    /// Returns the backups that were verified when they were written, in the order of their names.
    pub(crate) fn verified(&self) -> impl Iterator<Item = BackupName> {
        self.objects.intersection(&self.markers).copied()
    }

    /// Returns the names of `owner` that are in use, including those of failed attempts.
    pub(crate) fn names_of(
        &self,
        owner: (ClusterId, Incarnation),
    ) -> impl Iterator<Item = BackupName> {
        let all = self.objects.union(&self.markers).copied();
        all.filter(move |name| name.owner() == owner)
    }
}

/// An open bucket or directory that holds backups.
#[derive(Debug)]
pub(crate) struct BackupLocation {
    uri: UfsUri,
    ufs: Arc<dyn UnderFileSystem>,
    runner: BlockingRunner,
}

impl BackupLocation {
    /// Opens an existing location.
    pub(super) fn open(mut request: OpenRequest, runner: BlockingRunner) -> Result<Self, Failure> {
        let registry = UfsRegistry::with_all(u64::from_le_bytes(random()?));
        if request.options.get("region").is_none()
            && let Some(region) = runner.wait(registry.discover_region(&request))?
        {
            request.pin_option("region".to_owned(), region);
        }
        let options = runner.wait(registry.detect_options(&request))?;
        request.options.plain = options;
        request.retry.timeout = RETRY_TIMEOUT;
        Ok(Self {
            ufs: registry.open(&request).map_err(failure)?.ufs,
            uri: request.uri,
            runner,
        })
    }

    /// Opens a location, and first creates it if it is a missing directory.
    pub(crate) fn create(request: OpenRequest, runner: BlockingRunner) -> Result<Self, Failure> {
        if let Some(path) = directory_of(&request.uri) {
            let created = DirBuilder::new().recursive(true).mode(0o700).create(&path);
            created.map_err(ServerError::io("create the directory", &path))?;
        }
        Self::open(request, runner)
    }

    /// Returns the URI of the object `key`.
    pub(crate) fn uri_of(&self, key: &str) -> String {
        format!("{}/{key}", self.uri)
    }

    /// Returns the backups in the location, and ignores all other objects.
    pub(crate) fn list(&self) -> Result<Listing, Failure> {
        let mut pages = self.ufs.list(UfsListOptions {
            delimiter: true,
            ..UfsListOptions::all(PREFIX)
        });
        let mut listing = Listing::default();
        while let Some(page) = self.runner.wait(pages.try_next())? {
            for entry in page.entries {
                let key = entry.key.as_str();
                match key.strip_suffix(MARKER_EXTENSION) {
                    Some(name) => listing.markers.extend(BackupName::parse(name)),
                    None => listing.objects.extend(BackupName::parse(key)),
                }
            }
        }
        Ok(listing)
    }

    /// Returns a reader of the object `key`.
    pub(super) fn read(&self, key: &UfsKey) -> Result<BodyReader, Failure> {
        let request = self.ufs.read(key, UfsReadOptions::default());
        let body = self.runner.wait(request)?.body;
        Ok(BodyReader::new(body, self.runner.clone()))
    }

    /// Writes a backup of `engine`, reads it back, and marks it as verified. Returns its summary.
    ///
    /// `engine` is dropped as soon as it has been read.
    pub(crate) fn write(
        &self,
        name: BackupName,
        engine: Box<dyn KvEngine>,
    ) -> Result<BackupSummary, Failure> {
        if let Err(error) = self.abort_uploads(name) {
            tracing::debug!("failed to abort the uploads of interrupted backups: {error}");
        }
        let written = self.upload(name, &*engine);
        drop(engine);
        let verified = written.and_then(|summary| self.verify(name, summary));
        // Without a marker, the object does not count, and the next pruning deletes it.
        if verified.is_err()
            && let Err(error) = self.delete(&name.key())
        {
            tracing::debug!("failed to delete a failed backup: {error}");
        }
        let summary = verified?;
        let marker = name.marker_key();
        self.create_private_file(&marker)?;
        let options = UfsWriteOptions::new(WriteMode::Replace, write_id()?, REQUEST_DEADLINE);
        self.runner
            .wait(self.ufs.write(&marker, Payload::default(), options))?;
        Ok(summary)
    }

    /// Deletes the expired backups and failed attempts of the incarnation that has just written
    /// `newest`. `listing` is from before that write.
    pub(crate) fn prune(&self, listing: &Listing, newest: BackupName) -> Result<(), Failure> {
        let owner = newest.owner();
        let verified = listing.verified().filter(|name| name.owner() == owner);
        let retained = retained(&verified.chain([newest]).collect());
        for name in listing.names_of(owner) {
            if !retained.contains(&name) {
                self.delete(&name.marker_key())?;
                self.delete(&name.key())?;
            }
        }
        Ok(())
    }

    /// Frees the space of the uploads that crashed leaders of the same incarnation have left.
    fn abort_uploads(&self, next: BackupName) -> Result<(), Failure> {
        let mut uploads = self.ufs.list_uploads(&UfsKey::new(PREFIX));
        let mut abandoned = Vec::new();
        while let Some(upload) = self.runner.wait(uploads.try_next())? {
            let name = BackupName::parse(upload.key.as_str());
            if name.is_some_and(|name| name.owner() == next.owner()) {
                abandoned.push(upload);
            }
        }
        for upload in abandoned {
            let deadline = REQUEST_DEADLINE;
            let request = self
                .ufs
                .abort_upload(&upload.key, &upload.id, AbortOptions { deadline });
            self.runner.wait(request)?;
        }
        Ok(())
    }

    fn upload(&self, name: BackupName, engine: &dyn KvEngine) -> Result<BackupSummary, Failure> {
        let key = name.key();
        self.create_private_file(&key)?;
        let mut options = UfsUploadOptions::new(write_id()?, REQUEST_DEADLINE);
        options.mode = Some(WriteMode::Replace);
        // Dropping an incomplete upload aborts it.
        let upload = self.runner.wait(self.ufs.begin_upload(&key, options))?;
        let mut writer = PartWriter::new(&*upload, &self.runner);
        let summary = backup::write(engine, &mut writer, name.started_at()).map_err(failure)?;
        writer.send_part()?;
        let options = CompleteOptions::new(WriteMode::Replace, REQUEST_DEADLINE);
        self.runner.wait(upload.complete(options))?;
        Ok(summary)
    }

    /// Reads a backup from the location, and returns `written` if it has the same summary.
    fn verify(&self, name: BackupName, written: BackupSummary) -> Result<BackupSummary, Failure> {
        let read = self.read(&name.key());
        let found = read.and_then(|mut reader| backup::check(&mut reader).map_err(failure));
        let (kind, reason) = match found {
            Ok(found) if found == written => return Ok(written),
            Ok(_) => (ErrorKind::Corrupt, "it has other contents".to_owned()),
            Err(error) => (error.kind, error.message),
        };
        let message = format!("the new backup failed verification: {reason}");
        Err(Failure::new(kind, message))
    }

    fn delete(&self, key: &UfsKey) -> Result<(), Failure> {
        let options = UfsDeleteOptions::new(None, REQUEST_DEADLINE);
        self.runner.wait(self.ufs.delete(key, options)).map(drop)
    }

    /// Creates an empty file with mode 0600 if the location is a directory. The object that replaces
    /// it keeps that mode, and is private while it is being written.
    fn create_private_file(&self, key: &UfsKey) -> Result<(), Failure> {
        if let Some(directory) = directory_of(&self.uri) {
            let path = directory.join(key.as_str());
            let created = File::options()
                .write(true)
                .create_new(true)
                .mode(0o600)
                .open(&path);
            created.map_err(ServerError::io("create", &path))?;
        }
        Ok(())
    }
}

/// Returns the path of a location that is a directory.
fn directory_of(uri: &UfsUri) -> Option<PathBuf> {
    (uri.scheme() == Scheme::File).then(|| PathBuf::from(format!("/{}", uri.path())))
}

fn write_id() -> Result<WriteId, Failure> {
    Ok(WriteId::new(u128::from_le_bytes(random()?)))
}

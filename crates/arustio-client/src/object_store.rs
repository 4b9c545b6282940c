//! An [`ObjectStore`] over the namespace, for DataFusion, Parquet and other users of the
//! `object_store` crate (feature `object-store`).
//!
//! [`ArustioStore`] maps keys to the files under one directory. It is built on the [`FileSystem`]
//! trait, so it reads through the cache and has the guarantees of a [`Client`].

mod attributes;
mod error;
mod get;
mod list;
mod multipart;

use std::ops::Range;

use arustio_client_core::error::{FsError, Result, not_found};
use arustio_client_core::fs::{
    Committed, CreateOptions, DeleteTarget, FileCopyOptions, FileSystem, FileWriter, Freshness,
    ListOptions, Precondition, RenameOptions, StatOptions,
};
use arustio_types::meta::{FileStatus, Guard};
use arustio_types::{ContentId, ErrorKind, FsPath};
use async_trait::async_trait;
use bytes::Bytes;
use chrono::DateTime;
use futures::stream::BoxStream;
use futures::{StreamExt as _, TryStreamExt as _};
use object_store::path::Path;
use object_store::{
    CopyMode, CopyOptions, Error, Extensions, GetOptions, GetResult, ListResult, MultipartUpload,
    ObjectMeta, ObjectStore, PutMode, PutMultipartOptions, PutOptions, PutPayload, PutResult,
    RenameTargetMode, UpdateVersion,
};

use self::attributes::to_headers;
use self::error::{generic_error, is_absent, read_error, write_error};
use crate::client::Client;

/// How many times an operation looks up a file that other clients keep replacing before it fails.
const MAX_LOOKUPS: usize = 16;

/// An [`ObjectStore`] whose objects are the files under one directory of the namespace.
///
/// A put, a completed upload and a rename are atomic. Conditional puts hold across all clients. An
/// object's ETag changes with every write and survives a rename. Listings are in key order. Every
/// method follows [the rule for cancellation](crate#cancellation).
///
/// # Differences from S3
///
/// - A key cannot be both an object and a prefix of other objects, such as `a` and `a/b`. The write
///   that would cause this fails with [`Error::NotSupported`].
/// - Directories are not objects. One that has no file below it is not listed as a prefix, and
///   writing an object in its place removes it.
/// - Reading an object that is replaced or deleted fails, unless the rest of it is cached. It never
///   returns bytes of two versions.
/// - A copy passes its data through this process. A rename does not, but cannot cross mounts.
/// - A storage class and object versions fail with [`Error::NotSupported`]. Tags are ignored.
///
/// The source of an error from the cluster is an [`FsError`].
///
/// # Examples
/// ```no_run
/// use arustio_client::object_store::ArustioStore;
/// use object_store::{ObjectStoreExt, path::Path};
///
/// # async fn example() -> Result<(), Box<dyn std::error::Error>> {
/// let client = arustio_client::connect("127.0.0.1:7411").await?;
/// let store = ArustioStore::new(client, "/data")?;
/// // This is the file /data/runs/7/loss.txt.
/// let key = Path::from("runs/7/loss.txt");
/// store.put(&key, "0.031\n".into()).await?;
/// assert_eq!(store.get_range(&key, 0..5).await?, "0.031");
/// # Ok(()) }
/// ```
#[derive(Debug, Clone, derive_more::Display)]
#[display("ArustioStore({root})")]
pub struct ArustioStore {
    client: Client,
    root: FsPath,
}

impl ArustioStore {
    /// Creates a store whose keys are paths relative to the directory `root`, which need not exist
    /// yet. With `/`, the store covers all mounts.
    ///
    /// # Errors
    /// Returns `InvalidPath` if `root` is not a valid absolute path.
    pub fn new(client: Client, root: impl AsRef<str>) -> Result<Self> {
        let root = FsPath::new(root.as_ref())?;
        Ok(Self { client, root })
    }

    fn path_of(&self, key: &Path) -> object_store::Result<FsPath> {
        self.root.join_relative(key.as_ref()).map_err(generic_error)
    }

    /// Returns the path at which to create the object `key`.
    fn target_of(&self, key: &Path) -> object_store::Result<FsPath> {
        if key.filename().is_none() {
            return Err(generic_error("the name of an object must not be empty"));
        }
        self.path_of(key)
    }

    /// Returns the status of a file. Fails with `NotFound` for a directory or a path below a file.
    async fn stat_file(&self, path: &FsPath, options: StatOptions) -> Result<FileStatus> {
        match self.client.stat(path, options).await {
            Ok(status) if status.is_dir() => Err(not_found(path)),
            Err(error) if is_absent(&error) => Err(not_found(path)),
            status => status,
        }
    }

    /// Calls `change` with guards that hold only while `path` is the file that was looked up, so
    /// that it never applies to a directory. Fails with `NotFound` if the store has no file there.
    async fn change_file<T, F: Future<Output = Result<T>>>(
        &self,
        path: &FsPath,
        change: impl Fn(Vec<Guard>) -> F,
    ) -> Result<()> {
        for _ in 0..MAX_LOOKUPS {
            let status = match self
                .stat_file(path, StatOptions::new().freshness(Freshness::Strict))
                .await
            {
                Err(error) if is_absent(&error) => {
                    self.stat_file(path, StatOptions::new().freshness(Freshness::Refresh))
                        .await?
                }
                status => status?,
            };
            let guard = status.guard();
            match change(vec![guard]).await {
                Err(error) if error.kind() == ErrorKind::Moved => {}
                changed => return changed.map(drop),
            }
        }
        let message = "other clients keep replacing it; retry when they have stopped";
        Err(FsError::on(ErrorKind::Conflict, path, message))
    }

    /// Starts writing a file, and creates its parent directories.
    async fn create(
        &self,
        path: &FsPath,
        mut options: CreateOptions,
    ) -> Result<Box<dyn FileWriter>> {
        options.last_wins = true;
        let create = || self.client.create_with(path, options.clone().parents(true));
        self.in_place_of_empty_tree(path, create).await
    }

    /// Calls `create`, which creates a file at `path`. If a directory without files is in the way,
    /// removes it and calls `create` again.
    async fn in_place_of_empty_tree<T, F: Future<Output = Result<T>>>(
        &self,
        path: &FsPath,
        create: impl Fn() -> F,
    ) -> Result<T> {
        let error = match create().await {
            Err(error) if error.kind() == ErrorKind::IsADirectory => error,
            created => return created,
        };
        let mut dirs = vec![path.clone()];
        let mut entries = self.client.list(path, ListOptions::new().recursive(true));
        while let Some(entry) = entries.try_next().await? {
            if !entry.is_dir() {
                return Err(error);
            }
            dirs.push(entry.path);
        }
        // Unlike a recursive delete, this cannot remove a file that was created since the listing.
        for dir in dirs.iter().rev() {
            match self.client.remove_dir(dir).await {
                Err(error) if error.kind() != ErrorKind::NotFound => return Err(error),
                _ => {}
            }
        }
        create().await
    }

    async fn rename_file(&self, from: &FsPath, to: &FsPath, mode: RenameTargetMode) -> Result<()> {
        let replace = mode == RenameTargetMode::Overwrite;
        let rename = |guards| async move {
            if from == to && !replace {
                return Err(FsError::on(
                    ErrorKind::AlreadyExists,
                    to,
                    "it is the source",
                ));
            }
            let options = RenameOptions::new()
                .replace(replace)
                .parents(true)
                .guards(guards);
            self.client.rename_with(from, to, options).await
        };
        self.in_place_of_empty_tree(to, || self.change_file(from, rename))
            .await
    }

    /// Deletes objects, and returns their results in order. As in S3, deleting a missing object
    /// succeeds.
    async fn delete_objects(
        self,
        keys: Vec<object_store::Result<Path>>,
    ) -> Vec<object_store::Result<Path>> {
        let mut targets = Vec::new();
        let mut results = Vec::new();
        for key in keys {
            results.push(key.and_then(|key| {
                targets.push(DeleteTarget::file(self.path_of(&key)?));
                Ok(key)
            }));
        }
        let outcomes = self.client.delete_files(targets, None).await;
        let valid = results.iter_mut().filter(|result| result.is_ok());
        for (result, outcome) in valid.zip(outcomes) {
            if let (Ok(key), Err(error)) = (&*result, outcome) {
                *result = Err(write_error(key, error));
            }
        }
        results
    }
}

#[async_trait]
impl ObjectStore for ArustioStore {
    async fn put_opts(
        &self,
        location: &Path,
        payload: PutPayload,
        opts: PutOptions,
    ) -> object_store::Result<PutResult> {
        let path = self.target_of(location)?;
        let precondition = match &opts.mode {
            PutMode::Create => Precondition::Absent,
            PutMode::Overwrite => Precondition::Any,
            PutMode::Update(version) => Precondition::Version(expected_content(location, version)?),
        };
        let options = CreateOptions::new()
            .precondition(precondition)
            .headers(to_headers(&opts.attributes)?)
            .length(payload.content_length() as u64);
        let put = async {
            let mut writer = self.create(&path, options).await?;
            write_payload(&mut *writer, payload).await?;
            writer.commit().await
        };
        put.await.map(put_result).map_err(|error| {
            let is_changed = error.kind() == ErrorKind::Conflict && !error.is_busy();
            if precondition.version().is_some() && (is_changed || is_absent(&error)) {
                return Error::Precondition {
                    path: location.to_string(),
                    source: error.into(),
                };
            }
            write_error(location, error)
        })
    }

    async fn put_multipart_opts(
        &self,
        location: &Path,
        opts: PutMultipartOptions,
    ) -> object_store::Result<Box<dyn MultipartUpload>> {
        let headers = to_headers(&opts.attributes)?;
        Ok(Box::new(self.start_upload(location, headers).await?))
    }

    async fn get_opts(
        &self,
        location: &Path,
        options: GetOptions,
    ) -> object_store::Result<GetResult> {
        self.get_object(location, &options).await
    }

    /// Reads all ranges from one version of the object.
    async fn get_ranges(
        &self,
        location: &Path,
        ranges: &[Range<u64>],
    ) -> object_store::Result<Vec<Bytes>> {
        self.get_object_ranges(location, ranges).await
    }

    fn delete_stream(
        &self,
        locations: BoxStream<'static, object_store::Result<Path>>,
    ) -> BoxStream<'static, object_store::Result<Path>> {
        let store = self.clone();
        let batches = locations.ready_chunks(arustio_ufs::MAX_DELETES_PER_BATCH);
        let results = batches.then(move |keys| store.clone().delete_objects(keys));
        results.flat_map(futures::stream::iter).boxed()
    }

    fn list(&self, prefix: Option<&Path>) -> BoxStream<'static, object_store::Result<ObjectMeta>> {
        self.list_objects(prefix.cloned().unwrap_or_default(), None)
    }

    fn list_with_offset(
        &self,
        prefix: Option<&Path>,
        offset: &Path,
    ) -> BoxStream<'static, object_store::Result<ObjectMeta>> {
        self.list_objects(prefix.cloned().unwrap_or_default(), Some(offset.clone()))
    }

    async fn list_with_delimiter(&self, prefix: Option<&Path>) -> object_store::Result<ListResult> {
        self.list_directory(prefix.cloned().unwrap_or_default())
            .await
    }

    async fn copy_opts(
        &self,
        from: &Path,
        to: &Path,
        options: CopyOptions,
    ) -> object_store::Result<()> {
        let source = self.path_of(from)?;
        let target = self.target_of(to)?;
        let precondition = Precondition::overwrite_if(options.mode == CopyMode::Overwrite);
        let mut options = FileCopyOptions::new()
            .precondition(precondition)
            .parents(true);
        options.last_wins = true;
        let copy = || self.client.copy_with(&source, &target, options.clone());
        // A source that is a directory must not remove the directory at the target.
        let copy = || async {
            match copy().await {
                Err(error) if error.operation() == "copy" => Ok(Err(read_error(from, error))),
                copied => copied.map(|_| Ok(())),
            }
        };
        let copied = self.in_place_of_empty_tree(&target, copy).await;
        copied.map_err(|error| write_error(to, error))?
    }

    /// Renames the file atomically in the namespace, and returns when its object has been moved.
    async fn rename_opts(
        &self,
        from: &Path,
        to: &Path,
        options: object_store::RenameOptions,
    ) -> object_store::Result<()> {
        let source = self.path_of(from)?;
        let target = self.target_of(to)?;
        let renamed = self
            .rename_file(&source, &target, options.target_mode)
            .await;
        renamed.map_err(|error| match error.kind() {
            ErrorKind::NotFound => read_error(from, error),
            _ => write_error(to, error),
        })
    }
}

async fn write_payload(writer: &mut dyn FileWriter, payload: PutPayload) -> Result<()> {
    for bytes in payload {
        writer.write(bytes).await?;
    }
    Ok(())
}

/// Returns the ETag of a file version: its content id in quotes.
fn e_tag(content: ContentId) -> String {
    format!("\"{content}\"")
}

/// Returns the content id that a conditional put requires.
fn expected_content(key: &Path, version: &UpdateVersion) -> object_store::Result<ContentId> {
    let Some(tag) = &version.e_tag else {
        return Err(generic_error(format!(
            "cannot update {key}: specify the expected ETag"
        )));
    };
    tag.trim_matches('"')
        .parse()
        .map_err(|_| Error::Precondition {
            path: key.to_string(),
            source: format!("{tag} is not an ETag of this store").into(),
        })
}

fn object_meta(location: Path, status: &FileStatus) -> ObjectMeta {
    ObjectMeta {
        location,
        last_modified: DateTime::from_timestamp_millis(status.modified.millis())
            .unwrap_or_default(),
        size: status.size,
        e_tag: status.content_id().map(e_tag),
        version: None,
    }
}

fn put_result(committed: Committed) -> PutResult {
    PutResult {
        e_tag: Some(e_tag(committed.content)),
        version: None,
        extensions: Extensions::new(),
    }
}

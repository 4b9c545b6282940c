//! A store backed by a local directory, with the same contract as an object store.
//!
//! Data is written to a staging file, synced and renamed into place, so an object appears
//! atomically. Staging files are under `.arustio-tmp/` in the mount's root, which listings hide.
//! Each one records its key and write ID, so the leftovers of a crashed writer can be listed like
//! incomplete uploads. An object's write ID is stored in an extended attribute.
//!
//! A file's version consists of its device, inode, ctime, mtime and size. A read checks it with
//! `fstat` on the open file before and after each chunk. Two changes within one clock tick can have
//! the same timestamps, so a file that changed less than two seconds ago is marked as *recently
//! modified*: it is read but never cached (U8).
//!
//! Every directory `a` appears as the marker object `a/`. Deleting the marker of a non-empty
//! directory has no effect, just as the prefix would remain in an object store.
//!
//! Symbolic links are never followed. Each appears as a link object, whose content is its target.
//!
//! The kernel enforces create-only preconditions. A precondition on a *version* is checked
//! immediately before the rename or unlink, under a lock shared by all Arustio processes on this
//! host. Other programs do not take that lock, and the capabilities reflect this.
//!
//! On a shared file system, the lock covers all hosts and the version has no device (ADR 0072).

mod commit;
mod permissions;
mod rename;
mod resume;
mod shared;
mod tree;
mod upload;
mod walk;

use std::io;
use std::os::fd::OwnedFd;
use std::os::unix::fs::FileExt;
use std::path::PathBuf;
use std::sync::Arc;
use std::time::Duration;

use arustio_types::{ObjectVersion, UfsKey, WallClock, WriteId};
use async_trait::async_trait;
use bytes::{Bytes, BytesMut};
use futures::stream::{BoxStream, try_unfold};
use futures::{StreamExt, TryStreamExt};

use self::commit::StagedObject;
use self::resume::ResumedLocalUpload;
use self::tree::{LocalPath, Tree};
use self::upload::{LocalUpload, write_at};
use crate::capability::{Capabilities, IdentityKind, LargeCopy, Support};
use crate::deadline::DeadlineTimer;
use crate::error::{KeyLocation, Result, UfsError};
use crate::provider::{OpenRequest, UfsProvider};
use crate::resume::ResumedUpload;
use crate::ufs::{
    DeleteRequest, Deleted, ListPage, ObjectEntry, Payload, ReadBody, UfsCopyOptions,
    UfsDeleteOptions, UfsDescription, UfsListOptions, UfsReadOptions, UfsRenameOptions,
    UfsWriteOptions, UnderFileSystem, UploadEntry, Written, batch_delete_unsupported,
    resolve_range,
};
use crate::upload::{AbortOptions, UfsUploadOptions, Upload, UploadId};
use crate::uri::Scheme;

/// Maximum number of bytes read from a file per chunk.
const READ_CHUNK_SIZE: u64 = 1 << 20;

/// The provider for `file://` and `local://` URIs.
#[derive(Debug)]
pub struct LocalProvider {
    clock: Arc<dyn WallClock>,
}

impl LocalProvider {
    /// Creates a provider. `clock` is used to determine which files were modified too recently to
    /// be cached.
    pub fn new(clock: Arc<dyn WallClock>) -> Self {
        Self { clock }
    }
}

impl UfsProvider for LocalProvider {
    fn schemes(&self) -> &[Scheme] {
        &[Scheme::File]
    }

    fn open(&self, request: &OpenRequest) -> Result<Arc<dyn UnderFileSystem>> {
        let root = PathBuf::from(format!("/{}", request.uri.path()));
        let is_shared = request.options.flag("shared")?.unwrap_or(false);
        let clock = Arc::clone(&self.clock);
        Ok(Arc::new(LocalUfs::open_tree(root, clock, is_shared)?))
    }
}

/// A store backed by a directory on this machine.
#[derive(Debug, Clone)]
pub struct LocalUfs {
    tree: Arc<Tree>,
    description: UfsDescription,
}

impl LocalUfs {
    /// Opens the directory `root` as a store. Fails with [`UfsError::RootMissing`] if it does not
    /// exist.
    pub fn open(root: PathBuf, clock: Arc<dyn WallClock>) -> Result<Self> {
        Self::open_tree(root, clock, false)
    }

    /// Opens the directory `root` on a file system that several hosts mount. Fails like
    /// [`open`](Self::open), and if it does not contain the file `.arustio-tmp/shared`.
    pub fn open_shared(root: PathBuf, clock: Arc<dyn WallClock>) -> Result<Self> {
        Self::open_tree(root, clock, true)
    }

    fn open_tree(root: PathBuf, clock: Arc<dyn WallClock>, is_shared: bool) -> Result<Self> {
        let root_uri: Arc<str> = Arc::from(format!("file://{}", root.display()));
        let tree = Tree::open(&root, Arc::clone(&root_uri), clock, is_shared)?;
        Ok(Self {
            tree: Arc::new(tree),
            description: UfsDescription {
                scheme: "file",
                root: root_uri,
                endpoint: None,
            },
        })
    }

    /// Makes the store behave as if its file system had no extended attributes, like FAT or NFS
    /// before 4.2. Panics if the store is already shared.
    #[cfg(any(test, feature = "testing"))]
    #[must_use]
    pub fn without_xattrs(self) -> Self {
        let tree = Arc::into_inner(self.tree).map(Tree::without_xattrs);
        Self {
            tree: Arc::new(tree.expect("a newly opened store is not shared")),
            ..self
        }
    }

    fn location(&self, key: &UfsKey) -> KeyLocation {
        self.description.location(key)
    }

    /// Runs blocking file system work on tokio's blocking thread pool.
    async fn blocking<T: Send + 'static>(
        &self,
        work: impl FnOnce(&Arc<Tree>) -> Result<T> + Send + 'static,
    ) -> Result<T> {
        blocking(&self.tree, work).await
    }
}

async fn blocking<T: Send + 'static>(
    tree: &Arc<Tree>,
    work: impl FnOnce(&Arc<Tree>) -> Result<T> + Send + 'static,
) -> Result<T> {
    let tree = Arc::clone(tree);
    let done = tokio::task::spawn_blocking(move || work(&tree)).await;
    done.unwrap_or_else(|join_error| {
        // The task is never canceled, so a join error always means a panic.
        std::panic::resume_unwind(join_error.into_panic())
    })
}

#[async_trait]
impl UnderFileSystem for LocalUfs {
    fn describe(&self) -> &UfsDescription {
        &self.description
    }

    fn capabilities(&self) -> Capabilities {
        let create_only = if self.tree.is_shared {
            Support::Checked
        } else {
            Support::Atomic
        };
        Capabilities {
            create_only,
            replace_if: Support::Checked,
            delete_if: Support::Checked,
            atomic_rename: true,
            identity: IdentityKind::Unique,
            write_id: self.tree.supports_xattrs(),
            large_copy: LargeCopy::ThroughClient,
            ..Capabilities::full()
        }
    }

    async fn head(&self, key: &UfsKey) -> Result<Option<ObjectEntry>> {
        let key = key.clone();
        self.blocking(move |tree| tree.head(&key)).await
    }

    async fn read(&self, key: &UfsKey, options: UfsReadOptions) -> Result<ReadBody> {
        let at = self.location(key);
        let owned_key = key.clone();
        let required = options.required;
        let (file, entry) = self
            .blocking(move |tree| open_version(tree, &owned_key, required))
            .await?;
        let range = resolve_range(at, options.range, entry.size)?;
        if let Some(target) = entry.target.clone() {
            let bytes = Bytes::from(target).slice(range.start as usize..range.end as usize);
            let body = futures::stream::iter([Ok(bytes)]).boxed();
            return Ok(ReadBody { entry, range, body });
        }
        let body = FileBody {
            tree: Arc::clone(&self.tree),
            file: file.map(|file| Arc::new(std::fs::File::from(file))),
            key: key.clone(),
            version: entry.version.clone(),
            position: range.start,
            end: range.end,
        };
        Ok(ReadBody {
            entry,
            range,
            body: body.stream(),
        })
    }

    async fn write(
        &self,
        key: &UfsKey,
        payload: Payload,
        options: UfsWriteOptions,
    ) -> Result<Written> {
        let deadline_timer = DeadlineTimer::new(options.deadline);
        let key = key.clone();
        self.blocking(move |tree| {
            if let LocalPath::Directory(path) = tree.resolve_key(&key)? {
                return tree.create_directory(&key, &path, payload.len(), &options, deadline_timer);
            }
            let staged = StagedObject::begin(tree, &key, options.write_id)?;
            let data = staged.data()?;
            let written = write_at(&data, &payload, 0);
            written.map_err(|error| tree.io_error(&key, error))?;
            if options.link {
                tree.set_link(&key, &data)?;
            }
            staged.commit(&data, &options.mode, deadline_timer)
        })
        .await
    }

    async fn begin_upload(
        &self,
        key: &UfsKey,
        options: UfsUploadOptions,
    ) -> Result<Box<dyn Upload>> {
        let deadline_timer = DeadlineTimer::new(options.deadline);
        let owned_key = key.clone();
        let started = self.blocking(move |tree| {
            deadline_timer.check(tree.location(&owned_key))?;
            StagedObject::begin(tree, &owned_key, options.write_id)
        });
        Ok(Box::new(LocalUpload::new(
            Arc::clone(&self.tree),
            started.await?,
        )))
    }

    fn resume_upload(
        &self,
        key: &UfsKey,
        upload: &UploadId,
        _write_id: WriteId,
    ) -> Box<dyn ResumedUpload> {
        Box::new(ResumedLocalUpload::new(&self.tree, key, upload))
    }

    fn list_uploads(&self, prefix: &UfsKey) -> BoxStream<'static, Result<UploadEntry>> {
        let tree = Arc::clone(&self.tree);
        let prefix = prefix.clone();
        let found = async move {
            let found = blocking(&tree, move |tree| commit::uploads(tree, &prefix)).await?;
            Ok::<_, UfsError>(futures::stream::iter(found.into_iter().map(Ok)))
        };
        futures::stream::once(found).try_flatten().boxed()
    }

    async fn abort_upload(
        &self,
        key: &UfsKey,
        upload: &UploadId,
        options: AbortOptions,
    ) -> Result<()> {
        let deadline_timer = DeadlineTimer::new(options.deadline);
        let key = key.clone();
        let upload = upload.clone();
        self.blocking(move |tree| {
            deadline_timer.check(tree.location(&key))?;
            commit::abort(tree, &key, &upload)
        })
        .await
    }

    fn list(&self, options: UfsListOptions) -> BoxStream<'static, Result<ListPage>> {
        walk::pages(Arc::clone(&self.tree), options)
    }

    async fn delete(&self, key: &UfsKey, options: UfsDeleteOptions) -> Result<Deleted> {
        let deadline_timer = DeadlineTimer::new(options.deadline);
        let key = key.clone();
        self.blocking(move |tree| tree.delete(&key, options.required.as_ref(), deadline_timer))
            .await
    }

    async fn delete_batch(
        &self,
        requests: &[DeleteRequest],
        _deadline: Duration,
    ) -> Result<Vec<Result<Deleted>>> {
        batch_delete_unsupported(self.describe(), requests)
    }

    async fn copy(
        &self,
        source: &UfsKey,
        target: &UfsKey,
        options: UfsCopyOptions,
    ) -> Result<Written> {
        let deadline_timer = DeadlineTimer::new(options.deadline);
        let source = source.clone();
        let target = target.clone();
        self.blocking(move |tree| copy(tree, &source, &target, options, deadline_timer))
            .await
    }

    async fn rename(
        &self,
        source: &UfsKey,
        target: &UfsKey,
        options: UfsRenameOptions,
    ) -> Result<Written> {
        let deadline_timer = DeadlineTimer::new(options.deadline);
        let source = source.clone();
        let target = target.clone();
        self.blocking(move |tree| rename::rename(tree, &source, &target, &options, deadline_timer))
            .await
    }
}

/// Opens the object `key` and returns its file descriptor and metadata. The descriptor is `None`
/// for a directory or a symbolic link. If `required` is set and the object no longer has that
/// version, fails with `Stale`.
fn open_version(
    tree: &Tree,
    key: &UfsKey,
    required: Option<ObjectVersion>,
) -> Result<(Option<OwnedFd>, ObjectEntry)> {
    let at = tree.location(key);
    match (tree.open_object(key)?, required) {
        (Some((_, entry)), Some(version)) if entry.version != version => {
            Err(UfsError::Stale { at })
        }
        (Some(found), _) => Ok(found),
        (None, Some(_)) => Err(UfsError::Stale { at }),
        (None, None) => Err(UfsError::NotFound { at }),
    }
}

fn copy(
    tree: &Arc<Tree>,
    source: &UfsKey,
    target: &UfsKey,
    options: UfsCopyOptions,
    deadline_timer: DeadlineTimer,
) -> Result<Written> {
    let version = options.source_version;
    let (file, entry) = open_version(tree, source, Some(version.clone()))?;
    let to_error = |error| tree.io_error(target, error);
    match (tree.resolve_key(source)?, tree.resolve_key(target)?) {
        (LocalPath::File(_), LocalPath::File(_)) => {}
        (LocalPath::Directory(from), LocalPath::Directory(to)) => {
            let options = UfsWriteOptions::new(options.mode, options.write_id, options.deadline);
            let parents = permissions::create_parents_like(tree, &from, &to);
            parents.map_err(|error| to_error(error.into()))?;
            let created = tree.create_directory(target, &to, 0, &options, deadline_timer);
            // A write under the new path may have created the directory, with the defaults.
            if matches!(created, Ok(_) | Err(UfsError::AlreadyExists { .. })) {
                let copied = permissions::copy_directory_permissions(tree, &from, &to);
                copied.map_err(|error| to_error(error.into()))?;
            }
            return created;
        }
        _ => {
            let what = "cannot copy between a file and a directory".to_owned();
            let at = tree.location(target);
            return Err(UfsError::InvalidArgument { at, what });
        }
    }
    let staged = StagedObject::begin(tree, target, options.write_id)?;
    let mut data = staged.data()?;
    if let Some(mut file) = file.map(std::fs::File::from) {
        io::copy(&mut file, &mut data).map_err(to_error)?;
        if tree.version_of_file(source, &file)? != version {
            let at = tree.location(source);
            return Err(UfsError::Stale { at });
        }
    } else if let Some(text) = &entry.target {
        data.write_all_at(text.as_bytes(), 0).map_err(to_error)?;
    }
    if entry.link {
        tree.set_link(target, &data)?;
    }
    staged.commit(&data, &options.mode, deadline_timer)
}

/// The state of a streaming read of a local file. Fails with `Stale` if the file changes during the
/// read.
struct FileBody {
    tree: Arc<Tree>,
    file: Option<Arc<std::fs::File>>,
    key: UfsKey,
    version: ObjectVersion,
    position: u64,
    end: u64,
}

impl FileBody {
    fn stream(self) -> BoxStream<'static, Result<Bytes>> {
        try_unfold(self, |mut body| async {
            if body.position >= body.end {
                return Ok(None);
            }
            let chunk = body.read_chunk().await?;
            Ok(Some((chunk, body)))
        })
        .boxed()
    }

    async fn read_chunk(&mut self) -> Result<Bytes> {
        let Some(file) = self.file.clone() else {
            return Ok(Bytes::new());
        };
        let key = self.key.clone();
        let version = self.version.clone();
        let position = self.position;
        let length = (self.end - position).min(READ_CHUNK_SIZE);
        let chunk = blocking(&self.tree, move |tree| {
            let mut bytes = BytesMut::zeroed(usize::try_from(length).unwrap_or(0));
            let read = file.read_exact_at(&mut bytes, position);
            let stale = || UfsError::Stale {
                at: tree.location(&key),
            };
            match read {
                Ok(()) if tree.version_of_file(&key, &file)? == version => Ok(bytes.freeze()),
                Ok(()) => Err(stale()),
                Err(error) if error.kind() == io::ErrorKind::UnexpectedEof => Err(stale()),
                Err(error) => Err(tree.io_error(&key, error)),
            }
        })
        .await?;
        self.position += chunk.len() as u64;
        Ok(chunk)
    }
}

#[cfg(test)]
mod tests;

//! The provider and the [`UnderFileSystem`] implementation for a local directory.

use std::path::PathBuf;
use std::sync::Arc;

use arustio_types::{ObjectVersion, UfsKey, WallClock, WriteId};
use async_trait::async_trait;
use futures::stream::BoxStream;
use futures::{StreamExt, TryStreamExt};

use super::commit::StagedObject;
use super::resume::ResumedLocalUpload;
use super::tree::{LocalPath, Tree, blocking};
use super::upload::{LocalUpload, write_at};
use super::{chmod, commit, copy, delete, list, read, rename};
use crate::capability::{Capabilities, IdentityKind, LargeCopy, Support};
use crate::deadline::DeadlineTimer;
use crate::error::{Result, UfsError};
use crate::provider::{OpenRequest, UfsProvider};
use crate::ufs::{
    Deleted, ListPage, ObjectEntry, Payload, ReadBody, UfsCopyOptions, UfsDeleteOptions,
    UfsDescription, UfsListOptions, UfsReadOptions, UfsRenameOptions, UfsWriteOptions,
    UnderFileSystem, UploadEntry, Written,
};
use crate::upload::resume::ResumedUpload;
use crate::upload::{AbortOptions, UfsUploadOptions, Upload, UploadId};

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
    pub(super) tree: Arc<Tree>,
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
        blocking(&self.tree, move |tree| tree.head(&key)).await
    }

    async fn set_mode(
        &self,
        key: &UfsKey,
        mode: u32,
        previous: u32,
    ) -> Result<Option<[ObjectVersion; 2]>> {
        let key = key.clone();
        blocking(&self.tree, move |tree| {
            chmod::set(tree, &key, mode, previous)
        })
        .await
    }

    async fn read(&self, key: &UfsKey, options: UfsReadOptions) -> Result<ReadBody> {
        read::read(&self.tree, key, options).await
    }

    async fn write(
        &self,
        key: &UfsKey,
        payload: Payload,
        options: UfsWriteOptions,
    ) -> Result<Written> {
        let deadline_timer = DeadlineTimer::new(options.deadline);
        let key = key.clone();
        blocking(&self.tree, move |tree| {
            if let LocalPath::Directory(path) = tree.resolve_key(&key)? {
                return tree.create_directory(&key, &path, payload.len(), &options, deadline_timer);
            }
            let staged =
                StagedObject::begin(tree, &key, options.write_id, options.storage.permissions)?;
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
        let started = blocking(&self.tree, move |tree| {
            deadline_timer.check(tree.location(&owned_key))?;
            StagedObject::begin(
                tree,
                &owned_key,
                options.write_id,
                options.storage.permissions,
            )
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
        blocking(&self.tree, move |tree| {
            deadline_timer.check(tree.location(&key))?;
            commit::abort(tree, &key, &upload)
        })
        .await
    }

    fn list(&self, options: UfsListOptions) -> BoxStream<'static, Result<ListPage>> {
        list::pages(Arc::clone(&self.tree), options)
    }

    async fn delete(&self, key: &UfsKey, options: UfsDeleteOptions) -> Result<Deleted> {
        let deadline_timer = DeadlineTimer::new(options.deadline);
        let key = key.clone();
        blocking(&self.tree, move |tree| {
            delete::delete(tree, &key, options.required.as_ref(), deadline_timer)
        })
        .await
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
        blocking(&self.tree, move |tree| {
            copy::copy(tree, &source, &target, options, deadline_timer)
        })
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
        blocking(&self.tree, move |tree| {
            rename::rename(tree, &source, &target, &options, deadline_timer)
        })
        .await
    }
}

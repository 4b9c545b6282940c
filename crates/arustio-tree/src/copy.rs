//! Copying files and trees between the local disk and the namespace, in every direction.

use std::path::Path;
use std::pin::pin;
use std::sync::Arc;

use arustio_client::{
    CopyCallback, CreateOptions, FileCopyOptions, FileReader, FileSystem, FileWriter, Freshness,
    FsError, MkdirOptions, OpenOptions, Precondition, ReadStats, RenameOptions, Result,
    StatOptions,
};
use arustio_client_core::setters;
use arustio_types::meta::command::AttributeChange;
use arustio_types::path::MAX_TARGET;
use arustio_types::{ErrorKind, FsPath};
use bytes::Bytes;
use futures::stream::BoxStream;
use futures::{StreamExt as _, TryStreamExt as _, stream};
use tokio::sync::watch;

use crate::entry::{TreeEntry, TreeKind, is_below};
use crate::local::{LocalSource, LocalTarget, create_directory, create_link, link as local_link};
use crate::modes::DirectoryModes;
use crate::place::{StoreLocator, TreePath};
use crate::plan::{PlannedCopy, TreeTarget, copy_error};
use crate::{JobOutcome, TreeEvent, TreeRunner, TreeSummary};

/// One step of a copy.
#[derive(Debug)]
pub(crate) enum CopyStep {
    /// Copies a file or a symbolic link.
    File {
        from: TreePath,
        to: TreePath,
        /// The size of the source in bytes, or `None` for a pipe or a device.
        size: Option<u64>,
        /// Whether the target is known to exist already.
        replaces: bool,
        /// The link's target, if the source is a symbolic link.
        link: Option<String>,
        /// The number of directories between the top of the tree and the file.
        depth: usize,
    },
    /// Creates an empty directory. Other directories are created implicitly along with their files.
    Directory {
        place: TreePath,
        /// The number of directories below the top of the tree, including this one.
        depth: usize,
    },
}

/// Options for [`TreeRunner::copy`]. Both flags default to `false`.
#[derive(Debug, Clone, Copy, Default)]
#[non_exhaustive]
pub struct CopyOptions {
    /// Copies directories with all of their contents. Without it, a directory as a source fails
    /// with `IsADirectory`.
    pub recursive: bool,
    /// Replaces existing files. Without it, an existing target file fails with `AlreadyExists`.
    pub overwrite: bool,
}

setters!(CopyOptions {
    recursive: bool,
    overwrite: bool,
});

impl TreeRunner<'_> {
    /// Copies files and trees to `target`, or into it if it is a directory, following the rules of
    /// `cp`. Counts and failures of individual files are added to `summary`.
    ///
    /// # Errors
    /// An error means that nothing was copied. For example, it is `NotADirectory` if there are
    /// several sources and the target is not a directory.
    pub async fn copy(
        &self,
        sources: Vec<TreePath>,
        target: &TreeTarget,
        options: CopyOptions,
        summary: &mut TreeSummary,
    ) -> Result<()> {
        let planned = self.plan(sources, target, options.recursive).await?;
        let stores = &StoreLocator::load(self.mounts).await?;
        let planned = planned.map(|item| async move { self.refresh_source(item?, stores).await });
        let planned = planned.buffered(self.concurrency).boxed();
        let modes = DirectoryModes::new(&target.place, !self.preserve_links);
        let steps = planned.flat_map(|item| match item {
            Ok(item) => self.steps(item, &target.place, &modes),
            Err(error) => stream::iter([Err(error)]).boxed(),
        });
        let step = |step| self.step(step, options.overwrite, self.preserve_links);
        self.run_jobs(steps, summary, step).await;
        modes.finish(self, summary).await;
        Ok(())
    }

    /// Renames `sources` to `target`, or into it if it is a directory, with the same rules as
    /// [`copy`](Self::copy). Each source must stay within its mount. Counts and failures of
    /// individual sources are added to `summary`.
    ///
    /// # Errors
    /// An error means that nothing was renamed.
    pub async fn rename(
        &self,
        sources: Vec<FsPath>,
        target: &TreeTarget,
        options: RenameOptions,
        summary: &mut TreeSummary,
    ) -> Result<()> {
        // If the store no longer has the directory, the source must get its name instead of moving
        // into it.
        if let TreePath::Namespace(path) = &target.place
            && !target.is_directory
            && self
                .fs
                .stat(path, StatOptions::new().freshness(Freshness::Recent))
                .await
                .is_ok_and(|it| it.is_dir())
            && let Err(error) = self
                .fs
                .stat(path, StatOptions::new().freshness(Freshness::Refresh))
                .await
            && error.kind() != ErrorKind::NotFound
        {
            return Err(error.as_part_of("move to"));
        }
        let sources = sources.into_iter().map(TreePath::Namespace).collect();
        let as_move = |error: FsError| error.as_part_of("move");
        let planned = self.plan(sources, target, true).await;
        let planned = planned
            .map_err(|error| error.as_part_of("move to"))?
            .map_err(as_move);
        let options = &options;
        let rename = |item: PlannedCopy| async move {
            let (TreePath::Namespace(from), TreePath::Namespace(to)) = (&item.from, &item.to)
            else {
                let message = "only paths within the namespace can be moved; copy the file \
                                   and then remove it";
                return Err(copy_error(ErrorKind::Unsupported, &item.from, message));
            };
            let moved = self.fs.rename_with(from, to, options.clone()).await?;
            Ok(JobOutcome {
                objects_pending: moved.objects_pending,
                ..JobOutcome::default()
            })
        };
        self.run_jobs(planned, summary, rename).await;
        Ok(())
    }

    fn steps<'s>(
        &'s self,
        planned: PlannedCopy,
        target: &TreePath,
        modes: &'s DirectoryModes<'_>,
    ) -> BoxStream<'s, Result<CopyStep>> {
        let PlannedCopy {
            from,
            has_valid_keys,
            to,
            source,
        } = planned;
        if source.kind != TreeKind::Directory {
            let size = (source.kind == TreeKind::File).then_some(source.size);
            let step = CopyStep::File {
                from,
                to,
                size,
                replaces: false,
                link: source.target,
                depth: 0,
            };
            return stream::iter([Ok(step)]).boxed();
        }
        let top = if to == *target {
            Ok(String::new())
        } else {
            from.name()
        };
        let top = match top.and_then(|top| modes.visit(&top, &source, false).map(|()| top)) {
            Ok(top) => top,
            Err(error) => return stream::iter([Err(error)]).boxed(),
        };
        // Scan the store for unusable keys concurrently with the copy.
        let uncopied_keys = self.uncopied_keys(&from, has_valid_keys);
        let entries = from.walk(self.fs, self.preserve_links);
        let entries = stream::select(entries, uncopied_keys.map(Err));
        let mut empty = EmptyDirectories::new(to.clone());
        // Append `None` as an end marker, so that an empty last directory is created too.
        let entries = entries.map(Some).chain(stream::iter([None]));
        let steps = entries.flat_map(move |entry| {
            let mut steps = Vec::new();
            match entry {
                None => steps.extend(empty.finish().map(Ok)),
                Some(Err(error)) => steps.push(Err(error)),
                Some(Ok(entry)) => {
                    if entry.kind == TreeKind::Directory {
                        let name = format!("{top}/{}", entry.path);
                        let visited = modes.visit(name.trim_start_matches('/'), &entry, false);
                        steps.extend(visited.err().map(Err));
                    }
                    steps.extend(empty.advance(&entry, &to).transpose());
                    if entry.kind != TreeKind::Directory {
                        steps.push(file_step(&from, &to, &entry, false));
                    }
                }
            }
            stream::iter(steps)
        });
        steps.boxed()
    }

    /// Syncs the source of `planned` with its stores, because the user may remove it next.
    async fn refresh_source(
        &self,
        mut planned: PlannedCopy,
        stores: &StoreLocator,
    ) -> Result<PlannedCopy> {
        let TreePath::Namespace(path) = &planned.from else {
            return Ok(planned);
        };
        if planned.source.kind == TreeKind::Directory {
            planned.has_valid_keys = self.refresh(path).await?;
            for mount in stores.nested(&planned.from) {
                self.refresh(&mount).await?;
            }
        } else if matches!(planned.to, TreePath::Local(_)) {
            // A copy within the namespace checks its source itself.
            let options = OpenOptions::new()
                .freshness(Freshness::Strict)
                .revalidate(true);
            self.fs
                .open_with(path, options)
                .await?
                .read_at(0, 0)
                .await?;
        }
        Ok(planned)
    }

    /// Executes one step of a copy, which copies a file or link or creates an empty directory. With
    /// `keep_links`, no symbolic link in a local target is followed.
    pub(crate) async fn step(
        &self,
        step: CopyStep,
        overwrite: bool,
        keep_links: bool,
    ) -> Result<JobOutcome> {
        let (from, to, size, replaces, mut link) = match step {
            CopyStep::File {
                from,
                to,
                size,
                replaces,
                link,
                depth,
            } => {
                if keep_links && let TreePath::Local(path) = &to {
                    self.create_parents_without_links(path.parent(), depth)?;
                }
                (from, to, size, replaces, link)
            }
            CopyStep::Directory { place, depth } => {
                if keep_links && let TreePath::Local(path) = &place {
                    self.create_parents_without_links(Some(path), depth)?;
                }
                self.make_directory(&place).await?;
                return Ok(JobOutcome::uncounted());
            }
        };
        let _permit = self.acquire_permits(size).await;
        if self.preserve_links
            && link.is_none()
            && matches!(from, TreePath::Local(_))
            && size.is_some_and(|size| size <= MAX_TARGET as u64)
        {
            // A FUSE mount may show a link as a small file until it is opened. The copy reports any
            // error.
            drop(self.open(&from).await);
            link = self.preserved_link(&from)?.and_then(|entry| entry.target);
        }
        // Try an exclusive create first: most targets are new, and an overwrite has to check the
        // existing object in the store. This does not work for a pipe, whose data can be read only
        // once.
        let try_create_first = overwrite && !replaces && size.is_some();
        let copy = async |overwrite| match &link {
            Some(target) => self.link(&from, &to, target, overwrite).await,
            None => self.copy_file(&from, &to, overwrite, keep_links).await,
        };
        match copy(overwrite && !try_create_first).await {
            Err(error) if try_create_first && error.kind() == ErrorKind::AlreadyExists => {
                copy(true).await
            }
            copied => copied,
        }
    }

    /// Opens a local or namespace file for sequential reading.
    pub(crate) async fn open(&self, place: &TreePath) -> Result<CopySource> {
        Ok(match place {
            TreePath::Local(path) => {
                let _permit = self.open_permits.acquire().await;
                CopySource::Local(Box::new(LocalSource::open(path.clone()).await?))
            }
            TreePath::Namespace(path) => {
                let reader = self
                    .fs
                    .open_with(path, OpenOptions::new().freshness(Freshness::Strict))
                    .await?;
                let bytes = reader.stream(0..u64::MAX);
                CopySource::Namespace { reader, bytes }
            }
        })
    }

    async fn copy_file(
        &self,
        from: &TreePath,
        to: &TreePath,
        overwrite: bool,
        keep_links: bool,
    ) -> Result<JobOutcome> {
        let (bytes, read) = match (from, to) {
            (TreePath::Namespace(from), TreePath::Namespace(to)) => {
                self.copy_in_namespace(from, to, overwrite).await?
            }
            _ => self.transfer(from, to, overwrite, keep_links).await?,
        };
        Ok(self.report_copied(to, bytes, read))
    }

    /// Reports a file or link as copied, and returns what that adds to the summary.
    pub(crate) fn report_copied(&self, to: &TreePath, bytes: u64, read: ReadStats) -> JobOutcome {
        (self.on_event)(TreeEvent::Copied {
            to: &to.to_string(),
            bytes,
            read: &read,
        });
        JobOutcome {
            bytes,
            read,
            ..JobOutcome::default()
        }
    }

    /// Copies a file with [`FileSystem::copy_with`], and returns its size and the statistics.
    async fn copy_in_namespace(
        &self,
        from: &FsPath,
        to: &FsPath,
        overwrite: bool,
    ) -> Result<(u64, ReadStats)> {
        // The callback cannot borrow `on_event`.
        let (sender, mut total) = watch::channel(0);
        let add: CopyCallback = Arc::new(move |bytes| sender.send_modify(|total| *total += bytes));
        let options = FileCopyOptions::new()
            .precondition(Precondition::overwrite_if(overwrite))
            .parents(true)
            .keep_modified(true)
            .progress(add);
        let mut copy = pin!(self.fs.copy_with(from, to, options));
        let mut reported = 0;
        loop {
            let result = tokio::select! {
                result = &mut copy => Some(result),
                Ok(()) = total.changed() => None,
            };
            let copied = *total.borrow_and_update();
            (self.on_event)(TreeEvent::Bytes(copied - reported));
            reported = copied;
            if let Some(copied) = result.transpose()? {
                return Ok((copied.status.size, copied.read));
            }
        }
    }

    /// Copies a file to or from the local disk, and returns its size and the statistics.
    async fn transfer(
        &self,
        from: &TreePath,
        to: &TreePath,
        overwrite: bool,
        keep_links: bool,
    ) -> Result<(u64, ReadStats)> {
        let mut source = self.open(from).await?;
        let entry = source.entry();
        let mut target = match to {
            TreePath::Local(path) => {
                CopyTarget::Local(LocalTarget::create(path, overwrite, keep_links)?)
            }
            TreePath::Namespace(path) => {
                CopyTarget::create(self.fs, path, &entry, overwrite).await?
            }
        };
        let mut bytes = 0;
        while let Some(chunk) = source.next().await? {
            bytes += chunk.len() as u64;
            (self.on_event)(TreeEvent::Bytes(chunk.len() as u64));
            target.write(chunk).await?;
        }
        let requests = target.publish(&entry).await?;
        let mut read = source.stats(bytes);
        read.ufs_requests += requests;
        Ok((bytes, read))
    }

    /// Creates a symbolic link to `target` at `to`, as a copy of the link `from`.
    async fn link(
        &self,
        from: &TreePath,
        to: &TreePath,
        target: &str,
        overwrite: bool,
    ) -> Result<JobOutcome> {
        match to {
            TreePath::Namespace(path) => {
                let options = CreateOptions::new()
                    .precondition(Precondition::overwrite_if(overwrite))
                    .parents(true);
                self.fs.symlink_with(target, path, options).await?;
            }
            TreePath::Local(path) if self.preserve_links => {
                let _guard = self.link_lock.lock();
                create_link(path, target, overwrite)?;
            }
            TreePath::Local(_) => {
                let message = format!(
                    "it is a symbolic link to {target:?}; copy it as a link (library: \
                     `keep_links`, CLI: --links)"
                );
                return Err(copy_error(ErrorKind::Unsupported, from, message));
            }
        }
        Ok(self.report_copied(to, target.len() as u64, ReadStats::default()))
    }

    /// Creates the local `directory` and its parents, and fails if any of its last `depth`
    /// components is a symbolic link. This copy may have created that link itself, and it could
    /// point anywhere.
    fn create_parents_without_links(&self, directory: Option<&Path>, depth: usize) -> Result<()> {
        let Some(directory) = directory.filter(|_| depth > 0) else {
            return Ok(());
        };
        let _guard = self.link_lock.lock();
        let mut below_top = directory.ancestors().take(depth);
        if let Some(link) = below_top.find(|path| path.is_symlink()) {
            let message =
                "it is a symbolic link, and writing through links is not allowed; remove it first";
            let link = TreePath::Local(link.to_owned());
            return Err(
                copy_error(ErrorKind::NotADirectory, &link, message).as_part_of("write into")
            );
        }
        create_directory(directory)
    }

    /// Returns the entry for `place` if it is a local symbolic link and links are being preserved.
    pub(crate) fn preserved_link(&self, place: &TreePath) -> Result<Option<TreeEntry>> {
        match place {
            TreePath::Local(path) if self.preserve_links => local_link(path),
            TreePath::Local(_) | TreePath::Namespace(_) => Ok(None),
        }
    }

    async fn make_directory(&self, place: &TreePath) -> Result<()> {
        let options = MkdirOptions::new().parents(true).exist_ok(true);
        match place {
            TreePath::Local(path) => create_directory(path),
            TreePath::Namespace(path) => self.fs.mkdir(path, options).await.map(drop),
        }
    }
}

pub(crate) fn file_step(
    from: &TreePath,
    to: &TreePath,
    entry: &TreeEntry,
    replaces: bool,
) -> Result<CopyStep> {
    Ok(CopyStep::File {
        from: from.join(&entry.path)?,
        to: to.join(&entry.path)?,
        size: Some(entry.size),
        replaces,
        link: entry.target.clone(),
        depth: entry.path.matches('/').count(),
    })
}

/// Detects the empty directories in a walk. A directory is empty if the next entry is not inside
/// it.
#[derive(Debug)]
pub(crate) struct EmptyDirectories {
    last: Option<(String, TreePath)>,
}

impl EmptyDirectories {
    pub(crate) fn new(top: TreePath) -> Self {
        Self {
            last: Some((String::new(), top)),
        }
    }

    /// Processes the next entry of the walk. Returns the step that creates the previous directory
    /// if that turned out to be empty.
    pub(crate) fn advance(&mut self, entry: &TreeEntry, to: &TreePath) -> Result<Option<CopyStep>> {
        let empty = self.last.take();
        let empty = empty.filter(|(path, _)| !is_below(&entry.path, path));
        if entry.kind == TreeKind::Directory {
            self.last = Some((entry.path.clone(), to.join(&entry.path)?));
        }
        Ok(empty.map(|(path, place)| Self::step(&path, place)))
    }

    fn step(path: &str, place: TreePath) -> CopyStep {
        let depth = path.split('/').filter(|name| !name.is_empty()).count();
        CopyStep::Directory { place, depth }
    }

    /// Records that the most recent directory already exists in the target, so that no step is
    /// needed for it.
    pub(crate) fn mark_existing(&mut self) {
        self.last = None;
    }

    /// Ends the walk. Returns the step that creates the last entry if it was a directory, which
    /// must be empty.
    pub(crate) fn finish(&mut self) -> Option<CopyStep> {
        self.last
            .take()
            .map(|(path, place)| Self::step(&path, place))
    }
}

/// A file that is being read, either on the local disk or in the namespace.
pub(crate) enum CopySource {
    Local(Box<LocalSource>),
    Namespace {
        reader: Box<dyn FileReader>,
        bytes: BoxStream<'static, Result<Bytes>>,
    },
}

impl CopySource {
    pub(crate) fn entry(&self) -> TreeEntry {
        match self {
            Self::Local(source) => source.entry().clone(),
            Self::Namespace { reader, .. } => {
                TreeEntry::from_status(String::new(), &reader.provisional_status())
            }
        }
    }

    pub(crate) async fn next(&mut self) -> Result<Option<Bytes>> {
        match self {
            Self::Local(source) => source.next().await,
            Self::Namespace { bytes, .. } => bytes.try_next().await,
        }
    }

    fn stats(&self, bytes: u64) -> ReadStats {
        match self {
            // Count the bytes uploaded from a local file as store bytes.
            Self::Local(_) => {
                let mut stats = ReadStats::default();
                stats.ufs_bytes = bytes;
                stats
            }
            Self::Namespace { reader, .. } => reader.stats(),
        }
    }
}

/// A file that is being written, either on the local disk or in the namespace.
enum CopyTarget {
    Local(LocalTarget),
    Namespace(Box<dyn FileWriter>),
}

impl CopyTarget {
    async fn create(
        fs: &dyn FileSystem,
        path: &FsPath,
        source: &TreeEntry,
        overwrite: bool,
    ) -> Result<Self> {
        // A pipe has no meaningful size, mode or modification time.
        let is_file = source.kind == TreeKind::File;
        let attributes = AttributeChange {
            modified: is_file.then_some(source.modified),
            ..AttributeChange::default()
        };
        let options = CreateOptions::new()
            .precondition(Precondition::overwrite_if(overwrite))
            .parents(true)
            .length(is_file.then_some(source.size))
            .mode(is_file.then_some(source.mode))
            .attributes(attributes);
        fs.create_with(path, options).await.map(Self::Namespace)
    }

    async fn write(&mut self, chunk: Bytes) -> Result<()> {
        match self {
            Self::Local(target) => target.write(chunk).await,
            Self::Namespace(writer) => writer.write(chunk).await,
        }
    }

    /// Commits the file and returns the number of store requests that writing it took.
    async fn publish(self, source: &TreeEntry) -> Result<u64> {
        match self {
            Self::Local(target) => target.publish(source).map(|()| 0),
            Self::Namespace(writer) => Ok(writer.commit().await?.stats.ufs_requests),
        }
    }
}

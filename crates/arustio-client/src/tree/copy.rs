//! Copying files and trees between the local disk and the namespace, in every direction.

use std::path::Path;

use arustio_types::{ErrorKind, FsPath};
use bytes::Bytes;
use futures::stream::BoxStream;
use futures::{StreamExt as _, TryStreamExt as _, stream};
use parking_lot::Mutex;

use super::local::{LocalSource, LocalTarget, link as local_link, make_directory, make_link};
use super::modes::DirectoryModes;
use super::place::{Place, TreeEntry, TreeKind, is_below};
use super::plan::{Planned, Target, refused};
use super::{FileDone, TreeEvent, TreeRunner, TreeSummary};
use crate::error::{FsError, Result};
use crate::fs::{
    CreateOptions, FileReader, FileSystem, FileWriter, MkdirOptions, OpenOptions, ReadStats,
    RenameOptions,
};

/// One step of a copy.
#[derive(Debug)]
pub(super) enum CopyStep {
    /// A file.
    File {
        from: Place,
        to: Place,
        /// As far as it is known.
        size: Option<u64>,
        /// The target has a file of this name.
        replaces: bool,
        /// It is a symbolic link, and leads here.
        link: Option<String>,
        /// Directories between the top of its tree and it.
        depth: usize,
    },
    /// A directory with nothing in it; the others come with their files.
    Directory {
        place: Place,
        /// Directories below the top of its tree, itself included.
        depth: usize,
    },
}

/// What a copy may do.
#[derive(Debug, Clone, Copy, Default)]
pub struct CopyOptions {
    /// Copy trees with everything below.
    pub recursive: bool,
    /// Replace files that are there.
    pub overwrite: bool,
}

impl TreeRunner<'_> {
    /// Copies files and trees to a target, or into it. What failed is in `summary`; an error means that
    /// nothing was done.
    pub async fn copy(
        &self,
        sources: Vec<Place>,
        target: &Target,
        options: CopyOptions,
        summary: &mut TreeSummary,
    ) -> Result<()> {
        let planned = self.plan(sources, target, options.recursive).await?;
        let modes = DirectoryModes::new(&target.place, !self.links);
        let steps = planned.flat_map(|one| match one {
            Ok(one) => self.steps(one, &target.place, &modes),
            Err(error) => stream::iter([Err(error)]).boxed(),
        });
        let step = |step| self.step(step, options.overwrite, self.links);
        self.each(steps, summary, step).await;
        modes.finish(self, summary).await;
        Ok(())
    }

    /// Moves names within their mounts; the rules for the target are those of a copy.
    pub async fn rename(
        &self,
        sources: Vec<FsPath>,
        target: &Target,
        options: RenameOptions,
        summary: &mut TreeSummary,
    ) -> Result<()> {
        let sources = sources.into_iter().map(Place::Namespace).collect();
        let moving = |error: FsError| error.as_part_of("move");
        let planned = self.plan(sources, target, true).await;
        let planned = planned.map_err(moving)?.map_err(moving);
        let stay = Mutex::new(TreeSummary::default());
        let options = &options;
        let rename = |one: Planned| {
            let stay = &stay;
            async move {
                let (Place::Namespace(from), Place::Namespace(to)) = (&one.from, &one.to) else {
                    let message = "names move within the namespace; copy the file, then remove it";
                    return Err(refused(ErrorKind::Unsupported, &one.from, message));
                };
                let mut unusable = TreeSummary::default();
                self.unusable(from, "it stays where it was", &mut unusable)
                    .await;
                let moved = self.fs.rename(from, to, options.clone()).await?;
                stay.lock().add_failures(unusable);
                Ok(FileDone {
                    objects_follow: moved.objects_follow,
                    ..FileDone::default()
                })
            }
        };
        self.each(planned, summary, rename).await;
        summary.add_failures(stay.into_inner());
        Ok(())
    }

    fn steps<'s>(
        &'s self,
        planned: Planned,
        target: &Place,
        modes: &'s DirectoryModes<'_>,
    ) -> BoxStream<'s, Result<CopyStep>> {
        let Planned { from, to, source } = planned;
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
        let top = match to == *target {
            true => Ok(String::new()),
            false => from.name(),
        };
        let top = match top.and_then(|top| modes.visit(&top, &source, false).map(|()| top)) {
            Ok(top) => top,
            Err(error) => return stream::iter([Err(error)]).boxed(),
        };
        let entries = from.walk(self.fs, self.links);
        let left_out = self.not_copied(&from);
        let mut empty = EmptyDirectories::new(to.clone());
        // The end is an entry of its own, so that the last directory is not forgotten.
        let entries = entries.map(Some).chain(stream::iter([None]));
        let steps = entries.flat_map(move |entry| {
            let mut steps = Vec::new();
            match entry {
                None => steps.extend(empty.end().map(Ok)),
                Some(Err(error)) => steps.push(Err(error)),
                Some(Ok(entry)) => {
                    if entry.kind == TreeKind::Directory {
                        let name = format!("{top}/{}", entry.path);
                        let visited = modes.visit(name.trim_start_matches('/'), &entry, false);
                        steps.extend(visited.err().map(Err));
                    }
                    steps.extend(empty.pass(&entry, &to).transpose());
                    if entry.kind != TreeKind::Directory {
                        steps.push(file_step(&from, &to, &entry, false));
                    }
                }
            }
            stream::iter(steps)
        });
        // The store is looked through while files are on their way.
        stream::select(steps, left_out.map(Err)).boxed()
    }

    /// Executes one step. With `keep_links`, no symbolic link in a local target is followed.
    pub(super) async fn step(
        &self,
        step: CopyStep,
        overwrite: bool,
        keep_links: bool,
    ) -> Result<FileDone> {
        let (from, to, size, replaces, link) = match step {
            CopyStep::File {
                from,
                to,
                size,
                replaces,
                link,
                depth,
            } => {
                if keep_links && let Place::Local(path) = &to {
                    self.prepare(path.parent(), depth)?;
                }
                (from, to, size, replaces, link)
            }
            CopyStep::Directory { place, depth } => {
                if keep_links && let Place::Local(path) = &place {
                    self.prepare(Some(path), depth)?;
                }
                self.make_directory(&place).await?;
                return Ok(FileDone {
                    uncounted: true,
                    ..FileDone::default()
                });
            }
        };
        let _permit = self.admit(size).await;
        // A new name costs a store less than one that has to be looked at, and most names are new. What
        // comes out of a pipe comes only once.
        let is_tried = overwrite && !replaces && size.is_some();
        let copy = async |overwrite| match &link {
            Some(target) => self.link(&from, &to, target, overwrite).await,
            None => self.copy_file(&from, &to, overwrite, keep_links).await,
        };
        match copy(overwrite && !is_tried).await {
            Err(error) if is_tried && error.kind() == ErrorKind::AlreadyExists => copy(true).await,
            copied => copied,
        }
    }

    /// Opens a file to be read from its beginning to its end.
    pub(super) async fn open(&self, place: &Place) -> Result<Source> {
        Ok(match place {
            Place::Local(path) => {
                let _turn = self.opening.acquire().await;
                Source::Local(Box::new(LocalSource::open(path.clone()).await?))
            }
            Place::Namespace(path) => {
                let reader = self.fs.open(path, OpenOptions::default()).await?;
                let bytes = reader.stream(0..u64::MAX);
                Source::Namespace { reader, bytes }
            }
        })
    }

    async fn copy_file(
        &self,
        from: &Place,
        to: &Place,
        overwrite: bool,
        keep_links: bool,
    ) -> Result<FileDone> {
        let mut source = self.open(from).await?;
        let about = source.about();
        let mut target = match to {
            Place::Local(path) => Writing::Local(LocalTarget::create(path, overwrite, keep_links)?),
            Place::Namespace(path) => Writing::create(self.fs, path, &about, overwrite).await?,
        };
        let mut bytes = 0;
        while let Some(piece) = source.next().await? {
            bytes += piece.len() as u64;
            (self.watch)(TreeEvent::Bytes(piece.len() as u64));
            target.write(piece).await?;
        }
        let requests = target.publish(&about).await?;
        let mut read = source.stats(bytes);
        read.ufs_requests += requests;
        (self.watch)(TreeEvent::Copied {
            to: &to.to_string(),
            bytes,
            read: &read,
        });
        Ok(FileDone {
            bytes,
            read,
            ..FileDone::default()
        })
    }

    /// Makes a symbolic link with the same target.
    async fn link(
        &self,
        from: &Place,
        to: &Place,
        target: &str,
        overwrite: bool,
    ) -> Result<FileDone> {
        match to {
            Place::Namespace(path) => {
                let options = CreateOptions {
                    overwrite,
                    parents: true,
                    ..CreateOptions::default()
                };
                self.fs.symlink(target, path, options).await?;
            }
            Place::Local(path) if self.links => {
                let _alone = self.linking.lock();
                make_link(path, target, overwrite)?;
            }
            Place::Local(_) => {
                let message =
                    format!("it is a symbolic link to {target:?}; use --links to keep it");
                return Err(refused(ErrorKind::Unsupported, from, message));
            }
        }
        let bytes = target.len() as u64;
        (self.watch)(TreeEvent::Copied {
            to: &to.to_string(),
            bytes,
            read: &ReadStats::default(),
        });
        Ok(FileDone {
            bytes,
            ..FileDone::default()
        })
    }

    /// Where links are kept, makes the directories of a local tree that a file is to lie in, unless one of
    /// them is a link: it may have been made by this very copy, and lead anywhere.
    fn prepare(&self, directory: Option<&Path>, depth: usize) -> Result<()> {
        let Some(directory) = directory.filter(|_| depth > 0) else {
            return Ok(());
        };
        let _alone = self.linking.lock();
        let mut below_top = directory.ancestors().take(depth);
        if let Some(link) = below_top.find(|path| path.is_symlink()) {
            let message =
                "it is a symbolic link, and nothing is written through it; remove it first";
            let link = Place::Local(link.to_owned());
            return Err(refused(ErrorKind::NotADirectory, &link, message).as_part_of("write below"));
        }
        make_directory(directory)
    }

    /// What stands at a local place that is a symbolic link, where links are kept.
    pub(super) fn kept_link(&self, place: &Place) -> Result<Option<TreeEntry>> {
        match place {
            Place::Local(path) if self.links => local_link(path),
            Place::Local(_) | Place::Namespace(_) => Ok(None),
        }
    }

    async fn make_directory(&self, place: &Place) -> Result<()> {
        let options = MkdirOptions {
            parents: true,
            exist_ok: true,
            ..MkdirOptions::default()
        };
        match place {
            Place::Local(path) => make_directory(path),
            Place::Namespace(path) => self.fs.mkdir(path, options).await.map(drop),
        }
    }
}

pub(super) fn file_step(
    from: &Place,
    to: &Place,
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

/// Finds the directories of a walk that have nothing in them: the name behind such a one does not lie
/// below it.
#[derive(Debug)]
pub(super) struct EmptyDirectories {
    last: Option<(String, Place)>,
}

impl EmptyDirectories {
    pub(super) fn new(top: Place) -> Self {
        Self {
            last: Some((String::new(), top)),
        }
    }

    /// Goes on with the next name; what it is not in has turned out to be empty.
    pub(super) fn pass(&mut self, entry: &TreeEntry, to: &Place) -> Result<Option<CopyStep>> {
        let empty = self.last.take();
        let empty = empty.filter(|(path, _)| !is_below(&entry.path, path));
        if entry.kind == TreeKind::Directory {
            self.last = Some((entry.path.clone(), to.join(&entry.path)?));
        }
        Ok(empty.map(Self::step))
    }

    fn step((path, place): (String, Place)) -> CopyStep {
        let depth = path.split('/').filter(|name| !name.is_empty()).count();
        CopyStep::Directory { place, depth }
    }

    /// The last directory is there already.
    pub(super) fn is_there(&mut self) {
        self.last = None;
    }

    /// The walk has ended.
    pub(super) fn end(&mut self) -> Option<CopyStep> {
        self.last.take().map(Self::step)
    }
}

/// A file that is read, on either side.
pub(super) enum Source {
    Local(Box<LocalSource>),
    Namespace {
        reader: Box<dyn FileReader>,
        bytes: BoxStream<'static, Result<Bytes>>,
    },
}

impl Source {
    pub(super) fn about(&self) -> TreeEntry {
        match self {
            Self::Local(source) => source.about().clone(),
            Self::Namespace { reader, .. } => TreeEntry::named(String::new(), &reader.status()),
        }
    }

    pub(super) async fn next(&mut self) -> Result<Option<Bytes>> {
        match self {
            Self::Local(source) => source.next().await,
            Self::Namespace { bytes, .. } => bytes.try_next().await,
        }
    }

    fn stats(&self, bytes: u64) -> ReadStats {
        match self {
            // What a store is sent counts as its bytes.
            Self::Local(_) => ReadStats {
                ufs_bytes: bytes,
                ..ReadStats::default()
            },
            Self::Namespace { reader, .. } => reader.stats(),
        }
    }
}

/// A file that is written, on either side.
enum Writing {
    Local(LocalTarget),
    Namespace(Box<dyn FileWriter>),
}

impl Writing {
    async fn create(
        fs: &dyn FileSystem,
        path: &FsPath,
        source: &TreeEntry,
        overwrite: bool,
    ) -> Result<Self> {
        // What comes out of a pipe has neither a size nor a mode nor a time.
        let is_file = source.kind == TreeKind::File;
        let options = CreateOptions {
            overwrite,
            parents: true,
            length: is_file.then_some(source.size),
            mode: is_file.then_some(source.mode),
            modified: is_file.then_some(source.modified),
            ..CreateOptions::default()
        };
        fs.create(path, options).await.map(Self::Namespace)
    }

    async fn write(&mut self, piece: Bytes) -> Result<()> {
        match self {
            Self::Local(target) => target.write(piece).await,
            Self::Namespace(writer) => writer.write(piece).await,
        }
    }

    /// Returns how many requests the store was sent.
    async fn publish(self, source: &TreeEntry) -> Result<u64> {
        match self {
            Self::Local(target) => target.publish(source).map(|()| 0),
            Self::Namespace(writer) => Ok(writer.commit().await?.stats.ufs_requests),
        }
    }
}

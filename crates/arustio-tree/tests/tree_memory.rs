//! Tests that the memory use of tree operations does not grow with the number of files.
//!
//! The tree, one wide and one deep directory, is generated while it is listed, so only the tree
//! engine can hold it in memory. The test has its own binary because it measures the memory of the
//! whole process.

#![expect(clippy::unwrap_used, reason = "test helpers may panic")]

use std::ops::Range;
use std::sync::Arc;

use arustio_client::{
    Committed, Copied, CreateOptions, DeleteOptions, DeleteOutcome, DeleteSummary, DeleteTarget,
    ErrorKind, FileCopyOptions, FileReader, FileSystem, FileWriter, FsError, FsPath, ListOptions,
    MkdirOptions, MountCheck, MountControl, MountOutcome, MountRequest, OpenOptions, PathConfView,
    ReadStats, RenameOptions, RenameSummary, Result, StatOptions, SyncFinding, SyncOptions,
    SyncSummary, UnmountSummary, Usage, UsageOptions, WriteStats,
};
use arustio_tree::copy::CopyOptions;
use arustio_tree::mirror::MirrorOptions;
use arustio_tree::pattern::Filter;
use arustio_tree::place::TreePath;
use arustio_tree::plan::TreeTarget;
use arustio_tree::{TreeRunner, TreeSummary};
use arustio_types::meta::command::AttributeChange;
use arustio_types::meta::mount::MountEntry;
use arustio_types::meta::setting::PathConf;
use arustio_types::meta::status::FileKind;
use arustio_types::meta::{FileStatus, Guard};
use arustio_types::{ContentId, InodeId, LogIndex, ObjectVersion};
use async_trait::async_trait;
use bytes::Bytes;
use futures::stream::{self, BoxStream};
use futures::{FutureExt as _, StreamExt as _};

/// The number of files in each of the two directories of the small tree.
const SMALL_TREE_FILES: usize = 500;
/// The maximum extra memory, in bytes, that an operation on the large tree may use compared with one
/// on the small tree. Keeping every path in memory would exceed it: there are 10,000 paths of 500
/// bytes, or 100,000 paths of 60 bytes in an exhaustive run.
const MAX_EXTRA_BYTES: u64 = 3 << 20;
const DEPTH: usize = 100;

/// Returns `exhaustive` if `ARUSTIO_EXHAUSTIVE` is 1, and otherwise `quick`.
fn test_size<T>(quick: T, exhaustive: T) -> T {
    let is_exhaustive = std::env::var_os("ARUSTIO_EXHAUSTIVE").is_some_and(|value| value == "1");
    if is_exhaustive { exhaustive } else { quick }
}

/// Returns the number of files in each of the two directories of the large tree.
fn large_tree_files() -> usize {
    test_size(5_000, 50_000)
}

/// A file system that generates a tree for any listing under `/many` or `/few`, and accepts every
/// change.
#[derive(Debug)]
struct SyntheticFs;

fn status(path: &str, kind: FileKind) -> FileStatus {
    let mut status = FileStatus::new(FsPath::new(path).unwrap(), InodeId::new(1), kind);
    status.mode = 0o644;
    status.loaded = true;
    status.changed_at = LogIndex::new(1);
    status
}

/// Generates the entries of a deep directory and then a wide one, each directory before its
/// contents.
fn tree(top: &FsPath) -> impl Iterator<Item = FileStatus> + use<> {
    let count = if top.as_str().starts_with("/many") {
        large_tree_files()
    } else {
        SMALL_TREE_FILES
    };
    let padding: usize = test_size(240, 0);
    let digits = 6 + padding;
    // Include the top directory's name, so that different trees have no relative path in common.
    let suffix = top.name().unwrap_or_default().repeat(1 + padding);
    let top = top.clone();
    let deep = (0..DEPTH).flat_map({
        let top = top.clone();
        let suffix = suffix.clone();
        move |depth| {
            let dir = format!("{top}/deep-{suffix}{}", "/z".repeat(depth));
            let file = {
                let dir = dir.clone();
                move |n| status(&format!("{dir}/f{n:0digits$}"), FileKind::File)
            };
            let files = (0..count / DEPTH).map(file);
            std::iter::once(status(&dir, FileKind::Directory)).chain(files)
        }
    });
    let wide = format!("{top}/wide-{suffix}");
    let wide_dir = std::iter::once(status(&wide, FileKind::Directory));
    let files = (0..count).map(move |n| status(&format!("{wide}/f{n:0digits$}"), FileKind::File));
    deep.chain(wide_dir).chain(files)
}

fn unsupported<T>() -> Result<T> {
    let message = "tree operations do not call this method";
    Err(FsError::new(ErrorKind::Unsupported, message))
}

#[async_trait]
impl FileSystem for SyntheticFs {
    async fn open_with(&self, path: &FsPath, _: OpenOptions) -> Result<Box<dyn FileReader>> {
        Ok(Box::new(EmptyFile(path.clone())))
    }
    async fn create_with(&self, path: &FsPath, _: CreateOptions) -> Result<Box<dyn FileWriter>> {
        Ok(Box::new(EmptyFile(path.clone())))
    }
    async fn copy_with(&self, _: &FsPath, to: &FsPath, _: FileCopyOptions) -> Result<Copied> {
        Ok(Copied::new(status(to.as_str(), FileKind::File)))
    }
    async fn symlink_with(&self, _: &str, path: &FsPath, _: CreateOptions) -> Result<FileStatus> {
        Ok(status(path.as_str(), FileKind::File))
    }
    async fn stat(&self, path: &FsPath, _: StatOptions) -> Result<FileStatus> {
        if path.name().is_some_and(|name| name.starts_with("new")) {
            Err(FsError::on(
                ErrorKind::NotFound,
                path,
                "no such file or directory",
            ))
        } else {
            Ok(status(path.as_str(), FileKind::Directory))
        }
    }
    fn list(&self, path: &FsPath, _: ListOptions) -> BoxStream<'static, Result<FileStatus>> {
        stream::iter(tree(path).map(Ok)).boxed()
    }
    async fn delete_files(
        &self,
        targets: Vec<DeleteTarget>,
        _: Option<&FsPath>,
    ) -> Vec<Result<DeleteOutcome>> {
        vec![Ok(DeleteOutcome::Deleted); targets.len()]
    }
    async fn mkdir(&self, path: &FsPath, _: MkdirOptions) -> Result<FileStatus> {
        Ok(status(path.as_str(), FileKind::Directory))
    }
    async fn rename_with(&self, _: &FsPath, _: &FsPath, _: RenameOptions) -> Result<RenameSummary> {
        Ok(RenameSummary::default())
    }
    async fn delete(&self, _: &FsPath, _: DeleteOptions) -> Result<DeleteSummary> {
        Ok(DeleteSummary::default())
    }
    async fn update_attributes(
        &self,
        path: &FsPath,
        _: AttributeChange,
        _: AttributeChange,
        _: Vec<Guard>,
    ) -> Result<FileStatus> {
        Ok(status(path.as_str(), FileKind::File))
    }
    async fn locate(&self, _: InodeId) -> Result<FileStatus> {
        unsupported()
    }
    async fn usage(&self, _: &FsPath, _: UsageOptions) -> Result<Usage> {
        unsupported()
    }
}

#[async_trait]
impl MountControl for SyntheticFs {
    async fn mount(&self, _: MountRequest) -> Result<MountOutcome> {
        unsupported()
    }
    async fn update_mount(&self, _: MountRequest) -> Result<MountOutcome> {
        unsupported()
    }
    async fn check_mount(&self, _: MountRequest) -> Result<MountCheck> {
        unsupported()
    }
    async fn unmount(&self, _: &FsPath, _: bool) -> Result<UnmountSummary> {
        unsupported()
    }
    async fn mounts(&self) -> Result<Vec<MountEntry>> {
        Ok(Vec::new())
    }
    async fn conf(&self, _: &FsPath) -> Result<PathConfView> {
        unsupported()
    }
    async fn set_conf(&self, _: &FsPath, _: PathConf, _: Vec<String>) -> Result<()> {
        unsupported()
    }
    async fn sync(&self, _: &FsPath, _: SyncOptions) -> Result<SyncSummary> {
        Ok(SyncSummary::default())
    }
    fn sync_report(&self, _: &FsPath) -> BoxStream<'static, Result<SyncFinding>> {
        stream::empty().boxed()
    }
}

/// An empty file that implements both `FileReader` and `FileWriter`.
#[derive(Debug)]
struct EmptyFile(FsPath);

#[async_trait]
impl FileReader for EmptyFile {
    fn status(&self) -> Arc<FileStatus> {
        Arc::new(status(self.0.as_str(), FileKind::File))
    }
    async fn read_at(&self, _: u64, _: usize) -> Result<Bytes> {
        Ok(Bytes::new())
    }
    fn stream(&self, _: Range<u64>) -> BoxStream<'static, Result<Bytes>> {
        stream::empty().boxed()
    }
    fn stats(&self) -> ReadStats {
        ReadStats::default()
    }
}

#[async_trait]
impl FileWriter for EmptyFile {
    async fn write(&mut self, _: Bytes) -> Result<()> {
        Ok(())
    }
    fn content_id(&self) -> ContentId {
        ContentId::new(1)
    }
    fn set_attributes(&mut self, _: AttributeChange) {}
    async fn commit(self: Box<Self>) -> Result<Committed> {
        let status = status(self.0.as_str(), FileKind::File);
        Ok(Committed::new(
            status,
            ContentId::new(1),
            ObjectVersion::new("v"),
        ))
    }
    async fn abort(self: Box<Self>) -> Result<()> {
        Ok(())
    }
    fn stats(&self) -> WriteStats {
        WriteStats::default()
    }
}

/// Returns the process's peak resident memory since the last call, in bytes.
fn take_peak_rss() -> u64 {
    let status = std::fs::read_to_string("/proc/self/status").unwrap();
    let line = status.lines().find_map(|line| line.strip_prefix("VmHWM:"));
    let kib = line.unwrap().trim().trim_end_matches(" kB");
    // Reset the peak.
    std::fs::write("/proc/self/clear_refs", "5").unwrap();
    kib.parse::<u64>().unwrap() << 10
}

fn place(path: &str) -> TreePath {
    TreePath::Namespace(FsPath::new(path).unwrap())
}

/// Runs one tree operation on the tree under `/few` or `/many`, as selected by `size`.
async fn run_operation(runner: &TreeRunner<'_>, operation: &str, size: &str) -> TreeSummary {
    let top = FsPath::new(&format!("/{size}/a")).unwrap();
    let mirror = async |filter| {
        let options = MirrorOptions::new().delete(true).filter(filter);
        let from = TreePath::Namespace(top.clone());
        let to = place(&format!("/{size}/b"));
        runner.mirror(&from, &to, &options).await.unwrap()
    };
    let mut summary = TreeSummary::default();
    match operation {
        "copy" => {
            let options = CopyOptions::new().recursive(true).overwrite(true);
            let target = TreeTarget {
                place: place("/new"),
                is_directory: true,
            };
            let sources = vec![TreePath::Namespace(top.clone())];
            let copied = runner.copy(sources, &target, options, &mut summary);
            copied.await.unwrap();
        }
        "change" => {
            let change = AttributeChange::default();
            summary = runner
                .set_attributes(vec![top.clone()], &change, true)
                .await;
        }
        "mirror" => summary = mirror(Filter::default()).await,
        "mirror a part" => {
            let filter = Filter::new(&["f*".to_owned()], &[]).unwrap();
            summary = mirror(filter).await;
        }
        _ => unreachable!("{operation}"),
    }
    summary
}

#[tokio::test]
async fn tree_operations_use_constant_memory_regardless_of_file_count() {
    let runner = TreeRunner::new(&SyntheticFs, None, &|_| {});
    for operation in ["copy", "change", "mirror", "mirror a part"] {
        let few = run_operation(&runner, operation, "few").boxed_local().await;
        assert_eq!(
            (few.failed, few.done > 900),
            (0, true),
            "{operation}: {few:?}"
        );
        take_peak_rss();
        run_operation(&runner, operation, "few").boxed_local().await;
        let before = take_peak_rss();
        let many = run_operation(&runner, operation, "many")
            .boxed_local()
            .await;
        let extra_bytes = take_peak_rss().saturating_sub(before);
        assert_eq!(
            (many.failed, many.done > large_tree_files() as u64 * 18 / 10),
            (0, true),
            "{operation}: {many:?}"
        );
        assert!(
            extra_bytes < MAX_EXTRA_BYTES,
            "{operation}: {extra_bytes} bytes more"
        );
    }
}

//! What work on whole trees holds in memory: as much for very many names as for few.
//!
//! The tree is made up while it is listed, a wide directory and a deep one, so that nothing but the engine
//! can hold it. Alone in its process, whose memory it measures.

#![expect(clippy::unwrap_used, reason = "helpers of tests")]

use std::ops::Range;
use std::sync::Arc;

use arustio_client::tree::copy::CopyOptions;
use arustio_client::tree::mirror::MirrorOptions;
use arustio_client::tree::pattern::Filter;
use arustio_client::tree::place::Place;
use arustio_client::tree::plan::Target;
use arustio_client::tree::{TreeRunner, TreeSummary};
use arustio_client::{
    Committed, CreateOptions, DeleteOptions, DeleteSummary, ErrorKind, FileLocation, FileReader,
    FileSystem, FileWriter, FreeSummary, FsError, FsPath, ListOptions, LoadEvent, LoadOptions,
    MkdirOptions, MountCheck, MountOutcome, MountRequest, OpenOptions, PathConfView, PendingItem,
    PendingReport, ReadStats, RenameOptions, RenameSummary, Result, StatOptions, SyncFinding,
    SyncOptions, SyncSummary, UnmountSummary, Usage, UsageOptions, WriteStats,
};
use arustio_types::meta::command::AttributeChange;
use arustio_types::meta::mount::MountEntry;
use arustio_types::meta::setting::PathConf;
use arustio_types::meta::status::{Content, FileKind, Persistence};
use arustio_types::meta::{FileStatus, Guard};
use arustio_types::{BlockSize, ContentId, InodeId, LogIndex, ObjectVersion, Timestamp};
use async_trait::async_trait;
use bytes::Bytes;
use futures::stream::{self, BoxStream};
use futures::{FutureExt as _, StreamExt as _};

/// Names in each of the two directories of a tree.
const FEW: usize = 500;
const MANY: usize = 50_000;
/// What a hundred thousand names may cost more than a thousand: thirty bytes each, where a path alone
/// takes sixty.
const MOST_MORE: u64 = 3 << 20;
const DEPTH: usize = 100;

/// Has a tree wherever somebody lists `/many/...` or `/few/...`, and takes every change.
#[derive(Debug)]
struct Endless;

fn status(path: &str, kind: FileKind) -> FileStatus {
    FileStatus {
        path: FsPath::new(path).unwrap(),
        inode: InodeId::new(1),
        kind,
        size: 0,
        modified: Timestamp::from_millis(0),
        mode: 0o644,
        target: None,
        owner: String::new(),
        group: String::new(),
        content: Content::None,
        block_size: BlockSize::default(),
        source: None,
        persistence: Persistence::Persisted,
        mount: None,
        mount_point: false,
        loaded: true,
        changed_at: LogIndex::new(1),
        checked_at: None,
        freshness: None,
        id: InodeId::new(1).into(),
        changed: Timestamp::from_millis(0),
        maybe_link: false,
    }
}

/// A deep directory and then a wide one, each name before what is in it.
fn tree(top: &FsPath) -> impl Iterator<Item = FileStatus> + use<> {
    let count = match top.as_str().starts_with("/many") {
        true => MANY,
        false => FEW,
    };
    // Trees of different names have no name in common.
    let mark = top.name().unwrap_or_default().to_owned();
    let top = top.clone();
    let deep = (0..DEPTH).flat_map({
        let (top, mark) = (top.clone(), mark.clone());
        move |depth| {
            let dir = format!("{top}/deep-{mark}{}", "/z".repeat(depth));
            let file = {
                let dir = dir.clone();
                move |n| status(&format!("{dir}/f{n:06}"), FileKind::File)
            };
            let files = (0..count / DEPTH).map(file);
            std::iter::once(status(&dir, FileKind::Directory)).chain(files)
        }
    });
    let wide = format!("{top}/wide-{mark}");
    let all = std::iter::once(status(&wide, FileKind::Directory));
    let files = (0..count).map(move |n| status(&format!("{wide}/f{n:06}"), FileKind::File));
    deep.chain(all).chain(files)
}

fn never<T>() -> Result<T> {
    let message = "no work on a tree asks for it";
    Err(FsError::new(ErrorKind::Unsupported, message))
}

#[async_trait]
impl FileSystem for Endless {
    async fn open(&self, path: &FsPath, _: OpenOptions) -> Result<Box<dyn FileReader>> {
        Ok(Box::new(Empty(path.clone())))
    }
    async fn create(&self, path: &FsPath, _: CreateOptions) -> Result<Box<dyn FileWriter>> {
        Ok(Box::new(Empty(path.clone())))
    }
    async fn symlink(&self, _: &str, path: &FsPath, _: CreateOptions) -> Result<FileStatus> {
        Ok(status(path.as_str(), FileKind::File))
    }
    async fn read_link(&self, _: &FsPath) -> Result<String> {
        never()
    }
    async fn truncate(&self, _: &FsPath, _: u64) -> Result<()> {
        never()
    }
    async fn stat(&self, path: &FsPath, _: StatOptions) -> Result<FileStatus> {
        match path.name().is_some_and(|name| name.starts_with("new")) {
            true => Err(FsError::on(ErrorKind::NotFound, path, "nobody made it")),
            false => Ok(status(path.as_str(), FileKind::Directory)),
        }
    }
    fn list(&self, path: &FsPath, _: ListOptions) -> BoxStream<'static, Result<FileStatus>> {
        stream::iter(tree(path).map(Ok)).boxed()
    }
    async fn mkdir(&self, path: &FsPath, _: MkdirOptions) -> Result<FileStatus> {
        Ok(status(path.as_str(), FileKind::Directory))
    }
    async fn rename(&self, _: &FsPath, _: &FsPath, _: RenameOptions) -> Result<RenameSummary> {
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
        never()
    }
    async fn mount(&self, _: MountRequest) -> Result<MountOutcome> {
        never()
    }
    async fn update_mount(&self, _: MountRequest) -> Result<MountOutcome> {
        never()
    }
    async fn check_mount(&self, _: MountRequest) -> Result<MountCheck> {
        never()
    }
    async fn unmount(&self, _: &FsPath, _: bool) -> Result<UnmountSummary> {
        never()
    }
    async fn mounts(&self) -> Result<Vec<MountEntry>> {
        Ok(Vec::new())
    }
    async fn conf(&self, _: &FsPath) -> Result<PathConfView> {
        never()
    }
    async fn set_conf(&self, _: &FsPath, _: PathConf, _: Vec<String>) -> Result<()> {
        never()
    }
    async fn sync(&self, _: &FsPath, _: SyncOptions) -> Result<SyncSummary> {
        Ok(SyncSummary::default())
    }
    fn sync_report(&self, _: &FsPath) -> BoxStream<'static, Result<SyncFinding>> {
        stream::empty().boxed()
    }
    async fn pending(&self) -> Result<Vec<PendingItem>> {
        never()
    }
    async fn settle_pending(&self) -> Result<PendingReport> {
        never()
    }
    async fn dismiss_lost_files(&self, _: &[PendingItem]) -> Result<()> {
        never()
    }
    async fn usage(&self, _: &FsPath, _: UsageOptions) -> Result<Usage> {
        never()
    }
    async fn cached_bytes(&self, _: &[FileStatus]) -> Result<Vec<Option<u64>>> {
        never()
    }
    async fn location(&self, _: &FsPath) -> Result<FileLocation> {
        never()
    }
    fn load(&self, _: Vec<FsPath>, _: LoadOptions) -> BoxStream<'static, Result<LoadEvent>> {
        stream::once(async { never() }).boxed()
    }
    async fn free(&self, _: &FsPath) -> Result<FreeSummary> {
        never()
    }
    async fn close(&self) -> Result<()> {
        Ok(())
    }
}

/// A file without bytes, as a reader and as a writer.
#[derive(Debug)]
struct Empty(FsPath);

#[async_trait]
impl FileReader for Empty {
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
impl FileWriter for Empty {
    async fn write(&mut self, _: Bytes) -> Result<()> {
        Ok(())
    }
    fn content_id(&self) -> ContentId {
        ContentId::new(1)
    }
    fn describe(&mut self, _: AttributeChange) {}
    async fn commit(self: Box<Self>) -> Result<Committed> {
        Ok(Committed {
            status: status(self.0.as_str(), FileKind::File),
            content: ContentId::new(1),
            version: ObjectVersion::new("v"),
            stats: WriteStats::default(),
        })
    }
    async fn abort(self: Box<Self>) -> Result<()> {
        Ok(())
    }
    fn stats(&self) -> WriteStats {
        WriteStats::default()
    }
}

/// Most memory that this process has had since the last call.
fn peak() -> u64 {
    let status = std::fs::read_to_string("/proc/self/status").unwrap();
    let line = status.lines().find_map(|line| line.strip_prefix("VmHWM:"));
    let kib = line.unwrap().trim().trim_end_matches(" kB");
    // Begins to count anew.
    std::fs::write("/proc/self/clear_refs", "5").unwrap();
    kib.parse::<u64>().unwrap() << 10
}

fn place(path: &str) -> Place {
    Place::Namespace(FsPath::new(path).unwrap())
}

/// Everything that the engine does with a tree.
async fn work(runner: &TreeRunner<'_>, verb: &str, size: &str) -> TreeSummary {
    let top = FsPath::new(&format!("/{size}/a")).unwrap();
    let mirror = async |filter| {
        let options = MirrorOptions {
            delete: true,
            filter,
            ..MirrorOptions::default()
        };
        let (from, to) = (Place::Namespace(top.clone()), place(&format!("/{size}/b")));
        runner.mirror(&from, &to, &options).await.unwrap()
    };
    let mut summary = TreeSummary::default();
    match verb {
        "copy" => {
            let options = CopyOptions {
                recursive: true,
                overwrite: true,
            };
            let target = Target {
                place: place("/new"),
                is_directory: true,
            };
            let sources = vec![Place::Namespace(top.clone())];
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
        _ => unreachable!("{verb}"),
    }
    summary
}

#[tokio::test]
async fn work_on_a_tree_takes_as_much_memory_for_many_names_as_for_few() {
    let runner = TreeRunner::new(&Endless, None, &|_| {});
    for verb in ["copy", "change", "mirror", "mirror a part"] {
        let few = work(&runner, verb, "few").boxed_local().await;
        assert_eq!((few.failed, few.done > 900), (0, true), "{verb}: {few:?}");
        peak();
        work(&runner, verb, "few").boxed_local().await;
        let before = peak();
        let many = work(&runner, verb, "many").boxed_local().await;
        let more = peak().saturating_sub(before);
        assert_eq!(
            (many.failed, many.done > 90_000),
            (0, true),
            "{verb}: {many:?}"
        );
        assert!(more < MOST_MORE, "{verb}: {more} bytes more");
    }
}

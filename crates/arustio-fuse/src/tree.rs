//! The mounted tree: what the parts share.

use std::collections::HashSet;
use std::sync::Arc;
use std::time::Duration;

use arustio_client::{ErrorKind, FileSystem, FsError, StatOptions};
use arustio_types::meta::FileStatus;
use arustio_types::{Backoff, FsPath, WallClock};
use parking_lot::Mutex;
use rustix::io::Errno;
use tokio::sync::Semaphore;
use tokio::time::{Instant, sleep, timeout};
use tokio_util::sync::CancellationToken;
use tokio_util::task::TaskTracker;

use crate::attributes::Attributes;
use crate::backing::Passthrough;
use crate::draft::folder::DraftFolder;
use crate::errno::{self, Result};
use crate::handles::Handles;
use crate::node::Nodes;
use crate::owner::Owners;
use crate::sets::Sets;
use crate::whole::WholeFiles;
use crate::xattr::Failures;

/// Before the metadata service is asked once more.
const PAUSES: Backoff = Backoff {
    first: Duration::from_millis(100),
    longest: Duration::from_secs(2),
};

/// A directory of the namespace, as the kernel sees it.
#[derive(Debug)]
pub(crate) struct Tree {
    pub(crate) fs: Arc<dyn FileSystem>,
    pub(crate) root: FsPath,
    pub(crate) nodes: Nodes,
    pub(crate) handles: Handles,
    pub(crate) failures: Failures,
    pub(crate) owners: Owners,
    pub(crate) drafts: Arc<DraftFolder>,
    pub(crate) whole: Arc<WholeFiles>,
    pub(crate) passthrough: Passthrough,
    /// `None` where nothing is read ahead but within files.
    pub(crate) sets: Option<Arc<Sets>>,
    pub(crate) clock: Arc<dyn WallClock>,
    /// Bits that files do not show, whatever the namespace says.
    pub(crate) umask: u32,
    /// How long a program waits while nobody can be reached.
    pub(crate) timeout: Duration,
    /// Work that goes on after its program was answered.
    pub(crate) tasks: TaskTracker,
    /// Ends what looks after logs.
    pub(crate) ended: CancellationToken,
    /// Bytes of small files that are held for who has them open.
    pub(crate) small: Arc<Semaphore>,
    /// Threads that were told to look a name up once more.
    pub(crate) told_to_look: Mutex<HashSet<u32>>,
}

impl Tree {
    /// What `stat` shows of a name.
    pub(crate) fn attributes(&self, status: &FileStatus) -> Attributes {
        let attributes = Attributes::of(status, &self.owners);
        Attributes {
            mode: attributes.mode & !self.umask,
            ..attributes
        }
    }

    /// What stands under a path now.
    pub(crate) async fn stat(&self, path: &FsPath) -> Result<FileStatus> {
        self.patiently(|| self.fs.stat(path, StatOptions::default()))
            .await
    }

    /// The same, for a program.
    pub(crate) async fn patiently<T, F>(&self, ask: impl Fn() -> F) -> Result<T>
    where
        F: Future<Output = Result<T, FsError>>,
    {
        let answer = self.until_answered(ask).await;
        answer.map_err(|error| errno::of(&error))
    }

    /// Asks until somebody answers: a server that restarts is no reason for a program to fail.
    pub(crate) async fn until_answered<T, F>(&self, ask: impl Fn() -> F) -> Result<T, FsError>
    where
        F: Future<Output = Result<T, FsError>>,
    {
        let begun = Instant::now();
        let is_away =
            |error: &FsError| matches!(error.kind(), ErrorKind::Unavailable | ErrorKind::Timeout);
        let mut answer = ask().await;
        let mut failures = 0;
        while answer.as_ref().is_err_and(is_away) {
            let again = async {
                sleep(PAUSES.pause(failures)).await;
                ask().await
            };
            match timeout(self.timeout.saturating_sub(begun.elapsed()), again).await {
                Ok(next) => answer = next,
                Err(_) => break,
            }
            failures += 1;
        }
        answer
    }

    /// The path of a name in a directory.
    pub(crate) fn path_in(&self, parent: u64, name: &str) -> Result<FsPath> {
        if name.len() > arustio_types::path::MAX_NAME {
            return Err(Errno::NAMETOOLONG);
        }
        let parent = self.nodes.get(parent)?.path(&self.root)?;
        parent.join(name).map_err(|_| Errno::INVAL)
    }
}

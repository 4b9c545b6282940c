//! Reading ahead in directories whose small files are read as a set, as training does (ADR 0037).
//!
//! A program with eight threads gets eight files for each round trip to the store. So when many files of
//! one directory have come from there, the others are brought to the block nodes before it asks. That is a
//! bet with somebody's requests, and is bounded three times: by what the program has read itself, by what
//! was brought and not read yet, and by the first file that the cache turns out not to have kept.

use std::collections::HashMap;
use std::future::ready;
use std::sync::Arc;
use std::time::Duration;

use arustio_client::{FsError, ListOptions, OpenOptions};
use arustio_types::meta::FileStatus;
use arustio_types::{ContentId, FsPath};
use futures::StreamExt as _;
use parking_lot::Mutex;
use tokio::sync::{OwnedSemaphorePermit, Semaphore};
use tokio::time::{Instant, timeout};

use crate::read::SMALL;
use crate::tree::Tree;

/// Files of a directory that were waited for when it is taken for a set.
const MANY: i32 = 32;
/// Of these, how many one that came quickly makes up for: a store nearby is slow for a while, too, when
/// the machine is busy.
const QUICK: i32 = 8;
/// And how many all quick ones together.
const ALL_QUICK: i32 = 512;
/// A store that answers sooner keeps up with a program, and reading ahead would only cost processor time.
const DISTANT: Duration = Duration::from_millis(10);
/// Files that may be brought for each one that is read from then on.
const FOR_EACH: usize = 16;
/// Bytes that were brought and not read, in all sets together.
const MOST_UNREAD: usize = 512 << 20;
/// What a file counts as at least, so that their number is bounded, too.
const LEAST: u32 = 32 << 10;
/// Files on their way, in all sets together.
const AT_ONCE: usize = 64;
/// Directories that are watched.
const MOST_SETS: usize = 1_024;
/// How long a set waits for its program to go on.
const PATIENCE: Duration = Duration::from_secs(30);
/// When nothing that was brought has been read for so long, all bets are written off.
const MEMORY: Duration = Duration::from_secs(600);

/// What is known of how small files are read.
#[derive(Debug)]
pub(crate) struct Sets {
    state: Mutex<State>,
    room: Arc<Semaphore>,
    under_way: Semaphore,
}

#[derive(Debug)]
struct State {
    /// By the node of their directory.
    sets: HashMap<u64, Set>,
    unread: HashMap<ContentId, Unread>,
    last_won: Instant,
}

#[derive(Debug)]
enum Set {
    /// So many of its files were waited for, less what came quickly.
    Watched(i32),
    /// It is read ahead, one file for each permit; closed when that has ended.
    Followed(Arc<Semaphore>),
}

#[derive(Debug)]
struct Unread {
    arrived: bool,
    _room: OwnedSemaphorePermit,
}

impl Sets {
    pub(crate) fn new() -> Self {
        Self {
            state: Mutex::new(State {
                sets: HashMap::new(),
                unread: HashMap::new(),
                last_won: Instant::now(),
            }),
            room: Arc::new(Semaphore::new(MOST_UNREAD)),
            under_way: Semaphore::new(AT_ONCE),
        }
    }

    /// A program has read a file. Returns the credit of a directory that is a set from now on.
    fn note(
        &self,
        directory: u64,
        content: ContentId,
        fetched_in: Option<Duration>,
    ) -> Option<Arc<Semaphore>> {
        let cold = fetched_in.is_some();
        let mut state = self.state.lock();
        let brought = state
            .unread
            .remove(&content)
            .is_some_and(|file| file.arrived);
        if brought && !cold {
            state.last_won = Instant::now();
        } else if state.last_won.elapsed() > MEMORY {
            state.last_won = Instant::now();
            state.unread.clear();
            state.sets.clear();
        }
        if !state.sets.contains_key(&directory) && state.sets.len() >= MOST_SETS {
            state.sets.clear();
        }
        let set = state.sets.entry(directory).or_insert(Set::Watched(0));
        match set {
            // There is no block node, or none with room.
            Set::Followed(credit) if brought && cold => credit.close(),
            Set::Followed(credit) => credit.add_permits(FOR_EACH),
            Set::Watched(count) if fetched_in.is_some_and(|time| time < DISTANT) => {
                *count = (*count - QUICK).max(-ALL_QUICK)
            }
            Set::Watched(count) if *count < MANY => *count += i32::from(cold),
            Set::Watched(_) => {
                let credit = Arc::new(Semaphore::new(FOR_EACH));
                *set = Set::Followed(Arc::clone(&credit));
                return Some(credit);
            }
        }
        None
    }

    /// Waits until a file may be brought; `None` where its set has ended.
    async fn admit(&self, credit: &Semaphore, file: &FileStatus) -> Option<OwnedSemaphorePermit> {
        let size = u32::try_from(file.size).ok()?.max(LEAST);
        let admitted = async {
            credit.acquire().await.ok()?.forget();
            Arc::clone(&self.room).acquire_many_owned(size).await.ok()
        };
        timeout(PATIENCE, admitted).await.ok()?
    }
}

impl Tree {
    /// A program has read a small file of a directory, from the cache, or in so much time from the store.
    pub(crate) fn has_read_small(
        self: &Arc<Self>,
        directory: u64,
        file: &FileStatus,
        fetched_in: Option<Duration>,
    ) {
        if let (Some(sets), Some(content)) = (&self.sets, file.content_id())
            && let Some(credit) = sets.note(directory, content, fetched_in)
            && let Some(path) = file.path.parent()
        {
            let (tree, sets) = (Arc::clone(self), Arc::clone(sets));
            self.tasks.spawn(async move {
                let ahead = tree.read_ahead(&sets, &path, &credit);
                tree.ended.run_until_cancelled(ahead).await;
            });
        }
    }

    /// Whatever fails here ends it in silence: the program meets the same, and is told.
    async fn read_ahead(&self, sets: &Sets, directory: &FsPath, credit: &Semaphore) {
        let is_small = |file: &FileStatus| !file.is_dir() && (1..=SMALL).contains(&file.size);
        // What the namespace knows will do. A look at the store would keep its turn, and others waiting,
        // as long as this waits for the program.
        let known = ListOptions {
            stale_ok: true,
            ..ListOptions::default()
        };
        self.fs
            .list(directory, known)
            .take_while(|file| ready(file.is_ok() && !credit.is_closed()))
            .filter_map(|file| ready(file.ok().filter(is_small)))
            .for_each_concurrent(AT_ONCE, |file| async {
                let Some(room) = sets.admit(credit, &file).await else {
                    return credit.close();
                };
                if let Err(error) = self.bring(sets, file, room).await {
                    tracing::debug!(%error, "a set is not read ahead any more");
                    credit.close();
                }
            })
            .await;
    }

    async fn bring(
        &self,
        sets: &Sets,
        file: FileStatus,
        room: OwnedSemaphorePermit,
    ) -> Result<(), FsError> {
        let (Some(content), path) = (file.content_id(), file.path.clone()) else {
            return Ok(());
        };
        // Noted first: the program may read it while it is on its way.
        let unread = Unread {
            arrived: false,
            _room: room,
        };
        sets.state.lock().unread.insert(content, unread);
        let _turn = sets.under_way.acquire().await;
        let options = OpenOptions {
            version: Some(Arc::new(file)),
            ..OpenOptions::default()
        };
        let reader = self.fs.open(&path, options).await?;
        reader.read_at(0, usize::MAX).await?;
        let mut state = sets.state.lock();
        match state.unread.get_mut(&content) {
            Some(unread) if reader.stats().ufs_bytes > 0 => unread.arrived = true,
            // The cache had it, so nothing is at stake.
            _ => drop(state.unread.remove(&content)),
        }
        Ok(())
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    const FILE: ContentId = ContentId::new(1);

    fn followed(sets: &Sets, fetched_in: Option<Duration>) -> Option<Arc<Semaphore>> {
        (0..=MANY).find_map(|_| sets.note(7, FILE, fetched_in))
    }

    #[test]
    fn only_slow_reads_make_a_set_and_only_reads_give_it_credit() {
        let sets = Sets::new();
        assert!(followed(&sets, None).is_none());
        assert!(followed(&sets, Some(DISTANT / 2)).is_none());
        assert!(followed(&sets, Some(DISTANT)).is_none(), "a busy moment");
        let credit = (0..QUICK)
            .find_map(|_| followed(&sets, Some(DISTANT)))
            .unwrap();
        assert!(sets.note(7, FILE, None).is_none() && sets.note(8, FILE, Some(DISTANT)).is_none());
        assert_eq!(credit.available_permits(), 2 * FOR_EACH);
    }

    #[test]
    fn a_file_that_was_brought_in_vain_ends_its_set() {
        for (arrived, cold) in [(true, true), (true, false), (false, true)] {
            let sets = Sets::new();
            let credit = followed(&sets, Some(DISTANT)).unwrap();
            let room = Arc::clone(&sets.room).try_acquire_owned().unwrap();
            sets.state.lock().unread.insert(
                FILE,
                Unread {
                    arrived,
                    _room: room,
                },
            );
            sets.note(7, FILE, cold.then_some(DISTANT));
            assert_eq!(credit.is_closed(), arrived && cold);
            assert_eq!(sets.room.available_permits(), MOST_UNREAD);
        }
    }
}

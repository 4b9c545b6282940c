//! Whole files: contents that this mount has complete, each an ordinary file on the local disk.
//!
//! The blocks of a file lie on several nodes, in a format of theirs; the kernel can only read a file by
//! itself that has the same bytes from beginning to end ([`crate::backing`]). So what was read here from
//! beginning to end, or written so, is kept as it is, as long as there is room. What was used least
//! recently goes first, and nothing that somebody has open.
//!
//! Whoever changes one takes it away from here, and goes on with the same file of the disk: who has it
//! open sees what he writes. The kernel reads only those by itself that rest.
//!
//! They end with their mount: nobody has to know whether a file survived a power failure whole.

use std::collections::HashMap;
use std::fs::{self, File};
use std::io::{self, BufWriter, Write as _};
use std::path::PathBuf;
use std::sync::{Arc, Weak};
use std::time::Duration;

use arustio_types::ContentId;
use arustio_types::block::FILE_WRITE;
use bytes::Bytes;
use parking_lot::Mutex;
use tokio::sync::mpsc;

/// They may have the fourth part of what would be free without them.
const SHARE: u64 = 4;
/// Bytes that the writing thread is woken for: they may come in thousands of small pieces.
const BATCH: u64 = 1 << 20;
/// Batches that a reader may be ahead of the disk.
const AHEAD: usize = 32;
/// A disk that a reader has to wait for so long, for one batch, is no faster than the store.
const PATIENCE: Duration = Duration::from_millis(250);

/// The whole files of a mount.
#[derive(Debug)]
pub(crate) struct WholeFiles {
    folder: PathBuf,
    /// Bytes that they may have together, however much the disk has.
    most: u64,
    table: Mutex<Table>,
}

#[derive(Debug, Default)]
struct Table {
    files: HashMap<ContentId, Entry>,
    used: u64,
    /// Counts what is done, to know what was used least recently.
    time: u64,
}

#[derive(Debug)]
struct Entry {
    path: PathBuf,
    size: u64,
    last_used: u64,
    /// As long as somebody has it open.
    open: Weak<File>,
    /// Somebody is about to change it.
    claimed: bool,
    rests: bool,
}

/// A file that changes its owner.
#[derive(Debug)]
pub(crate) struct Taken {
    /// Where it lies.
    pub(crate) file: PathBuf,
    /// Nobody will change it again soon, as a log or a database.
    pub(crate) rests: bool,
}

impl WholeFiles {
    /// An empty folder for them, which must not be there yet.
    pub(crate) fn new(folder: PathBuf) -> io::Result<Self> {
        fs::create_dir(&folder)?;
        Ok(Self::with_room(folder, u64::MAX))
    }

    fn with_room(folder: PathBuf, most: u64) -> Self {
        let table = Mutex::default();
        Self {
            folder,
            most,
            table,
        }
    }

    /// A content, to be read; and whether the kernel may do that by itself, as nobody is likely to change
    /// it meanwhile.
    pub(crate) fn open(&self, content: ContentId, size: u64) -> Option<(Arc<File>, bool)> {
        let mut table = self.table.lock();
        table.time += 1;
        let now = table.time;
        let entry = table.files.get_mut(&content)?;
        entry.last_used = now;
        let rests = entry.rests && !entry.claimed;
        if let Some(open) = entry.open.upgrade() {
            return Some((open, rests));
        }
        let opened = File::open(&entry.path).and_then(|file| Ok((file.metadata()?.len(), file)));
        match opened {
            Ok((length, file)) if length == size => {
                let file = Arc::new(file);
                entry.open = Arc::downgrade(&file);
                Some((file, rests))
            }
            found => {
                tracing::warn!(path = %entry.path.display(), ?found, "a whole file was changed by others");
                table.remove(content);
                None
            }
        }
    }

    /// Somebody is about to change a content: the kernel must not read it by itself any more.
    pub(crate) fn claim(&self, content: ContentId) {
        if let Some(entry) = self.table.lock().files.get_mut(&content) {
            entry.claimed = true;
        }
    }

    /// Gives a file away, to whoever changes it.
    pub(crate) fn take(&self, content: ContentId) -> Option<Taken> {
        self.table.lock().remove(content)
    }

    /// Takes a file of the same disk in, which has all of a content.
    pub(crate) fn adopt(&self, content: ContentId, size: u64, taken: &Taken) -> io::Result<()> {
        let file = self.path_of(content);
        fs::rename(&taken.file, &file)?;
        let rests = taken.rests;
        self.add(content, size, Taken { file, rests });
        Ok(())
    }

    /// Whether a file of this size would be kept.
    pub(crate) fn has_room_for(&self, size: u64) -> bool {
        size <= self.room(self.table.lock().used)
    }

    /// Begins to keep a content that somebody reads from its beginning; `None` where it is here or has
    /// no room.
    pub(crate) fn fill(self: &Arc<Self>, content: ContentId, size: u64) -> Option<Filling> {
        if !self.has_room_for(size) || self.table.lock().files.contains_key(&content) {
            return None;
        }
        let (batches, come) = mpsc::channel(AHEAD);
        let whole = Arc::clone(self);
        tokio::task::spawn_blocking(move || {
            if let Err(error) = whole.write(content, size, come) {
                tracing::debug!(%error, "a file that is read could not be kept whole");
            }
        });
        Some(Filling {
            batches,
            batch: Vec::new(),
            waiting: 0,
            missing: size,
        })
    }

    fn write(
        &self,
        content: ContentId,
        size: u64,
        mut batches: mpsc::Receiver<Vec<Bytes>>,
    ) -> io::Result<()> {
        let path = self.path_of(content).with_extension("part");
        // Whoever else reads the same content at this time keeps it.
        let mut file = match File::create_new(&path) {
            Err(error) if error.kind() == io::ErrorKind::AlreadyExists => return Ok(()),
            opened => BufWriter::new(opened?),
        };
        let mut written = 0;
        let mut write = || {
            while written < size
                && let Some(batch) = batches.blocking_recv()
            {
                for slice in batch.iter().flat_map(|piece| piece.chunks(FILE_WRITE)) {
                    file.write_all(slice)?;
                    written += slice.len() as u64;
                }
            }
            file.flush()
        };
        let done = write();
        if done.is_ok() && written == size {
            let taken = Taken {
                file: path,
                rests: true,
            };
            return self.adopt(content, size, &taken);
        }
        fs::remove_file(&path)?;
        done
    }

    /// What they may have now: others need the disk, too, first of all who writes through the mount.
    fn room(&self, used: u64) -> u64 {
        let share = rustix::fs::statvfs(&self.folder).map_or(0, |disk| {
            let free = disk.f_bavail.saturating_mul(disk.f_frsize);
            free.saturating_add(used) / SHARE
        });
        share.min(self.most)
    }

    fn path_of(&self, content: ContentId) -> PathBuf {
        self.folder.join(format!("{:032x}", content.get()))
    }

    fn add(&self, content: ContentId, size: u64, taken: Taken) {
        let mut table = self.table.lock();
        table.time += 1;
        let entry = Entry {
            path: taken.file,
            size,
            last_used: table.time,
            open: Weak::new(),
            claimed: false,
            rests: taken.rests,
        };
        table.used += size;
        if let Some(old) = table.files.insert(content, entry) {
            table.used -= old.size;
        }
        let room = self.room(table.used);
        while table.used > room {
            let closed = table
                .files
                .iter()
                .filter(|(_, entry)| entry.open.strong_count() == 0);
            let Some(oldest) = closed.min_by_key(|(_, entry)| entry.last_used) else {
                break;
            };
            let oldest = *oldest.0;
            if let Some(Taken { file, .. }) = table.remove(oldest)
                && let Err(error) = fs::remove_file(&file)
            {
                tracing::debug!(path = %file.display(), %error, "a whole file could not be removed");
            }
        }
    }
}

impl Table {
    fn remove(&mut self, content: ContentId) -> Option<Taken> {
        let entry = self.files.remove(&content)?;
        self.used -= entry.size;
        Some(Taken {
            file: entry.path,
            rests: entry.rests,
        })
    }
}

/// A content that is on its way here. It is kept if all of it comes.
#[derive(Debug)]
pub(crate) struct Filling {
    batches: mpsc::Sender<Vec<Bytes>>,
    batch: Vec<Bytes>,
    /// Bytes of the batch.
    waiting: u64,
    /// Bytes that have not come yet.
    missing: u64,
}

impl Filling {
    /// The next bytes; false when the disk is too slow for whoever reads.
    pub(crate) async fn write(&mut self, piece: Bytes) -> bool {
        let length = piece.len() as u64;
        self.waiting += length;
        self.missing = self.missing.saturating_sub(length);
        self.batch.push(piece);
        if self.waiting < BATCH && self.missing > 0 {
            return true;
        }
        self.waiting = 0;
        let batch = std::mem::take(&mut self.batch);
        self.batches.send_timeout(batch, PATIENCE).await.is_ok()
    }
}

#[cfg(test)]
mod tests;

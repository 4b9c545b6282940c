//! A file on the local disk that takes what programs write, until the store has it.
//!
//! Objects are written whole and in order; programs seek, truncate and map. So every file that is
//! written through the mount is an ordinary file here, and everything works on it. It is published as
//! a whole, and what was written in order is sent while the program goes on writing
//! ([`crate::publish`]).
//!
//! While a version is being published, writes wait: whoever reads the file elsewhere sees what the
//! program had written at one instant.

pub(crate) mod folder;
mod unchanged;

use std::fs::File;
use std::io;
use std::ops::Range;
use std::os::unix::fs::FileExt as _;
use std::path::PathBuf;
use std::sync::Arc;
use std::time::Duration;

use arustio_types::block::FILE_WRITE;
use arustio_types::meta::command::AttributeChange;
use arustio_types::{ContentId, Timestamp};
use bytes::Bytes;
use parking_lot::Mutex;
use rustix::buffer::spare_capacity;
use rustix::io::{pread, retry_on_intr};
use tokio::sync::Mutex as AsyncMutex;
use tokio::time::Instant;

use crate::attributes::Attributes;
use crate::publish::Upload;
use crate::whole::Taken;
use folder::DraftFolder;
use unchanged::Unchanged;

/// What a draft takes the place of when it is published.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) enum Basis {
    /// Nothing: the name was free. Whatever stands there by then gives way.
    Free,
    /// Whatever stands under its name: the program wanted none of what was there.
    Emptied,
    /// This content and no other, as the draft began with its bytes (W2).
    Content(ContentId),
    /// Nothing, and nothing else will do: the program wanted to be the one who makes the name.
    Exclusive,
}

/// What became of a write.
#[derive(Debug)]
pub(crate) enum Written {
    Done,
    /// A version is being published. Wait for that, and write again.
    Wait,
    Failed(io::Error),
}

/// A file that is written here.
#[derive(Debug)]
pub(crate) struct Draft {
    folder: Arc<DraftFolder>,
    number: u64,
    file: Arc<File>,
    state: Mutex<State>,
    /// What of it is on its way to the store. Whoever publishes holds this.
    pub(crate) upload: AsyncMutex<Option<Upload>>,
}

#[derive(Debug)]
struct State {
    attributes: Attributes,
    basis: Basis,
    /// Attributes that are to be published with the bytes.
    change: AttributeChange,
    /// Rises with every change.
    edition: u64,
    /// The edition that the namespace has.
    published: Option<u64>,
    /// The one that it could not be given.
    failed: Option<u64>,
    /// What it still has of the content of its basis.
    unchanged: Unchanged,
    /// Bytes from the beginning that were taken to be sent.
    taken: u64,
    /// Some of those have changed since: what was sent is of no use.
    spoiled: bool,
    publishing: bool,
    /// It has grown in order and at once, or was not changed since it did: nobody will change it again
    /// soon.
    rests: bool,
    /// Somebody may read its file without us.
    shared: bool,
    /// Its file belongs to somebody else now.
    given_away: bool,
    keep: bool,
    /// When it was written last.
    written: Instant,
    /// When the namespace was given it last, and how long it was then.
    saved: (Instant, u64),
}

/// What has come to a file since it was published.
#[derive(Debug, Clone, Copy)]
pub(crate) struct Growth {
    /// Since the last write.
    pub(crate) quiet: Duration,
    /// Since it was published.
    pub(crate) waits: Duration,
    pub(crate) size: u64,
    pub(crate) new: u64,
}

/// One state of the file, to be published.
#[derive(Debug, Clone)]
pub(crate) struct Edition {
    number: u64,
    pub(crate) size: u64,
    pub(crate) basis: Basis,
    pub(crate) change: AttributeChange,
    pub(crate) spoiled: bool,
}

impl Draft {
    /// An empty file. It is to be published even if nobody writes a byte.
    pub(crate) fn new(
        folder: &Arc<DraftFolder>,
        path: &str,
        attributes: Attributes,
        basis: Basis,
        change: AttributeChange,
    ) -> io::Result<Self> {
        let (number, file) = folder.begin(path)?;
        Ok(Self::with(folder, number, file, attributes, basis, change))
    }

    /// One that goes on with a file of the same disk, which has the bytes of the basis.
    pub(crate) fn of(
        folder: &Arc<DraftFolder>,
        path: &str,
        attributes: Attributes,
        basis: Basis,
        taken: &Taken,
    ) -> io::Result<Self> {
        let (number, file) = folder.take(path, &taken.file)?;
        let none = AttributeChange::default();
        let draft = Self::with(folder, number, file, attributes, basis, none);
        let mut state = draft.state.lock();
        (state.rests, state.shared) = (taken.rests, true);
        drop(state);
        Ok(draft)
    }

    fn with(
        folder: &Arc<DraftFolder>,
        number: u64,
        file: Arc<File>,
        attributes: Attributes,
        basis: Basis,
        change: AttributeChange,
    ) -> Self {
        Self {
            folder: Arc::clone(folder),
            number,
            file,
            state: Mutex::new(State {
                attributes: Attributes {
                    size: 0,
                    ..attributes
                },
                basis,
                change,
                edition: 1,
                published: None,
                failed: None,
                unchanged: Unchanged::default(),
                taken: 0,
                spoiled: false,
                publishing: false,
                rests: true,
                shared: false,
                given_away: false,
                keep: false,
                written: Instant::now(),
                saved: (Instant::now(), 0),
            }),
            upload: AsyncMutex::default(),
        }
    }

    pub(crate) fn attributes(&self) -> Attributes {
        self.state.lock().attributes
    }

    /// Whether the namespace has all of it.
    pub(crate) fn is_published(&self) -> bool {
        let state = self.state.lock();
        state.published == Some(state.edition)
    }

    /// The bytes are those of the content that it began with: nothing is to be published yet.
    pub(crate) fn is_complete(&self, attributes: Attributes) {
        let mut state = self.state.lock();
        state.published = Some(state.edition);
        state.saved.1 = attributes.size;
        state.unchanged = Unchanged::all(attributes.size);
        state.attributes = attributes;
    }

    /// Attributes that the namespace has already.
    pub(crate) fn show(&self, attributes: Attributes) {
        let mut state = self.state.lock();
        let size = state.attributes.size;
        state.attributes = Attributes { size, ..attributes };
    }

    pub(crate) fn write(&self, offset: u64, data: &[u8], now: Timestamp) -> Written {
        let end = offset.saturating_add(data.len() as u64);
        self.change(offset..end, now, |state| {
            for (at, slice) in (offset..end)
                .step_by(FILE_WRITE)
                .zip(data.chunks(FILE_WRITE))
            {
                self.file.write_all_at(slice, at)?;
            }
            state.attributes.size = state.attributes.size.max(end);
            Ok(())
        })
    }

    /// Cuts or extends it.
    pub(crate) fn truncate(&self, size: u64, now: Timestamp) -> Written {
        let from = size.min(self.attributes().size);
        self.change(from..u64::MAX, now, |state| {
            self.file.set_len(size)?;
            state.attributes.size = size;
            Ok(())
        })
    }

    /// Makes room for bytes to come, or takes some away, as `fallocate(2)` does.
    pub(crate) fn allocate(&self, offset: u64, length: u64, mode: u32, now: Timestamp) -> Written {
        let mode = rustix::fs::FallocateFlags::from_bits_retain(mode);
        // Some modes shift all that follows.
        self.change(offset..u64::MAX, now, |state| {
            rustix::fs::fallocate(&self.file, mode, offset, length)?;
            state.attributes.size = self.file.metadata()?.len();
            Ok(())
        })
    }

    fn change(
        &self,
        range: Range<u64>,
        now: Timestamp,
        change: impl FnOnce(&mut State) -> io::Result<()>,
    ) -> Written {
        let mut state = self.state.lock();
        if state.given_away {
            // The kernel looks the name up once more, and finds the node that goes on with it.
            return Written::Failed(rustix::io::Errno::STALE.into());
        }
        if state.publishing {
            return Written::Wait;
        }
        // A log or a database will be changed again.
        state.rests &=
            range.start == state.attributes.size && !matches!(state.basis, Basis::Content(_));
        // Whoever changes a file in place will do so again, and nothing is sent ahead of him.
        state.spoiled |= range.start < state.taken.max(state.unchanged.end);
        state.unchanged.change(&range);
        state.edition += 1;
        state.written = Instant::now();
        state.attributes.modified = now;
        // Whoever writes after he has set a time means the time of his last write.
        state.change.modified = None;
        match change(&mut state) {
            Ok(()) => Written::Done,
            Err(error) => Written::Failed(error),
        }
    }

    /// Attributes that go to the namespace with the next version.
    pub(crate) fn describe(&self, change: &AttributeChange, shown: Attributes) {
        let mut state = self.state.lock();
        state.edition += 1;
        let AttributeChange {
            mode,
            owner,
            group,
            modified,
        } = change.clone();
        let next = &mut state.change;
        next.mode = mode.or(next.mode);
        next.owner = owner.or(next.owner.take());
        next.group = group.or(next.group.take());
        next.modified = modified.or(next.modified);
        let size = state.attributes.size;
        state.attributes = Attributes { size, ..shown };
    }

    /// Up to `length` bytes from `offset`.
    pub(crate) fn read(&self, offset: u64, length: usize) -> io::Result<Bytes> {
        let size = self.attributes().size;
        let left = usize::try_from(size.saturating_sub(offset)).unwrap_or(usize::MAX);
        read_part(&self.file, offset, length.min(left))
    }

    /// Whether these bytes are still those of its basis.
    pub(crate) fn is_unchanged(&self, range: &Range<u64>) -> bool {
        self.state.lock().unchanged.covers(range)
    }

    /// Bytes that may be sent already, since the file grows in order: at least `least`, from where the
    /// last ones ended.
    pub(crate) fn take(&self, least: u64) -> Option<(u64, usize)> {
        let mut state = self.state.lock();
        let at = state.taken;
        let is_published = state.published == Some(state.edition);
        if state.spoiled || is_published || state.attributes.size.saturating_sub(at) < least {
            return None;
        }
        state.taken = at + least;
        Some((at, usize::try_from(least).ok()?))
    }

    /// Bytes that wait to be sent, of a file that has grown in order so far.
    pub(crate) fn waiting(&self) -> u64 {
        let state = self.state.lock();
        if state.spoiled {
            return 0;
        }
        state.attributes.size.saturating_sub(state.taken)
    }

    /// What was sent is of no use.
    pub(crate) fn spoil(&self) {
        self.state.lock().spoiled = true;
    }

    pub(crate) fn basis(&self) -> Basis {
        self.state.lock().basis
    }

    /// Whether the namespace was given all of it, or could not be: there is nothing to try.
    pub(crate) fn was_tried(&self) -> bool {
        let state = self.state.lock();
        [state.published, state.failed].contains(&Some(state.edition))
    }

    /// How it has grown since the namespace was given it; `None` where there is nothing to try.
    pub(crate) fn growth(&self) -> Option<Growth> {
        if self.was_tried() {
            return None;
        }
        let state = self.state.lock();
        let (at, length) = state.saved;
        Some(Growth {
            quiet: state.written.elapsed(),
            waits: at.elapsed(),
            size: state.attributes.size,
            new: state.attributes.size.saturating_sub(length),
        })
    }

    /// Stops changes and says what is to be published; `None` when the namespace has it.
    pub(crate) fn close_edition(&self) -> Option<Edition> {
        let mut state = self.state.lock();
        if state.published == Some(state.edition) {
            return None;
        }
        state.publishing = true;
        let modified = state.change.modified.unwrap_or(state.attributes.modified);
        Some(Edition {
            number: state.edition,
            size: state.attributes.size,
            basis: state.basis,
            // Programs compare the time that they saw before they closed it.
            change: AttributeChange {
                modified: Some(modified),
                ..state.change.clone()
            },
            spoiled: state.spoiled,
        })
    }

    /// Goes on after an edition was published, as this content, or could not be.
    pub(crate) fn reopen(&self, published: Option<(Edition, Option<ContentId>)>) {
        let mut state = self.state.lock();
        state.publishing = false;
        state.taken = 0;
        state.spoiled = false;
        let Some((edition, content)) = published else {
            state.failed = Some(state.edition);
            return;
        };
        state.published = Some(edition.number);
        state.saved = (Instant::now(), edition.size);
        if state.edition == edition.number {
            state.change = AttributeChange::default();
        }
        if let Some(content) = content {
            state.basis = Basis::Content(content);
            state.unchanged = Unchanged::all(edition.size);
        }
    }

    /// Gives the file away, if the namespace has all of it, and it is large or somebody still reads it:
    /// with its content and its size. Nobody may have the node open.
    pub(crate) fn give_away(&self, large: u64) -> Option<(ContentId, u64, Taken)> {
        let mut state = self.state.lock();
        let Basis::Content(content) = state.basis else {
            return None;
        };
        let size = state.attributes.size;
        let is_published = !state.publishing && state.published == Some(state.edition);
        if !is_published || (size <= large && !state.shared) {
            return None;
        }
        state.given_away = true;
        state.keep = true;
        let taken = Taken {
            file: self.folder.path_of(self.number),
            rests: state.rests,
        };
        Some((content, size, taken))
    }

    /// Leaves the file where it lies when the mount has done with it, and says where that is.
    pub(crate) fn keep(&self) -> PathBuf {
        self.state.lock().keep = true;
        self.folder.path_of(self.number)
    }
}

impl Drop for Draft {
    fn drop(&mut self) {
        let state = self.state.get_mut();
        match (state.keep, state.shared) {
            (true, _) => {}
            (false, true) => self.folder.end(self.number),
            (false, false) => self.folder.give_back(self.number, Arc::clone(&self.file)),
        }
    }
}

/// Up to `length` bytes of a file on the local disk; fewer at its end, also where somebody cuts it
/// meanwhile.
pub(crate) fn read_part(file: &File, offset: u64, length: usize) -> io::Result<Bytes> {
    let mut bytes = Vec::with_capacity(length);
    while bytes.len() < length {
        let at = offset + bytes.len() as u64;
        if retry_on_intr(|| pread(file, spare_capacity(&mut bytes), at))? == 0 {
            break;
        }
    }
    bytes.truncate(length);
    Ok(bytes.into())
}

#[cfg(test)]
mod tests;

//! Opening, reading, writing and closing files.
//!
//! Who only reads gets the version that was there when he opened the file. Who writes gets a draft on
//! the local disk, which everybody else who has the file open here sees at once.

use std::fs::File;
use std::sync::Arc;

use arustio_client::{CreateOptions, ErrorKind, FsError, OpenOptions};
use arustio_types::meta::FileStatus;
use arustio_types::meta::command::AttributeChange;
use bytes::Bytes;
use futures::StreamExt as _;
use rustix::io::Errno;
use tokio::time::Instant;

use crate::attributes::{Attributes, Kind, SET_GROUP, without_privileges};
use crate::draft::{Basis, Draft, Written, read_part};
use crate::errno::{self, Result};
use crate::handles::OpenFile;
use crate::holders::holds;
use crate::node::Node;
use crate::publish::{MOST_AHEAD, PIECE, Upload};
use crate::read::{Reader, SMALL};
use crate::tree::Tree;

/// Files from here on are not kept in the page cache twice.
const READ_ONCE: u64 = 64 << 20;

/// What a program asks for when it opens a file.
#[derive(Debug, Clone, Copy)]
pub(crate) struct Access {
    pub(crate) writes: bool,
    /// Wants none of the bytes that are there.
    pub(crate) truncates: bool,
    /// Writes at the end, whoever else writes.
    pub(crate) appends: bool,
    /// Wants to be the one who makes the name.
    pub(crate) exclusive: bool,
    /// The thread that asks; 0 where it cannot be told.
    pub(crate) thread: u32,
}

/// Who makes a file, and with which permission bits.
#[derive(Debug, Clone, Copy)]
pub(crate) struct Maker {
    pub(crate) uid: u32,
    pub(crate) gid: u32,
    pub(crate) mode: u32,
}

impl Maker {
    /// What is made in a directory that passes its group on belongs to that group.
    pub(crate) fn in_directory(self, directory: &Attributes) -> Self {
        match directory.mode & SET_GROUP {
            0 => self,
            _ => Self {
                gid: directory.gid,
                ..self
            },
        }
    }
}

impl Tree {
    /// Opens a file that is there.
    pub(crate) async fn open(self: &Arc<Self>, number: u64, access: Access) -> Result<u64> {
        let node = self.nodes.get(number)?;
        if node.kind == Kind::Directory {
            return Err(Errno::ISDIR);
        }
        let _turn = node.turn.lock().await;
        if access.writes && node.backing().is_some() {
            return Err(self.leave_to_readers(&node));
        }
        let (mut reader, mut whole) = (None, None);
        let mut draft = node.unpublished();
        if draft.is_none() {
            let status = self.current(&node, access.thread).await?;
            draft = node.draft();
            if draft.is_none() && access.writes {
                let begun = self.draft_of(&node, &status, access.truncates).await?;
                self.nodes.draft(&node, Arc::new(begun));
            } else if draft.is_none() {
                whole = self.whole_file(&node, &status);
                if whole.is_none() {
                    reader = Some(Arc::new(self.reader(&node, &status).await?).into());
                }
            }
        }
        if let Some(draft) = draft.filter(|_| access.truncates) {
            self.after_publishing(&draft, || draft.truncate(0, self.clock.now()))
                .await?;
        }
        self.nodes.follow(&node);
        Ok(self.handles.add_file(OpenFile {
            reader,
            whole,
            writes: access.writes,
            opener: access.thread,
            _log: access.appends.then(|| self.tend(&node)),
            node: Arc::clone(&node),
        }))
    }

    /// Makes a file, and opens it for writing. Others see it when it is closed.
    pub(crate) async fn create(
        self: &Arc<Self>,
        parent: u64,
        name: &str,
        access: Access,
        maker: Maker,
    ) -> Result<(Arc<Node>, u64)> {
        let path = self.path_in(parent, name)?;
        let parent = self.nodes.get(parent)?;
        let maker = maker.in_directory(&parent.attributes());
        let change = self.marks_of(maker);
        let attributes = Attributes {
            kind: Kind::File,
            size: 0,
            mode: maker.mode & 0o7777,
            uid: maker.uid,
            gid: maker.gid,
            modified: self.clock.now(),
        };
        let basis = match access.exclusive {
            true => Basis::Exclusive,
            false => Basis::Free,
        };
        let begun = Draft::new(&self.drafts, path.as_str(), attributes, basis, change);
        let draft = Arc::new(begun.map_err(|error| errno::of_disk(&error))?);
        if access.exclusive {
            // Announced now, so that nobody else can have made it when we say so.
            let options = CreateOptions {
                no_wait: true,
                ..CreateOptions::default()
            };
            let announced = self.fs.create(&path, options).await;
            let announced = announced.map_err(|error| errno::of(&error))?;
            *draft.upload.lock().await = Some(Upload::new(announced));
        }
        let node = self.nodes.begin(&parent, name, draft);
        let file = OpenFile {
            node: Arc::clone(&node),
            reader: None,
            whole: None,
            writes: true,
            opener: access.thread,
            _log: access.appends.then(|| self.tend(&node)),
        };
        Ok((node, self.handles.add_file(file)))
    }

    /// The marks that a new file gets from whoever makes it.
    pub(crate) fn marks_of(&self, maker: Maker) -> AttributeChange {
        AttributeChange {
            mode: Some(maker.mode & 0o7777),
            owner: self.owners.user(maker.uid),
            group: self.owners.group(maker.gid),
            modified: None,
        }
    }

    /// The version that an `open` that has begun now has to see.
    ///
    /// The kernel looks a name up for every `open`, unless a listing has shown it a moment ago. Then
    /// nobody has looked since the program asked: we do it here, and where another version is there,
    /// `STALE` sends the kernel to look the name up. What it finds then is new enough.
    async fn current(&self, node: &Arc<Node>, thread: u32) -> Result<Arc<FileStatus>> {
        let told_to_look = self.told_to_look.lock().remove(&thread);
        let seen = match told_to_look {
            true => node.last_seen(),
            false => node.looked_up(),
        };
        if let Some(status) = seen {
            return Ok(status);
        }
        let path = node.path(&self.root).map_err(|_| Errno::STALE)?;
        match self.stat(&path).await {
            Ok(status) if node.is(&status) => Ok(Arc::new(status)),
            Ok(_) | Err(Errno::NOENT) => {
                self.told_to_look.lock().insert(thread);
                Err(Errno::STALE)
            }
            Err(error) => Err(error),
        }
    }

    /// The whole file on the local disk with the bytes of a version. The kernel reads it by itself, if it
    /// can.
    fn whole_file(&self, node: &Node, status: &FileStatus) -> Option<Arc<File>> {
        if let Some(backing) = node.backing() {
            return Some(Arc::clone(&backing.file));
        }
        if status.size <= SMALL {
            return None;
        }
        let (file, rests) = self.whole.open(status.content_id()?, status.size)?;
        if rests && self.passthrough.is_on() {
            node.back(&file);
        }
        Some(file)
    }

    /// Whether the kernel is to keep no pages of what is read through a handle. The first reader of a
    /// large file most likely reads all of it; then it is in the page cache as a whole file, the next ones
    /// read that, and a second copy costs as much again and serves nobody.
    pub(crate) fn bypasses_page_cache(&self, open: &OpenFile) -> bool {
        let size = open.node.attributes().size;
        open.reader.is_some()
            && size >= READ_ONCE
            && !open.node.was_read()
            && self.passthrough.is_on()
            && self.whole.has_room_for(size)
    }

    /// Somebody wants to change a file that the kernel reads by itself for others, and cannot do so in the
    /// same node. They keep it; `STALE` sends him to look the name up, which finds another node. That
    /// goes on with the same file of the disk, so that all see what he writes.
    fn leave_to_readers(&self, node: &Arc<Node>) -> Errno {
        if let Some(content) = node.last_seen().and_then(|status| status.content_id()) {
            self.whole.claim(content);
        }
        self.nodes.detach(node);
        self.passthrough.forget_attributes(node.number);
        Errno::STALE
    }

    async fn reader(
        self: &Arc<Self>,
        node: &Arc<Node>,
        status: &Arc<FileStatus>,
    ) -> Result<Reader> {
        let options = || OpenOptions {
            version: Some(Arc::clone(status)),
            ..OpenOptions::default()
        };
        let source = self
            .patiently(|| self.fs.open(&status.path, options()))
            .await?;
        // Once the kernel has read a file, it may have all of it.
        if status.size > SMALL {
            return Ok(Reader::new(source).kept_in(&self.whole));
        }
        if status.size == 0 || node.was_read() {
            return Ok(Reader::new(source));
        }
        let length = u32::try_from(status.size).unwrap_or(u32::MAX);
        match Arc::clone(&self.small).try_acquire_many_owned(length) {
            Ok(share) => {
                let began = Instant::now();
                let reader = Reader::whole(source, share).await;
                let reader = reader.map_err(|error| self.failures.note(&status.path, &error))?;
                let fetched_in = reader.was_cold().then(|| began.elapsed());
                self.has_read_small(node.parent(), status, fetched_in);
                Ok(reader)
            }
            Err(_) => Ok(Reader::new(source)),
        }
    }

    /// A draft that begins with the bytes of a version, or with none.
    async fn draft_of(
        &self,
        node: &Arc<Node>,
        status: &Arc<FileStatus>,
        empty: bool,
    ) -> Result<Draft> {
        let mut attributes = node.attributes();
        if empty {
            attributes.modified = self.clock.now();
        }
        let basis = match status.content_id() {
            Some(content) if !empty => Basis::Content(content),
            _ => Basis::Emptied,
        };
        let path = status.path.as_str();
        let whole = status
            .content_id()
            .and_then(|content| self.whole.take(content));
        if let Some(taken) = whole {
            let begun = Draft::of(&self.drafts, path, attributes, basis, &taken);
            let draft = begun.map_err(|error| errno::of_disk(&error))?;
            match empty {
                true => self.written(draft.truncate(0, self.clock.now()))?,
                false => draft.is_complete(attributes),
            }
            return Ok(draft);
        }
        let none = AttributeChange::default();
        let begun = Draft::new(&self.drafts, path, attributes, basis, none);
        let draft = begun.map_err(|error| errno::of_disk(&error))?;
        if !empty {
            self.fill(&draft, status).await?;
            draft.is_complete(attributes);
        }
        Ok(draft)
    }

    async fn fill(&self, draft: &Draft, status: &Arc<FileStatus>) -> Result<()> {
        let options = OpenOptions {
            version: Some(Arc::clone(status)),
            ..OpenOptions::default()
        };
        let source = self
            .fs
            .open(&status.path, options)
            .await
            .map_err(|e| errno::of(&e))?;
        let mut bytes = source.stream(0..status.size);
        let mut at = 0;
        while let Some(piece) = bytes.next().await {
            let piece = piece.map_err(|error| self.failures.note(&status.path, &error))?;
            self.written(draft.write(at, &piece, status.modified))?;
            at += piece.len() as u64;
        }
        Ok(())
    }

    /// Bytes of an open file.
    pub(crate) async fn read(
        self: &Arc<Self>,
        file: u64,
        offset: u64,
        length: usize,
    ) -> Result<Vec<Bytes>> {
        let file = self.handles.file(file)?;
        if let Some(draft) = file.node.draft() {
            let bytes = draft
                .read(offset, length)
                .map_err(|error| errno::of_disk(&error))?;
            return Ok(vec![bytes]);
        }
        if let Some(whole) = &file.whole {
            let read = read_part(whole, offset, length);
            return read
                .map(|bytes| vec![bytes])
                .map_err(|error| errno::of_disk(&error));
        }
        let current = file.reader.as_ref().ok_or(Errno::BADF)?;
        loop {
            let reader = Arc::clone(&current.read());
            let error = match reader.read(offset, length).await {
                Ok(bytes) => {
                    file.node.is_read();
                    return Ok(bytes);
                }
                Err(error) => error,
            };
            // A reader finds an object that has moved under the name by which it was opened. If that
            // has moved since, only the node knows where to.
            let opened_as = reader.path();
            if is_gone(&error)
                && let Ok(path) = file.node.path(&self.root)
                && path != opened_as
                && let Ok(status) = self.stat(&path).await
                && file.node.is(&status)
            {
                let moved = self.reader(&file.node, &Arc::new(status)).await?;
                *current.write() = Arc::new(moved);
                continue;
            }
            return Err(self.failures.note(&opened_as, &error));
        }
    }

    /// Writes at once where that can be done without waiting. `None`: it cannot.
    pub(crate) fn write_now(
        self: &Arc<Self>,
        file: u64,
        offset: u64,
        data: &[u8],
    ) -> Option<Result<()>> {
        let (node, draft) = match self.written_file(file) {
            Ok(found) => found,
            Err(error) => return Some(Err(error)),
        };
        if draft.waiting() > MOST_AHEAD {
            return None;
        }
        let written = draft.write(offset, data, self.clock.now());
        if matches!(written, Written::Wait) {
            return None;
        }
        let done = self.written(written);
        self.send_ahead(node, draft);
        Some(done)
    }

    /// Somebody writes a file who may not keep the privileges that its program has.
    pub(crate) fn end_privileges(&self, file: u64) {
        let Ok((_, draft)) = self.written_file(file) else {
            return;
        };
        let old = draft.attributes();
        if let Some(mode) = without_privileges(old.mode) {
            let change = AttributeChange {
                mode: Some(mode),
                ..AttributeChange::default()
            };
            draft.describe(&change, Attributes { mode, ..old });
        }
    }

    /// Writes when the version that is being published has left, or the store has caught up.
    pub(crate) async fn write(self: &Arc<Self>, file: u64, offset: u64, data: &[u8]) -> Result<()> {
        let (node, draft) = self.written_file(file)?;
        if draft.waiting() > MOST_AHEAD {
            // Whoever sends holds this until little waits.
            drop(draft.upload.lock().await);
        }
        self.after_publishing(&draft, || draft.write(offset, data, self.clock.now()))
            .await?;
        self.send_ahead(node, draft);
        Ok(())
    }

    fn written_file(&self, file: u64) -> Result<(Arc<Node>, Arc<Draft>)> {
        let file = self.handles.file(file)?;
        let draft = file.node.draft().ok_or(Errno::BADF)?;
        Ok((Arc::clone(&file.node), draft))
    }

    /// Changes a draft; again as soon as the version that is being published has left.
    pub(crate) async fn after_publishing(
        &self,
        draft: &Draft,
        change: impl Fn() -> Written + Send,
    ) -> Result<()> {
        loop {
            match change() {
                Written::Wait => drop(draft.upload.lock().await),
                done => return self.written(done),
            }
        }
    }

    fn written(&self, written: Written) -> Result<()> {
        match written {
            Written::Done => Ok(()),
            Written::Wait => Err(Errno::AGAIN),
            Written::Failed(error) => Err(errno::of_disk(&error)),
        }
    }

    /// Sends what was written so far, while the program goes on.
    fn send_ahead(self: &Arc<Self>, node: Arc<Node>, draft: Arc<Draft>) {
        if draft.waiting() < PIECE || draft.upload.try_lock().is_err() {
            // Somebody sends already, and goes on as long as enough waits.
            return;
        }
        let tree = Arc::clone(self);
        self.tasks
            .spawn(async move { tree.follow(&node, &draft).await });
    }

    /// A program has closed one of its descriptors. The file is published with the last of them.
    pub(crate) async fn closed(&self, file: u64, thread: u32) -> Result<()> {
        let open = self.handles.file(file)?;
        let node = open.node.number;
        let is_opener = thread == open.opener;
        if !open.writes || holds(thread, node) || !is_opener && holds(open.opener, node) {
            return Ok(());
        }
        self.flush(file).await
    }

    /// A program wants the bytes of a file to be safe, whoever has written them.
    pub(crate) async fn flush(&self, file: u64) -> Result<()> {
        let file = self.handles.file(file)?;
        match file.node.draft() {
            Some(draft) => self.publish(&file.node, &draft).await,
            None => Ok(()),
        }
    }

    /// Nobody uses a handle any more. What was written since the last `close`, through a mapping, is
    /// published now; nobody can be told when that fails, so the bytes stay and the log says where.
    pub(crate) async fn release(&self, file: u64) -> Result<()> {
        let file = self.handles.end_file(file)?;
        let node = &file.node;
        let _turn = node.turn.lock().await;
        if let Some(draft) = node.draft()
            && file.writes
            && !draft.was_tried()
        {
            // Reported below, with the place of the bytes.
            let _told = self.publish(node, &draft).await;
        }
        if !node.closed() {
            return Ok(());
        }
        let draft = node.draft();
        if let Some(draft) = &draft
            && !draft.is_published()
            && let Ok(path) = node.path(&self.root)
        {
            tracing::error!(
                "{path} could not be published, and the namespace does not have what was written; \
                 its bytes are in {}",
                draft.keep().display()
            );
        }
        self.nodes.end_file(node);
        if let Some(draft) = draft {
            self.keep_whole(&draft);
        }
        Ok(())
    }

    /// Keeps what was written here, to be read at the speed of the local disk.
    fn keep_whole(&self, draft: &Draft) {
        if let Some((content, size, taken)) = draft.give_away(SMALL)
            && let Err(error) = self.whole.adopt(content, size, &taken)
        {
            let file = taken.file.display();
            tracing::warn!(%file, %error, "what was written could not be kept");
        }
    }

    /// Makes room in an open file, or takes bytes away.
    pub(crate) async fn allocate(
        &self,
        file: u64,
        offset: u64,
        length: u64,
        mode: u32,
    ) -> Result<()> {
        let (_, draft) = self.written_file(file)?;
        let change = || draft.allocate(offset, length, mode, self.clock.now());
        self.after_publishing(&draft, change).await
    }

    /// Cuts or extends a file, open or not.
    pub(crate) async fn resize(self: &Arc<Self>, node: &Arc<Node>, size: u64) -> Result<()> {
        if let Some(draft) = node.draft() {
            return self
                .after_publishing(&draft, || draft.truncate(size, self.clock.now()))
                .await;
        }
        let access = Access {
            writes: true,
            truncates: size == 0,
            appends: false,
            exclusive: false,
            thread: 0,
        };
        let file = self.open(node.number, access).await?;
        let resized = async {
            let draft = node.draft().ok_or(Errno::BADF)?;
            self.after_publishing(&draft, || draft.truncate(size, self.clock.now()))
                .await?;
            self.flush(file).await
        };
        let resized = resized.await;
        self.release(file).await?;
        resized
    }
}

/// Whether a failure says that a version is gone.
pub(crate) fn is_gone(error: &FsError) -> bool {
    matches!(error.kind(), ErrorKind::Stale | ErrorKind::NotFound)
}

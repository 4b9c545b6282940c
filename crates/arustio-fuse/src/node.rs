//! The nodes that the kernel knows, by number.
//!
//! The node of a file stands for one content. So the kernel's page cache is right for ever, and nobody
//! has to take pages back while somebody reads them: a file that is replaced elsewhere is another
//! node, found when its name is looked up again. Only writes through this mount change the content of
//! a node, and those have passed the kernel. The node of a directory stands for its inode.
//!
//! A node knows its parent and its name there, and its path follows from that; a directory that moves
//! takes everything below it along. Of files that nobody has open the name is the one by which they were
//! looked up last.
//!
//! Locks: the table before the state of a node. Neither is held while anything is waited for.

use std::collections::HashMap;
use std::fs::File;
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};
use std::time::Duration;

use arustio_types::meta::FileStatus;
use arustio_types::{ContentId, FsPath, InodeId};
use parking_lot::Mutex;
use rustix::io::Errno;
use tokio::sync::Mutex as AsyncMutex;
use tokio::time::Instant;

use crate::attributes::{Attributes, Kind};
use crate::backing::Backing;
use crate::draft::Draft;
use crate::errno::Result;

/// The number of the directory that is mounted.
pub(crate) const ROOT: u64 = 1;
/// Contents are numbered from here on; inodes stay far below.
const FIRST_OF_CONTENTS: u64 = 1 << 62;
/// How long the kernel may open a name that a listing gave it without looking it up. It is told to do
/// so for a second; the rest is for a machine that is slow.
const FROM_A_LISTING: Duration = Duration::from_secs(10);

/// What a node stands for.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Hash)]
enum Identity {
    Directory(InodeId),
    Content(ContentId),
}

impl Identity {
    fn of(status: &FileStatus) -> Self {
        match status.content_id() {
            Some(content) => Self::Content(content),
            None => Self::Directory(status.inode),
        }
    }

    /// The number that a node would like to have: the same after the next mount, and on every host.
    fn number(self) -> u64 {
        match self {
            Self::Directory(inode) => inode.get(),
            Self::Content(content) => FIRST_OF_CONTENTS | (content.get() as u64 >> 2),
        }
    }
}

/// How a name came to be known.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) enum Seen {
    /// It was looked up by itself.
    ByName,
    /// A listing showed it.
    InListing,
}

/// A file or directory that the kernel knows.
#[derive(Debug)]
pub(crate) struct Node {
    pub(crate) number: u64,
    pub(crate) kind: Kind,
    read: AtomicBool,
    /// Who opens or closes the file holds this: only one makes its draft. That may take as long as the
    /// file takes to come from the store, and nobody waits for it who wants another file.
    pub(crate) turn: AsyncMutex<()>,
    state: Mutex<State>,
}

#[derive(Debug)]
struct State {
    /// `None` for the mounted directory, and for what was removed.
    place: Option<Place>,
    identity: Option<Identity>,
    attributes: Attributes,
    seen: Instant,
    /// Of a file that was looked up: all that is needed to read it.
    status: Option<Arc<FileStatus>>,
    /// When a listing last showed it.
    listed: Option<Instant>,
    /// It lies in a tree that rests: its name may be so old (M9).
    rests: Duration,
    /// Since when the kernel keeps the entries of such a directory.
    entries_kept: Option<Instant>,
    draft: Option<Arc<Draft>>,
    /// The whole file that the kernel reads by itself, as long as somebody has the node open so.
    backing: Option<Arc<Backing>>,
    /// How often the kernel was told of it and has not forgotten it.
    lookups: u64,
    handles: u64,
}

#[derive(Debug, Clone)]
struct Place {
    parent: Arc<Node>,
    name: Arc<str>,
}

impl Node {
    /// Where it lies in the namespace; `NOENT` when it was removed.
    pub(crate) fn path(&self, root: &FsPath) -> Result<FsPath> {
        if self.number == ROOT {
            return Ok(root.clone());
        }
        let mut names = Vec::new();
        let mut next = self.state.lock().place.clone();
        loop {
            let Some(place) = next else {
                return Err(Errno::NOENT);
            };
            names.push(place.name);
            if place.parent.number == ROOT {
                break;
            }
            next = place.parent.state.lock().place.clone();
        }
        let mut path = String::from(root.as_str().trim_end_matches('/'));
        for name in names.iter().rev() {
            path.push('/');
            path.push_str(name);
        }
        FsPath::new(&path).map_err(|_| Errno::NAMETOOLONG)
    }

    /// The directory that it lies in; itself for the mounted one.
    pub(crate) fn parent(&self) -> u64 {
        let place = self.state.lock().place.clone();
        place.map_or(ROOT, |place| place.parent.number)
    }

    /// Whether its name was removed through this mount.
    pub(crate) fn is_removed(&self) -> bool {
        self.number != ROOT && self.state.lock().place.is_none()
    }

    /// Whether it is anywhere below a directory.
    fn lies_in(&self, directory: u64) -> bool {
        let mut next = self.state.lock().place.clone();
        while let Some(place) = next {
            if place.parent.number == directory {
                return true;
            }
            next = place.parent.state.lock().place.clone();
        }
        false
    }

    /// What `stat` shows.
    pub(crate) fn attributes(&self) -> Attributes {
        let state = self.state.lock();
        match (&state.draft, &state.backing) {
            (Some(draft), _) => draft.attributes(),
            // Somebody may go on with the file in another node.
            (None, Some(backing)) => Attributes {
                size: backing
                    .file
                    .metadata()
                    .map_or(state.attributes.size, |file| file.len()),
                ..state.attributes
            },
            (None, None) => state.attributes,
        }
    }

    /// How long ago the namespace was asked about it.
    pub(crate) fn age(&self) -> Duration {
        self.state.lock().seen.elapsed()
    }

    /// The version that a look-up of its name has shown. `None` where the kernel may open the file by
    /// what a listing has shown: then nobody has looked since the program asked for it.
    pub(crate) fn looked_up(&self) -> Option<Arc<FileStatus>> {
        let state = self.state.lock();
        let from_listing =
            state.rests.is_zero() && state.listed.is_some_and(|at| at.elapsed() < FROM_A_LISTING);
        state.status.clone().filter(|_| !from_listing)
    }

    /// The version that was seen last, however long ago.
    pub(crate) fn last_seen(&self) -> Option<Arc<FileStatus>> {
        self.state.lock().status.clone()
    }

    /// Whether a status is about what this node stands for.
    pub(crate) fn is(&self, status: &FileStatus) -> bool {
        self.state.lock().identity == Some(Identity::of(status))
    }

    /// The kernel has read bytes of it, and may have all of them.
    pub(crate) fn was_read(&self) -> bool {
        self.read.load(Ordering::Relaxed)
    }

    /// Remembers that the kernel reads it.
    pub(crate) fn is_read(&self) {
        self.read.store(true, Ordering::Relaxed);
    }

    /// Takes in attributes that were changed here.
    pub(crate) fn show(&self, attributes: Attributes) {
        let mut state = self.state.lock();
        match &state.draft {
            Some(draft) => draft.show(attributes),
            None => state.attributes = attributes,
        }
    }

    /// Takes in what the namespace says now.
    pub(crate) fn learn(&self, status: FileStatus, attributes: Attributes) {
        let mut state = self.state.lock();
        state.attributes = attributes;
        state.seen = Instant::now();
        state.rests = names_ttl(&status);
        if self.kind != Kind::Directory {
            state.status = Some(Arc::new(status));
        }
    }

    /// How old its name may be, where it lies in a tree that rests; else zero.
    pub(crate) fn rests(&self) -> Duration {
        self.state.lock().rests
    }

    /// A directory that rests is opened: whether the entries that the kernel has of it are young enough.
    /// If not, it reads them anew, and their age counts from now.
    pub(crate) fn keeps_entries(&self) -> bool {
        let mut state = self.state.lock();
        let young = state
            .entries_kept
            .is_some_and(|since| since.elapsed() < state.rests);
        if !young {
            state.entries_kept = Some(Instant::now());
        }
        young
    }

    /// Its bytes on the local disk, while somebody writes it here.
    pub(crate) fn draft(&self) -> Option<Arc<Draft>> {
        self.state.lock().draft.clone()
    }

    /// The draft, where it stands for the file: it has what the namespace does not have yet, or the
    /// file was removed and lives on for those who have it open.
    pub(crate) fn unpublished(&self) -> Option<Arc<Draft>> {
        let state = self.state.lock();
        let removed = state.place.is_none();
        let draft = state.draft.clone();
        drop(state);
        draft.filter(|draft| removed || !draft.was_tried())
    }

    /// Whether others go on with its whole file in another node.
    pub(crate) fn is_detached(&self) -> bool {
        let state = self.state.lock();
        state.identity.is_none() && state.backing.is_some()
    }

    /// Whether somebody has it open.
    pub(crate) fn is_open(&self) -> bool {
        self.state.lock().handles > 0
    }

    /// Somebody has opened it.
    pub(crate) fn opened(&self) {
        self.state.lock().handles += 1;
    }

    /// Somebody has closed it; true when nobody has it open any more.
    pub(crate) fn closed(&self) -> bool {
        let mut state = self.state.lock();
        state.handles = state.handles.saturating_sub(1);
        if state.handles == 0 {
            state.backing = None;
        }
        state.handles == 0
    }

    /// The whole file that the kernel reads by itself.
    pub(crate) fn backing(&self) -> Option<Arc<Backing>> {
        self.state.lock().backing.clone()
    }

    /// Lets the kernel read a whole file by itself, where nobody has the node open.
    pub(crate) fn back(&self, file: &Arc<File>) {
        let mut state = self.state.lock();
        if state.handles == 0 {
            state.backing = Some(Arc::new(Backing::new(Arc::clone(file))));
        }
    }
}

/// How old a name may be that was asked for by itself.
fn names_ttl(status: &FileStatus) -> Duration {
    let freshness = status.freshness.as_ref();
    freshness.map_or(Duration::ZERO, |freshness| freshness.names_ttl)
}

/// All nodes.
#[derive(Debug)]
pub(crate) struct Nodes(Mutex<Table>);

#[derive(Debug)]
struct Table {
    nodes: HashMap<u64, Arc<Node>>,
    by_identity: HashMap<Identity, u64>,
    /// Directories and open files by where they lie, as both have to follow when they move.
    by_place: HashMap<(u64, Arc<str>), Arc<Node>>,
    /// Files with a draft, by number. Few, where `by_place` has every directory that the kernel knows.
    written: HashMap<u64, Arc<Node>>,
    next_new: u64,
}

impl Nodes {
    /// With the mounted directory.
    pub(crate) fn new(root: &FileStatus, attributes: Attributes) -> Self {
        let identity = Identity::of(root);
        let rests = names_ttl(root);
        let root = Arc::new(Node::new(ROOT, None, Some(identity), attributes));
        root.state.lock().rests = rests;
        Self(Mutex::new(Table {
            nodes: HashMap::from([(ROOT, root)]),
            by_identity: HashMap::from([(identity, ROOT)]),
            by_place: HashMap::new(),
            written: HashMap::new(),
            next_new: ROOT,
        }))
    }

    /// The node with this number; `STALE` where the kernel has forgotten it.
    pub(crate) fn get(&self, number: u64) -> Result<Arc<Node>> {
        let table = self.0.lock();
        table.nodes.get(&number).cloned().ok_or(Errno::STALE)
    }

    /// The node of a name that the kernel is told of.
    pub(crate) fn found(
        &self,
        parent: &Arc<Node>,
        name: &str,
        status: FileStatus,
        attributes: Attributes,
        seen: Seen,
    ) -> Arc<Node> {
        let identity = Identity::of(&status);
        let rests = match seen {
            Seen::ByName => names_ttl(&status),
            Seen::InListing => parent.rests(),
        };
        let mut table = self.0.lock();
        let known = table.by_identity.get(&identity).copied();
        let node = match known.and_then(|number| table.nodes.get(&number).cloned()) {
            Some(node) => node,
            None => table.add(Some(identity), attributes),
        };
        let mut state = node.state.lock();
        state.lookups += 1;
        state.attributes = attributes;
        state.seen = Instant::now();
        state.rests = rests;
        if seen == Seen::InListing {
            state.listed = Some(state.seen);
        }
        // A listing of millions of names is not kept, unless they are to be opened without a question.
        if node.kind != Kind::Directory && (seen == Seen::ByName || !rests.is_zero()) {
            state.status = Some(Arc::new(status));
        }
        let moved = match &state.place {
            Some(place) => place.parent.number != parent.number || *place.name != *name,
            None => node.number != ROOT,
        };
        if moved {
            let place = Place {
                parent: Arc::clone(parent),
                name: name.into(),
            };
            let old = state.place.replace(place.clone());
            let follows =
                node.kind == Kind::Directory || state.draft.is_some() || state.handles > 0;
            drop(state);
            if follows {
                if let Some(old) = old {
                    table.leave(&old, &node);
                }
                table.by_place.insert(place.key(), Arc::clone(&node));
            }
        } else {
            drop(state);
        }
        node
    }

    /// The node of a file that begins here, and which the kernel is told of.
    pub(crate) fn begin(&self, parent: &Arc<Node>, name: &str, draft: Arc<Draft>) -> Arc<Node> {
        let mut table = self.0.lock();
        let node = table.add(None, draft.attributes());
        let place = Place {
            parent: Arc::clone(parent),
            name: name.into(),
        };
        table.by_place.insert(place.key(), Arc::clone(&node));
        table.written.insert(node.number, Arc::clone(&node));
        let mut state = node.state.lock();
        state.lookups = 1;
        state.place = Some(place);
        state.draft = Some(draft);
        drop(state);
        node
    }

    /// Somebody opens a file: its name follows it from now on.
    pub(crate) fn follow(&self, node: &Arc<Node>) {
        let mut table = self.0.lock();
        let place = node.state.lock().place.clone();
        if let Some(place) = place {
            let there = table.by_place.entry(place.key());
            there.or_insert_with(|| Arc::clone(node));
        }
    }

    /// Gives a node a draft. Its name follows it from now on.
    pub(crate) fn draft(&self, node: &Arc<Node>, draft: Arc<Draft>) {
        let mut table = self.0.lock();
        table.written.insert(node.number, Arc::clone(node));
        let mut state = node.state.lock();
        state.draft = Some(draft);
        let place = state.place.clone();
        drop(state);
        if let Some(place) = place {
            table.by_place.insert(place.key(), Arc::clone(node));
        }
    }

    /// Nobody has a file open any more. Its draft goes, and what the namespace has stands for it again.
    pub(crate) fn end_file(&self, node: &Arc<Node>) {
        let mut table = self.0.lock();
        table.written.remove(&node.number);
        let mut state = node.state.lock();
        let mut other_bytes = None;
        if let Some(draft) = state.draft.take() {
            state.attributes = draft.attributes();
            if !draft.is_published() {
                // The kernel has pages that the namespace never got: the content is another node.
                other_bytes = state.identity.take();
            }
        }
        let place = state.place.clone();
        drop(state);
        if let Some(identity) = other_bytes {
            table.forget_identity(identity, node.number);
        }
        if let Some(place) = place {
            table.leave(&place, node);
        }
    }

    /// What a node has written stands in the namespace now: it is the node of that content.
    pub(crate) fn published(&self, node: &Arc<Node>, status: FileStatus, attributes: Attributes) {
        let identity = Identity::of(&status);
        let mut table = self.0.lock();
        let old = node.state.lock().identity.replace(identity);
        if let Some(old) = old {
            table.forget_identity(old, node.number);
        }
        table.by_identity.insert(identity, node.number);
        drop(table);
        node.learn(status, attributes);
    }

    /// Who has a node open keeps it; whoever looks its name up from here on gets another.
    pub(crate) fn detach(&self, node: &Arc<Node>) {
        let mut table = self.0.lock();
        let identity = node.state.lock().identity.take();
        if let Some(identity) = identity {
            table.forget_identity(identity, node.number);
        }
    }

    /// The file that is written here under a name, where the namespace does not have all of it.
    pub(crate) fn unpublished(&self, parent: u64, name: &str) -> Option<Arc<Node>> {
        let node = self.at(parent, name)?;
        node.unpublished().map(|_| node)
    }

    /// Tells the kernel once more of a node.
    pub(crate) fn again(&self, node: &Arc<Node>) {
        let mut table = self.0.lock();
        node.state.lock().lookups += 1;
        // It may have been forgotten since it was found, or before its file was published.
        let known = table.nodes.entry(node.number);
        known.or_insert_with(|| Arc::clone(node));
    }

    /// The directory, or the open file, of a name.
    pub(crate) fn at(&self, parent: u64, name: &str) -> Option<Arc<Node>> {
        let key = (parent, Arc::from(name));
        self.0.lock().by_place.get(&key).cloned()
    }

    /// Files in a directory of which the namespace does not have all, by name.
    pub(crate) fn unpublished_in(&self, parent: u64) -> Vec<(Arc<str>, Arc<Node>)> {
        let placed = self.0.lock().placed_drafts();
        let here = placed
            .into_iter()
            .filter(|(place, node)| place.parent.number == parent && node.unpublished().is_some());
        let mut here: Vec<_> = here.map(|(place, node)| (place.name, node)).collect();
        here.sort_by(|(a, _), (b, _)| a.cmp(b));
        here
    }

    /// Every file with a draft.
    pub(crate) fn written(&self) -> Vec<(Arc<Node>, Arc<Draft>)> {
        let placed = self.0.lock().placed_drafts();
        let written = placed.into_iter().filter_map(|(_, node)| {
            let draft = node.draft()?;
            Some((node, draft))
        });
        written.collect()
    }

    /// The drafts in a directory and below it, or that of a file.
    pub(crate) fn written_in(&self, directory: &Node) -> Vec<Arc<Draft>> {
        if directory.kind != Kind::Directory {
            return directory.draft().into_iter().collect();
        }
        let written = self.written().into_iter();
        let below = written.filter(|(node, _)| node.lies_in(directory.number));
        below.map(|(_, draft)| draft).collect()
    }

    /// A name has moved through this mount; whatever stood in its new place is gone.
    pub(crate) fn moved(&self, from: (u64, &str), to: (&Arc<Node>, &str)) {
        let mut table = self.0.lock();
        let place = Place {
            parent: Arc::clone(to.0),
            name: to.1.into(),
        };
        if let Some(replaced) = table.by_place.remove(&place.key()) {
            replaced.state.lock().place = None;
        }
        if let Some(node) = table.by_place.remove(&(from.0, Arc::from(from.1))) {
            node.state.lock().place = Some(place.clone());
            table.by_place.insert(place.key(), node);
        }
    }

    /// A name was removed through this mount. Who has the file open goes on with it.
    pub(crate) fn removed(&self, parent: u64, name: &str) {
        let mut table = self.0.lock();
        if let Some(node) = table.by_place.remove(&(parent, Arc::from(name))) {
            node.state.lock().place = None;
        }
    }

    /// The kernel has forgotten a node so many times.
    pub(crate) fn forget(&self, number: u64, times: u64) {
        let mut table = self.0.lock();
        let Some(node) = table.nodes.get(&number).cloned() else {
            return;
        };
        let mut state = node.state.lock();
        state.lookups = state.lookups.saturating_sub(times);
        if state.lookups > 0 || number == ROOT {
            return;
        }
        let (identity, place) = (state.identity, state.place.clone());
        let written = state.draft.is_some();
        drop(state);
        table.nodes.remove(&number);
        if let Some(identity) = identity {
            table.forget_identity(identity, number);
        }
        if let Some(place) = place.filter(|_| !written) {
            table.leave(&place, &node);
        }
    }
}

impl Place {
    fn key(&self) -> (u64, Arc<str>) {
        (self.parent.number, Arc::clone(&self.name))
    }
}

impl Table {
    fn add(&mut self, identity: Option<Identity>, attributes: Attributes) -> Arc<Node> {
        let mut number = match identity {
            Some(identity) => identity.number(),
            None => {
                self.next_new += 1;
                FIRST_OF_CONTENTS | (self.next_new << 32)
            }
        };
        while number <= ROOT || self.nodes.contains_key(&number) {
            number += 1;
        }
        let node = Arc::new(Node::new(number, None, identity, attributes));
        self.nodes.insert(number, Arc::clone(&node));
        if let Some(identity) = identity {
            self.by_identity.insert(identity, number);
        }
        node
    }

    /// A node does not stand for that any more, if it did.
    fn forget_identity(&mut self, identity: Identity, number: u64) {
        if self.by_identity.get(&identity) == Some(&number) {
            self.by_identity.remove(&identity);
        }
    }

    /// Whether a name leads to a node.
    fn lies(&self, place: &Place, node: &Arc<Node>) -> bool {
        let there = self.by_place.get(&place.key());
        there.is_some_and(|there| Arc::ptr_eq(there, node))
    }

    /// Files with a draft that still have their name.
    fn placed_drafts(&self) -> Vec<(Place, Arc<Node>)> {
        let placed = self.written.values().filter_map(|node| {
            let place = node.state.lock().place.clone()?;
            let lies = self.lies(&place, node);
            lies.then(|| (place, Arc::clone(node)))
        });
        placed.collect()
    }

    /// A node does not lie there any more, if it did.
    fn leave(&mut self, place: &Place, node: &Arc<Node>) {
        if self.lies(place, node) {
            self.by_place.remove(&place.key());
        }
    }
}

impl Node {
    fn new(
        number: u64,
        place: Option<Place>,
        identity: Option<Identity>,
        attributes: Attributes,
    ) -> Self {
        Self {
            number,
            kind: attributes.kind,
            read: AtomicBool::new(false),
            turn: AsyncMutex::default(),
            state: Mutex::new(State {
                place,
                identity,
                attributes,
                seen: Instant::now(),
                status: None,
                listed: None,
                rests: Duration::ZERO,
                entries_kept: None,
                draft: None,
                backing: None,
                lookups: 0,
                handles: 0,
            }),
        }
    }
}

//! Walks the files of a data set in this server's namespace. It never contacts a store, and never
//! leaves the data set's mount.

use arustio_meta::state_machine::StateMachine as _;
use arustio_proto::failure::Failure;
use arustio_service::error::failure;
use arustio_types::FsPath;
use arustio_types::meta::{FileStatus, Query, QueryResponse};

use crate::data_sets::{DataSet, storage_class};
use crate::node::MetadataNode;

/// The number of entries per page, which takes about a millisecond to read.
const PAGE_ENTRIES: usize = 512;

/// A depth-first walk. It holds at most one page of subdirectories for each level.
pub(super) struct Walk<'a> {
    node: &'a MetadataNode,
    set: &'a DataSet,
    /// The ranges that remain, the next one last.
    stack: Vec<NameRange>,
    /// The number of entries that the walk has visited, of any kind.
    pub(super) visited_entries: u64,
}

/// The entries of a directory between two names, both exclusive.
struct NameRange {
    dir: FsPath,
    after: Option<String>,
    before: Option<String>,
}

impl NameRange {
    fn all(dir: FsPath) -> Self {
        Self {
            dir,
            after: None,
            before: None,
        }
    }
}

impl<'a> Walk<'a> {
    /// Starts a walk over all files of `set`.
    pub(super) fn new(node: &'a MetadataNode, set: &'a DataSet) -> Self {
        Self {
            node,
            set,
            stack: vec![NameRange::all(set.dir.clone())],
            visited_entries: 0,
        }
    }

    /// Makes the walk start after `file`, and wrap around in each directory above it. It thus runs
    /// ahead of a job that reads in listing order, and reaches the nearest files first.
    pub(super) fn starting_after(mut self, file: &FsPath) -> Self {
        self.stack.clear();
        let levels = file.ancestors().into_iter().zip(file.components());
        for (dir, name) in levels.skip(self.set.dir.depth()) {
            self.stack.push(NameRange {
                before: Some(name.to_owned()),
                ..NameRange::all(dir.clone())
            });
            self.stack.push(NameRange {
                after: Some(name.to_owned()),
                ..NameRange::all(dir)
            });
        }
        self
    }

    /// Returns a directory and the next of its files, if any. Returns `None` at the end.
    pub(super) async fn next_page(&mut self) -> Result<Option<(FsPath, Vec<FileStatus>)>, Failure> {
        tokio::task::yield_now().await;
        let Some(NameRange { dir, after, before }) = self.stack.pop() else {
            return Ok(None);
        };
        let list = Query::List {
            path: dir.clone(),
            after,
            limit: PAGE_ENTRIES,
            guards: Vec::new(),
        };
        let response = self.node.store.with_state(|state| state.query(list));
        let page = match response.map_err(failure)? {
            QueryResponse::Page(page) if page.dir.mount == Some(self.set.mount) => page,
            // The directory was deleted, or belongs to another mount.
            _ => return Ok(Some((dir, Vec::new()))),
        };
        self.visited_entries += page.entries.len() as u64;
        let is_in_range = |name: &str| before.as_deref().is_none_or(|before| name < before);
        let (subdirectories, mut files): (Vec<_>, Vec<_>) = page
            .entries
            .statuses()
            .filter(|entry| entry.path.name().is_some_and(is_in_range))
            .partition(FileStatus::is_dir);
        if page.next.as_deref().is_some_and(is_in_range) {
            self.stack.push(NameRange {
                dir: dir.clone(),
                after: page.next,
                before,
            });
        }
        for subdirectory in subdirectories.into_iter().rev() {
            self.stack.push(NameRange::all(subdirectory.path));
        }
        let data_sets = self.node.data_sets.lock();
        files.retain(|file| {
            self.set.has_extension_of(&file.path)
                && data_sets.has_class(self.set, storage_class(file))
        });
        Ok(Some((dir, files)))
    }
}

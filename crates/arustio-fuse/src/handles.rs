//! What programs have open, by the number that the kernel was given.

use std::collections::HashMap;
use std::fs::File;
use std::sync::Arc;

use parking_lot::RwLock;
use rustix::io::Errno;
use tokio_util::sync::DropGuard;

use crate::directory::OpenDirectory;
use crate::errno::Result;
use crate::node::Node;
use crate::read::Reader;

/// An open file.
#[derive(Debug)]
pub(crate) struct OpenFile {
    pub(crate) node: Arc<Node>,
    /// None where the bytes are in a file of the local disk: a whole one, or a draft, which lasts as long as somebody has the file open.
    pub(crate) reader: Option<RwLock<Arc<Reader>>>,
    /// The whole file on the local disk that the bytes come from, where there is one.
    pub(crate) whole: Option<Arc<File>>,
    pub(crate) writes: bool,
    /// The thread that opened it; 0 where it cannot be told.
    pub(crate) opener: u32,
    /// Publishes a log while it is open.
    pub(crate) _log: Option<DropGuard>,
}

/// Everything that is open.
#[derive(Debug, Default)]
pub(crate) struct Handles {
    files: Table<OpenFile>,
    directories: Table<OpenDirectory>,
}

#[derive(Debug)]
struct Table<T>(RwLock<(u64, HashMap<u64, Arc<T>>)>);

impl<T> Default for Table<T> {
    fn default() -> Self {
        Self(RwLock::default())
    }
}

impl<T> Table<T> {
    fn add(&self, item: T) -> u64 {
        let mut table = self.0.write();
        table.0 += 1;
        let number = table.0;
        table.1.insert(number, Arc::new(item));
        number
    }

    fn get(&self, number: u64) -> Result<Arc<T>> {
        self.0.read().1.get(&number).cloned().ok_or(Errno::BADF)
    }

    fn end(&self, number: u64) -> Result<Arc<T>> {
        self.0.write().1.remove(&number).ok_or(Errno::BADF)
    }
}

impl Handles {
    pub(crate) fn add_file(&self, file: OpenFile) -> u64 {
        file.node.opened();
        self.files.add(file)
    }

    pub(crate) fn file(&self, number: u64) -> Result<Arc<OpenFile>> {
        self.files.get(number)
    }

    pub(crate) fn end_file(&self, number: u64) -> Result<Arc<OpenFile>> {
        self.files.end(number)
    }

    pub(crate) fn add_directory(&self, directory: OpenDirectory) -> u64 {
        self.directories.add(directory)
    }

    pub(crate) fn directory(&self, number: u64) -> Result<Arc<OpenDirectory>> {
        self.directories.get(number)
    }

    pub(crate) fn end_directory(&self, number: u64) -> Result<()> {
        self.directories.end(number).map(drop)
    }
}

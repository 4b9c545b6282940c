//! Extended attributes that say where a file comes from, and why it failed. Programs cannot set any.

use std::collections::VecDeque;

use arustio_client::FsError;
use arustio_types::FsPath;
use parking_lot::Mutex;
use rustix::io::Errno;

use crate::errno::{self, Result};
use crate::tree::Tree;

/// Its path in the namespace.
const PATH: &str = "user.arustio.path";
/// The key of its object, below what its mount shows.
const KEY: &str = "user.arustio.key";
/// The version of the object, as the store names it.
const VERSION: &str = "user.arustio.version";
/// Why it could not be read or stored. Of a directory it is the last failure below it: a new file that
/// could not be stored has no name that could be asked.
const ERROR: &str = "user.arustio.error";
const ALL: [&str; 4] = [PATH, KEY, VERSION, ERROR];
/// Failures that are remembered; the log has all.
const MOST_FAILURES: usize = 256;

/// The words for failures of which programs were told a number, the latest first.
#[derive(Debug, Default)]
pub(crate) struct Failures(Mutex<VecDeque<(FsPath, String)>>);

impl Failures {
    /// Remembers one, and returns its number.
    pub(crate) fn note(&self, path: &FsPath, error: &FsError) -> Errno {
        self.clear(path);
        let mut all = self.0.lock();
        all.push_front((path.clone(), error.to_string()));
        all.truncate(MOST_FAILURES);
        drop(all);
        errno::of(error)
    }

    /// A file was stored after all.
    pub(crate) fn clear(&self, path: &FsPath) {
        self.0.lock().retain(|(failed, _)| failed != path);
    }

    fn at_or_below(&self, path: &FsPath) -> Option<String> {
        let all = self.0.lock();
        let found = all.iter().find(|(failed, _)| failed.starts_with(path));
        found.map(|(_, why)| why.clone())
    }
}

/// The value of one.
pub(crate) fn get(tree: &Tree, number: u64, name: &str) -> Result<Vec<u8>> {
    if !ALL.contains(&name) {
        return Err(Errno::NODATA);
    }
    let node = tree.nodes.get(number)?;
    if name == PATH {
        return Ok(node.path(&tree.root)?.as_str().into());
    }
    if name == ERROR {
        let why = tree.failures.at_or_below(&node.path(&tree.root)?);
        return why.map(Vec::from).ok_or(Errno::NODATA);
    }
    let status = node.last_seen().ok_or(Errno::NODATA)?;
    let source = status.source.as_ref().ok_or(Errno::NODATA)?;
    Ok(match name {
        KEY => source.key.as_str().into(),
        _ => source.version.identity.as_str().into(),
    })
}

/// Their names, each with the NUL that ends it.
pub(crate) fn list(tree: &Tree, number: u64) -> Result<Vec<u8>> {
    let there = ALL.iter().filter(|name| get(tree, number, name).is_ok());
    Ok(there.flat_map(|name| name.bytes().chain([0])).collect())
}

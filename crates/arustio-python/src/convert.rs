//! Converts paths and entries from Python, and file statuses to Python.

use arustio_client::{FileRef, FileStatus, FsPath, pack_entry, unpack_entry};
use pyo3::PyResult;

use crate::error::os_error;

/// The fields of Python's `FileInfo`.
type Fields = (String, u64, bool, bool, f64, Option<String>, Option<String>);
/// Those fields, and the packed entry with which `read_many` reads that version.
pub(crate) type Info = (Fields, Vec<u8>);

pub(crate) fn info(status: &FileStatus) -> Info {
    let fields = (
        status.path.to_string(),
        status.size,
        status.is_dir(),
        status.is_link(),
        status.modified.millis() as f64 / 1000.0,
        status.content_id().map(|id| id.to_string()),
        status.etag().filter(|_| !status.is_dir()),
    );
    (fields, pack_entry(status))
}

/// Returns the entry that `packed` encodes, or only its path if `packed` is empty or malformed.
pub(crate) fn file_ref(path: &str, packed: &[u8]) -> FileRef {
    let entry = FsPath::new(path)
        .ok()
        .and_then(|path| unpack_entry(&path, packed));
    entry.map_or_else(|| path.into(), FileRef::from)
}

pub(crate) fn parse(path: &str) -> PyResult<FsPath> {
    FsPath::new(path).map_err(|error| os_error(&error.into(), Some(path)))
}

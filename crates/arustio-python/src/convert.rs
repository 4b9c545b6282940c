//! Converts paths from Python, and file statuses to Python.

use arustio_client::{FileStatus, FsPath};
use pyo3::PyResult;

use crate::error::os_error;

/// The fields of Python's `FileInfo`.
pub(crate) type Info = (String, u64, bool, bool, f64, Option<String>, Option<String>);

pub(crate) fn info(status: &FileStatus) -> Info {
    (
        status.path.to_string(),
        status.size,
        status.is_dir(),
        status.is_link(),
        status.modified.millis() as f64 / 1000.0,
        status.content_id().map(|id| id.to_string()),
        status.etag().filter(|_| !status.is_dir()),
    )
}

pub(crate) fn parse(path: &str) -> PyResult<FsPath> {
    FsPath::new(path).map_err(|error| os_error(&error.into(), Some(path)))
}

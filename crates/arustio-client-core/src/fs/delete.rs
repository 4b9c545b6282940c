//! The arguments and results of [`FileSystem::delete_files`](crate::fs::FileSystem::delete_files).

use std::sync::Arc;

use arustio_types::FsPath;
use arustio_types::meta::FileStatus;

/// A function that returns whether the version with the given status may be deleted. It can be
/// called several times and on any thread, and must not block.
pub type DeleteCondition = Arc<dyn Fn(&FileStatus) -> bool + Send + Sync>;

/// A file or a directory marker to delete.
#[derive(Clone, derive_more::Debug)]
#[non_exhaustive]
pub struct DeleteTarget {
    /// The path of the file, or of the marker's directory.
    pub path: FsPath,
    /// Whether the target is the directory's marker instead of a file.
    pub is_marker: bool,
    /// If set, only a version that it has accepted is deleted. For a marker, it receives the status
    /// of the directory.
    #[debug(skip)]
    pub condition: Option<DeleteCondition>,
}

impl DeleteTarget {
    /// Returns the target for the file or symbolic link at `path`.
    pub fn file(path: FsPath) -> Self {
        Self {
            path,
            is_marker: false,
            condition: None,
        }
    }

    /// Returns the target for the marker of the directory `path`. Its entries are left alone.
    pub fn marker(path: FsPath) -> Self {
        Self {
            is_marker: true,
            ..Self::file(path)
        }
    }

    /// Sets [`condition`](#structfield.condition).
    #[must_use]
    pub fn condition(
        mut self,
        condition: impl Fn(&FileStatus) -> bool + Send + Sync + 'static,
    ) -> Self {
        self.condition = Some(Arc::new(condition));
        self
    }

    /// Returns the path, followed by a slash for a marker. These strings sort like object keys.
    #[doc(hidden)]
    pub fn path_key(&self) -> String {
        let slash = if self.is_marker { "/" } else { "" };
        format!("{}{slash}", self.path)
    }

    #[doc(hidden)]
    pub fn accepts(&self, status: &FileStatus) -> bool {
        (self.condition.as_ref()).is_none_or(|condition| condition(status))
    }
}

/// What a delete has done with one [`DeleteTarget`].
#[derive(Debug, Clone, PartialEq)]
pub enum DeleteOutcome {
    /// The file or marker was deleted.
    Deleted,
    /// The store has no such file or marker. The path may be a directory.
    Missing,
    /// The target's condition has rejected this version, so it was left alone.
    Kept(Box<FileStatus>),
}

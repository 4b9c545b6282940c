//! Paths as typed.

use std::ffi::OsStr;
use std::os::unix::ffi::OsStrExt;
use std::path::{Path, PathBuf};

use arustio_client::tree::pattern;
use arustio_client::tree::place::TreePath;
use arustio_client::{FileSystem, FsError};
use arustio_types::FsPath;

/// How a local path is written where a path of the namespace is expected.
const LOCAL: &str = "local:";

/// A path of the namespace, as the shell handed it over.
pub(crate) fn fs_path(typed: &OsStr) -> Result<FsPath, FsError> {
    FsPath::from_bytes(typed.as_bytes()).map_err(|error| {
        let error = FsError::from(error);
        // Whoever brings his habits from `cp` names a local file.
        match !typed.as_bytes().starts_with(b"/") && Path::new(typed).exists() {
            true => {
                let message = format!(
                    "{}; this is a local file: copy it with `arustio fs copy-from-local`, or write \
                     {LOCAL}PATH with `cp` and `mirror`",
                    error.message()
                );
                FsError::new(error.kind(), message)
            }
            false => error,
        }
    })
}

/// The names that a path with patterns means.
pub(crate) async fn fs_paths(fs: &dyn FileSystem, typed: &OsStr) -> Result<Vec<FsPath>, FsError> {
    let special = |text: &&str| text.contains(['*', '?']) || text.ends_with('/');
    match typed.to_str().filter(special) {
        Some(text) => pattern::expand(fs, text).await,
        None => fs_path(typed).map(|path| vec![path]),
    }
}

/// A side of a copy: `local:PATH` is on the local disk, everything else in the namespace.
pub(crate) fn place(typed: &OsStr) -> Result<TreePath, FsError> {
    match typed.as_bytes().strip_prefix(LOCAL.as_bytes()) {
        Some(path) => Ok(TreePath::Local(PathBuf::from(OsStr::from_bytes(path)))),
        None => fs_path(typed).map(TreePath::Namespace),
    }
}

/// Whether a path was written with a slash at its end, and so means a directory.
pub(crate) fn means_directory(typed: &OsStr) -> bool {
    typed.as_bytes().ends_with(b"/")
}

#[cfg(test)]
mod tests {
    use arustio_types::ErrorKind;

    use super::*;

    #[test]
    fn a_path_that_is_not_utf8_is_refused_by_kind() {
        let error = fs_path(OsStr::from_bytes(b"/a\xff")).unwrap_err();
        assert_eq!(error.kind(), ErrorKind::InvalidPath);
        assert_eq!(error.exit_code(), 2);
    }

    #[test]
    fn a_local_file_is_recognised_where_a_path_of_the_namespace_is_expected() {
        let error = fs_path(OsStr::new("Cargo.toml")).unwrap_err();
        assert!(error.message().contains("copy-from-local"), "{error}");
        assert!(
            matches!(place(OsStr::new("local:x")), Ok(TreePath::Local(path)) if path == Path::new("x"))
        );
    }
}

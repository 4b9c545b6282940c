//! Parses path arguments.

use std::ffi::{OsStr, OsString};
use std::os::unix::ffi::OsStrExt;
use std::path::{Path, PathBuf};

use arustio_client::{Client, FileSystem as _, Freshness, FsError, FuseSupport as _, StatOptions};
use arustio_client_core::system_mounts::{CLUSTER_XATTR, PATH_XATTR, read_xattr};
use arustio_tree::pattern;
use arustio_tree::place::TreePath;
use arustio_types::input::expand_home;
use arustio_types::{ErrorKind, FsPath};

/// The prefix that marks a path argument as local instead of in the namespace.
const LOCAL_PREFIX: &str = "local:";

/// Parses an argument as a namespace path, without expanding wildcards.
pub(crate) fn fs_path(arg: &OsStr) -> Result<FsPath, FsError> {
    FsPath::from_bytes(&single_slashes(arg)).map_err(|error| {
        let error = FsError::from(error);
        // Users who are used to `cp` may pass a local file here.
        if !arg.as_bytes().starts_with(b"/") && Path::new(arg).exists() {
            let message = format!(
                "{}; this is a local file: copy it with `arustio fs copy-from-local`, or \
                     write it as {LOCAL_PREFIX}PATH for `cp` and `mirror`",
                error.message()
            );
            FsError::new(error.kind(), message)
        } else {
            error
        }
    })
}

/// Returns an absolute path with one slash for each run of slashes, which `"$DIR/$NAME"` often has.
pub(crate) fn single_slashes(arg: &OsStr) -> Vec<u8> {
    let mut bytes = arg.as_bytes().to_vec();
    if bytes.starts_with(b"/") {
        bytes.dedup_by(|next, previous| *next == b'/' && *previous == b'/');
    }
    bytes
}

/// Expands the wildcards in an argument and returns the matching namespace paths.
pub(crate) async fn fs_paths(fs: &Client, arg: &OsStr) -> Result<Vec<FsPath>, FsError> {
    let needs_expansion = |text: &&str| text.contains(['*', '?']) || text.ends_with('/');
    let collapsed = single_slashes(arg);
    match str::from_utf8(&collapsed).ok().filter(needs_expansion) {
        Some(text) => pattern::expand(fs, text).await,
        None => fs_path(arg).map(|path| vec![path]),
    }
}

/// Returns the namespace path of `arg` if it is a local path in a FUSE mount and does not exist in
/// the namespace, and otherwise `arg` itself. Fails if that mount belongs to another cluster.
pub(crate) async fn resolve_fuse_path(fs: &Client, arg: &OsStr) -> Result<OsString, FsError> {
    // Cached metadata usually decides, without a store request or a call to a mount that may hang.
    if exists_in_namespace(fs, arg, Freshness::StaleOk).await? {
        return Ok(arg.to_owned());
    }
    let local = PathBuf::from(arg);
    let query = tokio::task::spawn_blocking(move || {
        let path = read_xattr(&local, PATH_XATTR)?;
        Some((path, read_xattr(&local, CLUSTER_XATTR)))
    });
    let Ok(Some((path, cluster))) = query.await else {
        return Ok(arg.to_owned());
    };
    if exists_in_namespace(fs, arg, Freshness::Normal).await? {
        return Ok(arg.to_owned());
    }
    let problem = match cluster {
        Some(cluster) if cluster == fs.cluster_identity().await? => return Ok(path.into()),
        Some(_) => "belongs to another cluster",
        None => "does not report its cluster",
    };
    let message = format!(
        "this path is in a FUSE mount that {problem}; select that cluster with --server, and use \
         the path {path}"
    );
    Err(FsError::new(ErrorKind::InvalidArgument, message).at_text(&arg.to_string_lossy()))
}

/// Returns whether `arg` is a namespace path that exists and is visible to this user.
async fn exists_in_namespace(
    fs: &Client,
    arg: &OsStr,
    freshness: Freshness,
) -> Result<bool, FsError> {
    let Ok(path) = FsPath::from_bytes(&single_slashes(arg)) else {
        return Ok(false);
    };
    match fs
        .stat(&path, StatOptions::new().freshness(freshness))
        .await
    {
        Ok(_) => Ok(true),
        Err(error) => match error.kind() {
            ErrorKind::NotFound | ErrorKind::NotADirectory | ErrorKind::PermissionDenied => {
                Ok(false)
            }
            _ => Err(error),
        },
    }
}

/// Parses the source or destination of a copy. `local:PATH` is a local path; anything else is in
/// the namespace.
pub(crate) fn parse_location(arg: &OsStr) -> Result<TreePath, FsError> {
    match arg.as_bytes().strip_prefix(LOCAL_PREFIX.as_bytes()) {
        Some(path) => Ok(TreePath::Local(expand_home(OsStr::from_bytes(path)))),
        None => fs_path(arg).map(TreePath::Namespace),
    }
}

/// Adds advice to `error` if it is about one of `sources` or `target`, and that argument was
/// probably meant as a local path: it exists on this machine, or is a target whose parent does.
pub(crate) fn suggest_local_prefix(
    error: FsError,
    sources: &[OsString],
    target: &OsStr,
) -> FsError {
    let is_about = |path: &Path| {
        error
            .path()
            .is_some_and(|at| Path::new(at).starts_with(path))
    };
    // The root exists on both sides, so it is no evidence.
    let exists_locally = |path: &Path| path.parent().is_some() && path.exists();
    let target = Path::new(target);
    let is_local_target = exists_locally(target) || target.parent().is_some_and(exists_locally);
    let sources = sources.iter().map(Path::new);
    let mut candidates = sources
        .filter(|source| exists_locally(source))
        .chain(is_local_target.then_some(target));
    let is_outside_mounts = matches!(
        error.kind(),
        ErrorKind::NotFound | ErrorKind::Unsupported | ErrorKind::PermissionDenied
    );
    match candidates.find(|path| is_outside_mounts && is_about(path)) {
        Some(path) => {
            let advice = format!("If you meant the local path, write {LOCAL_PREFIX}");
            FsError::new(error.kind(), format!("{error}. {advice}{}", path.display()))
        }
        None => error,
    }
}

/// Returns `true` if the argument ends with a slash and therefore refers to a directory.
pub(crate) fn means_directory(arg: &OsStr) -> bool {
    arg.as_bytes().ends_with(b"/")
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn non_utf8_path_is_rejected_as_invalid_path() {
        let error = fs_path(OsStr::from_bytes(b"/a\xff")).unwrap_err();
        assert_eq!(error.kind(), ErrorKind::InvalidPath);
        assert_eq!(error.exit_code(), 2);
    }

    #[test]
    fn local_file_given_as_a_namespace_path_gets_a_hint() {
        let error = fs_path(OsStr::new("Cargo.toml")).unwrap_err();
        assert!(error.message().contains("copy-from-local"), "{error}");
        assert!(
            matches!(parse_location(OsStr::new("local:x")), Ok(TreePath::Local(path)) if path == Path::new("x"))
        );
    }
}

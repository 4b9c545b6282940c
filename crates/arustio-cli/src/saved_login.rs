//! The private files in which `arustio login` stores a token and the addresses of its cluster.
//!
//! The token has its own file, which a running client reads again when it changes. That file is
//! named after the cluster and the user. A FUSE mount therefore follows a new token of its user, but
//! never changes its identity or sends the token of another cluster.

use std::fs::{self, DirBuilder, OpenOptions};
use std::io::{self, Write as _};
use std::os::unix::fs::{DirBuilderExt as _, OpenOptionsExt as _};
use std::path::{Path, PathBuf};

use arustio_client::{CallerIdentity, FsError};
use arustio_client_core::user_settings::SavedLogin;
use arustio_tree::local::local_error;
use arustio_types::ErrorKind;
use sha2::{Digest as _, Sha256};

/// The directory next to the login file that holds its token file.
const TOKEN_DIR: &str = "login.d";

/// Replaces the stored login atomically with the `token` of `identity`, and returns the path of
/// the login file.
pub(crate) fn store(
    addresses: Vec<String>,
    identity: &CallerIdentity,
    token: &str,
) -> Result<PathBuf, FsError> {
    let path = SavedLogin::path().ok_or_else(|| {
        let message = "cannot store the token, because neither XDG_CONFIG_HOME nor HOME is \
                           set; use ARUSTIO_TOKEN instead";
        FsError::new(ErrorKind::InvalidArgument, message)
    })?;
    let digest = Sha256::digest(format!("{} {}", identity.ca, identity.user));
    let name: String = digest[..16]
        .iter()
        .map(|byte| format!("{byte:02x}"))
        .collect();
    let login = SavedLogin {
        addresses,
        token_file: Path::new(TOKEN_DIR).join(name),
        ca: identity.ca.clone(),
    };
    let token_file = path.with_file_name(&login.token_file);
    replace_file(&token_file, token).map_err(|error| local_error("write", &token_file, &error))?;
    let text = toml::to_string(&login).map_err(io::Error::other);
    text.and_then(|text| replace_file(&path, &text))
        .map_err(|error| local_error("write", &path, &error))?;
    remove_tokens(&path, Some(&token_file))?;
    Ok(path)
}

/// Deletes the stored login. Returns `false` if there was none.
pub(crate) fn delete() -> Result<bool, FsError> {
    let Some(path) = SavedLogin::path() else {
        return Ok(false);
    };
    let existed = remove_if_exists(&path)?;
    remove_tokens(&path, None)?;
    Ok(existed)
}

/// Deletes the token files of the login file `login`, except for `keep`.
fn remove_tokens(login: &Path, keep: Option<&Path>) -> Result<(), FsError> {
    let dir = login.with_file_name(TOKEN_DIR);
    if !dir.is_dir() {
        return Ok(());
    }
    let failed = |error| local_error("list", &dir, &error);
    for entry in fs::read_dir(&dir).map_err(failed)? {
        let file = entry.map_err(failed)?.path();
        if Some(&*file) != keep {
            remove_if_exists(&file)?;
        }
    }
    Ok(())
}

fn remove_if_exists(path: &Path) -> Result<bool, FsError> {
    match fs::remove_file(path) {
        Ok(()) => Ok(true),
        Err(error) if error.kind() == io::ErrorKind::NotFound => Ok(false),
        Err(error) => Err(local_error("remove", path, &error)),
    }
}

/// Replaces the file at `path` atomically with a private file that contains `text`.
pub(crate) fn replace_file(path: &Path, text: &str) -> io::Result<()> {
    if let Some(dir) = path.parent() {
        DirBuilder::new().recursive(true).mode(0o700).create(dir)?;
    }
    let temporary = path.with_extension(format!("{:016x}", rand::random::<u64>()));
    let mut options = OpenOptions::new();
    let options = options.write(true).create_new(true).mode(0o600);
    let mut file = options.open(&temporary)?;
    let written = file
        .write_all(text.as_bytes())
        .and_then(|()| file.sync_all());
    let replaced = written.and_then(|()| fs::rename(&temporary, path));
    replaced.inspect_err(|_| drop(fs::remove_file(&temporary)))
}

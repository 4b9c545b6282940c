//! The private file in which `arustio login` stores a token and the addresses of its cluster.

use std::fs::{self, DirBuilder, OpenOptions};
use std::io::{self, Write as _};
use std::os::unix::fs::{DirBuilderExt as _, OpenOptionsExt as _};
use std::path::{Path, PathBuf};

use arustio_client::FsError;
use arustio_client::tree::local::local_error;
use arustio_types::ErrorKind;
use serde::{Deserialize, Serialize};

/// The contents of the login file. It has no `Debug`, because the token is a secret.
#[derive(Serialize, Deserialize)]
pub(crate) struct SavedLogin {
    pub(crate) addresses: Vec<String>,
    pub(crate) token: String,
    /// The fingerprint of the cluster's CA, which an OIDC token does not contain.
    pub(crate) ca: String,
}

/// Returns the directory of the user's configuration, or `None` if the user has no home.
pub(crate) fn user_config_dir() -> Option<PathBuf> {
    let variable = |name| std::env::var_os(name).filter(|value| !value.is_empty());
    let home = || variable("HOME").map(|home| PathBuf::from(home).join(".config"));
    let base = variable("XDG_CONFIG_HOME").map(PathBuf::from).or_else(home);
    base.map(|dir| dir.join("arustio"))
}

fn path() -> Option<PathBuf> {
    user_config_dir().map(|dir| dir.join("login.toml"))
}

impl SavedLogin {
    /// Returns the stored login, or `None` if there is none.
    pub(crate) fn load() -> Result<Option<Self>, FsError> {
        let Some(path) = path().filter(|path| path.is_file()) else {
            return Ok(None);
        };
        let text = fs::read_to_string(&path).map_err(|error| local_error("read", &path, &error))?;
        // The parser's error would quote the token.
        toml::from_str(&text).map(Some).map_err(|_| {
            let path = path.display();
            let message = format!("{path} is corrupt; run `arustio logout`, and log in again");
            FsError::new(ErrorKind::InvalidArgument, message)
        })
    }

    /// Replaces the stored login atomically, and returns the path of its file.
    pub(crate) fn store(&self) -> Result<PathBuf, FsError> {
        let path = path().ok_or_else(|| {
            let message = "cannot store the token, because neither XDG_CONFIG_HOME nor HOME is \
                           set; use ARUSTIO_TOKEN instead";
            FsError::new(ErrorKind::InvalidArgument, message)
        })?;
        let temporary = path.with_extension(format!("{:016x}", rand::random::<u64>()));
        let written = self.write(&temporary);
        if let Err(error) = written.and_then(|()| fs::rename(&temporary, &path)) {
            let _ = fs::remove_file(&temporary);
            return Err(local_error("write", &path, &error));
        }
        Ok(path)
    }

    /// Deletes the stored login. Returns `false` if there was none.
    pub(crate) fn delete() -> Result<bool, FsError> {
        let Some(path) = path() else { return Ok(false) };
        match fs::remove_file(&path) {
            Ok(()) => Ok(true),
            Err(error) if error.kind() == io::ErrorKind::NotFound => Ok(false),
            Err(error) => Err(local_error("remove", &path, &error)),
        }
    }

    fn write(&self, path: &Path) -> io::Result<()> {
        if let Some(dir) = path.parent() {
            DirBuilder::new().recursive(true).mode(0o700).create(dir)?;
        }
        let text = toml::to_string(self).map_err(io::Error::other)?;
        let mut options = OpenOptions::new();
        let mut file = options
            .write(true)
            .create_new(true)
            .mode(0o600)
            .open(path)?;
        file.write_all(text.as_bytes())?;
        file.sync_all()
    }
}

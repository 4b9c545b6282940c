//! The directory that holds all state of one published volume.
//!
//! | file | contents |
//! |---|---|
//! | `volume.json` | The [`VolumeRecord`] and a `format` number. It is written last, so a directory without it is incomplete. |
//! | `token` | The newest token that kubelet has sent. |
//! | `fuse.sock` | The socket of the `handoff`, while the driver waits for a supervisor to start or exit. |
//!
//! Only the node driver writes to it. Its parent is private to root, so the only other reader is
//! the volume's supervisor, which inherits it as its working directory. The supervisor holds a shared
//! `flock` on the directory while it serves the volume. The driver therefore detects a crash without
//! a request to the mount, which could block.

use std::fs::{self, File, Permissions, TryLockError};
use std::io::{self, Write as _};
use std::os::unix::fs::PermissionsExt as _;
use std::path::{Path, PathBuf};

use arustio_client_core::runtime::entropy::Entropy;
use arustio_types::error::NEWER_FORMAT_ADVICE;
use serde::{Deserialize, Serialize};

use crate::attributes::MountOptions;

const NAME_PREFIX: &str = "mount-";
const RECORD_FILE: &str = "volume.json";
const TOKEN_FILE: &str = "token";
/// The format of the record, and that of a record without a number.
const FORMAT: u64 = 1;

/// What is mounted, where, and for which pod. A field that a later release adds needs a default.
#[derive(Debug, Clone, Serialize, Deserialize)]
pub(crate) struct VolumeRecord {
    pub(crate) volume_id: String,
    /// The mount point, which is unique to one volume of one pod.
    pub(crate) target: PathBuf,
    pub(crate) options: MountOptions,
    pub(crate) pod: Option<PodReference>,
    pub(crate) servers: Vec<String>,
    pub(crate) ca: Option<String>,
    pub(crate) limits: VolumeLimits,
}

/// What the FUSE process of a volume may use. The driver sets the limits, so that new values apply
/// to new volumes even while the node has an old mounter.
#[derive(Debug, Clone, Copy, Serialize, Deserialize)]
pub(crate) struct VolumeLimits {
    pub(crate) memory_bytes: u64,
    pub(crate) cache_bytes: u64,
}

/// The application pod that uses a volume.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub(crate) struct PodReference {
    pub(crate) namespace: String,
    pub(crate) name: String,
    pub(crate) uid: String,
}

/// A volume's directory, with the record that it contains.
#[derive(Debug)]
pub(crate) struct VolumeDir {
    pub(crate) path: PathBuf,
    pub(crate) record: VolumeRecord,
}

impl VolumeDir {
    /// Creates a directory in `parent`. Its name is random, so that a supervisor from an earlier
    /// attempt can never attach to it.
    pub(crate) fn create(parent: &Path, record: VolumeRecord, token: &str) -> io::Result<Self> {
        let name = format!("{NAME_PREFIX}{:016x}", Entropy::from_os().bits() as u64);
        let path = parent.join(name);
        fs::create_dir(&path)?;
        let dir = Self { path, record };
        let fill = || {
            fs::set_permissions(&dir.path, Permissions::from_mode(0o755))?;
            dir.write_token(token)?;
            let mut record = serde_json::to_value(&dir.record)?;
            record["format"] = FORMAT.into();
            replace_file(&dir.path.join(RECORD_FILE), record.to_string().as_bytes())
        };
        fill().inspect_err(|_| drop(dir.remove()))?;
        Ok(dir)
    }

    /// Reads the record in `path`. Fails with `NotFound` if there is none, and with `Unsupported`
    /// if a newer release has written it.
    pub(crate) fn open(path: PathBuf) -> io::Result<Self> {
        let record: serde_json::Value = serde_json::from_slice(&fs::read(path.join(RECORD_FILE))?)?;
        if let Some(format) = record["format"].as_u64().filter(|found| *found != FORMAT) {
            let message = format!("{RECORD_FILE} has format {format}: {NEWER_FORMAT_ADVICE}");
            return Err(io::Error::new(io::ErrorKind::Unsupported, message));
        }
        let record = serde_json::from_value(record)?;
        Ok(Self { path, record })
    }

    /// Removes `path`, which has no record, if it has the name of a volume's directory.
    pub(crate) fn remove_incomplete(path: &Path) -> io::Result<()> {
        let name = path.file_name().unwrap_or_default();
        if Self::is_valid_name(&name.to_string_lossy()) {
            fs::remove_dir_all(path)?;
        }
        Ok(())
    }

    /// Returns whether `name` can be the name of a volume's directory.
    pub(crate) fn is_valid_name(name: &str) -> bool {
        let suffix = name.strip_prefix(NAME_PREFIX);
        suffix.is_some_and(|suffix| suffix.bytes().all(|byte| byte.is_ascii_alphanumeric()))
    }

    /// Returns the directory's name in the state directory.
    pub(crate) fn name(&self) -> String {
        let name = self.path.file_name().unwrap_or_default();
        name.to_string_lossy().into_owned()
    }

    pub(crate) fn socket_path(&self) -> PathBuf {
        self.path.join("fuse.sock")
    }

    pub(crate) fn read_token(&self) -> io::Result<String> {
        fs::read_to_string(self.path.join(TOKEN_FILE))
    }

    pub(crate) fn write_token(&self, token: &str) -> io::Result<()> {
        replace_file(&self.path.join(TOKEN_FILE), token.as_bytes())
    }

    /// Marks the volume as served until the returned file is closed.
    pub(crate) fn mark_served(&self) -> io::Result<File> {
        let dir = File::open(&self.path)?;
        dir.lock_shared()?;
        Ok(dir)
    }

    /// Returns whether a process has marked the volume as served. Calls for one volume must not
    /// overlap, because each would see the lock of the other.
    pub(crate) fn is_served(&self) -> bool {
        let Ok(dir) = File::open(&self.path) else {
            return false;
        };
        let is_served = matches!(dir.try_lock(), Err(TryLockError::WouldBlock));
        // Closing is not enough if a process that is being spawned has a copy of the descriptor.
        let _ = dir.unlock();
        is_served
    }

    /// Returns whether the driver has removed the directory.
    pub(crate) fn is_removed(&self) -> bool {
        matches!(self.path.join(RECORD_FILE).try_exists(), Ok(false))
    }

    pub(crate) fn remove(&self) -> io::Result<()> {
        match fs::remove_dir_all(&self.path) {
            Err(error) if error.kind() == io::ErrorKind::NotFound => Ok(()),
            result => result,
        }
    }
}

/// Replaces a file atomically. Every user who can reach its directory can read it.
fn replace_file(path: &Path, contents: &[u8]) -> io::Result<()> {
    let temporary = path.with_extension("new");
    let mut file = File::create(&temporary)?;
    file.set_permissions(Permissions::from_mode(0o644))?;
    file.write_all(contents)?;
    fs::rename(temporary, path)
}

#[cfg(test)]
mod tests {
    use serde_json::{Value, json};

    use super::*;

    /// A record of format 1. It never changes.
    const SAMPLE: &str = r#"{"volume_id":"v","target":"/pods/p/mount","options":{"path":"/data",
        "uid":1,"gid":2,"fs_group":3,"read_only":true},"pod":{"namespace":"n","name":"p","uid":"u"},
        "servers":["meta:7411"],"ca":"sha256:00","limits":{"memory_bytes":4,"cache_bytes":5}}"#;

    #[test]
    fn a_record_of_format_1_is_read_and_written_and_a_newer_one_is_rejected() {
        let dir = tempfile::tempdir().unwrap();
        let open = |record: &Value| {
            fs::write(dir.path().join(RECORD_FILE), record.to_string()).unwrap();
            VolumeDir::open(dir.path().to_owned())
        };
        let mut sample: Value = SAMPLE.parse().unwrap();
        let created = VolumeDir::create(dir.path(), open(&sample).unwrap().record, "t").unwrap();
        sample["format"] = json!(1);
        let written = fs::read_to_string(created.path.join(RECORD_FILE)).unwrap();
        assert_eq!(written.parse::<Value>().unwrap(), sample);
        open(&sample).unwrap();
        sample["format"] = json!(6);
        assert_eq!(
            open(&sample).unwrap_err().kind(),
            io::ErrorKind::Unsupported
        );
    }
}

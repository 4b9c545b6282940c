//! How a client host increments the shared counter.
//!
//! The write has no precondition, so only the locks prevent a lost update. A host also locks the
//! counter itself, because a mount that has lost its lease fences only the files that it had
//! locked.

use std::fs::File;
use std::io::{self, Read as _};
use std::os::unix::fs::FileExt as _;
use std::path::Path;
use std::time::Duration;

use arustio_client::{
    Client, CreateOptions, ErrorKind, FileSystem as _, FsError, FsPath, OpenOptions, Precondition,
    StatOptions,
};
use arustio_client::{FuseSupport as _, LockLease};
use arustio_types::meta::{LockKey, LockMode};

use crate::operation::{COUNTER_FILE, LOCK_FILE, ROOT, Reply};

const UNLOCK_BACKOFF: Duration = Duration::from_millis(200);

/// Increments the counter with `flock` on the FUSE mount at `dir`.
pub(crate) fn with_mount(dir: &Path) -> io::Result<Reply> {
    let open_locked = |name| {
        let file = File::options()
            .read(true)
            .write(true)
            .open(dir.join(name))?;
        file.lock().map(|()| file)
    };
    let _lock = open_locked(LOCK_FILE)?;
    let mut counter = open_locked(COUNTER_FILE)?;
    let mut bytes = Vec::new();
    counter.read_to_end(&mut bytes)?;
    let reply = successor(&bytes);
    if let Reply::Count(count) = reply {
        counter.write_all_at(count.to_string().as_bytes(), 0)?;
        nix::unistd::close(counter)?;
    }
    Ok(reply)
}

/// Increments the counter with the calls that a mount uses.
pub(crate) async fn with_library(fs: &Client) -> Result<Reply, FsError> {
    let mut keys = Vec::new();
    let result = lock_and_increment(fs, &mut keys).await;
    for key in keys.into_iter().rev() {
        while fs.unlock(key, None).await.is_err() {
            tokio::time::sleep(UNLOCK_BACKOFF).await;
        }
    }
    result
}

async fn lock_and_increment(fs: &Client, keys: &mut Vec<LockKey>) -> Result<Reply, FsError> {
    let counter = FsPath::new(&format!("{ROOT}/{COUNTER_FILE}"))?;
    let lease = lock(fs, &FsPath::new(&format!("{ROOT}/{LOCK_FILE}"))?, keys).await?;
    lock(fs, &counter, keys).await?;
    let reader = fs.open_with(&counter, OpenOptions::default()).await?;
    let reply = successor(&reader.read_at(0, 64).await?);
    if let Reply::Count(count) = reply {
        let options = CreateOptions::new().precondition(Precondition::Any);
        let mut writer = fs.create_with(&counter, options).await?;
        if lease.is_lost() {
            writer.abort().await?;
            return Ok(Reply::Failed("the lease has expired".to_owned()));
        }
        writer.write(count.to_string().into()).await?;
        writer.commit().await?;
    }
    Ok(reply)
}

/// Waits for the lock on `path`. Adds it to `keys` first, because a failed request may have acquired it.
async fn lock(fs: &Client, path: &FsPath, keys: &mut Vec<LockKey>) -> Result<LockLease, FsError> {
    let key = LockKey::of(&fs.stat(path, StatOptions::default()).await?);
    let key = key.ok_or_else(|| FsError::new(ErrorKind::Internal, "the file has no mount"))?;
    keys.push(key);
    loop {
        if let Some(grant) = fs.lock(key, path, LockMode::Exclusive).await? {
            return Ok(grant.lease);
        }
        fs.wait_for_lock(key, LockMode::Exclusive).await?;
    }
}

fn successor(bytes: &[u8]) -> Reply {
    match String::from_utf8_lossy(bytes).parse::<u64>() {
        Ok(count) => Reply::Count(count + 1),
        Err(_) => Reply::Violation(format!("the counter contains {bytes:?}")),
    }
}

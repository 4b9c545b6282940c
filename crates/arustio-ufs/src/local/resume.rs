//! Detached multipart uploads to a local directory.
//!
//! Each part is a file in the upload's staging directory, which is written under a temporary name,
//! synced and renamed. A part's ETag is derived from its inode, mtime and size. Selecting the parts
//! copies them into one file, and completion renames that file.

use std::fs::File;
use std::io::{self, Write as _};
use std::sync::Arc;

use arustio_types::{Timestamp, UfsKey};
use async_trait::async_trait;
use futures::TryStreamExt as _;
use parking_lot::Mutex;
use rustix::fs::{AtFlags, Mode, OFlags, Stat};
use rustix::io::Errno;

use super::commit::{StagedObject, names_in};
use super::tree::{Tree, blocking};
use crate::deadline::DeadlineTimer;
use crate::error::{Result, UfsError};
use crate::ufs::Written;
use crate::upload::resume::{
    PartBody, PartInfo, ResumedUpload, invalid_part, nothing_selected, selected_size,
};
use crate::upload::{CompleteOptions, UploadId};

/// The prefix of the name of a part's file. The part's number follows.
const PART_PREFIX: &str = "part-";
/// The maximum number of temporary files in one upload, which is far more than its concurrent
/// requests.
const MAX_TEMPORARY_FILES: u32 = 100_000;

/// A handle to a detached upload to a local store.
#[derive(Debug)]
pub(super) struct ResumedLocalUpload {
    tree: Arc<Tree>,
    key: UfsKey,
    id: UploadId,
    /// The concatenation of the selected parts.
    assembled: Mutex<Option<Arc<TemporaryFile>>>,
}

impl ResumedLocalUpload {
    pub(super) fn new(tree: &Arc<Tree>, key: &UfsKey, id: &UploadId) -> Self {
        Self {
            tree: Arc::clone(tree),
            key: key.clone(),
            id: id.clone(),
            assembled: Mutex::default(),
        }
    }

    /// Opens the staging directory, and runs `work` on the blocking thread pool.
    async fn with_staged<T: Send + 'static>(
        &self,
        work: impl FnOnce(StagedObject) -> Result<T> + Send + 'static,
    ) -> Result<T> {
        let key = self.key.clone();
        let id = self.id.clone();
        blocking(&self.tree, move |tree| {
            work(StagedObject::reopen(tree, &key, &id)?)
        })
        .await
    }
}

#[async_trait]
impl ResumedUpload for ResumedLocalUpload {
    async fn stream_part(&self, number: u32, body: PartBody) -> Result<PartInfo> {
        let mut temporary = self.with_staged(TemporaryFile::create).await?;
        let (mut chunks, _) = body.into_chunks(self.tree.location(&self.key));
        while let Some(chunk) = chunks.try_next().await? {
            temporary = blocking(&self.tree, move |_| {
                let written = temporary.file.write_all(&chunk);
                written.map_err(|error| temporary.staged.io_error(error))?;
                Ok(temporary)
            })
            .await?;
        }
        blocking(&self.tree, move |_| {
            let stored = temporary.store_as_part(number);
            stored.map_err(|error| temporary.staged.io_error(error))
        })
        .await
    }

    async fn list_parts(&self) -> Result<Vec<PartInfo>> {
        self.with_staged(|staged| stored_parts(&staged)).await
    }

    async fn select_parts(&self, parts: &[(u32, String)]) -> Result<u64> {
        let parts = parts.to_vec();
        let at = self.tree.location(&self.key);
        let assemble = move |staged: StagedObject| {
            let size = selected_size(&at, &stored_parts(&staged)?, &parts)?;
            let assembled = TemporaryFile::create(staged)?;
            let to_error = |error| assembled.staged.io_error(error);
            for (number, etag) in &parts {
                if !assembled.append_part(*number, etag).map_err(to_error)? {
                    return Err(invalid_part(&at, *number));
                }
            }
            // Sync now, so that completion has nothing to flush within its deadline.
            assembled.file.sync_data().map_err(to_error)?;
            Ok((assembled, size))
        };
        let (assembled, size) = self.with_staged(assemble).await?;
        *self.assembled.lock() = Some(Arc::new(assembled));
        Ok(size)
    }

    async fn complete(&self, options: CompleteOptions) -> Result<Written> {
        let deadline_timer = DeadlineTimer::new(options.deadline);
        let assembled = self.assembled.lock().clone();
        let assembled = assembled.ok_or_else(|| nothing_selected(self.tree.location(&self.key)))?;
        self.with_staged(move |staged| {
            let name = &assembled.name;
            let file = &assembled.file;
            staged.commit_file(name, file, &options.mode, deadline_timer)
        })
        .await
    }
}

/// A file in a staging directory that belongs to one request. Dropping it removes the file, unless
/// it has been renamed.
#[derive(Debug)]
struct TemporaryFile {
    staged: StagedObject,
    name: String,
    file: File,
}

impl TemporaryFile {
    fn create(staged: StagedObject) -> Result<Self> {
        for attempt in 0..MAX_TEMPORARY_FILES {
            let name = format!("tmp-{attempt}");
            match staged.create_inheriting(&name) {
                Ok(file) => return Ok(Self { staged, name, file }),
                Err(Errno::EXIST) => {}
                Err(error) => return Err(staged.io_error(error.into())),
            }
        }
        Err(staged.io_error(io::Error::other("the upload has too many unfinished parts")))
    }

    fn store_as_part(&self, number: u32) -> io::Result<PartInfo> {
        let dir = self.staged.dir();
        self.file.sync_data()?;
        rustix::fs::renameat(dir, &self.name, dir, format!("{PART_PREFIX}{number}"))?;
        rustix::fs::fsync(dir)?;
        Ok(part_info(number, &rustix::fs::fstat(&self.file)?))
    }

    /// Appends part `number`. Returns `false` if it no longer has the ETag `etag`.
    fn append_part(&self, number: u32, etag: &str) -> io::Result<bool> {
        let flags = OFlags::RDONLY | OFlags::NOFOLLOW | OFlags::CLOEXEC;
        let name = format!("{PART_PREFIX}{number}");
        let part = rustix::fs::openat(self.staged.dir(), name, flags, Mode::empty())?;
        if part_info(number, &rustix::fs::fstat(&part)?).etag != etag {
            return Ok(false);
        }
        io::copy(&mut File::from(part), &mut &self.file)?;
        Ok(true)
    }
}

impl Drop for TemporaryFile {
    fn drop(&mut self) {
        // After a rename, another request may have taken the name.
        let dir = self.staged.dir();
        let named = rustix::fs::statat(dir, &self.name, AtFlags::SYMLINK_NOFOLLOW);
        if let (Ok(named), Ok(own)) = (named, rustix::fs::fstat(&self.file))
            && named.st_ino == own.st_ino
        {
            // The file is also removed with the upload.
            let _ = rustix::fs::unlinkat(dir, &self.name, AtFlags::empty());
        }
    }
}

fn stored_parts(staged: &StagedObject) -> Result<Vec<PartInfo>> {
    let to_error = |error: Errno| -> UfsError { staged.io_error(error.into()) };
    let mut parts = Vec::new();
    for name in names_in(staged.dir()).map_err(to_error)? {
        if let Some(Ok(number)) = name.strip_prefix(PART_PREFIX).map(str::parse) {
            let stat = rustix::fs::statat(staged.dir(), &name, AtFlags::SYMLINK_NOFOLLOW);
            parts.push(part_info(number, &stat.map_err(to_error)?));
        }
    }
    parts.sort_by_key(|part| part.number);
    Ok(parts)
}

fn part_info(number: u32, stat: &Stat) -> PartInfo {
    let seconds = stat.st_mtime;
    let nanos = stat.st_mtime_nsec;
    PartInfo {
        number,
        etag: format!("{:x}-{seconds:x}.{nanos:x}-{:x}", stat.st_ino, stat.st_size),
        size: stat.st_size as u64,
        modified: Timestamp::from_millis(seconds.saturating_mul(1000)),
        storage: Default::default(),
    }
}

//! Writes files. Only [`Writer::commit`] publishes, and only if every earlier write succeeded.

use std::collections::BTreeMap;

use arustio_client::types::headers::STANDARD_HEADERS;
use arustio_client::{
    Bytes, Client, CreateOptions, Encryption, ErrorKind, FileCopyOptions, FileSystem as _,
    FileWriter, Freshness, FsError, FsPath, ObjectHeaders, ObjectTags, OpenOptions, Precondition,
    StorageOptions,
};
use futures::TryStreamExt as _;
use pyo3::buffer::PyBuffer;
use pyo3::prelude::*;
use tokio_util::sync::CancellationToken;

use crate::buffer::copy_out;
use crate::error::os_error;
use crate::runtime::{GilCell, Runtime};

/// The most bytes that are copied out of the caller's buffer at a time. It is the default part size.
const MAX_COPY_BYTES: usize = 8 << 20;

/// What a caller specifies about the object that it writes. `_s3_options.py` creates it.
#[derive(Clone, Default, FromPyObject)]
#[pyo3(from_item_all)]
pub(crate) struct ObjectOptions {
    /// The values of standard headers, by lowercase name.
    headers: BTreeMap<String, String>,
    metadata: Option<BTreeMap<String, String>>,
    tags: Option<ObjectTags>,
    encryption: Option<String>,
    key_id: Option<String>,
    context: Option<String>,
    bucket_key: Option<bool>,
    storage_class: Option<String>,
}

impl ObjectOptions {
    /// Returns the options of a write that also creates missing parents.
    pub(crate) fn for_create(&self) -> CreateOptions {
        CreateOptions::new()
            .parents(true)
            .headers(self.apply_to(None))
            .tags(self.tags.clone())
            .storage(self.storage())
    }

    /// Returns the options of a copy that also creates missing parents.
    pub(crate) fn for_copy(&self) -> FileCopyOptions {
        FileCopyOptions::new()
            .parents(true)
            .headers(self.apply_to(None))
            .tags(self.tags.clone())
            .storage(self.storage())
    }

    fn sets_headers(&self) -> bool {
        !self.headers.is_empty() || self.metadata.is_some()
    }

    /// Returns `old` with the specified headers, or `None` if none are specified.
    fn apply_to(&self, old: Option<&ObjectHeaders>) -> Option<ObjectHeaders> {
        if !self.sets_headers() {
            return None;
        }
        let mut headers = old.cloned().unwrap_or_default().without_storage();
        for (name, slot) in STANDARD_HEADERS.into_iter().zip(headers.standard_mut()) {
            *slot = self.headers.get(name).cloned().or(slot.take());
        }
        if let Some(metadata) = &self.metadata {
            headers.metadata.clone_from(metadata);
        }
        Some(headers)
    }

    fn storage(&self) -> StorageOptions {
        StorageOptions {
            encryption: self.encryption.clone().map(|algorithm| Encryption {
                algorithm,
                key_id: self.key_id.clone(),
                context: self.context.clone(),
                bucket_key: self.bucket_key,
            }),
            class: self.storage_class.clone(),
            ..StorageOptions::default()
        }
    }
}

/// Writes a whole file, and creates its missing parents.
pub(crate) async fn write_file(
    client: &Client,
    path: &FsPath,
    data: Bytes,
    options: CreateOptions,
) -> Result<(), FsError> {
    let mut file = client
        .create_with(path, options.length(data.len() as u64))
        .await?;
    file.write(data).await?;
    file.commit().await.map(drop)
}

/// Starts a new version of a file with the bytes of the current one, and returns their length. The
/// commit fails if another client changes or creates the file first. A symbolic link is followed.
pub(crate) async fn append(
    client: &Client,
    path: &FsPath,
    object: &ObjectOptions,
) -> Result<(Box<dyn FileWriter>, u64), FsError> {
    let mut options = object.for_create();
    let current = OpenOptions::new()
        .freshness(Freshness::Strict)
        .revalidate(true)
        .follow_links(true)
        .resolve_headers(object.sets_headers());
    let old = match client.open_with(path, current).await {
        Err(error) if error.kind() == ErrorKind::NotFound => {
            return Ok((client.create_with(path, options).await?, 0));
        }
        opened => opened?,
    };
    let mut chunks = old.stream(0..u64::MAX);
    // The version is final only after the first chunk.
    let mut next = chunks.try_next().await?;
    let status = old.status();
    options.headers = object.apply_to(status.headers.as_deref());
    if options.headers.is_some() && options.tags.is_none() {
        // An edit keeps the old tags only together with the old headers.
        options.tags = Some(client.object_tags(&status).await?);
    }
    let options = options.precondition(Precondition::version_of(&status));
    let mut file = client.create_with(&status.path, options).await?;
    while let Some(chunk) = next {
        file.write_unchanged(chunk).await?;
        next = chunks.try_next().await?;
    }
    Ok((file, status.size))
}

/// A file that is being written. The caller serializes `write` and `commit`.
#[pyclass(frozen, module = "arustio._native")]
pub(crate) struct Writer {
    path: String,
    runtime: &'static Runtime,
    /// `None` during a call, and permanently if that call fails or is interrupted.
    file: GilCell<Option<Unfinished>>,
    /// Stops a write that another thread is waiting for.
    aborted: CancellationToken,
}

/// A writer that a forked child leaks. In its own process, dropping it makes the client abort it.
pub(crate) struct Unfinished {
    runtime: &'static Runtime,
    /// `None` only after the abort or commit has started.
    file: Option<Box<dyn FileWriter>>,
}

impl Unfinished {
    pub(crate) fn new(runtime: &'static Runtime, file: Box<dyn FileWriter>) -> Self {
        Self {
            runtime,
            file: Some(file),
        }
    }

    async fn write(mut self, bytes: Bytes) -> Result<Self, FsError> {
        let file = self.file.as_mut().ok_or_else(discarded)?;
        file.write(bytes).await?;
        Ok(self)
    }

    async fn commit(mut self) -> Result<(), FsError> {
        let file = self.file.take().ok_or_else(discarded)?;
        file.commit().await.map(drop)
    }

    async fn abort(mut self) -> Result<(), FsError> {
        if let Some(file) = self.file.take() {
            // The file does not appear even if this fails, and recovery removes what is left.
            let _ = file.abort().await;
        }
        Ok(())
    }
}

impl Drop for Unfinished {
    fn drop(&mut self) {
        self.runtime.release_here(self.file.take());
    }
}

fn discarded() -> FsError {
    let message = "the file was discarded, because a write failed or was interrupted, or its \
                   client was closed; write it again from the start";
    FsError::new(ErrorKind::Closed, message)
}

impl Writer {
    pub(crate) fn new(path: &str, file: Unfinished) -> Self {
        Self {
            path: path.to_owned(),
            runtime: file.runtime,
            file: GilCell::new(Some(file)),
            aborted: CancellationToken::new(),
        }
    }

    fn take(&self, py: Python<'_>) -> PyResult<Unfinished> {
        self.runtime.check_process()?;
        let file = self.file.with(py, Option::take);
        file.ok_or_else(|| os_error(&discarded(), Some(&self.path)))
    }
}

impl Drop for Writer {
    fn drop(&mut self) {
        // The token has a lock, which a forked child must not take.
        self.runtime.release(std::mem::take(&mut self.aborted));
    }
}

#[pymethods]
impl Writer {
    fn write(&self, py: Python<'_>, data: PyBuffer<u8>) -> PyResult<()> {
        let mut file = self.take(py)?;
        for start in (0..data.len_bytes()).step_by(MAX_COPY_BYTES) {
            let chunk = copy_out(
                py,
                &data,
                start..data.len_bytes().min(start + MAX_COPY_BYTES),
            );
            let write = self
                .aborted
                .clone()
                .run_until_cancelled_owned(file.write(chunk));
            let write = async move { write.await.ok_or_else(discarded)? };
            file = self.runtime.run(py, Some(&self.path), write)?;
            py.check_signals()?;
        }
        self.runtime.check_process()?;
        let file = (!self.aborted.is_cancelled()).then_some(file);
        self.file.with(py, |slot| *slot = file);
        Ok(())
    }

    fn commit(&self, py: Python<'_>) -> PyResult<()> {
        let file = self.take(py)?;
        self.runtime.run(py, Some(&self.path), file.commit())
    }

    fn abort(&self, py: Python<'_>, block: bool) -> PyResult<()> {
        if self.runtime.is_inherited() {
            return Ok(());
        }
        self.aborted.cancel();
        match self.file.with(py, Option::take) {
            Some(file) if block => self.runtime.run(py, Some(&self.path), file.abort()),
            _ => Ok(()),
        }
    }
}

//! Writes files. Only [`Writer::commit`] publishes, and only if every earlier write succeeded.

use arustio_client::{
    Bytes, Client, CreateOptions, ErrorKind, FileSystem as _, FileWriter, FsError, FsPath,
    OpenOptions, Precondition,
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

/// Writes a whole file, and creates its missing parents.
pub(crate) async fn write_file(
    client: &Client,
    path: &FsPath,
    data: Bytes,
    overwrite: bool,
) -> Result<(), FsError> {
    let options = CreateOptions::new()
        .parents(true)
        .precondition(Precondition::overwrite_if(overwrite));
    let mut file = client
        .create_with(path, options.length(data.len() as u64))
        .await?;
    file.write(data).await?;
    file.commit().await.map(drop)
}

/// Starts a new version of a file with the bytes of the current one, and returns their length. The
/// commit fails if another client changes or creates the file first.
pub(crate) async fn append(
    client: &Client,
    path: &FsPath,
) -> Result<(Box<dyn FileWriter>, u64), FsError> {
    let options = CreateOptions::new().parents(true);
    let old = match client
        .open_with(path, OpenOptions::new().current(true).revalidate(true))
        .await
    {
        Err(error) if error.kind() == ErrorKind::NotFound => {
            return Ok((client.create_with(path, options).await?, 0));
        }
        opened => opened?,
    };
    let mut chunks = old.stream(0..u64::MAX);
    // The version is final only after the first chunk.
    let mut next = chunks.try_next().await?;
    let status = old.status();
    let options = options.precondition(Precondition::version_of(&status));
    let mut file = client.create_with(path, options).await?;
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
        let file = Some(file).filter(|_| !self.aborted.is_cancelled());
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

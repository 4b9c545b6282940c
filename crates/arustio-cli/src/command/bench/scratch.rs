//! A temporary directory for one benchmark run.

use arustio_client::{Client, DeleteOptions, FileSystem as _, FsError, MkdirOptions};
use arustio_types::FsPath;

/// Runs `measure` in a new directory under `parent`, then removes the directory unless `keep` is
/// set. If both steps fail, returns the error from `measure`.
pub(super) async fn within<T>(
    fs: &Client,
    parent: &FsPath,
    keep: bool,
    measure: impl AsyncFnOnce(&FsPath) -> Result<T, FsError>,
) -> Result<T, FsError> {
    let run_id: u32 = rand::random();
    let scratch = parent.join(&format!("bench-{run_id:08x}"))?;
    fs.mkdir(&scratch, MkdirOptions::default()).await?;
    let result = measure(&scratch).await;
    if keep {
        return result;
    }
    let options = DeleteOptions::new().recursive(true).arustio_only(false);
    let removed = fs.delete(&scratch, options).await;
    let result = result?;
    removed.map(|_| result)
}

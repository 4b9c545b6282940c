//! `locks`: lists the holders of file locks.

use arustio_client::FuseSupport as _;
use arustio_client::{Client, FsError};
use serde_json::json;

use super::admin::columns;
use crate::output::{Output, local_time, printable, rfc3339};

/// Runs `fs locks`, which prints one line for each holder of each lock.
pub(crate) async fn list(fs: &Client, out: &mut Output) -> Result<u8, FsError> {
    let mut locks = fs.locks().await?;
    locks.sort_by(|a, b| a.request.path.cmp(&b.request.path));
    let header = ["PATH", "MODE", "HOST", "USER", "SESSION", "SINCE"];
    let mut rows = vec![header.map(str::to_owned)];
    for lock in locks {
        let request = &lock.request;
        if out.is_json() {
            out.object(&json!({
                "path": request.path.as_str(),
                "mode": request.mode.as_str(),
                "host": request.host,
                "user": lock.user,
                "session": lock.session.get(),
                "since": rfc3339(lock.since),
            }))?;
        } else {
            rows.push([
                printable(request.path.as_str()),
                request.mode.as_str().to_owned(),
                printable(&request.host),
                printable(&lock.user),
                lock.session.to_string(),
                local_time(lock.since),
            ]);
        }
    }
    if rows.len() > 1 {
        out.lines(columns(&rows))?;
    } else if !out.is_json() {
        out.line("no locks")?;
    }
    Ok(0)
}

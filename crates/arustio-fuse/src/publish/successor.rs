//! Stops an old job from overwriting its successor's file.
//!
//! A hung job closes its files when it is killed, which looks like any other `close`. It differs from
//! a concurrent writer only in that it has not written for a while.

use std::sync::Arc;
use std::time::Duration;

use arustio_client::{ErrorKind, FsError, OpenOptions};
use arustio_types::Timestamp;
use arustio_types::meta::FileStatus;
use futures::TryStreamExt as _;

use crate::errno::disk_full;
use crate::namespace::Namespace;
use crate::staging::state::WriteMode;
use crate::staging::{Change, Staging};

/// The longest time between a file's last write and its `close` for which it still replaces a version
/// that another writer has stored since it was opened.
const MAX_IDLE_TO_REPLACE: Duration = Duration::from_secs(2);
/// Up to this difference from the store's time, which has whole seconds, the local clock is the better
/// estimate of the store's.
const MAX_CLOCK_DIFFERENCE: Duration = Duration::from_secs(2);

/// Fails if the writer of `staging` was idle until its publish was `requested`, and would replace a
/// version that another writer has stored since the file was opened.
pub(super) async fn check(
    namespace: &Namespace,
    staging: &Staging,
    requested: Timestamp,
) -> Result<(), FsError> {
    let (base, opened) = {
        let record = staging.record();
        let is_idle = requested.since(record.last_write) > MAX_IDLE_TO_REPLACE;
        match &record.base {
            Some(base) if is_idle && record.has_successor => {
                (Arc::clone(base), record.truncated_at)
            }
            _ => return Ok(()),
        }
    };
    // An external version can be older than the `open`, which may have used cached metadata.
    if base.is_written_directly() {
        let store_time = namespace.support.store_time(&base).await?;
        if predates(base.modified, store_time, opened, namespace.host.now()) {
            return Ok(());
        }
    }
    let message = format!(
        "another client has written the file since it was opened, and its version is kept because \
         the last write on this mount was more than {MAX_IDLE_TO_REPLACE:?} ago; to replace that \
         version, write the file again"
    );
    Err(FsError::new(ErrorKind::Conflict, message))
}

/// Orders a truncation whose `close` has returned before the appends that other hosts have made
/// since, by copying them from `newest` into `staging`. Returns `false` in any other situation. The
/// file must have no writers.
pub(super) async fn keep_later_appends(
    namespace: &Namespace,
    staging: &Staging,
    newest: &FileStatus,
) -> Result<bool, FsError> {
    let start = {
        let record = staging.record();
        let is_deferred =
            record.last_write == Timestamp::default() && record.state.mode() == WriteMode::Replace;
        match &record.base {
            Some(base) if is_deferred && !record.has_successor && base.id == newest.id => base.size,
            _ => return Ok(false),
        }
    };
    let options = OpenOptions::new().version(Arc::new(newest.clone()));
    let reader = namespace.fs.open_with(&newest.path, options).await?;
    let mut appends = reader.stream(start.min(newest.size)..newest.size);
    while let Some(bytes) = appends.try_next().await? {
        let applied = staging.apply(Change::Write(0, &bytes), WriteMode::Append, newest.modified);
        applied.map_err(|_| disk_full())?;
    }
    let state = &mut staging.record().state;
    state.extend_publish(state.size());
    Ok(true)
}

/// Returns whether the store's time `modified` is before the local time `opened`. `store_now` and `now`
/// are the current times on the two clocks.
fn predates(
    modified: Timestamp,
    store_now: Option<Timestamp>,
    opened: Timestamp,
    now: Timestamp,
) -> bool {
    let is_skewed = |it: &Timestamp| it.since(now).max(now.since(*it)) > MAX_CLOCK_DIFFERENCE;
    store_now.filter(is_skewed).unwrap_or(now).since(modified) > now.since(opened)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn an_external_version_is_ordered_even_if_the_stores_clock_is_an_hour_off() {
        let at = |seconds| Timestamp::default().plus(Duration::from_secs(seconds));
        for store_now in [6_400, 10_000, 13_600] {
            let is_older = |age| {
                predates(
                    at(store_now - age),
                    Some(at(store_now)),
                    at(9_990),
                    at(10_000),
                )
            };
            assert!(is_older(15) && !is_older(5), "{store_now}");
        }
    }
}

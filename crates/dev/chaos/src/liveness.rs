//! Checks that the system recovers without an operator: after each fault, and completely at the end.

use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;
use std::time::Duration;

use anyhow::{Context as _, Result, bail, ensure};
use arustio_client::{FileSystem as _, Freshness, FsPath, ListOptions, RecoveryControl as _};
use arustio_meta::testing::history::Call;
use arustio_testkit::processes;
use arustio_testkit::wait::retry_until;
use futures::future::try_join_all;
use futures::{StreamExt as _, TryStreamExt as _, stream};
use object_store::{ObjectStore as _, ObjectStoreExt as _};
use tokio::time::Instant;

use crate::agent::{Interface, call_library};
use crate::client::Client;
use crate::content;
use crate::history::{NAMES, Subject};
use crate::operation::{COUNTER_FILE, LOCK_FILE, Operation, ROOT, Reply};
use crate::testbed::{BUCKET, STATIC_FILES, Testbed, static_file};
use crate::workload::Recorder;

/// How many files or directories are checked concurrently.
const CONCURRENCY: usize = 8;
/// How many files are read from the cache after each fault. They are usually on both block nodes.
const CACHE_PROBE_FILES: usize = 4;

/// Waits until every client has written a new file and read an old one, and all servers are healthy.
/// The write of a client with a `read` grant must be denied.
pub(crate) async fn wait_for_service(
    testbed: &Testbed,
    recorder: &Recorder,
    deadline: Instant,
) -> Result<()> {
    let probes = testbed.clients.iter().map(async |client| {
        let probed = probe(client, recorder, deadline).await;
        probed.with_context(|| format!("{} did not recover", client.host.name))
    });
    try_join_all(probes).await?;
    retry_until(deadline, || testbed.cluster.check_health(&testbed.admin))
        .await
        .context("the servers did not recover")
}

/// Waits until every library client reads from the block nodes. A client whose block token is
/// rejected reads from the store instead, which no other check would notice.
pub(crate) async fn wait_for_cache(
    testbed: &Testbed,
    recorder: &Recorder,
    deadline: Instant,
) -> Result<()> {
    let mut clients = testbed.clients.clone();
    clients.retain(|client| client.config.interface == Interface::Library);
    // A reader's misses are not cached, so the writers go first.
    clients.sort_by_key(|client| !client.config.may_write);
    let reads = (0..CACHE_PROBE_FILES).map(async |_| {
        let token = recorder.token() % STATIC_FILES;
        let path = static_file(token);
        // A retry starts again with the writers. While they avoid a node that has failed, they fill
        // another node than the one that the reader queries.
        let read_with_all = || async {
            for client in &clients {
                let reply = attempt(client, Operation::ReadCached { path: path.clone() }).await;
                let reply =
                    reply.with_context(|| format!("{} cannot use the cache", client.host.name))?;
                if reply != Reply::Content(token) {
                    return Ok(Some(reply));
                }
            }
            Ok(None)
        };
        match retry_until(deadline, read_with_all).await? {
            Some(wrong) => bail!("{path} read as {wrong:?}"),
            None => Ok(()),
        }
    });
    try_join_all(reads).await.map(drop)
}

/// Runs `operation`, and fails if it should be retried. A violation or a denial must not be retried,
/// so it is returned like a success.
async fn attempt(client: &Client, operation: Operation) -> Result<Reply> {
    match client.call(operation).await {
        Reply::Failed(message) | Reply::Unknown(message) => bail!(message),
        reply => Ok(reply),
    }
}

async fn probe(client: &Client, recorder: &Recorder, deadline: Instant) -> Result<()> {
    let call = |operation| attempt(client, operation);
    let write = || {
        let token = recorder.token();
        call(Operation::Write {
            path: format!("probes/{token}"),
            token,
            overwrite: true,
        })
    };
    let reply = retry_until(deadline, write).await?;
    let is_expected = if client.config.may_write {
        reply == Reply::Done
    } else {
        matches!(reply, Reply::Denied(_))
    };
    ensure!(is_expected, "a write returned {reply:?}");
    let token = recorder.token() % STATIC_FILES;
    let path = static_file(token);
    let reply = retry_until(deadline, || call(Operation::Read { path: path.clone() })).await?;
    ensure!(reply == Reply::Content(token), "{path} read as {reply:?}");
    Ok(())
}

/// Waits until every operation has returned and the metadata service records no intent or effect.
pub(crate) async fn wait_until_idle(
    testbed: &Testbed,
    recorder: &Recorder,
    deadline: Instant,
) -> Result<()> {
    retry_until(deadline, async || {
        let pending = testbed.admin_fs.pending().await?;
        ensure!(pending.is_empty(), "still pending: {pending:#?}");
        if let Some((history, record)) = recorder.in_flight().first() {
            bail!(
                "{}: {record}",
                recorder.histories.lock()[*history].directory
            );
        }
        Ok(())
    })
    .await
}

/// Checks that the namespace and the bucket have the same files with the same bytes. Returns their number.
pub(crate) async fn compare_with_bucket(testbed: &Testbed, deadline: Instant) -> Result<usize> {
    let bucket = processes::bucket(&testbed.store.endpoint, BUCKET)?;
    let root = FsPath::new(ROOT)?;
    // An ordinary listing would sync with the bucket first, which would hide any difference.
    let options = ListOptions::new()
        .recursive(true)
        .freshness(Freshness::StaleOk);
    let files = retry_until(deadline, async || {
        let mut files = BTreeMap::new();
        let mut directories = BTreeSet::new();
        let mut entries = testbed.fs.list(&root, options.clone());
        while let Some(entry) = entries.try_next().await? {
            let path = entry.path.relative_to(&root).unwrap_or_default().to_owned();
            if entry.is_dir() {
                directories.insert(path);
            } else {
                files.insert(path, entry.size);
            }
        }
        let objects = bucket.list(None);
        let objects = objects.map_ok(|object| (object.location.to_string(), object.size));
        compare_listings(&files, &directories, objects.try_collect().await?)?;
        Ok(files)
    })
    .await?;
    let compare = async |path: &String| {
        let (stored, read) = retry_until(deadline, async || {
            let stored = bucket.get(&path.as_str().into()).await?.bytes().await?;
            let read = Operation::Read { path: path.clone() };
            Ok((stored, call_library(&testbed.fs, &read).await?))
        })
        .await
        .with_context(|| format!("cannot read {path}"))?;
        let token = content::verify(&stored).with_context(|| format!("the object {path}"))?;
        ensure!(
            read == Reply::Content(token),
            "{path} has token {token} in the bucket, but reads as {read:?}"
        );
        Ok(())
    };
    let has_token = |path: &&String| ![COUNTER_FILE, LOCK_FILE].contains(&path.as_str());
    let paths = stream::iter(files.keys().filter(has_token)).map(Ok);
    paths.try_for_each_concurrent(CONCURRENCY, compare).await?;
    Ok(files.len())
}

/// Compares the paths and sizes of `files` with those of `objects`, which include directory markers.
fn compare_listings(
    files: &BTreeMap<String, u64>,
    directories: &BTreeSet<String>,
    mut objects: BTreeMap<String, u64>,
) -> Result<()> {
    objects.retain(|key, size| *size > 0 || !directories.contains(key));
    let only_in = |one: &BTreeMap<String, u64>, other: &BTreeMap<String, u64>| {
        let mut extra = one.clone();
        extra.retain(|path, size| other.get(path) != Some(size));
        extra
    };
    ensure!(
        *files == objects,
        "only in the namespace: {:?}; only in the bucket: {:?}",
        only_in(files, &objects),
        only_in(&objects, files)
    );
    Ok(())
}

/// Reads every path that the recorded histories used, and then deletes or creates it. These
/// operations are recorded too, so the linearizability check also covers the final state.
pub(crate) async fn use_every_name(
    testbed: &Testbed,
    recorder: &Arc<Recorder>,
    deadline: Instant,
) -> Result<()> {
    let histories = recorder.histories.lock().clone();
    let histories = stream::iter(histories.iter().enumerate()).map(Ok);
    let checked = histories.try_for_each_concurrent(CONCURRENCY, async |(index, history)| {
        let mut clients = testbed.clients.clone();
        clients.retain(|client| client.config.may_write);
        if history.subject == Subject::Trees {
            clients.retain(|client| client.config.interface == Interface::Library);
        }
        for name in 0..NAMES.len() {
            let client = &clients[(index + name) % clients.len()];
            let call = async |call| {
                let reply = recorder.call(index, client, call, Duration::ZERO).await;
                ensure!(reply.is_definite(), "{call:?} returned {reply:?}");
                Ok(reply)
            };
            let used = retry_until(deadline, async || {
                let change = match call(Call::Stat(name)).await {
                    Ok(Reply::NotFound) => Call::Create(name, recorder.token()),
                    Ok(_) => Call::Delete(name),
                    // The mount rejects reads of a file that it could not publish, until the
                    // file is written again.
                    Err(_) if history.has_failed_mount_write(&client.host.name, name) => {
                        Call::Write(name, recorder.token())
                    }
                    Err(error) => return Err(error),
                };
                let reply = call(change).await?;
                ensure!(reply == Reply::Done, "{change:?} returned {reply:?}");
                Ok(())
            });
            let path = format!("{}/{}", history.directory, NAMES[name]);
            used.await
                .with_context(|| format!("{} cannot use {path}", client.host.name))?;
        }
        Ok(())
    });
    checked.await
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn missing_extra_and_resized_objects_and_orphaned_markers_are_differences() {
        let compare = |objects: &[(&str, u64)]| {
            let files = BTreeMap::from([("dir/file".to_owned(), 5)]);
            let objects = objects.iter().map(|(key, size)| ((*key).to_owned(), *size));
            compare_listings(&files, &["dir".to_owned()].into(), objects.collect())
        };
        compare(&[("dir", 0), ("dir/file", 5)]).unwrap();
        assert!(compare(&[("dir", 0)]).is_err());
        assert!(compare(&[("dir/file", 6)]).is_err());
        assert!(compare(&[("dir/file", 5), ("dir/extra", 5)]).is_err());
        assert!(compare(&[("dir/file", 5), ("deleted", 0)]).is_err());
    }
}

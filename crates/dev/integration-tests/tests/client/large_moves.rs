//! Renames of objects that the store copies in parts.

use std::num::NonZeroU64;
use std::sync::Arc;
use std::time::Duration;

use arustio_admin::HealthStatus;
use arustio_client::{
    Builder, Client, ErrorKind, FileSystem as _, ObjectsMove, PendingKind, RecoveryControl as _,
    RenameOptions,
};
use arustio_testkit::s3::{FaultAction, FaultRule, ObjectAttributes, Profile, S3Operation};
use arustio_testkit::size::test_size;
use arustio_testkit::test_cluster::{
    BUCKET, HANG_TIMEOUT, TestCluster, eventually, p, with_timeout,
};
use bytes::Bytes;
use tokio::runtime::Handle;
use tokio::sync::Notify;
use tokio::task::JoinHandle;

use crate::client::clients::{
    FileSystemExt as _, KillableClient, PROFILES, SHORT_SESSION_TTL, assert_fails,
};
use crate::client::throttling::default_retry_client;
use crate::skip_time;

pub(super) const PART_BYTES: u64 = 64 << 20;

/// Returns the data of a sparse object of `size` bytes: its own offset, at ten offsets. They
/// are aligned, so that none crosses the boundary of a part.
pub(super) fn extents(size: u64) -> Vec<(u64, Bytes)> {
    let offsets = (0..10).map(|index| (index * (size / 10)).next_multiple_of(16));
    offsets
        .map(|offset| (offset, offset.to_string().into()))
        .collect()
}

pub(super) fn put_large(cluster: &TestCluster, key: &str, size: u64) {
    cluster
        .bucket()
        .put_sparse(BUCKET, key, size, &extents(size));
}

/// Asserts that `key` has the contents that [`put_large`] writes, and that no upload is left.
pub(super) fn assert_large(cluster: &TestCluster, key: &str, size: u64) {
    let bucket = cluster.bucket();
    assert_eq!(bucket.stat(BUCKET, key).unwrap().len, size);
    assert_eq!(bucket.extents(BUCKET, key).unwrap(), extents(size));
    assert_eq!(bucket.uploads(BUCKET), []);
}

pub(super) fn on_parts(action: FaultAction) -> FaultRule {
    FaultRule::new(action).on(S3Operation::UploadPartCopy)
}

async fn wait_for_progress(fs: &Client, copied: u64, size: u64) {
    eventually(async || {
        let pending = fs.pending_ops().await;
        let mut copies = pending.iter().filter_map(|item| item.progress.as_ref());
        match copies.find(|progress| progress.upload_id.is_some()) {
            Some(progress) if (progress.copied, progress.size) == (copied, size) => Ok(()),
            other => Err(format!("{other:?}")),
        }
    })
    .await;
}

async fn rename(fs: &Client, from: &str, to: &str, objects: ObjectsMove) {
    let options = RenameOptions::new().objects(objects);
    fs.rename_with(&p(from), &p(to), options).await.unwrap();
}

/// A session TTL that outlasts all the time that a test skips.
const LONG_SESSION_TTL: Duration = Duration::from_secs(3600);
const PENDING_WAIT: Duration = Duration::from_secs(90);

/// A move from `a` to `b` whose parts the store copies only when the test allows it.
struct SteppedMove {
    cluster: TestCluster,
    fs: Client,
    task: JoinHandle<()>,
    copied: u64,
    suffix: &'static str,
}

impl SteppedMove {
    const SIZE: u64 = 5 * PART_BYTES;

    async fn start() -> Self {
        Self::start_with("", &[]).await
    }

    /// Appends `suffix` to the key of the large object, and also creates the `small` objects.
    async fn start_with(suffix: &'static str, small: &[&str]) -> Self {
        let (cluster, _) = TestCluster::mounted().await;
        let fs = cluster
            .client_with(|config| {
                config.session_ttl = LONG_SESSION_TTL;
                config.store_timeout = HANG_TIMEOUT;
            })
            .await;
        put_large(&cluster, &format!("a{suffix}"), Self::SIZE);
        for key in small {
            cluster.put(key, "small");
        }
        cluster.fault(on_parts(FaultAction::SlowDown));
        let mover = fs.clone();
        // The timeout of the `mv` helper would expire during the skipped time.
        let task = tokio::spawn(async move { mover.rename("/data/a", "/data/b").await.unwrap() });
        wait_for_progress(&fs, 0, Self::SIZE).await;
        Self {
            cluster,
            fs,
            task,
            copied: 0,
            suffix,
        }
    }

    /// Returns a new client, and a notification for each wait that it reports.
    async fn other_client(&self) -> (Client, Arc<Notify>) {
        let mut config = self.cluster.client_config();
        config.session_ttl = LONG_SESSION_TTL;
        config.pending_wait = PENDING_WAIT;
        let is_waiting = Arc::new(Notify::new());
        let notifier = Arc::clone(&is_waiting);
        let builder = Builder::isolated()
            .config(config)
            .runtime(Handle::current());
        let builder = builder.notice(Arc::new(move |_: &str| notifier.notify_one()));
        let fs = builder.connect().await.unwrap();
        (fs, is_waiting)
    }

    async fn copy_one_part(&mut self) {
        self.cluster.s3.faults().clear();
        self.cluster.fault(on_parts(FaultAction::SlowDown).skip(1));
        self.copied += PART_BYTES;
        wait_for_progress(&self.fs, self.copied, Self::SIZE).await;
    }

    async fn finish(&mut self) {
        self.cluster.s3.faults().clear();
        with_timeout(&mut self.task).await.unwrap();
        assert_large(&self.cluster, &format!("b{}", self.suffix), Self::SIZE);
    }
}

#[tokio::test]
async fn a_command_outwaits_pending_wait_only_while_the_copy_makes_progress() {
    let mut moving = SteppedMove::start().await;
    let (fs, is_waiting) = moving.other_client().await;

    let stall = async {
        with_timeout(is_waiting.notified()).await;
        skip_time(PENDING_WAIT).await;
    };
    let (written, ()) = tokio::join!(fs.write("/data/a", "next"), stall);
    let error = written.unwrap_err();
    assert!(
        error.to_string().contains("still in progress after 90 s"),
        "{error}"
    );

    let progress = async {
        with_timeout(is_waiting.notified()).await;
        for _ in 0..4 {
            skip_time(PENDING_WAIT / 3).await;
            moving.copy_one_part().await;
        }
        moving.finish().await;
    };
    let (written, ()) = tokio::join!(fs.write("/data/a", "next"), progress);
    written.unwrap();
    assert_eq!(moving.cluster.object("a").unwrap(), "next");
}

#[tokio::test]
async fn the_old_key_of_a_small_file_is_free_before_a_large_one_has_moved() {
    let mut moving = SteppedMove::start_with("/large", &["a/small"]).await;
    eventually(async || {
        let pending = moving.fs.pending_ops().await;
        let copies = pending.iter().filter(|item| item.progress.is_some());
        (copies.count() == 1).then_some(()).ok_or("not copied")
    })
    .await;
    skip_time(Duration::from_secs(5)).await;
    moving.fs.write_new("/data/a/small", "next").await.unwrap();
    assert!(!moving.task.is_finished());
    moving.finish().await;
    assert_eq!(moving.cluster.object("a/small").unwrap(), "next");
    assert_eq!(moving.cluster.object("b/small").unwrap(), "small");
}

#[tokio::test]
async fn a_command_outwaits_pending_wait_behind_a_queued_directory_move() {
    let mut moving = SteppedMove::start_with("/large", &["new/small"]).await;
    rename(&moving.fs, "/data/new", "/data/a", ObjectsMove::ByClient).await;
    let (fs, is_waiting) = moving.other_client().await;
    let progress = async {
        with_timeout(is_waiting.notified()).await;
        for _ in 0..4 {
            skip_time(PENDING_WAIT / 3).await;
            moving.copy_one_part().await;
        }
        moving.finish().await;
    };
    let third = rename(&fs, "/data/a", "/data/c", ObjectsMove::BeforeReturn);
    tokio::join!(third, progress);
    assert_eq!(moving.cluster.object("c/small").unwrap(), "small");
}

#[tokio::test]
async fn a_large_move_does_not_delay_the_other_work_of_a_server() {
    const SIZE: u64 = 2 * PART_BYTES;
    let (cluster, _) = TestCluster::mounted_with(Profile::Aws, |config| {
        config.recovery.enabled = true;
        config.recovery.interval = Duration::from_millis(10);
    })
    .await;
    let fs = cluster
        .client_with(|config| config.session_ttl = LONG_SESSION_TTL)
        .await;
    put_large(&cluster, "a", SIZE);
    cluster.put("c", "small");
    let hang = cluster.fault(on_parts(FaultAction::Hang));
    rename(&fs, "/data/a", "/data/b", ObjectsMove::ByServer).await;
    cluster.wait_for_fault(hang).await;
    skip_time(Duration::from_secs(5)).await;
    // The second move shows that the end of the first does not make the server wait either.
    for (from, to) in [("/data/c", "/data/d"), ("/data/d", "/data/e")] {
        rename(&fs, from, to, ObjectsMove::ByServer).await;
        eventually(async || match &fs.pending_ops().await[..] {
            [large] if large.subject == "/data/b" && large.last_error.is_none() => Ok(()),
            items => Err(format!("{items:?}")),
        })
        .await;
    }
    assert_eq!(cluster.keys(), ["a", "e"]);
}

#[tokio::test]
async fn a_rejected_move_without_a_source_does_not_hide_the_objects_at_its_keys() {
    let (cluster, fs) = TestCluster::mounted().await;
    cluster.put("a", "first");
    rename(&fs, "/data/a", "/data/b", ObjectsMove::ByServer).await;
    cluster.put("b", "second");
    cluster.put("a", "third");
    let report = fs.settle_pending().await.unwrap();
    assert_eq!(
        (report.failed.len(), report.lost.len()),
        (0, 1),
        "{report:?}"
    );
    fs.sync_all("/data").await;
    assert_eq!(fs.read_to_string("/data/b").await.unwrap(), "second");
    assert_eq!(fs.read_to_string("/data/a").await.unwrap(), "third");
}

#[tokio::test]
async fn a_stalled_move_degrades_health_until_it_makes_progress() {
    let mut moving = SteppedMove::start().await;
    let admin = moving.cluster.admin();
    let stalled = async || {
        let overview = admin.overview().await.unwrap();
        assert!(overview.summary.is_some(), "{overview:?}");
        let mut reasons = overview.health.reasons.into_iter();
        reasons
            .find(|reason| reason.code == "move_stalled")
            .map(|reason| reason.status)
    };
    for _ in 0..2 {
        assert_eq!(stalled().await, None);
        skip_time(Duration::from_secs(60)).await;
    }
    assert_eq!(stalled().await, Some(HealthStatus::Degraded));
    moving.copy_one_part().await;
    assert_eq!(stalled().await, None);
    moving.finish().await;
}

#[tokio::test]
async fn a_huge_object_moves_in_the_store_and_only_failed_parts_are_retried() {
    // Both sizes exceed the 5 GiB that one request can copy.
    let size: u64 = test_size(5_400_000_000, 100_000_000_000);
    for profile in PROFILES {
        let (cluster, _) = TestCluster::mounted_with(profile, |_| ()).await;
        let fs = default_retry_client(&cluster).await;
        put_large(&cluster, "a", size);
        let rate = cluster.s3.copy_rate();
        rate.set(NonZeroU64::new(8_000_000_000));
        let before = rate.bytes_started();
        let failing = on_parts(FaultAction::InternalError).skip(test_size(10, 700));
        cluster.fault(failing.times(test_size(4, 40)));
        cluster.fault(
            on_parts(FaultAction::ApplyThenReset)
                .skip(test_size(20, 1400))
                .times(3),
        );
        let busy = FaultRule::new(FaultAction::SlowDown).times(4);
        cluster.fault(busy.on(S3Operation::CompleteMultipartUpload));
        cluster.s3.stats().reset();
        fs.mv("/data/a", "/data/b").await.unwrap();
        assert_large(&cluster, "b", size);
        assert_eq!(cluster.keys(), ["b"]);
        assert_eq!(rate.bytes_started() - before, size + 3 * PART_BYTES);
        let total = cluster.s3.stats().snapshot().total();
        assert!(
            total.bytes_in + total.bytes_out < test_size(128 << 10, 2 << 20),
            "{total:?}"
        );
    }
}

#[tokio::test]
async fn a_copy_that_misses_its_deadline_is_repeated_in_parts() {
    let (cluster, _) = TestCluster::mounted().await;
    let fs = cluster
        .client_with(|config| {
            config.session_ttl = SHORT_SESSION_TTL;
            config.store_timeout = HANG_TIMEOUT;
        })
        .await;
    put_large(&cluster, "a", PART_BYTES);
    let hang = cluster.fault(FaultRule::new(FaultAction::Hang).on(S3Operation::CopyObject));
    fs.mv("/data/a", "/data/b").await.unwrap();
    assert_large(&cluster, "b", PART_BYTES);
    assert_eq!(cluster.s3.faults().hits(hang), 1);
}

#[tokio::test]
async fn the_copies_of_a_directory_share_one_window_and_block_no_other_request() {
    let (cluster, fs) = TestCluster::mounted().await;
    for index in 0..100 {
        put_large(&cluster, &format!("a/{index}"), 4 * PART_BYTES);
    }
    cluster.put("small", "bytes");
    let hang = cluster.fault(on_parts(FaultAction::Hang));
    let mover = fs.clone();
    let moving = tokio::spawn(async move { mover.mv("/data/a", "/data/b").await });
    eventually(async || {
        let uploads = cluster.bucket().uploads(BUCKET).len();
        let parts = cluster.s3.faults().hits(hang);
        (uploads == 100 && parts >= 8)
            .then_some(())
            .ok_or("not started")
    })
    .await;
    fs.mv("/data/small", "/data/moved").await.unwrap();
    assert_eq!(cluster.s3.faults().hits(hang), 8);
    moving.abort();
}

#[tokio::test]
async fn progress_is_listed_and_a_killed_executor_leaves_no_upload() {
    const SIZE: u64 = 3 * PART_BYTES;
    let scenario = |parts: u64| async move {
        let (cluster, fs) = TestCluster::mounted().await;
        put_large(&cluster, "a", SIZE);
        let hang = on_parts(FaultAction::Hang).on(S3Operation::CompleteMultipartUpload);
        cluster.fault(hang.skip(parts));
        let victim = KillableClient::connect(&cluster).await;
        let mover = victim.fs.clone();
        victim.start(async move { mover.mv("/data/a", "/data/b").await });
        wait_for_progress(&fs, parts * PART_BYTES, SIZE).await;
        victim.kill().await;
        cluster.s3.faults().clear();
        fs.take_over_all().await;
        assert_large(&cluster, "b", SIZE);
        assert_eq!(cluster.keys(), ["b"]);
    };
    futures::future::join_all((0..=3).map(scenario)).await;
}

#[tokio::test]
async fn a_source_that_is_replaced_between_two_parts_is_not_mixed() {
    const SIZE: u64 = 3 * PART_BYTES;
    for profile in [Profile::Aws, Profile::R2, Profile::NoPreconditions] {
        for new_size in [SIZE + 1000, 1000] {
            let (cluster, _) = TestCluster::mounted_with(profile, |_| ()).await;
            let fs = default_retry_client(&cluster).await;
            put_large(&cluster, "a", SIZE);
            let busy = cluster.fault(on_parts(FaultAction::SlowDown).skip(1));
            let replace = async {
                cluster.wait_for_fault(busy).await;
                put_large(&cluster, "a", new_size);
                cluster.s3.faults().clear();
            };
            let (moved, ()) = tokio::join!(fs.mv("/data/a", "/data/b"), replace);
            let error = assert_fails(moved, ErrorKind::Conflict);
            assert!(error.to_string().contains("was replaced"), "{error}");
            assert_eq!(cluster.keys(), ["a"]);
            assert_large(&cluster, "a", new_size);
            assert_eq!(fs.pending_ops().await[0].kind, PendingKind::LostFile);
        }
    }
}

#[tokio::test]
async fn a_store_without_part_copies_still_moves_large_objects() {
    let (cluster, fs) = TestCluster::mounted_with(Profile::Gcs, |_| ()).await;
    put_large(&cluster, "a", 3 * PART_BYTES);
    fs.mv("/data/a", "/data/b").await.unwrap();
    cluster.s3.stats().reset();
    fs.mv("/data/b", "/data/c").await.unwrap();
    assert_large(&cluster, "c", 3 * PART_BYTES);
    assert_eq!(
        cluster
            .s3
            .stats()
            .snapshot()
            .requests(S3Operation::UploadPartCopy),
        0
    );
}

#[tokio::test]
async fn a_rejected_copy_names_its_cause_and_leaves_no_upload() {
    let causes = [
        (Some(S3Operation::UploadPartCopy), "on the copy source"),
        (Some(S3Operation::GetObjectTagging), "s3:GetObjectTagging"),
        (
            Some(S3Operation::CreateMultipartUpload),
            "s3:PutObjectTagging",
        ),
        (None, "is archived"),
    ];
    let (cluster, fs) = TestCluster::mounted_with(Profile::Minio, |_| ()).await;
    for (denied, cause) in causes {
        cluster.s3.faults().clear();
        let attributes = ObjectAttributes {
            tags: [("retain".to_owned(), "forever".to_owned())].into(),
            ..ObjectAttributes::default()
        };
        cluster
            .bucket()
            .put_with_attributes(BUCKET, "a", vec![1; 1 << 20], attributes);
        if let Some(operation) = denied {
            cluster.fault(FaultRule::new(FaultAction::Deny).on(operation));
        } else {
            cluster.bucket().archive(BUCKET, "a");
        }
        let error = assert_fails(
            fs.mv("/data/a", "/data/b").await,
            ErrorKind::PermissionDenied,
        );
        assert!(error.to_string().contains(cause), "{error}");
        assert_eq!(cluster.keys(), ["a"]);
        assert_eq!(fs.names("/data").await, ["a"]);
        assert_eq!(cluster.bucket().uploads(BUCKET), []);
    }
}

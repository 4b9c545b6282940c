//! Tests that operations survive a store outage, and that an operation that still fails never
//! leaves its path blocked.
//!
//! The server does not recover pending operations here, so only clients can complete them.

use std::sync::Arc;
use std::time::Duration;

use arustio_client::types::meta::Command;
use arustio_client::{
    Client, CreateOptions, ErrorKind, FileSystem as _, MkdirOptions, ObjectsMove, Precondition,
    RecoveryControl as _, RenameOptions, Result,
};
use arustio_testkit::s3::{FaultAction, FaultRule, Profile, S3Operation};
use arustio_testkit::test_cluster::{
    BUCKET, HANG_TIMEOUT, TestCluster, eventually, p, with_timeout,
};
use tokio::sync::Notify;

use crate::client::clients::{
    CommandLoss, FileSystemExt as _, KillableClient, assert_fails, client_with_hook,
    client_with_loss, multipart_content,
};
use crate::client::quick_clusters::mounted_as;

/// The number of store requests that fail in a simulated outage. It exceeds the three attempts that
/// every request gets.
const OUTAGE_REQUESTS: u64 = 4;

async fn retrying_client(cluster: &TestCluster, late_request: Duration) -> Client {
    let client = cluster.client_with(|config| {
        config.store_timeout = HANG_TIMEOUT;
        config.late_request = late_request;
        // The allowance for clock skew grows with `late_request` and is taken from the lease.
        config.session_ttl += late_request;
    });
    client.await
}

/// Runs `operation` while the first store requests of type `request` fail with `action`, and checks
/// that it still succeeds.
async fn outlasts<T: std::fmt::Debug>(
    cluster: &TestCluster,
    action: FaultAction,
    request: S3Operation,
    operation: impl Future<Output = Result<T>>,
) {
    let rule = cluster.fault(FaultRule::new(action).on(request).times(OUTAGE_REQUESTS));
    let result = with_timeout(operation).await;
    assert!(result.is_ok(), "{action:?} on {request}: {result:?}");
    let hits = cluster.s3.faults().remove(rule);
    assert_eq!(hits, Some(OUTAGE_REQUESTS), "{action:?} on {request}");
}

/// The cases run concurrently, because each waits for the deadline of a `PUT`.
#[tokio::test]
async fn a_write_that_misses_its_deadline_is_repeated_as_an_upload() {
    let (cluster, other) = TestCluster::mounted().await;
    let fs = retrying_client(&cluster, Duration::ZERO).await;
    fs.write_new("/data/old", "old").await.unwrap();
    let bytes = "0123456789".repeat(20_000);
    let hang = cluster.fault(FaultRule::new(FaultAction::Hang).on(S3Operation::PutObject));
    let on_part = |action| FaultRule::new(action).on(S3Operation::UploadPart);
    cluster.fault(on_part(FaultAction::BadRequest).key_prefix("rejected"));
    let busy = cluster.fault(on_part(FaultAction::SlowDown).key_prefix("taken"));
    let interfere = async {
        cluster.wait_for_fault(busy).await;
        cluster.put("taken", "foreign");
        cluster.s3.faults().remove(busy);
    };
    let (created, replaced, rejected, taken, ()) = tokio::join!(
        fs.write_new("/data/new", &bytes),
        fs.overwrite("/data/old", &bytes),
        fs.write_new("/data/rejected", &bytes),
        fs.write_new("/data/taken", &bytes),
        interfere,
    );
    for (key, written) in [("new", created), ("old", replaced)] {
        assert_eq!(written.unwrap().status.size, bytes.len() as u64);
        assert!(cluster.object(key).unwrap() == bytes);
    }
    assert_ne!(rejected.unwrap_err().kind(), ErrorKind::Unknown);
    assert_eq!(cluster.object("rejected"), None);
    assert_fails(taken, ErrorKind::AlreadyExists);
    assert_eq!(cluster.object("taken").unwrap(), "foreign");
    assert_eq!(cluster.s3.faults().hits(hang), 4);
    other.wait_until_no_pending_ops().await;
    assert_eq!(cluster.bucket().uploads(BUCKET), []);
}

#[tokio::test]
async fn writes_outlast_an_outage_at_every_request() {
    use S3Operation::{
        CompleteMultipartUpload, CreateMultipartUpload, HeadObject, PutObject, UploadPart,
    };
    let run = async |action| {
        let (cluster, other) = TestCluster::mounted().await;
        let fs = retrying_client(&cluster, Duration::ZERO).await;
        for request in [PutObject, HeadObject] {
            let bytes = request.name();
            outlasts(&cluster, action, request, fs.overwrite("/data/f", bytes)).await;
            assert_eq!(other.read_to_string("/data/f").await.unwrap(), bytes);
        }
        for request in [CreateMultipartUpload, UploadPart, CompleteMultipartUpload] {
            let bytes = multipart_content() + request.name();
            outlasts(&cluster, action, request, fs.overwrite("/data/f", &bytes)).await;
            assert!(cluster.object("f").unwrap() == bytes);
        }
        other.wait_until_no_pending_ops().await;
        assert_eq!(cluster.bucket().uploads(BUCKET), []);
    };
    tokio::join!(run(FaultAction::SlowDown), run(FaultAction::Reset));
}

#[tokio::test]
async fn mkdir_rename_delete_and_symlink_outlast_an_outage() {
    use S3Operation::{CopyObject, DeleteObject, DeleteObjects, HeadObject, PutObject};
    let run = async |action| {
        let (cluster, other) = TestCluster::mounted().await;
        let fs = retrying_client(&cluster, Duration::ZERO).await;
        for name in ["a", "b", "c", "t/1", "t/2"] {
            other
                .write_new(&format!("/data/{name}"), name)
                .await
                .unwrap();
        }
        let dir = p("/data/d");
        let link = p("/data/l");
        let mkdir = fs.mkdir(&dir, MkdirOptions::default());
        outlasts(&cluster, action, PutObject, mkdir).await;
        let symlink = fs.symlink_with("a", &link, CreateOptions::default());
        outlasts(&cluster, action, PutObject, symlink).await;
        outlasts(&cluster, action, HeadObject, fs.mv("/data/a", "/data/x")).await;
        outlasts(&cluster, action, CopyObject, fs.mv("/data/x", "/data/y")).await;
        outlasts(&cluster, action, HeadObject, fs.rm("/data/b")).await;
        outlasts(&cluster, action, DeleteObject, fs.rm("/data/c")).await;
        cluster.fault(FaultRule::new(action).on(DeleteObjects));
        let rule = cluster.fault(
            FaultRule::new(action)
                .on(DeleteObject)
                .times(OUTAGE_REQUESTS),
        );
        fs.rm_r("/data/t").await.unwrap();
        assert_eq!(cluster.s3.faults().hits(rule), OUTAGE_REQUESTS);
        other.wait_until_no_pending_ops().await;
        assert_eq!(cluster.keys(), ["d/", "l", "y"]);
        assert_eq!(other.read_to_string("/data/y").await.unwrap(), "a");
    };
    tokio::join!(run(FaultAction::SlowDown), run(FaultAction::Reset));
}

#[tokio::test]
async fn a_permission_error_is_not_retried() {
    let (cluster, _) = TestCluster::mounted().await;
    let fs = retrying_client(&cluster, Duration::ZERO).await;
    let rule = cluster.fault(FaultRule::new(FaultAction::Deny).on(S3Operation::PutObject));
    assert_fails(
        fs.write_new("/data/f", "x").await,
        ErrorKind::PermissionDenied,
    );
    // The UFS layer resends a denied PUT once with a signed body, which some policies require.
    assert_eq!(cluster.s3.faults().hits(rule), 2);
    assert_eq!(fs.pending_ops().await, []);
}

#[tokio::test]
async fn a_successful_retry_returns_immediately_but_keeps_the_name_until_expiry() {
    let (cluster, other) = TestCluster::mounted().await;
    other.write_new("/data/old", "x").await.unwrap();
    // Longer than the test may take, so an operation that waited for the expiry would fail it.
    let fs = retrying_client(&cluster, 5 * HANG_TIMEOUT).await;
    let put = S3Operation::PutObject;
    let delete = S3Operation::DeleteObject;
    let reset = FaultAction::Reset;
    let dir = p("/data/d");
    outlasts(&cluster, reset, put, fs.write_new("/data/f", "new")).await;
    let mkdir = fs.mkdir(&dir, MkdirOptions::default());
    outlasts(&cluster, reset, put, mkdir).await;
    outlasts(&cluster, reset, delete, fs.rm("/data/old")).await;
    assert_eq!(cluster.keys(), ["d/", "f"]);
    for client in [&fs, &other] {
        assert_eq!(client.settle_pending().await.unwrap().finished, 0);
    }
    assert_eq!(other.pending_ops().await.len(), 3);
}

#[tokio::test]
async fn a_write_in_doubt_that_finds_a_foreign_object_is_unknown() {
    let (cluster, other) = TestCluster::mounted().await;
    let fs = retrying_client(&cluster, Duration::ZERO).await;
    let put = |action| FaultRule::new(action).on(S3Operation::PutObject);
    cluster.fault(put(FaultAction::ApplyThenReset).times(1));
    let outage = cluster.fault(put(FaultAction::SlowDown));
    let overwrite = async {
        cluster.wait_for_fault(outage).await;
        assert_eq!(cluster.object("f").unwrap(), "ours");
        cluster.put("f", "theirs");
        cluster.s3.faults().clear();
    };
    let (written, ()) = tokio::join!(fs.write_new("/data/f", "ours"), overwrite);
    assert_fails(written, ErrorKind::Unknown);
    other.wait_until_no_pending_ops().await;
    assert_eq!(cluster.object("f").unwrap(), "theirs");
}

#[tokio::test]
async fn the_namespace_shows_the_winner_after_a_conflict() {
    for (profile, old) in [
        (Profile::Aws, "old".to_owned()),
        (Profile::Minio, multipart_content()),
    ] {
        let (cluster, fs) = mounted_as(profile).await;
        // The writer's own client has the headers cached; the other one has to request them.
        for client in [fs.clone(), cluster.client().await] {
            let options = CreateOptions::new().precondition(Precondition::Version(
                fs.overwrite("/data/f", &old).await.unwrap().content,
            ));
            let mut writer = client.create_with(&p("/data/f"), options).await.unwrap();
            cluster.put("f", "theirs");
            let edit = async {
                writer.write_unchanged(old.clone().into()).await?;
                writer.write("more".into()).await?;
                writer.commit().await
            };
            assert!(!assert_fails(edit.await, ErrorKind::Conflict).is_busy());
            let status = fs.stat(&p("/data/f"), Default::default()).await.unwrap();
            assert_eq!(status.size, 6);
            assert_eq!(fs.pending_ops().await, []);
        }
    }
}

#[tokio::test]
async fn a_client_finishes_its_failed_writes_after_an_outage() {
    let (cluster, other) = TestCluster::mounted().await;
    let fs = cluster.client().await;
    let create = async |path| {
        fs.create_with(&p(path), CreateOptions::default())
            .await
            .unwrap()
    };
    let mut stored = create("/data/stored").await;
    let mut upload = create("/data/upload").await;
    stored.write("bytes".into()).await.unwrap();
    upload.write(multipart_content().into()).await.unwrap();
    cluster.fault(
        FaultRule::new(FaultAction::ApplyThenReset)
            .key_prefix("stored")
            .times(1),
    );
    cluster.fault(FaultRule::new(FaultAction::SlowDown));
    assert_fails(stored.commit().await, ErrorKind::Unknown);
    assert_fails(upload.commit().await, ErrorKind::Unavailable);
    assert_eq!(other.pending_ops().await.len(), 2);
    cluster.s3.faults().clear();
    other.wait_until_no_pending_ops().await;
    assert_eq!(other.names("/data").await, ["stored"]);
    assert_eq!(cluster.bucket().uploads(BUCKET), []);
}

#[tokio::test]
async fn another_client_can_complete_an_intent_that_its_live_writer_cannot() {
    let (cluster, other) = TestCluster::mounted().await;
    let fs = cluster.client().await;
    let created = fs
        .create_with(&p("/data/f"), CreateOptions::default())
        .await;
    let mut writer = created.unwrap();
    writer.write(multipart_content().into()).await.unwrap();
    let deny = FaultRule::new(FaultAction::Deny).on(S3Operation::AbortMultipartUpload);
    // The abort and the writer's own recovery fail, and a permission error is not retried.
    let rule = cluster.fault(deny.times(2));
    assert_fails(writer.abort().await, ErrorKind::PermissionDenied);
    eventually(async || match cluster.s3.faults().hits(rule) {
        2 => Ok(()),
        hits => Err(hits),
    })
    .await;
    eventually(async || match other.settle_pending().await.unwrap() {
        report if report.finished == 1 => Ok(()),
        report => Err(format!("{report:?}")),
    })
    .await;
    assert_eq!(cluster.bucket().uploads(BUCKET), []);
    fs.write_new("/data/f", "the writer is still alive")
        .await
        .unwrap();
}

#[tokio::test]
async fn another_client_can_complete_effects_that_their_live_executor_cannot() {
    let (cluster, other) = TestCluster::mounted().await;
    // The lease outlasts the test.
    let fs = cluster
        .client_with(|config| config.session_ttl = 10 * HANG_TIMEOUT)
        .await;
    let deny = FaultRule::new(FaultAction::Deny).on(S3Operation::PutObject);
    let rule = cluster.fault(deny);
    let created = fs.mkdir(&p("/data/d"), MkdirOptions::default()).await;
    assert_fails(created, ErrorKind::PermissionDenied);
    // A failed `settle_pending` releases the effect again.
    assert_eq!(fs.settle_pending().await.unwrap().failed.len(), 1);
    cluster.s3.faults().remove(rule);
    assert_eq!(other.settle_pending().await.unwrap().finished, 1);
    assert_eq!(cluster.keys(), ["d/"]);
}

#[tokio::test]
async fn settle_waits_until_the_last_request_of_released_work_has_expired() {
    let (cluster, other) = TestCluster::mounted().await;
    other.write_new("/data/f", "x").await.unwrap();
    let fs = retrying_client(&cluster, Duration::from_secs(3)).await;
    outlasts(
        &cluster,
        FaultAction::Reset,
        S3Operation::DeleteObject,
        fs.rm("/data/f"),
    )
    .await;
    eventually(async || match &other.pending_ops().await[..] {
        [effect] if effect.last_error.is_none() => Err("not released"),
        _ => Ok(()),
    })
    .await;
    // This stops the client's own retry.
    fs.close().await.unwrap();
    other.settle_pending().await.unwrap();
    assert_eq!(other.pending_ops().await, []);
}

#[tokio::test]
async fn a_canceled_settle_finishes_the_intent_that_it_claimed() {
    let (cluster, other) = TestCluster::mounted().await;
    let killable = KillableClient::connect(&cluster).await;
    let created = killable
        .fs
        .create_with(&p("/data/f"), CreateOptions::default().keep_claim())
        .await;
    killable.disconnect();
    let claimed = Arc::new(Notify::new());
    let notify = Arc::clone(&claimed);
    let fs = client_with_hook(&cluster, move |command| {
        if let Command::Claim { .. } = command {
            notify.notify_one();
        }
    })
    .await;
    let settle = eventually(async || match fs.settle_pending().await.unwrap() {
        report if report.finished == 1 => Ok(()),
        report => Err(format!("{report:?}")),
    });
    tokio::select! {
        biased;
        () = claimed.notified() => {}
        () = settle => panic!("the call finished before it could be canceled"),
    }
    other.wait_until_no_pending_ops().await;
    killable.reconnect();
    drop(created);
}

#[tokio::test]
async fn a_background_move_finishes_after_an_outage() {
    let (cluster, fs) = TestCluster::mounted().await;
    fs.write_new("/data/a", "bytes").await.unwrap();
    let options = RenameOptions::new().objects(ObjectsMove::ByClient);
    let rename = async {
        fs.rename_with(&p("/data/a"), &p("/data/b"), options)
            .await?;
        fs.wait_until_no_pending_ops().await;
        Ok(())
    };
    outlasts(
        &cluster,
        FaultAction::SlowDown,
        S3Operation::CopyObject,
        rename,
    )
    .await;
    assert_eq!(cluster.keys(), ["b"]);
}

#[tokio::test]
async fn a_client_finishes_the_work_of_lost_metadata_commands() {
    let (cluster, other) = TestCluster::mounted().await;
    let losing = |matches, applied| client_with_loss(&cluster, CommandLoss { matches, applied });

    let fs = losing(|command| matches!(command, Command::BeginWrite(_)), true).await;
    other.names("/data").await;
    other.write_new("/data/f", "old").await.unwrap();
    assert_fails(fs.overwrite("/data/f", "new").await, ErrorKind::Unavailable);
    other.wait_until_no_pending_ops().await;
    assert_eq!(other.read_to_string("/data/f").await.unwrap(), "old");

    let fs = losing(|command| matches!(command, Command::CommitWrite(_)), false).await;
    assert_fails(fs.overwrite("/data/f", "new").await, ErrorKind::Unknown);
    other.wait_until_no_pending_ops().await;
    assert_eq!(other.read_to_string("/data/f").await.unwrap(), "new");

    let fs = losing(
        |command| matches!(command, Command::AbortWrite { .. }),
        false,
    )
    .await;
    drop(
        fs.create_with(&p("/data/g"), CreateOptions::default().keep_claim())
            .await
            .unwrap(),
    );
    other.wait_until_no_pending_ops().await;

    let fs = losing(|command| matches!(command, Command::Delete(_)), true).await;
    assert_fails(fs.rm("/data/f").await, ErrorKind::Unknown);
    other.wait_until_no_pending_ops().await;
    assert_eq!(cluster.keys(), Vec::<String>::new());
}

#[tokio::test]
async fn a_client_clears_its_intent_under_a_new_session_after_its_lease_expired() {
    let (cluster, other) = TestCluster::mounted().await;
    let killable = KillableClient::connect(&cluster).await;
    let created = killable
        .fs
        .create_with(&p("/data/f"), CreateOptions::default().keep_claim())
        .await;
    let writer = created.unwrap();
    let second = killable
        .fs
        .create_with(&p("/data/g"), CreateOptions::default().keep_claim())
        .await;
    killable.disconnect();
    // This waits until the lease has expired.
    other.write_new("/data/f", "theirs").await.unwrap();
    killable.reconnect();
    assert_fails(writer.commit().await, ErrorKind::Unavailable);
    assert_fails(second.unwrap().commit().await, ErrorKind::Unavailable);
    other.wait_until_no_pending_ops().await;
    assert_eq!(cluster.keys(), ["f"]);
    assert_eq!(cluster.object("f").unwrap(), "theirs");
}

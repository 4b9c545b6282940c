//! An error names the operation, the path and the cause, and never contains a secret.

use arustio_client::{
    CacheControl as _, CreateOptions, ErrorKind, FileSystem as _, FsError, MkdirOptions,
    MountControl as _, OpenOptions, StatOptions,
};
use arustio_testkit::s3::{FaultAction, FaultRule, S3Operation};
use arustio_testkit::test_cluster::{SECRET, TestCluster, p};

use crate::client::clients::{FileSystemExt as _, SHORT_SESSION_TTL, assert_fails};

/// Formats `error` and all its causes with both `Display` and `Debug`, as a careless program might
/// log them.
fn format_error_chain(error: &FsError) -> String {
    let mut text = format!("{error} {error:?} {error:#?}");
    let mut cause = std::error::Error::source(error);
    while let Some(inner) = cause {
        text.push_str(&format!(" {inner} {inner:?}"));
        cause = inner.source();
    }
    text
}

#[track_caller]
fn assert_message(error: &FsError, verb: &str, path: &str) {
    let line = error.to_string();
    assert!(
        line.starts_with(&format!("cannot {verb} {path}: ")),
        "{line}"
    );
    assert!(!line.contains('\n'), "{line}");
    assert_eq!(error.path(), Some(path));
    assert!(error.message().len() > 10, "{line}");
    assert!(error.exit_code() > 1, "{line}");
    assert!(
        !format_error_chain(error).contains(SECRET),
        "the error contains a secret: {line}"
    );
}

#[tokio::test]
async fn every_rejection_names_the_operation_the_path_and_the_reason() {
    let (cluster, fs) = TestCluster::mounted().await;
    fs.write_new("/data/f", "bytes").await.unwrap();
    fs.write_new("/data/d/g", "bytes").await.unwrap();
    let absent = "/data/no/such";
    let stat = fs.stat(&p(absent), StatOptions::default()).await;
    assert_message(&assert_fails(stat, ErrorKind::NotFound), "stat", absent);
    let open = fs.open_with(&p(absent), OpenOptions::default()).await;
    assert_message(&assert_fails(open, ErrorKind::NotFound), "open", absent);
    let open = fs.open_with(&p("/data/d"), OpenOptions::default()).await;
    assert_message(
        &assert_fails(open, ErrorKind::IsADirectory),
        "open",
        "/data/d",
    );
    assert_message(
        &assert_fails(fs.rm(absent).await, ErrorKind::NotFound),
        "remove",
        absent,
    );
    assert_message(
        &assert_fails(fs.rm("/data/d").await, ErrorKind::NotEmpty),
        "remove",
        "/data/d",
    );
    assert_message(
        &assert_fails(fs.mv(absent, "/data/x").await, ErrorKind::NotFound),
        "move",
        absent,
    );
    let moved = assert_fails(
        fs.mv("/data/f", "/data/d/g").await,
        ErrorKind::AlreadyExists,
    );
    assert_message(&moved, "move to", "/data/d/g");
    let inside = assert_fails(
        fs.mv("/data/d", "/data/d/e").await,
        ErrorKind::InvalidArgument,
    );
    assert_message(&inside, "move", "/data/d");
    let created = fs.mkdir(&p("/data/f"), MkdirOptions::default()).await;
    assert_message(
        &assert_fails(created, ErrorKind::AlreadyExists),
        "create directory",
        "/data/f",
    );
    let created = fs.mkdir(&p("/data/f/x"), MkdirOptions::default()).await;
    let error = assert_fails(created, ErrorKind::NotADirectory);
    assert_message(&error, "create directory", error.path().unwrap());
    let created = fs
        .create_with(&p("/data/f"), CreateOptions::default())
        .await;
    assert_message(
        &assert_fails(created, ErrorKind::AlreadyExists),
        "create",
        "/data/f",
    );
    let created = fs
        .create_with(&p("/outside"), CreateOptions::default())
        .await;
    assert_message(
        &assert_fails(created, ErrorKind::Unsupported),
        "create",
        "/outside",
    );
    let mount_point_error = assert_fails(fs.rm_r("/data").await, ErrorKind::Unsupported);
    assert_message(&mount_point_error, "remove", "/data");
    assert!(
        mount_point_error.message().contains("arustio fs unmount"),
        "{mount_point_error}"
    );
    let unmounted = assert_fails(fs.unmount(&p("/data/d"), false).await, ErrorKind::NotFound);
    assert_message(&unmounted, "unmount", "/data/d");
    assert_eq!(cluster.keys().len(), 2);
}

#[tokio::test]
async fn store_failure_names_the_key_the_attempts_and_the_cause() {
    let (cluster, fs) = TestCluster::mounted().await;
    fs.write_new("/data/f", "bytes").await.unwrap();
    fs.free(&p("/data/f")).await.unwrap();
    let short_lived = cluster
        .client_with(|config| config.session_ttl = SHORT_SESSION_TTL)
        .await;
    let busy = FaultRule::new(FaultAction::SlowDown);
    cluster.fault(busy.clone().on(S3Operation::GetObject));
    cluster.fault(busy.on(S3Operation::PutObject));
    let read = assert_fails(
        short_lived.read_to_string("/data/f").await,
        ErrorKind::Unavailable,
    );
    assert_message(&read, "read", "/data/f");
    let write = assert_fails(
        short_lived.write_new("/data/g", "bytes").await,
        ErrorKind::Unavailable,
    );
    assert_message(&write, "write", "/data/g");
    for (error, key) in [(read, "s3://test-bucket/f"), (write, "s3://test-bucket/g")] {
        assert!(error.message().contains(key), "{error}");
        assert!(error.message().contains("attempts"), "{error}");
        assert!(error.message().contains("busy"), "{error}");
    }
}

#[tokio::test]
async fn store_rejection_is_reported_for_the_requested_path() {
    let (cluster, fs) = TestCluster::mounted().await;
    for path in ["/data/f", "/data/d/a", "/data/d/b"] {
        fs.write_new(path, "bytes").await.unwrap();
    }
    use S3Operation::{CopyObject, DeleteObject, DeleteObjects, PutObject};
    let denied = FaultRule::new(FaultAction::Deny);
    let denied = [CopyObject, DeleteObject, DeleteObjects, PutObject]
        .into_iter()
        .fold(denied, FaultRule::on);
    cluster.fault(denied);
    let denied = ErrorKind::PermissionDenied;
    assert_message(
        &assert_fails(fs.rm("/data/f").await, denied),
        "remove",
        "/data/f",
    );
    assert_message(
        &assert_fails(fs.rm_r("/data/d").await, denied),
        "remove",
        "/data/d",
    );
    let moved = assert_fails(fs.mv("/data/f", "/data/g").await, denied);
    assert_message(&moved, "move to", "/data/g");
    let created = fs.mkdir(&p("/data/new"), MkdirOptions::default()).await;
    assert_message(
        &assert_fails(created, denied),
        "create directory",
        "/data/new",
    );
}

#[tokio::test]
async fn rejected_credentials_do_not_appear_in_the_error() {
    let cluster = TestCluster::start().await;
    let fs = cluster.client().await;
    let request = cluster
        .mount_request("/data", "s3://test-bucket")
        .option("secret_access_key", "wrong-and-secret");
    assert!(!format!("{request:?}").contains("wrong-and-secret"));
    let error = fs.mount(request).await.unwrap_err();
    assert!(
        matches!(
            error.kind(),
            ErrorKind::Unauthenticated | ErrorKind::PermissionDenied
        ),
        "{error}"
    );
    assert_message(&error, "mount", "s3://test-bucket at /data");
    assert!(!format_error_chain(&error).contains("wrong-and-secret"));
}

#[tokio::test]
async fn unreachable_metadata_service_is_named_by_its_address() {
    let address = "127.0.0.1:1";
    let error = arustio_client::connect(address).await.unwrap_err();
    assert_eq!(error.kind(), ErrorKind::Unavailable);
    assert!(error.to_string().contains(address), "{error}");
}

//! A multipart upload belongs to its user, not to a client, and its completion is atomic.

use std::time::Duration;

use arustio_client::{
    Client, Committed, CreateOptions, ErrorKind, FileSystem as _, MountControl as _, MountRequest,
    MultipartControl as _, ObjectHeaders, Precondition, Result, StatOptions, UploadOptions,
};
use arustio_testkit::processes::{self, ACCESS_KEY, S3Choice, SECRET_KEY};
use arustio_testkit::s3::{FaultAction, FaultRule, Profile, S3Operation};
use arustio_testkit::test_cluster::{BUCKET, TestCluster, eventually, p, with_timeout};
use arustio_types::access::Access;
use arustio_types::meta::Command;
use bytes::Bytes;
use futures::{StreamExt as _, stream};

use crate::client::clients::{
    CommandLoss, FileSystemExt as _, KillableClient, assert_fails, client_with_loss,
    multipart_content,
};

/// An upload and the parts that a test has sent.
#[derive(Debug, Clone)]
struct TestUpload {
    path: String,
    id: String,
    parts: Vec<(u32, String)>,
}

impl TestUpload {
    /// Starts an upload whose only part so far is `text`.
    async fn start(fs: &Client, path: &str, text: &str) -> Self {
        let mut upload = Self::start_with(fs, path, UploadOptions::new()).await;
        upload.send(fs, 1, text).await.unwrap();
        upload
    }

    async fn start_with(fs: &Client, path: &str, options: UploadOptions) -> Self {
        Self {
            path: path.to_owned(),
            id: fs.create_upload(&p(path), options).await.unwrap().id,
            parts: Vec::new(),
        }
    }

    async fn send(&mut self, fs: &Client, number: u32, text: &str) -> Result<()> {
        let body = stream::iter([Ok(Bytes::from(text.to_owned()))]).boxed();
        let path = p(&self.path);
        let length = text.len() as u64;
        let part = fs
            .upload_part(&path, &self.id, number, length, body)
            .await?;
        self.parts.push((number, part.etag));
        self.parts.sort();
        Ok(())
    }

    /// Completes the upload on the condition that the file does not exist.
    async fn create(&self, fs: &Client) -> Result<Committed> {
        self.complete(fs, CreateOptions::new().parents(true)).await
    }

    async fn complete(&self, fs: &Client, options: CreateOptions) -> Result<Committed> {
        let path = p(&self.path);
        let parts = self.parts.clone();
        with_timeout(fs.complete_upload(&path, &self.id, parts, options)).await
    }
}

async fn open_uploads(fs: &Client) -> Vec<String> {
    let uploads = fs.list_uploads(&p("/"), "", None, 100).await.unwrap();
    uploads.into_iter().map(|upload| upload.id).collect()
}

/// Sends the parts of a file in reverse order, one through each client, and completes it.
async fn upload_through_both(first: &Client, second: &Client, path: &str) {
    let headers = ObjectHeaders {
        content_type: Some("text/x-test".to_owned()),
        ..ObjectHeaders::default()
    };
    let options = UploadOptions::new().headers(headers.clone()).tag("CRC32");
    let mut upload = TestUpload::start_with(first, path, options).await;
    upload.send(first, 7, "end").await.unwrap();
    upload.send(second, 3, &multipart_content()).await.unwrap();
    let info = second.upload_info(&p(path), &upload.id).await.unwrap();
    assert_eq!(info.tag, "CRC32");
    let parts = second.list_parts(&p(path), &upload.id).await.unwrap();
    let parts: Vec<_> = parts
        .into_iter()
        .map(|part| (part.number, part.etag))
        .collect();
    assert_eq!(parts, upload.parts);
    let parent = p(path).parent().unwrap();
    assert!(!first.exists(parent.as_str()).await.unwrap());

    let committed = upload.create(second).await.unwrap();
    let content = multipart_content() + "end";
    assert_eq!(committed.status.size, content.len() as u64);
    assert!(first.read_to_string(path).await.unwrap() == content);
    let options = StatOptions::new().resolve_headers(true);
    let status = first.stat(&p(path), options).await.unwrap();
    assert_eq!(status.headers.as_deref(), Some(&headers));
    assert_eq!(open_uploads(first).await, [""; 0]);
}

#[tokio::test]
async fn parts_arrive_in_any_order_through_any_client() {
    let (cluster, fs) = TestCluster::mounted().await;
    let other = cluster.client().await;
    let dir = tempfile::tempdir().unwrap();
    let local = MountRequest::new(p("/local"), format!("file://{}", dir.path().display()));
    fs.mount(local).await.unwrap();
    upload_through_both(&fs, &other, "/data/new/f").await;
    upload_through_both(&fs, &other, "/local/new/f").await;
    assert_eq!(cluster.bucket().uploads(BUCKET), []);
    let staging = std::fs::read_dir(dir.path().join(".arustio-tmp")).unwrap();
    let staging: Vec<_> = staging.map(|entry| entry.unwrap().file_name()).collect();
    assert_eq!(staging, ["lock"]);
}

#[tokio::test(flavor = "multi_thread")]
#[cfg_attr(lacks = "minio", ignore = "needs MinIO")]
async fn a_writer_with_a_temporary_credential_uploads_to_minio() {
    let data = tempfile::tempdir().unwrap();
    let minio = processes::start_s3(S3Choice::Minio, data.path(), data.path(), BUCKET);
    let (_minio, endpoint) = minio.await.unwrap();
    let cluster = TestCluster::start().await;
    let admin = cluster.client().await;
    let request = MountRequest::new(p("/data"), format!("s3://{BUCKET}/prefix"))
        .option("endpoint", endpoint.as_str())
        .option("access_key_id", ACCESS_KEY)
        .option("secret_access_key", SECRET_KEY);
    // MinIO accepts connections before it is ready.
    eventually(async || admin.mount(request.clone()).await).await;
    let token = cluster.add_user("writer", false, &[]).await;
    cluster.grant("writer", "/data", Access::Write).await;
    let fs = cluster.connect_as(&token).await;
    let other = cluster.connect_as(&token).await;
    upload_through_both(&fs, &other, "/data/new/a b+c").await;

    let upload = TestUpload::start(&fs, "/data/new/a b+c", "second").await;
    let path = p(&upload.path);
    let failure = std::io::Error::other("the checksum differs");
    let body = stream::iter([Ok(Bytes::from(multipart_content())), Err(failure)]).boxed();
    let length = multipart_content().len() as u64;
    let sent = fs.upload_part(&path, &upload.id, 1, length, body).await;
    assert_fails(sent, ErrorKind::InvalidArgument);
    assert_fails(upload.create(&fs).await, ErrorKind::AlreadyExists);
    let replaced = upload.complete(&fs, CreateOptions::new().precondition(Precondition::Any));
    replaced.await.unwrap();
    assert_eq!(fs.read_to_string(&upload.path).await.unwrap(), "second");
    let empty = TestUpload::start(&fs, "/data/empty", "").await;
    assert_eq!(empty.create(&fs).await.unwrap().status.size, 0);
    let aborted = TestUpload::start(&fs, "/data/aborted", "x").await;
    fs.abort_upload(&p(&aborted.path), &aborted.id)
        .await
        .unwrap();
    assert_fails(aborted.create(&fs).await, ErrorKind::NotFound);
}

#[tokio::test]
async fn another_client_continues_the_upload_of_a_dead_one() {
    // On Amazon S3, no upload stays usable after another write.
    let (cluster, fs) = TestCluster::mounted_with(Profile::Minio, |_| ()).await;
    let victim = KillableClient::with_session(&cluster, Duration::from_secs(60)).await;
    let client = victim.fs.clone();
    let start = async move { TestUpload::start(&client, "/data/f", &multipart_content()).await };
    let mut upload = victim.start(start).await.unwrap();
    victim.kill().await;
    // The upload blocks no name, although the session of its creator is still alive.
    assert_eq!(fs.pending_ops().await, []);
    fs.write_new("/data/f", "other").await.unwrap();
    upload.send(&fs, 2, "end").await.unwrap();
    let replaced = upload.complete(&fs, CreateOptions::new().precondition(Precondition::Any));
    replaced.await.unwrap();
    assert!(cluster.object("f") == Some(multipart_content() + "end"));
}

#[tokio::test(flavor = "multi_thread")]
async fn a_completion_can_be_retried_after_its_client_was_killed() {
    let (cluster, fs) = TestCluster::mounted().await;
    let scenario = async |name: &str, is_stored: bool, overwrite: bool| {
        let path = format!("/data/{name}/f");
        if overwrite {
            fs.write_new(&path, "old").await.unwrap();
        }
        let upload = TestUpload::start(&fs, &path, "new").await;
        let on_completion = |action| {
            let rule = FaultRule::new(action).on(S3Operation::CompleteMultipartUpload);
            cluster.fault(rule.key_prefix(name).times(1))
        };
        if is_stored {
            on_completion(FaultAction::ApplyThenReset);
        }
        let hang = on_completion(FaultAction::Hang);
        let victim = KillableClient::with_session(&cluster, Duration::from_secs(20)).await;
        let options = CreateOptions::new()
            .parents(true)
            .precondition(Precondition::overwrite_if(overwrite));
        let attempt = (victim.fs.clone(), upload.clone(), options.clone());
        victim.start(async move { attempt.1.complete(&attempt.0, attempt.2).await });
        // A store without atomic conditions is checked before the retry, which then is not sent.
        eventually(async || {
            let is_ready = if is_stored {
                cluster.object(&format!("{name}/f")).as_deref() == Some("new")
            } else {
                cluster.s3.faults().hits(hang) > 0
            };
            is_ready.then_some(()).ok_or("not yet")
        })
        .await;
        victim.kill().await;
        cluster.s3.faults().remove(hang);
        if !is_stored && !overwrite {
            assert!(!fs.exists(format!("/data/{name}")).await.unwrap());
        }
        let committed = upload.complete(&fs, options).await.unwrap();
        assert_eq!(committed.status.size, 3);
        assert_eq!(fs.read_to_string(&path).await.unwrap(), "new");
    };
    tokio::join!(
        scenario("a", false, false),
        scenario("b", false, true),
        scenario("c", true, false),
        scenario("d", true, true),
    );
    fs.take_over_all().await;
    assert_eq!(cluster.bucket().uploads(BUCKET), []);
    assert_eq!(open_uploads(&fs).await, [""; 0]);
}

#[tokio::test]
async fn a_retried_completion_returns_the_same_result_and_changes_nothing() {
    let (cluster, fs) = TestCluster::mounted().await;
    let upload = TestUpload::start(&fs, "/data/f", "first").await;
    let loss = CommandLoss {
        matches: |command| matches!(command, Command::CommitWrite(_)),
        applied: true,
    };
    let committed = upload.create(&client_with_loss(&cluster, loss).await).await;
    let committed = committed.unwrap();
    fs.overwrite("/data/f", "second").await.unwrap();
    assert_eq!(upload.create(&fs).await.unwrap(), committed);
    assert_eq!(fs.read_to_string("/data/f").await.unwrap(), "second");
    let aborted = fs.abort_upload(&p("/data/f"), &upload.id).await;
    assert_fails(aborted, ErrorKind::NotFound);
}

#[tokio::test(flavor = "multi_thread")]
async fn conditional_completions_have_one_winner_and_the_losers_stay_usable() {
    // On Amazon S3, no upload stays usable after another write.
    let (cluster, fs) = TestCluster::mounted_with(Profile::Minio, |_| ()).await;
    let mut racers = Vec::new();
    for text in ["a", "b", "c", "d"] {
        let client = cluster.client().await;
        let upload = TestUpload::start(&client, "/data/dir/f", text).await;
        racers.push((client, upload, text));
    }
    let mut options = CreateOptions::new().parents(true);
    for kind in [ErrorKind::AlreadyExists, ErrorKind::Conflict] {
        let attempts = racers.iter();
        let attempts = attempts.map(|(client, upload, _)| upload.complete(client, options.clone()));
        let mut results = futures::future::join_all(attempts).await;
        let winner = results.iter().position(Result::is_ok).unwrap();
        let committed = results.remove(winner).unwrap();
        for result in results {
            assert_fails(result, kind);
        }
        let text = racers.remove(winner).2;
        assert_eq!(fs.read_to_string("/data/dir/f").await.unwrap(), text);
        options = options.precondition(Precondition::Version(committed.content));
    }
    assert_eq!(open_uploads(&fs).await.len(), 2);
}

#[tokio::test]
async fn a_failed_completion_leaves_no_directory_and_a_usable_upload() {
    let (_cluster, fs) = TestCluster::mounted().await;
    let mut upload = TestUpload::start(&fs, "/data/a/b/f", "too small").await;
    upload.send(&fs, 2, "end").await.unwrap();
    assert_fails(upload.create(&fs).await, ErrorKind::InvalidArgument);
    upload.parts.remove(0);
    let without_parents = upload.complete(&fs, CreateOptions::new()).await;
    assert_fails(without_parents, ErrorKind::NotFound);
    assert_eq!(fs.names("/data").await, [""; 0]);
    assert_eq!(fs.pending_ops().await, []);
    upload.create(&fs).await.unwrap();
    assert_eq!(fs.read_to_string("/data/a/b/f").await.unwrap(), "end");
}

#[tokio::test]
async fn an_upload_keeps_its_path_when_a_parent_is_renamed_or_deleted() {
    let (cluster, fs) = TestCluster::mounted().await;
    fs.write_new("/data/dir/old", "old").await.unwrap();
    let first = TestUpload::start(&fs, "/data/dir/first", "1").await;
    let second = TestUpload::start(&fs, "/data/dir/second", "2").await;
    fs.mv("/data/dir", "/data/moved").await.unwrap();
    first.create(&fs).await.unwrap();
    assert_eq!(cluster.keys(), ["dir/first", "moved/old"]);
    fs.rm_r("/data/dir").await.unwrap();
    fs.write_new("/data/dir", "file").await.unwrap();
    assert_fails(second.create(&fs).await, ErrorKind::NotADirectory);
    fs.rm("/data/dir").await.unwrap();
    second.create(&fs).await.unwrap();
    assert_eq!(cluster.keys(), ["dir/second", "moved/old"]);
}

#[tokio::test]
async fn recovery_of_another_write_on_the_key_spares_the_upload() {
    let (cluster, fs) = TestCluster::mounted().await;
    let upload = TestUpload::start(&fs, "/data/f", "kept").await;
    let hang = cluster.fault(FaultRule::new(FaultAction::Hang).on(S3Operation::UploadPart));
    let victim = KillableClient::with_session(&cluster, Duration::from_secs(20)).await;
    let client = victim.fs.clone();
    victim.start(async move { client.write_new("/data/f", &multipart_content()).await });
    cluster.wait_for_fault(hang).await;
    victim.kill().await;
    assert_eq!(cluster.bucket().uploads(BUCKET).len(), 2);
    fs.take_over_all().await;
    assert_eq!(cluster.bucket().uploads(BUCKET).len(), 1);
    upload.create(&fs).await.unwrap();
    assert_eq!(cluster.object("f").as_deref(), Some("kept"));
}

#[tokio::test]
async fn aborted_and_expired_uploads_are_freed_in_the_store() {
    let (cluster, fs) = TestCluster::mounted().await;
    let kept = TestUpload::start(&fs, "/data/f", "kept").await;
    let mut aborted = TestUpload::start(&fs, "/data/f", "aborted").await;
    let outage = FaultRule::new(FaultAction::SlowDown).on(S3Operation::AbortMultipartUpload);
    let outage = cluster.fault(outage);
    fs.abort_upload(&p("/data/f"), &aborted.id).await.unwrap();
    let options = UploadOptions::new().expires_in(Duration::ZERO);
    let mut expired = TestUpload::start_with(&fs, "/data/f", options).await;
    assert_fails(aborted.send(&fs, 2, "x").await, ErrorKind::NotFound);
    assert_fails(aborted.create(&fs).await, ErrorKind::NotFound);
    assert_fails(expired.send(&fs, 1, "x").await, ErrorKind::NotFound);
    assert_eq!(open_uploads(&fs).await, [kept.id.as_str()]);
    assert_eq!(cluster.bucket().uploads(BUCKET).len(), 3);
    cluster.s3.faults().remove(outage);
    fs.take_over_all().await;
    assert_eq!(cluster.bucket().uploads(BUCKET).len(), 1);
    kept.create(&fs).await.unwrap();
}

#[tokio::test]
async fn an_upload_whose_id_was_never_recorded_leaves_no_record_and_spares_others() {
    let (cluster, fs) = TestCluster::mounted().await;
    let kept = TestUpload::start(&fs, "/data/f", "kept").await;
    let lost = FaultRule::new(FaultAction::ApplyThenReset).on(S3Operation::CreateMultipartUpload);
    cluster.fault(lost.times(1));
    let failed = fs.create_upload(&p("/data/f"), UploadOptions::new()).await;
    assert_fails(failed, ErrorKind::Unavailable);
    assert_eq!(cluster.bucket().uploads(BUCKET).len(), 2);
    assert_eq!(open_uploads(&fs).await.len(), 1);
    kept.create(&fs).await.unwrap();
}

#[tokio::test]
async fn only_its_user_and_administrators_can_use_an_upload() {
    let (cluster, admin) = TestCluster::mounted().await;
    let connect = async |name: &str, access| {
        let token = cluster.add_user(name, false, &[]).await;
        cluster.grant(name, "/data", access).await;
        cluster.connect_as(&token).await
    };
    let owner = connect("owner", Access::Write).await;
    let writer = connect("writer", Access::Write).await;
    let reader = connect("reader", Access::Read).await;
    let mut upload = TestUpload::start(&owner, "/data/f", "x").await;
    let path = p("/data/f");
    let created = reader.create_upload(&path, UploadOptions::new()).await;
    assert_fails(created, ErrorKind::PermissionDenied);
    cluster.revoke("owner", "/data").await;
    for fs in [&owner, &writer, &reader] {
        assert_fails(upload.send(fs, 2, "y").await, ErrorKind::NotFound);
        assert_fails(fs.list_parts(&path, &upload.id).await, ErrorKind::NotFound);
        assert_fails(upload.create(fs).await, ErrorKind::NotFound);
        assert_fails(
            fs.abort_upload(&path, &upload.id).await,
            ErrorKind::NotFound,
        );
        assert_eq!(open_uploads(fs).await, [""; 0]);
    }
    assert_eq!(
        admin.upload_info(&path, &upload.id).await.unwrap().user,
        "owner"
    );
    let summary = admin.unmount(&p("/data"), true).await.unwrap();
    assert!(format!("{summary:?}").contains("multipart uploads (1 in total)"));
    assert_eq!(open_uploads(&admin).await, [""; 0]);
}

#[tokio::test]
async fn uploads_are_listed_by_key_and_then_by_creation() {
    let (_cluster, fs) = TestCluster::mounted().await;
    let mut uploads = Vec::new();
    for key in ["a/c", "b", "a-b", "a/c", "a"] {
        let path = format!("/data/{key}");
        let upload = TestUpload::start_with(&fs, &path, UploadOptions::new()).await;
        uploads.push((key.to_owned(), upload.id));
        // IDs order uploads by the millisecond.
        tokio::time::sleep(Duration::from_millis(2)).await;
    }
    uploads.sort_by(|first, second| first.0.cmp(&second.0));
    let list = async |prefix: &str, after: Option<(String, String)>, limit| {
        let found = fs
            .list_uploads(&p("/data"), prefix, after, limit)
            .await
            .unwrap();
        let key = |path: &str| path["/data/".len()..].to_owned();
        Vec::from_iter(
            found
                .into_iter()
                .map(|info| (key(info.path.as_str()), info.id)),
        )
    };
    assert_eq!(list("", None, 10).await, uploads);
    assert_eq!(list("a", None, 2).await, uploads[..2]);
    assert_eq!(list("a/", None, 10).await, uploads[2..4]);
    assert_eq!(list("", Some(uploads[2].clone()), 10).await, uploads[3..]);
    let after_key = Some(("a/c".to_owned(), String::new()));
    assert_eq!(list("", after_key, 10).await, uploads[4..]);
    assert_eq!(list("a", Some(uploads[4].clone()), 10).await, []);
}

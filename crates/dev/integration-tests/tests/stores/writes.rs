//! Large writes to Azure and GCS: races, the S3 endpoint, and the limit of keys.

use arustio_client::{
    Client, CreateOptions, ErrorKind, FileSystem as _, MountControl as _, Precondition,
    RecoveryControl as _, RenameOptions, S3KeyControl as _, S3KeyOptions,
};
use arustio_testkit::test_cluster::{HANG_TIMEOUT, TestCluster, p};

use crate::clients::{FileSystemExt as _, assert_fails};
use crate::emulators::Emulator;
use crate::fixture::{EMULATORS, Fixture, large_content, mount_request, start_writing};
use crate::http::{Key, Request};

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn large_writes_that_race_never_lose_an_update() {
    for start in EMULATORS {
        let store = Fixture::start(start(), |_| ()).await;
        race_within_a_cluster(&store).await;
        race_between_clusters(&store).await;
        race_with_an_external_writer(&store).await;
        store.fs.wait_until_no_pending_ops().await;
        let names = store.emulator.object_names();
        assert_eq!(names, ["between", "external", "within"]);
    }
}

async fn race_within_a_cluster(store: &Fixture) {
    let create = async |fs: &Client, seed| {
        let path = p("/data/within");
        let mut writer = fs.create_with(&path, CreateOptions::new()).await?;
        writer.write(large_content(seed)).await?;
        writer.commit().await.map(|_| seed)
    };
    let other = store.cluster.client().await;
    let results = tokio::join!(create(&store.fs, 1), create(&other, 2));
    let ((Ok(winner), Err(error)) | (Err(error), Ok(winner))) = &results else {
        panic!("exactly one write must succeed: {results:?}");
    };
    assert_ne!(error.kind(), ErrorKind::Unknown, "{error}");
    assert!(store.object("within").await == large_content(*winner));
}

/// Two clusters share no intents, so only the store can reject the second write.
async fn race_between_clusters(store: &Fixture) {
    let other_cluster = TestCluster::start().await;
    let other = other_cluster.client().await;
    let request = mount_request(&store.emulator, "/data", &store.emulator.uri());
    other.mount(request).await.unwrap();
    let path = "/data/between";
    let loser = start_writing(&store.fs, path, CreateOptions::new(), large_content(1)).await;
    let winner = start_writing(&other, path, CreateOptions::new(), large_content(2)).await;
    winner.commit().await.unwrap();
    assert_fails(loser.commit().await, ErrorKind::AlreadyExists);
    assert!(store.fs.read(path).await.unwrap() == large_content(2));
}

async fn race_with_an_external_writer(store: &Fixture) {
    let fs = &store.fs;
    let path = "/data/external";
    fs.write(path, "old").await.unwrap();
    let options = CreateOptions::new().precondition(Precondition::Any);
    let writer = start_writing(fs, path, options, large_content(1)).await;
    store.put("external", "replaced").await;
    assert_fails(writer.commit().await, ErrorKind::Conflict);
    assert_eq!(store.object("external").await, "replaced");
    assert_eq!(fs.read(path).await.unwrap(), b"replaced");
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn multipart_uploads_through_the_s3_endpoint_complete_and_abort() {
    for start in EMULATORS {
        let store = Fixture::start(start(), |config| {
            config.s3.idle_timeout = 10 * HANG_TIMEOUT;
            config.s3.stall_timeout = 10 * HANG_TIMEOUT;
        })
        .await;
        upload_through_the_s3_endpoint(&store).await;
    }
}

async fn upload_through_the_s3_endpoint(store: &Fixture) {
    let created = store.fs.create_s3_key(S3KeyOptions::new()).await.unwrap();
    let key = Key {
        id: created.info.id,
        secret: created.secret.reveal().to_owned(),
    };
    let address = store.cluster.servers[0].server().addresses().s3.unwrap();
    let request = |method: &str| Request::new(address, method, "/data/key").key(&key);
    let create = async || {
        let create = request("POST").query("uploads", "");
        let response = create.header("content-type", "a/b").send().await.success();
        response.elements("UploadId").remove(0)
    };
    // Returns the element that selects the part in a completion.
    let add = async |id: &str, number: &str, data: &[u8]| {
        let part = request("PUT").query("uploadId", id);
        let part = part.query("partNumber", number).body(data.to_vec());
        let response = part.send().await.success();
        let etag = response.header("etag").unwrap();
        format!("<Part><PartNumber>{number}</PartNumber><ETag>{etag}</ETag></Part>")
    };
    let complete = async |id: &str, parts: &str| {
        let body = format!("<CompleteMultipartUpload>{parts}</CompleteMultipartUpload>");
        let complete = request("POST").query("uploadId", id).body(body);
        complete.header("if-none-match", "*").send().await
    };

    let id = create().await;
    let late_id = create().await;
    let late_part = add(&late_id, "1", b"late").await;
    let data = large_content(1).slice(..5 << 20);
    let last = add(&id, "7", b"end").await;
    add(&id, "2", b"replaced").await;
    add(&id, "3", b"not selected").await;
    let first = add(&id, "2", &data).await;
    let parts = request("GET").query("uploadId", &id).send().await;
    assert_eq!(parts.elements("PartNumber"), ["2", "3", "7"]);
    request("GET").send().await.assert_error(404, "NoSuchKey");

    let completed = complete(&id, &(first + &last)).await.success();
    let object = request("GET").send().await.success();
    assert_eq!(completed.elements("ETag"), [object.header("etag").unwrap()]);
    assert_eq!(object.header("content-type"), Some("a/b"));
    assert!(object.body == [&data[..], b"end"].concat());

    let rejected = complete(&late_id, &late_part).await;
    rejected.assert_error(412, "PreconditionFailed");
    let abort = request("DELETE").query("uploadId", &late_id);
    abort.send().await.success();
    assert!(store.object("key").await == object.body);
    assert_eq!(store.emulator.object_names(), ["key"]);
}

/// The emulators accept longer keys. The real stores do not, so such a move could never complete.
#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_rename_to_a_key_that_is_too_long_for_the_store_is_rejected() {
    for start in EMULATORS {
        let store = Fixture::start(start(), |_| ()).await;
        let key = format!("d{}", format!("/{}", "x".repeat(200)).repeat(5));
        store.put(&key, "data").await;
        let target = format!("/data/{}", "y".repeat(100));
        let renamed = store.fs.rename("/data/d", &target).await;
        assert_fails(renamed, ErrorKind::InvalidPath);
        assert_eq!(store.emulator.object_names(), [key]);
    }
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_name_that_the_store_rejects_leaves_nothing_pending() {
    let names: [&[&str]; 2] = [
        &["Acme Inc.", "a\\b", ".arustio-uploads/a"],
        &[".arustio-uploads/a"],
    ];
    for (start, names) in [Emulator::azurite, Emulator::fake_gcs]
        .into_iter()
        .zip(names)
    {
        let store = Fixture::start(start(), |_| ()).await;
        let fs = &store.fs;
        store.put("dir/file", "data").await;
        for name in names {
            let path = format!("/data/{name}");
            let parents = RenameOptions::new().parents(true);
            for source in ["/data/dir/file", "/data/dir"] {
                let source = p(source);
                let target = p(&path);
                let renamed = fs.rename_with(&source, &target, parents.clone()).await;
                assert_fails(renamed, ErrorKind::InvalidArgument);
                assert_eq!(fs.read_to_string("/data/dir/file").await.unwrap(), "data");
            }
            fs.write(format!("{path}/new"), "data").await.unwrap_err();
            fs.create_dir_all(format!("{path}/sub")).await.unwrap_err();
            let pending = fs.pending().await.unwrap();
            assert!(pending.is_empty(), "{name}: {pending:?}");
        }
        assert_eq!(store.emulator.object_names(), ["dir/file"]);
    }
}

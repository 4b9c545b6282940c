//! Encryption, tags, storage classes, checksums and the metadata of markers pass through.

use std::time::Duration;

use arustio_client::{
    CreateOptions, FileSystem as _, MountControl as _, Precondition, SyncOptions,
};
use arustio_fake_s3::S3Operation;
use arustio_testkit::s3::{ObjectAttributes, Profile};
use arustio_testkit::test_cluster::{BUCKET, TestCluster, p};
use arustio_types::access::Access;
use arustio_types::meta::setting::SyncInterval;

use crate::s3_endpoint::costs::count_heads;
use crate::s3_endpoint::fixture::{Fixture, create_key};
use crate::s3_endpoint::http::{Request, Response};
use crate::s3_endpoint::listing::set_sync_interval;

const KEY: &str = "/data/key";
const SSE: &str = "x-amz-server-side-encryption";
const KEY_ID: &str = "x-amz-server-side-encryption-aws-kms-key-id";
const CLASS: &str = "x-amz-storage-class";
const TAG_COUNT: &str = "x-amz-tagging-count";
const CRC32: &str = "x-amz-checksum-crc32";
const ATTRIBUTES: [(&str, &str); 5] = [
    (SSE, "aws:kms"),
    (KEY_ID, "team"),
    ("x-amz-server-side-encryption-context", "e30="),
    ("x-amz-server-side-encryption-bucket-key-enabled", "true"),
    (CLASS, "STANDARD_IA"),
];
const DIGITS: &str = "123456789";
const DIGITS_CRC32: &str = "y/Q5Jg==";
/// The size of the smallest object that the endpoint always streams.
const STREAMED_PUT_BYTES: usize = (8 << 20) + 1;
/// The CRC32 of [`STREAMED_PUT_BYTES`] zeros.
const STREAMED_PUT_CRC32: &str = "1K6ILg==";
/// The size of a body that the endpoint streams, also as a part.
const LARGE_BYTES: usize = 17 << 20;
/// The CRC32 of that many zeros.
const LARGE_CRC32: &str = "j3cJCw==";

/// Starts an endpoint whose bucket `data` is a store with checksums, which `prepare` can change.
async fn start(profile: Profile, options: &[(&str, &str)], prepare: fn(&TestCluster)) -> Fixture {
    let cluster = TestCluster::start_with(profile, |_| ()).await;
    assert!(cluster.bucket().enable_checksums(BUCKET));
    prepare(&cluster);
    let fs = cluster.client().await;
    let mut request = cluster.mount_request("/data", "s3://test-bucket");
    for (key, value) in options {
        request = request.option(*key, *value);
    }
    fs.mount(request).await.unwrap();
    let key = create_key(&fs).await;
    Fixture { cluster, fs, key }
}

async fn plain() -> Fixture {
    start(Profile::Aws, &[], |_| ()).await
}

fn with(request: Request, headers: &[(&str, &str)]) -> Request {
    (headers.iter()).fold(request, |request, (name, value)| {
        request.header(name, value)
    })
}

fn stored(s3: &Fixture, key: &str) -> ObjectAttributes {
    s3.cluster.bucket().attributes(BUCKET, key).unwrap()
}

async fn read(s3: &Fixture, method: &str, path: &str) -> Response {
    let request = s3.request(method, path);
    let request = request.header("x-amz-checksum-mode", "ENABLED");
    request.send().await.success()
}

/// Starts an upload to [`KEY`] with `headers` and adds one part. Returns the part's response, and the
/// request that completes the upload with `checksum` in the part's element.
async fn upload(
    s3: &Fixture,
    headers: &[(&str, &str)],
    data: Vec<u8>,
    checksum: &str,
) -> (Response, Request) {
    let create = with(s3.request("POST", KEY).query("uploads", ""), headers);
    let id = create.send().await.success().elements("UploadId").remove(0);
    let request = |method| s3.request(method, KEY).query("uploadId", &id);
    let part = request("PUT").query("partNumber", "1").body(data);
    let part = part.send().await.success();
    let etag = part.header("etag").unwrap();
    let complete = request("POST").body(format!(
        "<CompleteMultipartUpload><Part><PartNumber>1</PartNumber><ETag>{etag}</ETag>{checksum}\
         </Part></CompleteMultipartUpload>"
    ));
    (part, complete)
}

/// Writes [`KEY`] in one of the ways that create an object, and returns the last response.
async fn write(s3: &Fixture, way: &str, headers: &[(&str, &str)]) -> Response {
    let put = with(s3.request("PUT", KEY), headers);
    let request = match way {
        "put" => put.body(DIGITS),
        "large put" => put.body(vec![0; STREAMED_PUT_BYTES]),
        "copy" => {
            s3.cluster.bucket().put(BUCKET, "source", DIGITS);
            let put = put.header("x-amz-tagging-directive", "REPLACE");
            put.header("x-amz-copy-source", "data/source")
        }
        _ => upload(s3, headers, DIGITS.into(), "").await.1,
    };
    request.send().await
}

const WAYS: [&str; 4] = ["put", "large put", "copy", "upload"];

fn tagging(s3: &Fixture, path: &str, count: usize) -> Request {
    let tag = |n| format!("<Tag><Key>k{n}</Key><Value>a &amp; b</Value></Tag>");
    let tags = String::from_iter((0..count).map(tag));
    let request = s3.request("PUT", path).query("tagging", "");
    request.body(format!("<Tagging><TagSet>{tags}</TagSet></Tagging>"))
}

#[tokio::test]
async fn every_write_passes_its_attributes_to_the_store_and_reads_report_them() {
    for profile in [Profile::Aws, Profile::Minio] {
        let s3 = start(profile, &[], |_| ()).await;
        let headers = [&ATTRIBUTES[..], &[("x-amz-tagging", "a=b+c&d=")]].concat();
        for way in WAYS {
            let written = write(&s3, way, &headers).await.success();
            assert_eq!(written.header(KEY_ID), Some("team"), "{way}");
            let object = stored(&s3, "key");
            assert_eq!(object.tags["a"], "b c", "{way}");
            for method in ["GET", "HEAD"] {
                let response = read(&s3, method, KEY).await;
                assert_eq!(response.header(TAG_COUNT), Some("2"), "{way}");
                for (name, value) in ATTRIBUTES {
                    assert_eq!(object.storage[name], value, "{way}");
                    assert_eq!(response.header(name), Some(value), "{way}");
                }
            }
            assert_eq!(
                s3.get("/data").await.elements("StorageClass")[0],
                "STANDARD_IA"
            );
            s3.put(KEY, "plain").await.success();
            let response = read(&s3, "HEAD", KEY).await;
            assert_eq!(
                [SSE, CLASS, TAG_COUNT].map(|it| response.header(it)),
                [None; 3]
            );
        }
    }
}

#[tokio::test]
async fn the_default_encryption_of_a_bucket_is_reported() {
    for profile in [Profile::Aws, Profile::Minio] {
        let encrypt =
            |it: &TestCluster| assert!(it.bucket().set_default_kms_key(BUCKET, "default"));
        let s3 = start(profile, &[], encrypt).await;
        for way in WAYS {
            let written = write(&s3, way, &[]).await.success();
            for response in [written, read(&s3, "GET", KEY).await] {
                assert_eq!(response.header(SSE), Some("aws:kms"), "{way}");
            }
        }
        let (part, _) = upload(&s3, &[], DIGITS.into(), "").await;
        assert_eq!(part.header(SSE), Some("aws:kms"));
    }
}

#[tokio::test]
async fn a_request_cannot_weaken_the_encryption_of_the_mount() {
    let s3 = start(Profile::Aws, &[("sse_kms_key_id", "mount")], |_| ()).await;
    for weaker in [&[(SSE, "AES256")][..], &ATTRIBUTES] {
        for way in ["put", "large put", "copy"] {
            write(&s3, way, weaker)
                .await
                .assert_error(403, "AccessDenied");
        }
    }
    assert_eq!(s3.cluster.object("key"), None);
    for headers in [&[][..], &[(SSE, "aws:kms")]] {
        write(&s3, "put", headers).await.success();
        assert_eq!(stored(&s3, "key").storage[KEY_ID], "mount");
    }
}

#[tokio::test]
async fn bad_attributes_get_the_error_of_s3_and_store_nothing() {
    let s3 = plain().await;
    let many = String::from_iter((0..11).map(|n| format!("k{n}=v&")));
    for (headers, code) in [
        (
            &[(SSE, "aws:kms"), (KEY_ID, "unknown")][..],
            "KMS.NotFoundException",
        ),
        (&[(KEY_ID, "team")], "InvalidArgument"),
        (&[(CLASS, "COLD")], "InvalidStorageClass"),
        (&[("x-amz-tagging", many.as_str())], "BadRequest"),
        (&[("x-amz-tagging", "a=1&a=2")], "InvalidTag"),
    ] {
        for way in ["put", "copy"] {
            write(&s3, way, headers).await.assert_error(400, code);
        }
        let create = with(s3.request("POST", KEY).query("uploads", ""), headers);
        create.send().await.assert_error(400, code);
    }
    let wrong = write(&s3, "put", &[(CRC32, LARGE_CRC32)]).await;
    wrong.assert_error(400, "BadDigest");
    assert_eq!(s3.cluster.object("key"), None);
    assert!(s3.cluster.bucket().uploads(BUCKET).is_empty());
    assert_eq!(s3.get(KEY).await.status, 404);
}

#[tokio::test]
async fn a_checksum_is_stored_and_a_warm_read_returns_it_without_a_request() {
    let s3 = plain().await;
    s3.allow_cached_metadata().await;
    for (way, checksum) in [("large put", STREAMED_PUT_CRC32), ("put", DIGITS_CRC32)] {
        let written = write(&s3, way, &[(CRC32, checksum)]).await.success();
        assert_eq!(written.header(CRC32), Some(checksum));
        assert_eq!(stored(&s3, "key").storage[CRC32], checksum);
        assert_eq!(read(&s3, "GET", KEY).await.header(CRC32), Some(checksum));
    }
    s3.cluster.s3.stats().reset();
    for method in ["GET", "HEAD"] {
        assert_eq!(
            read(&s3, method, KEY).await.header(CRC32),
            Some(DIGITS_CRC32)
        );
    }
    let range = s3.request("GET", KEY).header("range", "bytes=0-1");
    let range = range.header("x-amz-checksum-mode", "ENABLED");
    assert_eq!(range.send().await.success().header(CRC32), None);
    assert_eq!(s3.get(KEY).await.header(CRC32), None);
    assert_eq!(s3.cluster.s3.stats().snapshot().total().requests, 0);
}

#[tokio::test]
async fn the_checksums_of_parts_are_stored_and_verified_at_the_completion() {
    let s3 = plain().await;
    let element = |checksum| format!("<ChecksumCRC32>{checksum}</ChecksumCRC32>");
    let composite = [("x-amz-checksum-algorithm", "CRC32")];
    let (_, complete) = upload(&s3, &composite, DIGITS.into(), &element(LARGE_CRC32)).await;
    complete.send().await.assert_error(400, "InvalidPart");
    let (_, complete) = upload(&s3, &composite, DIGITS.into(), &element(DIGITS_CRC32)).await;
    assert_eq!(
        complete.send().await.elements("ChecksumCRC32"),
        ["7kxlUA==-1"]
    );
    assert_eq!(
        read(&s3, "HEAD", KEY).await.header(CRC32),
        Some("7kxlUA==-1")
    );

    let full = [composite[0], ("x-amz-checksum-type", "FULL_OBJECT")];
    let (_, complete) = upload(&s3, &full, vec![0; LARGE_BYTES], "").await;
    let wrong = complete.clone().header(CRC32, DIGITS_CRC32);
    wrong.send().await.assert_error(400, "BadDigest");
    complete.header(CRC32, LARGE_CRC32).send().await.success();
    assert_eq!(stored(&s3, "key").storage[CRC32], LARGE_CRC32);
}

#[tokio::test]
async fn the_attributes_of_another_programs_object_follow_the_store() {
    let s3 = plain().await;
    let put = |key, class: &str, data: Vec<u8>, checksum: &str| {
        let storage = [(CLASS, class), (CRC32, checksum), (SSE, "AES256")];
        let attributes = ObjectAttributes {
            storage: storage
                .map(|(name, value)| (name.into(), value.into()))
                .into(),
            ..ObjectAttributes::default()
        };
        (s3.cluster.bucket()).put_with_attributes(BUCKET, key, data, attributes);
    };
    put("key", "STANDARD_IA", DIGITS.into(), DIGITS_CRC32);
    put("large", "STANDARD_IA", vec![0; LARGE_BYTES], LARGE_CRC32);
    assert_eq!(
        s3.get("/data").await.elements("StorageClass"),
        ["STANDARD_IA"; 2]
    );
    s3.cluster.s3.stats().reset();
    let response = read(&s3, "GET", KEY).await;
    assert_eq!(response.header(CRC32), Some(DIGITS_CRC32));
    assert_eq!(response.header(SSE), Some("AES256"));
    assert_eq!(s3.cluster.s3.stats().snapshot().total().requests, 1);
    // The response to a range has no checksum.
    let range = s3
        .request("GET", "/data/large")
        .header("range", "bytes=0-1");
    range.send().await.success();
    assert_eq!(
        read(&s3, "HEAD", "/data/large").await.header(CRC32),
        Some(LARGE_CRC32)
    );

    put("key", "GLACIER_IR", DIGITS.into(), DIGITS_CRC32);
    s3.fs.sync(&p("/data"), SyncOptions::new()).await.unwrap();
    assert_eq!(
        s3.get("/data").await.elements("StorageClass")[0],
        "GLACIER_IR"
    );
}

#[tokio::test(flavor = "multi_thread")]
async fn only_a_first_read_with_a_range_adds_a_head_for_the_checksum() {
    for access in [Access::Read, Access::Write] {
        let s3 = plain().await;
        set_sync_interval(&s3, SyncInterval::Every(Duration::from_secs(3_600))).await;
        let user = s3.user_key("user", &[("/data", access)]).await;
        let put = |key, data: Vec<u8>, checksum: &str| {
            let attributes = ObjectAttributes {
                storage: [(CRC32.into(), checksum.into())].into(),
                ..ObjectAttributes::default()
            };
            (s3.cluster.bucket()).put_with_attributes(BUCKET, key, data, attributes);
        };
        let get = |path: &str| {
            let request = s3.request("GET", path).key(&user);
            request.header("x-amz-checksum-mode", "ENABLED")
        };
        put("listed", DIGITS.into(), DIGITS_CRC32);
        put("large", vec![0; LARGE_BYTES], LARGE_CRC32);
        get("/data").send().await.success();
        put("unlisted", DIGITS.into(), DIGITS_CRC32);
        for (path, checksum, has_range) in [
            ("/data/listed", DIGITS_CRC32, false),
            ("/data/unlisted", DIGITS_CRC32, true),
            ("/data/large", LARGE_CRC32, true),
        ] {
            if has_range {
                let range = get(path).header("range", "bytes=0-1");
                assert_eq!(range.send().await.success().header(CRC32), None);
            }
            let heads = count_heads(&s3, path.trim_start_matches("/data/"));
            // A second read of a large object revalidates it until all of its fills have arrived.
            let reads = if checksum == LARGE_CRC32 { 1 } else { 2 };
            for _ in 0..reads {
                let response = get(path).send().await.success();
                assert_eq!(response.header(CRC32), Some(checksum), "{access:?} {path}");
            }
            // A reader's lookup of an unlisted key is a `HEAD`, which has returned the checksum.
            let was_known = access == Access::Read && path == "/data/unlisted";
            assert_eq!(
                heads(),
                u64::from(has_range && !was_known),
                "{access:?} {path}"
            );
        }
    }
}

#[tokio::test]
async fn a_rename_keeps_the_kms_key_and_class_and_a_copy_does_not() {
    let s3 = plain().await;
    write(&s3, "put", &ATTRIBUTES).await.success();
    let copy = s3.request("PUT", "/data/copy");
    let copy = copy.header("x-amz-copy-source", "data/key");
    assert_eq!(copy.send().await.success().header(SSE), None);
    assert!(stored(&s3, "copy").storage.is_empty());
    s3.fs.rename(KEY, "/data/renamed").await.unwrap();
    // Tagging waits for the move.
    tagging(&s3, "/data/renamed", 1).send().await.success();
    let object = stored(&s3, "renamed");
    assert_eq!(object.storage[KEY_ID], "team");
    assert_eq!(object.storage[CLASS], "STANDARD_IA");
    assert_eq!(object.tags.len(), 1);
}

#[tokio::test]
async fn an_edit_keeps_the_kms_key_and_class() {
    let s3 = plain().await;
    write(&s3, "put", &ATTRIBUTES).await.success();
    // The first edit reads the key from the store, and the others from the client's cache.
    for bytes in [1, LARGE_BYTES, 1] {
        let status = s3.fs.metadata(KEY).await.unwrap();
        let options = CreateOptions::new().precondition(Precondition::version_of(&status));
        let mut writer = s3.fs.create_with(&p(KEY), options).await.unwrap();
        writer.write(vec![0; bytes].into()).await.unwrap();
        writer.commit().await.unwrap();
        let storage = stored(&s3, "key").storage;
        assert_eq!(storage[KEY_ID], "team", "{bytes} bytes");
        assert_eq!(storage[CLASS], "STANDARD_IA", "{bytes} bytes");
    }
}

#[tokio::test]
async fn tags_cannot_be_changed_in_a_read_only_mount() {
    let s3 = Fixture::without_mounts(|_| ()).await;
    s3.cluster.bucket().put(BUCKET, "key", DIGITS);
    let request = s3.cluster.mount_request("/data", "s3://test-bucket");
    s3.fs.mount(request.readonly(true)).await.unwrap();
    let delete = s3.request("DELETE", KEY).query("tagging", "");
    for request in [tagging(&s3, KEY, 1), delete] {
        request.send().await.assert_error(403, "AccessDenied");
    }
    let stats = s3.cluster.s3.stats().snapshot();
    assert_eq!(stats.requests(S3Operation::PutObjectTagging), 0);
}

#[tokio::test]
async fn only_a_writer_changes_tags_and_the_object_stays() {
    let s3 = plain().await;
    let writer = s3.user_key("writer", &[("/data", Access::Write)]).await;
    let reader = s3.user_key("reader", &[("/data", Access::Read)]).await;
    s3.put(KEY, DIGITS).await.success();
    s3.cluster.s3.stats().reset();
    tagging(&s3, KEY, 2).key(&writer).send().await.success();
    let stats = s3.cluster.s3.stats().snapshot();
    let operations = [S3Operation::PutObjectTagging, S3Operation::HeadObject];
    assert_eq!(operations.map(|it| stats.requests(it)), [1, 1]);
    assert_eq!(stats.requests(S3Operation::PutObject), 0);
    assert_eq!(read(&s3, "HEAD", KEY).await.header(TAG_COUNT), Some("2"));

    let delete = s3.request("DELETE", KEY).query("tagging", "");
    for request in [tagging(&s3, KEY, 1), delete.clone()] {
        request
            .key(&reader)
            .send()
            .await
            .assert_error(403, "AccessDenied");
    }
    tagging(&s3, KEY, 11)
        .send()
        .await
        .assert_error(400, "BadRequest");
    tagging(&s3, "/data/none", 1)
        .send()
        .await
        .assert_error(404, "NoSuchKey");
    assert_eq!(stored(&s3, "key").tags["k1"], "a & b");
    delete.key(&writer).send().await.success();
    assert!(stored(&s3, "key").tags.is_empty());
    let response = read(&s3, "GET", KEY).await;
    assert_eq!(response.header(TAG_COUNT), None);
    assert_eq!(response.body, DIGITS);
}

#[tokio::test]
async fn a_marker_keeps_its_metadata() {
    const MODE: &str = "x-amz-meta-mode";
    for profile in [Profile::Aws, Profile::Minio] {
        let s3 = start(profile, &[], |_| ()).await;
        let put = |path| s3.request("PUT", path);
        put("/data/d/").header(MODE, "16877").send().await.success();
        assert_eq!(
            read(&s3, "HEAD", "/data/d/").await.header(MODE),
            Some("16877")
        );
        // This is the `chmod` of s3fs-fuse.
        let chmod = put("/data/d/").header("x-amz-copy-source", "data/d/");
        let chmod = chmod.header("x-amz-metadata-directive", "REPLACE");
        chmod.header(MODE, "16832").send().await.success();
        let copy = put("/data/e/").header("x-amz-copy-source", "data/d/");
        copy.send().await.success();
        assert_eq!(stored(&s3, "e/").metadata["mode"], "16832");
        assert_eq!(
            read(&s3, "GET", "/data/d/").await.header(MODE),
            Some("16832")
        );
        put("/data/d/").send().await.success();
        assert_eq!(read(&s3, "HEAD", "/data/d/").await.header(MODE), None);
    }
}

#[tokio::test]
async fn a_marker_whose_attributes_are_rejected_is_not_stored() {
    let s3 = start(Profile::Aws, &[("sse", "aws:kms")], |_| ()).await;
    for (headers, status, code) in [
        (&[(SSE, "AES256")][..], 403, "AccessDenied"),
        (&[(CLASS, "COLD")], 400, "InvalidStorageClass"),
        (
            &[(SSE, "aws:kms"), (KEY_ID, "unknown")],
            400,
            "KMS.NotFoundException",
        ),
    ] {
        let put = with(s3.request("PUT", "/data/a/b/"), headers);
        put.send().await.assert_error(status, code);
        // This would wait for a pending marker, or write it.
        assert!(s3.fs.confirm_absent(&p("/data/a")).await.unwrap(), "{code}");
        assert!(s3.cluster.bucket().list(BUCKET, "").is_empty(), "{code}");
    }
}

#[tokio::test]
async fn large_uploads_work_with_object_lock() {
    let lock = |it: &TestCluster| assert!(it.bucket().report_default_retention(BUCKET));
    let s3 = start(Profile::Aws, &[], lock).await;
    assert!(s3.cluster.bucket().list(BUCKET, "").is_empty());
    write(&s3, "large put", &[]).await.success();
    let (_, complete) = upload(&s3, &[], vec![1; LARGE_BYTES], "").await;
    complete.send().await.success();
    assert!(s3.cluster.object("key").unwrap().as_bytes() == vec![1; LARGE_BYTES]);
}

#[tokio::test]
async fn a_directory_rejects_what_it_cannot_hold_and_the_namespace_holds_checksums() {
    let s3 = Fixture::without_mounts(|_| ()).await;
    let dir = tempfile::tempdir().unwrap();
    let uri = format!("file://{}", dir.path().display());
    s3.fs
        .mount(arustio_client::MountRequest::new(p("/data"), uri))
        .await
        .unwrap();
    for header in [
        (SSE, "AES256"),
        (CLASS, "STANDARD_IA"),
        ("x-amz-tagging", "a=b"),
    ] {
        write(&s3, "put", &[header])
            .await
            .assert_error(501, "NotImplemented");
        let create = with(s3.request("POST", KEY).query("uploads", ""), &[header]);
        create.send().await.assert_error(501, "NotImplemented");
    }
    let marker = s3.request("PUT", "/data/d/").header("x-amz-meta-uid", "1");
    let tagged = marker.clone().header("x-amz-tagging", "a=b");
    tagged.send().await.assert_error(501, "NotImplemented");
    assert!(s3.get("/data").await.elements("Key").is_empty());
    // This is the `mkdir` of s3fs-fuse.
    marker.send().await.success();
    assert!(dir.path().join("d").is_dir());
    let accepted = [(CLASS, "STANDARD"), (CRC32, DIGITS_CRC32)];
    write(&s3, "put", &accepted).await.success();
    assert_eq!(
        read(&s3, "GET", KEY).await.header(CRC32),
        Some(DIGITS_CRC32)
    );
    tagging(&s3, KEY, 1)
        .send()
        .await
        .assert_error(501, "NotImplemented");
    s3.fs.write(KEY, "other").await.unwrap();
    assert_eq!(read(&s3, "GET", KEY).await.header(CRC32), None);
}

#[tokio::test]
async fn an_upload_works_if_the_store_lacks_its_checksum_algorithm() {
    let s3 = Fixture::without_mounts(|_| ()).await;
    s3.cluster
        .mount(&s3.fs, "/data", "s3://test-bucket")
        .await
        .unwrap();
    let algorithm = [("x-amz-checksum-algorithm", "CRC32")];
    write(&s3, "upload", &algorithm).await.success();
    assert_eq!(read(&s3, "GET", KEY).await.header(CRC32), None);
    write(&s3, "large put", &[(CRC32, STREAMED_PUT_CRC32)])
        .await
        .success();
    assert_eq!(
        read(&s3, "HEAD", KEY).await.header(CRC32),
        Some(STREAMED_PUT_CRC32)
    );
}

//! The Google Cloud Storage backend against fake-gcs-server.

use std::io::{Read as _, Write as _};
use std::net::TcpStream;
use std::sync::Arc;
use std::time::Duration;

use arustio_client::{CreateOptions, FileSystem as _, MountControl as _, MountRequest};
use arustio_testkit::test_cluster::{TestCluster, p};
use arustio_types::meta::mount::MountCapabilities;
use arustio_types::{Classify as _, ErrorKind, UfsKey, WriteId};
use arustio_ufs::probe::{check_list_permission, probe};
use arustio_ufs::registry::{Environment, OpenRequest, UfsRegistry};
use arustio_ufs::testing::UfsExt as _;
use arustio_ufs::testing::conformance::{self, StoreUnderTest};
use arustio_ufs::upload::{CompleteOptions, UfsUploadOptions};
use arustio_ufs::{
    ConditionCheck, Support, UfsListOptions, UfsReadOptions, UnderFileSystem, WriteMode,
};
use bytes::Bytes;
use futures::TryStreamExt as _;
use futures::future::try_join_all;

use crate::emulators::Emulator;

const DEADLINE: Duration = Duration::from_secs(600);

fn open(
    emulator: &Emulator,
    uri: &str,
    measured: Option<MountCapabilities>,
) -> Arc<dyn UnderFileSystem> {
    let options = emulator.options();
    let options = options.iter().map(|(key, value)| (*key, value.as_str()));
    let mut request = OpenRequest::parse(uri, options, Environment::default()).unwrap();
    request.measured = measured;
    UfsRegistry::with_all(1).open(&request).unwrap().ufs
}

/// Counts the objects in the bucket, including those that the backend omits from listings.
fn stored_object_count(emulator: &Emulator) -> usize {
    let mut stream = TcpStream::connect(emulator.endpoint().replace("http://", "")).unwrap();
    let request = b"GET /storage/v1/b/test/o HTTP/1.0\r\n\r\n";
    stream.write_all(request).unwrap();
    let mut response = String::new();
    stream.read_to_string(&mut response).unwrap();
    response.matches("\"storage#object\"").count()
}

#[tokio::test]
async fn the_probe_notices_ignored_preconditions_and_the_store_conforms() {
    let emulator = Emulator::fake_gcs();
    let uri = "gcs://test/mount";
    let request = crate::azure::request(&emulator, uri);
    let report = probe(&UfsRegistry::with_all(1), &request, 7, DEADLINE).await;
    let found = report.unwrap().capabilities;
    let enforced = [found.create_only, found.replace_if, found.complete_if];
    assert_eq!(enforced, [Support::Atomic; 3]);
    let ignored = [found.copy_source_if, found.copy_target_if, found.delete_if];
    assert_eq!(ignored, [Support::Checked; 3]);
    let store = open(&emulator, uri, Some(found.to_mount()));
    conformance::all(&StoreUnderTest::new(store, "suite/")).await;
}

#[tokio::test]
async fn the_store_itself_rejects_a_large_write_that_lost_a_race() {
    let emulator = Emulator::fake_gcs();
    let store = open(&emulator, &emulator.uri(), None);
    let key = UfsKey::new("large");
    let mut uploads = Vec::new();
    for byte in [1, 2] {
        let mut options = UfsUploadOptions::new(WriteId::new(byte.into()), DEADLINE);
        options.mode = Some(WriteMode::CreateOnly);
        let upload = store.begin_upload(&key, options).await.unwrap();
        let part = Bytes::from(vec![byte; 1 << 20]);
        upload.put_part(1, part.into(), DEADLINE).await.unwrap();
        uploads.push(upload);
    }
    assert_eq!(stored_object_count(&emulator), 0);

    let mut options = CompleteOptions::new(WriteMode::CreateOnly, DEADLINE);
    options.condition_check = ConditionCheck::StoreOnly;
    uploads[1].complete(options.clone()).await.unwrap();
    let error = uploads[0].complete(options).await.unwrap_err();
    assert_eq!(error.kind(), ErrorKind::AlreadyExists, "{error}");
    let read = store.read_bytes(&key, UfsReadOptions::default()).await;
    assert!(read.unwrap() == vec![2; 1 << 20]);
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_client_writes_a_large_file_without_temporary_objects() {
    let emulator = Emulator::fake_gcs();
    let cluster = TestCluster::start().await;
    let fs = cluster.client().await;
    let request = MountRequest::new(p("/gs"), emulator.uri());
    let options = emulator.options().into_iter();
    let request = options.fold(request, |request, (key, value)| request.option(key, value));
    fs.mount(request).await.unwrap();
    let data: Bytes = (0..(25u32 << 20) / 4 + 1)
        .flat_map(u32::to_le_bytes)
        .collect();
    let writer = fs
        .create_with(&p("/gs/large"), CreateOptions::default())
        .await;
    let mut writer = writer.unwrap();
    writer.write(data.clone()).await.unwrap();
    assert_eq!(stored_object_count(&emulator), 0);
    writer.commit().await.unwrap();
    let store = open(&emulator, &emulator.uri(), None);
    let key = UfsKey::new("large");
    let read = store.read_bytes(&key, UfsReadOptions::default()).await;
    assert!(read.unwrap() == data);
}

#[tokio::test]
async fn many_parts_are_hidden_joined_in_order_and_deleted() {
    let emulator = Emulator::fake_gcs();
    let store = open(&emulator, &emulator.uri(), None);
    let key = UfsKey::new("large");
    let options = UfsUploadOptions::new(WriteId::new(1), DEADLINE);
    let upload = store.begin_upload(&key, options).await.unwrap();
    let put = |byte: u8| upload.put_part(byte.into(), Bytes::from(vec![byte]).into(), DEADLINE);
    try_join_all((1..=70).rev().map(put)).await.unwrap();
    for options in [UfsListOptions::all(""), UfsListOptions::level("")] {
        let pages: Vec<_> = store.list(options).try_collect().await.unwrap();
        assert!(pages.iter().all(|page| page.key_count() == 0), "{pages:?}");
    }

    let options = CompleteOptions::new(WriteMode::CreateOnly, DEADLINE);
    upload.complete(options).await.unwrap();
    let read = store.read_bytes(&key, UfsReadOptions::default()).await;
    assert_eq!(read.unwrap(), (1..=70).collect::<Vec<u8>>());
    assert_eq!(stored_object_count(&emulator), 1);
}

#[tokio::test]
async fn a_missing_bucket_is_named() {
    let emulator = Emulator::fake_gcs();
    let store = open(&emulator, "gs://absent", None);
    let error = check_list_permission(&*store).await.unwrap_err();
    assert_eq!(error.kind(), ErrorKind::NotFound, "{error}");
    assert!(error.to_string().contains("bucket \"absent\""), "{error}");
}

#[tokio::test]
async fn the_probe_fails_if_the_endpoint_does_not_serve_downloads() {
    let emulator = Emulator::fake_gcs();
    // The emulator serves downloads only for the host name that it was started with.
    let endpoint = emulator.endpoint().replace("127.0.0.1", "localhost");
    let options = [("endpoint", endpoint.as_str()), ("anonymous", "true")];
    let request = OpenRequest::parse(&emulator.uri(), options, Environment::default()).unwrap();
    let error = probe(&UfsRegistry::with_all(1), &request, 7, DEADLINE)
        .await
        .unwrap_err();
    assert!(error.to_string().contains("-public-host"), "{error}");
}

#[tokio::test]
async fn parallel_uploads_take_parts_in_any_order_and_keep_their_precondition() {
    let emulator = Emulator::fake_gcs();
    let mut request = crate::azure::request(&emulator, &emulator.uri());
    request
        .options
        .plain
        .insert("parallel_uploads".to_owned(), "true".to_owned());
    let store = UfsRegistry::with_all(1).open(&request).unwrap().ufs;
    let key = UfsKey::new("large");
    for (id, expected) in [(1, None), (2, Some(ErrorKind::AlreadyExists))] {
        let mut options = UfsUploadOptions::new(WriteId::new(id), DEADLINE);
        options.mode = Some(WriteMode::CreateOnly);
        let upload = store.begin_upload(&key, options).await.unwrap();
        assert!(!upload.is_sequential());
        upload.put_part(2, "b".into(), DEADLINE).await.unwrap();
        upload.put_part(1, "a".into(), DEADLINE).await.unwrap();
        let completed = upload
            .complete(CompleteOptions::new(WriteMode::CreateOnly, DEADLINE))
            .await;
        assert_eq!(completed.err().map(|error| error.kind()), expected);
    }
    let read = store.read_bytes(&key, UfsReadOptions::default()).await;
    assert_eq!(read.unwrap(), "ab");
}

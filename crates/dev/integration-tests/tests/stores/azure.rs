//! The Azure backend against Azurite.

use std::sync::Arc;
use std::time::Duration;

use arustio_client::{FileSystem as _, MountControl as _, ObjectsMove, RenameOptions};
use arustio_testkit::test_cluster::p;
use arustio_types::{
    Classify as _, ErrorKind, ObjectHeaders, ObjectVersion, Source, SystemClock, Timestamp, UfsKey,
    WallClock as _, WriteId,
};
use arustio_ufs::azure::AzureProvider;
use arustio_ufs::presign::ReadSigner;
use arustio_ufs::registry::{Environment, OpenRequest, UfsProvider as _, UfsRegistry};
use arustio_ufs::testing::UfsExt as _;
use arustio_ufs::testing::conformance::{self, StoreUnderTest};
use arustio_ufs::{
    CompleteOptions, PartBody, UfsCopyOptions, UfsListOptions, UfsReadOptions, UfsUploadOptions,
    UfsWriteOptions, UnderFileSystem, WriteMode,
};
use bytes::Bytes;
use futures::{FutureExt as _, StreamExt as _, TryStreamExt as _};
use tokio::io::{AsyncReadExt as _, AsyncWriteExt as _};
use tokio::net::{TcpListener, TcpStream};

use crate::clients::FileSystemExt as _;
use crate::emulators::{AZURITE_ACCOUNT, Emulator};
use crate::fixture::{Fixture, large_content, mount_request};

pub(crate) const DEADLINE: Duration = Duration::from_secs(120);

pub(crate) fn request(azurite: &Emulator, uri: &str) -> OpenRequest {
    let options = azurite.options();
    let options = options.iter().map(|(key, value)| (*key, value.as_str()));
    OpenRequest::parse(uri, options, Environment::default()).unwrap()
}

pub(crate) fn open(request: &OpenRequest) -> Arc<dyn UnderFileSystem> {
    UfsRegistry::with_all(1).open(request).unwrap().ufs
}

pub(crate) fn replace() -> UfsWriteOptions {
    UfsWriteOptions::new(WriteMode::Replace, WriteId::new(1), DEADLINE)
}

#[tokio::test]
async fn azurite_passes_the_conformance_suite_and_the_probe() {
    let azurite = Emulator::azurite();
    let ufs = open(&request(&azurite, "az://test/mount"));
    conformance::all(&StoreUnderTest::new(Arc::clone(&ufs), "")).await;
    let registry = UfsRegistry::with_all(1);
    let request = request(&azurite, "az://test/mount");
    let report = arustio_ufs::probe::probe(&registry, &request, 7, DEADLINE)
        .await
        .unwrap();
    assert_eq!(report.capabilities.caveats(), [""; 0]);
}

#[tokio::test]
async fn concurrent_uploads_to_one_blob_never_mix_their_blocks() {
    let azurite = Emulator::azurite();
    let ufs = open(&request(&azurite, "az://test"));
    let key = UfsKey::new("k");
    let begin = |id| ufs.begin_upload(&key, UfsUploadOptions::new(WriteId::new(id), DEADLINE));
    let first = begin(1).await.unwrap();
    let second = begin(2).await.unwrap();
    for number in [1, 2] {
        first.put_part(number, "a".into(), DEADLINE).await.unwrap();
        second.put_part(number, "b".into(), DEADLINE).await.unwrap();
    }
    let pages: Vec<_> = ufs
        .list(UfsListOptions::level(""))
        .try_collect()
        .await
        .unwrap();
    assert!(pages.iter().all(|page| page.key_count() == 0), "{pages:?}");
    let complete = |mode| CompleteOptions::new(mode, DEADLINE);
    first.complete(complete(WriteMode::Replace)).await.unwrap();
    second.put_part(3, "b".into(), DEADLINE).await.unwrap();
    let error = second.complete(complete(WriteMode::CreateOnly)).await;
    assert_eq!(error.unwrap_err().kind(), ErrorKind::AlreadyExists);
    let error = second.complete(complete(WriteMode::Replace)).await;
    assert!(error.unwrap_err().is_upload_gone());
    let stored = ufs.read_bytes(&key, UfsReadOptions::default()).await;
    assert_eq!(stored.unwrap(), "aa");
}

#[tokio::test]
async fn a_copy_of_several_blocks_keeps_the_data_and_the_headers() {
    let azurite = Emulator::azurite();
    let ufs = open(&request(&azurite, "az://test"));
    let source = UfsKey::new("source");
    let target = UfsKey::new(" target ");
    let metadata = [
        ("city", "Köln"),
        ("with-dash", "1"),
        ("is_symlink", "true"),
        // Azure signs these two in another order than that of their bytes.
        ("file1", "a"),
        ("file_name", "b"),
    ];
    let headers = Arc::new(ObjectHeaders {
        content_type: Some("text/plain".into()),
        expires: Some("0".into()),
        metadata: metadata
            .map(|(key, value)| (key.into(), value.into()))
            .into(),
        ..ObjectHeaders::default()
    });
    let data: Bytes = (0..251).cycle().take((32 << 20) + 5).collect();
    let options = UfsWriteOptions {
        headers: Some(Arc::clone(&headers)),
        ..replace()
    };
    let written = ufs.write(&source, data.clone().into(), options).await;
    let options = UfsCopyOptions::new(
        written.unwrap().version,
        WriteMode::CreateOnly,
        WriteId::new(2),
        DEADLINE,
    );
    ufs.copy(&source, &target, options).await.unwrap();
    let copy = ufs.head(&target).await.unwrap().unwrap();
    assert_eq!((copy.headers, copy.link), (Some(headers), false));
    assert!(
        ufs.read_bytes(&target, UfsReadOptions::default())
            .await
            .unwrap()
            == data
    );
    let pages: Vec<_> = ufs
        .list(UfsListOptions::all(""))
        .try_collect()
        .await
        .unwrap();
    assert_eq!(pages[0].entries[0].key, target);
}

#[tokio::test]
async fn a_signed_url_reads_one_blob_and_cannot_write() {
    let azurite = Emulator::azurite();
    let owner = request(&azurite, "az://test/mount");
    let key = UfsKey::new("a b/é");
    let other = UfsKey::new("other");
    let version = open(&owner)
        .write(&key, "data".into(), replace())
        .await
        .unwrap()
        .version;
    open(&owner)
        .write(&other, "data".into(), replace())
        .await
        .unwrap();
    let source = Source {
        key: key.clone(),
        version: version.clone(),
    };
    let presigner = AzureProvider.issuer(&owner).unwrap().unwrap();
    let signed = presigner
        .presign(&source, SystemClock.now(), 10 * DEADLINE)
        .await
        .unwrap();
    let url = signed.url.clone();
    let endpoint = azurite.endpoint();
    let without_key = |extra: Option<(&str, &str)>| {
        let options = [("account", "devstoreaccount1"), ("endpoint", &endpoint)];
        let options = options.into_iter().chain(extra);
        OpenRequest::parse("az://test/mount", options, Environment::default()).unwrap()
    };
    let mut reader = without_key(None);
    let sign = move |_, _| std::future::ready(Ok(signed.clone())).boxed();
    reader.read_signer = Some(ReadSigner::new(sign));
    let options = UfsReadOptions {
        range: Some(1..3),
        required: Some(version),
        ..UfsReadOptions::default()
    };
    assert_eq!(open(&reader).read_bytes(&key, options).await.unwrap(), "at");

    let holder = open(&without_key(Some((
        "sas_token",
        url.split_once('?').unwrap().1,
    ))));
    assert!(holder.head(&key).await.unwrap().is_some());
    assert!(holder.head(&other).await.is_err());
    let error = holder
        .write(&key, "evil".into(), replace())
        .await
        .unwrap_err();
    assert_eq!(error.kind(), ErrorKind::PermissionDenied, "{error}");
}

#[tokio::test]
async fn rejected_credentials_are_not_reported_as_a_missing_permission() {
    let azurite = Emulator::azurite();
    let endpoint = azurite.endpoint();
    let owner = request(&azurite, "az://test");
    let source = Source {
        key: UfsKey::new("k"),
        version: ObjectVersion::new("1"),
    };
    let presigner = AzureProvider.issuer(&owner).unwrap().unwrap();
    let expired = presigner.presign(&source, Timestamp::default(), DEADLINE);
    let expired = expired.await.unwrap().url;
    for (option, cause) in [
        (("account_key", "d3Jvbmc="), "the key is wrong"),
        (("sas_token", expired.split_once('?').unwrap().1), "expired"),
        (("anonymous", "true"), "does not allow anonymous"),
    ] {
        let options = [
            ("account", AZURITE_ACCOUNT),
            ("endpoint", &endpoint),
            option,
        ];
        let request = OpenRequest::parse("az://test", options, Environment::default());
        let error = open(&request.unwrap()).head(&source.key).await.unwrap_err();
        assert_eq!(error.kind(), ErrorKind::Unauthenticated, "{error}");
        assert!(error.to_string().contains(cause), "{error}");
    }
}

#[tokio::test]
async fn a_missing_container_is_reported_with_its_name() {
    let azurite = Emulator::azurite();
    let ufs = open(&request(&azurite, "az://absent"));
    let error = ufs.head(&UfsKey::new("k")).await.unwrap_err();
    assert!(error.is_root_missing(), "{error}");
    assert!(error.to_string().contains("the container \"absent\""));
    assert!(error.to_string().contains("create it first"), "{error}");
}

#[tokio::test]
async fn a_resumed_upload_survives_a_write_that_discards_its_blocks() {
    let azurite = Emulator::azurite();
    let ufs = open(&request(&azurite, "az://test"));
    let key = UfsKey::new("k");
    let id = WriteId::new(2);
    let begin = |id| ufs.begin_upload(&key, UfsUploadOptions::new(id, DEADLINE));
    let started = begin(id).await.unwrap();
    started.detach().await.unwrap();
    let upload = ufs.resume_upload(&key, started.id(), id);
    let body = PartBody::new(4, futures::stream::iter([Ok("ours".into())]).boxed());
    let parts = [(1, upload.stream_part(1, body).await.unwrap().etag)];
    upload.select_parts(&parts).await.unwrap();

    let options = CompleteOptions::new(WriteMode::Replace, DEADLINE);
    let other = begin(WriteId::new(3)).await.unwrap();
    other.put_part(1, "theirs".into(), DEADLINE).await.unwrap();
    other.complete(options.clone()).await.unwrap();
    let error = upload.complete(options.clone()).await.unwrap_err();
    assert!(!error.is_upload_gone() && !error.is_transient(), "{error}");
    assert!(error.to_string().contains("complete it again"), "{error}");

    upload.select_parts(&parts).await.unwrap();
    upload.complete(options).await.unwrap();
    let stored = ufs.read_bytes(&key, UfsReadOptions::default()).await;
    assert_eq!(stored.unwrap(), "ours");
}

/// Starts a proxy to `azurite` that delays every Put Block by `delay`, and returns its endpoint.
async fn delay_blocks(azurite: &Emulator, delay: Duration) -> String {
    let listener = TcpListener::bind("127.0.0.1:0").await.unwrap();
    let endpoint = azurite.endpoint();
    let target = endpoint.split('/').nth(2).unwrap().to_owned();
    let endpoint = endpoint.replace(&target, &listener.local_addr().unwrap().to_string());
    tokio::spawn(async move {
        while let Ok((client, _)) = listener.accept().await {
            let (mut requests, mut to_client) = client.into_split();
            let (mut responses, mut to_store) =
                TcpStream::connect(&target).await.unwrap().into_split();
            tokio::spawn(async move { tokio::io::copy(&mut responses, &mut to_client).await });
            tokio::spawn(async move {
                let mut buffer = vec![0; 1 << 16];
                while let Ok(length @ 1..) = requests.read(&mut buffer).await {
                    let data = &buffer[..length];
                    if data.starts_with(b"PUT ")
                        && String::from_utf8_lossy(data).contains("comp=block&")
                    {
                        tokio::time::sleep(delay).await;
                    }
                    if to_store.write_all(data).await.is_err() {
                        break;
                    }
                }
            });
        }
    });
    endpoint
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_rename_may_transfer_data_for_longer_than_a_lease() {
    const SESSION_TTL: Duration = Duration::from_secs(5);
    let store = Fixture::start(Emulator::azurite(), |_| ()).await;
    store.put("from.txt", large_content(1)).await;
    let slow = mount_request(&store.emulator, "/data", &store.emulator.uri())
        .option("endpoint", delay_blocks(&store.emulator, SESSION_TTL).await)
        .option("probe", "false");
    store.fs.update_mount(slow).await.unwrap();
    let fs = store
        .cluster
        .client_with(|config| config.session_ttl = SESSION_TTL)
        .await;
    fs.mv("/data/from.txt", "/data/to").await.unwrap();
    assert_eq!(store.emulator.object_names(), ["to"]);
    assert!(store.object("to").await == large_content(1));
    let direct = open(&request(&store.emulator, "az://test"));
    let headers = direct
        .head(&UfsKey::new("to"))
        .await
        .unwrap()
        .unwrap()
        .headers;
    assert_eq!(headers.unwrap().content_type.as_deref(), Some("text/plain"));
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn overlaps_are_detected_wherever_the_account_is_specified() {
    let store = Fixture::start(Emulator::azurite(), |_| ()).await;
    let uri = "abfss://test@devstoreaccount1.dfs.core.windows.net/dir";
    let mounted = store
        .fs
        .mount(mount_request(&store.emulator, "/other", uri));
    let error = mounted.await.unwrap_err();
    assert!(error.to_string().contains("overlaps"), "{error}");
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_new_sas_token_replaces_the_account_key_of_a_mount() {
    let store = Fixture::start(Emulator::azurite(), |_| ()).await;
    let mut request = mount_request(&store.emulator, "/data", &store.emulator.uri());
    request.options.remove("account_key");
    // The update succeeds only if the old key is used instead of this invalid token.
    let updated = store
        .fs
        .update_mount(request.option("sas_token", "sig=wrong"));
    assert!(updated.await.is_err());
}

const DIRECTORY: &str = "x-ms-meta-hdi_isfolder:true";

/// Lists with one request for each key, each of which resumes after the previous key.
pub(crate) async fn list_one_by_one(
    ufs: &dyn UnderFileSystem,
    mut options: UfsListOptions,
) -> Vec<String> {
    options.limit = Some(1);
    let mut keys = Vec::new();
    loop {
        let page = ufs.list(options.clone()).try_next().await.unwrap().unwrap();
        keys.extend(page.entries.iter().map(|entry| entry.key.to_string()));
        keys.extend(page.common_prefixes.iter().map(UfsKey::to_string));
        options.start_after = page.next;
        if options.start_after.is_none() {
            return keys;
        }
    }
}

#[tokio::test]
async fn listings_are_in_byte_order_wherever_a_page_ends() {
    let azurite = Emulator::azurite();
    let ufs = open(&request(&azurite, "az://test/mount"));
    // In UTF-16, the last name precedes the one before it.
    for key in ["a.txt", "b", "\u{FF08}x", "\u{1F600}"].map(UfsKey::new) {
        ufs.write(&key, "data".into(), replace()).await.unwrap();
    }
    azurite.put_blob("mount", &[DIRECTORY]);
    azurite.put_blob("mount/a", &[DIRECTORY]);
    for options in [UfsListOptions::all(""), UfsListOptions::level("")] {
        let keys = list_one_by_one(&*ufs, options).await;
        assert_eq!(keys, ["a.txt", "a/", "b", "\u{FF08}x", "\u{1F600}"]);
    }
    let keys = list_one_by_one(&*ufs, UfsListOptions::level("a/")).await;
    assert_eq!(keys, ["a/"]);
}

#[tokio::test]
async fn a_file_cannot_be_created_in_place_of_a_directory_blob() {
    let azurite = Emulator::azurite();
    azurite.put_blob("a", &[DIRECTORY]);
    let ufs = open(&request(&azurite, "az://test"));
    let key = UfsKey::new("a");
    let options = UfsWriteOptions::new(WriteMode::CreateOnly, WriteId::new(1), DEADLINE);
    let error = ufs.write(&key, "data".into(), options).await.unwrap_err();
    assert_eq!(error.kind(), ErrorKind::InvalidArgument, "{error}");
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn the_directory_blobs_of_other_programs_are_directories() {
    let store = Fixture::start(Emulator::azurite(), |_| ()).await;
    let fs = &store.fs;
    let azurite = &store.emulator;
    for name in ["empty", "moved", "moved/empty", "removed", "removed/empty"] {
        azurite.put_blob(name, &[DIRECTORY]);
    }
    azurite.put_blob("capital", &["x-ms-meta-Hdi_isfolder:True"]);
    azurite.put_blob("removed/", &[]);
    store.put("moved/file", "data").await;
    store.put("removed/file", "data").await;

    assert!(fs.metadata("/data/empty").await.unwrap().is_dir());
    fs.sync_all("/data").await;
    fs.rm_r("/data/removed").await.unwrap();
    for path in ["/data/empty", "/data/capital"] {
        fs.remove_dir(path).await.unwrap();
    }
    fs.mv("/data/moved", "/data/new").await.unwrap();
    fs.wait_until_no_pending_ops().await;

    assert_eq!(azurite.object_names(), ["new", "new/empty", "new/file"]);
    fs.sync_all("/data").await;
    assert!(fs.metadata("/data/new/empty").await.unwrap().is_dir());
    fs.rm_r("/data/new").await.unwrap();
    assert_eq!(azurite.object_names(), [""; 0]);
}

#[tokio::test]
async fn a_copy_keeps_a_metadata_name_with_a_leading_underscore() {
    let azurite = Emulator::azurite();
    azurite.put_blob("a", &["x-ms-meta-_source:lab"]);
    let ufs = open(&request(&azurite, "az://test"));
    let source = ufs.head(&UfsKey::new("a")).await.unwrap().unwrap();
    let target = UfsKey::new("b");
    let options = UfsCopyOptions::new(
        source.version,
        WriteMode::CreateOnly,
        WriteId::new(1),
        DEADLINE,
    );
    ufs.copy(&source.key, &target, options).await.unwrap();
    let copy = ufs.head(&target).await.unwrap().unwrap();
    assert_eq!(copy.headers.unwrap().metadata["_source"], "lab");
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_blob_whose_name_ends_in_a_dot_is_reported_and_affects_no_other() {
    let store = Fixture::start(Emulator::azurite(), |_| ()).await;
    for name in ["dir/end.", "dir/Inc./file", "dir/ok"] {
        store.emulator.put_blob(name, &[]);
    }
    assert_eq!(store.fs.names("/data/dir").await, ["ok"]);
    let report = store.fs.sync_report(&p("/data"));
    let keys: Vec<_> = report.map(|found| found.unwrap().key).collect().await;
    assert_eq!(keys, ["dir/Inc./file", "dir/end."]);
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_name_that_azure_cannot_store_never_enters_the_namespace() {
    let store = Fixture::start(Emulator::azurite(), |_| ()).await;
    let fs = &store.fs;
    store.put("dir/file", "data").await;
    for name in ["end.", "back\\slash", ".arustio-uploads"] {
        let path = format!("/data/{name}");
        let mut errors = vec![fs.create_dir(&path).await.unwrap_err()];
        for source in ["/data/dir", "/data/dir/file"] {
            let options = RenameOptions::new().objects(ObjectsMove::ByServer);
            let renamed = fs.rename_with(&p(source), &p(&path), options).await;
            errors.push(renamed.unwrap_err());
        }
        for error in errors {
            assert_eq!(error.kind(), ErrorKind::InvalidArgument, "{error}");
        }
        assert!(!fs.exists(&path).await.unwrap());
    }
    assert_eq!(fs.pending_ops().await, []);
}

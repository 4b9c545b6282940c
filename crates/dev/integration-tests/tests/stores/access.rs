//! What users with a read or a write grant can do on Azure and GCS.
//!
//! Azurite verifies signatures, and fake-gcs-server does not.

use std::sync::Arc;

use arustio_client::{ErrorKind, MountControl as _, MountRequest, Principal};
use arustio_client_core::runtime::entropy::Entropy;
use arustio_meta_client::{MetadataClient as _, RemoteMetadata};
use arustio_testkit::test_cluster::{eventually, p};
use arustio_types::access::Access;
use arustio_types::meta::{Consistency, Query, QueryResponse};
use serde_json::json;

use crate::clients::{FileSystemExt as _, assert_fails};
use crate::emulators::{AZURITE_KEY, Emulator};
use crate::fixture::{Fixture, large_content};

const PRIVATE_KEY: &str = include_str!("../../../../arustio-ufs/testdata/gcs/test-key.pem");

/// Checks the grants on a mount whose credentials contain `secret`, and whose signed URLs have the
/// query parameter `signature`. Writers must get only the secret option `issued_option`.
async fn check_grants(store: &Fixture, secret: &str, signature: &str, issued_option: &str) {
    let cluster = &store.cluster;
    let user = async |name, access| {
        let token = cluster.add_user(name, false, &[]).await;
        cluster.grant(name, "/data", access).await;
        token
    };
    let odd_key = "dir/a %2F+?#é";
    let odd_path = "/data/dir/a %2F+?#é";
    store.put(odd_key, "small").await;
    store.put("dir/large", large_content(1)).await;

    let token = user("reader", Access::Read).await;
    let reader = cluster.connect_as(&token).await;
    assert_eq!(reader.names("/data/dir").await, [&odd_key[4..], "large"]);
    assert_eq!(reader.read(odd_path).await.unwrap(), b"small");
    assert!(reader.read("/data/dir/large").await.unwrap() == large_content(1));
    let audit_log = cluster.servers[0].data_dir().join("audit.log");
    let log = eventually(async || {
        let log = std::fs::read_to_string(&audit_log).unwrap();
        let is_signed_read =
            |line: &str| line.contains("load.order") && line.contains("/data/dir/large");
        if log.lines().any(is_signed_read) {
            Ok(log)
        } else {
            Err(log)
        }
    })
    .await;
    assert!(!log.contains(secret) && !log.contains(signature), "{log}");
    for denied in [
        reader.write("/data/new", "x").await,
        reader.remove_dir_all("/data/dir").await,
        reader.rename(odd_path, "/data/moved").await,
    ] {
        assert_fails(denied, ErrorKind::PermissionDenied);
    }
    assert_eq!(store.emulator.object_names().len(), 2);

    // A modified client cannot get the secret either.
    let config = cluster.config_as(&token);
    let entropy = Arc::new(Entropy::from_os());
    let raw = RemoteMetadata::new(&config, Principal::default(), entropy).unwrap();
    let status = reader.metadata(odd_path).await.unwrap();
    let mount = status.mount.unwrap();
    let opened = raw.query(Query::OpenMount { mount }, Consistency::Linearizable);
    let opened = opened.await.unwrap();
    assert!(matches!(opened, QueryResponse::OpenedMount { secrets, .. } if secrets.is_empty()));
    let issued = raw.issue_credential(mount, None).await;
    assert_fails(issued, ErrorKind::PermissionDenied);
    let signed = raw.sign_read(mount, status.source.unwrap()).await.unwrap();
    assert!(signed.url.contains(signature) && !signed.url.contains(secret));

    let token = user("writer", Access::Write).await;
    let entropy = Arc::new(Entropy::from_os());
    let raw =
        RemoteMetadata::new(&cluster.config_as(&token), Principal::default(), entropy).unwrap();
    let issued = raw.issue_credential(mount, None).await.unwrap();
    assert_eq!(
        Vec::from_iter(issued.secrets.reveal().keys()),
        [issued_option]
    );
    let writer = cluster.connect_as(&token).await;
    writer.write("/data/new", large_content(2)).await.unwrap();
    writer.rename("/data/new", "/data/dir/large").await.unwrap();
    writer.remove_file(odd_path).await.unwrap();
    assert_eq!(store.emulator.object_names(), ["dir/large"]);
    assert!(reader.read("/data/dir/large").await.unwrap() == large_content(2));
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn azure_readers_get_a_sas_and_only_writers_can_write() {
    let store = Fixture::start(Emulator::azurite(), |_| ()).await;
    // This part of the key is the same when it is percent-encoded.
    check_grants(&store, &AZURITE_KEY[..32], "sig=", "sas_token").await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn gcs_readers_get_signed_urls_and_only_writers_can_write() {
    let store = Fixture::start(Emulator::fake_gcs(), |_| ()).await;
    let key = json!({
        "client_email": "test@example.iam.gserviceaccount.com",
        "private_key": PRIVATE_KEY,
        "private_key_id": "1",
    });
    let request = MountRequest::new(p("/data"), store.emulator.uri())
        .option("endpoint", store.emulator.endpoint())
        // The emulator cannot downscope tokens.
        .option("share_credentials", "true")
        .option("service_account_key", key.to_string());
    store.fs.update_mount(request).await.unwrap();
    let secret = PRIVATE_KEY.lines().nth(5).unwrap();
    check_grants(&store, secret, "X-Goog-Signature=", "service_account_key").await;
}

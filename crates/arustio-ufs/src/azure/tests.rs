//! Tests of the behavior that Azurite cannot produce, against a server with scripted responses.

use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};
use std::time::Duration;

use arustio_types::{Classify as _, ErrorKind, ObjectVersion, Source, Timestamp, UfsKey, WriteId};
use futures::{FutureExt as _, StreamExt as _, TryStreamExt as _};
use parking_lot::Mutex;
use tokio::io::{AsyncReadExt as _, AsyncWriteExt as _};
use tokio::net::TcpListener;

use crate::registry::{Environment, OpenRequest, UfsRegistry};
use crate::secrets::Secrets;
use crate::testing::UfsExt as _;
use crate::ufs::{
    UfsCopyOptions, UfsListOptions, UfsReadOptions, UfsWriteOptions, UnderFileSystem, WriteMode,
};
use crate::upload::resume::PartBody;
use crate::upload::{CompleteOptions, UfsUploadOptions, UploadId};

const DEADLINE: Duration = Duration::from_secs(60);
const OK: (&str, &str) = ("200 OK\r\netag: \"1\"", "");

/// Starts a server that responds with the status, headers and body that `respond` returns for a
/// request and its index. Returns its URL and the requests that it has received.
async fn serve(
    respond: fn(&str, usize) -> (&'static str, &'static str),
) -> (String, Arc<Mutex<Vec<String>>>) {
    let listener = TcpListener::bind("127.0.0.1:0").await.unwrap();
    let url = format!("http://{}", listener.local_addr().unwrap());
    let requests = Arc::new(Mutex::new(Vec::new()));
    let log = Arc::clone(&requests);
    tokio::spawn(async move {
        while let Ok((mut stream, _)) = listener.accept().await {
            let mut request = String::new();
            while !request.ends_with("\r\n\r\n") {
                request.push(stream.read_u8().await.unwrap().into());
            }
            let length = request
                .lines()
                .find_map(|line| line.strip_prefix("content-length: "));
            for _ in 0..length.map_or(0, |length| length.parse().unwrap()) {
                request.push(stream.read_u8().await.unwrap().into());
            }
            let (head, body) = respond(&request, log.lock().len());
            log.lock().push(request);
            let length = body.len();
            let response = format!(
                "HTTP/1.1 {head}\r\nconnection: close\r\ncontent-length: {length}\r\n\r\n{body}"
            );
            // The client does not read a response that is too large.
            let _ = stream.write_all(response.as_bytes()).await;
        }
    });
    (url, requests)
}

fn request(url: &str, options: &[(&str, &str)], variables: &[(&str, &str)]) -> OpenRequest {
    let variables = variables
        .iter()
        .map(|(name, value)| ((*name).into(), (*value).into()));
    let location = [("account", "acme"), ("endpoint", url)];
    let options = location.into_iter().chain(options.iter().copied());
    OpenRequest::parse("az://c", options, Environment::from_vars(variables)).unwrap()
}

fn open(request: &OpenRequest) -> Arc<dyn UnderFileSystem> {
    UfsRegistry::with_all(1).open(request).unwrap().ufs
}

#[tokio::test]
async fn only_a_noncurrent_read_selects_its_version() {
    let (url, _) = serve(|request, index| {
        if index == 0 || request.contains("versionid=v1") {
            return ("200 OK\r\netag: \"1\"\r\nx-ms-version-id: v1", "old");
        }
        ("412 Failed\r\nx-ms-error-code: ConditionNotMet", "")
    })
    .await;
    let ufs = open(&request(&url, &[("sas_token", "sig=a")], &[]));
    let key = UfsKey::new("k");
    let first = ufs.read(&key, UfsReadOptions::default()).await.unwrap();
    let options = |noncurrent| UfsReadOptions {
        range: None,
        required: Some(first.entry.version.clone()),
        noncurrent,
        ..UfsReadOptions::default()
    };
    let error = ufs.read_bytes(&key, options(false)).await.unwrap_err();
    assert_eq!(error.kind(), ErrorKind::Stale);
    assert_eq!(ufs.read_bytes(&key, options(true)).await.unwrap(), "old");
}

#[tokio::test]
async fn throttled_requests_are_retried() {
    let (url, requests) = serve(|_, index| match index {
        0 => ("503 Busy\r\nx-ms-error-code: ServerBusy", ""),
        _ => OK,
    })
    .await;
    let ufs = open(&request(&url, &[("sas_token", "sig=a")], &[]));
    assert!(ufs.head(&UfsKey::new("k")).await.unwrap().is_some());
    assert_eq!(requests.lock().len(), 2);
}

#[tokio::test]
async fn an_upload_survives_an_expired_sas_token_only_if_it_was_rotated() {
    let (url, _) = serve(|request, _| {
        if request.contains("comp=block") && request.contains("sig=hunter2") {
            let body = "<Error><Code>AuthenticationFailed</Code><Message>No.</Message>\
                        <AuthenticationErrorDetail>hunter2</AuthenticationErrorDetail></Error>";
            return ("403 Forbidden", body);
        }
        OK
    })
    .await;
    let put_part = async |request: &OpenRequest| {
        let options = UfsUploadOptions::new(WriteId::new(1), DEADLINE);
        let upload = open(request).begin_upload(&UfsKey::new("k"), options).await;
        upload.unwrap().put_part(1, "data".into(), DEADLINE).await
    };
    let mut old = request(&url, &[("sas_token", "sig=hunter2")], &[]);
    let error = put_part(&old).await.unwrap_err();
    assert_eq!(error.kind(), ErrorKind::Unauthenticated);
    let message = format!("{error} {error:?} {:?}", open(&old));
    assert!(message.contains("az://c") && message.contains("SAS token has expired"));
    assert!(message.contains("update-mount"), "{message}");
    assert!(!message.contains("hunter2"), "{message}");

    let new = request(&url, &[("sas_token", "sig=new")], &[])
        .options
        .secret;
    let fetch = Box::new(move || std::future::ready(Some(new.clone())).boxed());
    old.secrets = Some(Secrets::refreshable(old.options.secret.clone(), fetch));
    put_part(&old).await.unwrap();
}

#[tokio::test]
async fn a_workload_identity_is_sent_only_to_the_endpoint_of_the_client() {
    let token = |_: &str, _| ("200 OK", r#"{"access_token":"entra","expires_in":3600}"#);
    let (authority, logins) = serve(token).await;
    let (url, requests) = serve(|_, _| OK).await;
    let file = tempfile::NamedTempFile::new().unwrap();
    std::fs::write(&file, "federated").unwrap();
    let authority = format!("{authority}/");
    let mut variables = vec![
        ("AZURE_CLIENT_ID", "client"),
        ("AZURE_TENANT_ID", "tenant"),
        ("AZURE_AUTHORITY_HOST", &authority),
        ("AZURE_FEDERATED_TOKEN_FILE", file.path().to_str().unwrap()),
    ];
    let key = UfsKey::new("k");
    let error = open(&request(&url, &[], &variables))
        .head(&key)
        .await
        .unwrap_err();
    assert!(
        error.to_string().contains("AZURE_STORAGE_ENDPOINT"),
        "{error}"
    );
    assert!(requests.lock().is_empty() && logins.lock().is_empty());

    variables.push(("AZURE_STORAGE_ENDPOINT", &url));
    open(&request(&url, &[], &variables))
        .head(&key)
        .await
        .unwrap();
    assert!(logins.lock()[0].starts_with("POST /tenant/oauth2/v2.0/token"));
    assert!(logins.lock()[0].contains("client_assertion=federated"));
    assert!(requests.lock()[0].contains("authorization: Bearer entra"));
}

#[tokio::test]
async fn persistent_throttling_and_redirects_are_reported_with_a_fix() {
    let (url, requests) = serve(|request, _| {
        if request.starts_with("HEAD /c/busy") {
            ("503 Busy\r\nx-ms-error-code: ServerBusy", "")
        } else {
            ("307 Moved\r\nlocation: http://other.invalid/c/k", "")
        }
    })
    .await;
    let ufs = open(&request(&url, &[("sas_token", "sig=a")], &[]));
    for (key, cause, fix, request_count) in [
        ("moved", "redirect, which is not followed", "-o endpoint", 1),
        ("busy", "ServerBusy", "retry later", 4),
    ] {
        let error = ufs.head(&UfsKey::new(key)).await.unwrap_err().to_string();
        let expected = ["az://c@acme", cause, fix];
        assert!(expected.iter().all(|part| error.contains(part)), "{error}");
        assert_eq!(requests.lock().len(), request_count);
    }
}

#[tokio::test]
async fn keys_that_listings_would_hide_cannot_be_written() {
    let (url, requests) = serve(|_, _| OK).await;
    let ufs = open(&request(&url, &[("sas_token", "sig=a")], &[]));
    let source = UfsKey::new("source");
    let id = WriteId::new(1);
    for key in [".arustio-uploads/x", "a/.arustio-uploads/"].map(UfsKey::new) {
        let write = UfsWriteOptions::new(WriteMode::Replace, id, DEADLINE);
        let copy = UfsCopyOptions::new(ObjectVersion::new("1"), WriteMode::Replace, id, DEADLINE);
        for error in [
            ufs.write(&key, "".into(), write).await.unwrap_err(),
            ufs.begin_upload(&key, UfsUploadOptions::new(id, DEADLINE))
                .await
                .unwrap_err(),
            ufs.copy(&source, &key, copy).await.unwrap_err(),
        ] {
            assert!(error.to_string().contains("is reserved"), "{error}");
        }
    }
    assert!(requests.lock().is_empty());
}

#[tokio::test]
async fn an_undetected_hierarchical_namespace_is_reported_by_a_listing() {
    let (url, _) = serve(|request, _| {
        if request.contains("restype=account") {
            ("403 Forbidden", "")
        } else if request.contains("prefix=d") {
            let listing = "<EnumerationResults><Blobs><Blob><Name>d</Name><Properties>\
                <Etag>1</Etag><Content-Length>0</Content-Length>\
                <ResourceType>directory</ResourceType>\
                </Properties></Blob></Blobs></EnumerationResults>";
            ("200 OK", listing)
        } else {
            (
                "200 OK",
                "<EnumerationResults><Blobs/></EnumerationResults>",
            )
        }
    })
    .await;
    for given in ["false", "true"] {
        let options = [("sas_token", "sig=a"), ("hierarchical_namespace", given)];
        let request = request(&url, &options, &[]);
        let detected = UfsRegistry::with_all(1).detect_options(&request).await;
        let is_recorded = detected.unwrap().contains_key("hierarchical_namespace");
        assert_eq!(is_recorded.to_string(), given);
    }
    let error = list(&url, UfsListOptions::all("d")).await.unwrap_err();
    let fix = "-o hierarchical_namespace=true";
    assert!(error.to_string().contains(fix), "{error}");
}

#[tokio::test]
async fn a_directory_that_contains_itself_ends_a_recursive_listing() {
    let (url, _) = serve(|_, _| {
        let listing = "<EnumerationResults><Blobs><BlobPrefix><Name>d/</Name></BlobPrefix>\
            </Blobs></EnumerationResults>";
        ("200 OK\r\netag: 1", listing)
    })
    .await;
    let options = [("sas_token", "sig=a"), ("hierarchical_namespace", "true")];
    let ufs = open(&request(&url, &options, &[]));
    let error = ufs.list(UfsListOptions::all("")).try_next().await;
    assert!(error.unwrap_err().to_string().contains("contains itself"));
}

#[tokio::test]
async fn an_entra_identity_signs_reads_with_a_cached_delegation_key() {
    let token = |_: &str, _| ("200 OK", r#"{"access_token":"entra","expires_in":3600}"#);
    let (authority, _) = serve(token).await;
    let (url, requests) = serve(|_, _| {
        let key = "<UserDelegationKey><SignedOid>oid</SignedOid><SignedTid>tid</SignedTid>\
            <SignedStart>start</SignedStart><SignedExpiry>end</SignedExpiry>\
            <SignedService>b</SignedService><SignedVersion>2023-11-03</SignedVersion>\
            <Value>a2V5</Value></UserDelegationKey>";
        ("200 OK", key)
    })
    .await;
    let variables = [
        ("AZURE_CLIENT_ID", "client"),
        ("AZURE_TENANT_ID", "tenant"),
        ("AZURE_CLIENT_SECRET", "secret"),
        ("AZURE_AUTHORITY_HOST", &authority),
        ("AZURE_STORAGE_ENDPOINT", &url),
    ];
    let source = Source {
        key: UfsKey::new("a b/é"),
        version: ObjectVersion::new("1"),
    };
    let signer = |request: &OpenRequest| UfsRegistry::with_all(1).issuer(request).unwrap().unwrap();
    let hour = |hours: i64| Timestamp::from_millis(hours * 3_600_000);
    let mut server = request(&url, &[], &variables);
    let allowed = signer(&server);
    let signed = allowed.presign(&source, hour(1), DEADLINE).await.unwrap();
    // The signature was computed by `generateBlobSASSignatureWithUDK` of Azurite 3.35.0.
    let expected = format!(
        "{url}/c/a%20b/%C3%A9?sv=2023-11-03&sr=b&sp=r&skoid=oid&sktid=tid&skt=start&ske=end&sks=b\
         &skv=2023-11-03&se=1970-01-01T01%3A01%3A00Z\
         &sig=yZjKyXArMTuuC%2BHakcs4RLEgsUmW%2B1eQLXm0eNZTGqQ%3D"
    );
    assert_eq!(signed.url, expected);
    assert!(requests.lock()[0].starts_with("POST /?restype=service&comp=userdelegationkey "));
    assert!(requests.lock()[0].contains("authorization: Bearer entra"));
    for (hours, key_count) in [(2, 1), (3, 2)] {
        allowed
            .presign(&source, hour(hours), DEADLINE)
            .await
            .unwrap();
        assert_eq!(requests.lock().len(), key_count);
    }

    // This signature was computed by azure-storage-file-datalake 12.14.0 for Python.
    let issued = allowed
        .issue_credential("ann", false, hour(3))
        .await
        .unwrap();
    let token = &issued.secrets.reveal()["sas_token"];
    assert!(
        token.ends_with("7tHccluXifD85WbQyY0tqT5MdJ%2BGJ5Rp82s%2Fj5rtn0A%3D"),
        "{token}"
    );

    server.mount_credentials_only = true;
    let with_token = request(&url, &[("sas_token", "sig=a")], &variables);
    for denied in [server, with_token] {
        assert!(
            signer(&denied)
                .presign(&source, hour(1), DEADLINE)
                .await
                .is_err()
        );
    }
    assert_eq!(requests.lock().len(), 2);
}

#[tokio::test]
async fn the_sas_of_a_writer_exceeds_its_prefix_only_with_an_option() {
    let issue = async |flag, readonly| {
        let options = [("account_key", "a2V5"), (flag, "true")];
        let request = OpenRequest::parse("az://c@acme/team/a", options, Environment::default());
        let issuer = UfsRegistry::with_all(1)
            .issuer(&request.unwrap())
            .unwrap()
            .unwrap();
        let issued = issuer
            .issue_credential("ann", readonly, Timestamp::default())
            .await;
        issued.map(|issued| issued.secrets.reveal()["sas_token"].clone())
    };
    // The signatures were computed by azure-storage-file-datalake 12.14.0 for Python.
    assert_eq!(
        issue("hierarchical_namespace", false).await.unwrap(),
        "sv=2023-11-03&sr=d&sp=rcwdl&se=1970-01-01T00%3A15%3A00Z\
         &sig=I7as0DvLyhxcmCdl46sR%2FTywihLBNXqHuj0dEAaqhiA%3D&sdd=2"
    );
    assert_eq!(
        issue("share_container", true).await.unwrap(),
        "sv=2023-11-03&sr=c&sp=rl&se=1970-01-01T00%3A15%3A00Z\
         &sig=e6Kg7D4i%2B8x9f0dqq5fNCQqnq1Kew6tItVVFtQzzvFo%3D"
    );
    let error = issue("probe", false).await.unwrap_err();
    assert_eq!(error.kind(), ErrorKind::Unsupported, "{error}");
}

/// Expands to a response to List Blobs with the given marker and blobs.
macro_rules! listing {
    ($next:literal $(, $name:literal = $size:literal)*) => {
        ("200 OK", concat!(
            "<EnumerationResults><Blobs>",
            $("<Blob><Name>", $name, "</Name><Properties><Etag>1</Etag><Content-Length>",
                $size, "</Content-Length></Properties></Blob>",)*
            "</Blobs><NextMarker>", $next, "</NextMarker></EnumerationResults>"
        ))
    };
}

async fn list(url: &str, options: UfsListOptions) -> crate::Result<Vec<String>> {
    let ufs = open(&request(url, &[("sas_token", "sig=a")], &[]));
    let keys = ufs.list_entries(options).map_ok(|it| it.key.to_string());
    keys.try_collect().await
}

#[tokio::test]
async fn a_listing_in_utf16_order_omits_no_key_and_an_unsorted_one_fails() {
    let (url, _) =
        serve(
            |request, _| match (request.contains("prefix=u"), request.contains("marker=m")) {
                (false, false) => listing!("m", "a" = 1, "\u{1F600}" = 1),
                (false, true) => listing!("", "\u{FF08}" = 1),
                (true, false) => listing!("m", "u2" = 1),
                (true, true) => listing!("", "u1" = 1),
            },
        )
        .await;
    let keys = list(&url, UfsListOptions::all("")).await.unwrap();
    assert_eq!(keys, ["a", "\u{FF08}", "\u{1F600}"]);
    let error = list(&url, UfsListOptions::all("u")).await.unwrap_err();
    assert!(error.to_string().contains("not sorted"), "{error}");
}

#[tokio::test]
async fn a_resumed_listing_finds_the_keys_that_the_store_sorts_before_its_start() {
    let (url, requests) = serve(|request, _| match request.split(['?', ' ']).nth(1) {
        Some("/c/a") => ("200 OK\r\netag: 1\r\nx-ms-meta-hdi_isfolder: true", ""),
        _ => listing!("", "a.\u{1F600}" = 1, "a.\u{FF08}" = 1),
    })
    .await;
    let options = UfsListOptions {
        start_after: Some(UfsKey::new("a.\u{FF08}")),
        ..UfsListOptions::default()
    };
    assert_eq!(list(&url, options).await.unwrap(), ["a.\u{1F600}", "a/"]);
    assert!(requests.lock().concat().contains("startFrom=a.&"));
}

#[tokio::test]
async fn an_implausible_size_is_skipped_in_a_listing_and_rejected_by_head() {
    let (url, _) = serve(|request, _| {
        if request.starts_with("HEAD") {
            let head = "200 OK\r\netag: 1\r\ncontent-range: bytes 0-0/18446744073709551615";
            return (head, "");
        }
        listing!("", "huge" = "18446744073709551615", "ok" = 1)
    })
    .await;
    assert_eq!(list(&url, UfsListOptions::all("")).await.unwrap(), ["ok"]);
    let ufs = open(&request(&url, &[("sas_token", "sig=a")], &[]));
    let error = ufs.head(&UfsKey::new("huge")).await.unwrap_err();
    assert!(error.to_string().contains("1 PiB"), "{error}");
}

#[tokio::test]
async fn the_cleanup_after_an_upload_is_retried() {
    static IS_FIRST: AtomicBool = AtomicBool::new(true);
    let (url, requests) = serve(|request, _| match request.split(' ').next() {
        Some("DELETE") if IS_FIRST.swap(false, Ordering::Relaxed) => ("503 Busy", ""),
        Some("GET") => listing!(""),
        _ => OK,
    })
    .await;
    let ufs = open(&request(&url, &[("sas_token", "sig=a")], &[]));
    let options = UfsUploadOptions::new(WriteId::new(1), DEADLINE);
    let upload = ufs.begin_upload(&UfsKey::new("k"), options).await.unwrap();
    let options = CompleteOptions::new(WriteMode::Replace, DEADLINE);
    upload.complete(options).await.unwrap();
    assert_eq!(requests.lock().concat().matches("DELETE /c/").count(), 2);
}

#[tokio::test]
async fn an_empty_account_key_does_not_hide_a_sas_token() {
    let (url, requests) = serve(|_, _| OK).await;
    let options = [("account_key", ""), ("sas_token", "sig=a")];
    let ufs = open(&request(&url, &options, &[]));
    ufs.head(&UfsKey::new("k")).await.unwrap();
    assert!(requests.lock()[0].contains("sig=a"));
}

#[tokio::test]
async fn a_sas_token_that_is_too_long_or_a_url_is_rejected() {
    let (url, _) = serve(|_, _| OK).await;
    let long = format!("sig={}", "*!".repeat(12_000));
    for token in [long.as_str(), "https://acme/c?sig=a"] {
        let ufs = open(&request(&url, &[("sas_token", token)], &[]));
        let error = ufs.head(&UfsKey::new("k")).await.unwrap_err();
        assert!(error.to_string().contains("query string"), "{error}");
    }
}

#[tokio::test]
async fn a_blob_of_another_program_that_obstructs_a_write_is_explained() {
    let (url, _) = serve(|request, _| {
        if request.starts_with("PUT /c/log") {
            ("409 Conflict\r\nx-ms-error-code: InvalidBlobType", "")
        } else if request.starts_with("PUT /c/leased") {
            ("412 Failed\r\nx-ms-error-code: LeaseIdMissing", "")
        } else {
            ("400 Bad\r\nx-ms-error-code: InvalidBlobOrBlock", "")
        }
    })
    .await;
    let ufs = open(&request(&url, &[("sas_token", "sig=a")], &[]));
    for (key, fix) in [
        ("log", "delete it first"),
        ("leased", "break it"),
        ("k", "write a small file"),
    ] {
        let options = UfsWriteOptions::new(WriteMode::Replace, WriteId::new(1), DEADLINE);
        let written = ufs.write(&UfsKey::new(key), "a".into(), options).await;
        let error = written.unwrap_err();
        assert!(error.to_string().contains(fix), "{error}");
    }
}

#[tokio::test]
async fn a_marker_is_flagged_as_a_directory_for_other_programs() {
    let (url, requests) = serve(|_, _| OK).await;
    let ufs = open(&request(&url, &[("sas_token", "sig=a")], &[]));
    for (key, is_flagged) in [("file", false), ("dir/", true)] {
        let options = UfsWriteOptions::new(WriteMode::Replace, WriteId::new(1), DEADLINE);
        ufs.write(&UfsKey::new(key), "".into(), options)
            .await
            .unwrap();
        let sent = requests.lock().pop().unwrap();
        assert_eq!(sent.contains("x-ms-meta-hdi_isfolder: true"), is_flagged);
    }
}

#[tokio::test]
async fn an_endpoint_that_does_not_know_the_account_is_explained() {
    let (url, _) = serve(|_, _| ("404 Not Found", "")).await;
    let error = list(&url, UfsListOptions::all("")).await.unwrap_err();
    assert!(error.to_string().contains("ends in /ACCOUNT"), "{error}");
}

#[tokio::test]
async fn a_listing_that_is_too_large_is_requested_in_smaller_pages() {
    let (url, _) = serve(|request, _| {
        if request.contains("maxresults=250") {
            listing!("", " " = 1, "a" = 1)
        } else {
            ("200 OK", "x".repeat(17 << 20).leak())
        }
    })
    .await;
    assert_eq!(list(&url, UfsListOptions::all("")).await.unwrap(), ["a"]);
}

#[tokio::test]
async fn a_store_cannot_make_a_listing_hold_back_unlimited_data() {
    let (url, _) = serve(|_, index| {
        let etag = "e".repeat(8 << 20);
        let page = format!(
            "<EnumerationResults><Blobs><Blob><Name>\u{1F600}{index}</Name><Properties>\
             <Etag>{etag}</Etag><Content-Length>1</Content-Length></Properties></Blob></Blobs>\
             <NextMarker>{index}</NextMarker></EnumerationResults>"
        );
        ("200 OK", page.leak())
    })
    .await;
    let error = list(&url, UfsListOptions::all("")).await.unwrap_err();
    assert!(error.to_string().contains("too many"), "{error}");
}

#[tokio::test]
async fn errors_report_the_request_id_the_requested_delay_and_an_archived_blob() {
    let (url, requests) = serve(|_, index| match index {
        0 => ("503 Busy\r\nretry-after: 200\r\nx-ms-request-id: abc", ""),
        _ => ("409 Conflict\r\nx-ms-error-code: BlobArchived", ""),
    })
    .await;
    let ufs = open(&request(&url, &[("anonymous", "true")], &[]));
    let key = UfsKey::new("k");
    let error = ufs.head(&key).await.unwrap_err();
    assert_eq!(error.retry_after(), Some(Duration::from_secs(200)));
    assert!(error.to_string().contains("[request ID abc]"), "{error}");
    let error = ufs.read(&key, UfsReadOptions::default()).await.unwrap_err();
    assert!(error.to_string().contains("is archived"), "{error}");
    assert_eq!(requests.lock().len(), 2);
}

#[tokio::test]
async fn a_blob_has_a_checksum_and_is_resent_if_it_was_corrupted() {
    let (url, requests) = serve(|_, index| match index {
        0 => ("400 Bad\r\nx-ms-error-code: Md5Mismatch", ""),
        _ => OK,
    })
    .await;
    let ufs = open(&request(&url, &[("sas_token", "sig=a")], &[]));
    let options = UfsWriteOptions::new(WriteMode::Replace, WriteId::new(1), DEADLINE);
    let written = ufs.write(&UfsKey::new("k"), "abc".into(), options).await;
    assert!(!written.unwrap().in_doubt);
    assert!(requests.lock()[1].contains("content-md5: kAFQmDzST7DWlj99KOF/cg=="));
}

#[tokio::test(start_paused = true)]
async fn a_silent_metadata_service_is_reported_with_the_variable_for_az_login() {
    let silent = std::net::TcpListener::bind("127.0.0.1:0").unwrap();
    let url = format!("http://{}", silent.local_addr().unwrap());
    let variables = [
        ("AZURE_STORAGE_ENDPOINT", &*url),
        ("IDENTITY_ENDPOINT", &*url),
    ];
    let request = request(&url, &[], &variables);
    let registry = UfsRegistry::with_all(1);
    let detected = registry.detect_options(&request);
    let found = tokio::time::timeout(Duration::from_secs(5), detected).await;
    let message = found.unwrap().unwrap_err().to_string();
    assert!(message.contains("AZURE_USE_AZURE_CLI=true"), "{message}");
}

#[tokio::test]
async fn a_streamed_part_fails_if_the_store_reports_another_md5() {
    let (url, _) = serve(|_, _| {
        (
            "200 OK\r\netag: 1\r\ncontent-md5: kAFQmDzST7DWlj99KOF/cg==",
            "",
        )
    })
    .await;
    let ufs = open(&request(&url, &[("sas_token", "sig=a")], &[]));
    let upload = ufs.resume_upload(&UfsKey::new("k"), &UploadId::new("u"), WriteId::new(1));
    let send = |chunks: [&'static str; 2]| {
        let chunks = futures::stream::iter(chunks.map(|text| Ok(text.into())));
        upload.stream_part(1, PartBody::new(3, chunks.boxed()))
    };
    send(["a", "bc"]).await.unwrap();
    let error = send(["a", "bd"]).await.unwrap_err();
    assert!(error.to_string().contains("corrupted"), "{error}");
}

/// Responds like a store whose blobs contain `abc`. The target's name selects how it copies a block.
fn copying_store(request: &str, _index: usize) -> (&'static str, &'static str) {
    if !request.contains("x-ms-copy-source:") || request.starts_with("PUT /c/ignored") {
        ("200 OK\r\netag: \"1\"", "abc")
    } else if request.starts_with("PUT /c/rejected") {
        (
            "403 Forbidden\r\nx-ms-error-code: CannotVerifyCopySource",
            "",
        )
    } else {
        ("201 Created\r\nx-ms-content-crc64: AQAAAAAAAAA=", "")
    }
}

#[tokio::test]
async fn a_copy_passes_through_the_client_only_if_the_store_does_not_copy() {
    let (url, requests) = serve(copying_store).await;
    let ufs = open(&request(&url, &[("sas_token", "sig=a")], &[]));
    for (target, is_transferred) in [("copied", false), ("rejected", true), ("ignored", true)] {
        let options = UfsCopyOptions::new(
            ObjectVersion::new("1"),
            WriteMode::CreateOnly,
            WriteId::new(1),
            DEADLINE,
        );
        ufs.copy(&UfsKey::new("from"), &UfsKey::new(target), options)
            .await
            .unwrap();
        let sent = std::mem::take(&mut *requests.lock()).concat();
        assert!(sent.contains(&format!("x-ms-copy-source: {url}/c/from?sig=a\r")));
        assert!(sent.contains("if-none-match: *"));
        assert_eq!(sent.contains("GET /c/from"), is_transferred, "{sent}");
        assert_eq!(sent.contains("content-md5: kAFQmDzST7"), is_transferred);
    }
}

#[tokio::test]
async fn the_store_copies_a_part_only_from_the_required_version() {
    let (url, requests) = serve(copying_store).await;
    let ufs = open(&request(&url, &[("account_key", "a2V5")], &[]));
    for (version, expected) in [("1", Ok(true)), ("0", Err(ErrorKind::Stale))] {
        let mut options = UfsUploadOptions::new(WriteId::new(1), DEADLINE);
        options.copy_of = Some(Source {
            key: UfsKey::new("from"),
            version: ObjectVersion::new(version),
        });
        let upload = ufs.begin_upload(&UfsKey::new("k"), options).await.unwrap();
        upload.detach().await.unwrap();
        let copied = upload.copy_part(1, Some(1..3), DEADLINE).await;
        assert_eq!(copied.map_err(|error| error.kind()), expected);
    }
    let sent = requests.lock().concat();
    for fragment in [
        "&sr=b&sp=r&",
        "x-ms-source-range: bytes=1-2",
        "x-ms-source-if-match: \"1\"",
    ] {
        assert!(sent.contains(fragment), "{sent}");
    }
}

//! Tests of conditional requests in the AWS and MinIO profiles.

use arustio_fake_s3::Profile;

use crate::client::{Client, RawResponse};
use crate::start;

const WRONG_ETAG: &str = "\"00000000000000000000000000000000\"";

async fn send_conditional(
    client: &Client,
    method: &str,
    key: &str,
    condition: &str,
    value: &str,
) -> RawResponse {
    let call = client
        .call(method, &format!("/data/{key}"))
        .header(condition, value);
    let call = if method == "PUT" {
        call.body("new")
    } else {
        call
    };
    call.send().await
}

#[tokio::test]
async fn conditional_reads() {
    let (server, client) = start(Profile::Aws).await;
    let etag = client.put("x", "old").await.etag();
    assert_eq!(
        send_conditional(&client, "GET", "x", "if-match", &etag)
            .await
            .text(),
        "old"
    );
    assert_eq!(
        send_conditional(&client, "GET", "x", "if-match", etag.trim_matches('"'))
            .await
            .status,
        200
    );
    let rejected = send_conditional(&client, "GET", "x", "if-match", WRONG_ETAG).await;
    assert_eq!(rejected.error(), (412, "PreconditionFailed".to_owned()));
    assert_eq!(
        send_conditional(&client, "HEAD", "x", "if-match", WRONG_ETAG)
            .await
            .status,
        412
    );
    let same = send_conditional(&client, "GET", "x", "if-none-match", &etag).await;
    assert_eq!((same.status.as_u16(), same.text().as_str()), (304, ""));
    assert_eq!(
        send_conditional(&client, "GET", "x", "if-none-match", WRONG_ETAG)
            .await
            .status,
        200
    );
    server.stop().await;
}

#[tokio::test]
async fn conditional_writes_in_both_profiles() {
    for profile in [Profile::Aws, Profile::Minio] {
        let (server, client) = start(profile).await;
        let created = send_conditional(&client, "PUT", "x", "if-none-match", "*").await;
        assert_eq!(created.status, 200);
        let again = send_conditional(&client, "PUT", "x", "if-none-match", "*").await;
        assert_eq!(again.error(), (412, "PreconditionFailed".to_owned()));
        assert_eq!(
            send_conditional(&client, "PUT", "x", "if-match", &created.etag())
                .await
                .status,
            200
        );
        let lost = send_conditional(&client, "PUT", "x", "if-match", WRONG_ETAG).await;
        assert_eq!(lost.error(), (412, "PreconditionFailed".to_owned()));
        let absent = send_conditional(&client, "PUT", "none", "if-match", WRONG_ETAG).await;
        assert_eq!(absent.error(), (404, "NoSuchKey".to_owned()));
        let unsupported = send_conditional(&client, "PUT", "y", "if-none-match", WRONG_ETAG).await;
        assert_eq!(unsupported.error(), (501, "NotImplemented".to_owned()));
        server.stop().await;
    }
}

#[tokio::test]
async fn exactly_one_of_many_concurrent_creates_succeeds() {
    let (server, client) = start(Profile::Aws).await;
    let race: Vec<_> = (0..16)
        .map(|_| {
            let client = client.clone();
            tokio::spawn(async move {
                send_conditional(&client, "PUT", "x", "if-none-match", "*")
                    .await
                    .status
            })
        })
        .collect();
    let mut won = 0;
    for racer in race {
        won += usize::from(racer.await.unwrap() == 200);
    }
    assert_eq!(won, 1);
    server.stop().await;
}

#[tokio::test]
async fn aws_enforces_the_precondition_of_a_delete() {
    let (server, client) = start(Profile::Aws).await;
    let etag = client.put("x", "old").await.etag();
    let rejected = send_conditional(&client, "DELETE", "x", "if-match", WRONG_ETAG).await;
    assert_eq!(rejected.error(), (412, "PreconditionFailed".to_owned()));
    assert!(server.backdoor().get("data", "x").is_some());
    assert_eq!(
        send_conditional(&client, "DELETE", "x", "if-match", &etag)
            .await
            .status,
        204
    );
    assert!(server.backdoor().get("data", "x").is_none());
    assert_eq!(
        send_conditional(&client, "DELETE", "x", "if-match", "*")
            .await
            .status,
        412
    );
    server.stop().await;
}

#[tokio::test]
async fn minio_ignores_the_precondition_of_a_delete() {
    let (server, client) = start(Profile::Minio).await;
    client.put("x", "old").await;
    assert_eq!(
        send_conditional(&client, "DELETE", "x", "if-match", WRONG_ETAG)
            .await
            .status,
        204
    );
    assert!(server.backdoor().get("data", "x").is_none());
    server.stop().await;
}

async fn copy(client: &Client, to: &str, headers: &[(&str, &str)]) -> RawResponse {
    let mut call = client.call("PUT", &format!("/data/{to}"));
    call = call.header("x-amz-copy-source", "/data/source%20of%20it");
    for (name, value) in headers {
        call = call.header(name, value);
    }
    call.send().await
}

#[tokio::test]
async fn copy_source_preconditions_are_enforced_in_both_profiles() {
    for profile in [Profile::Aws, Profile::Minio] {
        let (server, client) = start(profile).await;
        let etag = client.put("source of it", "bytes").await.etag();
        let copied = copy(&client, "x", &[("x-amz-copy-source-if-match", &etag)]).await;
        assert_eq!(copied.xml_value("ETag"), etag);
        let rejected = copy(&client, "y", &[("x-amz-copy-source-if-match", WRONG_ETAG)]).await;
        assert_eq!(rejected.error(), (412, "PreconditionFailed".to_owned()));
        let rejected = copy(&client, "y", &[("x-amz-copy-source-if-none-match", &etag)]).await;
        assert_eq!(rejected.error(), (412, "PreconditionFailed".to_owned()));
        assert!(server.backdoor().get("data", "y").is_none());
        server.stop().await;
    }
}

#[tokio::test]
async fn only_aws_enforces_preconditions_on_the_copy_destination() {
    for (profile, expected) in [(Profile::Aws, 412), (Profile::Minio, 200)] {
        let (server, client) = start(profile).await;
        client.put("source of it", "bytes").await;
        let etag = client.put("x", "old").await.etag();
        assert_eq!(copy(&client, "x", &[("if-match", &etag)]).await.status, 200);
        let already_exists = copy(&client, "x", &[("if-none-match", "*")]).await;
        assert_eq!(already_exists.status, expected, "{profile:?}");
        let other = copy(&client, "x", &[("if-match", WRONG_ETAG)]).await;
        assert_eq!(other.status, expected, "{profile:?}");
        assert_eq!(
            copy(&client, "free", &[("if-none-match", "*")])
                .await
                .status,
            200
        );
        server.stop().await;
    }
}

#[tokio::test]
async fn copy_follows_the_metadata_directive() {
    let (server, client) = start(Profile::Aws).await;
    let put = client
        .call("PUT", "/data/source of it")
        .header("x-amz-meta-id", "1");
    put.body("bytes").send().await;
    let metadata_header = ("x-amz-meta-id", "2");
    copy(&client, "kept", &[metadata_header]).await;
    copy(
        &client,
        "replaced",
        &[metadata_header, ("x-amz-metadata-directive", "REPLACE")],
    )
    .await;
    let id = |key| server.backdoor().stat("data", key).unwrap().metadata["id"].clone();
    assert_eq!(
        (id("kept"), id("replaced")),
        ("1".to_owned(), "2".to_owned())
    );
    server.stop().await;
}

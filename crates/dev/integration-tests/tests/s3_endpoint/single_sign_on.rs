//! Tests of `AssumeRoleWithWebIdentity`, which exchanges an OIDC token for a temporary S3 key.

use std::collections::BTreeSet;
use std::net::SocketAddr;
use std::sync::Arc;

use arustio_admin::JoinRoles;
use arustio_client::{S3KeyControl as _, S3KeyOwners};
use arustio_server::Role;
use arustio_testkit::test_cluster::eventually;
use arustio_types::access::Access;
use futures::future::join_all;
use serde_json::json;

use crate::s3_endpoint::fixture::{Fixture, s3_address};
use crate::s3_endpoint::http::{Key, Request, Response};
use crate::s3_endpoint::role::joining;
use crate::security::oidc::Issuer;

const ACTION: &str = "AssumeRoleWithWebIdentity";

/// Starts a cluster in which the OIDC group `ml` may write. The issuer's default user is in it.
async fn start() -> (Arc<Issuer>, Fixture) {
    let issuer = Issuer::start().await;
    let s3 = Fixture::start_with(|config| config.oidc.issuers = vec![issuer.config()]).await;
    s3.cluster.grant("group:oidc:ml", "/", Access::Write).await;
    (issuer, s3)
}

async fn post(address: SocketAddr, form: String) -> Response {
    let request = Request::new(address, "POST", "/").body(form);
    let content_type = "application/x-www-form-urlencoded; charset=utf-8";
    request.header("content-type", content_type).send().await
}

async fn assume(address: SocketAddr, token: &str) -> Response {
    post(address, format!("Action={ACTION}&WebIdentityToken={token}")).await
}

fn key_of(response: Response) -> Key {
    let response = response.success();
    Key {
        id: response.elements("AccessKeyId").remove(0),
        secret: response.elements("SecretAccessKey").remove(0),
    }
}

async fn send(s3: &Fixture, key: &Key, method: &str) -> Response {
    s3.request(method, "/bucket/a").key(key).send().await
}

#[tokio::test(flavor = "multi_thread")]
async fn a_temporary_key_has_the_grants_of_its_token_at_every_endpoint() {
    let (issuer, s3) = start().await;
    // A stored administrator with the same name must make no difference.
    s3.cluster.add_user("ann", true, &[]).await;
    s3.cluster.grant("oidc:ann", "/", Access::Read).await;
    let mut standalone = joining(&s3, JoinRoles::S3, &[Role::S3]).await;
    standalone.start().await;
    let address = s3_address(&standalone);

    let mut groups = Vec::from_iter((1..500).map(|number| format!("{number:036}")));
    let outsider = issuer.token(1, json!({"groups": groups}));
    groups.push("ml".to_owned());
    let member = issuer.token(1, json!({"groups": groups}));
    let writer = key_of(assume(address, &format!("{member}%0A")).await);
    // Some SDKs send the parameters in the query.
    let request = Request::new(address, "POST", "/").query("Action", ACTION);
    let reader = key_of(request.query("WebIdentityToken", &outsider).send().await);

    send(&s3, &writer, "PUT").await.success();
    s3.cluster.admin().rotate_key().await.unwrap();
    send(&s3, &reader, "GET").await.success();
    send(&s3, &reader, "PUT")
        .await
        .assert_error(403, "AccessDenied");

    let expected = format!(
        r#""user":"oidc:ann","auth":"s3_key","key_id":"{}""#,
        writer.id
    );
    for (server, action) in [(&standalone, ACTION), (&s3.cluster.servers[0], "PutObject")] {
        let log = eventually(async || {
            let log = std::fs::read_to_string(server.data_dir().join("audit.log"));
            let log = log.unwrap_or_default();
            let is_recorded = (log.lines()).any(|it| it.contains(&expected) && it.contains(action));
            if is_recorded { Ok(log) } else { Err(log) }
        });
        let log = log.await;
        assert!(!log.contains(&writer.secret) && !log.contains(&outsider[..60]));
    }

    s3.fs.revoke_s3_key(&reader.id).await.unwrap();
    send(&s3, &reader, "GET")
        .await
        .assert_error(403, "InvalidAccessKeyId");
    s3.cluster
        .admin()
        .set_blocked("oidc:ann", true)
        .await
        .unwrap();
    send(&s3, &writer, "GET")
        .await
        .assert_error(403, "InvalidAccessKeyId");
    assume(address, &member)
        .await
        .assert_error(403, "AccessDenied");
}

#[tokio::test(flavor = "multi_thread")]
async fn the_processes_of_a_job_share_a_temporary_key() {
    let (issuer, s3) = start().await;
    let tokens =
        Vec::from_iter((0..64).map(|pod| issuer.token(1, json!({"jti": pod.to_string()}))));
    let responses = join_all(tokens.iter().map(|token| assume(s3.address(), token))).await;
    let ids = BTreeSet::from_iter(responses.into_iter().map(|it| key_of(it).id));
    let owner = S3KeyOwners::User("oidc:ann".to_owned());
    let keys = s3.fs.list_s3_keys(owner).await.unwrap();
    // The test can run across a quarter hour.
    assert!(ids.len() <= 2 && keys.len() == ids.len(), "{keys:?}");
    let lifetime = keys[0].expires.unwrap().since(keys[0].created);
    assert!((40..=60).contains(&(lifetime.as_secs() / 60)), "{keys:?}");
}

#[tokio::test(flavor = "multi_thread")]
async fn a_bad_token_exchange_gets_an_sts_error_and_stores_no_key() {
    let (issuer, s3) = start().await;
    let valid = issuer.token(1, json!({}));
    let ungranted = issuer.token(1, json!({"sub": "system", "groups": []}));
    let forged = [
        valid.rsplit_once('.').unwrap().0,
        ungranted.rsplit_once('.').unwrap().1,
    ];
    for token in [
        forged.join("."),
        issuer.token(1, json!({"aud": "sts.amazonaws.com"})),
        issuer.token(1, json!({"exp": 1})),
        issuer.token(1, json!({"iss": "<Code>"})),
        String::new(),
    ] {
        let response = assume(s3.address(), &token).await;
        response.assert_error(400, "InvalidIdentityToken");
    }
    let large = "x".repeat(60 << 10);
    for parameter in [
        "Policy=%7B%7D",
        "PolicyArns.member.1.arn=a",
        "DurationSeconds=-1",
        &large,
    ] {
        let response = assume(s3.address(), &format!("{valid}&{parameter}")).await;
        response.assert_error(400, "ValidationError");
    }
    let other = post(s3.address(), "Action=AssumeRole".to_owned()).await;
    other.assert_error(400, "InvalidAction");
    let denied = assume(s3.address(), &ungranted).await;
    denied.assert_error(403, "AccessDenied");
    assert!(denied.text().contains("arustio admin grant oidc:system"));
    assert_eq!(s3.fs.list_s3_keys(S3KeyOwners::All).await.unwrap().len(), 1);
    assume(s3.address(), &valid).await.success();
}

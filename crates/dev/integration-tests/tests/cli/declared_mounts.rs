//! `arustio-csi chart apply`, which applies the mounts and grants in the Helm chart's values.

use arustio_testkit::processes::{ACCESS_KEY, SECRET_KEY};
use serde_json::{Value, json};

use crate::cli::env::{CommandOutput, TestEnv};

const MARKER: &str = "oidc:chart";

async fn apply(env: &TestEnv, mounts: &Value) -> CommandOutput {
    let file = env.file("mounts.json", mounts.to_string().as_bytes());
    let mut command = env.program(env!("CARGO_BIN_EXE_arustio-csi-under-test"));
    command.args(["chart", "apply", "--marker", MARKER, &file]);
    command.kill_on_drop(true);
    env.finish(command).await
}

/// Returns the sorted lines of `arustio admin grants`, with single spaces and without the header.
async fn grants(env: &TestEnv) -> Vec<String> {
    let table = env.run(&["admin", "grants"]).await.ok();
    let compact = |line: &str| line.split_whitespace().collect::<Vec<_>>().join(" ");
    let mut lines: Vec<_> = table.lines().skip(1).map(compact).collect();
    lines.sort();
    lines
}

#[tokio::test(flavor = "multi_thread")]
async fn declared_grants_replace_those_of_their_mount_only() {
    let env = TestEnv::start().await;
    env.mount("/manual", "s3://test-bucket/manual").await.ok();
    let grant = ["admin", "grant", "group:m", "/manual", "read"];
    env.run(&grant).await.ok();
    let mount = |uri: &str, grants: Value| {
        json!({
            "uri": uri,
            "read_only": false,
            "options": {"endpoint": env.s3.endpoint()},
            "credentials": {"name": "store", "dir": env.path("secret")},
            "grants": grants,
        })
    };
    let declared = json!({"group:a": "write", "group:b": "read", "group:c": "read"});
    let mounts = json!({"/data": mount("s3://test-bucket/data", declared)});
    env.file("secret/access_key_id", format!("{ACCESS_KEY}\n").as_bytes());
    let failed = apply(&env, &mounts).await;
    assert_eq!(failed.code, 1, "{failed:?}");
    assert!(failed.stderr.contains("secret_access_key"), "{failed:?}");

    env.file("secret/AWS_SECRET_ACCESS_KEY", SECRET_KEY.as_bytes());
    apply(&env, &mounts).await.ok();
    env.put("/data/f", b"data").await;
    let repeated = apply(&env, &mounts).await;
    assert!(!repeated.stderr.contains("grant"), "{repeated:?}");
    repeated.ok();
    let expected = [
        "group:a /data write",
        "group:b /data read",
        "group:c /data read",
        "group:m /manual read",
        "oidc:chart /data read",
    ];
    assert_eq!(grants(&env).await, expected);

    // A mount that cannot be updated loses access but gains none, and does not stop the next one.
    let declared = json!({"group:a": "read", "group:b": "write", "group:d": "read"});
    let mut mounts = json!({
        "/data": mount("s3://test-bucket/other", declared),
        "/next": mount("s3://test-bucket/next", json!({"oidc:n": "read"})),
    });
    let failed = apply(&env, &mounts).await;
    assert_eq!(failed.code, 1, "{failed:?}");
    assert!(failed.stderr.contains("unmount it first"), "{failed:?}");
    let on_data = async || {
        let mut grants = grants(&env).await;
        grants.retain(|line| line.contains("/data") && !line.contains(MARKER));
        grants
    };
    assert_eq!(
        on_data().await,
        ["group:a /data read", "group:b /data read"]
    );
    assert!(grants(&env).await.contains(&"oidc:n /next read".to_owned()));

    mounts["/data"]["uri"] = json!("s3://test-bucket/data");
    apply(&env, &mounts).await.ok();
    let expected = [
        "group:a /data read",
        "group:b /data write",
        "group:d /data read",
    ];
    assert_eq!(on_data().await, expected);
}

#[tokio::test(flavor = "multi_thread")]
async fn a_removed_mount_loses_its_grants_once_and_stays_mounted() {
    let env = TestEnv::start().await;
    env.file("secret/access_key_id", ACCESS_KEY.as_bytes());
    env.file("secret/secret_access_key", SECRET_KEY.as_bytes());
    let mount = |name: &str, secret: &str| {
        json!({
            "uri": format!("s3://test-bucket/{name}"),
            "read_only": false,
            "options": {"endpoint": env.s3.endpoint()},
            "credentials": {"name": secret, "dir": env.path(secret)},
            "grants": {"group:a": "write"},
        })
    };
    let both = json!({"/one": mount("one", "secret"), "/two": mount("two", "secret")});
    apply(&env, &both).await.ok();
    let original = grants(&env).await;
    env.put("/two/f", b"data").await;

    // The failure of an earlier mount does not delay the revocation.
    let failed = apply(&env, &json!({"/one": mount("one", "missing")})).await;
    assert_eq!(failed.code, 1, "{failed:?}");
    assert!(failed.stderr.contains("the Secret missing"), "{failed:?}");
    let expected = ["group:a /one write", "oidc:chart /one read"];
    assert_eq!(grants(&env).await, expected);

    apply(&env, &json!({})).await.ok();
    assert_eq!(grants(&env).await, [""; 0]);
    assert_eq!(env.run(&["fs", "cat", "/two/f"]).await.ok(), "data");
    let grant = ["admin", "grant", "group:m", "/two", "read"];
    env.run(&grant).await.ok();
    apply(&env, &json!({})).await.ok();
    assert_eq!(grants(&env).await, ["group:m /two read"]);

    apply(&env, &both).await.ok();
    assert_eq!(grants(&env).await, original);
}

#[tokio::test(flavor = "multi_thread")]
async fn a_mistake_neither_delays_a_revocation_nor_takes_over_another_mount() {
    let env = TestEnv::start().await;
    env.mount("/data", "s3://test-bucket/data").await.ok();
    let grant = ["admin", "grant", "group:m", "/data", "read"];
    env.run(&grant).await.ok();
    let mounts = |prefix: &str, grants: Value| {
        json!({"/data": {
            "uri": format!("s3://test-bucket/{prefix}"),
            "read_only": false,
            "options": {"endpoint": env.s3.endpoint()},
            "grants": grants,
        }})
    };

    let failed = apply(&env, &mounts("other", json!({"group:a": "read"}))).await;
    assert!(failed.stderr.contains("unmount it first"), "{failed:?}");
    apply(&env, &json!({})).await.ok();
    assert_eq!(grants(&env).await, ["group:m /data read"]);

    let adopted = mounts("data", json!({"group:a": "read"}));
    apply(&env, &adopted).await.ok();
    let marker = "oidc:chart /data read";
    assert_eq!(grants(&env).await, ["group:a /data read", marker]);

    let mut invalid = mounts("data", json!({"a b": "read", "group:b": "read"}));
    invalid["/a/../b"] = invalid["/data"].clone();
    let failed = apply(&env, &invalid).await;
    assert_eq!(failed.code, 1, "{failed:?}");
    assert!(failed.stderr.contains("invalid grant"), "{failed:?}");
    assert_eq!(grants(&env).await, ["group:b /data read", marker]);
}

#[tokio::test(flavor = "multi_thread")]
async fn access_that_moves_to_another_grantee_is_granted_before_it_is_revoked() {
    let env = TestEnv::start().await;
    env.file("secret/access_key_id", ACCESS_KEY.as_bytes());
    env.file("secret/secret_access_key", SECRET_KEY.as_bytes());
    let mounts = |secret: &str, grants: Value| {
        json!({"/data": {
            "uri": "s3://test-bucket/data/",
            "read_only": false,
            "options": {"endpoint": env.s3.endpoint()},
            "credentials": {"name": secret, "dir": env.path(secret)},
            "grants": grants,
        }})
    };
    let before = mounts("secret", json!({"group:a": "write"}));
    apply(&env, &before).await.ok();

    // Neither a missing Secret nor a missing user delays the new grant.
    let after = mounts("missing", json!({"absent": "read", "group:b": "write"}));
    let failed = apply(&env, &after).await;
    let position = |text: &str| failed.stderr.find(text).unwrap();
    assert!(position("granted group:b") < position("revoked the grant of group:a"));
    let expected = ["group:b /data write", "oidc:chart /data read"];
    assert_eq!(grants(&env).await, expected);
}

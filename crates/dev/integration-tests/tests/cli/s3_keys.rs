//! The commands `arustio s3 credentials`, `keys` and `revoke`.

use std::process::Command;

use arustio_transport::tls;
use rustls::pki_types::CertificateDer;
use rustls::pki_types::pem::PemObject as _;
use serde_json::Value;

use super::env::{CommandOutput, TestEnv};

/// Runs a command line with `token`, or else with the local token. The name of its configuration
/// directory needs quoting in a shell.
async fn run(env: &TestEnv, token: Option<&str>, line: &str) -> CommandOutput {
    let mut command = env.command();
    command.env("XDG_CONFIG_HOME", env.path("ann's $(files)"));
    command.env("ARUSTIO_CONFIG", env.path("config/arustio/config.toml"));
    command.envs(token.map(|token| ("ARUSTIO_TOKEN", token)));
    command.args(line.split(' '));
    env.finish(command).await
}

async fn objects(env: &TestEnv, token: Option<&str>, line: &str) -> Vec<Value> {
    let text = run(env, token, &format!("{line} --json")).await.ok();
    text.lines().map(|line| line.parse().unwrap()).collect()
}

/// Evaluates `script` in a shell that has a session token, and returns its `AWS_*` variables.
fn evaluate(script: &str) -> Vec<String> {
    let mut shell = Command::new("/bin/sh");
    shell.env_clear().env("AWS_SESSION_TOKEN", "stale");
    shell.args(["-c", r#"eval "$1" && /usr/bin/env"#, "sh", script]);
    let text = String::from_utf8(shell.output().unwrap().stdout).unwrap();
    let lines = text.lines().filter(|line| line.starts_with("AWS_"));
    let mut variables = Vec::from_iter(lines.map(str::to_owned));
    variables.sort();
    variables
}

#[tokio::test(flavor = "multi_thread")]
async fn s3_key_variables_can_be_evaluated_by_a_shell() {
    let env = TestEnv::start().await;
    let key = objects(&env, None, "s3 credentials").await.remove(0);
    let [id, secret, endpoint] = ["access_key_id", "secret_access_key", "endpoint"]
        .map(|field| key[field].as_str().unwrap());
    assert_eq!((id.len(), secret.len()), (20, 40));
    assert!(endpoint.starts_with("http://127.0.0.1:"), "{endpoint}");
    let mut expected = vec![
        format!("AWS_ACCESS_KEY_ID={id}"),
        "AWS_DEFAULT_REGION=us-east-1".to_owned(),
        format!("AWS_ENDPOINT_URL={endpoint}"),
        "AWS_REGION=us-east-1".to_owned(),
        format!("AWS_SECRET_ACCESS_KEY={secret}"),
    ];
    let script = run(&env, None, "s3 credentials").await.ok();
    assert_eq!(evaluate(&script), expected);
    // An unquoted `$(...)` joins the lines.
    assert_eq!(evaluate(&script.replace('\n', " ")), expected);

    let line = "s3 credentials --endpoint https://[::1]:9";
    let key = objects(&env, None, line).await.remove(0);
    let bundle = key["ca_bundle"].as_str().unwrap();
    expected[2] = "AWS_ENDPOINT_URL=https://[::1]:9".to_owned();
    expected.insert(1, format!("AWS_CA_BUNDLE={bundle}"));
    assert_eq!(evaluate(&run(&env, None, line).await.ok()), expected);
    let ca = CertificateDer::from_pem_file(bundle).unwrap();
    let fingerprint = tls::fingerprint(&ca).unwrap().to_string();
    assert_eq!(objects(&env, None, "whoami").await[0]["ca"], fingerprint);
    let output = run(&env, None, "s3 credentials --endpoint node1:7414").await;
    assert_eq!((output.code, &*output.stdout), (2, ""));
}

#[tokio::test(flavor = "multi_thread")]
async fn s3_keys_are_created_listed_and_revoked() {
    let env = TestEnv::mounted().await;
    let token = run(&env, None, "admin user add ann --expires never")
        .await
        .ok();
    let ann = Some(token.trim());
    let denied = run(&env, ann, "s3 credentials").await;
    denied.fails("PermissionDenied", 5, &["arustio admin grant ann"]);
    run(&env, None, "admin grant ann /data read").await.ok();
    let default = objects(&env, ann, "s3 credentials").await.remove(0);
    let system = objects(&env, None, "s3 credentials").await.remove(0);
    assert_eq!(
        (&default["user"], &system["user"]),
        (&"ann".into(), &"system".into())
    );
    for (token, option) in [(ann, "--new"), (ann, "--expires 1h"), (None, "--user ann")] {
        let key = &objects(&env, token, &format!("s3 credentials {option}")).await[0];
        assert_eq!(
            (&key["user"], &key["default"]),
            (&default["user"], &false.into())
        );
        assert_eq!(key["expires"].is_string(), option.ends_with("1h"));
    }
    assert_eq!(objects(&env, ann, "s3 keys").await.len(), 4);
    assert_eq!(objects(&env, None, "s3 keys --all").await.len(), 5);
    let id = default["access_key_id"].as_str().unwrap();
    let table = run(&env, None, "s3 keys --user ann").await.ok();
    let secret = default["secret_access_key"].as_str().unwrap();
    assert!(table.contains(id) && !table.contains(secret), "{table}");
    for line in [
        "s3 keys --all",
        "s3 revoke --user system",
        "s3 credentials --user bob",
    ] {
        (run(&env, ann, line).await).fails("PermissionDenied", 5, &["administrator"]);
    }

    let revoke = format!("s3 revoke {id}");
    run(&env, ann, &revoke).await.ok();
    (run(&env, ann, &revoke).await).fails("NotFound", 3, &["arustio s3 keys"]);
    assert_eq!(objects(&env, None, "s3 revoke --user ann").await.len(), 3);
    let left = objects(&env, None, "s3 keys --all").await;
    assert_eq!((left.len(), &left[0]["user"]), (1, &system["user"]));
}

//! Mounts that use the client's own AWS configuration.

use arustio_fake_s3::S3Server;

use super::env::{CommandOutput, TestEnv};

/// Starts a store in eu-west-1, and writes its key to the default profile.
async fn start_store(env: &TestEnv) -> S3Server {
    let profile = b"[default]\naws_access_key_id = key\naws_secret_access_key = secret";
    env.file("aws-credentials", profile);
    let store = S3Server::builder().credentials("key", "secret");
    let store = store.bucket("bucket").region("eu-west-1");
    let store = store.start().await.unwrap();
    store.backdoor().put("bucket", "file", "hello");
    store
}

/// Runs a command line with that profile, and with the variables that `script` exports.
async fn run(env: &TestEnv, script: &str, line: &str) -> CommandOutput {
    let mut command = env.command();
    command
        .env_remove("AWS_ACCESS_KEY_ID")
        .env_remove("AWS_PROFILE");
    command.env("AWS_REGION", "us-west-2");
    command.env("AWS_SHARED_CREDENTIALS_FILE", env.path("aws-credentials"));
    let exports = script.lines().filter_map(|it| it.strip_prefix("export "));
    command.envs(exports.filter_map(|pair| pair.split_once('=')));
    command.args(line.split(' '));
    env.finish(command).await
}

#[tokio::test(flavor = "multi_thread")]
async fn mounting_discovers_and_records_the_region_of_the_bucket() {
    let env = TestEnv::start().await;
    let store = start_store(&env).await;
    let mount = format!("fs mount /w s3://bucket -o endpoint={}", store.endpoint());
    let explicit = run(&env, "", &format!("{mount} -o region=us-west-1")).await;
    assert!(explicit.stderr.contains("region=eu-west-1"), "{explicit:?}");
    run(&env, "", &format!("{mount} --check --read-only"))
        .await
        .ok();
    for _ in 0..2 {
        run(&env, "", &mount).await.ok();
    }
    assert_eq!(run(&env, "", "fs cat /w/file").await.ok(), "hello");
}

#[tokio::test(flavor = "multi_thread")]
async fn the_key_of_the_s3_endpoint_is_not_used_for_a_store() {
    let env = TestEnv::start().await;
    let store = start_store(&env).await;
    let script = run(&env, "", "s3 credentials").await.ok();
    assert!(script.contains("export AWS_ACCESS_KEY_ID="));
    let mount = format!("fs mount /w s3://bucket -o endpoint={}", store.endpoint());
    run(&env, &script, &mount).await.ok();
    assert_eq!(run(&env, &script, "fs cat /w/file").await.ok(), "hello");
}

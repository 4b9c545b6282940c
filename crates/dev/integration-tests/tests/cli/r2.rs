//! The rules of Cloudflare R2, which is recognized by its host name. The fake server receives the
//! requests for that name as an HTTP proxy.

use std::process::Stdio;

use arustio_fake_s3::{ObjectAttributes, Profile, S3Operation};
use arustio_testkit::test_cluster::{BUCKET, with_timeout};
use tokio::io::AsyncWriteExt as _;

use super::env::{CommandOutput, TestEnv};

#[tokio::test]
async fn a_stream_has_large_equal_parts_and_a_gzip_object_is_read_as_stored() {
    let env = TestEnv::with_profile(Profile::R2).await;
    let content = b"0123456".repeat(7 << 20);
    let run = async |line: &str, input: &[u8]| {
        let mut command = env.command();
        command.args(line.split(' '));
        command.env("HTTP_PROXY", env.s3.endpoint());
        command.stdin(Stdio::piped()).stdout(Stdio::piped());
        let mut child = command.spawn().unwrap();
        let mut stdin = child.stdin.take().unwrap();
        with_timeout(stdin.write_all(input)).await.unwrap();
        drop(stdin);
        let output = with_timeout(child.wait_with_output()).await;
        CommandOutput::from_output(output.unwrap()).ok()
    };
    let attributes = ObjectAttributes {
        content_encoding: Some("gzip".to_owned()),
        ..ObjectAttributes::default()
    };
    let store = env.s3.backdoor();
    store.put_with_attributes(BUCKET, "encoded", "stored", attributes);
    run(
        "fs mount /data s3://test-bucket -o endpoint=http://0123.r2.cloudflarestorage.com \
         -o allow_http=true -o access_key_id=minioadmin -o secret_access_key=minioadmin",
        b"",
    )
    .await;
    assert_eq!(run("fs cat /data/encoded", b"").await, "stored");

    env.s3.stats().reset();
    run("fs copy-from-local --no-cache - /data/stream", &content).await;
    assert!(store.get(BUCKET, "stream").unwrap() == content);
    let parts = env.s3.stats().snapshot().requests(S3Operation::UploadPart);
    assert_eq!(parts, 3, "49 MiB in parts of 23 MiB");
}

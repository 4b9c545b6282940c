//! The CLI as a user with only a read grant.

use arustio_testkit::test_cluster::BUCKET;
use serde_json::Value;

use crate::cli::env::{CommandOutput, TestEnv};

impl TestEnv {
    /// Creates a user with a grant on `/data`, and returns the user's token.
    pub(crate) async fn user_with_grant(&self, name: &str, access: &[&str]) -> String {
        let added = self
            .run(&["--json", "admin", "user", "add", name])
            .await
            .ok();
        let added: Value = serde_json::from_str(&added).unwrap();
        let grant = [&["admin", "grant", name, "/data"], access].concat();
        self.run(&grant).await.ok();
        added["token"].as_str().unwrap().to_owned()
    }

    async fn run_with_token(&self, token: &str, arguments: &[&str]) -> CommandOutput {
        let mut command = self.command();
        command.env("ARUSTIO_TOKEN", token).args(arguments);
        self.finish(command).await
    }
}

#[tokio::test(flavor = "multi_thread")]
async fn read_commands_work_for_a_reader_on_objects_that_were_never_listed() {
    let env = TestEnv::mounted().await;
    let token = env.user_with_grant("job", &["read"]).await;
    for dir in ["stat", "ls", "cat", "du", "copy", "load", "sync"] {
        env.s3
            .backdoor()
            .put(BUCKET, &format!("{dir}/sub/f"), "12345");
    }
    let run = async |arguments: &[&str]| env.run_with_token(&token, arguments).await.ok();
    assert!(
        run(&["fs", "stat", "/data/stat/sub/f"])
            .await
            .contains("/data/stat/sub/f")
    );
    assert!(run(&["fs", "ls", "-R", "/data/ls"]).await.contains("sub/f"));
    assert_eq!(run(&["fs", "cat", "/data/cat/sub/f"]).await, "12345");
    assert!(
        run(&["--json", "fs", "du", "/data/du"])
            .await
            .contains(":5")
    );
    let local = env.path("copy");
    run(&[
        "fs",
        "copy-to-local",
        "-r",
        "/data/copy",
        local.to_str().unwrap(),
    ])
    .await;
    assert_eq!(std::fs::read(local.join("sub/f")).unwrap(), b"12345");
    run(&["fs", "sync", "--recursive", "/data/sync"]).await;
    run(&["fs", "load", "--wait", "/data/load"]).await;
    env.s3.stats().reset();
    assert_eq!(run(&["fs", "cat", "/data/load/sub/f"]).await, "12345");
    assert_eq!(env.s3.stats().snapshot().total().bytes_out, 0);

    env.user_with_grant("writer", &["write"]).await;
    let granted = env
        .run(&["admin", "grant", "writer", "/data", "write"])
        .await
        .ok();
    assert!(granted.contains("gets temporary credentials"), "{granted}");
}

#[tokio::test(flavor = "multi_thread")]
async fn a_server_uses_its_own_identity_only_for_allowed_stores() {
    const SETTINGS: &[(&str, &str)] = &[
        ("AWS_ACCESS_KEY_ID", "minioadmin"),
        ("AWS_SECRET_ACCESS_KEY", "minioadmin"),
        (
            "ARUSTIO_IDENTITY__ALLOWED_STORES",
            "s3://test-bucket/allowed",
        ),
    ];
    let env = TestEnv::with_settings(SETTINGS).await;
    let endpoint = format!("endpoint={}", env.s3.endpoint());
    for (path, prefix) in [("/data", "allowed"), ("/other", "allowed2")] {
        let mut mount = env.command();
        let uri = format!("s3://{BUCKET}/{prefix}");
        mount.envs(SETTINGS[..2].iter().copied());
        mount.args(["fs", "mount", "-o", &endpoint, path, &uri]);
        env.finish(mount).await.ok();
    }
    env.s3.backdoor().put(BUCKET, "allowed/f", "data");
    let token = env.user_with_grant("reader", &["read"]).await;
    let read = env.run_with_token(&token, &["fs", "cat", "/data/f"]).await;
    assert_eq!(read.ok(), "data");

    let token = env.user_with_grant("writer", &["write"]).await;
    env.run_with_token(&token, &["fs", "mv", "--wait", "/data/f", "/data/g"])
        .await
        .ok();
    assert!(env.s3.backdoor().stat(BUCKET, "allowed/g").is_some());
    // The server's own key is never shared.
    let mut update = env.command();
    update.envs(SETTINGS[..2].iter().copied());
    update.args([
        "fs",
        "update-mount",
        "/data",
        "-o",
        "share_credentials=true",
    ]);
    env.finish(update).await.ok();
    for path in ["/data", "/other"] {
        let granted = env
            .run(&["admin", "grant", "writer", path, "write"])
            .await
            .ok();
        assert!(granted.contains("needs its own access"), "{granted}");
    }
    let rejected = env
        .run(&["admin", "grant", "reader", "/other", "read"])
        .await;
    rejected.fails(
        "Unsupported",
        9,
        &["no credentials", "identity.allowed_stores"],
    );
}

#[tokio::test(flavor = "multi_thread")]
#[cfg_attr(lacks = "fuse", ignore = "needs FUSE")]
async fn a_reader_can_mount_and_read_but_not_write() {
    let env = TestEnv::mounted().await;
    let bucket = env.s3.backdoor();
    for number in 0..20 {
        bucket.put(BUCKET, &format!("dir/{number:02}"), "x");
    }
    let link_mode = [("mode".to_owned(), "41471".to_owned())];
    bucket.put_with_metadata(BUCKET, "link", "dir/07", link_mode.into());
    let token = env.user_with_grant("reader", &["read"]).await;
    let mount = env.fuse_as(Some(&token), "one", &[]).await;
    assert_eq!(
        mount
            .stdout_of("ls -lR > /dev/null; cat dir/* | wc -c")
            .await,
        "20"
    );
    assert_eq!(
        mount.stdout_of("readlink link; cat link").await,
        "dir/07\nx"
    );
    assert_ne!(mount.run("mkdir new").await.code, 0);
    assert_ne!(mount.run(": > new").await.code, 0);
    assert_eq!(mount.stdout_of("ls").await, "dir\nlink");

    // A reader's locks apply on its own mount, and do not block writers.
    let _writer = env.fuse_as(None, "two", &[]).await;
    let script = "exec 5< dir/00; flock 5; flock -n dir/00 true && exit 1
        flock -n ../two/dir/00 echo granted";
    assert_eq!(mount.stdout_of(script).await, "granted");
}

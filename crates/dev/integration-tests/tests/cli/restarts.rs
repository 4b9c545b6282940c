//! Tests that metadata, cached blocks and files survive a server restart, a crash or a remount.

use arustio_testkit::test_cluster::BUCKET;

use super::env::TestEnv;

#[tokio::test]
async fn acknowledged_changes_survive_a_restart_and_a_crash() {
    let mut env = TestEnv::mounted().await;
    env.put("/data/f", b"content").await;
    env.run(&["fs", "mkdir", "/plain"]).await.ok();
    env.run(&["fs", "set-conf", "/data", "sync.interval=never"])
        .await
        .ok();
    for stop_mode in ["restart", "crash"] {
        match stop_mode {
            "restart" => env.restart().await,
            _ => env.crash().await,
        }
        assert_eq!(env.run(&["fs", "cat", "/data/f"]).await.ok(), "content");
        assert_eq!(env.run(&["fs", "ls", "/"]).await.ok(), "data/\nplain/\n");
        let conf = env
            .run(&["fs", "get-conf", "/data", "sync.interval"])
            .await
            .ok();
        assert_eq!(conf, "never\n");
        let name = format!("/data/after-{stop_mode}");
        env.put(&name, b"more").await;
    }
    assert_eq!(
        env.s3.backdoor().list(BUCKET, ""),
        ["after-crash", "after-restart", "f"]
    );
}

#[tokio::test]
async fn cached_blocks_survive_a_restart() {
    let mut env = TestEnv::mounted().await;
    env.s3.backdoor().put(BUCKET, "f", vec![5; 8 << 20]);
    env.run(&["fs", "cat", "/data/f"]).await.ok();
    env.restart().await;
    let warm = env.run(&["fs", "cat", "-v", "/data/f"]).await;
    assert!(
        warm.stderr.contains("8 MiB from cache, 0 B from store"),
        "{}",
        warm.stderr
    );
}

#[tokio::test]
async fn unmount_leaves_the_bucket_intact_and_a_remount_shows_its_files() {
    let env = TestEnv::mounted().await;
    env.put("/data/f", b"content").await;
    env.run(&["fs", "unmount", "/data"]).await.ok();
    assert_eq!(env.s3.backdoor().list(BUCKET, ""), ["f"]);
    env.mount("/again", "s3://test-bucket").await.ok();
    assert_eq!(env.run(&["fs", "cat", "/again/f"]).await.ok(), "content");
}

//! Tests of the commands that list and manage block nodes.

use arustio_testkit::s3::S3Operation;
use arustio_testkit::test_cluster::{BUCKET, eventually};

use super::env::TestEnv;

/// Waits until the only block node has reported its capacity, and returns the output of `admin node
/// list`.
async fn node_table(env: &TestEnv) -> String {
    eventually(async || {
        let text = env.run(&["--json", "admin", "node", "list"]).await.ok();
        if text.contains("\"capacity\":null") {
            Err(text)
        } else {
            Ok(())
        }
    })
    .await;
    env.run(&["admin", "node", "list"]).await.ok()
}

#[tokio::test]
async fn node_can_be_listed_drained_reweighted_and_removed_by_id() {
    let env = TestEnv::mounted().await;
    let content = vec![7; 6 << 20];
    env.s3.backdoor().put(BUCKET, "f", content.clone());
    let table = node_table(&env).await;
    let row = table.lines().nth(1).unwrap();
    for text in ["1 ", &env.address, "serves", "100"] {
        assert!(row.contains(text), "{text} in {table}");
    }
    env.run(&["fs", "cat", "/data/f"]).await;
    let capacity = env.run(&["admin", "report", "capacity"]).await.ok();
    assert!(
        capacity.contains("memory") && capacity.contains("\nall"),
        "{capacity}"
    );
    assert!(capacity.contains("HIT%"), "{capacity}");
    let location = env.run(&["fs", "location", "/data/f"]).await.ok();
    assert!(
        location.contains("2 of 2 blocks") && location.contains("6 MiB"),
        "{location}"
    );
    let blocks = ["--json", "fs", "location", "--blocks", "/data/f"];
    let blocks = env.run(&blocks).await.ok();
    assert!(
        blocks
            .lines()
            .nth(1)
            .unwrap()
            .contains("\"offset\":4194304"),
        "{blocks}"
    );

    let stdout = env.run(&["admin", "node", "drain", "1"]).await.ok();
    assert!(stdout.contains("admin node drain --wait 1"), "{stdout}");
    assert!(node_table(&env).await.contains("draining"));
    // A draining node still serves reads, so the store receives no `GET`.
    let before = env.s3.stats().snapshot().requests(S3Operation::GetObject);
    env.run(&["fs", "cat", "/data/f"]).await;
    let after = env.s3.stats().snapshot().requests(S3Operation::GetObject);
    assert_eq!(before, after);
    env.run(&["admin", "node", "drain", "1", "--undo"])
        .await
        .ok();
    let weight_output = env.run(&["admin", "node", "weight", "1", "40"]).await.ok();
    assert_eq!(weight_output, "block node 1 has weight 40\n");

    let unknown = ["admin", "node", "drain", "9"];
    let expected_text = ["block node 9 does not exist", "admin node list"];
    env.run(&unknown).await.fails("NotFound", 3, &expected_text);
    let excessive_weight = ["admin", "node", "weight", "1", "4000000000"];
    env.run(&excessive_weight)
        .await
        .fails("InvalidArgument", 2, &["must not exceed 1000000"]);
    env.run(&["admin", "node", "remove", "1"]).await.ok();
    let undo_drain = ["admin", "node", "drain", "1", "--undo"];
    env.run(&undo_drain)
        .await
        .fails("Conflict", 6, &["was removed"]);
    // The removed node's server is also the metadata server, and keeps serving metadata.
    let copy = env.path("copy");
    let copy_args = ["fs", "copy-to-local", "/data/f", copy.to_str().unwrap()];
    env.run(&copy_args).await.ok();
    assert!(std::fs::read(&copy).unwrap() == content);
    let list = ["--json", "admin", "node", "list"];
    assert!(env.run(&list).await.ok().contains("\"state\":\"removed\""));
}

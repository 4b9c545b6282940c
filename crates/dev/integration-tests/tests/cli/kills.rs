//! Tests that interrupt a client with Ctrl-C or `SIGKILL` at each critical step of an operation.

use std::time::Duration;

use arustio_testkit::s3::{FaultAction, FaultRule, S3Operation};
use arustio_testkit::size::test_size;
use arustio_testkit::test_cluster::{BUCKET, eventually};
use rustix::process::Signal;

use super::env::{TestEnv, signal};

/// Session TTL for a command that is killed during a small request. It bounds how long other
/// clients wait before they take over the command's pending operations.
const SHORT_SESSION_TTL: &str = "5s";

/// Counts the requests of one S3 operation that the store receives after the counter is created.
/// This excludes setup requests, such as those made while mounting the bucket.
struct RequestCounter<'a> {
    env: &'a TestEnv,
    operation: S3Operation,
    before: u64,
}

impl<'a> RequestCounter<'a> {
    fn from_now(env: &'a TestEnv, operation: S3Operation) -> Self {
        let before = env.s3.stats().snapshot().requests(operation);
        Self {
            env,
            operation,
            before,
        }
    }

    /// Waits until the store has received `at_least` requests or more since the counter was
    /// created.
    async fn at_least(self, at_least: u64) {
        eventually(async || {
            let total = self.env.s3.stats().snapshot().requests(self.operation);
            let seen = total - self.before;
            if seen >= at_least {
                return Ok(());
            }
            Err(format!("{:?}: {seen} of {at_least}", self.operation))
        })
        .await;
    }
}

async fn wait_until_nothing_pending(env: &TestEnv) {
    eventually(async || {
        let pending = env.run(&["fs", "pending"]).await.ok();
        if pending.is_empty() {
            return Ok(());
        }
        Err(pending)
    })
    .await;
}

#[tokio::test]
async fn ctrl_c_during_an_upload_leaves_no_object_file_or_multipart_upload() {
    let env = TestEnv::mounted().await;
    let local = env.file("big", &vec![7; test_size(17, 64) << 20]);
    let hang = FaultRule::new(FaultAction::Hang).on(S3Operation::UploadPart);
    let rule = env.s3.faults().add(hang);
    let parts = RequestCounter::from_now(&env, S3Operation::UploadPart);
    env.set_session_ttl(SHORT_SESSION_TTL);
    let mut child = env.spawn(&["fs", "copy-from-local", &local, "/data/big"]);
    parts.at_least(1).await;
    signal(&child, Signal::INT);
    let status = child.wait().await.unwrap();
    assert_eq!(status.code(), Some(130));
    env.s3.faults().remove(rule);
    assert_eq!(env.s3.backdoor().list(BUCKET, ""), Vec::<String>::new());
    assert_eq!(env.s3.backdoor().uploads(BUCKET).len(), 0);
    env.run(&["fs", "cat", "/data/big"])
        .await
        .fails("NotFound", 3, &["/data/big"]);
    wait_until_nothing_pending(&env).await;
}

#[tokio::test]
async fn writer_killed_before_the_store_commit_leaves_nothing() {
    let env = TestEnv::mounted().await;
    // The session must last long enough to upload the whole file.
    env.set_session_ttl(test_size("10s", "20s"));
    let local = env.file("big", &vec![7; test_size(9, 20) << 20]);
    let hang = FaultRule::new(FaultAction::Hang).on(S3Operation::CompleteMultipartUpload);
    let rule = env.s3.faults().add(hang);
    let completions = RequestCounter::from_now(&env, S3Operation::CompleteMultipartUpload);
    let mut child = env.spawn(&["fs", "copy-from-local", &local, "/data/big"]);
    completions.at_least(1).await;
    child.kill().await.unwrap();
    env.s3.faults().remove(rule);
    wait_until_nothing_pending(&env).await;
    assert_eq!(env.s3.backdoor().list(BUCKET, "big"), Vec::<String>::new());
    assert_eq!(env.s3.backdoor().uploads(BUCKET).len(), 0);
    env.run(&["fs", "cat", "/data/big"])
        .await
        .fails("NotFound", 3, &["/data/big"]);
}

#[tokio::test]
async fn file_is_published_if_its_writer_is_killed_after_the_store_commit() {
    let env = TestEnv::mounted().await;
    let local = env.file("f", b"whole");
    // The object is stored, the response is lost, and the `HEAD` that follows hangs.
    let lost = FaultRule::new(FaultAction::ApplyThenReset).on(S3Operation::PutObject);
    let hang = FaultRule::new(FaultAction::Hang).on(S3Operation::HeadObject);
    env.run(&["fs", "ls", "/data"]).await.ok();
    env.s3.faults().add(lost.key_prefix("f").times(1));
    env.s3.faults().add(hang.key_prefix("f").skip(1));
    env.set_session_ttl(SHORT_SESSION_TTL);
    let mut child = env.spawn(&["fs", "copy-from-local", &local, "/data/f"]);
    eventually(async || env.s3.backdoor().get(BUCKET, "f").ok_or("no object")).await;
    child.kill().await.unwrap();
    env.s3.faults().clear();
    eventually(async || {
        let read = env.run(&["fs", "cat", "/data/f"]).await;
        if read.code == 0 && read.stdout == "whole" {
            return Ok(());
        }
        Err(format!("{read:?}"))
    })
    .await;
    wait_until_nothing_pending(&env).await;
}

#[tokio::test]
async fn delete_is_completed_after_its_client_is_killed() {
    let env = TestEnv::mounted().await;
    for i in 0..20 {
        env.s3.backdoor().put(BUCKET, &format!("d/f{i}"), "x");
    }
    env.run(&["fs", "ls", "-R", "/data"]).await.ok();
    let hang = FaultRule::new(FaultAction::Hang).on(S3Operation::DeleteObjects);
    env.s3.faults().add(hang);
    let removals = RequestCounter::from_now(&env, S3Operation::DeleteObjects);
    env.set_session_ttl(SHORT_SESSION_TTL);
    let mut child = env.spawn(&["fs", "rm", "-r", "/data/d"]);
    removals.at_least(1).await;
    child.kill().await.unwrap();
    env.s3.faults().clear();
    wait_until_nothing_pending(&env).await;
    assert_eq!(env.s3.backdoor().list(BUCKET, "d/"), Vec::<String>::new());
    assert_eq!(env.run(&["fs", "ls", "/data"]).await.ok(), "");
}

#[tokio::test]
async fn move_is_completed_after_its_client_is_killed() {
    let env = TestEnv::mounted().await;
    env.put("/data/a", b"content").await;
    let hang = FaultRule::new(FaultAction::Hang).on(S3Operation::DeleteObject);
    env.s3.faults().add(hang.key_prefix("a"));
    let removals = RequestCounter::from_now(&env, S3Operation::DeleteObject);
    env.set_session_ttl(SHORT_SESSION_TTL);
    let mut child = env.spawn(&["fs", "mv", "--wait", "/data/a", "/data/b"]);
    removals.at_least(1).await;
    child.kill().await.unwrap();
    env.s3.faults().clear();
    wait_until_nothing_pending(&env).await;
    assert_eq!(env.s3.backdoor().list(BUCKET, ""), ["b"]);
    assert_eq!(env.run(&["fs", "cat", "/data/b"]).await.ok(), "content");
    env.run(&["fs", "cat", "/data/a"])
        .await
        .fails("NotFound", 3, &["/data/a"]);
}

#[tokio::test]
async fn reader_of_a_replaced_object_gets_one_complete_version_or_stale() {
    let env = TestEnv::mounted().await;
    let size = 48 << 20;
    env.s3.backdoor().put(BUCKET, "f", vec![b'a'; size]);
    env.run(&["fs", "stat", "/data/f"]).await.ok();
    let slow = FaultRule::new(FaultAction::Delay(Duration::from_millis(200)));
    env.s3.faults().add(slow.on(S3Operation::GetObject).skip(1));
    let reads = RequestCounter::from_now(&env, S3Operation::GetObject);
    let child = env.spawn(&["fs", "cat", "/data/f"]);
    reads.at_least(2).await;
    env.s3.backdoor().put(BUCKET, "f", vec![b'b'; size]);
    let output = child.wait_with_output().await.unwrap();
    let stderr = String::from_utf8_lossy(&output.stderr);
    let bytes = output.stdout;
    let one_version = bytes == vec![b'a'; bytes.len()] || bytes == vec![b'b'; bytes.len()];
    assert!(one_version, "the output mixes two versions");
    match output.status.code() {
        Some(0) => assert_eq!(bytes.len(), size),
        Some(6) => assert!(stderr.contains("error[Stale]"), "{stderr}"),
        other => panic!("unexpected exit code {other:?}: {stderr}"),
    }
}

#[tokio::test]
async fn one_of_two_concurrent_writers_wins_and_the_other_fails() {
    let env = TestEnv::mounted().await;
    let one = env.file("one", &vec![b'1'; 1 << 20]);
    let two = env.file("two", &vec![b'2'; 1 << 20]);
    let copy = |local| ["fs", "copy-from-local", local, "/data/f"];
    let one = copy(one.as_str());
    let two = copy(two.as_str());
    let first = env.run(&one);
    let second = env.run(&two);
    let (first, second) = tokio::join!(first, second);
    let codes = [first.code, second.code];
    assert_eq!(
        codes.iter().filter(|c| **c == 0).count(),
        1,
        "{first:?} {second:?}"
    );
    assert!(
        codes.contains(&4) || codes.contains(&6),
        "{first:?} {second:?}"
    );
    let stored = env.s3.backdoor().get(BUCKET, "f").unwrap();
    let winner = if codes[0] == 0 { b'1' } else { b'2' };
    assert!(stored == vec![winner; 1 << 20]);
}

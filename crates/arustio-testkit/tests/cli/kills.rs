//! Clients that end in the middle: by ctrl-C, by kill -9, at every step that matters.

use std::time::Duration;

use arustio_testkit::s3::{FaultAction, FaultRule, S3Operation};
use arustio_testkit::test_cluster::{BUCKET, eventually};
use rustix::process::Signal;

use super::env::{TestEnv, signal};

/// The session of a command that is killed at a small request: others wait no longer for what it
/// leaves.
const BRIEF: &str = "5s";

/// How often the store has been asked for something, the probe of the mount included.
struct Asked<'a> {
    env: &'a TestEnv,
    operation: S3Operation,
    before: u64,
}

impl<'a> Asked<'a> {
    fn from_now(env: &'a TestEnv, operation: S3Operation) -> Self {
        let before = env.s3.stats().snapshot().requests(operation);
        Self {
            env,
            operation,
            before,
        }
    }

    /// Waits until it was asked so often since.
    async fn times(self, times: u64) {
        eventually(async || {
            let asked = self.env.s3.stats().snapshot().requests(self.operation);
            let seen = asked - self.before;
            if seen >= times {
                return Ok(());
            }
            Err(format!("{:?}: {seen} of {times}", self.operation))
        })
        .await;
    }
}

async fn nothing_pending(env: &TestEnv) {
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
async fn ctrl_c_during_an_upload_leaves_no_object_no_name_and_no_upload() {
    let env = TestEnv::mounted().await;
    let local = env.file("big", &vec![7; 64 << 20]);
    let hang = FaultRule::new(FaultAction::Hang).on(S3Operation::UploadPart);
    let rule = env.s3.faults().add(hang);
    let parts = Asked::from_now(&env, S3Operation::UploadPart);
    env.leases_of(BRIEF);
    let mut child = env.spawn(&["fs", "copy-from-local", &local, "/data/big"]);
    parts.times(1).await;
    signal(&child, Signal::INT);
    let status = child.wait().await.unwrap();
    assert_eq!(status.code(), Some(130));
    env.s3.faults().remove(rule);
    assert_eq!(env.s3.backdoor().list(BUCKET, ""), Vec::<String>::new());
    assert_eq!(env.s3.backdoor().uploads(BUCKET).len(), 0);
    env.run(&["fs", "cat", "/data/big"])
        .await
        .fails("NotFound", 3, &["/data/big"]);
    nothing_pending(&env).await;
}

#[tokio::test]
async fn w3_a_writer_killed_before_the_commit_of_the_store_leaves_nothing() {
    let env = TestEnv::mounted().await;
    // It has to send all of it meanwhile.
    env.leases_of("20s");
    let local = env.file("big", &vec![7; 20 << 20]);
    let hang = FaultRule::new(FaultAction::Hang).on(S3Operation::CompleteMultipartUpload);
    let rule = env.s3.faults().add(hang);
    let ends = Asked::from_now(&env, S3Operation::CompleteMultipartUpload);
    let mut child = env.spawn(&["fs", "copy-from-local", &local, "/data/big"]);
    ends.times(1).await;
    child.kill().await.unwrap();
    env.s3.faults().remove(rule);
    nothing_pending(&env).await;
    assert_eq!(env.s3.backdoor().list(BUCKET, "big"), Vec::<String>::new());
    assert_eq!(env.s3.backdoor().uploads(BUCKET).len(), 0);
    env.run(&["fs", "cat", "/data/big"])
        .await
        .fails("NotFound", 3, &["/data/big"]);
}

#[tokio::test]
async fn w3_a_write_whose_writer_was_killed_after_the_commit_of_the_store_is_published_whole() {
    let env = TestEnv::mounted().await;
    let local = env.file("f", b"whole");
    // The object is stored, the answer is lost, and the look that follows never ends.
    let lost = FaultRule::new(FaultAction::ApplyThenReset).on(S3Operation::PutObject);
    let hang = FaultRule::new(FaultAction::Hang).on(S3Operation::HeadObject);
    env.run(&["fs", "ls", "/data"]).await.ok();
    env.s3.faults().add(lost.key_prefix("f").times(1));
    env.s3.faults().add(hang.key_prefix("f").skip(1));
    let writes = Asked::from_now(&env, S3Operation::PutObject);
    env.leases_of(BRIEF);
    let mut child = env.spawn(&["fs", "copy-from-local", &local, "/data/f"]);
    writes.times(1).await;
    child.kill().await.unwrap();
    env.s3.faults().clear();
    eventually(async || {
        let read = env.run(&["fs", "cat", "/data/f"]).await;
        if read.code == 0 && read.out == "whole" {
            return Ok(());
        }
        Err(format!("{read:?}"))
    })
    .await;
    nothing_pending(&env).await;
}

#[tokio::test]
async fn p4_a_removal_whose_remover_was_killed_is_finished_by_another() {
    let env = TestEnv::mounted().await;
    for i in 0..20 {
        env.s3.backdoor().put(BUCKET, &format!("d/f{i}"), "x");
    }
    env.run(&["fs", "ls", "-R", "/data"]).await.ok();
    let hang = FaultRule::new(FaultAction::Hang).on(S3Operation::DeleteObjects);
    env.s3.faults().add(hang);
    let removals = Asked::from_now(&env, S3Operation::DeleteObjects);
    env.leases_of(BRIEF);
    let mut child = env.spawn(&["fs", "rm", "-r", "/data/d"]);
    removals.times(1).await;
    child.kill().await.unwrap();
    env.s3.faults().clear();
    nothing_pending(&env).await;
    assert_eq!(env.s3.backdoor().list(BUCKET, "d/"), Vec::<String>::new());
    assert_eq!(env.run(&["fs", "ls", "/data"]).await.ok(), "");
}

#[tokio::test]
async fn p4_a_move_whose_mover_was_killed_is_finished_by_another() {
    let env = TestEnv::mounted().await;
    env.put("/data/a", b"content").await;
    let hang = FaultRule::new(FaultAction::Hang).on(S3Operation::DeleteObject);
    env.s3.faults().add(hang.key_prefix("a"));
    let removals = Asked::from_now(&env, S3Operation::DeleteObject);
    env.leases_of(BRIEF);
    let mut child = env.spawn(&["fs", "mv", "--wait", "/data/a", "/data/b"]);
    removals.times(1).await;
    child.kill().await.unwrap();
    env.s3.faults().clear();
    nothing_pending(&env).await;
    assert_eq!(env.s3.backdoor().list(BUCKET, ""), ["b"]);
    assert_eq!(env.run(&["fs", "cat", "/data/b"]).await.ok(), "content");
    env.run(&["fs", "cat", "/data/a"])
        .await
        .fails("NotFound", 3, &["/data/a"]);
}

#[tokio::test]
async fn r1_a_reader_whose_object_is_replaced_gets_the_old_whole_version_or_stale() {
    let env = TestEnv::mounted().await;
    let size = 48 << 20;
    env.s3.backdoor().put(BUCKET, "f", vec![b'a'; size]);
    env.run(&["fs", "stat", "/data/f"]).await.ok();
    let slow = FaultRule::new(FaultAction::Delay(Duration::from_millis(200)));
    env.s3.faults().add(slow.on(S3Operation::GetObject).skip(1));
    let reads = Asked::from_now(&env, S3Operation::GetObject);
    let child = env.spawn(&["fs", "cat", "/data/f"]);
    reads.times(2).await;
    env.s3.backdoor().put(BUCKET, "f", vec![b'b'; size]);
    let output = child.wait_with_output().await.unwrap();
    let said = String::from_utf8_lossy(&output.stderr);
    let bytes = output.stdout;
    let one_version = bytes.iter().all(|b| *b == b'a') || bytes.iter().all(|b| *b == b'b');
    assert!(one_version, "a mixture of two versions");
    match output.status.code() {
        Some(0) => assert_eq!(bytes.len(), size),
        Some(6) => assert!(said.contains("error[Stale]"), "{said}"),
        other => panic!("ended with {other:?}: {said}"),
    }
}

#[tokio::test]
async fn w2_of_two_writers_of_one_path_one_wins_and_the_other_is_told() {
    let env = TestEnv::mounted().await;
    let one = env.file("one", &vec![b'1'; 1 << 20]);
    let two = env.file("two", &vec![b'2'; 1 << 20]);
    let copy = |local| ["fs", "copy-from-local", local, "/data/f"];
    let (one, two) = (copy(one.as_str()), copy(two.as_str()));
    let (first, second) = (env.run(&one), env.run(&two));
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
    assert!(stored.iter().all(|b| *b == winner));
}

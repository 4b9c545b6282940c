//! Calls that are dropped or left unpolled.
//!
//! `every_point` interrupts each operation at each of its steps. The tests here cover the situations
//! that need more than one call.

mod every_point;

use std::time::Duration;

use arustio_client::{
    Bytes, Client, CreateOptions, ErrorKind, FileSystem as _, MultipartControl as _, Precondition,
    UploadOptions,
};
use arustio_testkit::s3::{FaultAction, FaultRule, S3Operation};
use arustio_testkit::size::test_size;
use arustio_testkit::test_cluster::{BUCKET, TestCluster, eventually, p, with_timeout};
use futures::future::join_all;
use futures::{FutureExt as _, StreamExt as _, stream};

use crate::client::clients::{
    DelayingClient, FileSystemExt as _, Notices, assert_fails, client_with_notices,
};

/// Polls `call` once and then after each of `wake_ups` wake-ups. Returns its output if it completes.
async fn poll_until_wake_up<F: Future + Unpin>(call: &mut F, wake_ups: u64) -> Option<F::Output> {
    let mut polls = 0;
    std::future::poll_fn(|context| match call.poll_unpin(context) {
        std::task::Poll::Pending if polls < wake_ups => {
            polls += 1;
            std::task::Poll::Pending
        }
        std::task::Poll::Pending => None.into(),
        ready => ready.map(Some),
    })
    .await
}

/// Drops `call` once its client has reported a new wait.
async fn cancel_while_waiting<T: std::fmt::Debug>(call: impl Future<Output = T>, seen: &Notices) {
    let earlier = seen.lines().len();
    let waiting = eventually(async || seen.lines().get(earlier).cloned().ok_or("not waiting"));
    tokio::select! {
        output = call => panic!("the call did not wait: {output:?}"),
        _ = waiting => {}
    }
}

/// Closes `fs`, and asserts that it has left no pending operation and no upload.
pub(crate) async fn close_and_assert_nothing_is_left(cluster: &TestCluster, fs: &Client) {
    fs.wait_until_no_pending_ops().await;
    with_timeout(fs.close()).await.unwrap();
    assert_eq!(cluster.client().await.pending_ops().await, []);
    assert_eq!(cluster.bucket().uploads(BUCKET), []);
}

#[tokio::test]
async fn a_call_that_is_canceled_while_it_waits_for_a_writer_never_runs() {
    let (cluster, other) = TestCluster::mounted().await;
    let (fs, notices) = client_with_notices(&cluster, |_| ()).await;
    fs.write_new("/data/source", "source").await.unwrap();
    fs.write_new("/data/dir/kept", "kept").await.unwrap();
    let mut writer = other
        .create_with(
            &p("/data/dir/open"),
            CreateOptions::new()
                .precondition(Precondition::Any)
                .keep_claim(),
        )
        .await
        .unwrap();
    writer.write("other".into()).await.unwrap();

    cancel_while_waiting(fs.rename("/data/source", "/data/dir/open"), &notices).await;
    cancel_while_waiting(fs.remove_dir_all("/data/dir"), &notices).await;
    cancel_while_waiting(fs.write("/data/dir/open", "canceled"), &notices).await;
    with_timeout(fs.write("/data/dir/new", "new"))
        .await
        .unwrap();
    writer.commit().await.unwrap();

    close_and_assert_nothing_is_left(&cluster, &fs).await;
    let keys = ["dir/kept", "dir/new", "dir/open", "source"];
    assert_eq!(cluster.keys(), keys);
    assert_eq!(cluster.object("dir/open").unwrap(), "other");
}

#[tokio::test]
async fn a_canceled_rename_does_not_replace_a_file_that_is_committed_later() {
    let (cluster, _) = TestCluster::mounted().await;
    let client = DelayingClient::connect(&cluster).await;
    let fs = &client.fs;
    fs.write("/data/source", "source").await.unwrap();
    for messages in 0..8 {
        let mut writer = fs
            .create_with(
                &p("/data/target"),
                CreateOptions::new()
                    .precondition(Precondition::Any)
                    .keep_claim(),
            )
            .await
            .unwrap();
        writer.write("new".into()).await.unwrap();
        client.delay_after(messages);
        tokio::select! {
            renamed = fs.rename("/data/source", "/data/target") => panic!("{renamed:?}"),
            () = client.delayed() => {}
            // The rename sends nothing more while it waits for a writer of its own client.
            () = tokio::time::sleep(Duration::from_millis(200)) => {}
        }
        let deliver = async {
            tokio::time::sleep(Duration::from_millis(50)).await;
            client.deliver();
        };
        with_timeout(async { tokio::join!(writer.commit(), deliver).0.unwrap() }).await;
    }
    close_and_assert_nothing_is_left(&cluster, fs).await;
    assert_eq!(cluster.object("target").unwrap(), "new");
    assert_eq!(cluster.object("source").unwrap(), "source");
}

#[tokio::test]
async fn a_canceled_rename_is_visible_while_its_object_moves_and_is_never_reverted() {
    let (cluster, fs) = TestCluster::mounted().await;
    fs.write("/data/source", "source").await.unwrap();
    let on_copy = |action| FaultRule::new(action).on(S3Operation::CopyObject);
    let delay = cluster.fault(on_copy(FaultAction::Delay(Duration::from_secs(1))));
    cluster.fault(on_copy(FaultAction::Deny));
    tokio::select! {
        biased;
        () = cluster.wait_for_fault(delay) => {}
        // On a slow machine, the rename can fail before it is canceled.
        _ = fs.rename("/data/source", "/data/target") => return,
    }
    let is_renamed = fs.exists("/data/target").await.unwrap();
    with_timeout(fs.close()).await.unwrap();
    let fs = cluster.client().await;
    assert_eq!(fs.exists("/data/target").await.unwrap(), is_renamed);
    assert_eq!(fs.exists("/data/source").await.unwrap(), !is_renamed);
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_rename_that_is_canceled_during_a_change_of_leader_loses_no_later_write() {
    let mut cluster = TestCluster::bootstrapped(3).await;
    let fs = cluster.client().await;
    cluster
        .mount_unprobed(&fs, "/data", "s3://test-bucket")
        .await;
    // Each client is canceled at another message, up to the response to its proposal.
    let mut clients = Vec::new();
    for messages in 0..6 {
        let client = DelayingClient::connect(&cluster).await;
        let source = format!("/data/source-{messages}");
        let target = format!("/data/target-{messages}");
        client.fs.write(&source, "source").await.unwrap();
        client.fs.write(&target, "old").await.unwrap();
        client.delay_after(messages);
        tokio::select! {
            renamed = client.fs.rename(&source, &target) => renamed.unwrap(),
            () = client.delayed() => {}
        }
        clients.push((client, target));
    }
    let leader = cluster.leader().await;
    cluster.servers[leader].stop().await;
    let overwrite = async |(client, target): &(DelayingClient, String)| {
        client.deliver();
        client.fs.write(target, "new").await.unwrap();
        client.fs.close().await.unwrap();
        assert_eq!(fs.read_to_string(target).await.unwrap(), "new");
        assert_eq!(cluster.object(&target["/data/".len()..]).unwrap(), "new");
    };
    with_timeout(join_all(clients.iter().map(overwrite))).await;
    close_and_assert_nothing_is_left(&cluster, &fs).await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn many_canceled_calls_leave_nothing_behind() {
    const PATHS: u64 = 16;
    let (cluster, fs) = TestCluster::mounted().await;
    let cancel_calls = async |number: u64| {
        let path = format!("/data/{number}");
        let moved = format!("/data/{number}-moved");
        for round in 0..test_size(400, 10_000) / PATHS {
            let call = match round % 5 {
                0 => fs.write(&path, "canceled").boxed(),
                1 => fs.rename(&path, &moved).boxed(),
                2 => fs.rename(&moved, &path).boxed(),
                3 => fs.remove_file(&path).boxed(),
                _ => async { fs.read(&path).await.map(drop) }.boxed(),
            };
            let _ = tokio::time::timeout(Duration::from_millis(round % 23), call).await;
        }
        fs.write(&path, "final").await.unwrap();
    };
    join_all((0..PATHS).map(cancel_calls)).await;
    close_and_assert_nothing_is_left(&cluster, &fs).await;
    for number in 0..PATHS {
        assert_eq!(cluster.object(&number.to_string()).unwrap(), "final");
    }
}

#[tokio::test]
async fn a_canceled_write_that_waits_for_the_store_delays_only_calls_that_see_its_file() {
    let (cluster, fs) = TestCluster::mounted().await;
    fs.write_new("/data/dir/other", "x").await.unwrap();
    let hang = FaultRule::new(FaultAction::Hang).on(S3Operation::PutObject);
    let hang = cluster.fault(hang.key_prefix("dir/slow"));
    tokio::select! {
        written = fs.write("/data/dir/slow", "x") => panic!("{written:?}"),
        () = cluster.wait_for_fault(hang) => {}
    }
    let mut lookup = Box::pin(fs.exists("/data/dir/slow"));
    let mut listing = Box::pin(fs.names("/data/dir"));
    let unrelated = async {
        assert!(fs.exists("/data/dir").await.unwrap());
        assert_eq!(fs.names("/data").await, ["dir"]);
        fs.write("/data/dir/other", "y").await.unwrap();
    };
    tokio::select! {
        () = with_timeout(unrelated) => {}
        exists = &mut lookup => panic!("the lookup overtook the write: {exists:?}"),
        names = &mut listing => panic!("the listing overtook the write: {names:?}"),
    }
    // The store has not been sent the request again, so it has not timed out in the meantime.
    assert_eq!(cluster.s3.faults().hits(hang), 1);
}

#[tokio::test]
async fn an_upload_whose_id_the_caller_never_received_is_aborted() {
    let (cluster, fs) = TestCluster::mounted().await;
    let path = p("/data/f");
    let mut start = fs.create_upload(&path, UploadOptions::new());
    let started = eventually(async || cluster.bucket().uploads(BUCKET).pop().ok_or("no upload"));
    assert!(futures::poll!(&mut start).is_pending());
    started.await;
    drop(start);
    close_and_assert_nothing_is_left(&cluster, &fs).await;
}

#[tokio::test]
async fn a_writer_cannot_commit_after_one_of_its_writes_was_canceled() {
    let (cluster, _) = TestCluster::mounted().await;
    // On another thread, the write could finish before its first poll returns.
    let fs = cluster.client_on_current_runtime().await;
    let mut writer = fs.create("/data/f").await.unwrap();
    let mut write = writer.write(vec![0; 9 << 20].into());
    assert!(futures::poll!(&mut write).is_pending());
    drop(write);
    assert_fails(writer.commit().await, ErrorKind::InvalidArgument);
    close_and_assert_nothing_is_left(&cluster, &fs).await;
    assert!(cluster.keys().is_empty());
}

#[tokio::test]
async fn a_call_inside_a_buffered_loop_completes() {
    let (cluster, fs) = TestCluster::mounted().await;
    for dir in 0..test_size(1, 4) {
        for file in 0..200 {
            cluster.put(&format!("{dir}/{file:03}"), "x");
        }
    }
    for dir in 0..test_size(1, 4) {
        let read = |file| fs.read(format!("/data/{dir}/{file:03}"));
        let mut files = stream::iter(0..40)
            .map(read)
            .buffered(16)
            .zip(stream::iter(100..));
        while let Some((contents, neighbor)) = with_timeout(files.next()).await {
            contents.unwrap();
            with_timeout(read(neighbor)).await.unwrap();
        }
    }
}

#[tokio::test]
async fn unpolled_calls_do_not_use_up_the_limit_on_store_requests() {
    let (cluster, _) = TestCluster::mounted().await;
    cluster.put("f", "x");
    let fs = cluster
        .client_with(|config| config.read.cache = false)
        .await;
    let file = fs.open("/data/f").await.unwrap();
    fs.create_dir("/data/dir").await.unwrap();
    let directory = fs.metadata("/data/dir").await.unwrap();
    // Each call is one store request. There are more of them than the limit can grow to.
    let mut unpolled = Vec::new();
    for _ in 0..300 {
        let mut call = fs.confirm_no_hidden_file(&directory).boxed();
        let _ = futures::poll!(&mut call);
        unpolled.push(call);
    }
    assert_eq!(with_timeout(file.read_at(0, 1)).await.unwrap(), "x");
}

#[tokio::test]
async fn unpolled_writers_do_not_use_up_the_upload_budget() {
    const PART: usize = 8 << 20;
    let (cluster, _) = TestCluster::mounted().await;
    let fs = cluster
        .client_with(|config| {
            config.buffer_memory = Some(arustio_client::ByteSize::mib(32));
        })
        .await;
    let data = Bytes::from(vec![7; PART + 1]);
    let on_part = |action| FaultRule::new(action).on(S3Operation::UploadPart);
    cluster.fault(on_part(FaultAction::Delay(Duration::from_secs(1))).times(2));
    let write = async |name: u32| {
        let path = p(&format!("/data/{name}"));
        let mut writer = fs.create_with(&path, CreateOptions::new()).await?;
        writer.write(data.clone()).await?;
        writer.commit().await
    };
    // Two writers fill the budget, and the others stop being polled while they wait for it.
    let mut unpolled = Box::pin(join_all((0..4).map(write)));
    let all_started = eventually(async || match cluster.bucket().uploads(BUCKET).len() {
        count if count + cluster.keys().len() < 4 => Err(count),
        _ => Ok(()),
    });
    tokio::select! {
        _ = &mut unpolled => {}
        () = all_started.then(|()| tokio::time::sleep(Duration::from_millis(200))) => {}
    }
    with_timeout(write(4)).await.unwrap();
}

//! Tests that kill or pause the leader under load.

use std::collections::BTreeSet;
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, AtomicUsize, Ordering};

use arustio_client::{Client, FileSystem as _, StatOptions};
use arustio_testkit::size::test_size;
use arustio_testkit::test_cluster::p;
use arustio_testkit::wait::eventually;
use rustix::process::Signal;

use crate::cluster::clients::{
    client, client_for_server, create_dir, leader, leader_other_than, list_recursive, start,
};

const WRITERS: usize = 6;

/// State shared by all writers: the stop flag and the number of directories created.
#[derive(Debug, Default)]
struct Workload {
    stop: AtomicBool,
    created: AtomicUsize,
}

impl Workload {
    /// Waits until the writers have created several more directories each, on average.
    async fn wait_for_progress(&self) {
        let target = self.created.load(Ordering::Acquire) + test_size(3, 10) * WRITERS;
        eventually(async || {
            let is_done = self.created.load(Ordering::Acquire) >= target;
            is_done.then_some(()).ok_or("the writers made no progress")
        })
        .await;
    }
}

/// Creates directories until the stop flag is set, and returns their paths. Panics if any request
/// fails.
async fn write(fs: Client, base: String, workload: Arc<Workload>) -> Vec<String> {
    create_dir(&fs, &base).await.unwrap();
    let mut created = vec![base.clone()];
    while !workload.stop.load(Ordering::Acquire) {
        let path = format!("{base}/{}", created.len());
        let result = create_dir(&fs, &path).await;
        result.unwrap_or_else(|error| {
            panic!("a request failed despite the client's retries: {error}")
        });
        created.push(path);
        workload.created.fetch_add(1, Ordering::AcqRel);
    }
    fs.close().await.unwrap();
    created
}

#[tokio::test(flavor = "multi_thread")]
async fn killing_the_leader_under_load_loses_and_duplicates_nothing() {
    let mut cluster = start(3, 0).await;
    let workload = Arc::new(Workload::default());
    let mut writers = Vec::new();
    for writer in 0..WRITERS {
        let fs = client(&cluster).await;
        let writer_task = write(fs, format!("/w{writer}"), Arc::clone(&workload));
        writers.push(tokio::spawn(writer_task));
    }
    for _ in 0..test_size(1, 2) {
        workload.wait_for_progress().await;
        let leader = leader(&cluster).await;
        cluster.signal(&leader, Signal::KILL).await.unwrap();
        leader_other_than(&cluster, &leader).await;
        cluster.start(&leader).await.unwrap();
    }
    workload.wait_for_progress().await;
    workload.stop.store(true, Ordering::Release);
    // A `mkdir` that was applied twice would have failed, because the directory must not exist yet.
    let mut acknowledged = BTreeSet::new();
    for writer in writers {
        acknowledged.extend(writer.await.unwrap());
    }
    let fs = client(&cluster).await;
    let found: BTreeSet<String> = list_recursive(&fs, "/").await.into_iter().collect();
    let found: BTreeSet<String> = found.into_iter().filter(|path| path != "/").collect();
    assert_eq!(found, acknowledged);
    fs.close().await.unwrap();
}

#[tokio::test(flavor = "multi_thread")]
async fn paused_leader_serves_no_stale_reads_after_it_resumes() {
    let mut cluster = start(3, 0).await;
    let fs = client(&cluster).await;
    create_dir(&fs, "/before").await.unwrap();
    let old = leader(&cluster).await;
    let old_leader_client = client_for_server(&cluster, &old).await;
    // Make one request, so that this client is connected to the old leader.
    old_leader_client
        .stat(&p("/before"), StatOptions::default())
        .await
        .unwrap();
    cluster.signal(&old, Signal::STOP).await.unwrap();
    // This can only succeed once a new leader has been elected.
    create_dir(&fs, "/after").await.unwrap();
    cluster.signal(&old, Signal::CONT).await.unwrap();
    // The old leader considers itself the leader until it receives a message from the other
    // members.
    for _ in 0..50 {
        let seen = old_leader_client
            .stat(&p("/after"), StatOptions::default())
            .await;
        seen.unwrap_or_else(|error| panic!("the old leader served a stale read: {error}"));
    }
    old_leader_client.close().await.unwrap();
    fs.close().await.unwrap();
}

#[tokio::test(flavor = "multi_thread")]
async fn no_data_is_lost_when_all_servers_are_killed_together() {
    let mut cluster = start(3, 1).await;
    let fs = client(&cluster).await;
    for number in 0..20 {
        create_dir(&fs, &format!("/d{number}")).await.unwrap();
    }
    let names = ["meta-1", "meta-2", "meta-3"];
    for name in names {
        cluster.signal(name, Signal::KILL).await.unwrap();
    }
    for name in names {
        cluster.launch(name).unwrap();
    }
    // The same client continues in the same session.
    create_dir(&fs, "/more").await.unwrap();
    assert_eq!(
        list_recursive(&fs, "/")
            .await
            .iter()
            .filter(|path| *path != "/")
            .count(),
        21
    );
    fs.close().await.unwrap();
}

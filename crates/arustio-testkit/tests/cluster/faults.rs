//! Leaders that die or are held up under load.

use std::collections::BTreeSet;
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, AtomicUsize, Ordering};
use std::time::Duration;

use arustio_client::{ArustioFileSystem, FileSystem, StatOptions};
use arustio_testkit::test_cluster::{HANG_TIMEOUT, p};
use rustix::process::Signal;
use tokio::time::{sleep, timeout};

use crate::clients::{below, client, client_of, leader, leader_other_than, make, start};

const WRITERS: usize = 6;
const KILLS: usize = 2;
/// Directories that are made before, between and after the kills.
const SOME: usize = 10 * WRITERS;

/// What all writers do.
#[derive(Debug, Default)]
struct Load {
    stop: AtomicBool,
    made: AtomicUsize,
}

impl Load {
    /// Waits until so much more was done.
    async fn goes_on(&self) {
        let enough = self.made.load(Ordering::Acquire) + SOME;
        let going = async {
            while self.made.load(Ordering::Acquire) < enough {
                sleep(Duration::from_millis(10)).await;
            }
        };
        timeout(HANG_TIMEOUT, going).await.expect("nobody gets on");
    }
}

/// Makes directories until it is told to stop; none may fail. Returns what was made.
async fn write(fs: ArustioFileSystem, base: String, load: Arc<Load>) -> Vec<String> {
    make(&fs, &base).await.unwrap();
    let mut made = vec![base.clone()];
    while !load.stop.load(Ordering::Acquire) {
        let path = format!("{base}/{}", made.len());
        let result = make(&fs, &path).await;
        result.unwrap_or_else(|error| panic!("a user saw it: {error}"));
        made.push(path);
        load.made.fetch_add(1, Ordering::AcqRel);
    }
    fs.close().await.unwrap();
    made
}

#[tokio::test(flavor = "multi_thread")]
async fn n2_n3_a_leader_killed_under_load_loses_nothing_and_nothing_is_made_twice() {
    let mut cluster = start(3, 0).await;
    let load = Arc::new(Load::default());
    let mut writers = Vec::new();
    for writer in 0..WRITERS {
        let fs = client(&cluster).await;
        let writing = write(fs, format!("/w{writer}"), Arc::clone(&load));
        writers.push(tokio::spawn(writing));
    }
    for _ in 0..KILLS {
        load.goes_on().await;
        let leader = leader(&cluster).await;
        cluster.signal(&leader, Signal::KILL).await.unwrap();
        leader_other_than(&cluster, &leader).await;
        cluster.start(&leader).await.unwrap();
    }
    load.goes_on().await;
    load.stop.store(true, Ordering::Release);
    // A directory that was made twice would have failed: it must not exist before.
    let mut acknowledged = BTreeSet::new();
    for writer in writers {
        acknowledged.extend(writer.await.unwrap());
    }
    let fs = client(&cluster).await;
    let found: BTreeSet<String> = below(&fs, "/").await.into_iter().collect();
    let found: BTreeSet<String> = found.into_iter().filter(|path| path != "/").collect();
    assert_eq!(found, acknowledged);
    fs.close().await.unwrap();
}

#[tokio::test(flavor = "multi_thread")]
async fn n1_a_leader_that_was_held_up_answers_nothing_old() {
    let mut cluster = start(3, 0).await;
    let fs = client(&cluster).await;
    make(&fs, "/before").await.unwrap();
    let old = leader(&cluster).await;
    let held = client_of(&cluster, &old).await;
    // It knows where to ask.
    held.stat(&p("/before"), StatOptions::default())
        .await
        .unwrap();
    cluster.signal(&old, Signal::STOP).await.unwrap();
    // Only another leader can do it.
    make(&fs, "/after").await.unwrap();
    cluster.signal(&old, Signal::CONT).await.unwrap();
    // It believes that it leads until it hears of the others.
    for _ in 0..50 {
        let seen = held.stat(&p("/after"), StatOptions::default()).await;
        seen.unwrap_or_else(|error| panic!("an old answer: {error}"));
    }
    held.close().await.unwrap();
    fs.close().await.unwrap();
}

#[tokio::test(flavor = "multi_thread")]
async fn n3_all_servers_killed_at_once_come_back_with_everything() {
    let mut cluster = start(3, 1).await;
    let fs = client(&cluster).await;
    for number in 0..20 {
        make(&fs, &format!("/d{number}")).await.unwrap();
    }
    let names = ["meta-1", "meta-2", "meta-3"];
    for name in names {
        cluster.signal(name, Signal::KILL).await.unwrap();
    }
    for name in names {
        cluster.launch(name).unwrap();
    }
    // The same client goes on, in the same session.
    make(&fs, "/more").await.unwrap();
    assert_eq!(
        below(&fs, "/")
            .await
            .iter()
            .filter(|path| *path != "/")
            .count(),
        21
    );
    fs.close().await.unwrap();
}

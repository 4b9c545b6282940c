//! Clients whose caller's runtime is blocked, idle or short-lived, or whose process exits.

use std::pin::pin;
use std::process::Command as ChildCommand;
use std::sync::mpsc;
use std::time::Duration;

use arustio_client::types::meta::Command;
use arustio_client::{Builder, Client, ErrorKind, FileWriter};
use arustio_testkit::test_cluster::{BUCKET, HANG_TIMEOUT, TestCluster, client_config, eventually};
use arustio_testkit::wait::blocking;
use tokio::runtime::Runtime;

use crate::client::cancellation::close_and_assert_nothing_is_left;
use crate::client::clients::{
    FileSystemExt as _, SHORT_SESSION_TTL, assert_fails, builder_with_hook, multipart_content,
};
use crate::client::freshness::allow_cached_metadata;

/// The environment variable with which a test passes the server's address to its child process.
const SERVER_VARIABLE: &str = "ARUSTIO_TEST_PARENT_SERVER";

/// Starts a cluster on a runtime of its own, and returns it with a client.
fn start() -> (Runtime, TestCluster, Client) {
    let runtime = Runtime::new().unwrap();
    let (cluster, fs) = runtime.block_on(TestCluster::mounted());
    (runtime, cluster, fs)
}

/// Returns a runtime that makes progress only inside its `block_on`.
fn current_thread() -> Runtime {
    let mut builder = tokio::runtime::Builder::new_current_thread();
    builder.enable_all().build().unwrap()
}

/// Returns a writer that has started a multipart upload.
async fn start_upload(fs: &Client, path: &str) -> Box<dyn FileWriter> {
    let mut writer = fs.create(path).await.unwrap();
    writer.write(multipart_content().into()).await.unwrap();
    writer
}

/// Runs the test `name` of this module alone in a child process, which connects to `cluster`.
fn run_child(name: &str, cluster: &TestCluster) -> String {
    let (_, module) = module_path!().split_once("::").unwrap();
    let child = ChildCommand::new(std::env::current_exe().unwrap())
        .args(["--exact", &format!("{module}::{name}")])
        .env(SERVER_VARIABLE, cluster.servers[0].address())
        .output();
    String::from_utf8(child.unwrap().stdout).unwrap()
}

/// Returns the builder of a client if this is a child process.
fn child_builder() -> Option<Builder> {
    let address = std::env::var(SERVER_VARIABLE).ok()?;
    Some(Builder::isolated().config(client_config(vec![address])))
}

#[test]
fn the_lease_is_renewed_while_the_runtime_of_the_caller_is_blocked() {
    let (_servers, cluster, _) = start();
    let (renewed, renewals) = mpsc::channel();
    let config = cluster.client_config().session_ttl(SHORT_SESSION_TTL);
    let builder = builder_with_hook(config, move |command| {
        if matches!(command, Command::KeepSession) {
            let _ = renewed.send(());
        }
    });
    current_thread().block_on(async {
        let fs = builder.connect().await.unwrap();
        let writer = start_upload(&fs, "/data/f").await;
        renewals.try_iter().for_each(drop);
        // The fourth renewal is later than the end of the first lease.
        for _ in 0..4 {
            renewals.recv_timeout(HANG_TIMEOUT).unwrap();
        }
        writer.commit().await.unwrap();
    });
    assert!(cluster.object("f").unwrap() == multipart_content());
}

#[test]
fn a_client_and_its_files_outlive_every_runtime_that_uses_them() {
    let (servers, cluster, _) = start();
    let idle = current_thread();
    let fs = idle.block_on(cluster.client());
    let writer = current_thread().block_on(start_upload(&fs, "/data/f"));
    futures::executor::block_on(writer.commit()).unwrap();
    let file = current_thread().block_on(fs.open("/data/f")).unwrap();
    drop(idle);
    assert_eq!(
        futures::executor::block_on(file.read_at(1, 2)).unwrap(),
        "12"
    );
    let store = arustio_client::object_store::ArustioStore::new(fs.clone(), "/data").unwrap();
    let listing = object_store::ObjectStore::list(&store, None);
    assert_eq!(futures::executor::block_on_stream(listing).count(), 1);
    servers.block_on(close_and_assert_nothing_is_left(&cluster, &fs));
}

#[test]
fn an_accepted_change_completes_while_the_runtime_of_the_caller_is_idle() {
    let (_servers, cluster, _) = start();
    let idle = current_thread();
    let fs = idle.block_on(cluster.client());
    idle.block_on(fs.write("/data/old", "x")).unwrap();
    let mut rename = Box::pin(fs.rename("/data/old", "/data/new"));
    // The rename is nearly always pending, but the client's threads can outrun this one.
    let _ = idle.block_on(async { futures::poll!(&mut rename) });
    blocking::eventually(|| match cluster.keys() {
        keys if keys == ["new"] => Ok(()),
        keys => Err(keys),
    });
}

#[test]
fn a_writer_that_is_dropped_on_any_thread_releases_its_path() {
    let (servers, cluster, other) = start();
    let idle = current_thread();
    let fs = idle.block_on(cluster.client());
    let writer = idle.block_on(start_upload(&fs, "/data/f"));
    // The client is dropped first, and the writer by a panic.
    drop(fs);
    let panicking = std::thread::spawn(move || {
        let _writer = writer;
        std::panic::resume_unwind(Box::new(()));
    });
    assert!(panicking.join().is_err());
    servers.block_on(async {
        other.wait_until_no_pending_ops().await;
        other.write_new("/data/f", "other").await.unwrap();
        close_and_assert_nothing_is_left(&cluster, &other).await;
    });
}

#[tokio::test]
async fn closing_a_client_aborts_its_open_writers() {
    let (cluster, fs) = TestCluster::mounted().await;
    let mut writer = start_upload(&fs, "/data/f").await;
    fs.close().await.unwrap();
    assert_eq!(cluster.client().await.pending_ops().await, []);
    assert_eq!(cluster.bucket().uploads(BUCKET), []);
    assert_fails(writer.write("x".into()).await, ErrorKind::Closed);
    assert_fails(writer.commit().await, ErrorKind::Closed);
    assert!(cluster.keys().is_empty());
}

#[test]
fn returning_an_error_from_main_releases_the_paths_of_open_writers() -> Result<(), &'static str> {
    if let Some(builder) = child_builder() {
        return current_thread().block_on(async {
            let fs = builder.connect().await.unwrap();
            let _small = fs.create("/data/small").await.unwrap();
            let aborted = fs.create("/data/aborted").await.unwrap();
            futures::FutureExt::now_or_never(aborted.abort());
            // This one is never dropped, like that of another thread.
            Box::leak(start_upload(&fs, "/data/leaked").await);
            let _large = start_upload(&fs, "/data/large").await;
            Err("failed with open writers")
        });
    }
    let (servers, cluster, fs) = start();
    let name = "returning_an_error_from_main_releases_the_paths_of_open_writers";
    let output = run_child(name, &cluster);
    assert!(output.contains("failed with open writers"), "{output}");
    // Nothing runs recovery here, so the child itself has aborted its writes.
    assert_eq!(servers.block_on(fs.pending_ops()), []);
    assert_eq!(cluster.bucket().uploads(BUCKET), []);
    assert!(cluster.keys().is_empty());
    Ok(())
}

#[test]
fn the_threads_exit_when_the_last_client_is_closed_or_dropped() {
    let count_threads = || std::fs::read_dir("/proc/self/task").unwrap().count();
    let Some(builder) = child_builder() else {
        let (_servers, cluster, _) = start();
        let name = "the_threads_exit_when_the_last_client_is_closed_or_dropped";
        let output = run_child(name, &cluster);
        return assert!(output.contains("1 passed"), "{output}");
    };
    let before = count_threads();
    let wait_for_threads = || {
        blocking::eventually(|| match count_threads() {
            count if count == before => Ok(()),
            count => Err(count),
        });
    };
    let use_client = async |builder: Builder| {
        let fs = builder.connect().await.unwrap();
        fs.write("/data/f", "x").await.unwrap();
        fs.read("/data/f").await.unwrap();
        assert!(count_threads() > before);
        fs
    };
    let closed = futures::executor::block_on(use_client(builder));
    futures::executor::block_on(closed.close()).unwrap();
    wait_for_threads();
    drop(futures::executor::block_on(use_client(
        child_builder().unwrap(),
    )));
    wait_for_threads();
}

#[test]
fn a_client_that_is_dropped_inside_a_runtime_leaves_no_task_and_closes_its_session() {
    let (servers, cluster, _) = start();
    let (closed, closes) = mpsc::channel();
    let runtime = Runtime::new().unwrap();
    let builder = builder_with_hook(cluster.client_config(), move |command| {
        if matches!(command, Command::CloseSession) {
            let _ = closed.send(());
        }
    });
    runtime.block_on(async {
        let builder = builder.runtime(runtime.handle().clone());
        let fs = builder.connect().await.unwrap();
        fs.write("/data/f", "x").await.unwrap();
        let _writer = start_upload(&fs, "/data/g").await;
        let _ = tokio::time::timeout(Duration::ZERO, fs.rename("/data/f", "/data/h")).await;
    });
    closes.recv_timeout(HANG_TIMEOUT).unwrap();
    servers.block_on(eventually(async || {
        match runtime.metrics().num_alive_tasks() {
            0 => Ok(()),
            tasks => Err(tasks),
        }
    }));
    assert_eq!(cluster.bucket().uploads(BUCKET), []);
}

/// Returns the number of tasks that `runtime` starts while it runs `work`. The runtime must poll one
/// task at a time. The result is the minimum of several runs, which excludes periodic tasks.
fn count_spawns(runtime: &Runtime, work: impl AsyncFn()) -> usize {
    let metrics = runtime.metrics();
    let run = |_| {
        let mut work = pin!(work());
        let mut alive = metrics.num_alive_tasks();
        let mut spawns = 0;
        let mut sample = || {
            spawns += metrics.num_alive_tasks().saturating_sub(alive);
            alive = metrics.num_alive_tasks();
        };
        runtime.block_on(std::future::poll_fn(|context| {
            context.waker().wake_by_ref();
            sample();
            let polled = work.as_mut().poll(context);
            sample();
            polled
        }));
        spawns
    };
    (0..5).map(run).min().unwrap()
}

#[test]
fn a_cached_read_spawns_one_task_for_each_call() {
    /// The tasks that hyper spawns for the metadata request: one for its body, one for its response.
    const HTTP_TASKS: usize = 2;
    const SIZE: usize = 100 << 10;
    let (servers, cluster, writer) = start();
    servers.block_on(allow_cached_metadata(&writer));
    servers
        .block_on(writer.write("/data/f", vec![7; SIZE]))
        .unwrap();
    let mut runtime = tokio::runtime::Builder::new_current_thread();
    let runtime = runtime.enable_all().event_interval(1).build().unwrap();
    let mut config = cluster.client_config();
    config.local.enabled = false;
    let builder = Builder::isolated()
        .config(config)
        .runtime(runtime.handle().clone());
    let fs = runtime.block_on(builder.connect()).unwrap();

    let read = async || assert_eq!(fs.read("/data/f").await.unwrap().len(), SIZE);
    assert_eq!(count_spawns(&runtime, read), 1 + HTTP_TASKS);
    let open_and_read = async || {
        let reader = fs.open("/data/f").await.unwrap();
        reader.read_at(0, SIZE).await.unwrap();
        assert_eq!(reader.stats().cache_bytes, SIZE as u64);
    };
    assert_eq!(count_spawns(&runtime, open_and_read), 2 + HTTP_TASKS);
}

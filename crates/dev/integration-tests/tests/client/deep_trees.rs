//! Recursive operations on very deep trees, with client and server on a small stack.

use std::process::Command;

use arustio_client::{
    CacheControl as _, Client, FileSystem as _, ListOptions, LoadOptions, StatOptions, UsageOptions,
};
use arustio_testkit::size::test_size;
use arustio_testkit::test_cluster::{TestCluster, p};
use arustio_tree::copy::CopyOptions;
use arustio_tree::mirror::MirrorOptions;
use arustio_tree::place::TreePath;
use arustio_tree::plan::TreeTarget;
use arustio_tree::{TreeRunner, TreeSummary, pattern};
use arustio_types::meta::command::AttributeChange;
use arustio_types::path::MAX_NEW_DEPTH;
use futures::TryStreamExt as _;

use crate::client::clients::FileSystemExt as _;

/// The stack size for these tests: half the default for threads. An unoptimized build needs more
/// than 512 KiB even for a flat tree.
const STACK_BYTES: usize = 1 << 20;

/// Set in a test that runs as the child process of the same test.
const CHILD_VARIABLE: &str = "SMALL_STACK_TEST_CHILD";

/// Runs `test` in a child process. In this process, the C library would reuse the larger stack of a
/// test that has finished, and an overflow would abort all other tests.
fn on_small_stack<F: Future<Output = ()>>(test: impl FnOnce() -> F + Send + 'static) {
    if std::env::var_os(CHILD_VARIABLE).is_none() {
        let mut child = Command::new(std::env::current_exe().unwrap());
        child.args(["--exact", std::thread::current().name().unwrap()]);
        let output = child.env(CHILD_VARIABLE, "1").output().unwrap();
        let [stdout, stderr] =
            [&output.stdout, &output.stderr].map(|out| String::from_utf8_lossy(out));
        assert!(stdout.contains("ok. 1 passed"), "{stdout}{stderr}");
        return;
    }
    let thread = std::thread::Builder::new()
        .name("small stack".to_owned())
        .stack_size(STACK_BYTES);
    let run = || {
        let mut runtime = tokio::runtime::Builder::new_current_thread();
        let runtime = runtime.thread_stack_size(STACK_BYTES).enable_all().build();
        runtime.unwrap().block_on(Box::pin(test()));
    };
    thread.spawn(run).unwrap().join().unwrap();
}

/// Starts a cluster, and connects a client that works on the current runtime, with its small stack.
async fn start() -> (TestCluster, Client) {
    let (cluster, _) = TestCluster::mounted().await;
    let fs = cluster.client_on_current_runtime().await;
    (cluster, fs)
}

#[test]
fn recursive_operations_work_on_a_deep_bucket() {
    on_small_stack(async || {
        // These operations send requests for each directory, and the server resolves the whole path
        // of each request. The time therefore grows with the square of the depth. 510 levels give
        // the longest key that S3 accepts.
        let depth = test_size(64, 510);
        let (cluster, fs) = start().await;
        cluster.put(&format!("t/{}f", "a/".repeat(depth)), "x");
        let top = p("/data/t");
        let recursive = ListOptions::new().recursive(true);
        let entries: Vec<_> = fs.list(&top, recursive).try_collect().await.unwrap();
        assert_eq!(entries.len(), depth + 1);
        fs.sync_all("/data/t").await;
        assert_eq!(
            fs.usage(&top, UsageOptions::default()).await.unwrap().files,
            1
        );
        assert_eq!(pattern::expand(&fs, "/data/t/**/f").await.unwrap().len(), 1);
        let load = fs.load(vec![top.clone()], LoadOptions::default());
        load.try_collect::<Vec<_>>().await.unwrap();
        assert_eq!(fs.free(&top).await.unwrap().files, 1);

        let runner = TreeRunner::new(&fs, None, &|_| ());
        let change = AttributeChange {
            mode: Some(0o755),
            ..AttributeChange::default()
        };
        let changed = runner
            .set_attributes(vec![top.clone()], &change, true)
            .await;
        assert_eq!(changed.failed, 0, "{changed:?}");
        let target = TreeTarget {
            place: TreePath::Namespace(p("/data/u")),
            is_directory: false,
        };
        let options = CopyOptions::new().recursive(true).overwrite(false);
        let mut copied = TreeSummary::default();
        let copy = runner.copy(
            vec![TreePath::Namespace(top)],
            &target,
            options,
            &mut copied,
        );
        copy.await.unwrap();
        assert_eq!((copied.done, copied.failed), (1, 0), "{copied:?}");
        fs.mv("/data/u", "/data/v").await.unwrap();
        fs.rm_r("/data/v").await.unwrap();
        assert_eq!(cluster.keys().len(), 1);
    });
}

/// Returns a path of the maximum depth that consists of `top` and one-byte names.
fn deepest_below(top: &str) -> String {
    format!("{top}{}", "/a".repeat(MAX_NEW_DEPTH - 1))
}

#[test]
fn the_server_creates_counts_moves_and_deletes_a_tree_of_the_maximum_depth() {
    on_small_stack(async || {
        let (_cluster, fs) = start().await;
        fs.create_dir_all(&deepest_below("/t")).await.unwrap();
        let usage = fs.usage(&p("/t"), UsageOptions::new().stale_ok(true)).await;
        assert_eq!(usage.unwrap().directories, MAX_NEW_DEPTH as u64);
        fs.mv("/t", "/u").await.unwrap();
        let deepest = p(&deepest_below("/u"));
        fs.stat(&deepest, StatOptions::default()).await.unwrap();
        let too_deep = format!("{deepest}/a");
        let refused = [
            fs.create_dir_all(&too_deep).await.map(drop),
            fs.write_new(&too_deep, "x").await.map(drop),
        ];
        for error in refused.map(Result::unwrap_err) {
            assert!(error.to_string().contains("the limit is 600"), "{error}");
        }
        fs.rm_r("/u").await.unwrap();
        assert_eq!(fs.names("/").await, ["data"]);
    });
}

#[test]
fn a_local_tree_is_mirrored_and_deleted_at_the_maximum_depth() {
    on_small_stack(async || {
        let (_cluster, fs) = start().await;
        let dir = tempfile::tempdir().unwrap();
        let [from, to, empty] = ["f", "t", "e"].map(|name| dir.path().join(name));
        std::fs::create_dir(&empty).unwrap();
        // Leaves room for the name of a temporary file within PATH_MAX.
        let mut deepest = from.clone();
        while deepest.as_os_str().len() < 4050 {
            std::fs::create_dir(&deepest).unwrap();
            // The path has about 500 or 2,000 levels.
            deepest.push(test_size("aaaaaaa", "a"));
        }
        std::fs::write(deepest, "x").unwrap();
        let runner = TreeRunner::new(&fs, None, &|_| ());
        let options = MirrorOptions::new().delete(true).force(true);
        for (from, to, copied) in [(&from, &to, 1), (&empty, &to, 0), (&empty, &from, 0)] {
            let from = TreePath::Local(from.clone());
            let to = TreePath::Local(to.clone());
            let summary = runner.mirror(&from, &to, &options).await.unwrap();
            assert_eq!((summary.done, summary.failed), (copied, 0), "{summary:?}");
        }
        assert_eq!(std::fs::read_dir(to).unwrap().count(), 0);
    });
}

//! Tests of the output and exit codes of the cache commands: `load`, `du`, `free` and `bench`.

use arustio_testkit::s3::{FaultAction, FaultRule, S3Operation};
use arustio_testkit::test_cluster::{self, BUCKET, HANG_TIMEOUT, eventually};
use serde_json::Value;
use tokio::time::timeout;

use super::env::{CommandOutput, TestEnv, signal};

const MIB: usize = 1 << 20;

/// Starts an environment whose bucket has three uncached files of 1, 2 and 5 MiB.
async fn env_with_uncached_files() -> TestEnv {
    let env = TestEnv::mounted().await;
    for (name, size) in [("a", MIB), ("d/b", 2 * MIB), ("d/c", 5 * MIB)] {
        env.s3.backdoor().put(BUCKET, name, vec![1; size]);
    }
    env
}

async fn fs(env: &TestEnv, arguments: &[&str]) -> CommandOutput {
    let mut args = vec!["fs"];
    args.extend(arguments);
    env.run(&args).await
}

fn parse_json_lines(text: &str) -> Vec<Value> {
    let parse = |line| serde_json::from_str(line).unwrap();
    text.lines().map(parse).collect()
}

#[tokio::test]
async fn load_caches_a_tree_and_du_reports_it_as_cached() {
    let env = env_with_uncached_files().await;
    let usage = fs(&env, &["du", "-h", "/data"]).await.ok();
    assert_eq!(
        usage,
        "1 MiB\t0 B (0%)\t/data/a\n7 MiB\t0 B (0%)\t/data/d\n8 MiB\t0 B (0%)\t/data\n"
    );
    let loaded = fs(&env, &["load", "--wait", "--verify", "/data"]).await;
    assert_eq!(
        loaded.stderr, "",
        "there should be no progress bar without a terminal"
    );
    let stdout = loaded.ok();
    assert_eq!(
        stdout,
        "3 files, 8 MiB: 0 B from cache, 8 MiB from store in 6 requests, 0 failed\n"
    );
    let usage = fs(&env, &["--json", "du", "-s", "/data"]).await.ok();
    let usage = parse_json_lines(&usage);
    assert_eq!(usage[0]["cached_bytes"], 8 * MIB);
    let sizes = fs(&env, &["du", "-s", "--no-cached", "/data"]).await;
    assert_eq!(sizes.ok(), format!("{}\t/data\n", 8 * MIB));

    let again = fs(&env, &["--json", "load", "/data/a", "/data/d"]).await;
    let records = parse_json_lines(&again.ok());
    assert_eq!(
        records.len(),
        4,
        "expected one record per file and a summary: {records:?}"
    );
    for file in &records[..3] {
        assert_eq!(file["cache_bytes"], file["size"], "{file}");
        assert_eq!(file["error"], Value::Null);
    }
    assert_eq!(records[3]["files"], 3);
    assert_eq!(records[3]["ufs_requests"], 0);
    assert_eq!(records[3]["cached_bytes"], 8 * MIB);

    let freed = fs(&env, &["free", "/data/d"]).await.ok();
    assert_eq!(freed, "/data/d: freed 7 MiB from 2 files\n");
    let usage = fs(&env, &["du", "-s", "/data/d"]).await.ok();
    assert_eq!(usage, format!("{}\t0 (0%)\t/data/d\n", 7 * MIB));
}

#[tokio::test]
async fn load_reports_files_that_fail_and_caches_the_rest() {
    let env = env_with_uncached_files().await;
    fs(&env, &["set-conf", "/data", "sync.interval=1h"])
        .await
        .ok();
    fs(&env, &["ls", "-R", "/data"]).await.ok();
    env.s3.backdoor().put(BUCKET, "d/b", vec![2; 2 * MIB]);
    let output = fs(&env, &["load", "/data"]).await;
    assert!(
        output.stderr.contains("\nerror[Stale]: 1 of 3 files"),
        "{output:?}"
    );
    let first_error = output.stderr.lines().next().unwrap();
    assert!(first_error.starts_with("Stale: /data/d/b: "), "{output:?}");
    assert_eq!(output.code, 11);
    let summary = output.stdout.lines().next().unwrap();
    assert!(summary.ends_with(", 1 failed"), "{output:?}");
    let cached_message = format!("{} of {} bytes are cached now", 6 * MIB, 8 * MIB);
    assert!(output.stdout.contains(&cached_message), "{output:?}");
}

#[tokio::test]
async fn load_into_a_small_cache_reports_how_much_stayed_cached() {
    let env = TestEnv::mounted_with(&[
        ("ARUSTIO_BLOCK__MEMORY__CAPACITY", "8MiB"),
        ("ARUSTIO_BLOCK__DISK__CAPACITY", "0"),
    ])
    .await;
    for number in 0..8 {
        let key = format!("f{number}");
        env.s3.backdoor().put(BUCKET, &key, vec![1; 3 * MIB]);
    }
    let loaded = fs(&env, &["load", "/data"]).await;
    let stdout = loaded.ok();
    assert!(stdout.contains("8 files, 24 MiB: "), "{stdout}");
    let cached_message = format!(" of {} bytes are cached now\n", 24 * MIB);
    assert!(stdout.ends_with(&cached_message), "{stdout}");
    let waited = fs(&env, &["load", "--wait", "/data"]).await;
    let expected_text = ["bytes are still cached", "too small"];
    waited.fails("NoSpace", 8, &expected_text);
}

#[tokio::test]
async fn load_rejects_invalid_arguments_and_accepts_an_empty_directory() {
    let env = env_with_uncached_files().await;
    let missing = fs(&env, &["load", "/data/a", "/data/none"]).await;
    let expected_text = ["cannot load /data/none: no such file or directory"];
    missing.fails("NotFound", 3, &expected_text);
    let unmounted = fs(&env, &["load", "/missing"]).await;
    let expected_text = ["cannot load /missing: no such file or directory"];
    unmounted.fails("NotFound", 3, &expected_text);
    let zero_bandwidth = fs(&env, &["load", "--bandwidth", "0", "/data"]).await;
    zero_bandwidth.fails(
        "InvalidArgument",
        2,
        &["--bandwidth must be greater than 0"],
    );
    let too_many_replicas = fs(&env, &["load", "--replicas", "9", "/data"]).await;
    assert_eq!(too_many_replicas.code, 2);
    fs(&env, &["mkdir", "/data/empty"]).await.ok();
    let empty = fs(&env, &["load", "/data/empty"]).await;
    assert!(empty.stderr.starts_with("nothing to load: "), "{empty:?}");
    assert!(empty.ok().starts_with("0 files, 0 B: "));
    let two_replicas = fs(&env, &["load", "--replicas", "2", "/data/a"]).await;
    assert!(
        two_replicas.stderr.contains("1 of 2 replicas"),
        "{two_replicas:?}"
    );
    two_replicas.ok();
    env.run(&["admin", "node", "drain", "1"]).await.ok();
    let no_nodes = fs(&env, &["load", "/data"]).await;
    no_nodes.fails(
        "Unavailable",
        7,
        &["no running block node accepts blocks", "admin node list"],
    );
}

#[tokio::test]
async fn ctrl_c_stops_a_load_and_loaded_blocks_stay_cached() {
    let env = env_with_uncached_files().await;
    fs(&env, &["ls", "-R", "/data"]).await.ok();
    let hang = FaultAction::Hang;
    let hang_rule = FaultRule::new(hang)
        .on(S3Operation::GetObject)
        .key_prefix("d/c");
    let rule = env.s3.faults().add(hang_rule);
    let mut child = env.spawn(&["fs", "load", "/data"]);
    eventually(async || {
        let usage = fs(&env, &["--json", "du", "-s", "/data"]).await.ok();
        if parse_json_lines(&usage)[0]["cached_bytes"] == 3 * MIB {
            Ok(())
        } else {
            Err(usage)
        }
    })
    .await;
    signal(&child, rustix::process::Signal::INT);
    let status = timeout(HANG_TIMEOUT, child.wait()).await;
    assert_eq!(status.unwrap().unwrap().code(), Some(130));
    env.s3.faults().remove(rule);
    let resumed = fs(&env, &["load", "--wait", "/data"]).await.ok();
    assert!(
        resumed.contains("3 MiB from cache, 5 MiB from store"),
        "{resumed}"
    );
}

async fn bench(env: &TestEnv, arguments: &[&str]) -> Vec<Value> {
    let mut args = vec!["--json", "bench"];
    args.extend(arguments);
    parse_json_lines(&env.run(&args).await.ok())
}

#[tokio::test]
async fn bench_cold_reads_the_store_every_pass_and_no_fill_caches_nothing() {
    let env = env_with_uncached_files().await;
    let total = (10 * MIB).to_string();
    let read = ["read", "--no-fill", "/data/d/c"];
    for _ in 0..2 {
        let results = bench(&env, &read).await;
        assert_eq!(results[0]["params"]["ufs_bytes"], 5 * MIB, "{results:?}");
    }
    fs(&env, &["load", "/data/d/c"]).await.ok();
    let results = bench(&env, &read).await;
    assert_eq!(results[0]["params"]["cache_bytes"], 5 * MIB, "{results:?}");
    let twice = ["read", "--cold", "--total", &total, "/data/d/c"];
    let results = bench(&env, &twice).await;
    assert_eq!(results[0]["params"]["ufs_bytes"], 10 * MIB, "{results:?}");
    for conflicting in [
        &["--no-cache", "--cold"][..],
        &["--no-cache", "--no-fill"],
        &["--no-cache", "--local"],
    ] {
        let args = [&["bench", "read", "/data/d/c"], conflicting].concat();
        assert_eq!(env.run(&args).await.code, 2, "{conflicting:?}");
    }
}

#[tokio::test]
async fn every_benchmark_reports_its_rate_and_removes_its_files() {
    let env = env_with_uncached_files().await;
    fs(&env, &["load", "--wait", "/data"]).await.ok();
    let read = env.run(&["bench", "read", "/data/d/c"]).await.ok();
    assert!(read.starts_with("read ") && read.contains("B/s"), "{read}");
    for (arguments, workload) in [
        (&["read", "--no-local", "/data/d/c"][..], "read"),
        (&["write", "--size", "10KiB", "/data"], "write"),
        (
            &["meta", "--op=create", "--clients=2", "--count=2", "/data"],
            "create",
        ),
    ] {
        let results = bench(&env, arguments).await;
        assert_eq!(results.len(), 1, "{results:?}");
        assert_eq!(results[0]["workload"], workload);
        assert!(results[0]["rate"].as_f64() > Some(0.0), "{results:?}");
    }
    let listed = fs(&env, &["ls", "/data"]).await.ok();
    assert!(
        !listed.contains("bench-"),
        "the benchmark's files should have been removed: {listed}"
    );
    let output = env.run(&["bench", "meta", "--clients", "0", "/data"]).await;
    assert_eq!(output.code, 2);
    assert!(output.stderr.contains("--clients"), "{output:?}");
}

/// Returns the value of a server metric. `name` includes the labels.
async fn metric_value(env: &TestEnv, name: &str) -> u64 {
    test_cluster::metric(&env.http, name).await as u64
}

#[tokio::test]
async fn block_bytes_are_counted_by_transport_and_direction() {
    let env = env_with_uncached_files().await;
    let bytes = |wire, direction| {
        let env = &env;
        async move {
            let labels = format!("{{wire=\"{wire}\",direction=\"{direction}\"}}");
            metric_value(env, &format!("arustio_server_block_bytes_total{labels}")).await
        }
    };
    fs(&env, &["load", "--wait", "/data/d/c"]).await.ok();
    let file_size = 5 * MIB as u64;
    assert_eq!(bytes("tcp", "in").await, 0, "the loader used the network");
    let sent = bytes("unix", "in").await;
    assert_eq!(sent + bytes("passed", "in").await, file_size);
    // Verification compares the bytes with their checksums, so it cannot use shared descriptors.
    fs(&env, &["load", "--verify", "/data/d/c"]).await.ok();
    let tcp = bytes("tcp", "out").await;
    assert_eq!(tcp + bytes("unix", "out").await, file_size);
    assert_eq!(bytes("passed", "out").await, 0);
    let read = |flags: &[&'static str]| {
        let mut args = vec!["read", "/data/d/c"];
        args.extend(flags);
        let env = &env;
        async move { bench(env, &args).await }
    };
    read(&["--no-local"]).await;
    assert_eq!(bytes("tcp", "out").await, tcp + file_size);
    read(&["--local"]).await;
    assert_eq!(bytes("passed", "out").await, file_size);
    let hits = "arustio_server_block_answers_total{wire=\"tcp\",status=\"ok\"}";
    assert!(metric_value(&env, hits).await > 0);
}

#[tokio::test]
async fn report_shows_the_cache_hit_ratio_and_store_requests() {
    let env = env_with_uncached_files().await;
    env.wait_until_healthy().await;
    // The first read is a cache miss and the second is a cache hit.
    for _ in 0..2 {
        let output = fs(&env, &["cat", "/data/d/c"]).await;
        assert_eq!(output.ok().len(), 5 * MIB);
    }
    let observed = env.s3.stats().snapshot().total().requests;
    let report = env.run(&["--json", "admin", "report"]).await.ok();
    let report = parse_json_lines(&report);
    assert_eq!(report[0]["read_bytes"], 10 * MIB, "{report:?}");
    assert_eq!(report[0]["read_bytes_from_cache"], 5 * MIB);
    assert_eq!(report[0]["members"], 1);
    assert_eq!(report[0]["nodes_living"], 1);
    assert_eq!(report[0]["pending"], 0);
    assert_eq!(report[0]["health"], "healthy");
    assert_eq!(report[0]["mounts"][0]["path"], "/data");
    assert_eq!(report[0]["mounts"][0]["hit_ratio"], 0.5);
    // The report also counts the probes of `fs mount`, whose rejections are not errors.
    assert_eq!(report[0]["ufs_requests"], observed);
    assert_eq!(report[0]["ufs_errors"], 0);
    let stdout = env.run(&["admin", "report", "summary"]).await.ok();
    assert!(
        stdout.contains("\nreads     50% of 10 MiB from the cache"),
        "{stdout}"
    );
    assert!(stdout.contains("\npending   none\n"), "{stdout}");
}

#[tokio::test(flavor = "multi_thread")]
async fn discarding_a_mounts_cache_fails_while_a_node_is_down() {
    let (cluster, _fs) = test_cluster::TestCluster::mounted().await;
    let token = cluster.add_user("root", true, &[]).await;
    let env = TestEnv::start().await;
    let discard = async || {
        let mut command = env.command();
        command.env("ARUSTIO_SERVER", cluster.servers[0].address());
        command
            .env("ARUSTIO_TOKEN", &token)
            .args(["fs", "free", "/data"]);
        env.finish(command).await
    };
    discard().await.ok();
    let mut node = cluster.block_node(|_| ());
    node.start().await;
    eventually(async || {
        let nodes = cluster.admin().nodes().await.unwrap().nodes;
        (nodes.len() == 2)
            .then_some(())
            .ok_or("the node has not registered")
    })
    .await;
    node.stop().await;
    discard()
        .await
        .fails("Unavailable", 7, &["except on 1 block node"]);
}

//! Tests of the slow log in the CLI, the S3 endpoint and the FUSE mount, and of the mount's metrics.

use std::fs::{self, File};
use std::time::Duration;

use arustio_server::http_client::http_get;
use arustio_testkit::cluster::ServerProcess;
use arustio_testkit::s3::{FaultAction, FaultRule, S3Operation};
use arustio_testkit::test_cluster::{BUCKET, eventually, free_address, metric, with_timeout};
use serde_json::Value;
use tokio::io::AsyncReadExt as _;
use tokio::net::TcpStream;

use super::env::{TestEnv, server_command};

/// Creates the object `f`, whose reads take the store at least 300 ms.
fn put_slow_file(env: &TestEnv) {
    env.s3.backdoor().put(BUCKET, "f", vec![7; 10_000]);
    let delay = FaultRule::new(FaultAction::Delay(Duration::from_millis(300)));
    env.s3.faults().add(delay.on(S3Operation::GetObject));
}

/// Succeeds if `log` has a line for a read of `/data/f` that waited for the store.
fn check_slow_read(log: &str) -> Result<(), String> {
    let is_expected = |line: &str| {
        line.contains(r#"slow operation operation="read" path="/data/f" offset=0 length=10000"#)
            && !line.contains("store_ms=0 ")
    };
    if log.lines().any(is_expected) {
        Ok(())
    } else {
        Err(log.to_owned())
    }
}

#[tokio::test(flavor = "multi_thread")]
async fn the_cli_logs_a_slow_read_only_on_request() {
    let env = TestEnv::mounted().await;
    put_slow_file(&env);
    let cat = ["fs", "cat", "/data/f", "--slow-threshold", "200ms"];
    // The `GET` of a new file is also its lookup.
    let log = env.run(&cat).await.stderr;
    let expected = r#"slow operation operation="open" path="/data/f""#;
    assert!(
        log.contains(expected) && !log.contains("store_ms=0 "),
        "{log}"
    );
    env.run(&["fs", "free", "/data/f"]).await.ok();
    assert_eq!(env.run(&cat[..3]).await.stderr, "");
}

#[tokio::test(flavor = "multi_thread")]
async fn the_s3_endpoint_logs_a_slow_read() {
    let mut env = TestEnv::start().await;
    put_slow_file(&env);
    let mut server = server_command(&env.path("second"));
    server.env("ARUSTIO_LOG__SLOW_THRESHOLD", "200ms");
    server.stderr(File::create(env.path("log")).unwrap());
    let server = ServerProcess::spawn(&mut server).await.unwrap();
    let first = std::mem::replace(&mut env.address, server.grpc.clone());
    env.mount("/data", "s3://test-bucket").await.ok();
    let key = env.run(&["s3", "credentials", "--json"]).await.ok();
    let key: Value = key.parse().unwrap();
    // The first server serves as an S3 client of the second one.
    env.address = first;
    let options = ["access_key_id", "secret_access_key", "endpoint"]
        .map(|name| format!("-o{name}={}", key[name].as_str().unwrap()));
    let mut mount = env.command();
    mount.args(["fs", "mount", "--readonly", "/remote", "s3://data"]);
    mount.args(options);
    env.finish(mount).await.ok();
    env.run(&["fs", "cat", "/remote/f"]).await.ok();
    eventually(async || check_slow_read(&fs::read_to_string(env.path("log")).unwrap())).await;
}

#[tokio::test(flavor = "multi_thread")]
#[cfg_attr(lacks = "fuse", ignore = "needs FUSE")]
async fn a_mount_logs_slow_reads_and_serves_metrics_without_paths() {
    let env = TestEnv::mounted().await;
    put_slow_file(&env);
    let dir = env.path("one");
    let address = free_address();
    let mount = async |dir: &std::path::Path| {
        let mut command = env.command();
        command.env("XDG_CACHE_HOME", env.path("cache"));
        command.args(["fuse", "mount", "--metrics-address", &address]);
        command.args(["-o", "X-mount.mkdir,slow_threshold=200ms"]);
        command.arg(dir);
        env.finish(command).await
    };
    let ready = mount(&dir).await.ok();
    let _mounted = Mounted(dir.clone());
    assert!(
        ready.contains(&format!("http://{address}/metrics")),
        "{ready}"
    );
    let busy = mount(&env.path("two")).await;
    busy.fails("InvalidArgument", 2, &[&address, "--metrics-address"]);

    let mut file = tokio::fs::File::open(dir.join("data/f")).await.unwrap();
    file.read_to_end(&mut Vec::new()).await.unwrap();
    let log = env.path("cache/arustio/mount.log");
    eventually(async || check_slow_read(&fs::read_to_string(&log).unwrap())).await;
    for (name, at_least) in [
        (r#"arustio_fuse_read_bytes_total{source="store"}"#, 10_000.0),
        (r#"arustio_fuse_ufs_requests_total{operation="read"}"#, 1.0),
        (r#"arustio_fuse_ufs_request_seconds_bucket{le="+Inf"}"#, 1.0),
        ("arustio_fuse_slow_operations_total", 1.0),
        ("arustio_fuse_open_files", 1.0),
        (r#"arustio_fuse_calls_total{operation="open"}"#, 1.0),
        (r#"arustio_fuse_wait_seconds_total{cause="store"}"#, 0.1),
    ] {
        assert!(metric(&address, name).await >= at_least, "{name}");
    }
    let text = http_get(&address, "/metrics").await.unwrap().text;
    assert!(!text.contains('/') && !text.contains(BUCKET), "{text}");
    let manual = include_str!("../../../../../docs/operations/monitoring.md");
    for line in text.lines().filter_map(|line| line.strip_prefix("# TYPE ")) {
        let name = line.split(' ').next().unwrap();
        assert!(manual.contains(name), "{name} is not documented");
    }
    assert_eq!(http_get(&address, "/").await.unwrap().status, 404);

    // Idle connections delay neither reads nor scrapes. Waiting for them to time out would take
    // 30 seconds.
    let mut idle = Vec::new();
    for _ in 0..96 {
        idle.push(TcpStream::connect(&address).await.unwrap());
    }
    with_timeout(tokio::fs::read(dir.join("data/f")))
        .await
        .unwrap();
    let scrape = tokio::time::timeout(Duration::from_secs(20), http_get(&address, "/metrics"));
    assert_eq!(scrape.await.unwrap().unwrap().status, 200);
    drop(idle);
}

/// Detaches a FUSE mount when dropped, which ends its process.
struct Mounted(std::path::PathBuf);

impl Drop for Mounted {
    fn drop(&mut self) {
        let _unmounted = arustio_fuse::unmount(&self.0, true);
    }
}

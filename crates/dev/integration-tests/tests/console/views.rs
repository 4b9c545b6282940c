//! What the views show to whom, and their limits.

use arustio_admin::Admin;
use arustio_client::{
    CacheControl as _, CreateOptions, FileSystem as _, Freshness, ListOptions, LoadOptions,
    MountControl as _, PinOptions, Precondition,
};
use arustio_testkit::s3::S3Operation;
use arustio_testkit::test_cluster::{SECRET, TestCluster, eventually, p};
use arustio_types::access::Access;
use arustio_types::meta::setting::PathConf;
use futures::TryStreamExt as _;
use serde_json::{Value, json};

use crate::console::http::{Session, VIEWS, column, send};

#[tokio::test(flavor = "multi_thread")]
async fn a_user_sees_only_granted_mounts_and_no_cluster_wide_view() {
    let cluster = TestCluster::start().await;
    let root = cluster.client().await;
    for name in ["open", "hidden"] {
        cluster.put(&format!("{name}/{name}.bin"), name);
        let path = format!("/{name}");
        let uri = format!("s3://test-bucket/{name}");
        cluster.mount_unprobed(&root, &path, &uri).await;
    }
    let _writer = root
        .create_with(
            &p("/hidden/unfinished"),
            CreateOptions::new()
                .precondition(Precondition::Any)
                .keep_claim(),
        )
        .await
        .unwrap();
    root.read("/hidden/hidden.bin").await.unwrap();
    let token = cluster.add_user("ann-the-reader", false, &[]).await;
    cluster.grant("ann-the-reader", "/open", Access::Read).await;
    let ann = Session::with_token(&cluster, &token).await;

    assert_eq!(ann.view("session").await["admin"], false);
    assert_eq!(column(&ann.view("mounts").await, "path"), ["/open"]);
    assert_eq!(column(&ann.view("files?path=/").await, "name"), ["open"]);
    let files = ann.view("files?path=/open").await;
    assert_eq!(column(&files, "name"), ["open.bin"]);
    assert_eq!(ann.view("explain?path=/open/open.bin").await["size"], 4);
    assert_eq!(ann.view("usage?path=/").await["size"], 4);
    assert_eq!(ann.view("pending").await["total"], 0);
    for view in ["cluster", "history", "clients", "pins"] {
        assert_eq!(ann.get(view).await.status, 403, "{view}");
    }
    for view in ["files", "usage", "explain"] {
        for path in ["/hidden", "/hidden/hidden.bin"] {
            assert_eq!(ann.get(&format!("{view}?path={path}")).await.status, 404);
        }
    }

    let admin = Session::new(&cluster.admin()).await;
    let pending = admin.view("pending").await;
    assert_eq!(column(&pending, "subject"), ["/hidden/unfinished"]);
    let metrics = send(ann.address, "GET /metrics", &[]).await.body;
    assert!(!metrics.contains("hidden") && !metrics.contains("ann-the-reader"));

    cluster.revoke("ann-the-reader", "/open").await;
    assert_eq!(ann.get("files?path=/open").await.status, 404);
}

#[tokio::test(flavor = "multi_thread")]
async fn the_console_changes_nothing_and_serves_no_content_or_credential() {
    let (cluster, fs) = TestCluster::mounted().await;
    fs.write("/data/file", "confidential").await.unwrap();
    fs.symlink("confidential", "/data/link").await.unwrap();
    let session = Session::new(&cluster.admin()).await;
    let mut views = Vec::from(VIEWS.map(str::to_owned));
    for path in ["/data", "/data/file", "/data/link"] {
        views.extend(["files", "usage", "explain"].map(|view| format!("{view}?path={path}")));
    }
    cluster.s3.stats().reset();
    for view in &views {
        let body = session.get(view).await.body;
        assert!(!body.contains("confidential") && !body.contains(SECRET));
        for method in ["POST", "PUT", "DELETE", "OPTIONS"] {
            let response = session.send(method, view).await;
            assert_eq!(response.status, 405);
            assert_eq!(response.header("access-control-allow-origin"), None);
        }
    }
    let stats = cluster.s3.stats().snapshot();
    let lookups = [S3Operation::ListObjectsV2, S3Operation::HeadObject];
    let lookups: u64 = lookups.map(|it| stats.requests(it)).iter().sum();
    assert_eq!(stats.total().requests, lookups);
    for path in ["data/file", "../Cargo.toml", "%2e%2e/lib.rs"] {
        let response = send(session.address, &format!("GET /console/{path}"), &[]).await;
        assert_eq!(response.status, 404);
    }
    for query in ["", "?path=relative", "?path=/%ff", "?path=/a%00b"] {
        assert_eq!(session.get(&format!("files{query}")).await.status, 400);
    }
}

#[tokio::test(flavor = "multi_thread")]
async fn the_views_show_the_quota_of_a_mount() {
    let (cluster, fs) = TestCluster::mounted().await;
    cluster.put("file", vec![1; 10]);
    let session = Session::new(&cluster.admin()).await;
    assert!(session.view("mounts").await["rows"][0]["quota"].is_null());
    let mut conf = PathConf::default();
    conf.set("cache.quota", "1MiB").unwrap();
    fs.set_conf(&p("/data"), conf, Vec::new()).await.unwrap();
    assert_eq!(session.view("mounts").await["rows"][0]["quota"], 1 << 20);
    assert_eq!(
        session.view("explain?path=/data/file").await["quota"],
        1 << 20
    );
}

#[tokio::test(flavor = "multi_thread")]
async fn the_views_show_what_is_cached_pinned_and_read() {
    let (cluster, fs) = TestCluster::mounted().await;
    cluster.put("set/a+b c", vec![1; 3000]);
    cluster.put("set/cold", vec![2; 1000]);
    let session = Session::new(&cluster.admin()).await;
    assert_eq!(session.view("usage?path=/data").await["is_complete"], false);

    let hot = p("/data/set/a+b c");
    fs.pin(&hot, PinOptions::new()).await.unwrap();
    let load = fs.load(vec![hot.clone()], LoadOptions::new());
    load.try_collect::<Vec<_>>().await.unwrap();
    fs.read(&hot).await.unwrap();
    fs.close().await.unwrap();

    let is_counted = |view: &Value| view["rows"][0]["cached"] == 3000;
    let files = session.wait_for("files?path=/data/set", is_counted).await;
    assert_eq!(column(&files, "name"), ["a+b c", "cold"]);
    assert_eq!(files["rows"][1]["cached"], 0);
    let usage = json!({"size": 4000, "cached": 3000, "is_complete": true});
    let is_expected = |view: &Value| *view == usage;
    session.wait_for("usage?path=/data/set", is_expected).await;
    let is_cached = |view: &Value| view["cost"]["cache_bytes"] == 3000;
    let view = "explain?path=/data/set/a%2Bb%20c";
    assert_eq!(
        session.wait_for(view, is_cached).await["object_key"],
        "set/a+b c"
    );
    assert_eq!(column(&session.view("pins").await, "path"), [hot.as_str()]);

    eventually(async || {
        // The last report has a short timeout. Closing again resends it if that has expired.
        Box::pin(fs.close()).await.unwrap();
        let view = Box::pin(session.view("cluster")).await;
        let has_hits = view["summary"]["traffic"]["hit_bytes"] == 3000;
        let is_healthy = view["status"] == "healthy";
        (has_hits && is_healthy).then_some(()).ok_or(view)
    })
    .await;
    let history = session.view("history").await;
    let samples = history["samples"].as_array().unwrap().iter();
    let from_nodes: u64 = samples.map(|sample| sample[2].as_u64().unwrap()).sum();
    assert_eq!(from_nodes, 3000);
    assert!(column(&session.view("clients").await, "kind").contains(&"library"));
}

#[tokio::test(flavor = "multi_thread")]
async fn the_history_has_the_written_bytes_and_the_latency_of_the_store() {
    let (cluster, fs) = TestCluster::mounted().await;
    let session = Session::new(&cluster.admin()).await;
    fs.write("/data/file", vec![1; 50_000]).await.unwrap();
    eventually(async || {
        // The last report has a short timeout. Closing again resends it if that has expired.
        Box::pin(fs.close()).await.unwrap();
        let history = Box::pin(session.view("history")).await;
        let samples = history["samples"].as_array().unwrap();
        let has_write = samples.iter().any(|it| it[6].as_u64() >= Some(50_000));
        let has_latency = samples.iter().any(|it| it[7].is_u64() && it[8].is_u64());
        (has_write && has_latency).then_some(()).ok_or(history)
    })
    .await;
}

#[tokio::test(flavor = "multi_thread")]
async fn a_page_of_a_large_directory_reads_a_bounded_number_of_entries() {
    let (cluster, _fs) = TestCluster::mounted().await;
    for number in 0..12_000 {
        cluster.put(&format!("large/{number:05}"), "x");
    }
    let session = Session::new(&cluster.admin()).await;
    let first = session.view("files?path=/data/large").await;
    let names = column(&first, "name");
    assert_eq!((names.len(), names[0], names[99]), (100, "00000", "00099"));
    assert_eq!(first["has_more"], true);
    let usage = session.view("usage?path=/data/large").await;
    assert_eq!(usage["is_complete"], false);
    assert!(usage["size"].as_u64().unwrap() <= 5_001, "{usage}");
    // A directory that had been listed to its end would not be listed again.
    cluster.s3.stats().reset();
    let second = session.view("files?path=/data/large&after=00099").await;
    assert_eq!(column(&second, "name")[0], "00100");
    let stats = cluster.s3.stats().snapshot();
    assert!(stats.requests(S3Operation::ListObjectsV2) > 0);
}

#[tokio::test(flavor = "multi_thread")]
async fn a_late_page_is_complete_and_does_not_load_the_entries_before_it() {
    let (cluster, fs) = TestCluster::mounted().await;
    for name in ["a", "b", "b.txt", "c/file", "c.txt", "d"] {
        cluster.put(&format!("dir/{name}"), "x");
    }
    let session = Session::new(&cluster.admin()).await;
    let page = session.view("files?path=/data/dir&after=b").await;
    assert_eq!(column(&page, "name"), ["b.txt", "c", "c.txt", "d"]);
    assert_eq!(page["has_more"], false);

    let dir = p("/data/dir");
    let known = fs.list(&dir, ListOptions::new().freshness(Freshness::StaleOk));
    let known: Vec<_> = known.try_collect().await.unwrap();
    assert_eq!(known.len(), 4);
    // The partial listing must not pass for a complete one.
    assert_eq!(session.view("explain?path=/data/dir/a").await["size"], 1);
    let page = session.view("files?path=/data/dir").await;
    assert_eq!(
        column(&page, "name"),
        ["a", "b", "b.txt", "c", "c.txt", "d"]
    );
}

#[tokio::test(flavor = "multi_thread")]
async fn a_user_can_log_in_and_see_why_the_cluster_is_unavailable() {
    let mut cluster = TestCluster::bootstrapped(2).await;
    let token = cluster.add_user("ann", true, &[]).await;
    let config = cluster.config_as(&token);
    let admin = Admin::new(&config.addresses(vec![cluster.servers[0].address()])).unwrap();
    // This request waits until the first server has applied the new user.
    admin.users().await.unwrap();
    cluster.servers[1].stop().await;
    let is_leaderless = async || {
        let group = admin.group().await.map_err(|error| error.to_string())?;
        group
            .leader
            .map_or(Ok(()), |id| Err(format!("{id} is the leader")))
    };
    eventually(is_leaderless).await;

    let session = Session::new(&admin).await;
    let has_members = |view: &Value| view["members"][1]["id"] == 2;
    let view = session.wait_for("cluster", has_members).await;
    assert_eq!(view["status"], "unavailable");
    let members = view["members"].as_array().unwrap();
    let has_status = |it: &Value| it["version"].is_string() && it["free_disk"].is_u64();
    assert!(members.iter().any(has_status), "{view}");
    assert!(view["reasons"].to_string().contains("no leader"), "{view}");
    assert_eq!(session.send("GET", "files?path=/").await.status, 503);
    assert_eq!(session.get("session").await.status, 200);
}

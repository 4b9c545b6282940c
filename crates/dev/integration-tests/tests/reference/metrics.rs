//! The metrics reference, from the `/metrics` endpoint of a server with both roles.

use std::collections::BTreeSet;

use arustio_client::MountControl as _;
use arustio_server::http_client::http_get;
use arustio_testkit::test_cluster::{TestCluster, eventually, p};
use arustio_types::meta::setting::PathConf;

use crate::reference::page::{Page, code_list};

#[tokio::test]
async fn metrics_page_is_up_to_date() {
    // Mounting sends requests, and the request metrics have no labels before the first one.
    let (cluster, client) = TestCluster::mounted().await;
    let mut quota = PathConf::default();
    quota.set("cache.quota", "1GiB").unwrap();
    client
        .set_conf(&p("/data"), quota, Vec::new())
        .await
        .unwrap();
    eventually(async || {
        let quota =
            cluster.servers[0].metric_or_zero("arustio_block_mount_quota_bytes{mount=\"1\"}");
        (quota.await > 0.0)
            .then_some(())
            .ok_or("the node has no quota")
    })
    .await;
    let address = cluster.servers[0].server().addresses().http.to_string();
    let text = http_get(&address, "/metrics").await.unwrap().text;
    let mut rows: Vec<_> = text.split("# HELP ").skip(1).map(row).collect();
    rows.sort();
    let descriptions: BTreeSet<_> = rows.iter().map(|[.., help]| help).collect();
    assert_eq!(
        descriptions.len(),
        rows.len(),
        "two metrics share a help text"
    );

    let mut page = Page::new("Metrics");
    page.block(
        "Every server exports the metrics of its roles at `/metrics` on its HTTP address (port \
         7413 by default), in the OpenMetrics text format. Labels have a bounded set of values and \
         never contain a path.",
    );
    page.table(["Name", "Type", "Labels", "Description"], rows);
    page.check("metrics.md");
}

/// Converts one metric family, starting after `# HELP `, to a table row.
fn row(family: &str) -> [String; 4] {
    let mut lines = family.lines();
    let (name, help) = lines.next().unwrap().split_once(' ').unwrap();
    assert!(
        name.starts_with("arustio_"),
        "invalid metric name: {family}"
    );
    let kind = lines.next().unwrap().rsplit(' ').next().unwrap();
    let sample = lines.find(|line| !line.starts_with('#')).unwrap();
    let pairs = sample
        .split(['{', '}'])
        .nth(1)
        .unwrap_or_default()
        .split(',');
    let labels = pairs.filter_map(|pair| Some(pair.split_once('=')?.0));
    let suffix = if kind == "counter" { "_total" } else { "" };
    [
        format!("`{name}{suffix}`"),
        kind.to_owned(),
        code_list(labels),
        format!("{}.", help.trim_end_matches('.')),
    ]
}

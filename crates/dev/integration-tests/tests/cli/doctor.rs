//! Tests of `arustio admin doctor`, with real faults.

use std::time::Duration;

use arustio_admin::{Diagnosis, DoctorCheck, JoinRoles, diagnose};
use arustio_client::{ByteSize, ClientConfig, ErrorKind, MountControl as _, MountRequest};
use arustio_server::Role;
use arustio_testkit::s3::{FaultAction, FaultRule, S3Operation};
use arustio_testkit::test_cluster::{
    HANG_TIMEOUT, TestCluster, TestServer, client_config, eventually, free_address, p,
};
use arustio_types::{ManualClock, SystemClock, WallClock as _};
use base64::Engine as _;
use serde_json::Value;

use super::env::TestEnv;

/// Runs the checks until every code and text in `expected` is among the findings.
async fn diagnosis_with(config: &ClientConfig, expected: &[(&str, &str)]) -> Diagnosis {
    eventually(async || {
        let diagnosis = Box::pin(diagnose(config, &SystemClock)).await.unwrap();
        let is_found = |(code, text): &(&str, &str)| {
            let mut findings = diagnosis.findings.iter();
            findings.any(|it| it.code == *code && it.message.contains(text))
        };
        if expected.iter().all(is_found) {
            Ok(diagnosis)
        } else {
            Err(format!("{diagnosis:#?}"))
        }
    })
    .await
}

/// Returns whether every check was made, except that of backups, which these clusters lack.
fn is_complete(diagnosis: &Diagnosis) -> bool {
    matches!(diagnosis.skipped[..], [(DoctorCheck::Backups, _)])
}

/// Waits until the cluster has no problem. A new node's disk tier is not writable until it is open.
async fn wait_until_clean(config: &ClientConfig) {
    eventually(async || {
        let diagnosis = diagnosis_with(config, &[]).await;
        let is_clean = diagnosis.findings.is_empty() && is_complete(&diagnosis);
        is_clean.then_some(()).ok_or(format!("{diagnosis:?}"))
    })
    .await;
}

#[tokio::test(flavor = "multi_thread")]
async fn doctor_reports_its_result_in_text_json_and_the_exit_code() {
    let env = TestEnv::mounted().await;
    wait_until_clean(&client_config(vec![env.address.clone()])).await;
    let doctor = ["admin", "doctor", "--timeout", "60s", "--json"];
    let text = env.run(&doctor).await.ok();
    let checks: Vec<Value> = text.lines().map(|line| line.parse().unwrap()).collect();
    assert_eq!(checks.len(), DoctorCheck::ALL.len());
    for check in &checks {
        if check["check"] == "backups" {
            assert_eq!(check["status"], "incomplete", "{text}");
        } else {
            assert_eq!(check["status"], "ok", "{text}");
        }
    }

    env.s3.faults().add(FaultRule::new(FaultAction::Deny));
    let denied = env.run(&doctor[..4]).await;
    assert_eq!(denied.code, 12, "{denied:?}");
    for expected in [
        "stores        failed\n  - this host cannot list s3://test-bucket, which is mounted at /data",
        "    fix: fix the store's policy",
        "1 problem found",
    ] {
        assert!(denied.stdout.contains(expected), "{}", denied.stdout);
    }

    let server = free_address();
    let down = ["--server", &server, "admin", "doctor", "--timeout", "200ms"];
    let down = env.run(&down).await;
    assert_eq!(down.code, 7, "{down:?}");
    assert!(down.stdout.starts_with("quorum        failed"), "{down:?}");
}

#[tokio::test(flavor = "multi_thread")]
async fn doctor_finds_closed_ports_skewed_clocks_broken_stores_and_stuck_operations() {
    let (cluster, fs) = TestCluster::mounted().await;
    let config = cluster.client_config();
    wait_until_clean(&config).await;
    let ahead = ManualClock::new(SystemClock.now().plus(Duration::from_secs(9_000)));
    let findings = Box::pin(diagnose(&config, &ahead)).await.unwrap().findings;
    assert_eq!(findings.len(), 1, "{findings:?}");
    assert!(
        findings[0].message.contains("of this host is 2h ahead"),
        "{findings:?}"
    );
    let user = cluster.config_as(&cluster.add_user("ann", false, &[]).await);
    let denied = Box::pin(diagnose(&user, &SystemClock)).await.unwrap_err();
    assert_eq!(denied.kind(), ErrorKind::PermissionDenied);

    fs.write("/data/f", "data").await.unwrap();
    let throttled = FaultRule::new(FaultAction::TooManyRequests);
    cluster.fault(throttled.on(S3Operation::DeleteObject));
    fs.remove_file("/data/f").await.unwrap_err();
    let dir = tempfile::tempdir().unwrap();
    let uri = format!("file://{}", dir.path().display());
    fs.mount(MountRequest::new(p("/local"), &uri))
        .await
        .unwrap();
    drop(dir);
    let closed = free_address();
    let mut node = cluster.block_node(|config| config.frames.advertise = Some(closed.clone()));
    node.start().await;
    let expected = [
        ("port_unreachable", closed.as_str()),
        ("store_unreachable", "/local"),
        ("operations_failing", "have failed"),
    ];
    diagnosis_with(&config, &expected).await;
    // The block node's own report must arrive too.
    eventually(async || {
        let diagnosis = diagnosis_with(&config, &[]).await;
        is_complete(&diagnosis)
            .then_some(())
            .ok_or(format!("{diagnosis:?}"))
    })
    .await;
    node.stop().await;
    diagnosis_with(&config, &[("node_down", "is down")]).await;
}

#[tokio::test(flavor = "multi_thread")]
async fn doctor_checks_the_remaining_servers_without_a_leader() {
    let mut cluster = TestCluster::group(3, |_| ()).await;
    cluster.servers[0].config.metadata.raft.reserve = ByteSize(1 << 60);
    cluster.start_all().await;
    cluster.servers[1].stop().await;
    cluster.servers[2].stop().await;
    let config = cluster.client_config();
    let config = config.request_timeout(Duration::from_secs(2));
    let expected = [
        ("no_leader", ""),
        ("member_down", "member 2"),
        ("member_down", "member 3"),
        ("disk_full", &cluster.servers[0].address()),
    ];
    let diagnosis = diagnosis_with(&config, &expected).await;
    assert!(!diagnosis.is_available);
    let mut skipped = diagnosis.skipped.iter();
    assert!(skipped.any(|(check, _)| *check == DoctorCheck::Stores));
}

#[tokio::test(flavor = "multi_thread")]
async fn doctor_and_the_metric_show_the_certificate_of_a_standalone_s3_server() {
    let cluster = TestCluster::start().await;
    wait_until_clean(&cluster.client_config()).await;
    let mut params = rcgen::CertificateParams::new(["s3.example".to_owned()]).unwrap();
    params.not_after = rcgen::date_time_ymd(2021, 1, 1);
    let key = rcgen::KeyPair::generate().unwrap();
    let dir = tempfile::tempdir().unwrap();
    let write_pem = |label: &str, der: &[u8]| {
        let text = base64::engine::general_purpose::STANDARD.encode(der);
        let pem = format!("-----BEGIN {label}-----\n{text}\n-----END {label}-----\n");
        std::fs::write(dir.path().join(label), pem).unwrap();
        Some(dir.path().join(label))
    };
    let admin = cluster.admin();
    let issued = admin.create_join_token(JoinRoles::S3, 5 * HANG_TIMEOUT);
    let issued = issued.await.unwrap();
    let mut server = TestServer::new(|config| {
        config.server.role = vec![Role::S3];
        config.cluster.join = vec![issued.address];
        config.cluster.token = Some(issued.token.into());
        config.s3.cert_file = write_pem("CERTIFICATE", params.self_signed(&key).unwrap().der());
        config.s3.key_file = write_pem("PRIVATE KEY", &key.serialize_der());
    });
    server.start().await;
    let message = format!("the s3 certificate of {}", server.address());
    let expected = [("certificate_expired", message.as_str())];
    let diagnosis = diagnosis_with(&cluster.client_config(), &expected).await;
    assert_eq!(
        (diagnosis.findings.len(), is_complete(&diagnosis)),
        (1, true)
    );
    assert!(diagnosis.findings[0].fix.contains("certificate files"));
    let expiry = async |role| {
        let name = "arustio_server_certificate_expiry_timestamp_seconds";
        server.metric(&format!("{name}{{role=\"{role}\"}}")).await
    };
    assert_eq!(expiry("s3").await, 1_609_459_200.0);
    assert!(expiry("s3-identity").await * 1e3 > SystemClock.now().millis() as f64);
}

#[tokio::test(flavor = "multi_thread")]
async fn failed_store_checks_do_not_count_as_errors_of_the_cluster() {
    let (cluster, _fs) = TestCluster::mounted().await;
    cluster.fault(FaultRule::new(FaultAction::Deny));
    let admin = cluster.admin();
    let config = cluster.client_config();
    // Only the doctor sends requests for the mount. Its last report is best effort.
    let reported = eventually(async || {
        let diagnosis = Box::pin(diagnose(&config, &SystemClock)).await.unwrap();
        let summary = admin.summary().await.unwrap();
        let reported = summary.mounts[0].usage.ufs_total();
        let is_denied = diagnosis
            .findings
            .iter()
            .any(|it| it.code == "store_denied");
        (is_denied && reported.requests > 0)
            .then_some(reported)
            .ok_or(format!("{diagnosis:?} {summary:?}"))
    })
    .await;
    assert_eq!(reported.errors, 0);
}

#[tokio::test(flavor = "multi_thread")]
async fn a_full_metadata_disk_degrades_the_cluster_and_is_one_finding() {
    let env = TestEnv::with_settings(&[("ARUSTIO_METADATA__RAFT__RESERVE", "1000TiB")]).await;
    let config = client_config(vec![env.address.clone()]);
    let diagnosis = diagnosis_with(&config, &[("disk_full", " free")]).await;
    let full = diagnosis
        .findings
        .iter()
        .filter(|it| it.code == "disk_full");
    assert_eq!(full.count(), 1, "{diagnosis:?}");
    let report = env.run(&["admin", "report", "--json"]).await;
    assert_eq!(report.code, 12, "{report:?}");
    assert!(report.stdout.contains("disk_full"), "{report:?}");
    let report = env.run(&["admin", "report"]).await.stdout;
    let version = concat!(": version ", env!("CARGO_PKG_VERSION"), ", ");
    let is_member = |line: &str| line.contains(version) && line.ends_with(" free");
    assert!(report.lines().any(is_member), "{report}");
}

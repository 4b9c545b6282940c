//! What one user can add to the Raft log, and requests that exceed the small work budget.

use arustio_client::{CreateOptions, FileSystem as _};
use arustio_proto::convert::decode_outcome;
use arustio_proto::meta::v1 as meta;
use arustio_testkit::size::test_size;
use arustio_testkit::test_cluster::{TestCluster, p};
use arustio_types::access::Access;
use arustio_types::meta::command::DeleteArgs;
use arustio_types::meta::merge::{KeyRange, Merge, MergeEntry, MergeKind, MergedLookup};
use arustio_types::meta::{Command, Consistency, Outcome, Query, QueryResponse};
use arustio_types::{ErrorKind, LogIndex};

use crate::security::rpcs::hostile::{RawClient, proposal};

/// The number of denied commands per case. The server's own jobs add only a few log entries.
fn denied_commands() -> u64 {
    test_size(30, 100)
}

fn connect(cluster: &TestCluster, token: &str) -> RawClient {
    let credentials = cluster.config_as(token).credentials().unwrap();
    RawClient::new(&cluster.servers[0].address(), &credentials)
}

/// Sends a batch of queries that requires a log index that does not exist.
async fn query(client: &RawClient, queries: &[Query]) -> Vec<QueryResponse> {
    let request = meta::QueryRequest {
        consistency: Some((&Consistency::AtLeast(LogIndex::new(1 << 62))).into()),
        query: Some((&queries[0]).into()),
        more: queries[1..].iter().map(Into::into).collect(),
        ..meta::QueryRequest::default()
    };
    let response = client.send("meta.v1.MetadataService/Query", request).await;
    let response: meta::QueryResponse = response.unwrap();
    let results = response.result.into_iter().chain(response.more);
    results.map(|result| result.try_into().unwrap()).collect()
}

async fn applied_index(client: &RawClient) -> u64 {
    match query(client, &[Query::Identity]).await.remove(0) {
        QueryResponse::Identity { applied, .. } => applied.get(),
        other => panic!("{other:?}"),
    }
}

fn delete(top: &str) -> Command {
    Command::Delete(DeleteArgs {
        path: p(&format!("{top}{}", "/a".repeat(2_000))),
        recursive: false,
        arustio_only: false,
        proofs: Vec::new(),
        guards: Vec::new(),
        keep_parent: None,
        version: None,
    })
}

#[tokio::test(flavor = "multi_thread")]
async fn denied_commands_and_users_without_grants_add_nothing_to_the_log() {
    let (cluster, _root) = TestCluster::mounted().await;
    let client = connect(&cluster, &cluster.add_user("ann", false, &[]).await);
    cluster.grant("ann", "/data", Access::Read).await;
    let session = client.open_session().await.unwrap();
    let before = applied_index(&client).await;
    let inside = delete("/data");
    let outside = delete("/other");
    for sequence in 1..=denied_commands() {
        let denial = client.propose(session, sequence, &inside).await;
        assert_eq!(denial.unwrap_err().kind, ErrorKind::PermissionDenied);
        let denial = client.propose(session, sequence, &outside).await;
        assert_eq!(denial.unwrap_err().kind, ErrorKind::NotFound);
    }
    let ann = "ann".parse().unwrap();
    cluster.admin().revoke(&ann, &p("/data")).await.unwrap();
    for sequence in 1..=denied_commands() {
        let denial = client.open_session().await.unwrap_err();
        assert_eq!(denial.kind, ErrorKind::PermissionDenied);
        for command in [&inside, &Command::KeepSession] {
            let outcome = client.propose(session, sequence, command).await;
            assert_eq!(outcome.unwrap(), Outcome::SessionExpired);
        }
    }
    let after = applied_index(&client).await;
    assert!(
        after - before < denied_commands() / 2,
        "{before} to {after}"
    );

    cluster.grant("ann", "/data", Access::Write).await;
    let session = client.open_session().await.unwrap();
    for sequence in 1..=denied_commands() {
        client.propose(session, sequence, &inside).await.unwrap();
    }
    assert!(applied_index(&client).await - after >= denied_commands());
}

#[tokio::test(flavor = "multi_thread")]
async fn large_commands_queries_and_batches_of_a_user_succeed() {
    let (cluster, _root) = TestCluster::mounted().await;
    let token = cluster.add_user("ann", false, &[]).await;
    cluster.grant("ann", "/data", Access::Write).await;
    let file = format!("/data{}/f", "/a".repeat(500));
    let fs = cluster.connect_as(&token).await;
    let options = CreateOptions::new().parents(true);
    let writer = fs.create_with(&p(&file), options).await.unwrap();
    writer.commit().await.unwrap();
    let status = fs.metadata(file.as_str()).await.unwrap();
    let guard = arustio_types::meta::Guard {
        path: p(&file),
        id: status.id,
    };
    let stat = Query::Stat {
        path: p(&file),
        guards: vec![guard; 2],
        headers: false,
    };
    let responses = query(&connect(&cluster, &token), &vec![stat; 8]).await;
    let found = responses
        .iter()
        .filter(|it| matches!(it, QueryResponse::Status(_)));
    assert_eq!(found.count(), 8);
}

/// The runtime has one thread, so the server starts every command of the batch before any completes.
#[tokio::test]
async fn a_small_command_overtakes_the_queued_pages_of_any_callers_sync() {
    const PAGES: u64 = 4;
    let (cluster, root) = TestCluster::mounted().await;
    let writer = cluster.add_user("ann", false, &[]).await;
    cluster.grant("ann", "/data", Access::Write).await;
    let admin = cluster.add_user("bob", true, &[]).await;
    let system = cluster.client_config().credentials().unwrap();
    let clients = [
        ("writer", connect(&cluster, &writer)),
        ("administrator", connect(&cluster, &admin)),
        (
            "system",
            RawClient::new(&cluster.servers[0].address(), &system),
        ),
    ];
    let dir = root.metadata("/data").await.unwrap();
    let seen = LogIndex::new(applied_index(&connect(&cluster, &writer)).await);
    let entry = |number| MergeEntry {
        name: format!("{number:0200}"),
        mode: None,
        kind: MergeKind::Directory {
            marker: None,
            marker_deleted: false,
            modified: None,
        },
    };
    for (caller, client) in clients {
        let page = Command::Merge(Merge {
            dir: p("/data"),
            dir_inode: dir.inode,
            mount: dir.mount.unwrap(),
            seen,
            range: KeyRange::all(),
            entries: (0..100).map(entry).collect(),
            restamp: false,
            ticket: None,
            lookup: None,
            leaves: Vec::new(),
        });
        let session = client.open_session().await.unwrap();
        let mut batch = proposal(session, 1, &page);
        batch
            .more
            .extend((2..=PAGES).map(|sequence| proposal(session, sequence, &page)));
        batch
            .more
            .push(proposal(session, PAGES + 1, &Command::KeepSession));

        let response = client.send("meta.v1.MetadataService/Propose", batch).await;
        let mut response: meta::ProposeResponse = response.unwrap();
        assert_eq!(response.more.len() as u64, PAGES, "{caller}");
        let small = response.more.pop().unwrap();
        assert_eq!(decode_outcome(&small.outcome).unwrap(), Outcome::Done);
        for queued in response.more {
            let outcome = decode_outcome(&queued.outcome).unwrap();
            assert!(matches!(outcome, Outcome::Merged(_)), "{outcome:?}");
            assert!(small.position < queued.position, "{caller}");
        }
    }
}

#[tokio::test]
async fn a_replayed_merge_finishes_no_lookup_in_a_mount_that_the_user_only_reads() {
    let cluster = TestCluster::bootstrapped(1).await;
    let root = cluster.client().await;
    for mount in ["/own", "/data"] {
        cluster
            .mount_unprobed(&root, mount, &format!("s3://test-bucket{mount}"))
            .await;
    }
    root.write("/data/entry", "x").await.unwrap();
    let client = connect(&cluster, &cluster.add_user("ann", false, &[]).await);
    cluster.grant("ann", "/own", Access::Write).await;
    cluster.grant("ann", "/data", Access::Read).await;
    let dir = root.metadata("/own").await.unwrap();
    let seen = LogIndex::new(applied_index(&client).await);
    let session = client.open_session().await.unwrap();
    for (path, is_finished) in [("/own/entry", true), ("/data/entry", false)] {
        let merge = Command::Merge(Merge {
            dir: p("/own"),
            dir_inode: dir.inode,
            mount: dir.mount.unwrap(),
            seen,
            range: KeyRange::only("entry/"),
            entries: vec![MergeEntry {
                name: "entry".to_owned(),
                mode: None,
                kind: MergeKind::Directory {
                    marker: None,
                    marker_deleted: false,
                    modified: None,
                },
            }],
            restamp: false,
            ticket: None,
            lookup: Some(MergedLookup {
                path: p(path),
                ticket: Some(1),
            }),
            leaves: Vec::new(),
        });
        let Outcome::Merged(report) = client.propose(session, 1, &merge).await.unwrap() else {
            panic!("the merge for {path} was rejected");
        };
        assert_eq!(report.status.is_some(), is_finished, "{path}");
    }
}

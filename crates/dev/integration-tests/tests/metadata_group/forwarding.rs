//! Followers forward requests to the leader.

use std::time::Duration;

use arustio_admin::Admin;
use arustio_client::{Client, FileSystem as _, MkdirOptions, StatOptions};
use arustio_meta::store::MetadataStore as _;
use arustio_proto::convert;
use arustio_proto::failure::Failure;
use arustio_proto::forwarding::{FORWARDED_IN_CLUSTER, FORWARDED_TO_MEMBER};
use arustio_proto::meta::v1 as meta;
use arustio_proto::meta::v1::metadata_service_client::MetadataServiceClient;
use arustio_server::http_client;
use arustio_testkit::test_cluster::{
    self, HANG_TIMEOUT, TestCluster, client_config, free_address, p, with_timeout,
};
use arustio_types::meta::{Command, Consistency, Outcome, Query, QueryResponse, RequestContext};
use arustio_types::{ErrorKind, LogIndex, NodeId};
use tokio::net::{TcpListener, TcpStream};
use tokio::task::JoinHandle;
use tonic::Request;

use crate::metadata_group::client::{eventually, mkdir, propose, query, service, stat};

fn member_id(cluster: &TestCluster, index: usize) -> NodeId {
    NodeId::new(cluster.servers[index].member_id())
}

/// Transfers leadership to the server at `index` and waits until all servers know it.
async fn elect(cluster: &TestCluster, index: usize) {
    let target = Some(member_id(cluster, index));
    eventually("all servers know the new leader", async || {
        let leader = cluster.servers[cluster.leader().await].metadata();
        leader
            .transfer_leadership(target, HANG_TIMEOUT)
            .await
            .ok()?;
        let mut servers = cluster.servers.iter();
        let agreed = servers.all(|server| server.metadata().status().leader == target);
        agreed.then_some(())
    })
    .await;
}

/// Returns the number of requests that all servers have forwarded successfully.
async fn forwarded_requests(cluster: &TestCluster) -> u64 {
    let prefix = "arustio_server_requests_total{method=\"forward\",kind=\"ok\"} ";
    let mut total = 0;
    for server in &cluster.servers {
        let address = server.server().addresses().http.to_string();
        let metrics = http_client::http_get(&address, "/metrics")
            .await
            .unwrap()
            .text;
        let count = metrics.lines().find_map(|line| line.strip_prefix(prefix));
        total += count.map_or(0, |count| count.parse().unwrap());
    }
    total
}

fn query_request(query: &Query, consistency: Consistency) -> meta::QueryRequest {
    meta::QueryRequest {
        consistency: Some((&consistency).into()),
        query: Some(query.into()),
        deadline_millis: HANG_TIMEOUT.as_millis() as u64,
        ..meta::QueryRequest::default()
    }
}

/// Sends a query and returns the member that it was forwarded to, if any.
async fn forwarded_to(address: &str, query: &Query, consistency: Consistency) -> Option<NodeId> {
    let mut service = service(address).await.unwrap();
    let response = service
        .query(query_request(query, consistency))
        .await
        .ok()?;
    let member = response.metadata().get(FORWARDED_TO_MEMBER)?;
    Some(NodeId::new(member.to_str().unwrap().parse().unwrap()))
}

fn context() -> RequestContext {
    RequestContext {
        deadline: HANG_TIMEOUT,
        ..RequestContext::default()
    }
}

fn open_session() -> Command {
    Command::OpenSession {
        nonce: 1,
        ttl: Duration::from_secs(300),
    }
}

async fn create_directory(fs: &Client, path: &str) {
    fs.mkdir(&p(path), MkdirOptions::default()).await.unwrap();
}

/// Starts a TCP proxy. Aborting the task closes the listener but not the existing connections.
async fn start_proxy(from: &str, to: String) -> JoinHandle<()> {
    let listener = TcpListener::bind(from).await.unwrap();
    tokio::spawn(async move {
        while let Ok((mut inbound, _)) = listener.accept().await {
            let to = to.clone();
            tokio::spawn(async move {
                let mut outbound = TcpStream::connect(to).await?;
                inbound.set_nodelay(true)?;
                outbound.set_nodelay(true)?;
                tokio::io::copy_bidirectional(&mut inbound, &mut outbound).await
            });
        }
    })
}

/// Starts three servers that are connected to each other, but whose advertised addresses reject new
/// connections. A client reaches only the servers that it is configured with, as it would behind a
/// load balancer.
async fn cluster_on_private_network() -> TestCluster {
    let mut cluster = TestCluster::group(3, |config| config.server.insecure = true).await;
    let mut proxies = Vec::new();
    for server in &mut cluster.servers {
        let advertised = std::mem::replace(&mut server.config.server.listen, free_address());
        proxies.push(start_proxy(&advertised, server.address()).await);
    }
    cluster.start_all().await;
    // Servers connect on first use, so use every pair once.
    for leader in 0..3 {
        for follower in (0..3).filter(|index| *index != leader) {
            let address = cluster.servers[follower].address();
            eventually("the follower forwards a read", async || {
                elect(&cluster, leader).await;
                let target = forwarded_to(&address, &stat("/"), Consistency::Linearizable).await;
                target.filter(|target| *target == member_id(&cluster, leader))
            })
            .await;
        }
    }
    for proxy in proxies {
        proxy.abort();
        proxy.await.unwrap_err();
    }
    cluster
}

#[tokio::test(flavor = "multi_thread")]
async fn a_client_that_reaches_only_a_follower_works_across_leader_changes() {
    let mut cluster = cluster_on_private_network().await;
    let only = |index: usize| vec![cluster.servers[index].address()];
    let writer = cluster
        .client_with(|config| config.addresses = only(0))
        .await;
    let reader = cluster
        .client_with(|config| config.addresses = only(1))
        .await;
    for round in 0..4 {
        let write = async {
            for number in 0..10 {
                // A second execution would fail with `AlreadyExists`.
                let path = format!("/{round}-{number}");
                create_directory(&writer, &path).await;
                reader
                    .stat(&p(&path), StatOptions::default())
                    .await
                    .unwrap();
            }
        };
        tokio::join!(write, elect(&cluster, 1 + round % 2));
    }
    cluster
        .mount_unprobed(&writer, "/data", "s3://test-bucket")
        .await;
    cluster.put("external", "written directly to the bucket");
    let synced = reader
        .stat(&p("/data/external"), StatOptions::default())
        .await;
    synced.unwrap();
    writer.close().await.unwrap();
    reader.close().await.unwrap();
    cluster.stop_all().await;
}

#[tokio::test(flavor = "multi_thread")]
async fn operators_and_block_nodes_need_to_reach_only_a_follower() {
    let mut cluster = cluster_on_private_network().await;
    let follower = vec![cluster.servers[0].address()];
    let mut node = cluster.block_node(|config| config.cluster.metadata.clone_from(&follower));
    node.start().await;
    let admin = Admin::new(&client_config(follower)).unwrap();
    eventually("the leader receives a heartbeat", async || {
        admin.nodes().await.unwrap().nodes.first()?.since_heartbeat
    })
    .await;
    admin.summary().await.unwrap();
    let verification = admin.verify(None, 10, |_, _| ()).await.unwrap();
    assert_eq!(verification.members.len(), 3);
    verification.verdict().unwrap();
    let target = member_id(&cluster, 1);
    let leader = test_cluster::eventually(|| admin.transfer(Some(target))).await;
    assert_eq!(leader, target);
    node.stop().await;
    cluster.stop_all().await;
}

#[tokio::test(flavor = "multi_thread")]
async fn a_mutation_that_is_retried_through_every_server_is_applied_once() {
    let mut cluster = TestCluster::bootstrapped(3).await;
    let send = async |index: usize, context: &RequestContext, command: &Command| {
        let address = cluster.servers[index].address();
        test_cluster::eventually(|| propose(&address, context, command)).await
    };
    let mut context = context();
    let opened = send(cluster.follower().await, &context, &open_session()).await;
    let Outcome::SessionOpened { session } = opened else {
        panic!("{opened:?}");
    };
    context.id.session = session;
    (context.id.sequence, context.id.first_unacked) = (1, 1);
    let first = send(cluster.follower().await, &context, &mkdir("/a")).await;
    assert!(
        matches!(first, Outcome::DirectoryCreated { .. }),
        "{first:?}"
    );
    for index in 0..3 {
        assert_eq!(send(index, &context, &mkdir("/a")).await, first);
    }
    cluster.stop_all().await;
}

#[tokio::test(flavor = "multi_thread")]
async fn a_client_returns_to_the_direct_route_after_a_leader_change() {
    let mut cluster = TestCluster::bootstrapped(3).await;
    let fs = cluster.client().await;
    create_directory(&fs, "/a").await;
    elect(&cluster, cluster.follower().await).await;
    eventually("a read is not forwarded", async || {
        let before = forwarded_requests(&cluster).await;
        fs.stat(&p("/a"), StatOptions::default()).await.unwrap();
        (forwarded_requests(&cluster).await == before).then_some(())
    })
    .await;
    assert!(forwarded_requests(&cluster).await > 0);
    fs.close().await.unwrap();
    cluster.stop_all().await;
}

#[tokio::test(flavor = "multi_thread")]
async fn a_follower_serves_stale_reads_itself_except_for_the_cluster_view() {
    let mut cluster = TestCluster::bootstrapped(3).await;
    let address = cluster.servers[cluster.follower().await].address();
    query(&address, stat("/"), Consistency::Stale)
        .await
        .unwrap();
    assert_eq!(forwarded_requests(&cluster).await, 0);
    let view = test_cluster::eventually(|| query(&address, Query::ClusterView, Consistency::Stale));
    assert!(matches!(view.await, QueryResponse::ClusterView(_)));
    cluster.stop_all().await;
}

#[tokio::test(flavor = "multi_thread")]
async fn a_forwarded_request_is_not_forwarded_again_or_executed_in_another_cluster() {
    let mut cluster = TestCluster::bootstrapped(3).await;
    let send = async |index: usize, cluster_id: u128, incarnation: u64| {
        let mut request = Request::new(meta::ProposeRequest {
            context: Some((&context()).into()),
            command: convert::encode_command_with_secrets(&open_session()).into(),
            more: Vec::new(),
        });
        let cluster_id = format!("{cluster_id}/{incarnation}").parse().unwrap();
        request
            .metadata_mut()
            .insert(FORWARDED_IN_CLUSTER, cluster_id);
        let mut service = service(&cluster.servers[index].address()).await.unwrap();
        service.propose(request).await.err().map(Failure::from)
    };
    let own = cluster.servers[0].metadata().identity();
    let cluster_id = own.cluster.get();
    let incarnation = own.incarnation.get();
    let failure = eventually("the follower names the leader", async || {
        let failure = send(cluster.follower().await, cluster_id, incarnation).await?;
        let leader = cluster.servers[cluster.leader().await].address();
        (failure.leader == Some(leader)).then_some(failure)
    })
    .await;
    assert!(failure.not_leader && !failure.undecided);
    assert_eq!(forwarded_requests(&cluster).await, 0);
    for (cluster_id, incarnation) in [(cluster_id ^ 1, incarnation), (cluster_id, incarnation ^ 1)]
    {
        let failure = send(cluster.leader().await, cluster_id, incarnation)
            .await
            .unwrap();
        assert!(failure.message.contains("another cluster"), "{failure}");
    }
    cluster.stop_all().await;
}

#[tokio::test(flavor = "multi_thread")]
async fn a_forwarded_request_is_abandoned_when_the_leader_is_replaced() {
    let mut cluster = TestCluster::bootstrapped(3).await;
    elect(&cluster, 1).await;
    // The leader holds this request until its deadline, like a leader that has hung.
    let request = query_request(&stat("/"), Consistency::AtLeast(LogIndex::new(1 << 40)));
    let service = service(&cluster.servers[0].address()).await.unwrap();
    let failure = eventually("the request is abandoned", async || {
        let mut service = service.clone();
        let request = request.clone();
        let response = tokio::spawn(async move { service.query(request).await });
        for leader in [2, 1] {
            elect(&cluster, leader).await;
        }
        let finished = response.is_finished().then_some(response)?;
        finished.await.unwrap().err().map(Failure::from)
    })
    .await;
    assert!(failure.undecided, "{failure}");
    assert!(
        failure.message.contains("no longer the leader"),
        "{failure}"
    );
    cluster.stop_all().await;
}

#[tokio::test(flavor = "multi_thread")]
async fn forwarding_does_not_admit_a_caller_without_a_token() {
    let mut cluster = TestCluster::group(3, |_| ()).await;
    cluster.servers[0].config.server.insecure = true;
    cluster.start_all().await;
    let send_without_token = async |index: usize| {
        let address = format!("http://{}", cluster.servers[index].address());
        let endpoint = tonic::transport::Channel::from_shared(address).unwrap();
        let mut service = MetadataServiceClient::new(endpoint.connect().await.unwrap());
        let request = meta::ProposeRequest {
            context: Some((&context()).into()),
            command: convert::encode_command_with_secrets(&open_session()).into(),
            more: Vec::new(),
        };
        with_timeout(service.propose(request))
            .await
            .err()
            .map(Failure::from)
    };
    elect(&cluster, 2).await;
    let failure = send_without_token(1).await.unwrap();
    assert_eq!(failure.kind, ErrorKind::Unauthenticated);
    // The insecure server can read the leader's token, but must not use it for this caller.
    eventually("the insecure follower rejects the request", async || {
        elect(&cluster, 2).await;
        send_without_token(0).await?.leader
    })
    .await;
    assert_eq!(forwarded_requests(&cluster).await, 0);
    cluster.stop_all().await;
}

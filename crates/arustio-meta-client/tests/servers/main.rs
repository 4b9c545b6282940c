//! Tests that the metadata client hides leader changes, wrong leader hints and lost responses from
//! its callers.

#![forbid(unsafe_code)]
#![expect(clippy::unwrap_used, reason = "test helpers may panic")]

mod fake;

use std::sync::Arc;
use std::time::Duration;

use arustio_client_core::config::ClientConfig;
use arustio_client_core::error::Result;
use arustio_client_core::runtime::entropy::Entropy;
use arustio_meta_client::{CommandReply, MetadataClient, RemoteMetadata};
use arustio_transport::credentials::Credentials;
use arustio_transport::tls::Trust;
use arustio_types::meta::command::Principal;
use arustio_types::meta::{Command, Consistency, Query, RequestContext};
use arustio_types::token::{CaFingerprint, METADATA_NAME};
use arustio_types::{ErrorKind, FsPath, RequestId, SessionId};
use tokio::time::timeout;

use fake::{
    Behavior, FakeCluster, LONG_TIMEOUT, RunningServer, client, client_with, client_within,
    unused_addresses,
};

/// A request timeout that is short, but leaves time for several attempts and for the response to
/// the last attempt.
const SHORT_TIMEOUT: Duration = Duration::from_secs(3);

/// Proposes a command with the given sequence number and a long deadline.
async fn propose(remote: &RemoteMetadata, sequence: u64) -> Result<CommandReply> {
    propose_within(remote, sequence, LONG_TIMEOUT).await
}

async fn propose_within(
    remote: &RemoteMetadata,
    sequence: u64,
    deadline: Duration,
) -> Result<CommandReply> {
    let command = Command::Unmount {
        path: FsPath::root(),
        force: false,
    };
    remote.propose(&context(sequence, deadline), &command).await
}

fn context(sequence: u64, deadline: Duration) -> RequestContext {
    RequestContext {
        id: RequestId {
            session: SessionId::new(1),
            sequence,
            first_unacked: sequence,
        },
        deadline,
        ..RequestContext::default()
    }
}

async fn read(remote: &RemoteMetadata, consistency: Consistency) {
    remote.query(Query::Identity, consistency).await.unwrap();
}

#[tokio::test]
async fn leader_is_found_at_any_position_in_the_address_list() {
    for leader in 0..3 {
        let cluster = FakeCluster::start(3).await;
        cluster.elect(leader);
        let remote = client(cluster.addresses());
        remote.identity().await.unwrap();
        assert_eq!(propose(&remote, 1).await.unwrap().attempts, 1);
        assert_eq!(
            cluster.log.lock().proposals_received,
            1,
            "only the leader should receive the command"
        );
        assert_eq!(remote.retry_count(), 0, "no retry should be needed");
    }
}

#[tokio::test]
async fn server_with_an_older_protocol_is_rejected_with_advice() {
    let cluster = FakeCluster::start(1).await;
    cluster.log.lock().command_format = Some(0);
    let remote = client_within(cluster.addresses(), SHORT_TIMEOUT);
    let error = remote.identity().await.unwrap_err().to_string();
    assert!(error.contains("install the same release"), "{error}");
}

#[tokio::test]
async fn leader_hint_to_an_unconfigured_server_is_followed() {
    let cluster = FakeCluster::start(3).await;
    let remote = client(vec![cluster.address(2)]);
    propose(&remote, 1).await.unwrap();
    // The client remembers the leader's address, so it no longer needs the configured server.
    cluster.behavior(2, Behavior::Unresponsive);
    propose(&remote, 2).await.unwrap();
    assert_eq!(cluster.applied(), [1, 2]);
}

#[tokio::test]
async fn circular_leader_hints_fail_without_a_retry_storm() {
    let cluster = FakeCluster::start(3).await;
    let remote = client(cluster.addresses());
    propose(&remote, 1).await.unwrap();
    let first = cluster.address(0);
    let second = cluster.address(1);
    let third = cluster.address(2);
    cluster.behavior(0, Behavior::Follower(Some(second)));
    cluster.behavior(1, Behavior::Follower(Some(third)));
    cluster.behavior(2, Behavior::Follower(Some(first)));
    let error = propose_within(&remote, 2, SHORT_TIMEOUT).await.unwrap_err();
    assert_eq!(
        error.kind(),
        ErrorKind::Unavailable,
        "the command was not applied, so it should not be in doubt: {error}"
    );
    assert!(error.message().contains("no leader"), "{error}");
    let arrived = cluster.log.lock().proposals_received;
    assert!(
        arrived < 60,
        "retry storm: {arrived} requests in {SHORT_TIMEOUT:?}"
    );
    cluster.elect(1);
    propose(&remote, 3).await.unwrap();
    assert_eq!(cluster.applied(), [1, 3]);
}

#[tokio::test]
async fn unreachable_leader_hint_falls_back_to_configured_addresses() {
    let cluster = FakeCluster::start(3).await;
    let unreachable = unused_addresses(1).remove(0);
    // The followers report a leader address that this client cannot reach.
    cluster.behavior(1, Behavior::Follower(Some(unreachable.clone())));
    cluster.behavior(2, Behavior::Follower(Some(unreachable.clone())));
    let remote = client(cluster.addresses());
    for sequence in 1..=5 {
        propose(&remote, sequence).await.unwrap();
    }
    // The same happens after a leader change.
    cluster.behavior(0, Behavior::Follower(Some(unreachable)));
    cluster.behavior(2, Behavior::Leader);
    let before = remote.retry_count();
    propose(&remote, 6).await.unwrap();
    let repeats = remote.retry_count() - before;
    assert!(repeats <= 3, "{repeats} retries");
    assert_eq!(cluster.applied(), [1, 2, 3, 4, 5, 6]);
}

#[tokio::test]
async fn lost_response_is_retried_with_the_same_id_and_applied_once() {
    let cluster = FakeCluster::start(3).await;
    let remote = client(cluster.addresses());
    propose(&remote, 1).await.unwrap();
    for (sequence, mood) in [(2, Behavior::DropsConnection), (3, Behavior::NeverResponds)] {
        cluster.behavior(0, mood);
        let result = tokio::spawn({
            let remote = client(cluster.addresses());
            async move { propose(&remote, sequence).await }
        });
        while cluster.applied().len() < usize::try_from(sequence).unwrap() {
            tokio::task::yield_now().await;
        }
        cluster.elect(1);
        let proposed = result.await.unwrap().unwrap();
        assert!(proposed.attempts > 1, "{proposed:?}");
        assert_eq!(proposed.position.get(), sequence);
        cluster.elect(0);
    }
    assert_eq!(cluster.applied(), [1, 2, 3]);
}

#[tokio::test]
async fn batched_commands_are_each_applied_once() {
    const COUNT: u64 = 40;
    for batch_limit in [0, 3, 100] {
        let cluster = FakeCluster::start(1).await;
        cluster.elect(0);
        cluster.log.lock().batch_limit = batch_limit;
        let remote = client(cluster.addresses());
        let proposals = (1..=COUNT).map(|sequence| propose(&remote, sequence));
        for result in futures::future::join_all(proposals).await {
            result.unwrap();
        }
        let mut applied = cluster.applied();
        applied.sort_unstable();
        assert_eq!(applied, (1..=COUNT).collect::<Vec<_>>());
        let arrived = cluster.log.lock().proposals_received;
        assert!(batch_limit < 100 || arrived < 10, "{arrived} requests");
    }
}

#[tokio::test]
async fn a_renewal_is_never_part_of_a_batch() {
    let cluster = FakeCluster::start(1).await;
    cluster.elect(0);
    cluster.log.lock().batch_limit = 100;
    let remote = client(cluster.addresses());
    let renewals = (1..=40).map(async |sequence| {
        let context = context(sequence, LONG_TIMEOUT);
        remote.propose(&context, &Command::KeepSession).await
    });
    futures::future::try_join_all(renewals).await.unwrap();
    let arrived = cluster.log.lock().proposals_received;
    assert!(arrived >= 40, "{arrived} requests");
}

#[tokio::test]
async fn rejected_command_in_a_batch_gets_its_own_error() {
    let cluster = FakeCluster::start(1).await;
    cluster.elect(0);
    let rejected = [20, 25, 39];
    cluster.log.lock().batch_limit = 100;
    cluster.log.lock().rejected_sequences = rejected.to_vec();
    let remote = client(cluster.addresses());
    let proposals = (1..=40).map(async |sequence| (sequence, propose(&remote, sequence).await));
    for (sequence, result) in futures::future::join_all(proposals).await {
        if rejected.contains(&sequence) {
            assert_eq!(result.unwrap_err().kind(), ErrorKind::NoSpace)
        } else {
            assert_eq!(result.unwrap().attempts, 1)
        }
    }
}

#[tokio::test]
async fn batched_commands_without_a_response_fail_with_unknown() {
    let cluster = FakeCluster::start(1).await;
    cluster.elect(0);
    cluster.log.lock().batch_limit = 100;
    let remote = client(cluster.addresses());
    propose(&remote, 1).await.unwrap();
    cluster.behavior(0, Behavior::NeverResponds);
    let proposals = (2..20).map(|sequence| propose_within(&remote, sequence, SHORT_TIMEOUT));
    for result in futures::future::join_all(proposals).await {
        assert_eq!(result.unwrap_err().kind(), ErrorKind::Unknown);
    }
}

#[tokio::test]
async fn failover_from_a_dead_leader_is_transparent() {
    let mut cluster = FakeCluster::start(3).await;
    let remote = client(cluster.addresses());
    propose(&remote, 1).await.unwrap();
    cluster.servers[0].kill().await;
    cluster.behavior(1, Behavior::Follower(None));
    cluster.behavior(2, Behavior::Follower(None));
    let waiting = tokio::spawn(async move { propose(&remote, 2).await });
    // Simulate a slow election: wait until the client has queried the two followers twice each.
    cluster.wait_for_requests(2 + 2).await;
    cluster.elect(2);
    waiting.await.unwrap().unwrap();
    assert_eq!(cluster.applied(), [1, 2]);
}

#[tokio::test]
async fn client_switches_from_an_unresponsive_leader_to_the_new_one() {
    let cluster = FakeCluster::start(3).await;
    let remote = client(cluster.addresses());
    propose(&remote, 1).await.unwrap();
    cluster.elect(1);
    cluster.behavior(0, Behavior::Unresponsive);
    assert_eq!(propose(&remote, 2).await.unwrap().attempts, 2);
    // The next command goes directly to the new leader.
    let before = remote.retry_count();
    assert_eq!(propose(&remote, 3).await.unwrap().attempts, 1);
    assert_eq!(remote.retry_count(), before);
    assert_eq!(cluster.applied(), [1, 2, 3]);
}

#[tokio::test]
async fn client_reconnects_to_a_restarted_server() {
    let mut cluster = FakeCluster::start(1).await;
    let remote = client(cluster.addresses());
    propose(&remote, 1).await.unwrap();
    cluster.servers[0].kill().await;
    let waiting = tokio::spawn(async move { propose(&remote, 2).await });
    // Keep the server down for longer than a new client waits for a server that it has never
    // reached.
    let new_client = client(cluster.addresses());
    let error = new_client.identity().await.unwrap_err();
    assert_eq!(error.kind(), ErrorKind::Unavailable, "{error}");
    cluster.servers[0].restart().await;
    waiting.await.unwrap().unwrap();
    assert_eq!(cluster.applied(), [1, 2]);
}

#[tokio::test]
async fn flapping_leadership_neither_loses_nor_duplicates_a_command() {
    let cluster = FakeCluster::start(3).await;
    let log = Arc::clone(&cluster.log);
    let addresses = cluster.addresses();
    let flapping = tokio::spawn(async move {
        // The client encounters every behavior. How many commands it completes in between depends
        // on timing.
        for round in 0..usize::MAX {
            cluster.behavior(round % 3, Behavior::LosesLeadership);
            cluster.wait_for_requests(1).await;
            cluster.clear_leader();
            cluster.behavior((round + 1) % 3, Behavior::DropsConnection);
            cluster.wait_for_requests(2).await;
            cluster.elect((round + 1) % 3);
            cluster.wait_for_requests(3).await;
        }
    });
    let remote = client(addresses);
    for sequence in 1..=40 {
        propose(&remote, sequence).await.unwrap();
    }
    flapping.abort();
    assert_eq!(log.lock().applied, (1..=40).collect::<Vec<u64>>());
}

#[tokio::test]
async fn in_doubt_command_fails_with_unknown_even_if_no_leader_follows() {
    let cluster = FakeCluster::start(3).await;
    let remote = client(cluster.addresses());
    propose(&remote, 1).await.unwrap();
    cluster.clear_leader();
    cluster.behavior(0, Behavior::LosesLeadership);
    let error = propose_within(&remote, 2, SHORT_TIMEOUT).await.unwrap_err();
    assert_eq!(error.kind(), ErrorKind::Unknown, "{error}");
    assert!(
        error.message().contains("check its result before retrying"),
        "{error}"
    );
}

#[tokio::test]
async fn stopped_servers_fail_fast_and_are_all_named_in_the_error() {
    for count in [1, 3] {
        let addresses = unused_addresses(count);
        let remote = client_within(addresses.clone(), 10 * LONG_TIMEOUT);
        let error = timeout(LONG_TIMEOUT, remote.identity())
            .await
            .unwrap()
            .unwrap_err();
        assert_eq!(error.kind(), ErrorKind::Unavailable);
        for address in addresses {
            let expected = format!("{address}: connection refused");
            assert!(error.message().contains(&expected), "{error}");
        }
        assert!(error.message().contains("running?"), "{error}");
    }
}

#[tokio::test]
async fn unresponsive_server_does_not_delay_leader_discovery() {
    let cluster = FakeCluster::start(2).await;
    cluster.behavior(0, Behavior::Unresponsive);
    cluster.behavior(1, Behavior::Leader);
    let config = ClientConfig::new()
        .addresses(cluster.addresses())
        .connect_timeout(10 * LONG_TIMEOUT);
    let remote = client_with(&config, 1);
    let result = timeout(LONG_TIMEOUT, propose_within(&remote, 1, 10 * LONG_TIMEOUT));
    result.await.unwrap().unwrap();
}

#[tokio::test]
async fn new_client_waits_for_a_server_that_is_slower_than_the_connect_timeout() {
    let cluster = FakeCluster::start(1).await;
    cluster.behavior(0, Behavior::Slow(Duration::from_millis(1500)));
    let config = ClientConfig::new()
        .addresses(cluster.addresses())
        .connect_timeout(Duration::from_secs(1));
    let remote = client_with(&config, 1);
    tokio::try_join!(remote.identity(), remote.identity()).unwrap();
}

#[tokio::test]
async fn attempts_get_longer_until_a_slow_leader_can_respond() {
    let cluster = FakeCluster::start(1).await;
    let remote = client(cluster.addresses());
    propose(&remote, 1).await.unwrap();
    cluster.behavior(0, Behavior::Slow(Duration::from_millis(2200)));
    propose(&remote, 2).await.unwrap();
    assert_eq!(cluster.applied(), [1, 2]);
}

#[tokio::test]
async fn stalled_tls_handshake_is_retried_and_reported_as_overload() {
    // The kernel accepts connections, and nothing responds on them.
    let listener = std::net::TcpListener::bind("127.0.0.1:0").unwrap();
    let config = ClientConfig::new()
        .addresses(vec![listener.local_addr().unwrap().to_string()])
        .connect_timeout(Duration::from_secs(1))
        .request_timeout(SHORT_TIMEOUT);
    let trust = || Trust::from_fingerprint(CaFingerprint([0; 32]));
    let credentials = Credentials::from_trust(METADATA_NAME, trust);
    let entropy = Arc::new(Entropy::from_seed(1));
    let remote =
        RemoteMetadata::with_credentials(&config, credentials, Principal::default(), entropy)
            .unwrap();
    let error = remote.identity().await.unwrap_err();
    assert!(remote.retry_count() > 0, "{error}");
    assert!(error.message().contains("overloaded"), "{error}");
    assert!(!error.message().contains("no leader"), "{error}");
}

#[tokio::test]
async fn no_leader_error_lists_the_state_of_each_server() {
    let mut cluster = FakeCluster::start(3).await;
    cluster.clear_leader();
    cluster.servers[2].kill().await;
    let remote = client(cluster.addresses());
    let error = propose_within(&remote, 1, SHORT_TIMEOUT).await.unwrap_err();
    assert_eq!(error.kind(), ErrorKind::Unavailable, "{error}");
    assert!(error.message().contains("no leader"), "{error}");
    let dead = format!("{}: connection refused", cluster.address(2));
    let alive = format!("{}: has no leader", cluster.address(0));
    assert!(error.message().contains(&dead), "{error}");
    assert!(error.message().contains(&alive), "{error}");
}

#[tokio::test]
async fn reads_prefer_the_leader_and_fall_back_to_any_server() {
    let cluster = FakeCluster::start(3).await;
    cluster.elect(1);
    let remote = client(cluster.addresses());
    read(&remote, Consistency::Linearizable).await;
    assert_eq!(cluster.log.lock().query_servers, [cluster.address(1)]);
    cluster.clear_leader();
    cluster.behavior(1, Behavior::Unresponsive);
    read(&client(cluster.addresses()), Consistency::Linearizable).await;
    assert_ne!(cluster.log.lock().query_servers[1], cluster.address(1));
}

#[tokio::test]
async fn stale_reads_stick_to_one_server_that_varies_by_client() {
    let cluster = FakeCluster::start(3).await;
    let remote = client(cluster.addresses());
    for _ in 0..10 {
        read(&remote, Consistency::Stale).await;
    }
    let readers = cluster.log.lock().query_servers.clone();
    assert!(
        readers.iter().all(|reader| *reader == readers[0]),
        "{readers:?}"
    );
    let mut seen: Vec<String> = Vec::new();
    for _ in 0..10 {
        let addresses = cluster.addresses();
        let config = ClientConfig::new().addresses(addresses);
        let other = client_with(&config, seen.len() as u64);
        read(&other, Consistency::Stale).await;
        seen.extend(cluster.log.lock().query_servers.last().cloned());
    }
    seen.sort();
    seen.dedup();
    assert!(
        seen.len() > 1,
        "all clients chose the same server: {seen:?}"
    );
}

#[tokio::test]
async fn server_of_another_cluster_receives_no_commands() {
    let cluster = FakeCluster::start(1).await;
    let foreign = RunningServer::start(8, Arc::default(), Behavior::Unresponsive).await;
    let remote = client(vec![cluster.address(0), foreign.fake.address()]);
    propose(&remote, 1).await.unwrap();
    cluster.clear_leader();
    foreign.fake.set_behavior(Behavior::Leader);
    let error = propose_within(&remote, 2, SHORT_TIMEOUT).await.unwrap_err();
    assert!(error.message().contains("a different cluster"), "{error}");
    assert!(foreign.fake.applied().is_empty());
}

//! What a peer that holds a retiring key can do to a rotation: a thief, a removed member, or a
//! member of an earlier incarnation.

use std::fs;

use arustio_admin::GroupChange;
use arustio_auth::rotation::{MAX_GENERATION_JUMP, StoredKeys};
use arustio_proto::cluster::v1::{Step, UpdateKeysRequest, UpdateKeysResponse};
use arustio_proto::failure::Failure;
use arustio_proto::users::v1::WhoAmIRequest;
use arustio_proto::users::v1::user_service_client::UserServiceClient;
use arustio_testkit::test_cluster::{TestCluster, TestServer, eventually, with_timeout};
use arustio_types::ErrorKind;
use futures::channel::oneshot;
use futures::{FutureExt as _, StreamExt as _};
use tonic::Request;
use tonic::client::Grpc;
use tonic_prost::ProstCodec;

use super::{member_channel, send, send_step, step_request};

/// Starts three members, and a fourth server that has their key but never joins them.
async fn cluster_with_thief() -> (TestCluster, TestServer) {
    let mut cluster = TestCluster::bootstrapped(3).await;
    cluster.add_server(4);
    let mut thief = cluster.servers.pop().unwrap();
    thief.open().await.unwrap();
    (cluster, thief)
}

/// Returns the request that makes `to` accept a key of the thief's choice.
fn plant(to: &TestServer, generation: u64) -> UpdateKeysRequest {
    UpdateKeysRequest {
        generation,
        key: vec![0xff; 32].into(),
        ..step_request(to, Step::Accept)
    }
}

fn stored_keys(server: &TestServer) -> StoredKeys {
    let text = fs::read_to_string(server.data_dir().join("cluster.key")).unwrap();
    StoredKeys::parse(&text).unwrap()
}

#[track_caller]
fn assert_all_have_only_the_new_key(cluster: &TestCluster) {
    let first = stored_keys(&cluster.servers[0]);
    assert_eq!(first.count(), 1);
    assert_ne!(first.newest().secret, [0xff; 32]);
    for server in &cluster.servers {
        assert_eq!(stored_keys(server), first);
    }
}

#[tokio::test]
async fn a_planted_key_is_audited_and_does_not_survive_a_rotation() {
    let (mut cluster, thief) = cluster_with_thief().await;
    let member = &cluster.servers[0];
    let channel = member_channel(&thief, member);
    let rejected = send(channel.clone(), plant(member, u64::MAX)).await;
    assert_eq!(rejected, Err(ErrorKind::Conflict));
    send(channel, plant(member, 1_000)).await.unwrap();

    let rotated = cluster.admin().rotate_key().await.unwrap();
    assert_eq!(rotated.generation, 1_001);
    assert_all_have_only_the_new_key(&cluster);

    cluster.stop_all().await;
    let log = fs::read_to_string(cluster.servers[0].data_dir().join("audit.log")).unwrap();
    for (generation, outcome) in [(u64::MAX, "failed"), (1_000, "ok")] {
        let record = format!(
            r#""cluster.update_keys","target":"accept generation {generation}","outcome":"{outcome}""#
        );
        assert!(log.contains(&record), "{log}");
    }
}

#[tokio::test]
async fn a_rotation_fails_if_a_member_holds_a_key_that_it_cannot_supersede() {
    let mut cluster = TestCluster::bootstrapped(3).await;
    cluster.admin().rotate_key().await.unwrap();
    cluster.stop_all().await;
    let keys = stored_keys(&cluster.servers[0]).reveal();
    let text = format!("{keys}\naccepted {} {}", u64::MAX, "ff".repeat(32));
    fs::write(cluster.servers[0].data_dir().join("cluster.key"), text).unwrap();
    cluster.start_all().await;
    let error = cluster.admin().rotate_key().await.unwrap_err();
    assert!(error.to_string().contains("stolen"), "{error}");
}

#[tokio::test]
async fn a_rotation_names_the_member_whose_key_is_far_ahead() {
    let (cluster, thief) = cluster_with_thief().await;
    let member = &cluster.servers[1];
    let planted = plant(member, 1 + MAX_GENERATION_JUMP);
    send(member_channel(&thief, member), planted).await.unwrap();
    let error = cluster.admin().rotate_key().await.unwrap_err().to_string();
    assert!(
        error.contains("member 2 holds a key") && !error.contains("raft remove"),
        "{error}"
    );
}

#[tokio::test]
async fn a_rotation_fails_if_a_key_is_planted_while_it_runs() {
    let (cluster, thief) = cluster_with_thief().await;
    let admin = cluster.admin();
    let member = &cluster.servers[0];
    let channel = member_channel(&thief, member);
    let check = || send(channel.clone(), step_request(member, Step::Check));
    check().await.unwrap();
    let attack = async {
        while check().await?.newest_generation == 1 {}
        send(channel.clone(), plant(member, 3)).await
    };
    let (rotated, planted) = tokio::join!(admin.rotate_key(), with_timeout(attack));
    // The thief nearly always wins the race. If it loses, its key has been retired.
    // A rotation that is retried after an election supersedes the planted key.
    if planted.is_ok() && !rotated.as_ref().is_ok_and(|key| key.generation > 3) {
        let error = rotated.unwrap_err().to_string();
        assert!(error.contains("member 1 received another key"), "{error}");
        admin.rotate_key().await.unwrap();
    } else {
        rotated.unwrap();
    }
    assert_all_have_only_the_new_key(&cluster);
}

#[tokio::test]
async fn a_request_that_is_held_open_during_a_rotation_cannot_plant_a_key() {
    let (cluster, thief) = cluster_with_thief().await;
    let member = &cluster.servers[0];
    let channel = member_channel(&thief, member);
    let (release, body) = oneshot::channel::<UpdateKeysRequest>();
    let mut grpc = Grpc::new(channel.clone());
    grpc.ready().await.unwrap();
    let held = grpc.client_streaming(
        Request::new(body.into_stream().map(Result::unwrap)),
        "/arustio.cluster.v1.ClusterService/UpdateKeys"
            .parse()
            .unwrap(),
        ProstCodec::<UpdateKeysRequest, UpdateKeysResponse>::default(),
    );
    let rotate = async {
        // The response shows that the server has received the headers of the earlier request.
        send_step(channel, member, Step::Check).await.unwrap();
        cluster.admin().rotate_key().await.unwrap();
        let _ = release.send(plant(member, 3));
    };
    let (response, ()) = tokio::join!(held, rotate);
    response.unwrap_err();
    assert_all_have_only_the_new_key(&cluster);
}

#[tokio::test]
async fn a_member_of_another_incarnation_cannot_update_the_keys() {
    let (cluster, other) = cluster_with_thief().await;
    let member = &cluster.servers[0];
    let channel = member_channel(&other, member);
    let mut request = step_request(member, Step::Switch);
    request.incarnation ^= 1;
    assert_eq!(send(channel.clone(), request).await, Err(ErrorKind::Stale));
    let keys = send(channel, step_request(member, Step::Check)).await;
    assert_eq!(keys.unwrap().newest_generation, 1);
}

#[tokio::test]
async fn a_removed_member_can_act_as_a_member_until_the_key_is_rotated() {
    let mut cluster = TestCluster::bootstrapped(3).await;
    let removed = cluster.servers.remove(cluster.follower().await);
    let admin = cluster.admin();
    let id = removed.metadata().identity().member;
    admin.change(&GroupChange::Remove { id }).await.unwrap();
    let who_am_i = async |channel| {
        let mut users = UserServiceClient::new(channel);
        let response = users.who_am_i(WhoAmIRequest {}).await;
        response.map(drop).map_err(Failure::from)
    };
    let mut open = Vec::new();
    for member in &cluster.servers {
        let channel = member_channel(&removed, member);
        eventually(|| who_am_i(channel.clone())).await;
        open.push(channel);
    }

    assert_eq!(admin.rotate_key().await.unwrap().members, 2);
    assert_all_have_only_the_new_key(&cluster);
    assert!(!removed.data_dir().join("cluster.key").exists());
    for (member, open) in cluster.servers.iter().zip(open) {
        for channel in [open, member_channel(&removed, member)] {
            who_am_i(channel.clone()).await.unwrap_err();
            send(channel, plant(member, 3)).await.unwrap_err();
        }
    }
}

#[tokio::test]
async fn a_member_that_lost_its_rotated_key_does_not_fall_back_to_the_key_file() {
    let mut cluster = TestCluster::bootstrapped(3).await;
    cluster.admin().rotate_key().await.unwrap();
    let [lost, intact] = [0, 1].map(|index| cluster.servers[index].data_dir().join("cluster.key"));
    let member = &mut cluster.servers[0];
    member.stop().await;
    fs::remove_file(&lost).unwrap();
    let error = member.open().await.unwrap_err().to_string();
    assert!(error.contains("Copy it from another"), "{error}");
    fs::copy(intact, lost).unwrap();
    member.start().await;
}

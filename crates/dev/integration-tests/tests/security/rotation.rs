//! Rotation of the cluster key without downtime.

mod old_keys;

use std::fs;
use std::os::unix::fs::PermissionsExt as _;
use std::sync::atomic::{AtomicBool, Ordering};

use arustio_admin::{Admin, JoinRoles};
use arustio_client::{FileSystem as _, MountControl as _, OpenOptions};
use arustio_proto::cluster::v1::Step;
use arustio_proto::cluster::v1::cluster_service_client::ClusterServiceClient;
use arustio_proto::cluster::v1::{UpdateKeysRequest, UpdateKeysResponse};
use arustio_proto::failure::Failure;
use arustio_testkit::test_cluster::{HANG_TIMEOUT, TestCluster, TestServer, eventually, p};
use arustio_transport::net::{self, Channel};
use arustio_types::ErrorKind;
use tonic::transport::Endpoint;

/// Starts three members that share a read-only key file, with a file in a mount that has a secret.
async fn cluster_with_mount() -> (TestCluster, Admin) {
    let mut cluster = TestCluster::group(3, |_| ()).await;
    let key_file = cluster.servers[0].config.cluster.key_file.clone().unwrap();
    fs::set_permissions(key_file, fs::Permissions::from_mode(0o400)).unwrap();
    cluster.start_all().await;
    cluster.put("f", "contents");
    let fs = cluster.client().await;
    cluster
        .mount_unprobed(&fs, "/data", "s3://test-bucket/")
        .await;
    let admin = Admin::new(&cluster.client_config()).unwrap();
    (cluster, admin)
}

/// Checks that every member can lead the group and decrypt the mount's credential.
async fn assert_every_member_serves(cluster: &TestCluster) {
    let admin = Admin::new(&cluster.client_config()).unwrap();
    for server in &cluster.servers {
        let id = server.metadata().identity().member;
        eventually(async || admin.transfer(Some(id)).await).await;
        let fs = cluster.client().await;
        assert_eq!(fs.read_to_string("/data/f").await.unwrap(), "contents");
    }
}

/// Returns a channel to `to` that presents the member certificate of `from`.
fn member_channel(from: &TestServer, to: &TestServer) -> Channel {
    let endpoint = Endpoint::from_shared(format!("http://{}", to.address())).unwrap();
    net::channel(
        &endpoint,
        &from.server().tls().unwrap().member_credentials(),
    )
}

fn step_request(to: &TestServer, step: Step) -> UpdateKeysRequest {
    UpdateKeysRequest {
        incarnation: to.metadata().identity().incarnation.get(),
        member: to.member_id(),
        cluster: Some(to.metadata().identity().cluster.get().into()),
        step: step.into(),
        generation: 2,
        key: vec![9; 32].into(),
    }
}

async fn send(
    channel: Channel,
    request: UpdateKeysRequest,
) -> Result<UpdateKeysResponse, ErrorKind> {
    let response = ClusterServiceClient::new(channel)
        .update_keys(request)
        .await;
    response
        .map(tonic::Response::into_inner)
        .map_err(|status| Failure::from(status).kind)
}

async fn send_step(channel: Channel, to: &TestServer, step: Step) -> Result<(), ErrorKind> {
    send(channel, step_request(to, step)).await.map(drop)
}

#[tokio::test]
async fn a_rotation_disturbs_no_client_and_survives_restarts() {
    let (mut cluster, admin) = cluster_with_mount().await;
    let key_file = cluster.servers[0].config.cluster.key_file.clone().unwrap();
    let first_key = fs::read_to_string(&key_file).unwrap();
    let fs = cluster.client().await;
    let content_id = fs.metadata("/data/f").await.unwrap().content_id();
    let mounts = fs.mounts().await.unwrap();
    let open_file = fs
        .open_with(&p("/data/f"), OpenOptions::default())
        .await
        .unwrap();

    // Credentials that are sealed during a rotation must end up under the new key too.
    let is_done = AtomicBool::new(false);
    let rotate = async {
        let mut generation = 1;
        for _ in 0..3 {
            let rotated = admin.rotate_key().await.unwrap();
            // A rotation that is interrupted and retried uses up a generation.
            assert!(rotated.generation > generation);
            assert_eq!((rotated.members, rotated.credentials), (3, 1));
            generation = rotated.generation;
        }
        is_done.store(true, Ordering::Relaxed);
    };
    let update = async {
        while !is_done.load(Ordering::Relaxed) {
            fs.update_mount(cluster.mount_request("/data", "s3://test-bucket/"))
                .await
                .unwrap();
        }
    };
    tokio::join!(rotate, update);
    assert_eq!(open_file.read_at(0, 8).await.unwrap(), "contents");
    assert_eq!(
        fs.metadata("/data/f").await.unwrap().content_id(),
        content_id
    );
    assert_eq!(fs.mounts().await.unwrap(), mounts);

    assert_eq!(fs::read_to_string(&key_file).unwrap(), first_key);
    for server in &cluster.servers {
        let stored = fs::read_to_string(server.data_dir().join("cluster.key")).unwrap();
        assert!(!stored.contains(first_key.trim()) && !stored.contains("accepted"));
    }
    cluster.stop_all().await;
    cluster.start_all().await;
    assert_every_member_serves(&cluster).await;
}

#[tokio::test]
async fn the_retired_key_can_neither_act_as_a_member_nor_validate_a_token() {
    let (mut cluster, admin) = cluster_with_mount().await;
    let token = async || {
        admin
            .create_join_token(JoinRoles::Block, HANG_TIMEOUT)
            .await
            .unwrap()
            .token
    };
    let old_token = token().await;
    cluster.add_server(4);
    let mut outsider = cluster.servers.pop().unwrap();
    outsider.open().await.unwrap();
    let member = &cluster.servers[0];
    let open_connection = member_channel(&outsider, member);
    assert_eq!(
        send_step(open_connection.clone(), member, Step::Check).await,
        Ok(())
    );

    admin.rotate_key().await.unwrap();
    let denied = send_step(open_connection, member, Step::Check).await;
    assert_eq!(denied, Err(ErrorKind::Unauthenticated));
    let error = outsider.ready().await.unwrap_err();
    assert!(
        error.to_string().contains("different cluster key"),
        "{error}"
    );

    let node = |token: String| {
        cluster.block_node(|config| {
            config.cluster.token = Some(token.into());
        })
    };
    let error = node(old_token).open().await.unwrap_err();
    assert!(error.to_string().contains("has been rotated"), "{error}");
    node(token().await).open().await.unwrap();
}

#[tokio::test]
async fn a_rotation_fails_while_a_member_is_down_and_an_interrupted_one_can_be_repeated() {
    let (mut cluster, admin) = cluster_with_mount().await;
    let down = cluster.follower().await;
    cluster.servers[down].stop().await;
    let error = admin.rotate_key().await.unwrap_err();
    assert_eq!(error.kind(), ErrorKind::Conflict);
    let member = format!("member {} at", cluster.servers[down].member_id());
    let message = error.to_string();
    assert!(
        message.contains(&member) && message.contains("Nothing was changed"),
        "{message}"
    );
    cluster.servers[down].start().await;

    // Stop a rotation after the first member has switched, and let that member seal the credential.
    let [one, two, three] = [0, 1, 2].map(|index| &cluster.servers[index]);
    for (to, step) in [
        (one, Step::Accept),
        (two, Step::Accept),
        (three, Step::Accept),
        (three, Step::Switch),
    ] {
        send_step(member_channel(one, to), to, step).await.unwrap();
    }
    eventually(async || {
        admin
            .transfer(Some(three.metadata().identity().member))
            .await
    })
    .await;
    let request = cluster.mount_request("/data", "s3://test-bucket/");
    cluster.client().await.update_mount(request).await.unwrap();
    cluster.stop_all().await;
    cluster.start_all().await;
    assert_every_member_serves(&cluster).await;

    let admin = Admin::new(&cluster.client_config()).unwrap();
    let rotated = admin.rotate_key().await.unwrap();
    assert_eq!((rotated.generation, rotated.credentials), (3, 1));
    assert_every_member_serves(&cluster).await;
}

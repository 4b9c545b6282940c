//! `--init`, `--join` and join tokens, with real processes.

mod recovery;
mod revocation;
mod settings;

use std::fs;
use std::time::Duration;

use arustio_auth::ca::LeafKey;
use arustio_auth::join_token::{self, JoinRole};
use arustio_auth::rotation::StoredKeys;
use arustio_proto::cluster::v1 as wire;
use arustio_proto::cluster::v1::cluster_service_client::ClusterServiceClient;
use arustio_proto::cluster::v1::join_request::Role;
use arustio_proto::cluster::v1::join_response::Credentials as Granted;
use arustio_proto::convert;
use arustio_proto::failure::Failure;
use arustio_proto::meta::v1::ProposeRequest;
use arustio_proto::meta::v1::metadata_service_client::MetadataServiceClient;
use arustio_proto::node::v1::HeartbeatRequest;
use arustio_proto::node::v1::node_service_client::NodeServiceClient;
use arustio_server::ServerTls;
use arustio_testkit::test_cluster::{HANG_TIMEOUT, eventually, with_timeout};
use arustio_transport::credentials::Credentials;
use arustio_transport::net::{self, Channel};
use arustio_transport::tls::Trust;
use arustio_types::cluster::DataEndpoints;
use arustio_types::meta::{Command as MetaCommand, Outcome, RequestContext};
use arustio_types::token::{BearerToken, METADATA_NAME};
use arustio_types::{ErrorKind, SystemClock, WallClock as _};
use serde_json::Value;
use tonic::transport::Endpoint;

use crate::security::machine::{CLI, Machine, SERVER};

impl Machine {
    fn channel(&self, credentials: &Credentials) -> Channel {
        let endpoint = Endpoint::from_shared(format!("http://{}", self.address())).unwrap();
        net::channel(&endpoint, credentials)
    }

    /// Sends a `Join` request, as a server does before it stores anything.
    async fn send_join(&self, token: &str, instance: u128, role: Role) -> Result<Granted, Failure> {
        let trust = Trust::from_fingerprint(token.parse::<BearerToken>().unwrap().ca);
        let credentials = Credentials::from_trust(METADATA_NAME, move || trust.clone());
        let request = wire::JoinRequest {
            token: token.to_owned(),
            instance: Some(instance.into()),
            role: Some(role),
            has_certificate_files: false,
        };
        let response = ClusterServiceClient::new(self.channel(&credentials))
            .join(request)
            .await?;
        Ok(response.into_inner().credentials.unwrap())
    }
}

#[tokio::test]
async fn one_command_per_machine_builds_a_cluster_that_restarts_without_flags() {
    let (mut one, token) = Machine::init().await;
    let [mut two, mut cache, mut three, mut spare] = [(); 4].map(|()| Machine::new());
    two.start(&two.join_flags(&one, &token)).await;
    one.wait_for_members(&[(1, &one, "voter"), (2, &two, "learner")])
        .await;
    two.kill().await;
    one.cli("fs mkdir /while-two-is-down").await;
    two.start("").await;

    let flags = format!(
        "--join {} --advertise {} --role block",
        one.host, cache.host
    );
    let mut command = cache.command(SERVER, &flags);
    command.env("ARUSTIO_JOIN_TOKEN", &token);
    cache.spawn(command).await;
    assert!(!cache.data("cluster.key").exists());
    one.wait_for_nodes(&[
        (1, &one, "serves"),
        (2, &two, "serves"),
        (3, &cache, "serves"),
    ])
    .await;

    three.start(&three.join_flags(&two, &token)).await;
    let voters = [(1, &one, "voter"), (2, &two, "voter"), (4, &three, "voter")];
    one.wait_for_members(&voters).await;
    spare.start(&spare.join_flags(&three, &token)).await;
    one.wait_for_members(&[&voters[..], &[(5, &spare, "learner")]].concat())
        .await;

    // The block node was given only the first server's address, and restarts without that server.
    eventually(async || {
        let stored = fs::read_to_string(cache.data("block-certificate.json")).unwrap();
        stored
            .contains(&three.address())
            .then_some(())
            .ok_or("the address is not stored")
    })
    .await;
    cache.kill().await;
    one.kill().await;
    cache.start("").await;
    eventually(async || two.run(CLI, "fs mkdir -p /while-one-is-down").await).await;
    let machines = [&one, &two, &cache, &three, &spare];
    let state = |id| if id == 1 { "down" } else { "serves" };
    let nodes: Vec<_> = (1..)
        .zip(machines)
        .map(|(id, machine)| (id, machine, state(id)))
        .collect();
    three.wait_for_nodes(&nodes).await;

    one.start("").await;
    assert!(one.cli("fs ls /").await.contains("while-one-is-down"));
    three.kill().await;
    eventually(async || one.run(CLI, "admin raft remove 4").await).await;
    one.wait_for_members(&[(1, &one, "voter"), (2, &two, "voter"), (5, &spare, "voter")])
        .await;
}

#[tokio::test]
async fn a_bad_token_is_rejected_with_its_reason_and_changes_nothing() {
    const HOUR: Duration = Duration::from_secs(3_600);
    let before = SystemClock.now();
    let (one, token) = Machine::init().await;
    let (mut foreign, foreign_token) = Machine::init().await;
    let expired = one
        .cli("admin join-token --role metadata --expires 1ms")
        .await;
    let block = one.cli("admin join-token --role block").await;
    let metadata = one.cli("admin join-token --role metadata").await;
    let keys = fs::read_to_string(one.data("cluster.key")).unwrap();
    let ring = StoredKeys::parse(&keys).unwrap().ring();
    for token in [&token, &metadata] {
        let ca = token.parse::<BearerToken>().unwrap().ca;
        let verify = |now| join_token::verify(&ring, ca, token, JoinRole::Metadata, now);
        verify(before.plus(HOUR - Duration::from_millis(1))).unwrap();
        let error = verify(SystemClock.now().plus(HOUR)).unwrap_err();
        assert!(error.to_string().contains("expired"), "{error}");
    }
    let mut two = Machine::new();
    for (token, role, reason) in [
        (expired.as_str(), "", "the join token expired"),
        (&block, "", "not valid for the role metadata"),
        (&metadata, " --role block", "not valid for the role block"),
        (&token[..token.len() - 2], "", "truncated"),
        (&foreign_token, "", "the join token was not sent"),
    ] {
        two.assert_rejected(&(two.join_flags(&one, token) + role), reason)
            .await;
        assert!(!two.data("cluster.key").exists());
    }
    foreign.kill().await;
    let flags = foreign.join_flags(&one, &token);
    foreign
        .assert_rejected(&flags, "already belongs to another cluster")
        .await;
    one.wait_for_members(&[(1, &one, "voter")]).await;

    // A server that has joined does not need a valid token, so a unit file can keep its flags.
    two.start(&two.join_flags(&one, &metadata)).await;
    two.kill().await;
    two.start(&two.join_flags(&one, &expired)).await;
    one.wait_for_members(&[(1, &one, "voter"), (2, &two, "learner")])
        .await;
}

#[tokio::test]
async fn servers_that_die_while_joining_do_no_harm_and_can_retry() {
    let (mut one, token) = Machine::init().await;
    let [mut two, mut three] = [(); 2].map(|()| Machine::new());
    for (instance, machine, id) in [(20, &two, 2), (30, &three, 3), (20, &two, 2)] {
        let granted = one
            .send_join(&token, instance, Role::MemberAddress(machine.address()))
            .await;
        assert!(matches!(granted, Ok(Granted::Member(granted)) if granted.member == id));
    }
    let taken = one
        .send_join(&token, 40, Role::MemberAddress(one.address()))
        .await;
    assert_eq!(taken.unwrap_err().kind, ErrorKind::Conflict);
    one.kill().await;
    one.start(&format!("--init --advertise {}", one.host)).await;
    one.cli("fs mkdir /with-two-dead-learners").await;
    one.cli("admin metadata verify --member 1").await;

    // Both come back with new data directories, and replace their first attempts.
    two.start(&two.join_flags(&one, &token)).await;
    one.wait_for_members(&[
        (1, &one, "voter"),
        (3, &three, "learner"),
        (4, &two, "learner"),
    ])
    .await;
    three.start(&three.join_flags(&one, &token)).await;
    one.wait_for_members(&[(1, &one, "voter"), (4, &two, "voter"), (5, &three, "voter")])
        .await;
}

#[tokio::test]
async fn a_server_that_waits_to_join_is_healthy_but_not_ready() {
    let (mut one, token) = Machine::init().await;
    one.kill().await;
    let two = Machine::new();
    let http = format!("--http-listen {}:7413", two.host);
    let flags = format!("{} {http}", two.join_flags(&one, &token));
    let _waiting = two.command(SERVER, &flags).spawn().unwrap();
    eventually(async || two.run(SERVER, &format!("{http} health")).await).await;
    let ready = two.run(SERVER, &format!("{http} health --ready")).await;
    assert!(ready.unwrap_err().contains("not ready"));
}

#[tokio::test]
async fn a_block_node_joins_with_an_offline_token_and_renews_its_certificate() {
    let [mut one, mut cache] = [(); 2].map(|()| Machine::new());
    one.run(SERVER, "--make-key shared.key").await.unwrap();
    let token = one
        .run(SERVER, "join-token --key-file shared.key --expires never")
        .await
        .unwrap();
    let address = one.address();
    let flags =
        format!("--member 1 --members 1={address} --listen {address} --key-file shared.key");
    one.start(&format!("{flags} --http-listen 127.0.0.1:0"))
        .await;
    let as_member = one
        .send_join(&token, 7, Role::MemberAddress(cache.address()))
        .await;
    assert_eq!(as_member.unwrap_err().kind, ErrorKind::PermissionDenied);

    fs::write(cache.home.path().join("token"), token + "\n").unwrap();
    let flags = format!(
        "--role block --join {address} --token-file token --advertise {}",
        cache.host
    );
    cache.start(&flags).await;
    one.wait_for_nodes(&[(1, &one, "serves"), (2, &cache, "serves")])
        .await;
    cache.kill().await;
    let certificate = |machine: &Machine| {
        let stored = fs::read(machine.data("block-certificate.json")).unwrap();
        serde_json::from_slice::<Value>(&stored).unwrap()["certificate"].clone()
    };
    let first = certificate(&cache);
    fs::remove_file(cache.home.path().join("token")).unwrap();
    cache.start(&flags).await;
    eventually(async || {
        (certificate(&cache) != first)
            .then_some(())
            .ok_or("not renewed")
    })
    .await;

    one.cli("admin node remove 2").await;
    with_timeout(cache.server.take().unwrap().wait())
        .await
        .unwrap();
    cache.assert_rejected("", "was removed").await;
    fs::remove_file(cache.data("node.json")).unwrap();
    cache
        .assert_rejected("", "issued to another data directory")
        .await;
}

#[tokio::test]
async fn a_block_certificate_acts_for_one_node_and_only_until_it_is_removed() {
    const OWN: u128 = 77;
    let (one, token) = Machine::init().await;
    let key = LeafKey::generate().unwrap();
    let join = async || {
        one.send_join(&token, OWN, Role::BlockPublicKey(key.public_key().into()))
            .await
    };
    let Granted::Block(issued) = join().await.unwrap() else {
        panic!("a block node must get only a certificate");
    };
    let chain = vec![issued.certificate.to_vec().into()];
    let ca = issued.ca_certificate.to_vec();
    let tls = ServerTls::for_block_node(key.private_key(), chain, ca.into()).unwrap();
    let channel = one.channel(&tls.block_node_credentials());
    let register = async |instance| {
        let command = MetaCommand::RegisterNode {
            instance,
            address: format!("cache{instance}:7411"),
            weight: 100,
            data: DataEndpoints::default(),
        };
        let context = RequestContext {
            deadline: HANG_TIMEOUT,
            ..RequestContext::default()
        };
        let request = ProposeRequest {
            context: Some((&context).into()),
            command: convert::encode_command(&command).unwrap().into(),
            more: Vec::new(),
        };
        let response = MetadataServiceClient::new(channel.clone())
            .propose(request)
            .await;
        let response = response.map_err(|status| Failure::from(status).kind)?;
        match convert::decode_outcome(&response.get_ref().outcome).unwrap() {
            Outcome::NodeRegistered(id) => Ok(id.get()),
            Outcome::Rejected(rejection) => Err(rejection.kind),
            other => panic!("{other:?}"),
        }
    };
    let renew = async || {
        let public_key = key.public_key().into();
        let request = wire::RenewCertificateRequest { public_key };
        let response = ClusterServiceClient::new(channel.clone())
            .renew_certificate(request)
            .await;
        response
            .map(drop)
            .map_err(|status| Failure::from(status).kind)
    };
    let leave = async |node, address, instance: Option<u128>| {
        let request = HeartbeatRequest {
            node,
            address,
            instance: instance.map(Into::into),
            leaving: true,
            ..HeartbeatRequest::default()
        };
        let response = NodeServiceClient::new(channel.clone())
            .heartbeat(request)
            .await;
        response
            .map(drop)
            .map_err(|status| Failure::from(status).kind)
    };
    let denied = ErrorKind::PermissionDenied;
    assert_eq!(renew().await, Err(denied));
    assert_eq!(register(OWN).await, Ok(2));
    assert_eq!(renew().await, Ok(()));
    assert_eq!(
        leave(2, format!("cache{OWN}:7411"), Some(OWN)).await,
        Ok(())
    );
    assert_eq!(leave(1, one.address(), None).await, Err(denied));

    one.cli("admin node remove 2").await;
    assert_eq!(renew().await, Err(denied));
    assert_eq!(register(OWN).await, Err(ErrorKind::Conflict));
    assert_eq!(register(OWN + 1).await, Err(denied));
    assert_eq!(join().await.unwrap_err().kind, denied);
}

//! Listing and revoking join tokens, with real processes.

use std::sync::atomic::{AtomicU64, Ordering};

use arustio_auth::ca::LeafKey;
use arustio_proto::cluster::v1::join_request::Role;
use arustio_proto::failure::Failure;
use arustio_testkit::test_cluster::eventually;
use arustio_types::ErrorKind;
use serde_json::Value;

use crate::security::machine::{CLI, CLIENT_CONFIG, Machine, SERVER};

async fn listed(machine: &Machine) -> Vec<Value> {
    let lines = machine.cli("--json admin join-token list").await;
    assert!(!lines.contains("arustio_join_"));
    lines.lines().map(|line| line.parse().unwrap()).collect()
}

/// Retries a join while the leader is slow, as a server does. Returns the number of attempts.
async fn join_as_block_node(machine: &Machine, token: &str) -> Result<u64, Failure> {
    let key = LeafKey::generate().unwrap().public_key();
    let role = Role::BlockPublicKey(key.into());
    let attempts = AtomicU64::new(0);
    eventually(async || {
        let attempt = attempts.fetch_add(1, Ordering::Relaxed) + 1;
        match machine.send_join(token, 77, role.clone()).await {
            Err(failure) if failure.kind == ErrorKind::Unavailable => Err(failure),
            result => Ok(result.map(|_| attempt)),
        }
    })
    .await
}

#[tokio::test]
async fn a_join_token_ends_with_the_administrator_rights_of_its_creator() {
    let (one, init_token) = Machine::init().await;
    for (name, ending, undoing) in [
        ("ann", "remove ann", "add ann --admin"),
        ("bob", "set bob --no-admin", "set bob --admin"),
        ("cem", "block cem", "unblock cem"),
    ] {
        let admin = one.cli(&format!("admin user add {name} --admin")).await;
        let create = format!(
            "--config {CLIENT_CONFIG} admin join-token --role metadata,block --expires 3650d"
        );
        let token = one.cli_as(&admin, &create).await.unwrap();
        join_as_block_node(&one, &token).await.unwrap();
        assert_eq!(listed(&one).await[1]["creator"], name);

        let printed = one.cli(&format!("admin user {ending}")).await;
        assert!(printed.contains("join tokens"), "{printed}");
        one.cli(&format!("admin user {undoing}")).await;
        let role = Role::MemberAddress("127.0.0.1:1".to_owned());
        let error = one.send_join(&token, 78, role).await.unwrap_err();
        assert!(error.message.contains("was revoked"), "{error}");
        assert_eq!(listed(&one).await.len(), 1);
    }
    one.wait_for_members(&[(1, &one, "voter")]).await;
    join_as_block_node(&one, &init_token).await.unwrap();
}

#[tokio::test]
async fn every_kind_of_join_token_is_listed_and_revoked_through_a_follower() {
    let (one, init_token) = Machine::init().await;
    let mut two = Machine::new();
    two.start(&two.join_flags(&one, &init_token)).await;
    let online = two.cli("admin join-token --role block --expires 2h").await;
    let offline = one.run(SERVER, "join-token --expires never").await.unwrap();
    let init_uses = listed(&two).await[0]["uses"].as_u64().unwrap();
    assert_ne!(init_uses, 0);
    for (token, creator, earlier_uses) in [
        (&init_token, Some("system"), init_uses),
        (&online, Some("system"), 0),
        (&offline, None, 0),
    ] {
        let attempts = join_as_block_node(&two, token).await.unwrap();
        let row = listed(&two).await.remove(0);
        assert_eq!(row["creator"].as_str(), creator);
        let uses = row["uses"].as_u64().unwrap() - earlier_uses;
        assert!((1..=attempts).contains(&uses), "{row}");

        let revoke = format!("admin join-token revoke {}", row["id"].as_str().unwrap());
        two.cli(&revoke).await;
        let error = join_as_block_node(&two, token).await.unwrap_err();
        assert!(error.message.contains("was revoked"), "{error}");
        let repeated = format!("--config {CLIENT_CONFIG} {revoke}");
        let error = two.run(CLI, &repeated).await.unwrap_err();
        assert!(error.contains("NotFound"), "{error}");
    }
    one.cli("admin join-token --role s3").await;
    assert_eq!(listed(&one).await.len(), 1);
    one.cli("admin rotate-key").await;
    assert_eq!(listed(&one).await.len(), 0);
}

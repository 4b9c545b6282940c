//! Runs the shell blocks of the runbooks on a cluster with the shipped configuration and systemd
//! unit. Only the placeholders of a block are replaced.

mod fixture;
mod machine;
mod page;

use arustio_testkit::test_cluster::{BUCKET, SECRET, eventually};
use serde_json::Value;

use self::fixture::{BACKUP_BUCKET, Fixture, STORE_ENDPOINT};
use self::machine::{Machine, is_in_private_network};
use self::page::{CLUSTER, DEPLOYING, RECOVERY, all_blocks, blocks};

/// The other tests fail if one of these sections gains a block. This one fails if another section
/// does.
#[test]
fn every_section_of_the_recovery_page_with_commands_has_a_test() {
    let blocks = all_blocks(RECOVERY).into_iter();
    let mut headings: Vec<_> = blocks.map(|(heading, _)| heading).collect();
    headings.dedup();
    let tested = [
        "Backups",
        "Restoring a backup",
        "A member that lost its data directory",
        "Losing the majority",
        "Losing all metadata",
        "Joining a server",
        "Resuming service",
        "Rotating a bucket's keys",
        "Verifying the metadata",
    ];
    assert_eq!(headings, tested);
}

#[tokio::test]
#[cfg_attr(lacks = "fuse-as-root", ignore = "needs FUSE and root")]
async fn a_dead_server_is_replaced_without_an_outage() {
    if !is_in_private_network("a_dead_server_is_replaced_without_an_outage").await {
        return;
    }
    let mut fixture = Fixture::in_use("").await;
    let dead = std::mem::replace(&mut fixture.servers[0], Machine::new(4).await);
    dead.kill_server().await;
    fixture.assert_files_are_served("during").await;

    let [new, running, _] = &fixture.servers;
    let [list, remove] = blocks(RECOVERY, "A member that lost its data directory");
    let listings = fixture.follow(running, &list, &[]).await;
    assert!(listings.contains(&dead.address()), "{listings}");
    let find_id = |rows: Vec<Value>| {
        let row = rows.iter().find(|row| row["address"] == dead.address());
        row.unwrap()["id"].to_string()
    };
    let member = find_id(running.list("raft").await.unwrap());
    let node = find_id(running.list("node").await.unwrap());
    let ids = [("MEMBER_ID", member.as_str()), ("NODE_ID", node.as_str())];
    fixture.follow(running, &remove, &ids).await;
    let [configure, _, _, _] = blocks(DEPLOYING, "A cluster of three");
    fixture.follow(new, &configure, &[]).await;
    fixture.join(running, &[new]).await;

    dead.assert_old_member_is_rejected().await;
    fixture.wait_for_block_nodes(0).await;
    fixture.assert_files_are_served("after").await;
    let [verify] = blocks(RECOVERY, "Verifying the metadata");
    let report = fixture.follow(new, &verify, &[]).await;
    assert!(report.contains("identical state"), "{report}");
}

#[tokio::test]
#[cfg_attr(lacks = "fuse-as-root", ignore = "needs FUSE and root")]
async fn a_survivor_recovers_from_a_lost_quorum_with_its_secrets() {
    if !is_in_private_network("a_survivor_recovers_from_a_lost_quorum_with_its_secrets").await {
        return;
    }
    let fixture = Fixture::in_use("").await;
    fixture.leave_deletes_pending().await;
    let [first, survivor, third] = &fixture.servers;
    third.kill_server().await;
    // This change needs the survivor's acknowledgment, so the survivor has all earlier ones too.
    first.run("arustio fs mkdir /last-change").await;
    first.kill_server().await;

    let [stop, dry_run, recover] = blocks(RECOVERY, "Losing the majority");
    fixture.follow(survivor, &stop, &[]).await;
    fixture.store.faults().clear();
    let log_end = fixture.follow(survivor, &dry_run, &[]).await;
    assert!(log_end.contains("log ends at entry"), "{log_end}");
    fixture.follow(survivor, &recover, &[]).await;
    survivor.run("arustio fs stat /last-change").await;
    first.assert_old_member_is_rejected().await;
    fixture.join(survivor, &[first, third]).await;
    fixture.resume_service(2).await;
    fixture.assert_files_are_served("after").await;
}

#[tokio::test]
#[cfg_attr(lacks = "fuse-as-root", ignore = "needs FUSE and root")]
async fn all_servers_move_to_new_addresses() {
    if !is_in_private_network("all_servers_move_to_new_addresses").await {
        return;
    }
    let mut fixture = Fixture::in_use("").await;
    for (server, number) in fixture.servers.iter_mut().zip(11..) {
        server.host = format!("192.0.2.{number}");
        server.run("ip address flush dev eth0").await;
        let add = format!("ip address add {}/24 dev eth0", server.host);
        server.run(&add).await;
    }

    let [change] = blocks(CLUSTER, "Changing addresses");
    for server in &fixture.servers {
        fixture.follow(server, &change, &[]).await;
    }
    fixture.wait_for_three_voters().await;
    fixture.wait_for_block_nodes(0).await;

    // The flags applied to one start only.
    for server in &fixture.servers {
        server.run("systemctl restart arustio-server").await;
    }
    for server in &fixture.servers {
        eventually(|| server.try_run("arustio-server health --ready")).await;
    }
    fixture.wait_for_three_voters().await;
    fixture.log_in().await;
    let replace_mount = "arustio fuse mount /mnt/data /data";
    fixture.client.run(replace_mount).await;
    fixture.assert_files_are_served("after").await;
}

#[tokio::test]
#[cfg_attr(lacks = "fuse-as-root", ignore = "needs FUSE and root")]
async fn a_scheduled_backup_is_restored_from_its_bucket() {
    if !is_in_private_network("a_scheduled_backup_is_restored_from_its_bucket").await {
        return;
    }
    let location = format!("s3://{BACKUP_BUCKET}/arustio");
    let settings = format!(
        "[backup]
         location = '{location}'
         interval = '1s'
         [backup.options]
         endpoint = '{STORE_ENDPOINT}'
         access_key_id = 'test'
         secret_access_key = '{SECRET}'"
    );
    let fixture = Fixture::in_use(&settings).await;
    let [first, second, third] = &fixture.servers;
    let [back_up_by_hand] = blocks(RECOVERY, "Backups");
    fixture.follow(first, &back_up_by_hand, &[]).await;
    first.run("cp /var/lib/arustio/cluster.key /tmp/key").await;
    fixture.leave_deletes_pending().await;
    // The next backup may have started before the deletes.
    wait_for_another_backup(&fixture).await;
    wait_for_another_backup(&fixture).await;
    for server in &fixture.servers {
        server.kill_server().await;
    }
    first.run("rm -r /var/lib/arustio").await;
    fixture.store.faults().clear();

    let [stop, restore, start, set_credentials] = blocks(RECOVERY, "Restoring a backup");
    for server in [second, third] {
        fixture.follow(server, &stop, &[]).await;
    }
    let values = [("KEY", "/tmp/key"), ("LOCATION", location.as_str())];
    let report = fixture.follow(first, &restore, &values).await;
    assert!(report.contains("update-mount /data"), "{report}");
    fixture.follow(first, &start, &[]).await;
    fixture.follow(first, &set_credentials, &[]).await;
    fixture.join(first, &[second, third]).await;
    fixture.resume_service(3).await;

    let error = fixture.read_with_s3_key("after/for-s3").await.unwrap_err();
    assert!(error.contains("403"), "{error}");
    let new_key = "arustio s3 credentials > /tmp/s3.env";
    fixture.client.run(new_key).await;
    fixture.assert_files_are_served("after").await;
}

/// Waits until the bucket has a verified backup that it does not have now.
async fn wait_for_another_backup(fixture: &Fixture) {
    let list = || fixture.store.backdoor().list(BACKUP_BUCKET, "");
    let known = list();
    eventually(async || {
        let is_new = |key: &String| key.ends_with(".verified") && !known.contains(key);
        let has_new = list().iter().any(is_new);
        has_new.then_some(()).ok_or("there is no new backup")
    })
    .await;
}

#[tokio::test]
#[cfg_attr(lacks = "fuse-as-root", ignore = "needs FUSE and root")]
async fn bucket_keys_are_rotated_without_a_restart() {
    if !is_in_private_network("bucket_keys_are_rotated_without_a_restart").await {
        return;
    }
    let fixture = Fixture::in_use("").await;
    let first = &fixture.servers[0];
    let [update] = blocks(RECOVERY, "Rotating a bucket's keys");
    fixture.store.add_credentials("new", "new-secret");
    fixture.write_store_keys("new", "new-secret").await;
    fixture.follow(first, &update, &[]).await;
    // This also disables the temporary credentials that the FUSE mount holds.
    fixture.store.rotate_credentials("new", "new-secret");
    fixture.assert_files_are_served("during").await;

    // The store rejects the old keys, so the command leaves the new ones in place.
    fixture.write_store_keys("test", SECRET).await;
    let update = fixture.fill(first, &update, &[]);
    let error = first.try_run(&update).await.unwrap_err();
    assert!(error.contains("InvalidAccessKeyId"), "{error}");
    fixture.assert_files_are_served("after").await;
}

#[tokio::test]
#[cfg_attr(lacks = "fuse-as-root", ignore = "needs FUSE and root")]
async fn a_new_cluster_is_rebuilt_from_the_store() {
    if !is_in_private_network("a_new_cluster_is_rebuilt_from_the_store").await {
        return;
    }
    let fixture = Fixture::create("").await;
    let bucket = fixture.store.backdoor();
    // The move of `old` was interrupted, and `new/4` was written after the rename.
    for key in ["new/1", "new/2", "new/4", "old/2", "old/3"] {
        bucket.put(BUCKET, key, "bytes");
    }
    let first = &fixture.servers[0];
    let [mount, finish_move] = blocks(RECOVERY, "Losing all metadata");
    let uri = format!("s3://{BUCKET}");
    let values = [
        ("URI", uri.as_str()),
        ("OLD_PATH", "/data/old"),
        ("NEW_PATH", "/data/new"),
    ];
    fixture.follow(first, &mount, &values).await;
    fixture.follow(first, &finish_move, &values).await;
    let keys = bucket.list(BUCKET, "");
    assert_eq!(keys, ["new/1", "new/2", "new/3", "new/4"]);
}

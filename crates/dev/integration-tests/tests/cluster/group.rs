//! Tests of membership changes: adding, promoting and removing members, and rejecting invalid
//! changes.

use arustio_admin::{GroupChange, GroupRole};
use arustio_client::ErrorKind;
use arustio_types::NodeId;
use rustix::process::Signal;

use crate::cluster::clients::{admin, client, create_dir, leader, start};

fn id(number: u64) -> NodeId {
    NodeId::new(number)
}

#[tokio::test(flavor = "multi_thread")]
async fn group_stays_available_after_a_new_member_replaces_an_old_one() {
    let mut cluster = start(3, 0).await;
    let fs = client(&cluster).await;
    create_dir(&fs, "/before").await.unwrap();
    let admin = admin(&cluster);
    let new = cluster.join(4).unwrap();
    let address = cluster.plan().find(&new).unwrap().grpc.to_string();
    let add = GroupChange::Add { id: id(4), address };
    let group = admin.change(&add).await.unwrap();
    let learner = group.members.iter().find(|member| member.id == id(4));
    assert_eq!(learner.unwrap().role, GroupRole::Learner);
    cluster.ready(&new).await.unwrap();

    let leader = group.leader.unwrap();
    let old = [1, 2, 3]
        .map(id)
        .into_iter()
        .find(|id| *id != leader)
        .unwrap();
    let replacing = Some(old);
    let promote = GroupChange::Promote {
        id: id(4),
        replacing,
    };
    let group = admin.change(&promote).await.unwrap();
    assert!(
        group.members.iter().all(|member| member.id != old),
        "{group:?}"
    );
    assert_eq!(group.removed, [old]);
    cluster
        .signal(&format!("meta-{old}"), Signal::TERM)
        .await
        .ok();

    // Kill another original member. The group then has a quorum only if the new member votes.
    let third = group.members.iter().map(|member| member.id);
    let third = third
        .into_iter()
        .find(|id| *id != leader && id.get() != 4)
        .unwrap();
    cluster
        .signal(&format!("meta-{third}"), Signal::KILL)
        .await
        .unwrap();
    create_dir(&fs, "/after").await.unwrap();
    fs.close().await.unwrap();
}

#[tokio::test(flavor = "multi_thread")]
async fn leadership_transfer_is_transparent_to_clients() {
    let cluster = start(3, 0).await;
    let fs = client(&cluster).await;
    let admin = admin(&cluster);
    let leader = admin.group().await.unwrap().leader.unwrap();
    let to = [1, 2, 3]
        .map(id)
        .into_iter()
        .find(|id| *id != leader)
        .unwrap();
    let (created, transferred) =
        tokio::join!(create_dir(&fs, "/meanwhile"), admin.transfer(Some(to)));
    created.unwrap();
    assert_eq!(transferred.unwrap(), to);
    create_dir(&fs, "/afterwards").await.unwrap();
    let snapshot = admin.snapshot().await.unwrap();
    assert!(snapshot.index.get() > 0);
    fs.close().await.unwrap();
}

#[tokio::test(flavor = "multi_thread")]
async fn member_that_lost_its_data_dir_fails_with_recovery_instructions() {
    let mut cluster = start(3, 0).await;
    let leader = leader(&cluster).await;
    let victim = ["meta-1", "meta-2", "meta-3"];
    let victim = victim.into_iter().find(|name| *name != leader).unwrap();
    cluster.signal(victim, Signal::KILL).await.unwrap();
    cluster.wipe(victim).unwrap();
    let error = cluster.start(victim).await.unwrap_err().to_string();
    assert!(error.contains("arustio admin raft remove"), "{error}");
    let fs = client(&cluster).await;
    create_dir(&fs, "/goes-on").await.unwrap();
    fs.close().await.unwrap();
}

#[tokio::test(flavor = "multi_thread")]
async fn invalid_membership_changes_are_rejected_with_a_reason() {
    let cluster = start(3, 0).await;
    let admin = admin(&cluster);
    let leader = admin.group().await.unwrap().leader.unwrap();
    let remove = |id| GroupChange::Remove { id };
    let error = admin.change(&remove(leader)).await.unwrap_err();
    assert_eq!(error.kind(), ErrorKind::Conflict);
    assert!(error.message().contains("raft transfer"), "{error}");
    let error = admin.change(&remove(id(9))).await.unwrap_err();
    assert_eq!(error.kind(), ErrorKind::NotFound);
    let address = "nonsense".to_owned();
    let error = admin.change(&GroupChange::Add { id: id(9), address }).await;
    assert_eq!(error.unwrap_err().kind(), ErrorKind::InvalidArgument);
}

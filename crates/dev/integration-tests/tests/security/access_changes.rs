//! Changes to the tokens, groups and grants of an existing user.

use std::time::Duration;

use arustio_admin::{Admin, NewUser};
use arustio_client::{
    ErrorKind, FileSystem as _, Freshness, ListOptions, MountControl as _, StatOptions, SyncOptions,
};
use arustio_testkit::test_cluster::{BUCKET, TestCluster, p};
use arustio_types::access::Access;
use futures::TryStreamExt as _;

use crate::security::readers::{audit_log_with, user};

const HOUR: Duration = Duration::from_secs(3_600);

#[tokio::test(flavor = "multi_thread")]
async fn a_rotated_token_keeps_its_expiry_unless_a_lifetime_is_given() {
    let cluster = TestCluster::start().await;
    let admin = cluster.admin();
    let ann = NewUser::new("ann").token_lifetime(24 * HOUR);
    let chosen = admin.add_user(&ann).await.unwrap().unwrap().expires;
    assert!(chosen.is_some());
    let rotate = async |lifetime, keep_old| {
        let rotated = admin.rotate_token("ann", lifetime, keep_old).await;
        rotated.map(|token| token.expires)
    };
    // The second rotation must not inherit the shortened expiry of the first token.
    for keep_old in [HOUR, HOUR, Duration::ZERO] {
        assert_eq!(rotate(None, keep_old).await.unwrap(), chosen);
    }
    assert!(rotate(Some(48 * HOUR), HOUR).await.unwrap() > chosen);

    rotate(Some(Duration::from_millis(1)), HOUR).await.unwrap();
    tokio::time::sleep(Duration::from_millis(5)).await;
    let error = rotate(None, HOUR).await.unwrap_err();
    assert!(error.to_string().contains("--expires"), "{error}");
    assert_eq!(rotate(Some(Duration::MAX), HOUR).await.unwrap(), None);
    assert_eq!(rotate(None, HOUR).await.unwrap(), None);
}

/// Each operation is the first one after a downgrade, and needs a sync.
#[tokio::test(flavor = "multi_thread")]
async fn a_running_client_follows_its_grant_from_write_to_read_and_back() {
    let (cluster, _admin) = TestCluster::mounted().await;
    let token = user(&cluster, "ann", "/data", Access::Write).await;
    let fs = cluster.connect_as(&token).await;
    let list = async |dir: &str| {
        let entries = fs.list(&p(dir), ListOptions::default());
        entries.try_collect::<Vec<_>>().await.unwrap().len()
    };
    for operation in ["list", "lookup", "refresh", "link", "sync", "sync-tree"] {
        cluster.grant("ann", "/data", Access::Write).await;
        fs.write(format!("/data/by-{operation}"), "x")
            .await
            .unwrap();
        let link_mode = [("mode".to_owned(), "41471".to_owned())];
        let bucket = cluster.bucket();
        let key = format!("{operation}/f");
        bucket.put_with_metadata(BUCKET, &key, "target", link_mode.into());
        let dir = format!("/data/{operation}");
        let file = format!("/data/{key}");
        // The earlier writes can cause a listing, after which the new directory counts as missing.
        let refresh = StatOptions::new().freshness(Freshness::Refresh);
        fs.stat(&p(&dir), refresh).await.unwrap();
        if let "refresh" | "link" = operation {
            assert_eq!(list(&dir).await, 1);
        }

        cluster.grant("ann", "/data", Access::Read).await;
        match operation {
            "list" => assert_eq!(list(&dir).await, 1),
            "lookup" => assert!(fs.exists(&file).await.unwrap()),
            "refresh" => {
                cluster.put(&key, "new");
                let status = fs
                    .stat(&p(&file), StatOptions::new().freshness(Freshness::Refresh))
                    .await;
                assert_eq!(status.unwrap().size, 3);
            }
            "link" => assert_eq!(fs.read_link(&file).await.unwrap(), "target"),
            _ => {
                let options = SyncOptions::default().recursive(operation == "sync-tree");
                assert_eq!(fs.sync(&p(&dir), options).await.unwrap().added, 1);
            }
        }
        let denied = fs.write("/data/denied", "x").await.unwrap_err();
        assert_eq!(denied.kind(), ErrorKind::PermissionDenied);
    }
}

#[tokio::test(flavor = "multi_thread")]
async fn an_update_changes_the_access_of_a_running_client_and_is_audited() {
    let (cluster, _root) = TestCluster::mounted().await;
    let token = cluster.add_user("ann", false, &["old"]).await;
    cluster.grant("ann", "/data", Access::Read).await;
    cluster.grant("group:ml", "/data", Access::Write).await;
    let root = cluster.admin();
    let fs = cluster.connect_as(&token).await;
    let ann = Admin::new(&cluster.config_as(&token)).unwrap();
    let groups = |name: &str| Some(vec![name.to_owned()]);
    let denied = ann.update_user("ann", Some(true), None).await.unwrap_err();
    assert_eq!(denied.kind(), ErrorKind::PermissionDenied);

    for (admin, groups, flags, is_admin, can_write) in [
        (None, groups("ml"), "--group ml", false, true),
        (Some(true), None, "--admin", true, true),
        (Some(false), None, "--no-admin", false, true),
        (None, Some(Vec::new()), "--no-groups", false, false),
    ] {
        root.update_user("ann", admin, groups).await.unwrap();
        assert_eq!(ann.users().await.is_ok(), is_admin, "{flags}");
        assert_eq!(fs.write("/data/f", "x").await.is_ok(), can_write, "{flags}");
        assert_eq!(fs.read("/data/f").await.unwrap(), b"x");
        let target = format!("\"ann {flags}\"");
        audit_log_with(&cluster, &["user.set", &target, "\"ok\""]).await;
    }
    audit_log_with(&cluster, &["user.set", "\"denied\""]).await;

    let missing = root.update_user("bob", Some(true), None).await.unwrap_err();
    assert_eq!(missing.kind(), ErrorKind::NotFound);
    let invalid = root.update_user("ann", Some(true), groups("oidc:ml")).await;
    assert_eq!(invalid.unwrap_err().kind(), ErrorKind::InvalidArgument);
    assert!(!root.users().await.unwrap()[0].admin);
}

#[tokio::test(flavor = "multi_thread")]
async fn a_user_cannot_have_the_name_of_a_built_in_identity() {
    let cluster = TestCluster::start().await;
    for name in ["system", "anonymous", "block-node", "s3-server"] {
        let added = cluster.admin().add_user(&NewUser::new(name)).await;
        assert_eq!(added.unwrap_err().kind(), ErrorKind::InvalidArgument);
    }
    cluster.add_user("system2", false, &[]).await;
}

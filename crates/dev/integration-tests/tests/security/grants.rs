//! Grants, with the real client and with raw metadata requests. The tests of `arustio-meta` cover
//! each command and query.

use std::time::Duration;

use arustio_client::{
    Client, CreateOptions, FileSystem as _, ListOptions, MountControl as _, Precondition,
    RecoveryControl as _, Result, SyncOptions, UsageOptions,
};
use arustio_proto::failure::Failure;
use arustio_proto::meta::v1 as wire;
use arustio_proto::meta::v1::metadata_service_client::MetadataServiceClient;
use arustio_testkit::test_cluster::{TestCluster, p, with_timeout};
use arustio_transport::net::Channel;
use arustio_types::access::Access;
use arustio_types::meta::sync::{ListedRange, PathRange, SyncLockResult, SyncRequest, SyncTarget};
use arustio_types::meta::{Query, QueryResponse};
use arustio_types::{ErrorKind, InodeId};
use futures::TryStreamExt as _;

use crate::security::users::channel_to;

/// Starts a cluster with three nested mounts and a separate one. Returns an administrator's client,
/// and the token of a user who can write only to the middle mount, `/org/team`.
async fn nested_mounts() -> (TestCluster, Client, String) {
    let cluster = TestCluster::start().await;
    let root = cluster.client().await;
    for (path, prefix) in [
        ("/org", "org"),
        ("/org/team", "team"),
        ("/org/team/secret", "secret"),
        ("/other", "other"),
    ] {
        cluster.put(&format!("{prefix}/f"), prefix);
        let uri = format!("s3://test-bucket/{prefix}");
        cluster.mount_unprobed(&root, path, &uri).await;
    }
    let token = cluster.add_user("ann", false, &[]).await;
    cluster.grant("ann", "/org/team", Access::Write).await;
    (cluster, root, token)
}

async fn tree(fs: &Client) -> Vec<String> {
    let entries = fs.list(&p("/"), ListOptions::new().recursive(true));
    let paths = entries.map_ok(|entry| entry.path.to_string()).try_collect();
    with_timeout(paths).await.unwrap()
}

#[track_caller]
fn assert_kind<T: std::fmt::Debug>(result: Result<T>, kind: ErrorKind) {
    let error = result.unwrap_err();
    assert_eq!(error.kind(), kind, "{error}");
}

#[tokio::test(flavor = "multi_thread")]
async fn a_writer_of_one_nested_mount_can_use_it_and_sees_nothing_else() {
    let (cluster, root, token) = nested_mounts().await;
    // The nested mount hides this object, so a sync must not wait for it to appear.
    cluster.put("team/secret/shadowed", "x");
    let unfinished = root
        .create_with(
            &p("/other/unfinished"),
            CreateOptions::new()
                .precondition(Precondition::Any)
                .keep_claim(),
        )
        .await
        .unwrap();
    let fs = cluster.connect_as(&token).await;

    assert_eq!(fs.read_to_string("/org/team/f").await.unwrap(), "team");
    fs.create_dir_all("/org").await.unwrap();
    fs.create_dir_all("/org/team/d/e").await.unwrap();
    fs.write("/org/team/d/e/new", "new").await.unwrap();
    fs.rename("/org/team/d", "/org/team/moved").await.unwrap();
    fs.copy("/org/team/moved/e/new", "/org/team/copy")
        .await
        .unwrap();
    fs.remove_dir_all("/org/team/moved").await.unwrap();
    assert_eq!(cluster.object("team/copy").as_deref(), Some("new"));
    assert_eq!(fs.metadata("/org/team/copy").await.unwrap().owner, "");

    assert_eq!(
        tree(&fs).await,
        ["/org", "/org/team", "/org/team/copy", "/org/team/f"]
    );
    let recursive = SyncOptions::new().recursive(true);
    with_timeout(fs.sync(&p("/"), recursive)).await.unwrap();
    let usage = with_timeout(fs.usage(&p("/"), UsageOptions::default())).await;
    assert_eq!(usage.unwrap().files, 2);
    assert_eq!(fs.mounts().await.unwrap().len(), 1);
    fs.settle_pending().await.unwrap();
    assert_eq!(fs.pending().await.unwrap(), []);
    assert_eq!(root.pending().await.unwrap().len(), 1);
    unfinished.abort().await.unwrap();

    for hidden in ["/org/f", "/org/team/secret/f", "/other/f"] {
        assert_kind(with_timeout(fs.read(hidden)).await, ErrorKind::NotFound);
        assert_kind(
            with_timeout(fs.remove_file(hidden)).await,
            ErrorKind::NotFound,
        );
        assert!(with_timeout(fs.write(hidden, "evil")).await.is_err());
        assert_ne!(root.read_to_string(hidden).await.unwrap(), "evil");
    }
    assert_kind(fs.create_dir("/org/new").await, ErrorKind::PermissionDenied);
    assert_kind(
        fs.unmount(&p("/org/team/secret"), true).await,
        ErrorKind::PermissionDenied,
    );
}

#[tokio::test(flavor = "multi_thread")]
async fn a_revocation_stops_a_running_client_which_can_still_use_its_other_mounts() {
    let (cluster, root, token) = nested_mounts().await;
    cluster.grant("ann", "/other", Access::Write).await;
    let fs = cluster.connect_as(&token).await;
    fs.write("/other/a", "a").await.unwrap();

    cluster.grant("ann", "/other", Access::Read).await;
    assert_kind(fs.write("/other/b", "b").await, ErrorKind::PermissionDenied);
    assert_kind(
        fs.remove_file("/other/a").await,
        ErrorKind::PermissionDenied,
    );
    assert_eq!(fs.metadata("/other/a").await.unwrap().size, 1);

    cluster.revoke("ann", "/other").await;
    assert_kind(fs.metadata("/other/a").await, ErrorKind::NotFound);
    fs.write("/org/team/b", "b").await.unwrap();
    assert_eq!(root.read_to_string("/other/a").await.unwrap(), "a");
    assert_eq!(cluster.object("other/b"), None);
}

/// A metadata client that bypasses the library.
struct RawClient(MetadataServiceClient<Channel>);

impl RawClient {
    async fn of_new_user(cluster: &TestCluster, name: &str, path: &str, access: Access) -> Self {
        let token = cluster.add_user(name, name == "root", &[]).await;
        cluster.grant(name, path, access).await;
        let channel = channel_to(&cluster.servers[0].address(), &cluster.config_as(&token));
        Self(MetadataServiceClient::new(channel))
    }

    async fn query(&mut self, query: &Query) -> QueryResponse {
        let request = wire::QueryRequest {
            query: Some(query.into()),
            ..wire::QueryRequest::default()
        };
        let response = self.0.query(request).await.unwrap().into_inner();
        response.result.unwrap().try_into().unwrap()
    }

    /// Requests the lock of `dir`, unless the directory has ever been synced.
    async fn lock(&mut self, dir: InodeId) -> Result<SyncLockResult, Failure> {
        let request =
            SyncRequest::new(SyncTarget::directory(dir), Some(Duration::from_secs(3_600)));
        self.acquire_sync_lock(request).await
    }

    async fn acquire_sync_lock(&mut self, request: SyncRequest) -> Result<SyncLockResult, Failure> {
        let request = wire::AcquireSyncLockRequest {
            request: Some((&request).into()),
            ..wire::AcquireSyncLockRequest::default()
        };
        let response = self.0.acquire_sync_lock(request).await?.into_inner();
        Ok(response.turn.unwrap().try_into().unwrap())
    }

    async fn is_fresh(&mut self, dir: InodeId) -> bool {
        matches!(self.lock(dir).await.unwrap(), SyncLockResult::Fresh { .. })
    }

    async fn ticket(&mut self, dir: InodeId) -> u64 {
        let ticket = match self.lock(dir).await.unwrap() {
            SyncLockResult::Acquired { ticket, .. } => Some(ticket),
            SyncLockResult::Fresh { .. } | SyncLockResult::Busy { .. } => None,
        };
        ticket.unwrap()
    }

    async fn complete(&mut self, ticket: u64) {
        let request = wire::ReleaseSyncLockRequest {
            ticket,
            completed: true,
            ..wire::ReleaseSyncLockRequest::default()
        };
        self.0.release_sync_lock(request).await.unwrap();
    }
}

#[tokio::test(flavor = "multi_thread")]
async fn sync_locks_and_secrets_belong_to_their_mount() {
    let (cluster, root, _) = nested_mounts().await;
    root.create_dir("/org/team/d").await.unwrap();
    let mounts = root.mounts().await.unwrap();
    let mount = |path| {
        mounts
            .iter()
            .find(|mount| mount.spec.path == p(path))
            .unwrap()
    };
    let [team, secret, other] =
        ["/org/team", "/org/team/secret", "/other"].map(|at| mount(at).root);
    let mut admin = RawClient::of_new_user(&cluster, "root", "/org", Access::Read).await;
    let mut eve = RawClient::of_new_user(&cluster, "eve", "/org/team", Access::Write).await;
    let mut reader = RawClient::of_new_user(&cluster, "rob", "/other", Access::Read).await;

    let denied = reader.lock(other).await.unwrap_err();
    assert_eq!(denied.kind, ErrorKind::PermissionDenied);
    // A hidden directory looks like a deleted one, and the ticket holds no lock.
    let ticket = eve.ticket(other).await;
    assert_eq!(ticket, eve.ticket(InodeId::new(9_999)).await);
    eve.complete(ticket).await;
    let ticket = admin.ticket(other).await;
    eve.complete(ticket).await;
    reader.complete(ticket).await;
    assert!(!admin.is_fresh(other).await);

    let ticket = eve.ticket(team).await;
    let mut renewal = SyncRequest::new(SyncTarget::directory(team), None);
    renewal.keep = Some(ticket);
    renewal.progress.ranges.push(ListedRange {
        range: PathRange::under(&p("/")),
        keys: 1,
        delay: Duration::ZERO,
    });
    eve.acquire_sync_lock(renewal).await.unwrap();
    eve.complete(ticket).await;
    assert!(admin.is_fresh(team).await);
    for (path, is_covered) in [
        ("/org/team/d", true),
        ("/org/team/secret", false),
        ("/other", false),
    ] {
        let freshness = root.metadata(path).await.unwrap().freshness.unwrap();
        assert_eq!(freshness.listing_age.is_some(), is_covered, "{path}");
    }
    assert!(!admin.is_fresh(secret).await && !admin.is_fresh(other).await);

    let open = Query::OpenMount {
        mount: mount("/other").id,
    };
    let has_secrets = |response| match response {
        QueryResponse::OpenedMount { secrets, .. } => Some(!secrets.is_empty()),
        _ => None,
    };
    assert_eq!(has_secrets(admin.query(&open).await), Some(true));
    assert_eq!(has_secrets(reader.query(&open).await), Some(false));
    assert_eq!(has_secrets(eve.query(&open).await), None);
}

//! Clusters that reach the behavior under test with few store requests.

use arustio_client::{Client, MountControl as _};
use arustio_meta::namespace::limits::Limits;
use arustio_server::Engine;
use arustio_testkit::s3::Profile;
use arustio_testkit::size::test_size;
use arustio_testkit::test_cluster::{TestCluster, TestServer};
use arustio_types::meta::mount::MountCapabilities;
use parking_lot::Mutex;

/// Returns the number of entries in one batch of a directory move in [`mounted_for_moves`].
pub(crate) fn move_batch_entries() -> usize {
    test_size(8, Limits::SERVER.max_entries_per_move_step)
}

/// Returns the number of files in a directory that [`mounted_for_moves`] moves in two batches.
pub(crate) fn batched_files() -> usize {
    test_size(12, 300)
}

/// Starts a cluster like [`TestCluster::mounted`] that moves a directory in batches if it has more
/// than [`move_batch_entries`].
pub(crate) async fn mounted_for_moves() -> (TestCluster, Client) {
    let mut server = TestServer::new(|_| ());
    server.engine = Engine::Limited(Limits {
        max_inline_move_entries: test_size(8, Limits::SERVER.max_inline_move_entries),
        max_entries_per_move_step: move_batch_entries(),
        ..Limits::SERVER
    });
    server.start().await;
    let cluster = TestCluster::with_server(server).await;
    let fs = cluster.client().await;
    cluster
        .mount_unprobed(&fs, "/data", "s3://test-bucket")
        .await;
    (cluster, fs)
}

/// Starts a cluster like [`TestCluster::mounted_with`], but reuses the result of an earlier probe
/// of `profile` in this process.
pub(crate) async fn mounted_as(profile: Profile) -> (TestCluster, Client) {
    static PROBED: Mutex<Vec<(Profile, MountCapabilities)>> = Mutex::new(Vec::new());
    let probed = PROBED.lock().iter().find(|it| it.0 == profile).cloned();
    let Some((_, capabilities)) = probed else {
        let (cluster, fs) = TestCluster::mounted_with(profile, |_| ()).await;
        let capabilities = fs.mounts().await.unwrap()[0].spec.capabilities.clone();
        PROBED.lock().push((profile, capabilities));
        return (cluster, fs);
    };
    let cluster = TestCluster::start_with(profile, |_| ()).await;
    let fs = cluster.client().await;
    let mut request = cluster.mount_request("/data", "s3://test-bucket");
    request.known_capabilities = Some(capabilities);
    fs.mount(request).await.unwrap();
    (cluster, fs)
}

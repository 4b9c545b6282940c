//! Tests that `mirror --delete` rejects links to directories and operating system mounts, and deletes
//! nothing if such a mount changes during the run.
//!
//! The tests bind-mount plain directories, so their files can still be checked after an unmount. They
//! share the mount table with the other tests: a private mount namespace would hold copies of those
//! tests' FUSE mounts, and keep them alive.

use std::fs;
use std::num::NonZeroUsize;
use std::path::PathBuf;

use arustio_client::{Client, MountControl as _, MountRequest, Result};
use arustio_testkit::test_cluster::{TestCluster, p};
use arustio_tree::mirror::MirrorOptions;
use arustio_tree::pattern::Filter;
use arustio_tree::place::TreePath;
use arustio_tree::{TreeEvent, TreeRunner, TreeSummary};
use parking_lot::Mutex;
use rustix::mount::{UnmountFlags, mount_bind, unmount};
use tokio::runtime::Runtime;

use crate::fixture::{Cluster, MountOptions};
use crate::isolation::isolated_as_root;

const SIDE_CHANGED: &str = "it was replaced or its mounts changed during the run";
const LINK_REJECTED: &str = "it is a symbolic link to a directory";

/// More entries than the walk of a local directory reads ahead of the comparison.
const MORE_THAN_READ_AHEAD: usize = 4000;

/// How the mirror accesses a side.
#[derive(Clone, Copy)]
enum Access {
    Local,
    FileStore,
}

/// A temporary directory with a `source`, a `target`, and a `disk` to mount. The target and the disk
/// both have a file `d/extra`, which the source lacks.
struct Fixture {
    temp: tempfile::TempDir,
    mount_points: Mutex<Vec<PathBuf>>,
}

impl Fixture {
    fn new() -> Self {
        let fixture = Self {
            temp: tempfile::tempdir().unwrap(),
            mount_points: Mutex::default(),
        };
        for name in ["source/d/f", "source/z", "target/d/extra", "disk/d/extra"] {
            fixture.create(name);
        }
        fixture
    }

    fn create(&self, name: &str) {
        let path = self.path(name);
        fs::create_dir_all(path.parent().unwrap()).unwrap();
        fs::write(path, "x").unwrap();
    }

    fn uri(&self, name: &str) -> String {
        format!("file://{}", self.path(name).display())
    }

    fn path(&self, name: &str) -> PathBuf {
        self.temp.path().join(name)
    }

    fn bind(&self, dir: &str, mount_point: &str) {
        let mount_point = self.path(mount_point);
        fs::create_dir_all(&mount_point).unwrap();
        mount_bind(self.path(dir), &mount_point).unwrap();
        self.mount_points.lock().push(mount_point);
    }

    fn unmount(&self, mount_point: &str) {
        unmount(self.path(mount_point), UnmountFlags::DETACH).unwrap();
    }

    /// Mirrors the source to the target with deletion, one file at a time. Calls `change` when the
    /// last file has been copied, which is after both walks and before the first deletion.
    fn mirror_around(&self, from: Access, to: Access, change: impl Fn() + Sync) -> TreeSummary {
        self.try_mirror_around(from, to, change).unwrap()
    }

    /// Asserts that the mirror is rejected because of a mount, and changes nothing.
    fn assert_mount_rejected(&self, from: Access, to: Access) {
        let error = self.try_mirror_around(from, to, || ()).unwrap_err();
        assert!(error.to_string().contains("is another mount"), "{error}");
        self.unmount_all();
        assert!(self.path("target/d/extra").exists() && self.path("disk/d/extra").exists());
        assert!(!self.path("target/z").exists());
    }

    fn try_mirror_around(
        &self,
        from: Access,
        to: Access,
        change: impl Fn() + Sync,
    ) -> Result<TreeSummary> {
        Runtime::new().unwrap().block_on(async {
            let cluster = TestCluster::start().await;
            let client = cluster.client().await;
            let side = async |name: &str, access: Access| match access {
                Access::Local => TreePath::Local(self.path(name)),
                Access::FileStore => {
                    let path = p(&format!("/{name}"));
                    let request = MountRequest::new(path.clone(), self.uri(name));
                    client.mount(request).await.unwrap();
                    TreePath::Namespace(path)
                }
            };
            let from = side("source", from).await;
            let to = side("target", to).await;
            mirror(&client, &from, &to, "/z", change).await
        })
    }

    /// Mirrors the source, with a link to a FUSE mount of `/store`, to a target that has the disk's
    /// file at `link/disk/d/extra`. Calls `change` before the walk of the source reaches the link.
    fn mirror_before_link(&self, cluster: &Cluster, change: impl Fn() + Sync) -> TreeSummary {
        let options = MountOptions {
            root: Some("/store"),
            ..MountOptions::default()
        };
        let fuse = cluster.mount_with("fuse", &options);
        std::os::unix::fs::symlink(&fuse.dir, self.path("source/link")).unwrap();
        self.create("target/link/disk/d/extra");
        self.create("source/a");
        for index in 0..MORE_THAN_READ_AHEAD {
            fs::write(self.path(&format!("source/b{index}.excluded")), "").unwrap();
        }
        let [from, to] = ["source", "target"].map(|name| TreePath::Local(self.path(name)));
        cluster.runtime.block_on(async {
            let client = arustio_client::connect(&cluster.address).await.unwrap();
            mirror(&client, &from, &to, "/a", change).await.unwrap()
        })
    }

    /// Asserts that both extra files still exist, and that the mirror reported `cause`.
    #[track_caller]
    fn assert_nothing_deleted(&self, summary: &TreeSummary, cause: &str) {
        self.unmount_all();
        for name in ["target/d/extra", "disk/d/extra"] {
            assert!(self.path(name).exists(), "{name} was deleted: {summary:?}");
        }
        assert_eq!((summary.removed, summary.failed), (0, 2), "{summary:?}");
        let reason = "not deleted because the source or the target changed during the run";
        for (error, text) in summary.failures.iter().zip([cause, reason]) {
            assert!(error.to_string().contains(text), "{error}");
        }
    }

    /// Asserts that both extra files still exist, and that the mirror reported the link.
    #[track_caller]
    fn assert_link_rejected(&self, summary: &TreeSummary) {
        self.unmount_all();
        assert!(self.path("target/d/extra").exists() && self.path("disk/d/extra").exists());
        assert_eq!(summary.removed, 0, "{summary:?}");
        assert!(
            summary.failures[0].to_string().contains(LINK_REJECTED),
            "{summary:?}"
        );
    }

    fn unmount_all(&self) {
        for mount_point in self.mount_points.lock().drain(..).rev() {
            let _already_unmounted = unmount(&mount_point, UnmountFlags::DETACH);
        }
    }
}

impl Drop for Fixture {
    fn drop(&mut self) {
        self.unmount_all();
    }
}

/// Mirrors with deletion, one file at a time, and without the entries named `*.excluded`. Calls
/// `change` when the file whose path ends with `trigger` has been copied.
async fn mirror(
    client: &Client,
    from: &TreePath,
    to: &TreePath,
    trigger: &str,
    change: impl Fn() + Sync,
) -> Result<TreeSummary> {
    let on_event = |event: TreeEvent<'_>| {
        if matches!(event, TreeEvent::Copied { to, .. } if to.ends_with(trigger)) {
            change();
        }
    };
    let runner = TreeRunner::new(client, Some(NonZeroUsize::MIN), &on_event);
    let filter = Filter::new(&[], &["*.excluded".to_owned()]).unwrap();
    let options = MirrorOptions::default().delete(true).filter(filter);
    runner.mirror(from, to, &options).await
}

/// Returns a fixture whose source has a symbolic link to a mount of the disk at `mounted`.
fn with_link_to_a_mount() -> Fixture {
    let fixture = Fixture::new();
    fixture.bind("disk", "mounted");
    std::os::unix::fs::symlink(fixture.path("mounted"), fixture.path("source/link")).unwrap();
    fixture
}

#[test]
#[cfg_attr(lacks = "fuse-as-root", ignore = "needs FUSE and root")]
fn an_unmount_behind_a_followed_link_prevents_deletion() {
    isolated_as_root(|| {
        let fixture = with_link_to_a_mount();
        let change = || fixture.unmount("mounted");
        let summary = fixture.mirror_around(Access::Local, Access::Local, change);
        fixture.assert_link_rejected(&summary);
    });
}

#[test]
#[cfg_attr(lacks = "fuse-as-root", ignore = "needs FUSE and root")]
fn a_mount_added_in_a_file_store_target_prevents_deletion() {
    isolated_as_root(|| {
        let fixture = Fixture::new();
        let change = || fixture.bind("disk/d", "target/d");
        let summary = fixture.mirror_around(Access::Local, Access::FileStore, change);
        fixture.assert_nothing_deleted(&summary, SIDE_CHANGED);
    });
}

#[test]
#[cfg_attr(lacks = "fuse-as-root", ignore = "needs FUSE and root")]
fn a_mount_in_the_target_is_rejected() {
    isolated_as_root(|| {
        for access in [Access::FileStore, Access::Local] {
            let fixture = Fixture::new();
            fixture.bind("disk/d", "target/keep");
            fixture.assert_mount_rejected(Access::Local, access);
        }
    });
}

#[test]
#[cfg_attr(lacks = "fuse-as-root", ignore = "needs FUSE and root")]
fn a_mount_in_the_source_is_rejected() {
    isolated_as_root(|| {
        for access in [Access::FileStore, Access::Local] {
            let fixture = Fixture::new();
            fixture.bind("disk", "source/mounted");
            fixture.assert_mount_rejected(access, Access::Local);
        }
    });
}

#[test]
#[cfg_attr(lacks = "fuse-as-root", ignore = "needs FUSE and root")]
fn a_remounted_local_target_prevents_deletion() {
    isolated_as_root(|| {
        let fixture = Fixture::new();
        fs::create_dir(fixture.path("other")).unwrap();
        fixture.bind("disk", "target");
        let summary = fixture.mirror_around(Access::Local, Access::Local, || {
            fixture.unmount("target");
            fixture.bind("other", "target");
        });
        fixture.assert_nothing_deleted(&summary, SIDE_CHANGED);
    });
}

#[test]
#[cfg_attr(lacks = "fuse-as-root", ignore = "needs FUSE and root")]
fn an_unrelated_mount_does_not_prevent_deletion() {
    isolated_as_root(|| {
        let fixture = Fixture::new();
        let change = || fixture.bind("disk", "unrelated");
        let summary = fixture.mirror_around(Access::Local, Access::FileStore, change);
        assert!(fixture.path("unrelated/d/extra").exists());
        assert_eq!((summary.removed, summary.failed), (1, 0), "{summary:?}");
        assert!(!fixture.path("target/d/extra").exists());
    });
}

/// Replaces the mount of the disk at `mount_point` with another that has the same entry in the mount
/// table, as swapping two disks can.
fn replace_mount(fixture: &Fixture, mount_point: &str) {
    fixture.unmount(mount_point);
    fs::rename(fixture.path("disk"), fixture.path("old")).unwrap();
    fs::create_dir_all(fixture.path("disk/d")).unwrap();
    fs::write(fixture.path("disk/d/extra"), "new").unwrap();
    fixture.bind("disk", mount_point);
}

#[test]
#[cfg_attr(lacks = "fuse-as-root", ignore = "needs FUSE and root")]
fn a_replaced_mount_with_the_same_device_prevents_deletion() {
    isolated_as_root(|| {
        let fixture = Fixture::new();
        fixture.create("disk/z");
        fs::remove_file(fixture.path("disk/d/extra")).unwrap();
        fixture.bind("disk", "source");
        let change = || replace_mount(&fixture, "source");
        let summary = fixture.mirror_around(Access::FileStore, Access::Local, change);
        fixture.assert_nothing_deleted(&summary, SIDE_CHANGED);
    });
}

#[test]
#[cfg_attr(lacks = "fuse-as-root", ignore = "needs FUSE and root")]
fn a_replaced_mount_behind_a_followed_link_prevents_deletion() {
    isolated_as_root(|| {
        let fixture = with_link_to_a_mount();
        let change = || replace_mount(&fixture, "mounted");
        let summary = fixture.mirror_around(Access::Local, Access::Local, change);
        fixture.assert_link_rejected(&summary);
    });
}

#[test]
#[cfg_attr(lacks = "fuse-as-root", ignore = "needs FUSE and root")]
fn a_link_that_is_redirected_prevents_deletion() {
    isolated_as_root(|| {
        let fixture = with_link_to_a_mount();
        fs::create_dir(fixture.path("other")).unwrap();
        let summary = fixture.mirror_around(Access::Local, Access::Local, || {
            fs::remove_file(fixture.path("source/link")).unwrap();
            std::os::unix::fs::symlink(fixture.path("other"), fixture.path("source/link")).unwrap();
        });
        fixture.assert_link_rejected(&summary);
    });
}

#[test]
#[cfg_attr(lacks = "fuse-as-root", ignore = "needs FUSE and root")]
fn a_mount_on_an_excluded_directory_does_not_prevent_deletion() {
    isolated_as_root(|| {
        let fixture = Fixture::new();
        fixture.create("other/file");
        fixture.bind("other", "target/cache.excluded/inner");
        let change = || fixture.bind("other", "source/cache.excluded/inner");
        let summary = fixture.mirror_around(Access::Local, Access::Local, change);
        assert!(fixture.path("other/file").exists());
        assert_eq!((summary.removed, summary.failed), (1, 0), "{summary:?}");
    });
}

#[test]
#[cfg_attr(lacks = "fuse-as-root", ignore = "needs FUSE and root")]
fn an_unmount_in_a_file_store_behind_a_link_to_fuse_prevents_deletion() {
    isolated_as_root(|| {
        let fixture = Fixture::new();
        let cluster = Cluster::start();
        fixture.create("store/top");
        fixture.bind("disk", "store/disk");
        cluster.cli(&["fs", "mount", "/store", &fixture.uri("store")]);
        let summary = fixture.mirror_before_link(&cluster, || {
            fixture.unmount("store/disk");
            cluster.cli(&["fs", "sync", "-r", "/store"]);
        });
        assert!(fixture.path("target/link/disk/d/extra").exists());
        fixture.assert_link_rejected(&summary);
    });
}

#[test]
#[cfg_attr(lacks = "fuse-as-root", ignore = "needs FUSE and root")]
fn a_replaced_store_behind_a_link_to_fuse_prevents_deletion() {
    isolated_as_root(|| {
        let fixture = Fixture::new();
        let cluster = Cluster::start();
        fixture.create("store/top");
        fixture.create("other/file");
        cluster.cli(&["fs", "mount", "/store", &fixture.uri("store")]);
        cluster.cli(&["fs", "mount", "/store/disk", &fixture.uri("disk")]);
        let summary = fixture.mirror_before_link(&cluster, || {
            cluster.cli(&["fs", "unmount", "/store/disk"]);
            cluster.cli(&["fs", "mount", "/store/disk", &fixture.uri("other")]);
        });
        assert!(fixture.path("target/link/disk/d/extra").exists());
        fixture.assert_link_rejected(&summary);
    });
}

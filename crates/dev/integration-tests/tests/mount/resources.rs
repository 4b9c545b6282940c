//! Bounds on local disk and memory.

use std::io::{Read as _, Write as _};
use std::os::unix::fs::{FileExt as _, MetadataExt as _};
use std::path::{Path, PathBuf};

use arustio_testkit::s3::S3Operation;
use arustio_testkit::size::test_size;
use rustix::fs::OFlags;
use rustix::io::Errno;
use rustix::mount::{MountFlags, UnmountFlags};

use crate::fixture::{
    Cluster, MIB, Mount, MountOptions, assert_errno, eventually, files_under, open, parameter,
    random_bytes, read, write,
};
use crate::fs::{self, File, close};
use crate::isolation::{isolated, isolated_as_root, on_both_kernels};

const MAX_RSS_BYTES: usize = 512 * MIB;

/// A tmpfs that is unmounted on drop.
struct SmallDisk(PathBuf);

impl SmallDisk {
    /// Mounts a tmpfs of `mib` MiB where the FUSE mount named `name` will put its cache.
    fn for_mount(cluster: &Cluster, name: &str, mib: usize) -> Self {
        Self::at(cluster.path(&format!("{name}.cache")), mib)
    }

    fn at(dir: PathBuf, mib: usize) -> Self {
        fs::create_dir(&dir).unwrap();
        let size = std::ffi::CString::new(format!("size={mib}m")).unwrap();
        rustix::mount::mount("tmpfs", &dir, "tmpfs", MountFlags::empty(), &*size).unwrap();
        Self(dir)
    }
}

impl Drop for SmallDisk {
    fn drop(&mut self) {
        let _ignored = rustix::mount::unmount(&self.0, UnmountFlags::DETACH);
    }
}

fn mount_with_cache_size(cluster: &Cluster, mib: usize) -> Mount {
    let cache_dir = cluster.path("custom-cache");
    let options = MountOptions {
        options: &[
            &format!("cache_dir={}", cache_dir.display()),
            &format!("cache_size={mib}MiB"),
        ],
        ..MountOptions::default()
    };
    let mut mount = cluster.mount_with("mount", &options);
    mount.cache_dir = cache_dir;
    mount
}

fn disk_usage(dir: &Path) -> usize {
    let files = files_under(dir).into_iter();
    let sizes = files.filter_map(|path| Some(path.metadata().ok()?.blocks() as usize * 512));
    sizes.sum()
}

/// Returns the size in MiB of a local disk that holds at least one part of an upload.
fn disk_mib() -> usize {
    test_size(12, 64)
}

/// Writes the file `checkpoint` sequentially, through a mount with [`disk_mib`] of local disk.
/// Returns the open file and its content.
fn write_more_than_fits(mount: &Mount) -> (File, Vec<u8>) {
    let content = random_bytes(0, test_size(15, 100) * MIB);
    let mut file = File::create(mount.path("checkpoint")).unwrap();
    for chunk in content.chunks(MIB) {
        file.write_all(chunk).unwrap();
        // Files are not measured at the same instant, and they occupy whole blocks.
        assert!(disk_usage(&mount.cache_dir) <= (disk_mib() + 1) * MIB);
    }
    (file, content)
}

#[test]
#[cfg_attr(lacks = "fuse-as-root", ignore = "needs FUSE and root")]
fn sequential_file_can_be_larger_than_the_local_disk() {
    isolated_as_root(|| {
        let cluster = Cluster::start();
        let _disk = SmallDisk::for_mount(&cluster, "mount", disk_mib());
        cluster.put("checkpoint", "old");
        let mount = cluster.mount("mount");
        let (file, content) = write_more_than_fits(&mount);
        close(file).unwrap();
        assert!(cluster.get("checkpoint").unwrap() == content);
        assert!(fs::read(mount.path("checkpoint")).unwrap() == content);
    });
}

#[test]
#[cfg_attr(lacks = "fuse", ignore = "needs FUSE")]
fn rewriting_a_released_part_fails_and_keeps_the_old_version() {
    isolated(|| {
        let cluster = Cluster::start();
        cluster.put("checkpoint", "old");
        let mount = mount_with_cache_size(&cluster, disk_mib());
        let (file, _) = write_more_than_fits(&mount);
        assert_errno(file.write_all_at(b"header", 0), Errno::IO);
        close(file).unwrap_err();
        mount.assert_logged("checkpoint");
        assert_eq!(cluster.text("checkpoint"), "old");
    });
}

#[test]
fn open_for_writing_downloads_nothing() {
    on_both_kernels(|| {
        let cluster = Cluster::start();
        cluster.put("checkpoint", vec![0; 20 * MIB]);
        let mount = cluster.mount("mount");
        cluster.s3.stats().reset();
        close(open(mount.path("checkpoint"), OFlags::RDWR).unwrap()).unwrap();
        mount.shell("touch checkpoint");
        let stats = cluster.s3.stats().snapshot();
        assert_eq!(stats.requests(S3Operation::GetObject), 0, "{stats:?}");
        assert_eq!(cluster.get("checkpoint").unwrap().len(), 20 * MIB);
    });
}

/// Writes 32 MiB backward through a mount with 8 MiB of local disk, so that no part can be uploaded
/// early to free space, and checks that the file keeps its old version.
fn assert_full_disk_keeps_the_old_version(cluster: &Cluster, mount: &Mount) {
    write(mount.path("report"), "old").unwrap();
    let file = File::create(mount.path("report")).unwrap();
    let chunk = vec![7; MIB];
    let mut offsets = (0..32).rev().map(|index| index * MIB as u64);
    let written = offsets.try_for_each(|offset| file.write_all_at(&chunk, offset));
    assert_errno(written, Errno::NOSPC);
    close(file).unwrap_err();
    mount.assert_logged("report");
    assert_eq!(cluster.text("report"), "old");
    assert_errno(File::open(mount.path("report")), Errno::IO);
}

#[test]
#[cfg_attr(lacks = "fuse-as-root", ignore = "needs FUSE and root")]
fn full_staging_disk_fails_write_and_close() {
    isolated_as_root(|| {
        let cluster = Cluster::start();
        let _disk = SmallDisk::for_mount(&cluster, "mount", 8);
        assert_full_disk_keeps_the_old_version(&cluster, &cluster.mount("mount"));
    });
}

#[test]
#[cfg_attr(lacks = "fuse", ignore = "needs FUSE")]
fn exceeding_cache_size_fails_write_and_close() {
    isolated(|| {
        let cluster = Cluster::start();
        assert_full_disk_keeps_the_old_version(&cluster, &mount_with_cache_size(&cluster, 8));
    });
}

#[test]
fn mount_keeps_working_after_its_cache_directory_is_deleted() {
    on_both_kernels(|| {
        let cluster = Cluster::start();
        let mount = cluster.mount("mount");
        let content = random_bytes(0, 3 * MIB);
        write(mount.path("cached"), &content).unwrap();
        let mut file = File::create(mount.path("open")).unwrap();
        file.write_all(&content[..2 * MIB]).unwrap();
        eventually(|| fs::remove_dir_all(&mount.cache_dir));

        file.write_all(&content[2 * MIB..]).unwrap();
        close(file).unwrap();
        write(mount.path("new"), &content).unwrap();
        for name in ["cached", "open", "new"] {
            assert!(cluster.get(name).unwrap() == content, "{name}");
            assert!(fs::read(mount.path(name)).unwrap() == content, "{name}");
        }
    });
}

#[test]
#[cfg_attr(lacks = "fuse", ignore = "needs FUSE")]
fn thousands_of_partly_read_files_use_bounded_memory_and_block_no_writer() {
    isolated(|| {
        let count = parameter("ARUSTIO_MOUNT_OPEN_FILES", 1000);
        let cluster = Cluster::start();
        // Sparse files in a local store, because the S3 server keeps its objects in memory.
        let store = cluster.path("store");
        fs::create_dir(&store).unwrap();
        for index in 0..count {
            let file = File::create(store.join(index.to_string())).unwrap();
            file.set_len(3 * MIB as u64 / 2).unwrap();
        }
        let uri = format!("file://{}", store.display());
        cluster.cli(&["fs", "mount", "/data/shards", &uri]);
        let mount = cluster.mount("mount");

        let mut files = Vec::new();
        for index in 0..count {
            let mut file = File::open(mount.path(&format!("shards/{index}"))).unwrap();
            file.read_exact(&mut [0; 4096]).unwrap();
            files.push(file);
            cluster.report_progress();
            mount.assert_peak_rss_below(MAX_RSS_BYTES);
        }
        write(mount.path("out"), vec![7; 2 * MIB]).unwrap();
        assert_eq!(cluster.get("out").unwrap().len(), 2 * MIB);
        let mut rest = Vec::new();
        files[0].read_to_end(&mut rest).unwrap();
        assert_eq!(rest.len() + 4096, 3 * MIB / 2);
        eprintln!(
            "{count} open files: peak RSS {} MiB",
            mount.peak_rss() / MIB
        );
        mount.assert_peak_rss_below(MAX_RSS_BYTES);
    });
}

fn assert_walk_uses_bounded_memory(names_ttl: bool) {
    let count = parameter("ARUSTIO_MOUNT_WALK_ENTRIES", test_size(1100, 3000));
    let cluster = Cluster::start();
    for index in 0..count {
        cluster.put(&format!("{:04}/sample-{index:08}.jpg", index / 1000), "");
    }
    if names_ttl {
        cluster.cli(&["fs", "set-conf", "/data", "names.ttl=1h"]);
    }
    let mount = cluster.mount("mount");
    let mut seen = 0;
    for dir in fs::read_dir(&mount.dir).unwrap() {
        for entry in fs::read_dir(dir.unwrap().path()).unwrap() {
            assert!(entry.unwrap().metadata().unwrap().is_file());
            seen += 1;
        }
        cluster.report_progress();
    }
    assert_eq!(seen, count);
    // Nodes that were evicted during the walk can be looked up again.
    assert_eq!(read(mount.path("0000/sample-00000000.jpg")), "");
    eprintln!("{count} entries: peak RSS {} MiB", mount.peak_rss() / MIB);
    mount.assert_peak_rss_below(MAX_RSS_BYTES);
}

#[test]
#[cfg_attr(lacks = "fuse", ignore = "needs FUSE")]
fn walking_a_large_tree_uses_bounded_memory() {
    isolated(|| assert_walk_uses_bounded_memory(false));
}

#[test]
#[cfg_attr(lacks = "fuse", ignore = "needs FUSE")]
fn walking_a_large_tree_under_names_ttl_uses_bounded_memory() {
    isolated(|| assert_walk_uses_bounded_memory(true));
}

#[test]
#[cfg_attr(lacks = "fuse", ignore = "needs FUSE")]
fn idle_files_that_are_being_written_use_bounded_memory() {
    isolated(|| {
        let cluster = Cluster::start();
        let mount = cluster.mount("mount");
        let part = vec![7; 8 * MIB];
        let mut files = Vec::new();
        for index in 0..70 {
            let mut file = File::create(mount.path(&index.to_string())).unwrap();
            file.write_all(&part).unwrap();
            files.push(file);
            cluster.report_progress();
        }
        mount.assert_peak_rss_below(MAX_RSS_BYTES);
        // Unlinked files are not uploaded when they are closed.
        mount.shell("rm -- *");
    });
}

#[test]
fn published_bytes_are_dropped_when_space_runs_out() {
    on_both_kernels(|| {
        let cluster = Cluster::start();
        let options = MountOptions {
            options: &["cache_size=4MiB"],
            ..MountOptions::default()
        };
        let mount = cluster.mount_with("mount", &options);
        let content = random_bytes(0, 6 * MIB);
        let file = File::create(mount.path("f")).unwrap();
        for part in content.chunks(MIB) {
            (&file).write_all(part).unwrap();
            file.sync_all().unwrap();
        }
        assert!(fs::read(mount.path("f")).unwrap() == content);
        close(file).unwrap();
        assert!(cluster.get("f").unwrap() == content);
    });
}

#[test]
fn overwriting_the_start_of_a_huge_sparse_file_skips_its_holes() {
    on_both_kernels(|| {
        let cluster = Cluster::start();
        cluster.put("f", "data");
        let mount = cluster.mount("mount");
        let file = open(mount.path("f"), OFlags::RDWR).unwrap();
        file.write_all_at(b"end", 1 << 40).unwrap();
        file.write_all_at(b"D", 0).unwrap();
        let mut end = [0; 3];
        file.read_exact_at(&mut end, 1 << 40).unwrap();
        assert_eq!(&end, b"end");
        file.set_len(5).unwrap();
        close(file).unwrap();
        assert_eq!(cluster.text("f"), "Data\0");
    });
}

#[test]
fn file_outgrows_the_cache_after_fsync_and_a_rename() {
    on_both_kernels(|| {
        let cluster = Cluster::start();
        cluster.cli(&["fs", "set-conf", "/data", "write.type=through"]);
        let options = MountOptions {
            options: &["cache_size=8MiB"],
            ..MountOptions::default()
        };
        let mount = cluster.mount_with("mount", &options);
        let content = random_bytes(0, test_size(15, 20) * MIB);
        let mut file = File::create(mount.path("f")).unwrap();
        file.write_all(&content[..6 * MIB]).unwrap();
        file.sync_all().unwrap();
        fs::rename(mount.path("f"), mount.path("g")).unwrap();
        cluster.wait_until_idle();
        file.write_all(&content[6 * MIB..]).unwrap();
        close(file).unwrap();
        assert!(cluster.get("g").unwrap() == content);
    });
}

#[test]
#[cfg_attr(lacks = "fuse", ignore = "needs FUSE")]
fn overwrite_takes_space_from_a_file_that_is_being_streamed() {
    isolated(|| {
        let cluster = Cluster::start();
        let mut content = random_bytes(0, 3 * MIB);
        cluster.put_and_sync("edited", content.clone());
        let options = MountOptions {
            options: &["cache_size=4MiB"],
            ..MountOptions::default()
        };
        let mount = cluster.mount_with("mount", &options);
        let mut streamed = File::create(mount.path("streamed")).unwrap();
        streamed.write_all(&content).unwrap();
        let mut edited = std::fs::File::options()
            .write(true)
            .open(mount.path("edited"))
            .unwrap();
        edited.write_all(b"new").unwrap();
        close(edited).unwrap();
        close(streamed).unwrap();
        assert!(cluster.get("streamed").unwrap() == content);
        content[..3].copy_from_slice(b"new");
        assert!(cluster.get("edited").unwrap() == content);
    });
}

#[test]
#[cfg_attr(lacks = "fuse", ignore = "needs FUSE")]
fn overwrite_that_cannot_fit_releases_nothing_of_other_files() {
    isolated(|| {
        let cluster = Cluster::start();
        cluster.put_and_sync("edited", random_bytes(0, 7 * MIB));
        let options = MountOptions {
            options: &["cache_size=8MiB"],
            ..MountOptions::default()
        };
        let mount = cluster.mount_with("mount", &options);
        let files = [("small", 3 * MIB / 2), ("large", 3 * MIB)].map(|(name, size)| {
            let mut file = File::create(mount.path(name)).unwrap();
            file.write_all(&random_bytes(1, size)).unwrap();
            file
        });
        let edited = std::fs::File::options()
            .write(true)
            .open(mount.path("edited"));
        assert_errno(edited.unwrap().write_all(b"new"), Errno::NOSPC);
        for file in files {
            file.write_all_at(b"header", 0).unwrap();
            close(file).unwrap();
        }
    });
}

#[test]
#[cfg_attr(lacks = "fuse-as-root", ignore = "needs FUSE and root")]
fn mirror_does_not_enter_an_operating_system_mount_in_a_file_store() {
    isolated_as_root(|| {
        let cluster = Cluster::start();
        for dir in ["source", "store/to/a b"] {
            fs::create_dir_all(cluster.path(dir)).unwrap();
        }
        let disk = SmallDisk::for_mount(&cluster, "store/to/a b/disk", 1);
        let kept = disk.0.join("kept");
        let extra = cluster.path("store/to/a b/extra");
        for file in [&cluster.path("source/f"), &kept, &extra] {
            fs::write(file, "x").unwrap();
        }
        let store = format!("file://{}", cluster.path("store").display());
        cluster.cli(&["fs", "mount", "/store", &store]);
        let source = format!("local:{}", cluster.path("source").display());
        let done = cluster.try_cli(&["fs", "mirror", "--delete", &source, "/store/to"]);
        assert!(
            done.code != 0 && done.stderr.contains("is another mount"),
            "{done:?}"
        );
        assert!(kept.exists() && extra.exists());
        cluster.cli(&[
            "fs",
            "mirror",
            "--delete",
            "--exclude",
            "disk*",
            &source,
            "/store/to",
        ]);
        assert!(kept.exists() && !extra.exists());
    });
}

#[test]
#[cfg_attr(lacks = "fuse-as-root", ignore = "needs FUSE and root")]
fn an_empty_operating_system_mount_in_the_source_is_rejected() {
    isolated_as_root(|| {
        let cluster = Cluster::start();
        fs::create_dir_all(cluster.path("source")).unwrap();
        fs::write(cluster.path("source/a"), "x").unwrap();
        // The mount point is `source/sub.cache`.
        let _disk = SmallDisk::for_mount(&cluster, "source/sub", 1);
        cluster.put("sub.cache/b", "x");
        let path = cluster.path("source");
        cluster.cli(&[
            "fs",
            "mount",
            "/store",
            &format!("file://{}", path.display()),
        ]);
        for source in [&format!("local:{}", path.display()), "/store"] {
            let done = cluster.try_cli(&["fs", "mirror", "--delete", source, "/data"]);
            assert!(
                done.code != 0 && done.stderr.contains("is another mount"),
                "{done:?}"
            );
            assert_eq!(cluster.text("sub.cache/b"), "x");
        }
    });
}

#[test]
#[cfg_attr(lacks = "fuse-as-root", ignore = "needs FUSE and root")]
fn mirror_rejects_overlap_through_fuse_and_bind_mounts() {
    isolated_as_root(|| {
        let cluster = Cluster::start();
        cluster.put_and_sync("o/sub/b", "x");
        let _mount = cluster.mount("mount");
        for dir in ["store/data", "outer/view"] {
            fs::create_dir_all(cluster.path(dir)).unwrap();
        }
        fs::write(cluster.path("store/data/a"), "x").unwrap();
        let view = SmallDisk(cluster.path("outer/view"));
        rustix::mount::mount_bind(cluster.path("store/data"), &view.0).unwrap();
        let store = format!("file://{}", cluster.path("store").display());
        cluster.cli(&["fs", "mount", "/store", &store]);
        let place = |name: &str| {
            if name.starts_with('/') {
                name.to_owned()
            } else {
                format!("local:{}", cluster.path(name).display())
            }
        };
        let mirror =
            |from, to| cluster.try_cli(&["fs", "mirror", "--delete", &place(from), &place(to)]);
        for (from, to) in [
            ("mount/o/sub", "/data/o"),
            ("/data/o/sub", "mount/o"),
            ("mount/o", "/data/o/new"),
            ("outer/view", "store"),
            ("outer/view", "/store"),
            ("/store", "outer/view"),
        ] {
            let done = mirror(from, to);
            assert!(
                done.code != 0 && done.stderr.contains("overlaps"),
                "{from} {to}: {done:?}"
            );
        }
        let done = mirror("outer", "/store");
        assert!(
            done.code != 0 && done.stderr.contains("is another mount"),
            "{done:?}"
        );
        assert_eq!(cluster.text("o/sub/b"), "x");
        assert!(view.0.join("a").exists());
        mirror("mount/o", "/data/other").ok();
        mirror("outer/view", "store/other").ok();
    });
}

#[test]
#[cfg_attr(lacks = "fuse-as-root", ignore = "needs FUSE and root")]
fn mirror_rejects_overlap_through_a_renamed_fuse_root_and_an_overlay() {
    isolated_as_root(|| {
        let cluster = Cluster::start();
        cluster.put_and_sync("old/sub/b", "x");
        let local = |name: &str| format!("local:{}", cluster.path(name).display());
        let mirror =
            |from: &str, to: &str| cluster.try_cli(&["fs", "mirror", "--delete", from, to]);
        let assert_rejected = |from: &str, to: &str| {
            let done = mirror(from, to);
            assert!(
                done.code != 0 && done.stderr.contains("overlap"),
                "{done:?}"
            );
        };
        let options = MountOptions {
            root: Some("/data/old"),
            ..MountOptions::default()
        };
        fs::create_dir(cluster.path("home")).unwrap();
        let _mount = cluster.mount_with("home/mount", &options);
        cluster.cli(&["fs", "mv", "--wait", "/data/old", "/data/new"]);
        assert_rejected(&local("home/mount/sub"), "/data/new");
        assert_rejected("/data/new/sub", &local("home/mount"));
        let done = mirror(&local("home"), "/data/new/backup");
        assert!(
            done.code != 0 && done.stderr.contains("is another mount"),
            "{done:?}"
        );
        let done = cluster.try_cli(&["fs", "mirror", &local("home"), "/data/new/backup"]);
        assert!(
            done.code != 0 && done.stderr.contains("overlaps"),
            "{done:?}"
        );
        assert_eq!(cluster.text("new/sub/b"), "x");
        let home = local("home");
        cluster.cli(&[
            "fs",
            "mirror",
            "--exclude",
            "/mount*",
            &home,
            "/data/new/backup",
        ]);
        mirror(&local("home/mount/sub"), "/data/old").ok();

        let disk = SmallDisk::at(cluster.path("disk"), 1);
        for dir in ["lower/d/sub", "upper", "work", "merged"] {
            fs::create_dir_all(disk.0.join(dir)).unwrap();
        }
        fs::write(disk.0.join("lower/d/sub/f"), "x").unwrap();
        let top = disk.0.display();
        let options = format!("lowerdir={top}/lower,upperdir={top}/upper,workdir={top}/work");
        let options = std::ffi::CString::new(options).unwrap();
        let merged = SmallDisk(disk.0.join("merged"));
        rustix::mount::mount("none", &merged.0, "overlay", MountFlags::empty(), &*options).unwrap();
        assert_rejected(&local("disk/merged/d/sub"), &local("disk/lower/d"));
        assert_rejected(&local("disk/merged/d/sub"), &local("disk/upper/d"));
        mirror(&local("disk/merged/d"), &local("disk/merged/e")).ok();

        // The mount table still shows the old path, which now names an unrelated directory.
        fs::rename(disk.0.join("lower"), disk.0.join("renamed")).unwrap();
        fs::create_dir(disk.0.join("lower")).unwrap();
        for (from, to) in [
            ("disk/merged/d/sub", "disk/renamed/d"),
            ("disk/renamed/d/sub", "disk/merged/d"),
        ] {
            let done = mirror(&local(from), &local(to));
            assert!(
                done.code != 0 && done.stderr.contains("--force"),
                "{done:?}"
            );
        }
        assert!(disk.0.join("renamed/d/sub/f").exists());
        assert!(disk.0.join("merged/d/sub/f").exists());
        let from = local("disk/merged/d");
        let to = local("disk/copy");
        cluster.cli(&["fs", "mirror", "--delete", "--force", &from, &to]);
        assert!(disk.0.join("copy/sub/f").exists());

        // Both paths are in the overlay, but the source is a bind mount of a layer.
        fs::create_dir(disk.0.join("merged/bound")).unwrap();
        let bound = SmallDisk(disk.0.join("merged/bound"));
        rustix::mount::mount_bind(disk.0.join("renamed/d/sub"), &bound.0).unwrap();
        let done = mirror(&local("disk/merged/bound"), &local("disk/merged/d"));
        assert!(
            done.code != 0 && done.stderr.contains("--force"),
            "{done:?}"
        );
        assert!(disk.0.join("merged/d/sub/f").exists());
    });
}

#[test]
#[cfg_attr(lacks = "fuse", ignore = "needs FUSE")]
fn mirror_does_not_access_a_suspended_mount_in_an_excluded_directory() {
    isolated(|| {
        let cluster = Cluster::start();
        fs::create_dir_all(cluster.path("source/skip")).unwrap();
        fs::write(cluster.path("source/a"), "x").unwrap();
        let mount = cluster.mount("source/skip/mount");
        mount.signal(rustix::process::Signal::STOP);
        let source = format!("local:{}", cluster.path("source").display());
        cluster.cli(&[
            "fs",
            "mirror",
            "--delete",
            "--exclude",
            "skip",
            &source,
            "/data/copy",
        ]);
        assert_eq!(cluster.text("copy/a"), "x");
    });
}

#[test]
#[cfg_attr(lacks = "fuse-as-root", ignore = "needs FUSE and root")]
fn an_empty_mount_behind_a_symbolic_link_is_rejected() {
    isolated_as_root(|| {
        let cluster = Cluster::start();
        cluster.put_and_sync("link/disk/b", "x");
        for dir in ["source", "media"] {
            fs::create_dir_all(cluster.path(dir)).unwrap();
            fs::write(cluster.path(dir).join("a"), "x").unwrap();
        }
        let _disk = SmallDisk::at(cluster.path("media/disk"), 1);
        std::os::unix::fs::symlink("../media", cluster.path("source/link")).unwrap();
        let source = format!("local:{}", cluster.path("source").display());
        let done = cluster.try_cli(&["fs", "mirror", "--delete", &source, "/data"]);
        assert!(
            done.code != 0 && done.stderr.contains("link to a directory"),
            "{done:?}"
        );
        assert_eq!(cluster.text("link/disk/b"), "x");
    });
}

#[test]
#[cfg_attr(lacks = "fuse-as-root", ignore = "needs FUSE and root")]
fn mirror_recognizes_a_nested_mount_behind_a_fuse_mount() {
    isolated_as_root(|| {
        let cluster = Cluster::start();
        cluster.put_and_sync("d/a", "x");
        let mount = cluster.mount("mount");
        for dir in ["store", "local/nested"] {
            fs::create_dir_all(cluster.path(dir)).unwrap();
        }
        let store = format!("file://{}", cluster.path("store").display());
        cluster.cli(&["fs", "mount", "/data/d/nested", &store]);
        let [local, fuse] =
            ["local", "mount/d"].map(|name| format!("local:{}", cluster.path(name).display()));
        let copy = cluster.path("local/nested/file");
        fs::write(&copy, "x").unwrap();
        let done = cluster.try_cli(&["fs", "mirror", "--delete", &fuse, &local]);
        assert!(
            done.stderr.contains("is another mount") && copy.exists(),
            "{done:?}"
        );

        fs::remove_dir_all(cluster.path("local/nested")).unwrap();
        mount.shell("echo precious > d/nested/file");
        let done = cluster.try_cli(&["fs", "mirror", "--delete", &local, &fuse]);
        assert!(
            done.code != 0 && done.stderr.contains("is another mount"),
            "{done:?}"
        );
        assert!(fs::exists(cluster.path("store/file")));
    });
}

#[test]
#[cfg_attr(lacks = "fuse-as-root", ignore = "needs FUSE and root")]
fn mirror_recognizes_a_disk_in_a_local_store_behind_a_link_and_a_fuse_mount() {
    isolated_as_root(|| {
        let cluster = Cluster::start();
        for dir in ["store", "linking", "copy/link/disk", "plain"] {
            fs::create_dir_all(cluster.path(dir)).unwrap();
        }
        for file in ["store/a", "copy/link/disk/backup", "plain/a"] {
            fs::write(cluster.path(file), "x").unwrap();
        }
        let disk = SmallDisk::at(cluster.path("store/disk"), 1);
        let store = format!("file://{}", cluster.path("store").display());
        cluster.cli(&["fs", "mount", "/data/d", &store]);
        let mount = cluster.mount("mount");
        std::os::unix::fs::symlink(mount.path("d"), cluster.path("linking/link")).unwrap();
        let mirror = |names: [&str; 2]| {
            let [from, to] = names.map(|name| format!("local:{}", cluster.path(name).display()));
            cluster.try_cli(&["fs", "mirror", "--delete", &from, &to])
        };
        for names in [["linking", "copy"], ["mount/d", "copy/link"]] {
            let done = mirror(names);
            assert!(
                done.code != 0 && done.stderr.contains("a mirror that deletes does not"),
                "{done:?}"
            );
            assert!(fs::exists(cluster.path("copy/link/disk/backup")));
        }
        fs::write(disk.0.join("precious"), "x").unwrap();
        cluster.cli(&["fs", "sync", "-r", "/data/d"]);
        let done = mirror(["plain", "mount/d"]);
        assert!(
            done.code != 0 && done.stderr.contains("is another mount"),
            "{done:?}"
        );
        assert!(disk.0.join("precious").exists());
    });
}

//! Readers of files in the read cache, with and without passthrough.

use std::fs::File;
use std::io::{Read as _, Seek as _, SeekFrom};
use std::os::unix::fs::{FileExt as _, MetadataExt as _};
use std::sync::mpsc;
use std::thread;
use std::time::Duration;

use rustix::fs::{Advice, FlockOperation, OFlags, fadvise, flock};
use rustix::io::Errno;
use rustix::mount::{MountFlags, mount_remount};
use rustix::process::Signal;

use crate::fixture::{
    Cluster, MIB, Mount, MountOptions, append, assert_errno, eventually, files_under, open,
    random_bytes, read, write,
};
use crate::fs::close;
use crate::isolation::{isolated, isolated_as_root};

/// Mounts the whole namespace. Panics if the mount cannot use passthrough.
fn mount_with_passthrough(cluster: &Cluster, options: &[&str]) -> Mount {
    let options = MountOptions {
        options: &[options, &["cache_reads"]].concat(),
        root: Some("/"),
        ..MountOptions::default()
    };
    let mount = cluster.mount_with("mount", &options);
    mount.assert_passthrough();
    mount
}

/// Reads a file repeatedly until the kernel serves it with FUSE passthrough, and returns the open
/// file. Reads from that file succeed even while the FUSE process is stopped.
fn open_with_passthrough(mount: &Mount, name: &str) -> File {
    eventually(|| {
        std::fs::read(mount.path(name)).unwrap();
        // The copy enters the cache, and the handle is released, in the background.
        thread::sleep(Duration::from_millis(50));
        let file = File::open(mount.path(name)).unwrap();
        fadvise(&file, 0, None, Advice::DontNeed).unwrap();
        read_while_stopped(mount, &file).map(|()| file)
    })
}

fn wait_for_cached_files(mount: &Mount, count: usize) {
    eventually(|| {
        let mut files = files_under(&mount.cache_dir);
        files.retain(|path| path.iter().any(|name| name == "read-cache"));
        (files.len() == count).then_some(()).ok_or(files)
    });
}

/// Reads the byte at 1 MiB while the FUSE process is stopped. Fails if the kernel needs that process.
fn read_while_stopped(mount: &Mount, file: &File) -> Result<(), mpsc::RecvTimeoutError> {
    mount.signal(Signal::STOP);
    // The signal is asynchronous.
    thread::sleep(Duration::from_millis(50));
    let (done, is_done) = mpsc::channel();
    thread::scope(|scope| {
        scope.spawn(|| done.send(file.read_exact_at(&mut [0; 1], MIB as u64)));
        let result = is_done.recv_timeout(Duration::from_secs(1));
        mount.signal(Signal::CONT);
        result.map(Result::unwrap)
    })
}

#[test]
#[cfg_attr(lacks = "fuse-as-root", ignore = "needs FUSE and root")]
fn a_large_file_still_uses_the_page_cache_after_its_inode_was_evicted() {
    isolated_as_root(|| {
        let cluster = Cluster::start();
        cluster.put("large", vec![0; 64 * MIB]);
        let mount = cluster.mount("mount");
        let open_and_read = |reads| {
            let file = File::open(mount.path("large")).unwrap();
            (0..reads).for_each(|_| file.read_exact_at(&mut [0; 1], MIB as u64).unwrap());
            file
        };
        drop(open_and_read(300));
        // A remount evicts the unused inodes of only this file system. `RELEASE` and `FORGET` are
        // asynchronous, but a late one cannot fail the test.
        for _ in 0..2 {
            let flags = MountFlags::NODEV | MountFlags::NOSUID | MountFlags::NOATIME;
            mount_remount(&mount.dir, flags, "").unwrap();
            thread::sleep(Duration::from_millis(50));
        }
        let file = open_and_read(1);
        eventually(|| read_while_stopped(&mount, &file));
    });
}

#[test]
#[cfg_attr(lacks = "passthrough", ignore = "needs FUSE passthrough")]
fn passthrough_reader_of_a_read_only_mount_sees_appends() {
    isolated(|| {
        let cluster = Cluster::start();
        cluster.put("log", random_bytes(0, 2 * MIB));
        let mount = mount_with_passthrough(&cluster, &["ro"]);
        let other = cluster.mount("other");
        let mut reader = open_with_passthrough(&mount, "data/log");
        reader.seek(SeekFrom::End(0)).unwrap();
        let mut expected = String::new();
        let mut seen = String::new();
        for line in ["1\n", "2\n"] {
            append(other.path("log"), line).unwrap();
            expected.push_str(line);
            eventually(|| {
                // A lookup renews the kernel's attributes.
                std::fs::metadata(mount.path("data/log")).unwrap();
                reader.read_to_string(&mut seen).unwrap();
                (seen == expected).then_some(()).ok_or(seen.clone())
            });
        }
    });
}

#[test]
#[cfg_attr(lacks = "passthrough", ignore = "needs FUSE passthrough")]
fn read_only_store_uses_passthrough_on_a_writable_mount() {
    isolated(|| {
        let cluster = Cluster::start();
        cluster.put("f", random_bytes(0, 2 * MIB));
        cluster.mount_bucket("/readonly", &["--readonly"]);
        let mount = mount_with_passthrough(&cluster, &[]);
        let _reader = open_with_passthrough(&mount, "readonly/f");
        assert_errno(open(mount.path("readonly/f"), OFlags::RDWR), Errno::ROFS);
    });
}

#[test]
#[cfg_attr(lacks = "passthrough", ignore = "needs FUSE passthrough")]
fn forced_passthrough_rejects_writers_until_the_reader_closes_the_file() {
    isolated(|| {
        let cluster = Cluster::start();
        let content = random_bytes(0, 2 * MIB);
        cluster.put("f", content.clone());
        let mount = mount_with_passthrough(&cluster, &["passthrough=yes"]);
        let reader = open_with_passthrough(&mount, "data/f");
        assert_errno(write(mount.path("data/f"), "new"), Errno::TXTBSY);
        mount.assert_logged("while a process reads it with passthrough");
        assert!(cluster.get("f").unwrap() == content);
        drop(reader);
        eventually(|| write(mount.path("data/f"), "new"));
        assert_eq!(read(mount.path("data/f")), "new");
    });
}

#[test]
#[cfg_attr(lacks = "fuse", ignore = "needs FUSE")]
fn a_read_is_copied_to_the_local_disk_only_with_cache_reads() {
    isolated(|| {
        let cluster = Cluster::start();
        cluster.put("f", vec![0; 3 * MIB]);
        let plain = cluster.mount("plain");
        let caching = cluster.mount_with_option("cache_reads");
        for mount in [&plain, &caching] {
            assert_eq!(read(mount.path("f")).len(), 3 * MIB);
        }
        wait_for_cached_files(&caching, 1);
        wait_for_cached_files(&plain, 0);
    });
}

#[test]
#[cfg_attr(lacks = "fuse", ignore = "needs FUSE")]
fn reader_of_a_cached_file_shares_its_inode_with_a_later_writer() {
    isolated(|| {
        let cluster = Cluster::start();
        let mount = cluster.mount("mount");
        write(mount.path("f"), random_bytes(0, 2 * MIB)).unwrap();
        wait_for_cached_files(&mount, 1);
        let mut reader = File::open(mount.path("f")).unwrap();
        flock(&reader, FlockOperation::LockShared).unwrap();
        let writer = open(mount.path("f"), OFlags::RDWR).unwrap();
        let locked = flock(&writer, FlockOperation::NonBlockingLockExclusive);
        assert_eq!(locked, Err(Errno::WOULDBLOCK));
        let number = |file: &File| file.metadata().unwrap().ino();
        assert_eq!(number(&reader), number(&writer));

        writer.set_len(3).unwrap();
        close(writer).unwrap();
        write(mount.path("f"), "rewritten").unwrap();
        assert_eq!(std::io::read_to_string(&mut reader).unwrap(), "rewritten");
    });
}

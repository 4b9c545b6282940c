//! Times, directory offsets, symlinks, object headers and modes.

use std::fs::{self, File};
use std::io::Write as _;
use std::os::unix::fs::{MetadataExt as _, OpenOptionsExt as _, symlink};
use std::os::unix::process::CommandExt as _;
use std::path::Path;
use std::process::Command;
use std::thread;
use std::time::Duration;

use arustio_testkit::direct_s3;
use arustio_testkit::processes::{ACCESS_KEY, SECRET_KEY};
use arustio_testkit::s3::ObjectAttributes;
use arustio_testkit::size::test_size;
use object_store::{Attribute, Attributes, GetOptions, ObjectStore as _, PutOptions, TagSet};
use rustix::fs::Dir;

use crate::fixture::{BUCKET, Cluster, MountOptions, eventually, random_bytes, write};
use crate::isolation::{isolated, isolated_as_root};
use crate::syscalls::close;

/// Waits until the clock has advanced enough to produce a different file timestamp. Timestamps have
/// millisecond precision.
fn wait_for_next_timestamp() {
    thread::sleep(Duration::from_millis(2));
}

#[test]
#[cfg_attr(lacks = "fuse", ignore = "needs FUSE")]
fn directory_mtime_advances_when_its_entries_change() {
    isolated(|| {
        let cluster = Cluster::start();
        let here = cluster.mount("here");
        let other = cluster.mount("other");
        fs::create_dir(here.path("d")).unwrap();
        let mtime = |dir: &Path| fs::metadata(dir.join("d")).unwrap().modified().unwrap();
        let before_all = mtime(&other.dir);
        for change in [
            "echo x > d/f",
            "mkdir d/sub",
            "mv d/sub d/renamed",
            "rmdir d/renamed",
            "mv d/f moved-out",
            "mv moved-out d/g",
            "rm d/g",
        ] {
            let before = mtime(&here.dir);
            wait_for_next_timestamp();
            here.shell(change);
            assert!(mtime(&here.dir) > before, "{change}");
        }
        eventually(|| (mtime(&other.dir) > before_all).then_some(()).ok_or("same"));
    });
}

#[test]
#[cfg_attr(lacks = "fuse", ignore = "needs FUSE")]
fn ctime_advances_with_every_change_even_if_mtime_is_restored() {
    isolated(|| {
        let cluster = Cluster::start();
        let mount = cluster.mount("mount");
        mount.shell("echo 1 > f; echo 2 > source; touch -d @1600000000 f source");
        let times = || {
            let stat = fs::metadata(mount.path("f")).unwrap();
            ((stat.ctime(), stat.ctime_nsec()), stat.mtime())
        };
        for change in [
            "cp -p source f",
            "chmod 600 f",
            "mv f g; mv g f",
            "echo 3 >> f; touch -r source f",
            "truncate -s 1 f; touch -r source f",
        ] {
            let (before, _) = times();
            wait_for_next_timestamp();
            mount.shell(change);
            let (ctime, mtime) = times();
            assert!(ctime > before, "{change}");
            assert_eq!(mtime, 1_600_000_000, "{change}");
        }
    });
}

#[test]
#[cfg_attr(lacks = "fuse", ignore = "needs FUSE")]
fn directory_emptied_through_the_mount_survives_a_sync() {
    isolated(|| {
        let cluster = Cluster::start();
        for key in ["unlinked/a", "renamed/a", "tree/x/a", "tree/y/b"] {
            cluster.put(key, "x");
        }
        cluster
            .mount("mount")
            .shell("rm unlinked/a; mv renamed/a a; rm -r tree");
        cluster.wait_until_idle();
        cluster.cli(&["fs", "sync", "--recursive", "/data"]);
        let script = "ls; echo b > unlinked/b; echo b > renamed/b";
        assert_eq!(
            cluster.mount("fresh").shell(script),
            "a\nrenamed\nunlinked\n"
        );
    });
}

/// Reads up to `count` entries other than `.` and `..`, each with the offset that follows it.
fn take_entries(dir: &mut Dir, count: usize) -> Vec<(String, i64)> {
    let entries = dir.map(Result::unwrap);
    let entries = entries.map(|entry| (entry.file_name().to_str().unwrap().into(), entry.offset()));
    let visible = |(name, _): &(String, i64)| !name.starts_with('.');
    entries.filter(visible).take(count).collect()
}

#[test]
#[cfg_attr(lacks = "fuse", ignore = "needs FUSE")]
fn directory_offsets_stay_valid_when_earlier_entries_are_deleted() {
    isolated(|| {
        let cluster = Cluster::start();
        let names: Vec<_> = (0..300).map(|index| format!("{index:04}")).collect();
        names.iter().for_each(|name| cluster.put(name, ""));
        let mount = cluster.mount("mount");
        let mut dir = Dir::new(File::open(&mount.dir).unwrap()).unwrap();
        let all = take_entries(&mut dir, usize::MAX);
        assert!(all.iter().map(|(name, _)| name).eq(&names));

        // Like a file server: read a batch and more, delete the batch, and seek back to its end.
        dir.rewind();
        let mut seen = Vec::new();
        for read_past in [usize::MAX, 1].into_iter().cycle().take(6) {
            let batch = take_entries(&mut dir, test_size(4, 50));
            let offset = batch.last().expect("the listing ended early").1;
            take_entries(&mut dir, read_past);
            for (name, _) in batch {
                fs::remove_file(mount.path(&name)).unwrap();
                seen.push(name);
                cluster.report_progress();
            }
            dir.seek(offset).unwrap();
        }
        let rest = take_entries(&mut dir, usize::MAX);
        seen.extend(rest.into_iter().map(|(name, _)| name));
        assert_eq!(seen, names);
        assert_eq!(take_entries(&mut dir, 1), []);
    });
}

#[test]
#[cfg_attr(lacks = "fuse", ignore = "needs FUSE")]
fn symlink_in_a_newly_mounted_bucket_is_never_read_as_a_file() {
    isolated(|| {
        let cluster = Cluster::start();
        let content = random_bytes(0, 200_000);
        let mut mount = cluster.mount("first");
        mount.shell("mkdir blobs copied listed");
        write(mount.path("blobs/53aa"), &content).unwrap();
        for link in ["copied/model", "listed/model"] {
            symlink("../blobs/53aa", mount.path(link)).unwrap();
        }
        mount.unmount(&cluster);
        cluster.wait_until_idle();
        cluster.cli(&["fs", "unmount", "/data"]);
        cluster.mount_bucket("/data", &[]);

        let mount = cluster.mount("second");
        let copy = cluster.path("copy");
        mount.shell(&format!("cp -rL copied {}", copy.display()));
        assert!(fs::read(copy.join("model")).unwrap() == content);
        assert_eq!(mount.shell("find listed -type l"), "listed/model\n");
    });
}

#[test]
#[cfg_attr(lacks = "fuse", ignore = "needs FUSE")]
fn object_headers_survive_append_and_rename_and_new_files_get_a_content_type() {
    isolated(|| {
        let cluster = Cluster::start();
        let endpoint = cluster.s3.endpoint();
        let bucket = direct_s3::bucket(&endpoint, BUCKET, ACCESS_KEY, SECRET_KEY).unwrap();
        let attributes = Attributes::from_iter([
            (Attribute::ContentType, "text/x-custom"),
            (Attribute::CacheControl, "no-store"),
            (Attribute::Metadata("origin".into()), "lab"),
        ]);
        let mut tags = TagSet::default();
        tags.push("keep", "7y");
        for key in ["appended.html", "moved.html"] {
            let options = PutOptions {
                attributes: attributes.clone(),
                tags: tags.clone(),
                ..PutOptions::default()
            };
            let path = key.into();
            let put = bucket.put_opts(&path, "<p>a".into(), options);
            cluster.runtime.block_on(put).unwrap();
        }
        let script = "echo b >> appended.html; mv moved.html there.html; echo c > new.html";
        cluster.mount("mount").shell(script);
        cluster.wait_until_idle();

        let stored = |key: &str| {
            let path = key.into();
            let get = bucket.get_opts(&path, GetOptions::default());
            cluster.runtime.block_on(get).unwrap().attributes
        };
        for key in ["appended.html", "there.html"] {
            let stored = stored(key);
            for (name, value) in &attributes {
                assert_eq!(stored.get(name), Some(value), "{name:?} of {key}");
            }
            let tags = cluster.s3.backdoor().attributes(BUCKET, key).unwrap().tags;
            assert_eq!(tags["keep"], "7y", "tags of {key}");
        }
        let new = stored("new.html");
        let content_type = new.get(&Attribute::ContentType).unwrap();
        assert!(content_type.starts_with("text/html"), "{content_type:?}");
    });
}

#[test]
#[cfg_attr(lacks = "fuse", ignore = "needs FUSE")]
fn new_contents_lose_the_content_encoding_unless_they_are_gzip() {
    isolated(|| {
        let cluster = Cluster::start();
        let bucket = cluster.s3.backdoor();
        let cases = [
            ("plain", "echo new > plain", false),
            ("emptied", "truncate -s 0 emptied", false),
            ("packed", "echo new | gzip > packed", true),
            ("appended", "cat appended; echo new >> appended", true),
        ];
        for (key, ..) in cases {
            let attributes = ObjectAttributes {
                content_encoding: Some("gzip".to_owned()),
                cache_control: Some("no-store".to_owned()),
                ..ObjectAttributes::default()
            };
            bucket.put_with_attributes(BUCKET, key, "old", attributes);
        }
        let mount = cluster.mount("mount");
        for (key, script, is_kept) in cases {
            mount.shell(script);
            let stored = bucket.attributes(BUCKET, key).unwrap();
            assert_eq!(stored.content_encoding.is_some(), is_kept, "{key}");
            assert!(stored.cache_control.is_some(), "{key}");
        }
    });
}

#[test]
#[cfg_attr(lacks = "fuse", ignore = "needs FUSE")]
fn a_change_of_one_hard_link_is_not_a_conflict_for_another() {
    isolated(|| {
        let cluster = Cluster::start();
        let store = cluster.path("store");
        fs::create_dir_all(store.join("old")).unwrap();
        fs::write(store.join("old/a"), "data").unwrap();
        for name in ["old/b", "old/c", "old/d"] {
            fs::hard_link(store.join("old/a"), store.join(name)).unwrap();
        }
        symlink("a", store.join("old/link")).unwrap();
        let uri = format!("file://{}", store.display());
        cluster.cli(&["fs", "mount", "/data/s", &uri]);
        let mount = cluster.mount("mount");
        mount.shell("mv s/old s/new && sync s && cd s/new && cat * && rm d && cat link");
        // The kernel then looks the name up again, which is the other path to an open.
        mount.shell("sync s/new && sleep 2");
        mount.shell("printf D | dd of=s/new/c conv=notrunc");
        assert_eq!(fs::read(store.join("new/c")).unwrap(), b"Data");
        mount.shell("rm -r s/new");
        assert!(!store.join("old").exists() && !store.join("new").exists());
    });
}

/// Returns `true` if an unprivileged user finds the word "secret" at or under `path`.
fn other_user_can_read(path: &Path) -> bool {
    const NOBODY: u32 = 65534;
    let mut grep = Command::new("grep");
    grep.args(["-rqs", "secret"]).arg(path);
    grep.uid(NOBODY).gid(NOBODY).status().unwrap().success()
}

fn with_shared_mount(test: impl FnOnce(&Cluster, &Path)) {
    let cluster = Cluster::start();
    rustix::fs::chmod(cluster.path(""), 0o755.into()).unwrap();
    let options = MountOptions {
        options: &["allow_other"],
        ..MountOptions::default()
    };
    let mount = cluster.mount_with("mount", &options);
    test(&cluster, &mount.dir);
}

#[test]
#[cfg_attr(lacks = "fuse-as-root", ignore = "needs FUSE and root")]
fn private_file_is_never_readable_by_another_user() {
    isolated_as_root(|| {
        with_shared_mount(|cluster, dir| {
            let mut options = File::options();
            options.write(true).create(true).truncate(true).mode(0o600);
            let mut file = options.open(dir.join("key")).unwrap();
            file.write_all(&b"secret".repeat(400_000)).unwrap();
            for path in [dir, &cluster.path("mount.cache")] {
                assert!(!other_user_can_read(path), "while {path:?} is written");
            }
            close(file).unwrap();
            for path in [dir, &cluster.path("mount.cache")] {
                assert!(!other_user_can_read(path), "after {path:?} is closed");
            }

            // The rewrite recreates the name, so it has to carry the mode of the file it opened.
            let mut file = File::create(dir.join("key")).unwrap();
            cluster.cli(&["fs", "mv", "--wait", "/data/key", "/data/key.1"]);
            file.write_all(b"secret").unwrap();
            close(file).unwrap();
            let stored = fs::metadata(cluster.mount("fresh").path("key")).unwrap();
            assert_eq!(stored.mode() & 0o777, 0o600);
            assert!(!other_user_can_read(dir));
        });
    });
}

#[test]
#[cfg_attr(lacks = "fuse-as-root", ignore = "needs FUSE and root")]
fn chmod_on_another_host_applies_to_a_file_that_is_open_for_writing() {
    isolated_as_root(|| {
        with_shared_mount(|cluster, dir| {
            let path = dir.join("log");
            let mut file = File::create(&path).unwrap();
            file.write_all(b"secret").unwrap();
            file.sync_all().unwrap();
            assert!(other_user_can_read(&path));
            cluster.cli(&["fs", "chmod", "600", "/data/log"]);
            eventually(|| {
                (!other_user_can_read(&path))
                    .then_some(())
                    .ok_or("readable")
            });
            file.write_all(b"more").unwrap();
            close(file).unwrap();
            assert!(!other_user_can_read(&path));
        });
    });
}

#[test]
#[cfg_attr(lacks = "fuse", ignore = "needs FUSE")]
fn extended_attributes_are_readable_by_name_but_not_listed_or_copied() {
    isolated(|| {
        let cluster = Cluster::start();
        let mount = cluster.mount("mount");
        mount.shell("mkdir dir; echo data > dir/file; cp -a dir ../local; cp -a ../local back");
        assert_eq!(cluster.text("back/file"), "data\n");
        let mut buffer = [0_u8; 256];
        for name in ["dir", "dir/file"] {
            let listed = rustix::fs::listxattr(mount.path(name), &mut buffer[..]);
            assert_eq!(listed, Ok(0), "{name}");
        }
        let mut get = |path: &Path| {
            let length = rustix::fs::getxattr(path, "user.arustio.path", &mut buffer[..]).ok()?;
            Some(String::from_utf8_lossy(&buffer[..length]).into_owned())
        };
        assert_eq!(get(&mount.path("dir/file")).unwrap(), "/data/dir/file");
        assert_eq!(get(&cluster.path("local/file")), None);
    });
}

#[test]
#[cfg_attr(lacks = "fuse", ignore = "needs FUSE")]
fn a_listed_directory_has_the_time_of_its_object() {
    isolated(|| {
        let cluster = Cluster::start();
        for key in ["one/f", "two/f"] {
            cluster.put(key, "");
        }
        let mount = cluster.mount("mount");
        let directories = mount.shell("ls > /dev/null; stat -c %y one two");
        assert_eq!(
            directories,
            mount.shell("ls one two > /dev/null; stat -c %y one/f two/f")
        );
    });
}

//! What Kubernetes volumes need from a mount. The tests act as kubelet and as containers.

use std::fs::{self, File, Permissions};
use std::io::Write as _;
use std::os::unix::fs::{MetadataExt as _, PermissionsExt as _};
use std::path::PathBuf;
use std::process::Command;

use rustix::fs::{Mode, OFlags, openat};
use rustix::io::Errno;
use rustix::mount::{UnmountFlags, mount_bind, unmount};
use serde_json::Value;

use crate::access::{GROUP, as_user};
use crate::cli_env::CommandOutput;
use crate::fixture::{Cluster, Mount, MountOptions, eventually, open_log, read, write};
use crate::isolation::{isolated, isolated_as_root};
use crate::syscalls::close;

/// The bind mount that kubelet creates for a `subPath`.
struct SubPath {
    source: PathBuf,
    target: PathBuf,
}

impl SubPath {
    fn bind(cluster: &Cluster, mount: &Mount, name: &str) -> Self {
        let source = mount.path(name);
        let target = cluster.path(&format!("bound-{}", name.replace('/', "-")));
        if source.is_dir() {
            fs::create_dir_all(&target).unwrap();
        } else {
            write(&target, "").unwrap();
        }
        mount_bind(&source, &target).unwrap();
        Self { source, target }
    }
}

impl Drop for SubPath {
    fn drop(&mut self) {
        let _already_unmounted = unmount(&self.target, UnmountFlags::DETACH);
    }
}

/// Mounts `/data` as the CSI driver does, with one more option.
fn mount_volume(cluster: &Cluster, name: &str, option: &str) -> Mount {
    let options = MountOptions {
        options: &["allow_other", "writable_root", option],
        pid_namespace: true,
        ..MountOptions::default()
    };
    cluster.mount_with(name, &options)
}

/// Runs a script in `dir` as the user `uid`, who is also in [`GROUP`].
fn run_as(uid: u32, dir: PathBuf, script: &str) -> CommandOutput {
    let mut command = Command::new("setpriv");
    command.args([format!("--reuid={uid}"), format!("--regid={uid}")]);
    command.arg(format!("--groups={GROUP}"));
    command.args(["sh", "-euc", script]).current_dir(dir);
    CommandOutput::from_output(command.output().unwrap())
}

#[test]
#[cfg_attr(lacks = "fuse-as-root", ignore = "needs FUSE and root")]
fn any_user_can_write_in_a_directory_that_has_the_mode_of_a_writable_root() {
    isolated_as_root(|| {
        let cluster = Cluster::start();
        let mount = mount_volume(&cluster, "mount", "uid=1000");
        // Kubelet creates a `subPath` like this.
        fs::create_dir_all(mount.path("runs/one")).unwrap();
        let mode = fs::metadata(&mount.dir).unwrap().mode();
        fs::set_permissions(mount.path("runs/one"), Permissions::from_mode(mode)).unwrap();

        run_as(1000, mount.path("runs/one"), "echo hi > f").ok();

        assert_eq!(cluster.text("runs/one/f"), "hi\n");
        assert_eq!(cluster.mount("plain").shell("stat -c %a ."), "755\n");
        assert_eq!(mount.shell("chmod 700 .; stat -c %a ."), "700\n");
    });
}

#[test]
#[cfg_attr(lacks = "fuse-as-root", ignore = "needs FUSE and root")]
fn members_of_the_shared_group_change_each_others_files_unless_those_are_private() {
    isolated_as_root(|| {
        let cluster = Cluster::start();
        cluster.put("uploaded/f", "uploaded\n");
        let option = format!("shared_group={GROUP}");
        let first = mount_volume(&cluster, "first", &option);
        let second = mount_volume(&cluster, "second", &option);
        let create = "mkdir d; for f in appended rewritten deleted; do echo 1 > d/$f; done
                      echo 1 >> uploaded/f; umask 077; echo secret > d/private";
        run_as(1001, first.dir.clone(), create).ok();

        let change = "cd d; echo 2 >> appended; echo 2 > rewritten; rm deleted; mkdir new
                      stat -c '%n %a %u %g' . *";
        let shown = run_as(1002, second.dir.clone(), change).ok();

        let expected = [
            ". 2775 1001 61235",
            "appended 664 1001 61235",
            "new 2775 1002 61235",
            "private 600 1001 61235",
            "rewritten 664 1001 61235",
        ];
        assert_eq!(shown.lines().collect::<Vec<_>>(), expected);
        assert_eq!(cluster.text("d/appended"), "1\n2\n");
        assert_eq!(cluster.text("d/rewritten"), "2\n");
        assert_eq!(cluster.text("uploaded/f"), "uploaded\n1\n");
        let denied = run_as(1002, second.dir.clone(), "cat d/private");
        assert!(denied.stderr.contains("denied"), "{denied:?}");
        let stored = cluster.mount("plain").shell("stat -c '%a %g' d d/appended");
        assert_eq!(stored, "755 1001\n644 1001\n");
    });
}

#[test]
#[cfg_attr(lacks = "fuse-as-root", ignore = "needs FUSE and root")]
fn chmod_does_not_store_the_bits_that_are_only_shown() {
    isolated_as_root(|| {
        let cluster = Cluster::start();
        let mount = mount_volume(&cluster, "mount", &format!("shared_group={GROUP}"));

        mount.shell(
            "mkdir d sub; touch key script; chmod -R u+w .; chmod u+x script
             chmod g-rwx key; chmod o-rwx key; chmod 2777 sub",
        );

        let modes = "stat -c %a . d key script sub | xargs";
        assert_eq!(mount.shell(modes), "2777 2775 600 774 2777\n");
        assert_eq!(cluster.mount("plain").shell(modes), "755 755 600 744 777\n");
    });
}

#[test]
#[cfg_attr(lacks = "fuse-as-root", ignore = "needs FUSE and root")]
fn append_follows_a_new_file_of_another_member_of_the_shared_group() {
    isolated_as_root(|| {
        let cluster = Cluster::start();
        let mount = mount_volume(&cluster, "mount", &format!("shared_group={GROUP}"));
        let other = cluster.mount("other");
        other.shell("echo old > log");
        let dir = File::open(&mount.dir).unwrap();
        let flags = OFlags::WRONLY | OFlags::APPEND | OFlags::CLOEXEC;
        let log = as_user(|| Ok(openat(&dir, "log", flags, Mode::empty())?));
        let mut log = File::from(log.unwrap());
        other.shell("echo new > new; chown 1001 new; mv new log");

        log.write_all(b"line\n").unwrap();
        close(log).unwrap();

        assert_eq!(cluster.text("log"), "new\nline\n");
    });
}

#[test]
#[cfg_attr(lacks = "fuse-as-root", ignore = "needs FUSE and root")]
fn a_bind_mount_of_a_replaced_entry_keeps_its_attributes_and_can_be_created_again() {
    isolated_as_root(|| {
        let cluster = Cluster::start();
        let mount = cluster.mount("mount");
        let other = cluster.mount("other");
        let create = |text| {
            let files = "file dir/f parent/dir/f parent/file";
            let script = format!("mkdir -p dir parent/dir; echo {text} | tee {files}");
            other.shell(&script)
        };
        create("old");
        let names = ["file", "dir", "parent/dir", "parent/file"];
        let bound = names.map(|name| {
            let bound = SubPath::bind(&cluster, &mount, name);
            let metadata = fs::metadata(&bound.target).unwrap();
            (name, bound, metadata)
        });
        let contents = |bound: &SubPath, is_dir: bool| {
            let mut path = bound.target.clone();
            path.extend(is_dir.then_some("f"));
            fs::read_to_string(path)
        };
        for (_, bound, old) in &bound {
            assert_eq!(contents(bound, old.is_dir()).unwrap(), "old\n");
        }

        other.shell("rm -r dir parent");
        create("newer");

        for (name, bound, old) in bound {
            eventually(|| match fs::metadata(&bound.source).map(|new| new.ino()) {
                Ok(number) if number != old.ino() => Ok(()),
                other => Err(other),
            });
            let stale = eventually(|| contents(&bound, old.is_dir()).err().ok_or(name));
            assert_eq!(Errno::from_io_error(&stale), Some(Errno::STALE), "{name}");
            assert_eq!(fs::metadata(&bound.target).expect(name).ino(), old.ino());
            drop(bound);
            let bound = SubPath::bind(&cluster, &mount, name);
            assert_eq!(contents(&bound, old.is_dir()).unwrap(), "newer\n");
        }
    });
}

#[test]
#[cfg_attr(lacks = "fuse", ignore = "needs FUSE")]
fn a_mount_whose_grant_is_revoked_stores_nothing_and_recovers_with_a_new_grant() {
    isolated(|| {
        let cluster = Cluster::start();
        let added = cluster.cli(&["--json", "admin", "user", "add", "pod"]);
        let added: Value = serde_json::from_str(&added).unwrap();
        write(cluster.path("token"), added["token"].as_str().unwrap()).unwrap();
        cluster.cli(&["admin", "grant", "pod", "/data", "write"]);
        let token = format!("token=@{}", cluster.path("token").display());
        let options = MountOptions {
            options: &[&token],
            ..MountOptions::default()
        };
        let mount = cluster.mount_with("mount", &options);
        write(mount.path("before"), "before").unwrap();
        let mut open = File::create(mount.path("open")).unwrap();
        open.write_all(b"unpublished").unwrap();

        cluster.cli(&["admin", "revoke", "pod", "/data"]);

        for error in [
            close(open).unwrap_err(),
            File::open(mount.path("before")).unwrap_err(),
            open_log(mount.path("after")).unwrap_err(),
        ] {
            let errno = Errno::from_io_error(&error);
            assert!(
                matches!(errno, Some(Errno::ACCESS | Errno::STALE)),
                "{error}"
            );
        }
        mount.assert_logged("was revoked");
        assert_eq!(cluster.keys(""), ["before"]);

        cluster.cli(&["admin", "grant", "pod", "/data", "write"]);
        assert_eq!(read(mount.path("before")), "before");
        write(mount.path("after"), "after").unwrap();
        assert_eq!(cluster.text("after"), "after");
    });
}

#[test]
#[cfg_attr(lacks = "fuse", ignore = "needs FUSE")]
fn a_local_account_with_the_name_of_the_tokens_user_does_not_own_its_files() {
    isolated(|| {
        let cluster = Cluster::start();
        let token = cluster.cli(&["admin", "user", "add", "daemon"]);
        write(cluster.path("token"), token).unwrap();
        cluster.cli(&["admin", "grant", "daemon", "/data", "write"]);
        let token = format!("token=@{}", cluster.path("token").display());
        let options = MountOptions {
            options: &[&token],
            ..MountOptions::default()
        };
        let mount = cluster.mount_with("mount", &options);
        mount.shell("umask 077; mkdir d; echo secret > d/f; ln d/f d/copy; ln -s f d/link");
        assert_eq!(mount.shell("find d ! -uid $(id -u)"), "");
        assert_eq!(read(mount.path("d/f")), "secret\n");
    });
}

//! The conventions of `mount(8)` and its helpers.

use std::fs::{self, File};
use std::io::Write as _;
use std::net::TcpListener;
use std::os::unix::process::CommandExt as _;
use std::path::PathBuf;
use std::process::{Command, Stdio};

use rustix::io::Errno;
use rustix::process::{Pid, Signal, getpgid, getpgrp};

use crate::cli_env::CommandOutput;
use crate::fixture::{Cluster, assert_errno, cli_binary, eventually, read};
use crate::isolation::{isolated, isolated_as_root};

/// A mount point that is unmounted on drop, which ends its background process.
struct MountPoint(PathBuf);

impl MountPoint {
    fn new(cluster: &Cluster) -> Self {
        fs::create_dir(cluster.path("mount")).unwrap();
        Self(cluster.path("mount"))
    }

    /// Returns the command with which `mount(8)` mounts `/data` here.
    fn helper(&self, cluster: &Cluster, flags: &[&str]) -> Command {
        let mut command = Command::new(cli_binary());
        command.arg0("/sbin/mount.arustio").arg("/data");
        command.arg(&self.0).args(flags);
        cluster.configure(command.env("XDG_CACHE_HOME", cluster.path("cache")));
        command
    }

    fn mount(&self, cluster: &Cluster, flags: &[&str]) -> CommandOutput {
        CommandOutput::from_output(self.helper(cluster, flags).output().unwrap())
    }

    fn is_mounted(&self) -> bool {
        arustio_fuse::is_mounted(&self.0).unwrap()
    }
}

impl Drop for MountPoint {
    fn drop(&mut self) {
        let _not_mounted = arustio_fuse::unmount(&self.0, true);
    }
}

#[test]
#[cfg_attr(lacks = "fuse-as-root", ignore = "needs FUSE and root")]
fn mount_all_recognizes_its_entry_and_only_remount_replaces_it() {
    isolated_as_root(|| {
        let cluster = Cluster::start();
        let point = MountPoint::new(&cluster);
        let table = cluster.path("fstab");
        let entry = format!("/data {} arustio _netdev 0 0\n", point.0.display());
        fs::write(&table, entry).unwrap();
        let mut devices = Vec::new();
        for options in ["rw,_netdev", "remount,_netdev"] {
            point.mount(&cluster, &["-n", "-o", options]).ok();
            let mount = arustio_fuse::find_mount(&point.0).unwrap().unwrap();
            assert_eq!((&*mount.source, &*mount.fs_type), ("/data", "fuse.arustio"));
            devices.push(mount.device);
            let all = Command::new("mount").arg("-avT").arg(&table).output();
            let all = CommandOutput::from_output(all.unwrap()).ok();
            assert!(all.contains("already mounted"), "{all}");
            let again = point.mount(&cluster, &[]);
            assert!(again.stderr.contains("already mounted"), "{again:?}");
            assert_eq!(again.code, 32);
        }
        assert_ne!(devices[0], devices[1]);
    });
}

#[test]
#[cfg_attr(lacks = "fuse", ignore = "needs FUSE")]
fn a_fake_mount_checks_its_options_and_mounts_nothing() {
    isolated(|| {
        let cluster = Cluster::start();
        let point = MountPoint::new(&cluster);
        point.mount(&cluster, &["-f", "-o", "rw"]).ok();
        assert_ne!(point.mount(&cluster, &["-f", "-o", "nonsense"]).code, 0);
        assert!(!point.is_mounted());
    });
}

#[test]
#[cfg_attr(lacks = "fuse-as-root", ignore = "needs FUSE and root")]
fn the_helper_of_an_ordinary_user_finds_a_cache_directory_without_an_environment() {
    // The user may not be able to reach the binary by its path.
    let mut helper = Command::new("/proc/self/fd/0");
    helper.stdin(File::open(cli_binary()).unwrap());
    helper.env_clear().uid(65_534).arg0("mount.arustio");
    helper.args(["/data", "/mnt", "-f", "--foreground", "-o", "user=nobody"]);
    CommandOutput::from_output(helper.output().unwrap()).ok();
}

#[test]
#[cfg_attr(lacks = "fuse", ignore = "needs FUSE")]
fn generic_flags_are_accepted_and_take_effect() {
    isolated(|| {
        let cluster = Cluster::start();
        let point = MountPoint::new(&cluster);
        let options = "noexec,nosuid,nodev,user=alice,nodiratime,sync,x-systemd.automount";
        point.mount(&cluster, &["-o", options]).ok();
        let script = point.0.join("script");
        let mut file = File::create(&script).unwrap();
        file.write_all(b"#!/bin/sh\n").unwrap();
        assert_eq!(cluster.text("script"), "#!/bin/sh\n");
        drop(file);
        rustix::fs::chmod(&script, 0o755.into()).unwrap();
        assert_errno(Command::new(&script).status(), Errno::ACCESS);
    });
}

#[test]
#[cfg_attr(lacks = "fuse", ignore = "needs FUSE")]
fn the_helper_waits_for_the_server_and_detaches_only_after_mounting() {
    isolated(|| {
        let cluster = Cluster::start();
        let point = MountPoint::new(&cluster);
        cluster.signal_server(Signal::KILL);
        let closed_port = eventually(|| TcpListener::bind(&cluster.address));
        let config = "connect_timeout = \"200ms\"\n";
        fs::write(cluster.path("config/arustio/config.toml"), config).unwrap();
        let mut helper = point.helper(&cluster, &["-o", "timeout=1h"]);
        let mut helper = helper.stdout(Stdio::null()).spawn().unwrap();
        // A single attempt to connect gives up before it has made this many.
        for _ in 0..8 {
            drop(closed_port.accept().unwrap());
        }
        let children = read(format!("/proc/{0}/task/{0}/children", helper.id()));
        let daemon = Pid::from_raw(children.trim().parse().unwrap());
        assert_eq!(getpgid(daemon).unwrap(), getpgrp());

        drop(closed_port);
        cluster.restart_server(None);
        assert!(helper.wait().unwrap().success() && point.is_mounted());
        assert_ne!(getpgid(daemon).unwrap(), getpgrp());
    });
}

//! Detects the prerequisites of tests: kernel features, privileges and programs.
//!
//! The build script includes this file, so it uses only the standard library.

use std::ffi::OsString;
use std::fs::{self, File};
use std::net::{TcpListener, UdpSocket};
use std::path::PathBuf;
use std::process::Command;

/// The name of a prerequisite, and a function that returns whether this process has it.
pub(crate) type Prerequisite = (&'static str, fn() -> bool);

pub(crate) const PREREQUISITES: [Prerequisite; 10] = [
    ("cubic", can_select_cubic),
    ("external-ipv4", has_external_ipv4),
    ("fuse", can_mount),
    ("fuse-as-root", can_mount_as_root),
    ("ipv6", || TcpListener::bind("[::1]:0").is_ok()),
    ("minio", has_minio),
    ("netns", can_create_network_namespace),
    ("passthrough", has_passthrough),
    ("root", is_root),
    ("systemd", || is_on_path("systemd-analyze")),
];

/// Returns the names of the prerequisites whose tests are skipped. `ci` is the value of the variable
/// `CI`. If it is not empty, nothing is skipped, so a test fails without its prerequisite.
pub(crate) fn to_skip(all: &[Prerequisite], ci: Option<OsString>) -> Vec<&'static str> {
    if ci.is_some_and(|value| !value.is_empty()) {
        return Vec::new();
    }
    let missing = all.iter().filter(|(_, is_present)| !is_present());
    missing.map(|(name, _)| *name).collect()
}

/// Returns whether this process can create a FUSE mount, directly or with `fusermount3`.
pub(crate) fn can_mount() -> bool {
    let device = File::options().read(true).write(true).open("/dev/fuse");
    device.is_ok() && (has_sys_admin() || is_on_path("fusermount3"))
}

/// Returns whether this process can use FUSE, create other mounts and namespaces, and switch users.
pub(crate) fn can_mount_as_root() -> bool {
    can_mount() && is_root() && has_sys_admin()
}

fn has_passthrough() -> bool {
    let release = read_proc("sys/kernel/osrelease");
    let numbers = release
        .split(['.', '-'])
        .map_while(|n| n.parse::<u32>().ok());
    can_mount() && has_sys_admin() && numbers.ge([6, 9])
}

fn is_root() -> bool {
    // The second field is the effective user ID.
    process_status("Uid:").split_whitespace().nth(1) == Some("0")
}

fn has_sys_admin() -> bool {
    const CAP_SYS_ADMIN: u32 = 21;
    let capabilities = u64::from_str_radix(process_status("CapEff:").trim(), 16);
    capabilities.is_ok_and(|capabilities| capabilities >> CAP_SYS_ADMIN & 1 == 1)
}

fn can_create_network_namespace() -> bool {
    let arguments = ["--map-root-user", "--net", "ip", "link", "set", "lo", "up"];
    let output = Command::new("unshare").args(arguments).output();
    output.is_ok_and(|output| output.status.success())
}

fn can_select_cubic() -> bool {
    let list = if is_root() { "available" } else { "allowed" };
    read_proc(&format!("sys/net/ipv4/tcp_{list}_congestion_control")).contains("cubic")
}

fn has_external_ipv4() -> bool {
    // Connecting a UDP socket only selects a route, and sends nothing.
    UdpSocket::bind("0.0.0.0:0").is_ok_and(|socket| socket.connect("198.51.100.1:9").is_ok())
}

/// Returns whether MinIO is on the `PATH`, or in the directory where arustio-testkit installs it.
fn has_minio() -> bool {
    let home_cache = || Some(PathBuf::from(std::env::var_os("HOME")?).join(".cache"));
    let cache = std::env::var_os("XDG_CACHE_HOME").map(PathBuf::from);
    let is_installed = cache.or_else(home_cache).is_some_and(|cache| {
        let paths = ["arustio/bin/minio", "arustio/minio/bin/minio"];
        paths.iter().any(|path| cache.join(path).is_file())
    });
    is_installed || is_on_path("minio")
}

fn is_on_path(program: &str) -> bool {
    let path = std::env::var_os("PATH").unwrap_or_default();
    std::env::split_paths(&path).any(|dir| dir.join(program).is_file())
}

fn process_status(field: &str) -> String {
    let status = read_proc("self/status");
    let value = status.lines().find_map(|line| line.strip_prefix(field));
    value.unwrap_or_default().to_owned()
}

fn read_proc(name: &str) -> String {
    fs::read_to_string(format!("/proc/{name}")).unwrap_or_default()
}

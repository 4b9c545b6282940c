//! Runs each test in its own process.
//!
//! A child process inherits every descriptor of its parent and closes it on `exec`, and each of
//! those closes is a `FLUSH` request. Tests that shared a process would therefore flush each
//! other's files and block on each other's suspended mounts.
//!
//! Memory-mapped access runs in a further helper process. The S3 server shares the test's address
//! space, so a page fault that waits for the store could deadlock with it.

use std::fs::File;
use std::io::{self, BufRead as _, BufReader};
use std::os::fd::AsFd as _;
use std::process::{Child, Command, Stdio};
use std::sync::OnceLock;

use crate::fixture::mounts_see_callers;
use crate::prerequisites::probes::{can_mount, can_mount_as_root};
use crate::simulated::IS_SIMULATING;
use crate::syscalls::with_mapping;

/// The environment variable that specifies what a re-executed test binary should do.
pub(crate) const ROLE: &str = "ARUSTIO_MOUNT_ROLE";

/// The name of the one test that this process runs.
static TEST_NAME: OnceLock<String> = OnceLock::new();

/// Runs `test` in a new process. Panics if this process cannot mount.
pub(crate) fn isolated(test: impl FnOnce()) {
    let name = std::thread::current().name().unwrap().to_owned();
    let role = std::env::var(ROLE).unwrap_or_default();
    match role.split(' ').collect::<Vec<_>>()[..] {
        ["test"] => {
            TEST_NAME.set(name).unwrap();
            test();
        }
        ["fill", offset, length, byte] => {
            let offset: usize = offset.parse().unwrap();
            let length = length.parse().unwrap();
            let fill = |bytes: &mut [u8]| bytes[offset..][..length].fill(byte.parse().unwrap());
            with_mapping(io::stdin().as_fd(), true, fill).unwrap();
        }
        ["verify", checksum] => {
            let verify = |bytes: &mut [u8]| assert_eq!(crc32c::crc32c(bytes).to_string(), checksum);
            with_mapping(io::stdin().as_fd(), false, verify).unwrap();
        }
        _ => {
            assert!(can_mount(), "this test needs FUSE");
            run_in_child(&name);
        }
    }
}

/// Runs `test` with simulated mounts, in this process.
pub(crate) fn simulated(test: impl FnOnce()) {
    IS_SIMULATING.set(true);
    test();
    IS_SIMULATING.set(false);
}

/// Runs `test` with simulated mounts, and then with real ones if this process can mount. That also
/// checks that the simulated kernel behaves like Linux.
pub(crate) fn on_both_kernels(test: impl Fn()) {
    if std::env::var_os(ROLE).is_none() && mounts_see_callers() {
        simulated(&test);
    }
    if can_mount() {
        isolated(test);
    }
}

/// Like [`isolated`], but also panics unless this process is root.
pub(crate) fn isolated_as_root(test: impl FnOnce()) {
    assert!(can_mount_as_root(), "this test needs FUSE and root");
    isolated(test);
}

/// Returns the name of the running test.
pub(crate) fn test_name() -> &'static str {
    TEST_NAME.get().unwrap()
}

fn spawn(test: &str, role: &str, stdin: Stdio, stderr: Stdio) -> Child {
    let mut command = Command::new(std::env::current_exe().unwrap());
    command.args(["--exact", test, "--include-ignored", "--nocapture"]);
    // Every client would parse these certificates, and no test uses TLS.
    command.env_remove("AWS_CA_BUNDLE");
    command.env(ROLE, role).stdin(stdin).stderr(stderr);
    command.stdout(Stdio::piped()).spawn().unwrap()
}

fn wait(child: Child) -> io::Result<()> {
    let output = child.wait_with_output()?;
    // A filter that matches no test also exits with 0.
    let ran = String::from_utf8_lossy(&output.stdout).contains(" 1 passed");
    if output.status.success() && ran {
        Ok(())
    } else {
        Err(io::Error::other(format!("child failed: {}", output.status)))
    }
}

fn run_in_child(test: &str) {
    let mut child = spawn(test, "test", Stdio::null(), Stdio::piped());
    for line in BufReader::new(child.stderr.take().unwrap()).lines() {
        eprintln!("{}", line.unwrap());
    }
    if let Err(error) = wait(child) {
        panic!("{error}; its output is above");
    }
}

/// Sets `length` bytes at `offset` to `byte` with `mmap` and `msync`, in a child process that
/// inherits `file`.
pub(crate) fn fill_mapped(file: &File, offset: u64, length: u64, byte: u8) -> io::Result<()> {
    let role = format!("fill {offset} {length} {byte}");
    let stdin = file.try_clone()?.into();
    wait(spawn(test_name(), &role, stdin, Stdio::inherit()))
}

/// Checks in a child process that a mapping of `file` contains `expected`.
pub(crate) fn verify_mapped(file: &File, expected: &[u8]) -> io::Result<()> {
    let role = format!("verify {}", crc32c::crc32c(expected));
    let stdin = file.try_clone()?.into();
    wait(spawn(test_name(), &role, stdin, Stdio::inherit()))
}

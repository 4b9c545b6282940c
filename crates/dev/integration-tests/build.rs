//! Probes this machine for the prerequisites of the tests.
//!
//! For each one that is missing, the tests are compiled with `cfg(lacks = "NAME")`. A test that
//! needs it has the attribute `#[cfg_attr(lacks = "NAME", ignore = "needs ...")]`, so the test
//! harness reports it as ignored, with that reason.

#[path = "tests/mount/prerequisites/probes.rs"]
mod probes;

use std::path::Path;

fn main() {
    let names = probes::PREREQUISITES.map(|(name, _)| format!("{name:?}"));
    let names = names.join(", ");
    println!("cargo::rustc-check-cfg=cfg(lacks, values({names}))");
    for name in probes::to_skip(&probes::PREREQUISITES, std::env::var_os("CI")) {
        println!("cargo::rustc-cfg=lacks={name:?}");
    }

    println!("cargo::rerun-if-env-changed=CI");
    println!("cargo::rerun-if-env-changed=USER");
    // Device files are created at boot, so this repeats the probes after every restart of the machine
    // or container. A file that does not exist would make cargo rebuild the tests every time.
    let devices = ["/dev/fuse", "/dev/full"].into_iter();
    for device in devices.filter(|device| Path::new(device).exists()) {
        println!("cargo::rerun-if-changed={device}");
    }
}

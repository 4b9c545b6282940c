//! Checks that no test passes without running.

#[expect(dead_code, reason = "the build script uses the other probes")]
pub(crate) mod probes;

use std::fs;
use std::path::Path;
use std::process::Command;

use self::probes::{Prerequisite, to_skip};
use crate::isolation::{ROLE, isolated_as_root, test_name};

#[test]
fn missing_prerequisite_skips_its_tests_except_in_ci() {
    let all: [Prerequisite; 2] = [("present", || true), ("missing", || false)];
    assert_eq!(to_skip(&all, None), ["missing"]);
    assert_eq!(to_skip(&all, Some("".into())), ["missing"]);
    assert_eq!(to_skip(&all, Some("true".into())), [""; 0]);
}

/// Every test runs in CI, and so does a test whose prerequisite has disappeared since the build.
#[test]
#[cfg_attr(lacks = "fuse-as-root", ignore = "needs FUSE and root")]
fn test_that_runs_without_fuse_fails() {
    isolated_as_root(|| {
        let script = "mount -t tmpfs none /dev && exec \"$@\"";
        let mut command = Command::new("unshare");
        command.args(["--mount", "sh", "-c", script, "sh"]);
        command.arg(std::env::current_exe().unwrap());
        command.args(["--exact", test_name(), "--include-ignored"]);
        command.env_remove(ROLE);
        let stdout = String::from_utf8(command.output().unwrap().stdout).unwrap();
        assert!(stdout.contains("0 passed; 1 failed"), "{stdout}");
        assert!(stdout.contains("needs FUSE"), "{stdout}");
    });
}

/// Cargo does not discover the targets of this package, so it would not notice an unused file.
#[test]
fn every_suite_is_part_of_a_test_target() {
    let package = Path::new(env!("CARGO_MANIFEST_DIR"));
    let manifest = fs::read_to_string(package.join("Cargo.toml")).unwrap();
    let is_target = |name: &str| manifest.contains(&format!("[[test]]\nname = \"{name}\""));
    let mut names = Vec::new();
    let mut roots = String::new();
    for entry in fs::read_dir(package.join("tests")).unwrap() {
        let path = entry.unwrap().path();
        let name = path.file_stem().unwrap().to_str().unwrap().to_owned();
        if !is_target(&name) {
            names.push(name);
        } else if path.is_file() {
            roots += &fs::read_to_string(&path).unwrap();
        }
    }
    names.retain(|name| !roots.contains(&format!("\nmod {name};")));
    assert_eq!(names, [""; 0], "no target in Cargo.toml includes these");
}

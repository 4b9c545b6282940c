//! Validates the units in `deploy/systemd` with systemd itself. The tests of arustio-server parse them.

use std::path::Path;
use std::process::Command;

const UNITS: &str = concat!(env!("CARGO_MANIFEST_DIR"), "/../../../deploy/systemd");

/// Validates all keys and values with `systemd-analyze verify`.
#[test]
#[cfg_attr(lacks = "systemd", ignore = "needs systemd-analyze")]
fn systemd_analyze_accepts_the_unit() {
    let dir = tempfile::tempdir().unwrap();
    let unit = dir.path().join("arustio-server.service");
    // `systemd-analyze` checks that the executable exists, so substitute one that does.
    let text = std::fs::read_to_string(Path::new(UNITS).join("arustio-server.service")).unwrap();
    let text = text.replace("/usr/local/bin/arustio-server", "/bin/true");
    std::fs::write(&unit, text).unwrap();
    let verify = Command::new("systemd-analyze")
        .args(["verify", "--man=no"])
        .arg(&unit)
        .output()
        .expect("this test needs systemd-analyze");
    let stderr = String::from_utf8_lossy(&verify.stderr);
    let complaints: Vec<&str> = stderr
        .lines()
        .filter(|line| line.contains("arustio"))
        .collect();
    assert!(complaints.is_empty(), "{complaints:?}");
}

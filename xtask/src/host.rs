//! Rejects a machine on which a build would only fail minutes later.
//!
//! Cargo itself rejects a Rust that is older than the workspace's `rust-version`.

use std::path::Path;

use anyhow::Result;

use crate::shell::{Cmd, Exit, human_size};

/// The size of the build directory after the demo and the tests, with room for their temporary files.
const BUILD_BYTES: u64 = 8 << 30;
/// The space for linking again if everything has been built before.
const MIN_FREE_BYTES: u64 = 1 << 30;

/// Fails unless `os`, a value of [`std::env::consts::OS`], is Linux.
pub(crate) fn check_os(os: &str) -> Result<()> {
    if os == "linux" {
        return Ok(());
    }
    let message = format!(
        "Arustio's server and tests run only on Linux, and this system is {os}; use a Linux \
         virtual machine or container"
    );
    Err(Exit::needs_user(message).into())
}

/// Fails if the file system of `build_dir` cannot hold the rest of a build. Succeeds if its free
/// space is unknown.
pub(crate) fn check_disk(build_dir: &Path) -> Result<()> {
    match free_bytes(build_dir) {
        Some(free) if free < BUILD_BYTES => {
            check_space(build_dir, free, used_bytes(build_dir).unwrap_or(0))
        }
        _ => Ok(()),
    }
}

fn check_space(build_dir: &Path, free: u64, already_built: u64) -> Result<()> {
    let needed = BUILD_BYTES.saturating_sub(already_built);
    let needed = needed.max(MIN_FREE_BYTES);
    if free >= needed {
        return Ok(());
    }
    let message = format!(
        "the build needs {} in {}, but only {} is free; free some space, or set CARGO_TARGET_DIR \
         to a directory on another disk",
        human_size(needed),
        build_dir.display(),
        human_size(free)
    );
    Err(Exit::needs_user(message).into())
}

fn free_bytes(dir: &Path) -> Option<u64> {
    let existing = dir.ancestors().find(|dir| dir.exists())?;
    first_number(&Cmd::new("df").words("-B1 --output=avail").arg(existing))
}

fn used_bytes(dir: &Path) -> Option<u64> {
    first_number(&Cmd::new("du").words("-B1 --summarize").arg(dir))
}

fn first_number(command: &Cmd) -> Option<u64> {
    let output = command.read().ok()?;
    output.split_whitespace().find_map(|word| word.parse().ok())
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn only_linux_is_accepted() {
        check_os("linux").unwrap();
        let error = check_os("macos").unwrap_err().to_string();
        assert!(error.contains("only on Linux"), "{error}");
    }

    #[test]
    fn a_build_needs_space_only_for_what_is_not_built_yet() {
        let dir = std::env::temp_dir().join("not/created");
        assert!(free_bytes(&dir).is_some());
        let half = BUILD_BYTES / 2;
        let error = check_space(&dir, half, 0).unwrap_err().to_string();
        assert!(error.contains("CARGO_TARGET_DIR"), "{error}");
        check_space(&dir, half, half).unwrap();
        check_space(&dir, 0, BUILD_BYTES).unwrap_err();
    }

    #[test]
    fn the_readme_names_the_minimum_rust() {
        let version = concat!("Rust ", env!("CARGO_PKG_RUST_VERSION"));
        assert!(include_str!("../../README.md").contains(version));
    }
}

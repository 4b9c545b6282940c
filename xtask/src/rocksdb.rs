//! Selects the RocksDB that a build links: the distribution's library or the bundled source.
//!
//! RocksDB takes longer to compile than everything else combined, and Debian and Ubuntu ship it as
//! a static library. `.cargo/config.toml` therefore links that library in every cargo command,
//! unless [`COMPILE_VAR`] is set. xtask sets the variable if the library is unusable, and for all
//! binaries that store real data, because versions before 9.5 can lose data after a disk error.

use std::fs;
use std::path::{Path, PathBuf};

use anyhow::{Context as _, Result, ensure};
use clap::ValueEnum;

use crate::apt;
use crate::shell::{Cmd, find_program};

/// The RocksDB library to link.
#[derive(Debug, Clone, Copy, PartialEq, Eq, ValueEnum)]
pub(crate) enum RocksDb {
    /// The distribution's static library
    System,
    /// The bundled source, compiled locally
    Bundled,
}

/// A RocksDB version as `(major, minor)`.
type Version = (u32, u32);

/// The variable that makes `librocksdb-sys` compile its bundled source if it is `1` or `true`.
pub(crate) const COMPILE_VAR: &str = "ROCKSDB_COMPILE";
/// The name of the Debian and Ubuntu package that provides RocksDB.
pub(crate) const PACKAGE: &str = "librocksdb-dev";
const VERSION_HEADER: &str = "/usr/include/rocksdb/version.h";
/// The oldest RocksDB release whose C API has the functions that the Rust bindings call.
const MIN_VERSION: Version = (7, 8);
/// The RocksDB release from whose header the Rust bindings are generated.
const BUNDLED_VERSION: Version = (11, 8);
/// The libraries that the linker script in `xtask/rocksdb` adds to RocksDB.
const DEPENDENCIES: [&str; 6] = [
    "libsnappy.a",
    "liblz4.a",
    "libzstd.a",
    "libz.a",
    "libbz2.a",
    "libstdc++.a",
];
/// The packages of the linked libraries, except for libstdc++, which requires no notice.
const LIBRARY_PACKAGES: [&str; 6] = [
    PACKAGE,
    "libsnappy-dev",
    "liblz4-dev",
    "libzstd-dev",
    "zlib1g-dev",
    "libbz2-dev",
];

/// Returns whether the user has selected the bundled source with [`COMPILE_VAR`].
pub(crate) fn is_source_requested() -> bool {
    std::env::var(COMPILE_VAR).is_ok_and(|value| value == "1" || value.eq_ignore_ascii_case("true"))
}

/// Returns whether development builds link the distribution's library.
pub(crate) fn is_system_selected() -> bool {
    !is_source_requested() && find_system_library().is_ok()
}

/// Returns whether [`PACKAGE`] is missing, and apt may have a supported version of it. apt knows no
/// version until its package lists have been fetched.
pub(crate) fn is_installable() -> bool {
    let may_be_supported =
        |version: Option<String>| version.as_deref().is_none_or(is_supported_apt_version);
    !Path::new(VERSION_HEADER).exists() && apt::candidate(PACKAGE).is_ok_and(may_be_supported)
}

/// Returns the license notices of the distribution's libraries, where they are installed.
pub(crate) fn system_notices() -> String {
    let rule = "=".repeat(80);
    let notice = |package| {
        let text = fs::read_to_string(format!("/usr/share/doc/{package}/copyright")).ok()?;
        Some(format!("\n{rule}\n{package}: copyright\n{rule}\n\n{text}"))
    };
    LIBRARY_PACKAGES.into_iter().filter_map(notice).collect()
}

/// Returns the path of the distribution's static library, or the reason why it is unusable.
pub(crate) fn find_system_library() -> Result<PathBuf> {
    let header = fs::read_to_string(VERSION_HEADER).ok();
    let header = header.context("it is not installed")?;
    let (major, minor) = header_version(&header).context("its version.h has no version")?;
    ensure!(
        is_supported((major, minor)),
        "it has version {major}.{minor}, but only 7.8 to 11.8 are supported"
    );
    for name in DEPENDENCIES {
        find_archive(name)?;
    }
    find_archive("librocksdb.a")
}

fn find_archive(name: &str) -> Result<PathBuf> {
    let found = Cmd::new("cc").arg(format!("-print-file-name={name}"));
    let found = PathBuf::from(found.read()?.trim());
    // If the compiler cannot find a library, it prints the name unchanged.
    ensure!(found.is_absolute(), "{name} is not installed");
    Ok(found)
}

/// Returns the C++ compiler that builds and links RocksDB.
pub(crate) fn cxx_compiler() -> Option<PathBuf> {
    std::env::var("CXX")
        .ok()
        .and_then(|cxx| find_program(cxx.split_whitespace().last()?))
        .or_else(|| {
            ["c++", "g++", "clang++"]
                .iter()
                .find_map(|name| find_program(name))
        })
}

fn is_supported(version: Version) -> bool {
    (MIN_VERSION..=BUNDLED_VERSION).contains(&version)
}

fn header_version(header: &str) -> Option<Version> {
    let number = |name: &str| {
        let line = header.lines().find(|line| line.contains(name))?;
        line.split_whitespace().last()?.parse().ok()
    };
    Some((number("ROCKSDB_MAJOR")?, number("ROCKSDB_MINOR")?))
}

/// Returns whether an apt version string, such as `7.8.3-2`, is a supported RocksDB release.
fn is_supported_apt_version(candidate: &str) -> bool {
    let mut numbers = candidate.split(['.', '-', '+']).map(str::parse);
    match (numbers.next(), numbers.next()) {
        (Some(Ok(major)), Some(Ok(minor))) => is_supported((major, minor)),
        _ => false,
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::{files, workspace};

    #[test]
    fn only_supported_apt_versions_are_accepted() {
        for version in ["7.8.3-2", "8.9.1-2build1", "9.10.0-1+b1", "11.8.1-1"] {
            assert!(is_supported_apt_version(version), "{version}");
        }
        for version in ["6.11.4-3", "7.7.0", "11.9.0-1", "12.0.0-1", "(none)", ""] {
            assert!(!is_supported_apt_version(version), "{version}");
        }
    }

    #[test]
    fn the_version_is_parsed_from_the_header() {
        let header = "#pragma once\n#define ROCKSDB_MAJOR 7\n#define ROCKSDB_MINOR 8\n#define ROCKSDB_PATCH 3\n";
        assert_eq!(header_version(header), Some((7, 8)));
        assert_eq!(header_version("#pragma once"), None);
    }

    #[test]
    fn a_release_build_does_not_link_the_system_library_by_default() {
        let root = workspace::root().unwrap();
        let dir = std::env::temp_dir().join(format!("arustio-build-{}", std::process::id()));
        let script = files::empty_dir(dir.clone()).unwrap().join("script");
        let source = root.join("crates/arustio-server/build.rs");
        let rustc = Cmd::new("rustc").words("--edition 2024 -o").arg(&script);
        rustc.arg(source).run().unwrap();
        let is_rejected = |profile: &str, compile: &str| {
            let run = Cmd::new(&script)
                .env("OUT_DIR", &format!("/target/{profile}/build/server/out"))
                .env("CARGO_FEATURE_ROCKSDB", "1")
                .env("ROCKSDB_LIB_DIR", "/checkout/xtask/rocksdb")
                .env(COMPILE_VAR, compile);
            run.read().unwrap().contains("cargo::error")
        };
        assert!(is_rejected("release", ""));
        assert!(!is_rejected("release", "1"));
        assert!(!is_rejected("optimized", ""));
        fs::remove_dir_all(dir).unwrap();
    }

    #[test]
    fn the_image_is_built_with_the_bundled_source() {
        let dockerfile = include_str!("../../deploy/Dockerfile.source");
        assert!(dockerfile.contains(&format!("{COMPILE_VAR}=1 cargo build")));
    }
}

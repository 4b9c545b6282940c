//! Selects the RocksDB that this checkout links: the distribution's library or the bundled source.
//!
//! RocksDB takes longer to compile than everything else combined, and Debian and Ubuntu ship it as
//! a static library. The choice is written to `.cargo/rocksdb.toml`, which `.cargo/config.toml`
//! includes. It therefore applies to every cargo command in this checkout, including an editor's,
//! and running `cargo build` after `cargo xtask` does not trigger a 20-minute C++ build. Without
//! that file, cargo compiles the bundled source as usual.
//!
//! Binaries that store real data are always built from the bundled source; see `docs/adr/0022`.

use std::fs;
use std::path::{Path, PathBuf};

use anyhow::{Context as _, Result};
use clap::ValueEnum;

use crate::apt::{self, OfferResult};
use crate::shell::{Cmd, Exit, find_program};
use crate::{files, workspace};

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

/// The oldest RocksDB release whose C API has the functions that the Rust bindings call.
const MIN_VERSION: Version = (7, 8);
/// The RocksDB release from whose header the Rust bindings are generated.
const BUNDLED_VERSION: Version = (10, 4);
/// The name of the Debian and Ubuntu package that provides RocksDB.
const PACKAGE: &str = "librocksdb-dev";
/// The static libraries to link: RocksDB and the codecs that the distribution built it with. zstd
/// is omitted, because cargo already compiles it for another package.
const LIBRARIES: [&str; 6] = [
    "librocksdb.a",
    "libsnappy.a",
    "liblz4.a",
    "libz.a",
    "libbz2.a",
    "libstdc++.a",
];
/// The packages that provide [`LIBRARIES`], except for libstdc++, which requires no notice.
const LIBRARY_PACKAGES: [&str; 5] = [
    PACKAGE,
    "libsnappy-dev",
    "liblz4-dev",
    "zlib1g-dev",
    "libbz2-dev",
];
const SOURCE_BUILD_NOTICE: &str =
    "RocksDB will be compiled from source once, which takes about 17 minutes on two cores";

/// Selects a RocksDB for this checkout. `requested` is the choice from the command line. If it is
/// `None`, an existing configuration is kept without any output.
pub(crate) fn configure(requested: Option<RocksDb>) -> Result<()> {
    let settings = config_path()?;
    let set_in_env = ["ROCKSDB_LIB_DIR", "ROCKSDB_COMPILE"]
        .iter()
        .any(|name| std::env::var_os(name).is_some());
    match requested {
        Some(RocksDb::Bundled) => choose_source(&settings),
        Some(RocksDb::System) => match find_system_library()
            .and_then(|found| link(&settings, &found))
        {
            Ok(()) => Ok(()),
            Err(error) => Err(Exit::needs_user(format!(
                "cannot use the system's RocksDB: {error:#}. Use `--rocksdb bundled` to compile \
                 it from source"
            ))
            .into()),
        },
        None if set_in_env || is_configured(&settings) => Ok(()),
        None => {
            if find_system_library().is_err() {
                let benefit = "avoids compiling RocksDB, which takes about 17 minutes on two cores";
                if apt::offer_package(PACKAGE, benefit, is_supported_apt_version)?
                    == OfferResult::Declined
                {
                    return choose_source(&settings);
                }
            }
            match find_system_library().and_then(|found| link(&settings, &found)) {
                Ok(()) => Ok(()),
                Err(error) => {
                    // Do not save this choice, so that the next command finds the library if it is
                    // installed later.
                    eprintln!("setup: {SOURCE_BUILD_NOTICE} ({error:#})");
                    Ok(())
                }
            }
        }
    }
}

/// Describes the selected RocksDB for the output of `cargo xtask setup`.
pub(crate) fn describe() -> Result<String> {
    let chosen = fs::read_to_string(config_path()?).unwrap_or_default();
    let dir = chosen
        .lines()
        .find_map(|line| line.strip_prefix("ROCKSDB_LIB_DIR = "));
    Ok(match dir {
        Some(dir) => dir.trim_matches('"').to_owned(),
        None => "compiled from source".to_owned(),
    })
}

/// Returns whether builds in this checkout link the distribution's library.
pub(crate) fn is_system_selected() -> bool {
    let chosen = config_path().and_then(|path| Ok(fs::read_to_string(path)?));
    chosen.is_ok_and(|text| text.contains("ROCKSDB_LIB_DIR"))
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

/// Returns the path of the file that stores the RocksDB choice.
pub(crate) fn config_path() -> Result<PathBuf> {
    Ok(workspace::root()?.join(".cargo").join("rocksdb.toml"))
}

/// Returns whether the file `settings` holds a usable choice of RocksDB library. Returns `false` if
/// the file is missing, or if it refers to a static archive that has since been deleted from the
/// cache directory.
fn is_configured(settings: &Path) -> bool {
    let Ok(text) = fs::read_to_string(settings) else {
        return false;
    };
    let dir = text
        .lines()
        .find_map(|line| line.strip_prefix("ROCKSDB_LIB_DIR = "));
    dir.is_none_or(|dir| {
        Path::new(dir.trim_matches('"'))
            .join("librocksdb.a")
            .is_file()
    })
}

fn choose_source(settings: &Path) -> Result<()> {
    write(settings, "ROCKSDB_COMPILE = \"1\"\n")?;
    eprintln!("setup: {SOURCE_BUILD_NOTICE}");
    Ok(())
}

fn write(settings: &Path, variables: &str) -> Result<()> {
    let text =
        format!("# Written by `cargo xtask setup --rocksdb system|bundled`.\n[env]\n{variables}");
    fs::write(settings, text).with_context(|| format!("cannot write {}", settings.display()))
}

/// The distribution's RocksDB installation.
#[derive(Debug)]
struct Library {
    version: Version,
    archives: Vec<PathBuf>,
}

/// Finds the distribution's static libraries in the C++ compiler's search path.
fn find_system_library() -> Result<Library> {
    let header = Path::new("/usr/include/rocksdb/version.h");
    let header = fs::read_to_string(header)
        .ok()
        .with_context(|| format!("{PACKAGE} is not installed"))?;
    let version =
        header_version(&header).context("cannot find a version in RocksDB's version.h")?;
    if !is_supported(version) {
        let (major, minor) = version;
        anyhow::bail!("{PACKAGE} has version {major}.{minor}, but only 7.8 to 10.4 are supported");
    }
    let compiler = cxx_compiler().context("no C++ compiler was found")?;
    let find = |name: &&str| {
        let found = Cmd::new(&compiler)
            .arg(format!("-print-file-name={name}"))
            .read()?;
        let found = PathBuf::from(found.trim());
        // If the compiler cannot find a library, it prints the name unchanged.
        found
            .is_absolute()
            .then_some(found)
            .with_context(|| format!("{name} is not installed"))
    };
    let archives = LIBRARIES.iter().map(find).collect::<Result<_>>()?;
    Ok(Library { version, archives })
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

/// Combines RocksDB and the libraries that it needs into one static archive, and configures cargo
/// to link that archive. Separate archives would have to follow RocksDB in the link order, and
/// their position cannot be controlled.
fn link(settings: &Path, library: &Library) -> Result<()> {
    let (major, minor) = library.version;
    let cache = files::cache_dir()?;
    let dir = cache.join(format!("rocksdb-{major}.{minor}"));
    let archive = dir.join("librocksdb.a");
    if !archive.is_file() {
        fs::create_dir_all(&dir).with_context(|| format!("cannot create {}", dir.display()))?;
        let staging_dir = cache.join(format!("rocksdb-{major}.{minor}.{}", std::process::id()));
        fs::create_dir_all(&staging_dir)
            .with_context(|| format!("cannot create {}", staging_dir.display()))?;
        let result = combine(&staging_dir, library).and_then(|()| {
            fs::rename(staging_dir.join("librocksdb.a"), &archive)
                .context("cannot move the archive")
        });
        fs::remove_dir_all(&staging_dir)
            .with_context(|| format!("cannot remove {}", staging_dir.display()))?;
        result?;
    }
    let dir = dir
        .to_str()
        .context("the cache directory's path is not UTF-8")?;
    write(
        settings,
        &format!("ROCKSDB_LIB_DIR = {dir:?}\nROCKSDB_STATIC = \"1\"\n"),
    )
}

fn combine(staging_dir: &Path, library: &Library) -> Result<()> {
    let compiler = find_program("cc").context("no C compiler was found")?;
    let source = staging_dir.join("missing.c");
    let object = staging_dir.join("missing.o");
    fs::write(&source, include_str!("rocksdb/missing.c")).context("cannot write missing.c")?;
    let compile = Cmd::new(&compiler)
        .words("-O2 -fPIC -c -o")
        .arg(&object)
        .arg(&source);
    compile.run()?;
    // Only an `ar` script can add the members of an archive instead of the archive itself.
    let add = |archive: &PathBuf| format!("addlib {}\n", archive.display());
    let script = [
        format!("create {}\n", staging_dir.join("librocksdb.a").display()),
        library.archives.iter().map(add).collect(),
        format!("addmod {}\nsave\nend\n", object.display()),
    ];
    let file = staging_dir.join("combine.mri");
    fs::write(&file, script.concat()).context("cannot write combine.mri")?;
    Cmd::new("ar").arg("-M").stdin(&file).run()
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn only_supported_apt_versions_are_accepted() {
        for version in ["7.8.3-2", "8.9.1-2build1", "9.10.0-1+b1", "10.4.2-1"] {
            assert!(is_supported_apt_version(version), "{version}");
        }
        for version in ["6.11.4-3", "7.7.0", "10.5.1-1", "11.0.0-1", "(none)", ""] {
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
    fn a_configuration_is_invalid_if_its_archive_is_missing() {
        let dir = std::env::temp_dir().join(format!("arustio-xtask-{}", std::process::id()));
        fs::create_dir_all(&dir).expect("the test directory should be created");
        let settings = dir.join("rocksdb.toml");
        assert!(!is_configured(&settings));
        write(&settings, "ROCKSDB_COMPILE = \"1\"\n").expect("the configuration should be written");
        assert!(is_configured(&settings));
        write(&settings, &format!("ROCKSDB_LIB_DIR = {dir:?}\n"))
            .expect("the configuration should be written");
        assert!(!is_configured(&settings));
        fs::write(dir.join("librocksdb.a"), "").expect("the archive should be written");
        assert!(is_configured(&settings));
        fs::remove_dir_all(&dir).expect("the test directory should be removed");
    }
}

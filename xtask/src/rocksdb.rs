//! Selects the RocksDB that a build in this checkout links: a prebuilt library or the bundled source.
//!
//! RocksDB takes longer to compile than everything else combined. xtask therefore looks for a static
//! library, first the distribution's and then conda-forge's, and checks it by linking a small program.
//! It records its choice in a Cargo configuration file, because cargo would rebuild RocksDB whenever a
//! command with another choice followed.

use std::fs;
use std::path::{Path, PathBuf};

use anyhow::{Context as _, Result, bail, ensure};
use clap::ValueEnum;

use crate::shell::{BuildEnv, Cmd, conda_create, find_program};
use crate::{apt, files, workspace};

/// The RocksDB library to link.
#[derive(Debug, Clone, Copy, PartialEq, Eq, ValueEnum)]
pub(crate) enum RocksDb {
    /// The static library of the distribution or of conda-forge, if there is one
    Prebuilt,
    /// The bundled source, compiled locally
    Bundled,
}

/// A RocksDB version as `(major, minor)`.
type Version = (u32, u32);

/// The variable that makes `librocksdb-sys` compile its bundled source if it is `1` or `true`.
pub(crate) const COMPILE_VAR: &str = "ROCKSDB_COMPILE";
/// The variable that makes `librocksdb-sys` link the library in a directory otherwise.
const LIB_DIR_VAR: &str = "ROCKSDB_LIB_DIR";
/// The file that `.cargo/config.toml` includes, relative to the workspace root.
const CARGO_CONFIG: &str = "target/rocksdb.toml";
/// The name of the Debian and Ubuntu package that provides RocksDB.
pub(crate) const PACKAGE: &str = "librocksdb-dev";
const VERSION_HEADER: &str = "/usr/include/rocksdb/version.h";
/// The oldest RocksDB release that the server accepts.
const MIN_VERSION: Version = (9, 5);
/// The RocksDB release from whose header the Rust bindings are generated.
const BUNDLED_VERSION: Version = (11, 8);
/// The static libraries of the distribution that its RocksDB needs.
const SYSTEM_ARCHIVES: [&str; 6] = [
    "librocksdb.a",
    "libsnappy.a",
    "liblz4.a",
    "libzstd.a",
    "libz.a",
    "libbz2.a",
];
/// The packages of those libraries.
const SYSTEM_PACKAGES: [&str; 6] = [
    PACKAGE,
    "libsnappy-dev",
    "liblz4-dev",
    "libzstd-dev",
    "zlib1g-dev",
    "libbz2-dev",
];
/// conda-forge's RocksDB and the compression libraries that it refers to. Arustio uses only Zstandard.
/// The two have separate prefixes, because RocksDB's package requires a later Snappy, which has no
/// static library.
const CONDA_PACKAGES: [(&str, &str); 2] = [
    ("rocksdb", "rocksdb=11.8.1=*_default"),
    (
        "compression",
        "lz4-c-static=1.9.4 snappy=1.1.7 zlib=1.3.2 zstd-static=1.5.7",
    ),
];
/// A program that makes the linker resolve the dependencies of the library.
const PROBE: &str = "void *rocksdb_options_create(void); void rocksdb_open(void);
void *volatile functions[] = { rocksdb_options_create, rocksdb_open };
int main(void) { return !rocksdb_options_create(); }
";

/// Selects the library for the following cargo commands, and returns their environment.
pub(crate) fn select(preferred: RocksDb, build_dir: &Path) -> Result<BuildEnv> {
    let compile = vec![(COMPILE_VAR.to_owned(), "1".into())];
    if preferred == RocksDb::Bundled || is_source_requested() {
        return Ok(compile);
    }
    let dir = build_dir.join("rocksdb");
    let _lock = files::lock_dir(&dir)?;
    let config = workspace::root()?.join(CARGO_CONFIG);
    let found = system_library(&dir.join("system")).or_else(|system| {
        conda_library(&dir.join("conda-forge")).map_err(|conda| {
            format!("  the distribution's: {system:#}\n  conda-forge's: {conda:#}")
        })
    });
    match found {
        Ok(lib_dir) => {
            let lib_dir = serde_json::to_string(&lib_dir)?;
            let text = format!("env.{LIB_DIR_VAR} = {{ value = {lib_dir}, force = true }}\n");
            if files::read(&config).ok().as_ref() != Some(&text) {
                files::write(&config, &text)?;
            }
            Ok(BuildEnv::new())
        }
        Err(reasons) => {
            eprintln!(
                "setup: the first build compiles RocksDB, which takes about 17 minutes on two \
                 cores, because no prebuilt library is usable:\n{reasons}"
            );
            // This process has inherited the variable of a configuration that is now outdated.
            let is_outdated = fs::remove_file(&config).is_ok();
            Ok(if is_outdated { compile } else { Vec::new() })
        }
    }
}

/// Returns whether the user has selected the bundled source with [`COMPILE_VAR`].
pub(crate) fn is_source_requested() -> bool {
    std::env::var(COMPILE_VAR).is_ok_and(|value| value == "1" || value.eq_ignore_ascii_case("true"))
}

/// Returns whether [`PACKAGE`] is missing, and apt has a supported version of it.
pub(crate) fn is_installable() -> bool {
    let is_supported = |version: Option<String>| version.is_some_and(|it| is_supported_apt(&it));
    !Path::new(VERSION_HEADER).exists() && apt::candidate(PACKAGE).is_ok_and(is_supported)
}

/// Returns the license notices of the prebuilt libraries that [`select`] has chosen, if any.
pub(crate) fn prebuilt_notices() -> Result<String> {
    let config = files::read(&workspace::root()?.join(CARGO_CONFIG)).unwrap_or_default();
    let conda = workspace::build_dir()?.join("rocksdb/conda-forge");
    if is_source_requested() || config.is_empty() {
        return Ok(String::new());
    }
    let (dir, names) = if config.contains(conda.to_string_lossy().as_ref()) {
        let dir = conda.join("licenses");
        (dir.clone(), files::list(&dir)?)
    } else {
        let names = SYSTEM_PACKAGES.map(|name| Path::new(name).join("copyright"));
        (PathBuf::from("/usr/share/doc"), names.into())
    };
    let rule = "=".repeat(80);
    let notice = |name: &PathBuf| {
        let text = files::read(&dir.join(name)).ok()?;
        Some(format!("\n{rule}\n{}\n{rule}\n\n{text}", name.display()))
    };
    Ok(names.iter().filter_map(notice).collect())
}

/// Returns the path of the distribution's static library, or the reason why it is unusable.
pub(crate) fn find_system_library() -> Result<PathBuf> {
    let header = fs::read_to_string(VERSION_HEADER).ok();
    let header = header.context("it is not installed")?;
    let (major, minor) = header_version(&header).context("its version.h has no version")?;
    ensure!(
        is_supported((major, minor)),
        "it has version {major}.{minor}, but only 9.5 to 11.8 are supported"
    );
    find_archive(SYSTEM_ARCHIVES[0])
}

/// Prepares `dir` for linking the distribution's library, and returns the directory to search.
fn system_library(dir: &Path) -> Result<PathBuf> {
    find_system_library()?;
    let archives: Result<Vec<_>> = SYSTEM_ARCHIVES.into_iter().map(find_archive).collect();
    link_dir(dir, &archives?)
}

/// Installs conda-forge's library under `dir`, and returns the directory to search.
fn conda_library(dir: &Path) -> Result<PathBuf> {
    let (stamp, packages) = (dir.join("packages.txt"), format!("{CONDA_PACKAGES:?}"));
    if files::read(&stamp).ok().as_ref() != Some(&packages) {
        ensure!(
            find_program("micromamba").is_some(),
            "micromamba is not installed"
        );
        eprintln!("setup: installing RocksDB from conda-forge");
        files::empty_dir(dir.to_owned())?;
        for (name, packages) in CONDA_PACKAGES {
            let create = conda_create(&format!("--no-deps {packages}"))?;
            create.arg(dir.join(name)).run()?;
            copy_conda_licenses(&dir.join(name), &dir.join("licenses"))?;
        }
        files::write(&stamp, &packages)?;
    }
    let mut archives = vec![dir.join("rocksdb/lib/librocksdb.a")];
    let compression = ["snappy", "lz4", "zstd", "z"];
    archives.extend(compression.map(|name| dir.join(format!("compression/lib/lib{name}.a"))));
    link_dir(dir, &archives)
}

/// Copies the licenses of the packages in `prefix` from micromamba's cache to `to`.
fn copy_conda_licenses(prefix: &Path, to: &Path) -> Result<()> {
    files::create_dir(to)?;
    let records = prefix.join("conda-meta");
    for record in files::list(&records)? {
        let text = files::read(&records.join(&record))?;
        let package: serde_json::Value = serde_json::from_str(&text).unwrap_or_default();
        if let Some(dir) = package["extracted_package_dir"].as_str() {
            let licenses = Path::new(dir).join("info/licenses");
            if licenses.is_dir() {
                files::copy(&licenses, &to.join(record.with_extension("")))?;
            }
        }
    }
    Ok(())
}

/// Writes a linker script that replaces `-lrocksdb` with `archives` into a directory under `dir`, and
/// returns that directory. Fails unless the C compiler links a program with it.
fn link_dir(dir: &Path, archives: &[PathBuf]) -> Result<PathBuf> {
    let inputs = String::from_iter(archives.iter().map(|it| format!("\"{}\" ", it.display())));
    let (link_dir, log, stamp) = (dir.join("link"), dir.join("link.log"), dir.join("linked"));
    // The C++ library is static, because the compiler can be newer than the system's.
    let script = format!("GROUP({inputs}-l:libstdc++.a)\n");
    let key = format!("{script}{}", Cmd::new("cc").arg("--version").read()?);
    if files::read(&stamp).ok().as_ref() == Some(&key) {
        return Ok(link_dir);
    }
    files::write(&link_dir.join("librocksdb.so"), &script)?;
    let (source, probe) = (dir.join("probe.c"), dir.join("probe"));
    files::write(&source, PROBE)?;
    let link = Cmd::new("cc").arg(&source).arg("-o").arg(&probe);
    let link = link.arg("-L").arg(&link_dir);
    if link.words("-lrocksdb -lm").log_to(&log).run().is_err() {
        bail!("this C compiler cannot link it; see {}", log.display());
    }
    fs::remove_file(probe)?;
    files::write(&stamp, &key)?;
    Ok(link_dir)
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

/// Returns whether an apt version string, such as `9.10.0-1`, is a supported RocksDB release.
fn is_supported_apt(candidate: &str) -> bool {
    let mut numbers = candidate.split(['.', '-', '+']).map(str::parse);
    match (numbers.next(), numbers.next()) {
        (Some(Ok(major)), Some(Ok(minor))) => is_supported((major, minor)),
        _ => false,
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn only_supported_apt_versions_are_accepted() {
        for version in ["9.5.2-1", "9.10.0-1+b1", "11.8.1-1"] {
            assert!(is_supported_apt(version), "{version}");
        }
        for version in ["7.8.3-2", "9.4.1-2build1", "11.9.0-1", "(none)", ""] {
            assert!(!is_supported_apt(version), "{version}");
        }
    }

    #[test]
    fn the_version_is_parsed_from_the_header() {
        let header = "#pragma once\n#define ROCKSDB_MAJOR 7\n#define ROCKSDB_MINOR 8\n#define ROCKSDB_PATCH 3\n";
        assert_eq!(header_version(header), Some((7, 8)));
        assert_eq!(header_version("#pragma once"), None);
    }

    #[test]
    fn a_library_is_used_only_if_it_can_be_linked() {
        let dir = std::env::temp_dir().join(format!("arustio link {}", std::process::id()));
        let dir = files::empty_dir(dir).unwrap();
        let link = |name: &str, body: &str| {
            let (source, object) = (dir.join("library.c"), dir.join(name));
            let text = format!(
                "void missing(void); void rocksdb_options_create(void) {{}}
                 void rocksdb_open(void) {{ {body} }}"
            );
            files::write(&source, &text).unwrap();
            let compile = Cmd::new("cc").arg("-c").arg(source).arg("-o");
            compile.arg(&object).run().unwrap();
            link_dir(&dir, &[object])
        };
        assert_eq!(link("complete.o", "").unwrap(), dir.join("link"));
        let error = link("incomplete.o", "missing();").unwrap_err();
        assert!(error.to_string().contains("cannot link it"), "{error}");
        fs::remove_dir_all(dir).unwrap();
    }

    #[test]
    fn cargo_includes_the_recorded_choice_and_selects_no_library_itself() {
        let config = include_str!("../../.cargo/config.toml");
        assert!(config.contains(&format!("\"../{CARGO_CONFIG}\", optional = true")));
        assert!(!config.contains(LIB_DIR_VAR));
    }
}

//! Checks that each published package has complete metadata, contains only the expected files, and
//! builds from its archive. Nothing is uploaded.

use std::path::Path;
use std::time::{SystemTime, UNIX_EPOCH};

use anyhow::{Context as _, Result, bail};
use cargo_metadata::{Metadata, Package};

use crate::shell::{Cmd, human_size};
use crate::{build, workspace};

/// The files that cargo adds to every package.
const CARGO_FILES: [&str; 5] = [
    ".cargo_vcs_info.json",
    "Cargo.lock",
    "Cargo.toml",
    "Cargo.toml.orig",
    "LICENSE",
];
/// The directories that a package may contain: sources, tests with their data, and protocol files.
const ALLOWED_DIRS: [&str; 6] = [
    "benches/",
    "examples/",
    "proto/",
    "src/",
    "testdata/",
    "tests/",
];
const ALLOWED_FILES: [&str; 2] = ["README.md", "build.rs"];
const ALLOWED_EXTENSIONS: [&str; 9] = [
    "css",
    "html",
    "js",
    "md",
    "proptest-regressions",
    "proto",
    "rs",
    "svg",
    "txt",
];
/// The directory whose files may have any extension, because format samples are named after their
/// format.
const SAMPLES_DIR: &str = "testdata/";
/// The maximum size of a file in a published package, in bytes. A larger file was probably included
/// by accident.
const MAX_FILE_BYTES: u64 = 256 << 10;
/// The maximum number of keywords that crates.io accepts.
const MAX_KEYWORDS: usize = 5;

/// Runs `cargo package`, which builds each published package from its archive.
pub(super) fn verify() -> Result<()> {
    let metadata = workspace::members()?;
    let names = published(&metadata).flat_map(|package| ["--package", package.name.as_str()]);
    // Cargo caches each extracted package by its version and the path of the build directory. In a
    // directory that was used before, it would verify against the earlier sources.
    let run_id = SystemTime::now().duration_since(UNIX_EPOCH)?.as_nanos();
    let dir = metadata.target_directory.join(format!("package-{run_id}"));
    let package = Cmd::cargo("package --allow-dirty").args(names);
    let result = build::run(package.env("CARGO_BUILD_BUILD_DIR", dir.as_str()));
    let _not_created = std::fs::remove_dir_all(&dir);
    result
}

/// Checks the manifest and contents of every published package.
pub(super) fn check() -> Result<()> {
    let metadata = workspace::members()?;
    let mut findings = Vec::new();
    let mut count = 0;
    for package in published(&metadata) {
        count += 1;
        let name = package.name.as_str();
        let messages = check_manifest(package)
            .into_iter()
            .chain(check_contents(package)?);
        findings.extend(messages.map(|finding| format!("{name}: {finding}")));
    }
    for finding in &findings {
        eprintln!("package: {finding}");
    }
    if !findings.is_empty() {
        bail!(
            "{} findings in the packages that would be published",
            findings.len()
        );
    }
    println!("package: checked {count} packages, no findings");
    Ok(())
}

/// Returns the commands that build each published package's documentation with its docs.rs
/// features.
pub(super) fn docs(metadata: &Metadata) -> Vec<Cmd> {
    let docs = published(metadata).map(|package| {
        let doc = Cmd::cargo("doc --no-deps --package").arg(package.name.as_str());
        let doc = doc.args(docs_features(package));
        doc.env("RUSTDOCFLAGS", "-D warnings --cfg docsrs")
    });
    docs.collect()
}

pub(super) fn published(metadata: &Metadata) -> impl Iterator<Item = &Package> {
    let packages = metadata.packages.iter();
    packages.filter(|package| package.publish.as_ref().is_none_or(|to| !to.is_empty()))
}

fn docs_features(package: &Package) -> Vec<String> {
    let docs = &package.metadata["docs"]["rs"];
    let flag = |key: &str| docs[key].as_bool() == Some(true);
    let flags = ["all-features", "no-default-features"].into_iter();
    let mut args: Vec<String> = flags
        .filter(|key| flag(key))
        .map(|key| format!("--{key}"))
        .collect();
    let features = docs["features"].as_array().into_iter().flatten();
    let features: Vec<&str> = features.filter_map(|feature| feature.as_str()).collect();
    if !features.is_empty() {
        args.extend(["--features".to_owned(), features.join(",")]);
    }
    args
}

/// Returns a finding for each manifest field that is missing or unsuitable for publishing.
fn check_manifest(package: &Package) -> Vec<String> {
    let keywords = package.keywords.len();
    let checks = [
        (
            package.description.is_some(),
            "the manifest has no description",
        ),
        (package.license.is_some(), "the manifest has no license"),
        (
            package.rust_version.is_some(),
            "the manifest has no rust-version",
        ),
        (
            !package.categories.is_empty(),
            "the manifest has no categories",
        ),
        (
            (1..=MAX_KEYWORDS).contains(&keywords),
            "the manifest needs 1 to 5 keywords",
        ),
        (package.readme.is_some(), "the package has no README.md"),
        // The project has no permanent URL, so a link would point to its current host. The
        // registry links to the documentation by itself.
        (
            [
                &package.repository,
                &package.homepage,
                &package.documentation,
            ]
            .iter()
            .all(|url| url.is_none()),
            "the manifest must not set `repository`, `homepage` or `documentation`",
        ),
        (
            !package.metadata["docs"]["rs"].is_null(),
            "the manifest has no [package.metadata.docs.rs] section to select its features",
        ),
    ];
    let failed = checks.into_iter().filter(|(passed, _)| !passed);
    failed.map(|(_, message)| message.to_owned()).collect()
}

/// Returns findings about the files that `cargo package` would include.
fn check_contents(package: &Package) -> Result<Vec<String>> {
    let list = Cmd::cargo("package --list --allow-dirty --quiet --package");
    let list = list.arg(package.name.as_str()).read()?;
    let dir = package
        .manifest_path
        .parent()
        .context("the manifest path has no parent directory")?;
    let mut findings: Vec<String> = list
        .lines()
        .filter_map(|file| check_file(file, dir.as_std_path()))
        .collect();
    for needed in ["LICENSE", "README.md", "Cargo.toml"] {
        if !list.lines().any(|file| file == needed) {
            findings.push(format!("{needed} is missing from the package"));
        }
    }
    Ok(findings)
}

/// Returns a finding if `file` is not allowed in a package or is too large.
fn check_file(file: &str, dir: &Path) -> Option<String> {
    if CARGO_FILES.contains(&file) {
        return None;
    }
    if !is_allowed_file(file) {
        return Some(format!("{file} does not belong in the package"));
    }
    let size = std::fs::metadata(dir.join(file)).map_or(0, |found| found.len());
    (size > MAX_FILE_BYTES).then(|| format!("{file} is too large ({})", human_size(size)))
}

fn is_allowed_file(file: &str) -> bool {
    let suffix = Path::new(file)
        .extension()
        .and_then(|suffix| suffix.to_str());
    let known = suffix.is_some_and(|suffix| ALLOWED_EXTENSIONS.contains(&suffix));
    let known = known || file.starts_with(SAMPLES_DIR);
    let hidden = file.split('/').any(|part| part.starts_with('.'));
    let in_allowed_location =
        ALLOWED_DIRS.iter().any(|dir| file.starts_with(dir)) || ALLOWED_FILES.contains(&file);
    known && in_allowed_location && !hidden
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn packages_may_contain_sources_but_not_stray_files() {
        for file in ["src/lib.rs", "tests/x/y.rs", "testdata/a.hex", "build.rs"] {
            assert!(is_allowed_file(file), "{file}");
        }
        for file in [
            "notes.txt",
            "src/.swp.rs",
            "src/core",
            "target/x.rs",
            "src/a.orig",
        ] {
            assert!(!is_allowed_file(file), "{file}");
        }
    }

    #[test]
    fn published_packages_build_their_docs_with_their_docs_rs_features() {
        let metadata = workspace::members().expect("cargo should be able to read the workspace");
        let shown: Vec<String> = docs(&metadata).iter().map(Cmd::to_string).collect();
        let client = shown.iter().find(|line| line.contains(" arustio-client "));
        assert!(
            client.is_some_and(|line| line.ends_with("--all-features")),
            "{shown:?}"
        );
        assert!(
            !shown.iter().any(|line| line.contains("arustio-testkit")),
            "{shown:?}"
        );
    }
}

//! Lint rules for manifests: members inherit their version and lints from the workspace.

use std::collections::{BTreeMap, BTreeSet};

use toml::Table;

use super::Finding;
use crate::source::Source;

/// The keys that every member must inherit from `[workspace.package]`.
const INHERITED: [&str; 4] = ["version", "edition", "license", "rust-version"];

/// The workspace members that may have their own lint table, because they print, read the clock and
/// start threads, which the workspace's lints forbid.
const OWN_LINTS: [&str; 9] = [
    "benches/Cargo.toml",
    "crates/arustio-cli/Cargo.toml",
    "crates/dev/chaos/Cargo.toml",
    "crates/dev/devtools/Cargo.toml",
    "crates/dev/fake-s3/Cargo.toml",
    "crates/dev/integration-tests/Cargo.toml",
    "crates/dev/testkit/Cargo.toml",
    "examples/Cargo.toml",
    "xtask/Cargo.toml",
];

/// The manifests of packages that are not workspace members. The fuzz targets need a nightly
/// compiler, DataFusion takes too long to build, and the Python module needs Python.
const NON_MEMBERS: [&str; 3] = [
    "crates/arustio-python/Cargo.toml",
    "examples/datafusion/Cargo.toml",
    "proto/fuzz/Cargo.toml",
];

const PYTHON_LOCK_FILE: &str = "crates/arustio-python/Cargo.lock";

pub(super) fn workspace_tables(sources: &[Source]) -> Vec<Finding> {
    let manifests = sources.iter().filter(|source| {
        source.path.ends_with("/Cargo.toml") && !NON_MEMBERS.contains(&source.path.as_str())
    });
    manifests.flat_map(manifest).collect()
}

/// Checks that the Python crate has the workspace's version, and locks the dependencies that they
/// share to the versions that the workspace is tested with.
pub(super) fn python_versions(sources: &[Source]) -> Vec<Finding> {
    let find = |path| sources.iter().find(|source| source.path == path);
    let (Some(root), Some(python)) = (find("Cargo.lock"), find(PYTHON_LOCK_FILE)) else {
        return Vec::new();
    };
    let mut expected = locked_versions(root);
    if let Some(version) = expected.get("arustio-client").cloned() {
        expected.insert("arustio-python".to_owned(), version);
    }
    let mut findings = Vec::new();
    for (name, versions) in locked_versions(python) {
        let Some(expected) = expected.get(&name) else {
            continue;
        };
        findings.extend(versions.difference(expected).map(|version| {
            let message = format!(
                "{name} has version {version}, but the workspace has {expected:?}; copy the \
                 workspace's Cargo.lock here and run `cargo update --workspace`"
            );
            Finding::new(python, 1, message)
        }));
    }
    findings
}

/// Returns the versions of each package in a `Cargo.lock`.
fn locked_versions(lock_file: &Source) -> BTreeMap<String, BTreeSet<String>> {
    let table = lock_file.text.parse::<Table>().unwrap_or_default();
    let packages = table.get("package").and_then(toml::Value::as_array);
    let mut versions: BTreeMap<String, BTreeSet<String>> = BTreeMap::new();
    for package in packages.into_iter().flatten() {
        let field = |key| Some(package.get(key)?.as_str()?.to_owned());
        if let (Some(name), Some(version)) = (field("name"), field("version")) {
            versions.entry(name).or_default().insert(version);
        }
    }
    versions
}

fn manifest(source: &Source) -> Vec<Finding> {
    let Ok(table) = source.text.parse::<Table>() else {
        return vec![Finding::new(source, 1, "the manifest is not valid TOML")];
    };
    let package = table.get("package").and_then(|package| package.as_table());
    let missing = INHERITED
        .iter()
        .filter(|key| !package.is_some_and(|package| from_workspace(package.get(**key))));
    let mut findings: Vec<_> = missing
        .map(|key| Finding::new(source, 1, format!("`{key}.workspace = true` is missing")))
        .collect();
    let lints = table.get("lints").and_then(|lints| lints.as_table());
    let shared = lints.is_some_and(|lints| {
        lints
            .get("workspace")
            .is_some_and(|value| value.as_bool() == Some(true))
    });
    let own = lints.is_some() && OWN_LINTS.contains(&source.path.as_str());
    if !(shared || own) {
        findings.push(Finding::new(
            source,
            1,
            "`[lints] workspace = true` is missing",
        ));
    }
    findings
}

fn from_workspace(value: Option<&toml::Value>) -> bool {
    value
        .and_then(|value| value.get("workspace"))
        .is_some_and(|value| value.as_bool() == Some(true))
}

//! The feature matrix: builds and tests each package with only the features that it enables itself.

use anyhow::Result;
use cargo_metadata::{Metadata, Package, TargetKind};

use super::package;
use crate::shell::Cmd;
use crate::{build, suite, workspace};

pub(super) fn check() -> Result<()> {
    let commands = standalone_checks(&workspace::members()?);
    commands.into_iter().try_for_each(build::run)
}

/// Runs the tests of every `shards`-th published package, starting at the index `shard`.
pub(super) fn test_standalone(shard: usize, shards: usize) -> Result<()> {
    let metadata = workspace::members()?;
    for package in package::published(&metadata).skip(shard).step_by(shards) {
        let tests = suite::rust_tests(&[format!("--package={}", package.name)])?;
        suite::run_and_summarize(tests)?;
    }
    Ok(())
}

/// Returns the commands that compile each library separately, so that it cannot rely on features
/// that other packages enable. If a library's default features enable optional code, it is
/// also compiled with `--no-default-features`, and with each of several default features alone.
fn standalone_checks(metadata: &Metadata) -> Vec<Cmd> {
    let mut libraries: Vec<_> = metadata
        .packages
        .iter()
        .filter(|package| is_library(package))
        .collect();
    libraries.sort_by(|a, b| a.name.cmp(&b.name));
    let mut commands = Vec::new();
    for package in libraries {
        let check = Cmd::cargo("check --package").arg(package.name.as_str());
        commands.push(check.clone());
        if has_default_optional_deps(package) {
            let minimal = check.arg("--no-default-features");
            commands.push(minimal.clone());
            let defaults = package.features.get("default");
            for feature in defaults.filter(|all| all.len() > 1).into_iter().flatten() {
                commands.push(minimal.clone().arg("--features").arg(feature));
            }
        }
    }
    commands
}

fn has_default_optional_deps(package: &Package) -> bool {
    let mut names = vec!["default"];
    while let Some(feature) = names.pop() {
        let enabled = package.features.get(feature).into_iter().flatten();
        for one in enabled {
            if one.starts_with("dep:") || one.contains('/') {
                return true;
            }
            names.push(one);
        }
    }
    false
}

fn is_library(package: &Package) -> bool {
    let is_dev_only = package.publish.as_ref().is_some_and(Vec::is_empty);
    !is_dev_only && !workspace::targets(package, TargetKind::Lib).is_empty()
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn each_store_backend_compiles_alone_and_is_part_of_the_client() {
        let metadata = workspace::members().unwrap();
        let checks = standalone_checks(&metadata);
        let checks: Vec<_> = checks.iter().map(Cmd::to_string).collect();
        for backend in ["azure", "gcs", "hf", "s3"] {
            let flags = format!("arustio-ufs --no-default-features --features {backend}");
            assert!(checks.iter().any(|it| it.ends_with(&flags)), "{checks:#?}");
        }
        for package in ["arustio-client", "arustio-cli", "arustio-server"] {
            assert_eq!(store_features(package), "azure,gcs,hf,http-client,s3");
        }
    }

    #[test]
    fn a_user_of_the_client_can_turn_off_azure_gcs_and_the_hub() {
        let features = store_features("arustio-client --no-default-features");
        assert_eq!(features, "http-client,s3");
    }

    fn store_features(selection: &str) -> String {
        let tree = Cmd::cargo("tree --edges normal --invert arustio-ufs --depth 0 --format {f} -p");
        tree.words(selection).read().unwrap().trim().to_owned()
    }
}

//! `cargo xtask test -p CRATE`: runs all tests of one crate, in whichever package they are.
//!
//! The manifest of `arustio-integration-tests` lists the crates that each of its targets tests.
//!
//! Every cargo command here selects the whole workspace. `--package` would enable different
//! features in the dependencies and recompile most of them.

use std::collections::BTreeMap;
use std::path::Path;

use anyhow::{Context as _, Result, bail};
use cargo_metadata::{Message, Metadata, Package, TargetKind};
use serde::Deserialize as _;

use crate::progress;
use crate::setup::{self, BuildEnv};
use crate::shell::Cmd;
use crate::{stores, suite, workspace};

const INTEGRATION_PACKAGE: &str = "arustio-integration-tests";
/// The table under `package.metadata` that holds the [`TestedCrates`].
const TABLE: &str = "tested-crates";

/// Maps each test target of [`INTEGRATION_PACKAGE`] to the crates that it tests.
type TestedCrates = BTreeMap<String, Vec<String>>;

/// Runs the unit, integration and doc tests of the crate `name` whose names contain `filter`.
pub(crate) fn run(name: &str, filter: Option<&str>) -> Result<()> {
    let metadata = workspace::members()?;
    let Some(package) = workspace::find(&metadata, name) else {
        let mut names: Vec<_> = metadata.packages.iter().map(|p| p.name.as_str()).collect();
        names.sort_unstable();
        bail!("there is no crate {name}; use one of: {}", names.join(", "));
    };
    let env = &[setup::ensure_build_tools()?, suite::threads()].concat();
    let library = workspace::targets(package, TargetKind::Lib).pop();
    if library.is_some_and(|library| library.test) {
        run_library_tests(package, filter, env)?;
    }
    let targets = target_flags(package, &tested_crates(&metadata)?);
    if !targets.is_empty() {
        let tests = Cmd::cargo("test --workspace").words(&targets.join(" "));
        run_command(tests.args(filter), env)?;
    }
    if library.is_some_and(|library| library.doctest) {
        run_command(doc_tests(&metadata, package).args(filter), env)?;
    }
    Ok(())
}

/// Returns a message for each integration test target that belongs to no crate, and for each
/// target or crate in the mapping that does not exist.
pub(crate) fn check(metadata: &Metadata) -> Result<Vec<String>> {
    findings(metadata, &tested_crates(metadata)?)
}

fn findings(metadata: &Metadata, tested: &TestedCrates) -> Result<Vec<String>> {
    let targets = workspace::targets(integration_package(metadata)?, TargetKind::Test);
    let table = format!("[package.metadata.{TABLE}] of {INTEGRATION_PACKAGE}");
    let mut findings = Vec::new();
    for name in targets.iter().map(|target| &target.name) {
        if tested.get(name).is_none_or(Vec::is_empty) {
            findings.push(format!(
                "the test target {name} belongs to no crate; add it to {table}"
            ));
        }
    }
    for (name, crates) in tested {
        if !targets.iter().any(|target| target.name == *name) {
            findings.push(format!("{table} lists the unknown test target {name}"));
        }
        for name in crates {
            if workspace::find(metadata, name).is_none() {
                findings.push(format!("{table} lists the unknown crate {name}"));
            }
        }
    }
    Ok(findings)
}

fn integration_package(metadata: &Metadata) -> Result<&Package> {
    workspace::find(metadata, INTEGRATION_PACKAGE)
        .with_context(|| format!("the workspace has no package {INTEGRATION_PACKAGE}"))
}

fn tested_crates(metadata: &Metadata) -> Result<TestedCrates> {
    TestedCrates::deserialize(&integration_package(metadata)?.metadata[TABLE]).with_context(|| {
        format!("[package.metadata.{TABLE}] of {INTEGRATION_PACKAGE} must contain lists of crates")
    })
}

/// Returns the cargo flags that select the tests of `package`, except those of its library.
fn target_flags(package: &Package, tested: &TestedCrates) -> Vec<String> {
    let kinds = [
        (TargetKind::Bin, "--bin"),
        (TargetKind::Example, "--example"),
        (TargetKind::Test, "--test"),
    ];
    let mut flags = Vec::new();
    for (kind, flag) in kinds {
        let targets = workspace::targets(package, kind).into_iter();
        let targets = targets.filter(|target| target.test);
        flags.extend(targets.map(|target| format!("{flag} {}", target.name)));
    }
    for (target, crates) in tested {
        let needs_emulators = target == stores::TEST_TARGET;
        if !needs_emulators && crates.iter().any(|name| name == package.name.as_str()) {
            flags.push(format!("--test {target}"));
        }
    }
    flags
}

/// Builds the unit tests of all libraries and runs those of `package`. Cargo cannot select one
/// library of a workspace, so this function starts the test binary itself.
fn run_library_tests(package: &Package, filter: Option<&str>, env: &BuildEnv) -> Result<()> {
    let build = Cmd::cargo("test --workspace --lib --no-run");
    eprintln!("$ {build}");
    progress::build(build.clone(), env)?;
    let messages = build.words("--quiet --message-format=json");
    let messages = messages.quiet_env(env).read()?;
    let binary = Message::parse_stream(messages.as_bytes()).find_map(|message| match message {
        Ok(Message::CompilerArtifact(artifact))
            if artifact.package_id == package.id && artifact.profile.test =>
        {
            artifact.executable
        }
        _ => None,
    });
    let binary =
        binary.with_context(|| format!("cargo built no unit tests for {}", package.name))?;
    let tests = Cmd::new(binary).current_dir(package_dir(package));
    run_command(tests.args(filter), env)
}

/// Returns the command that runs the doc tests of `package`. The name of a doc test starts with
/// the path of its file, so those of the other packages are skipped by their directories.
fn doc_tests(metadata: &Metadata, package: &Package) -> Cmd {
    let mut command = Cmd::cargo("test --workspace --doc --quiet --");
    for other in &metadata.packages {
        let is_library = !workspace::targets(other, TargetKind::Lib).is_empty();
        if is_library && other.id != package.id {
            let dir = package_dir(other);
            let dir = dir.strip_prefix(&metadata.workspace_root).unwrap_or(dir);
            command = command.arg("--skip").arg(dir.join("src/"));
        }
    }
    command
}

fn package_dir(package: &Package) -> &Path {
    let manifest = package.manifest_path.as_std_path();
    manifest.parent().expect("a manifest is in a directory")
}

fn run_command(command: Cmd, env: &BuildEnv) -> Result<()> {
    eprintln!("$ {command}");
    command.quiet_env(env).run()
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn crate_gets_its_own_targets_and_its_integration_targets() {
        let metadata = workspace::members().unwrap();
        let tested = tested_crates(&metadata).unwrap();
        let flags = |name| target_flags(workspace::find(&metadata, name).unwrap(), &tested);
        assert_eq!(flags("arustio-fake-s3"), ["--test s3_server"]);
        assert_eq!(flags("arustio-devtools"), ["--example chaos"]);
        assert_eq!(flags("xtask"), ["--bin xtask"]);
        let client = flags("arustio-client");
        let has = |flag: &str| client.iter().any(|other| other == flag);
        assert!(has("--test servers") && has("--test library"), "{client:?}");
        assert!(!has("--test programs"), "{client:?}");
    }

    #[test]
    fn unassigned_targets_and_unknown_names_are_reported() {
        let metadata = workspace::members().unwrap();
        let mut tested = tested_crates(&metadata).unwrap();
        assert_eq!(findings(&metadata, &tested).unwrap(), [""; 0]);
        tested.remove("library");
        tested.insert("mount".into(), Vec::new());
        tested.insert("typo".into(), vec!["arustio-typo".into()]);
        let found = findings(&metadata, &tested).unwrap();
        let expected = [
            "library belongs to no crate",
            "mount belongs to no crate",
            "unknown test target typo",
            "unknown crate arustio-typo",
        ];
        assert_eq!(found.len(), expected.len(), "{found:?}");
        for (finding, text) in found.iter().zip(expected) {
            assert!(finding.contains(text), "{finding}");
        }
    }
}

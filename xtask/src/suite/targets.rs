//! Finds the test binaries that `cargo test` would run, so that several can run at a time, and divides
//! their tests into the quick run and the rest.

use std::cmp::Reverse;
use std::fs;

use anyhow::{Context as _, Result};
use cargo_metadata::{Artifact, Message, Metadata, TargetKind};

use crate::shell::Cmd;
use crate::workspace;

/// The packages that the quick run does not compile. None of them is part of the product.
pub(crate) const SLOW_PACKAGES: [&str; 5] = [
    "arustio-benches",
    "arustio-chaos",
    "arustio-devtools",
    "arustio-examples",
    "arustio-model",
];
const INTEGRATION_PACKAGE: &str = "arustio-integration-tests";
/// The only target of that package that the quick run compiles.
const QUICK_TARGET: &str = "programs";
/// The tests of that target in the quick run. They use the CLI, a FUSE mount, the S3 endpoint and the
/// library, on real processes.
const QUICK_FILTERS: [&str; 5] = [
    "cli::basic_usage::",
    "cli::fuse_status::",
    "cli::getting_started::",
    "cli::s3_keys::",
    "cli::saved_input::",
];

/// A selection of the workspace's tests.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(super) enum Part {
    /// The crates' own tests, and a few integration tests of each interface.
    Quick,
    /// The tests that [`Part::Quick`] omits.
    Rest,
    All,
}

impl Part {
    /// Returns the arguments with which this part runs the test binary of a target, or `None` if it
    /// does not run it.
    fn arguments(self, package: &str, target: &str, is_bin: bool) -> Option<Vec<&'static str>> {
        let is_integration = package == INTEGRATION_PACKAGE;
        let is_slow =
            is_integration || SLOW_PACKAGES.contains(&package) || is_bin && package != "xtask";
        match self {
            Self::Quick if is_integration && target == QUICK_TARGET => Some(QUICK_FILTERS.into()),
            Self::Rest if is_integration && target == QUICK_TARGET => {
                Some(QUICK_FILTERS.map(|filter| ["--skip", filter]).concat())
            }
            Self::Quick => (!is_slow).then(Vec::new),
            Self::Rest => is_slow.then(Vec::new),
            Self::All => Some(Vec::new()),
        }
    }
}

/// Builds `part` of the tests of the command `cargo_test`. Returns a name and a command for each test
/// binary, and unless the part is the quick one, for the documentation tests.
pub(super) fn build(cargo_test: Cmd, part: Part) -> Result<Vec<(String, Cmd)>> {
    let metadata = workspace::members()?;
    let mut build = cargo_test.clone();
    if part == Part::Quick {
        build = build.args(quick_selection(&metadata));
    }
    let build = build.words("--no-run --message-format=json-render-diagnostics");
    let mut commands = test_binaries(&build.read()?, &metadata, part)?;
    if part != Part::Quick {
        commands.push(("documentation".to_owned(), cargo_test.arg("--doc")));
    }
    Ok(commands)
}

/// Returns the arguments that make `cargo test --workspace` compile only the quick run.
fn quick_selection(metadata: &Metadata) -> Vec<&str> {
    let mut arguments = vec!["--lib", "--bin", "xtask"];
    arguments.extend(SLOW_PACKAGES.iter().flat_map(|name| ["--exclude", name]));
    for package in &metadata.packages {
        for target in workspace::targets(package, TargetKind::Test) {
            let quick = Part::Quick.arguments(&package.name, &target.name, false);
            arguments.extend(quick.iter().flat_map(|_| ["--test", target.name.as_str()]));
        }
    }
    arguments
}

/// Returns the commands that run `part` with the test binaries in cargo's JSON `messages`. The largest
/// binaries take longest, so they come first.
fn test_binaries(messages: &str, metadata: &Metadata, part: Part) -> Result<Vec<(String, Cmd)>> {
    let mut binaries = Vec::new();
    for message in Message::parse_stream(messages.as_bytes()) {
        if let Message::CompilerArtifact(Artifact {
            executable: Some(binary),
            manifest_path,
            package_id,
            profile,
            target,
            ..
        }) = message?
            && profile.test
            && let package = &metadata[&package_id].name
            && let Some(arguments) = part.arguments(package, &target.name, target.is_bin())
        {
            let file = fs::metadata(&binary).with_context(|| format!("cannot read {binary}"))?;
            let package_dir = manifest_path.parent().context("a manifest has no parent")?;
            // The test harness reports durations only as an unstable option.
            let env = [
                ("CARGO_MANIFEST_DIR".to_owned(), package_dir.into()),
                ("RUSTC_BOOTSTRAP".to_owned(), "1".into()),
            ];
            let command = Cmd::new(binary)
                .words("-Zunstable-options --report-time")
                .args(arguments)
                .current_dir(package_dir.as_std_path())
                .quiet_env(&env);
            binaries.push((file.len(), (target.name, command)));
        }
    }
    binaries.sort_by_key(|(size, _)| Reverse(*size));
    Ok(binaries.into_iter().map(|(_, command)| command).collect())
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn every_test_is_in_either_the_quick_run_or_the_rest() {
        for package in workspace::members().unwrap().packages {
            for target in &package.targets {
                let of = |part: Part| part.arguments(&package.name, &target.name, target.is_bin());
                match (of(Part::Quick), of(Part::Rest)) {
                    (Some(all), None) | (None, Some(all)) => assert!(all.is_empty()),
                    (quick, rest) => {
                        let skipped = quick.unwrap().join(" --skip ");
                        assert_eq!(rest.unwrap().join(" "), format!("--skip {skipped}"));
                    }
                }
            }
        }
    }

    #[test]
    fn every_quick_filter_names_a_module() {
        let tests = workspace::root().unwrap();
        let tests = tests.join("crates/dev/integration-tests/tests");
        for filter in QUICK_FILTERS {
            let file = filter.trim_end_matches(':').replace("::", "/") + ".rs";
            assert!(tests.join(file).is_file(), "{filter}");
        }
    }
}

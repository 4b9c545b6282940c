//! Finds the test binaries that `cargo test` would run, so that several can run at a time.

use std::cmp::Reverse;
use std::fs;

use anyhow::{Context as _, Result};
use cargo_metadata::{Artifact, Message};

use crate::shell::Cmd;

/// Builds the tests of the command `cargo_test`, and returns a command for each test binary,
/// followed by one for the documentation tests.
pub(super) fn build(cargo_test: Cmd) -> Result<Vec<Cmd>> {
    let build = cargo_test
        .clone()
        .words("--no-run --message-format=json-render-diagnostics");
    let mut commands = test_binaries(&build.read()?)?;
    commands.push(cargo_test.arg("--doc"));
    Ok(commands)
}

/// Returns the commands that run the test binaries in cargo's JSON `messages`. The largest binaries
/// take longest, so they come first.
fn test_binaries(messages: &str) -> Result<Vec<Cmd>> {
    let mut binaries = Vec::new();
    for message in Message::parse_stream(messages.as_bytes()) {
        if let Message::CompilerArtifact(Artifact {
            executable: Some(binary),
            manifest_path,
            profile,
            ..
        }) = message?
            && profile.test
        {
            let file = fs::metadata(&binary).with_context(|| format!("cannot read {binary}"))?;
            let package_dir = manifest_path.parent().context("a manifest has no parent")?;
            let command = Cmd::new(binary)
                .current_dir(package_dir.as_std_path())
                .quiet_env(&[("CARGO_MANIFEST_DIR".to_owned(), package_dir.into())]);
            binaries.push((file.len(), command));
        }
    }
    binaries.sort_by_key(|(size, _)| Reverse(*size));
    Ok(binaries.into_iter().map(|(_, command)| command).collect())
}

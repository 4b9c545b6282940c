//! Checks spelling with [typos](https://github.com/crate-ci/typos).
//!
//! The version is pinned, because a newer dictionary would fail unchanged files. It is installed into
//! the build directory on first use: from its prebuilt Python wheel if possible, else from source.

use std::path::{Path, PathBuf};

use anyhow::Result;

use crate::shell::Cmd;
use crate::workspace;

const TYPOS_VERSION: &str = "1.53.0";

/// Fails if any file has a misspelled or British word.
pub(crate) fn run() -> Result<()> {
    let root = workspace::root()?;
    Cmd::new(install_typos()?)
        .words("--format brief --config")
        .arg(root.join("xtask/typos.toml"))
        .run()?;
    println!("spelling: no problems found");
    Ok(())
}

/// Returns the path of the `typos` spell checker, and installs it first if it is missing.
fn install_typos() -> Result<PathBuf> {
    let build_dir = workspace::build_dir(&workspace::members()?);
    let prefix = build_dir.join(format!("typos-{TYPOS_VERSION}"));
    let binary = prefix.join("bin/typos");
    if !binary.exists() && install_wheel(&prefix).is_err() {
        eprintln!("spelling: pip cannot install typos; compiling it instead");
        Cmd::cargo("install --locked typos-cli --version")
            .arg(TYPOS_VERSION)
            .arg("--root")
            .arg(&prefix)
            .run()?;
    }
    Ok(binary)
}

fn install_wheel(prefix: &Path) -> Result<()> {
    Cmd::new("python3")
        .words("-m pip install --quiet --only-binary :all: --upgrade --target")
        .arg(prefix)
        .arg(format!("typos=={TYPOS_VERSION}"))
        .run()
}

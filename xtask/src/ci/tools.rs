//! Checks that need a third-party tool or toolchain.
//!
//! Tool versions are pinned, so that a new release cannot fail unchanged files. Each tool is
//! installed into the build directory on first use, prebuilt if possible.

use std::path::{Path, PathBuf};

use anyhow::Result;

use crate::shell::{Cmd, Exit, conda_create, find_program};
use crate::workspace;

const ACTIONLINT_VERSION: &str = "1.7.12";
const CARGO_DENY_VERSION: &str = "0.19.0";
const LYCHEE_VERSION: &str = "0.23.0";
const MDBOOK_VERSION: &str = "0.5.2";
const TYPOS_VERSION: &str = "1.54.1";
const MIN_RUST_VERSION: &str = env!("CARGO_PKG_RUST_VERSION");
/// How long the download of the advisory database may take, in seconds. It usually takes a few.
const ADVISORY_FETCH_TIMEOUT: &str = "60";

/// Checks for misspelled and British words with [typos](https://github.com/crate-ci/typos).
pub(super) fn check_spelling() -> Result<()> {
    let typos = install("typos", TYPOS_VERSION, |prefix| {
        let wheel = Cmd::new("python3")
            .words("-m pip install --quiet --only-binary :all: --upgrade --target")
            .arg(prefix)
            .arg(format!("typos=={TYPOS_VERSION}"));
        let source = cargo_install("typos-cli", TYPOS_VERSION, prefix);
        wheel.run().or_else(|_| source.print_and_run())
    })?;
    Cmd::new(typos)
        .words("--format brief --config xtask/typos.toml")
        .current_dir(&workspace::root()?)
        .print_and_run()
}

/// Checks the GitHub Actions workflows with [actionlint](https://github.com/rhysd/actionlint).
pub(super) fn check_workflows() -> Result<()> {
    let actionlint = install("actionlint", ACTIONLINT_VERSION, |prefix| {
        if find_program("micromamba").is_some() || find_program("go").is_none() {
            return from_conda("actionlint", ACTIONLINT_VERSION, prefix);
        }
        let module = format!("github.com/rhysd/actionlint/cmd/actionlint@v{ACTIONLINT_VERSION}");
        let go = Cmd::new("go").args(["install", &module]);
        let env = [("GOBIN".into(), prefix.join("bin").into())];
        go.quiet_env(&env).print_and_run()
    })?;
    let root = workspace::root()?;
    Cmd::new(actionlint).current_dir(&root).print_and_run()
}

/// Checks the licenses, sources and bans of `deny.toml`.
pub(super) fn check_dependencies() -> Result<()> {
    deny("bans licenses sources")
}

/// Checks the dependencies for security advisories. This downloads the RustSec database, so the
/// result can change without a commit.
pub(super) fn check_advisories() -> Result<()> {
    let fetch = Cmd::new("timeout")
        .arg(ADVISORY_FETCH_TIMEOUT)
        .arg(cargo_deny()?)
        .words("fetch db")
        .current_dir(&workspace::root()?);
    if fetch.print_and_run().is_err() {
        return Err(Exit::unsupported("the RustSec advisory database is unreachable").into());
    }
    deny("advisories")
}

/// Runs the `checks` of cargo-deny on the workspace and on the Python crate.
fn deny(checks: &str) -> Result<()> {
    let root = workspace::root()?;
    for manifest in [root.join("Cargo.toml"), workspace::python_manifest()?] {
        Cmd::new(cargo_deny()?)
            .arg("--manifest-path")
            .arg(manifest)
            .words("--locked --workspace check --config")
            .arg(root.join("deny.toml"))
            .words(checks)
            .print_and_run()?;
    }
    Ok(())
}

fn cargo_deny() -> Result<PathBuf> {
    install_rust_tool("cargo-deny", CARGO_DENY_VERSION)
}

pub(super) fn lychee() -> Result<PathBuf> {
    install_rust_tool("lychee", LYCHEE_VERSION)
}

pub(super) fn mdbook() -> Result<PathBuf> {
    install_rust_tool("mdbook", MDBOOK_VERSION)
}

/// Returns the path of a tool that has the same name on conda-forge and crates.io.
fn install_rust_tool(name: &str, version: &str) -> Result<PathBuf> {
    install(name, version, |prefix| {
        if find_program("micromamba").is_some() {
            return from_conda(name, version, prefix);
        }
        cargo_install(name, version, prefix).print_and_run()
    })
}

/// Runs the README's two commands with the Cargo and Rust of the manifest's `rust-version`.
pub(super) fn check_min_rust_version() -> Result<()> {
    let cargo = min_cargo()?;
    let inherited = std::env::var_os("PATH").unwrap_or_default();
    let dirs = cargo.parent().map(Path::to_owned).into_iter();
    let path = std::env::join_paths(dirs.chain(std::env::split_paths(&inherited)))?;
    let env = [
        ("PATH".into(), path),
        (
            "CARGO_TARGET_DIR".into(),
            workspace::target_dir()?.join("msrv").into(),
        ),
    ];
    for command in ["xtask demo", "xtask test"] {
        Cmd::new(&cargo)
            .words(command)
            .quiet_env(&env)
            .print_and_run()?;
    }
    Ok(())
}

/// Returns the Cargo of the manifest's `rust-version`, and installs it unless it is the default.
fn min_cargo() -> Result<PathBuf> {
    if let Some(cargo) = find_program("cargo") {
        let version = Cmd::new(&cargo).arg("--version").read()?;
        if version.starts_with(&format!("cargo {MIN_RUST_VERSION}.")) {
            return Ok(cargo);
        }
    }
    install("cargo", MIN_RUST_VERSION, |prefix| {
        from_conda("rust", MIN_RUST_VERSION, prefix)
    })
}

/// Returns the path of the tool `name`. If it is missing, calls `installer` first, which installs
/// it into the `bin` subdirectory of a prefix.
fn install(
    name: &str,
    version: &str,
    installer: impl FnOnce(&Path) -> Result<()>,
) -> Result<PathBuf> {
    let prefix = workspace::build_dir()?.join(format!("{name}-{version}"));
    let binary = prefix.join("bin").join(name);
    if !binary.exists() {
        installer(&prefix)?;
    }
    Ok(binary)
}

fn from_conda(package: &str, version: &str, prefix: &Path) -> Result<()> {
    let create = conda_create(&format!("{package}={version}"))?;
    create.arg(prefix).print_and_run()
}

fn cargo_install(package: &str, version: &str, prefix: &Path) -> Cmd {
    let install = Cmd::cargo("install --locked").args([package, "--version", version]);
    install.arg("--root").arg(prefix)
}

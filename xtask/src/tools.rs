//! Checks that need a third-party tool or toolchain: `cargo xtask workflows`, `audit` and `msrv`.
//!
//! Tool versions are pinned, so that a new release cannot fail unchanged files. Each tool is
//! installed into the build directory on first use: from conda-forge if `micromamba` is available,
//! and otherwise from source.

use std::path::{Path, PathBuf};

use anyhow::Result;

use crate::shell::{Cmd, Exit, find_program};
use crate::{python, setup, workspace};

const ACTIONLINT_VERSION: &str = "1.7.12";
const CARGO_DENY_VERSION: &str = "0.19.0";
const MIN_RUST_VERSION: &str = env!("CARGO_PKG_RUST_VERSION");

/// Checks the GitHub Actions workflows with [actionlint](https://github.com/rhysd/actionlint).
pub(crate) fn check_workflows() -> Result<()> {
    if let Some(reason) = actionlint_unavailable()? {
        return Err(Exit::needs_user(reason).into());
    }
    let actionlint = install("actionlint", ACTIONLINT_VERSION, |prefix| {
        let module = format!("github.com/rhysd/actionlint/cmd/actionlint@v{ACTIONLINT_VERSION}");
        let go = Cmd::new("go").args(["install", &module]);
        go.quiet_env(&[("GOBIN".into(), prefix.join("bin").into())])
    })?;
    Cmd::new(actionlint)
        .current_dir(&workspace::root()?)
        .run()?;
    println!("workflows: no problems found");
    Ok(())
}

/// Returns the reason why [`check_workflows`] cannot run on this machine, if there is one.
pub(crate) fn actionlint_unavailable() -> Result<Option<&'static str>> {
    let available = prefix("actionlint", ACTIONLINT_VERSION)?
        .join("bin/actionlint")
        .exists()
        || ["micromamba", "go"]
            .into_iter()
            .any(|name| find_program(name).is_some());
    Ok((!available).then_some("actionlint cannot be installed; install micromamba or Go first"))
}

/// Checks the dependencies against `deny.toml`. This downloads the RustSec advisory database, so
/// the result can change without a commit.
pub(crate) fn audit() -> Result<()> {
    let cargo_deny = install("cargo-deny", CARGO_DENY_VERSION, |prefix| {
        let cargo = Cmd::cargo("install --locked cargo-deny --version");
        cargo.args([CARGO_DENY_VERSION, "--root"]).arg(prefix)
    })?;
    for check in deny_commands(&Cmd::new(cargo_deny), "")? {
        eprintln!("$ {check}");
        check.run()?;
    }
    Ok(())
}

/// Returns the commands that run the `checks` of `cargo_deny` on the workspace and on the Python
/// crate. Without `checks`, they run all of them.
pub(crate) fn deny_commands(cargo_deny: &Cmd, checks: &str) -> Result<Vec<Cmd>> {
    let root = workspace::root()?;
    let commands = [root.join("Cargo.toml"), python::manifest()?].map(|manifest| {
        let check = cargo_deny.clone().arg("--manifest-path").arg(manifest);
        let check = check.words("check --config").arg(root.join("deny.toml"));
        check.words(checks)
    });
    Ok(commands.into())
}

/// Checks that the workspace compiles with the `rust-version` of its manifest.
pub(crate) fn check_min_rust_version() -> Result<()> {
    let env = setup::ensure_build_tools()?;
    Cmd::new("rustup")
        .words("toolchain install --profile minimal --no-self-update")
        .arg(MIN_RUST_VERSION)
        .run()?;
    // Only the compiler is the old one. `.cargo/config.toml` needs a current cargo, but it does not
    // apply to projects that depend on these crates.
    let rustc = Cmd::new("rustup").args(["which", "--toolchain", MIN_RUST_VERSION, "rustc"]);
    let check = Cmd::cargo("check --locked --workspace --all-features");
    let check = check.env("RUSTC", rustc.read()?.trim());
    eprintln!("$ {check}");
    check.quiet_env(&env).run()
}

/// Returns the path of the tool `name`, and installs it first if it is missing. `from_source`
/// returns the command that compiles it into the `bin` subdirectory of a prefix.
fn install(name: &str, version: &str, from_source: impl Fn(&Path) -> Cmd) -> Result<PathBuf> {
    let prefix = prefix(name, version)?;
    let binary = prefix.join("bin").join(name);
    if !binary.exists() {
        eprintln!("installing {name} {version} into {}", prefix.display());
        let conda = Cmd::new("micromamba")
            .words("create --yes --quiet --channel conda-forge --prefix")
            .arg(&prefix)
            .arg(format!("{name}={version}"));
        conda.run().or_else(|_| from_source(&prefix).run())?;
    }
    Ok(binary)
}

fn prefix(name: &str, version: &str) -> Result<PathBuf> {
    Ok(workspace::build_dir(&workspace::members()?).join(format!("{name}-{version}")))
}

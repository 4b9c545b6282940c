//! Builds `examples/outside`, the application that the end-to-end test runs.
//!
//! It is not a workspace member. This module copies it to a separate directory and builds it as a
//! user of the library would. That build uses none of the workspace's lints, profiles or features,
//! but it uses the lock file, so that nothing has to be downloaded. The tools that only the server
//! needs are hidden from it.

use std::os::unix::fs::PermissionsExt as _;
use std::path::{Path, PathBuf};
use std::{env, fs};

use anyhow::{Context as _, Result};

use crate::shell::{BuildEnv, Cmd};
use crate::workspace;

/// The name of the example package that is built outside the workspace.
const EXTERNAL_PACKAGE: &str = "outside";
const CLIENT_PATH_PLACEHOLDER: &str = "@ARUSTIO_CLIENT@";

/// Builds the package and returns the path of its binary.
pub(crate) fn build() -> Result<PathBuf> {
    let root = workspace::root()?;
    let dir = workspace::target_dir()?.join(EXTERNAL_PACKAGE);
    let package = dir.join("package");
    copy_package(&root, &package).context("cannot copy the package in examples/outside")?;
    let mut env = hide_server_tools(&dir.join("hidden-tools"))?;
    // In a build directory of its own, this build does not block those of the workspace.
    let build_dir = workspace::build_dir()?.join(EXTERNAL_PACKAGE).join("build");
    env.push(("CARGO_BUILD_BUILD_DIR".into(), build_dir.into()));
    Cmd::cargo("build --manifest-path")
        .arg(package.join("Cargo.toml"))
        .arg("--target-dir")
        .arg(dir.join("target"))
        .quiet_env(&env)
        .print_and_run()?;
    Ok(dir.join("target").join("debug").join(EXTERNAL_PACKAGE))
}

/// Returns an environment in which `protoc`, the C++ compiler and libclang are unusable. Programs
/// that always fail are created in `dir` to shadow the real ones.
fn hide_server_tools(dir: &Path) -> Result<BuildEnv> {
    fs::create_dir_all(dir)?;
    for name in ["protoc", "c++"] {
        let script = format!("#!/bin/sh\necho 'arustio-client must not need {name}' >&2\nexit 1\n");
        fs::write(dir.join(name), script)?;
        fs::set_permissions(dir.join(name), fs::Permissions::from_mode(0o755))?;
    }
    let path = env::var_os("PATH").unwrap_or_default();
    let path = env::join_paths([dir.to_owned()].into_iter().chain(env::split_paths(&path)))?;
    Ok(vec![
        ("PATH".into(), path),
        ("PROTOC".into(), dir.join("protoc").into()),
        ("CXX".into(), dir.join("c++").into()),
        ("LIBCLANG_PATH".into(), dir.into()),
    ])
}

/// Copies the external package to `package`, with the path of `arustio-client` filled into its
/// manifest. Also copies the workspace's lock file, from which cargo removes the unused entries.
fn copy_package(root: &Path, package: &Path) -> Result<()> {
    let from = root.join("examples").join(EXTERNAL_PACKAGE);
    fs::create_dir_all(package.join("src"))?;
    let library = root.join("crates").join("arustio-client");
    let manifest = fs::read_to_string(from.join("Cargo.toml.in"))?;
    let manifest = manifest.replace(CLIENT_PATH_PLACEHOLDER, &library.to_string_lossy());
    fs::write(package.join("Cargo.toml"), manifest)?;
    fs::copy(
        from.join("src").join("main.rs"),
        package.join("src").join("main.rs"),
    )?;
    fs::copy(root.join("Cargo.lock"), package.join("Cargo.lock"))?;
    Ok(())
}

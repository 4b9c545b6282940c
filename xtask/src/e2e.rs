//! `cargo xtask e2e`: runs the end-to-end test, including an application built outside the
//! workspace.
//!
//! The test itself is `arustio-e2e` in `arustio-devtools`. This module does the part that needs
//! cargo: it copies `examples/outside`, which is not a workspace member, to a separate directory
//! and builds it as a user of the library would. That build uses none of the workspace's lints,
//! profiles or features, but it uses the lock file, so that nothing has to be downloaded. The
//! tools that only the server needs are hidden from it.

use std::ffi::OsString;
use std::os::unix::fs::PermissionsExt as _;
use std::path::{Path, PathBuf};
use std::{env, fs};

use anyhow::{Context as _, Result};
use clap::Args;

use crate::programs::{self, Profile, S3};
use crate::setup::BuildEnv;
use crate::shell::Cmd;
use crate::workspace;

const E2E: (&str, &str) = ("arustio-devtools", "arustio-e2e");
/// The name of the example package that is built outside the workspace.
const EXTERNAL_PACKAGE: &str = "outside";
const CLIENT_PATH_PLACEHOLDER: &str = "@ARUSTIO_CLIENT@";

/// Run the end-to-end test.
#[derive(Debug, Args)]
pub(crate) struct E2e {
    /// Use 1,500 files instead of 20,000
    #[arg(long)]
    small: bool,
    /// The S3 server to use: the built-in one or MinIO
    #[arg(long, value_enum, default_value_t = S3::Builtin)]
    s3: S3,
    /// Run each process in its own network namespace, with its own address (needs root)
    #[arg(long)]
    netns: bool,
    /// Use this directory tree as test data instead of cargo's cached crate sources
    #[arg(long)]
    tree: Option<PathBuf>,
    /// The build profile; `dev` reuses the test build
    #[arg(long, value_enum, default_value_t = Profile::Release)]
    profile: Profile,
    /// Only compile the application that is built outside the workspace
    #[arg(long)]
    no_run: bool,
}

impl E2e {
    pub(crate) fn run(&self) -> Result<()> {
        let external_binary = build_external_package()?;
        if self.no_run {
            return Ok(());
        }
        programs::build_and_exec(E2E, self.profile, self.flags(&external_binary))
    }

    fn flags(&self, external_binary: &Path) -> Vec<OsString> {
        let mut flags: Vec<OsString> = vec!["--s3".into(), self.s3.name().into()];
        flags.extend(["--outside".into(), external_binary.into()]);
        if self.small {
            flags.push("--small".into());
        }
        if self.netns {
            flags.push("--netns".into());
        }
        if let Some(tree) = &self.tree {
            flags.extend(["--tree".into(), tree.into()]);
        }
        flags
    }
}

/// Builds the external example package and returns the path of its binary.
fn build_external_package() -> Result<PathBuf> {
    let root = workspace::root()?;
    let dir = target_dir()?.join(EXTERNAL_PACKAGE);
    let package = dir.join("package");
    copy_package(&root, &package).context("cannot copy the package in examples/outside")?;
    let build = Cmd::cargo("build --manifest-path")
        .arg(package.join("Cargo.toml"))
        .arg("--target-dir")
        .arg(dir.join("target"));
    eprintln!("$ {build}");
    let env = hide_server_tools(&dir.join("hidden-tools"))?;
    build.quiet_env(&env).run()?;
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

fn target_dir() -> Result<PathBuf> {
    let metadata = workspace::members()?;
    Ok(metadata.target_directory.into_std_path_buf())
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

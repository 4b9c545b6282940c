//! Queries cargo for the workspace's directories, packages and targets.

use std::path::{Path, PathBuf};

use anyhow::{Context as _, Result};
use cargo_metadata::{CargoOpt, Metadata, MetadataCommand, Package, Target, TargetKind};

/// The directory of the Python package, relative to the workspace root.
pub(crate) const PYTHON_DIR: &str = "crates/arustio-python";

/// Returns the workspace root, regardless of the directory that `cargo xtask` was started in.
pub(crate) fn root() -> Result<PathBuf> {
    let manifest = std::env::var_os("CARGO_MANIFEST_DIR")
        .context("CARGO_MANIFEST_DIR is not set; run this program as `cargo xtask`")?;
    let root = Path::new(&manifest)
        .parent()
        .context("the xtask package has no parent directory")?;
    Ok(root.to_owned())
}

/// Returns the metadata of the workspace members only. This is fast, because it does not resolve
/// dependencies.
pub(crate) fn members() -> Result<Metadata> {
    let mut command = MetadataCommand::new();
    command.current_dir(root()?).no_deps();
    command.exec().context("cargo cannot read the workspace")
}

/// Returns the metadata with all dependencies resolved and all features enabled.
pub(crate) fn resolved() -> Result<Metadata> {
    let mut command = MetadataCommand::new();
    command.current_dir(root()?).features(CargoOpt::AllFeatures);
    command.exec().context("cargo cannot resolve the workspace")
}

/// Returns the path of the Python crate's manifest.
pub(crate) fn python_manifest() -> Result<PathBuf> {
    Ok(root()?.join(PYTHON_DIR).join("Cargo.toml"))
}

/// Returns the resolved metadata of the Python crate, which is a workspace of its own.
pub(crate) fn resolved_python() -> Result<Metadata> {
    let mut command = MetadataCommand::new();
    command.manifest_path(python_manifest()?);
    command.other_options(["--locked".to_owned()]);
    command.exec().context(
        "cargo cannot resolve the Python crate; if its lock file is outdated, run `cargo update \
         --workspace` in crates/arustio-python",
    )
}

/// Returns the package called `name`.
pub(crate) fn find<'a>(metadata: &'a Metadata, name: &str) -> Result<&'a Package> {
    metadata
        .packages
        .iter()
        .find(|package| package.name.as_str() == name)
        .with_context(|| format!("the workspace has no package {name}"))
}

/// Returns a package's targets of the given kind, sorted by name.
pub(crate) fn targets(package: &Package, kind: TargetKind) -> Vec<&Target> {
    let mut targets: Vec<_> = package
        .targets
        .iter()
        .filter(|target| target.kind.contains(&kind))
        .collect();
    targets.sort_by(|a, b| a.name.cmp(&b.name));
    targets
}

/// Returns cargo's target directory.
pub(crate) fn target_dir() -> Result<PathBuf> {
    Ok(members()?.target_directory.into_std_path_buf())
}

/// Returns cargo's directory for intermediate build files, which defaults to the target directory.
pub(crate) fn build_dir() -> Result<PathBuf> {
    let metadata = members()?;
    let dir = metadata.build_directory;
    Ok(dir.unwrap_or(metadata.target_directory).into())
}

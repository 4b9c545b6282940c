//! Gathers the facts that the layering rules need from cargo and from the source files.

use std::collections::BTreeMap;

use anyhow::{Context as _, Result};
use cargo_metadata::{DependencyKind, Metadata, Package};

use super::table::{Names, Table};
use crate::shell::Cmd;
use crate::source::{self, Source};
use crate::workspace;

#[derive(Debug, Default)]
pub(super) struct Facts {
    pub(super) packages: Vec<Member>,
    /// Every package that is built for the host platform, including development dependencies.
    pub(super) built: Names,
    /// Maps each package in the `only_through` table of `layers.toml` to the packages that directly
    /// depend on it. That table limits which direct dependents a package is allowed to have.
    pub(super) dependents: BTreeMap<String, Names>,
    pub(super) mentions: Vec<Mention>,
}

#[derive(Debug, Default)]
pub(super) struct Member {
    pub(super) name: String,
    pub(super) dependencies: Vec<Dependency>,
    /// The names of the member's transitive normal dependencies, with all features enabled.
    /// Excludes the member itself.
    pub(super) tree: Names,
}

#[derive(Debug, Clone, Default)]
pub(super) struct Dependency {
    pub(super) name: String,
    pub(super) internal: bool,
    pub(super) normal: bool,
    pub(super) features: Vec<String>,
}

/// A source line that refers to an external package whose use is restricted to certain files.
#[derive(Debug, Clone)]
pub(super) struct Mention {
    pub(super) package: String,
    pub(super) outside: String,
    pub(super) path: String,
    pub(super) line: usize,
}

pub(super) fn gather(table: &Table) -> Result<Facts> {
    let resolved = workspace::resolved()?;
    let members = resolved.workspace_packages();
    let python = workspace::resolved_python()?;
    let packages: Vec<_> = members
        .iter()
        .chain(&python.workspace_packages())
        .map(|package| member(package, &members))
        .collect::<Result<_>>()?;
    let mut built = Names::new();
    for metadata in [&resolved, &python] {
        let manifest = metadata.workspace_root.join("Cargo.toml");
        built.extend(tree(
            manifest.as_str(),
            "--workspace --edges normal,build,dev",
        )?);
    }
    let sources = source::read_all()?;
    Ok(Facts {
        packages,
        built,
        dependents: table
            .only_through
            .keys()
            .map(|name| (name.clone(), dependents(&resolved, name)))
            .collect(),
        mentions: table
            .named
            .iter()
            .flat_map(|rule| {
                mentions(
                    &sources,
                    &rule.package,
                    member_dir(&members, &rule.package),
                    &rule.outside,
                )
            })
            .collect(),
    })
}

fn member(package: &Package, members: &[&Package]) -> Result<Member> {
    let mut tree = tree(
        package.manifest_path.as_str(),
        &format!("--package {} --edges normal,no-proc-macro", package.name),
    )?;
    tree.remove(package.name.as_str());
    let dependencies = package.dependencies.iter().map(|dependency| Dependency {
        name: dependency.name.clone(),
        internal: members
            .iter()
            .any(|member| member.name.as_str() == dependency.name),
        normal: dependency.kind != DependencyKind::Development,
        features: dependency.features.clone(),
    });
    Ok(Member {
        name: package.name.to_string(),
        dependencies: dependencies.collect(),
        tree,
    })
}

/// Runs `cargo tree` on `manifest` with `args` and all features enabled, and returns the package
/// names for the host platform.
fn tree(manifest: &str, args: &str) -> Result<Names> {
    let command = Cmd::cargo("tree --quiet --all-features --prefix none --format {p}").words(args);
    let lines = command
        .args(["--manifest-path", manifest])
        .read()
        .context("cannot get the dependency tree from cargo")?;
    Ok(lines
        .lines()
        .filter_map(|line| line.split_whitespace().next())
        .map(str::to_owned)
        .collect())
}

fn dependents(resolved: &Metadata, name: &str) -> Names {
    let nodes = resolved.resolve.iter().flat_map(|resolve| &resolve.nodes);
    let matching = nodes.filter(|node| {
        node.dependencies
            .iter()
            .any(|id| resolved[id].name.as_str() == name)
    });
    matching
        .map(|node| resolved[&node.id].name.to_string())
        .collect()
}

/// Returns a member's directory relative to the workspace root, with a trailing slash.
fn member_dir(members: &[&Package], name: &str) -> Option<String> {
    let package = members
        .iter()
        .find(|package| package.name.as_str() == name)?;
    let root = workspace::root().ok()?;
    let dir = package
        .manifest_path
        .parent()?
        .as_std_path()
        .strip_prefix(root)
        .ok()?;
    Some(format!("{}/", dir.to_str()?))
}

fn mentions(sources: &[Source], package: &str, dir: Option<String>, outside: &str) -> Vec<Mention> {
    let Some(dir) = dir else {
        return Vec::new();
    };
    let files = sources
        .iter()
        .filter(|source| source.path.starts_with(&dir) && source.is_rust());
    let lines = files.flat_map(|source| source.code_lines().map(move |line| (source, line)));
    let matching = lines.filter(|(_, line)| refers_to_package(line.text, outside));
    matching
        .map(|(source, line)| Mention {
            package: package.to_owned(),
            outside: outside.to_owned(),
            path: source.path.clone(),
            line: line.number,
        })
        .collect()
}

/// Returns whether `line` contains a Rust path that starts with `package`. For example,
/// `raft::Config` matches but `crate::raft::Config` does not.
pub(super) fn refers_to_package(line: &str, package: &str) -> bool {
    let found = |(at, _): (usize, &str)| {
        let before = line[..at].chars().next_back();
        let after = &line[at + package.len()..];
        let is_start =
            before.is_none_or(|c| !(c.is_alphanumeric() || c == '_' || c == ':' || c == '"'));
        is_start
            && (after.starts_with("::")
                || (line.trim_start().starts_with("use ") && after.starts_with(';')))
    };
    line.match_indices(package).any(found)
}

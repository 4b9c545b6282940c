//! Collects the license notices of the third-party code that is linked into the binaries.
//!
//! The notices come from the crates' own sources, including the C and C++ libraries that they
//! bundle. A text that several crates share is printed once.

use std::collections::{BTreeMap, BTreeSet};
use std::fs;
use std::path::Path;

use anyhow::{Context as _, Result};
use cargo_metadata::{Metadata, Package};

use crate::shell::Cmd;
use crate::{files, workspace};

pub(crate) const FILE_NAME: &str = "THIRD-PARTY-LICENSES";
const NOTICE_PREFIXES: [&str; 5] = ["LICENSE", "COPYING", "COPYRIGHT", "NOTICE", "UNLICENSE"];
const INTRODUCTION: &str = "\
The Arustio binaries contain the Rust standard library (MIT OR Apache-2.0) and
the crates below. Where a crate or a library that it bundles offers a choice of
licenses, all of them are reproduced, and Arustio uses the permissive one.
";

/// Returns the text of [`FILE_NAME`] for the binaries.
pub(super) fn collect() -> Result<String> {
    render(linked_crates(binaries_tree())?, &[workspace::resolved()?])
}

/// Returns the text of [`FILE_NAME`] for the binaries and the Python module.
pub(crate) fn collect_for_wheel() -> Result<String> {
    let module_tree = Cmd::cargo("tree --manifest-path").arg(workspace::python_manifest()?);
    let mut linked = linked_crates(binaries_tree())?;
    linked.extend(linked_crates(module_tree)?);
    let workspaces = [workspace::resolved()?, workspace::resolved_python()?];
    render(linked, &workspaces)
}

/// Returns a list of the `linked` crates, followed by their notices.
fn render(mut linked: BTreeSet<String>, workspaces: &[Metadata]) -> Result<String> {
    let mut text = format!("{INTRODUCTION}\n");
    let mut users_by_notice: BTreeMap<String, Vec<String>> = BTreeMap::new();
    for package in workspaces
        .iter()
        .flat_map(|metadata| &metadata.packages)
        .filter(|package| package.source.is_some())
    {
        let name = format!("{} v{}", package.name, package.version);
        if !linked.remove(&name) {
            continue;
        }
        let license = package.license.as_deref();
        let license = license.with_context(|| format!("{name} does not declare a license"))?;
        text += &format!("{name}: {license}\n");
        let notices = notices(package)?;
        if notices.is_empty() {
            text += "    This crate includes no license file.\n";
            for author in &package.authors {
                text += &format!("    Author: {author}\n");
            }
        }
        for (file, notice) in notices {
            users_by_notice
                .entry(notice)
                .or_default()
                .push(format!("{name}: {file}"));
        }
    }
    let mut sections: Vec<_> = users_by_notice.into_iter().collect();
    sections.sort_by(|(_, a), (_, b)| a.cmp(b));
    let rule = "=".repeat(80);
    for (notice, users) in sections {
        text += &format!("\n{rule}\n{}\n{rule}\n\n{notice}\n", users.join("\n"));
    }
    Ok(text)
}

fn binaries_tree() -> Cmd {
    Cmd::cargo("tree -p arustio-cli -p arustio-server")
}

/// Returns `NAME vVERSION` for each crate that the `cargo tree` command `tree` selects. `cargo
/// metadata` would also count the features that only tests enable.
fn linked_crates(tree: Cmd) -> Result<BTreeSet<String>> {
    let tree = tree
        .words("--prefix none --edges normal,no-proc-macro")
        .read()?;
    let names = tree.lines().map(|line| line.trim_end_matches(" (*)"));
    Ok(names.map(str::to_owned).collect())
}

/// Returns the relative path and the text of each license file of `package`.
fn notices(package: &Package) -> Result<Vec<(String, String)>> {
    let dir = package.manifest_path.parent();
    let dir = dir
        .context("the manifest path has no parent directory")?
        .as_std_path();
    let mut notices = Vec::new();
    for file in files::list(dir)?.iter().filter(|file| is_notice(file)) {
        let bytes = fs::read(dir.join(file))?;
        let notice = String::from_utf8_lossy(&bytes).replace('\r', "");
        notices.push((
            file.display().to_string(),
            notice.trim_matches('\n').to_owned(),
        ));
    }
    Ok(notices)
}

fn is_notice(file: &Path) -> bool {
    let name = file
        .file_name()
        .unwrap_or_default()
        .to_string_lossy()
        .to_uppercase();
    NOTICE_PREFIXES
        .iter()
        .any(|prefix| name.starts_with(prefix))
        && !name.ends_with(".RS")
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn notices_cover_bundled_libraries_but_not_test_dependencies() {
        let text = collect().unwrap();
        for expected in [
            "\ntokio v",
            ": rocksdb/LICENSE.Apache\n",
            ": zstd/LICENSE\n",
        ] {
            assert!(text.contains(expected), "{expected}");
        }
        for unexpected in ["\nproptest v", "\nprotox v", "\narustio-"] {
            assert!(!text.contains(unexpected), "{unexpected}");
        }
    }
}

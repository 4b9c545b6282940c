//! Reads the workspace's text files for the lint rules.
//!
//! This is not a Rust parser. It recognizes only comments at the start of a line, which are the
//! only kind that the style guide allows, and leaves the rest to the compiler and clippy.

use std::fs;
use std::path::Path;

use anyhow::{Context as _, Result};

use crate::workspace;

/// The directories that contain the project's own files.
const SOURCE_DIRS: [&str; 10] = [
    "crates", "proto", "benches", "examples", "xtask", "docs", "deploy", ".ci", ".cargo", ".github",
];
const EXTENSIONS: [&str; 14] = [
    "rs", "py", "pyi", "toml", "lock", "proto", "md", "sh", "yml", "yaml", "txt", "html", "css",
    "js",
];

/// A text file. Its path is relative to the workspace root and uses forward slashes.
#[derive(Debug, Clone)]
pub(crate) struct Source {
    pub(crate) path: String,
    pub(crate) text: String,
}

/// A line of text with its 1-based line number.
#[derive(Debug, Clone, Copy)]
pub(crate) struct Line<'a> {
    pub(crate) number: usize,
    pub(crate) text: &'a str,
}

impl Source {
    pub(crate) fn is_rust(&self) -> bool {
        self.path.ends_with(".rs")
    }

    /// Returns whether the first line marks the file as generated.
    pub(crate) fn is_generated(&self) -> bool {
        self.text
            .lines()
            .next()
            .is_some_and(|line| line.contains(concat!("@", "generated")))
    }

    /// Returns the last component of the file's path.
    pub(crate) fn file_name(&self) -> &str {
        self.path.rsplit('/').next().unwrap_or(&self.path)
    }

    pub(crate) fn lines(&self) -> impl DoubleEndedIterator<Item = Line<'_>> {
        let lines: Vec<_> = self.text.lines().enumerate().collect();
        lines.into_iter().map(|(index, text)| Line {
            number: index + 1,
            text,
        })
    }

    /// Returns the lines that are neither blank nor comments.
    pub(crate) fn code_lines(&self) -> impl Iterator<Item = Line<'_>> {
        let mut in_block = false;
        self.lines().filter(move |line| {
            let text = line.text.trim();
            let comment = in_block || text.starts_with("//") || text.starts_with("/*");
            in_block = (in_block || text.starts_with("/*")) && !text.contains("*/");
            !comment && !text.is_empty()
        })
    }
}

/// The names of git-ignored entries to skip: build output, virtual environments and benchmark
/// results.
const IGNORED: [&str; 3] = ["target", ".venv", "results"];

/// Reads all of the project's text files, sorted by path.
pub(crate) fn read_all() -> Result<Vec<Source>> {
    let root = workspace::root()?;
    let mut sources = Vec::new();
    for dir in SOURCE_DIRS {
        let dir = root.join(dir);
        if dir.is_dir() {
            read_tree(&root, &dir, &mut sources)?;
        }
    }
    for entry in fs::read_dir(&root).context("cannot read the workspace")? {
        read_file(&root, &entry?.path(), &mut sources)?;
    }
    sources.sort_by(|a, b| a.path.cmp(&b.path));
    Ok(sources)
}

fn read_tree(root: &Path, dir: &Path, sources: &mut Vec<Source>) -> Result<()> {
    let entries = fs::read_dir(dir).with_context(|| format!("cannot read {}", dir.display()))?;
    for entry in entries {
        let path = entry?.path();
        let name = path.file_name().unwrap_or_default();
        match path.is_dir() {
            _ if IGNORED.iter().any(|ignored| name == *ignored) => {}
            true => read_tree(root, &path, sources)?,
            false => read_file(root, &path, sources)?,
        }
    }
    Ok(())
}

fn read_file(root: &Path, path: &Path, sources: &mut Vec<Source>) -> Result<()> {
    let known = path
        .extension()
        .and_then(|suffix| suffix.to_str())
        .is_some_and(|suffix| EXTENSIONS.contains(&suffix));
    let is_under = |dir| path.starts_with(root.join(dir));
    let included = known || is_under(".ci") || is_under("deploy");
    if !included || !path.is_file() {
        return Ok(());
    }
    // Skip unreadable files, which may be deleted or saved concurrently, instead of failing.
    let Ok(text) = fs::read_to_string(path) else {
        return Ok(());
    };
    let relative = path
        .strip_prefix(root)
        .context("the file is outside the workspace")?;
    let path = relative.to_string_lossy().replace('\\', "/");
    sources.push(Source { path, text });
    Ok(())
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn comments_and_blank_lines_are_not_code() {
        let text =
            "//! Head.\n\nfn f() {} // tail\n/* one */\n/*\nlong\n*/\nfn g() {}\n    /// doc\n";
        let source = Source {
            path: "a/b.rs".to_owned(),
            text: text.to_owned(),
        };
        let code: Vec<_> = source.code_lines().map(|line| line.number).collect();
        assert_eq!(code, [3, 8]);
        assert_eq!(source.file_name(), "b.rs");
    }
}

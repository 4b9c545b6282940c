//! Lint rules that check one file at a time.

use super::Finding;
use crate::source::{Line, Source};

/// The maximum number of code lines in a file. About half of this is a comfortable size.
const MAX_FILE_LINES: usize = 800;

/// The library packages, whose public traits are interfaces between components. The other packages
/// only combine them.
const LIBRARIES: [&str; 12] = [
    "crates/arustio-types/",
    "proto/",
    "crates/arustio-frames/",
    "crates/arustio-auth/",
    "crates/arustio-ufs/",
    "crates/arustio-meta/",
    "crates/arustio-block/",
    "crates/arustio-client-core/",
    "crates/arustio-meta-client/",
    "crates/arustio-block-client/",
    "crates/arustio-client/",
    "crates/arustio-fuse/",
];

/// The packages that use `deny(unsafe_code)` instead of `forbid(unsafe_code)`. Each has one module
/// that needs `unsafe` to map memory, take ownership of a raw descriptor or access a Python buffer.
const MAY_BE_UNSAFE: [&str; 5] = [
    "crates/arustio-block/",
    "crates/arustio-client-core/",
    "crates/arustio-block-client/",
    "crates/arustio-fuse/",
    "crates/arustio-python/",
];

fn rust_sources(sources: &[Source]) -> impl Iterator<Item = &Source> {
    sources
        .iter()
        .filter(|source| source.is_rust() && !source.is_generated())
}

/// Checks that every Rust file starts with a non-empty `//!` header.
pub(super) fn headers(sources: &[Source]) -> Vec<Finding> {
    let missing = rust_sources(sources).filter(|source| !has_header(source));
    missing
        .map(|source| Finding::new(source, 1, "the file has no `//!` header that describes it"))
        .collect()
}

fn has_header(source: &Source) -> bool {
    let mut lines = source.lines().map(|line| line.text.trim());
    let before = |text: &&str| {
        text.is_empty() || *text == "//!" || is_plain_comment(text) || text.starts_with("#!")
    };
    lines
        .find(|text| !before(text))
        .is_some_and(|text| text.starts_with("//!"))
}

fn is_plain_comment(text: &str) -> bool {
    text.starts_with("//") && !text.starts_with("///") && !text.starts_with("//!")
}

/// Checks that no Rust file has more than [`MAX_FILE_LINES`] code lines. Files named `tests.rs` are
/// exempt.
pub(super) fn file_lengths(sources: &[Source]) -> Vec<Finding> {
    let mut findings = Vec::new();
    for source in rust_sources(sources).filter(|source| source.file_name() != "tests.rs") {
        let lines = source.code_lines().count();
        if lines > MAX_FILE_LINES {
            findings.push(Finding::new(
                source,
                1,
                format!("the file has {lines} code lines; the maximum is {MAX_FILE_LINES}"),
            ));
        }
    }
    findings
}

/// Checks that every to-do or fix-me marker references an issue, so that it is not forgotten.
pub(super) fn untracked_todos(sources: &[Source]) -> Vec<Finding> {
    const MARKERS: [&str; 2] = [concat!("TO", "DO"), concat!("FIX", "ME")];
    let mut findings = Vec::new();
    for source in sources
        .iter()
        .filter(|source| !source.path.ends_with(".md"))
    {
        let marked = source
            .lines()
            .filter(|line| MARKERS.iter().any(|marker| has_word(line.text, marker)));
        let untracked = marked.filter(|line| !references_issue(line.text));
        findings.extend(untracked.map(|line| {
            Finding::new(
                source,
                line.number,
                "this marker must reference an issue, as in (#12)",
            )
        }));
    }
    findings
}

fn has_word(text: &str, word: &str) -> bool {
    text.split(|c: char| !(c.is_alphanumeric() || c == '_'))
        .any(|found| found == word)
}

fn references_issue(text: &str) -> bool {
    text.split('#')
        .skip(1)
        .any(|rest| rest.starts_with(|c: char| c.is_ascii_digit()))
}

/// Checks that every public trait of a library documents its guarantees in a `# Contract` section.
pub(super) fn contracts(sources: &[Source]) -> Vec<Finding> {
    let mut findings = Vec::new();
    for source in rust_sources(sources).filter(|source| {
        LIBRARIES
            .iter()
            .any(|library| source.path.starts_with(library))
    }) {
        let lines: Vec<_> = source.lines().collect();
        for (index, line) in lines.iter().enumerate() {
            let Some(name) = trait_name(line.text) else {
                continue;
            };
            if !documentation(&lines[..index]).any(|text| text == "/// # Contract") {
                let message = format!("the trait {name} has no `# Contract` section");
                findings.push(Finding::new(source, line.number, message));
            }
        }
    }
    findings
}

fn trait_name(text: &str) -> Option<&str> {
    let rest = text.trim_start().strip_prefix("pub trait ")?;
    rest.split(|c: char| !(c.is_alphanumeric() || c == '_'))
        .next()
}

/// Returns the lines of an item's doc comment, last line first. `above` holds the source lines that
/// precede the item. Attribute lines are skipped.
fn documentation<'a>(above: &'a [Line<'a>]) -> impl Iterator<Item = &'a str> {
    let texts = above.iter().rev().map(|line| line.text.trim());
    texts
        .take_while(|text| !(text.is_empty() || text.ends_with('}') || text.ends_with(';')))
        .filter(|text| text.starts_with("///"))
}

/// Checks that no file contains an absolute path that is specific to a developer's machine.
pub(super) fn machine_paths(sources: &[Source]) -> Vec<Finding> {
    const HOMES: [&str; 3] = [
        concat!("/ro", "ot"),
        concat!("/ho", "me"),
        concat!("/wo", "rk"),
    ];
    let mut findings = Vec::new();
    for source in sources {
        for line in source.lines() {
            if let Some(home) = HOMES.iter().find(|home| has_path_under(line.text, home)) {
                let message = format!("the path {home} is machine-specific");
                findings.push(Finding::new(source, line.number, message));
            }
        }
    }
    findings
}

/// Returns whether `text` contains an absolute path that starts with `dir`.
fn has_path_under(text: &str, dir: &str) -> bool {
    text.match_indices(dir).any(|(at, _)| {
        let before = text[..at].chars().next_back();
        let after = text[at + dir.len()..].chars().next();
        let starts = before.is_none_or(|c| c.is_whitespace() || "\"'`(=:<[,".contains(c));
        starts && !after.is_some_and(|c| c.is_alphanumeric() || "-_.".contains(c))
    })
}

/// The lines that turn `insecure` off: the setting's default, and the Helm chart's rule for it.
const SECURE_LINES: [&str; 2] = [
    "insecure = false",
    r#""properties": {"server.insecure": {"const": false}},"#,
];

/// Checks that no deployment file, example or code block of a document turns on `--insecure`, as a
/// flag, setting or variable. The prose of a document may describe it.
pub(super) fn secure_examples(sources: &[Source]) -> Vec<Finding> {
    let mut findings = Vec::new();
    for source in sources {
        let is_document = source.path.ends_with(".md");
        let is_under = |dir| source.path.starts_with(dir);
        let mut is_example = !is_document && (is_under("deploy/") || is_under("examples/"));
        for line in source.lines() {
            let text = line.text.trim().to_lowercase();
            if is_document && text.starts_with("```") {
                is_example = !is_example;
            } else if is_example && text.contains("insecure") && !SECURE_LINES.contains(&&*text) {
                let message = "an example must not use --insecure; give its clients a token";
                findings.push(Finding::new(source, line.number, message));
            }
        }
    }
    findings
}

/// Checks that every crate root forbids `unsafe`, or denies it if the crate is in
/// [`MAY_BE_UNSAFE`].
pub(super) fn unsafe_forbidden(sources: &[Source]) -> Vec<Finding> {
    let mut findings = Vec::new();
    for source in rust_sources(sources).filter(|source| is_crate_root(&source.path)) {
        let forbids = source.text.contains("#![forbid(unsafe_code)]");
        let denies = source.text.contains("#![deny(unsafe_code)]");
        let may_deny = MAY_BE_UNSAFE.iter().any(|dir| source.path.starts_with(dir));
        if !(forbids || denies && may_deny) {
            findings.push(Finding::new(
                source,
                1,
                "the crate is missing `#![forbid(unsafe_code)]`",
            ));
        }
    }
    findings
}

fn is_crate_root(path: &str) -> bool {
    path.starts_with("crates/") && (path.ends_with("/src/lib.rs") || path.ends_with("/src/main.rs"))
        || path == "proto/src/lib.rs"
}

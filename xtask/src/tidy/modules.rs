//! No circle among the modules of a library: each can be read, and tested, with those below it alone.
//!
//! Counted are the modules directly below `lib.rs`, and what they name as `crate::module` outside
//! their tests. And no name for two public types: who searches for one finds one.

use std::collections::{BTreeMap, BTreeSet};

use super::Finding;
use crate::source::{Line, Source};

/// Libraries without circles.
const LIBRARIES: [&str; 8] = [
    "arustio-block",
    "arustio-cli",
    "arustio-client",
    "arustio-fuse",
    "arustio-meta",
    "arustio-server",
    "arustio-types",
    "arustio-ufs",
];
/// They see everything by design.
const ROOTS: [&str; 2] = ["lib", "main"];

pub(super) fn no_circles(sources: &[Source]) -> Vec<Finding> {
    LIBRARIES
        .into_iter()
        .flat_map(|library| circles(library, sources))
        .collect()
}

fn circles(library: &str, sources: &[Source]) -> Vec<Finding> {
    let folder = format!("crates/{library}/src/");
    let mut uses: Vec<(&str, &str, &Source, usize)> = Vec::new();
    for source in sources.iter().filter(|source| source.is_rust()) {
        let Some(path) = source.path.strip_prefix(&folder) else {
            continue;
        };
        let module = path.split(['/', '.']).next().unwrap_or(path);
        if ROOTS.contains(&module) || path.ends_with("tests.rs") || path.contains("/tests/") {
            continue;
        }
        let code = source.code_lines();
        for line in code.take_while(|line| !line.text.contains("#[cfg(test)]")) {
            let named = named(line).filter(|named| *named != module);
            uses.extend(named.map(|named| (module, named, source, line.number)));
        }
    }
    // What names nothing that is left, or is named by nothing that is left, is in no circle.
    loop {
        let named: BTreeSet<&str> = uses.iter().map(|(_, named, ..)| *named).collect();
        let naming: BTreeSet<&str> = uses.iter().map(|(module, ..)| *module).collect();
        let before = uses.len();
        uses.retain(|(module, other, ..)| named.contains(module) && naming.contains(other));
        if uses.len() == before {
            break;
        }
    }
    let first: BTreeMap<_, _> = uses
        .into_iter()
        .rev()
        .map(|(module, named, source, line)| ((module, named), (source, line)))
        .collect();
    let finding = |((module, named), (source, line)): ((&str, &str), (&Source, usize))| {
        let message = format!("`{module}` names `{named}`, which leads back to it");
        Finding::new(source, line, message)
    };
    first.into_iter().map(finding).collect()
}

/// Aliases may share a name: `Result` is what each crate says.
pub(super) fn one_type_of_a_name(sources: &[Source]) -> Vec<Finding> {
    let mut known: BTreeMap<&str, &Source> = BTreeMap::new();
    let mut findings = Vec::new();
    let libraries = |source: &&Source| source.is_rust() && source.path.contains("/src/");
    for source in sources.iter().filter(libraries) {
        for line in source.code_lines() {
            let Some(name) = public_type(line.text) else {
                continue;
            };
            if let Some(first) = known.insert(name, source) {
                let message = format!("`{name}` is a public type of {} already", first.path);
                findings.push(Finding::new(source, line.number, message));
            }
        }
    }
    findings
}

/// `pub struct Name<T> {` declares `Name`.
fn public_type(text: &str) -> Option<&str> {
    let declared = text.trim_start().strip_prefix("pub ")?;
    let (kind, rest) = declared.split_once(' ')?;
    let name = rest.split(|c: char| !(c.is_alphanumeric() || c == '_'));
    let name = name.take(1).find(|name| !name.is_empty());
    name.filter(|_| ["struct", "enum", "trait", "union"].contains(&kind))
}

/// `use crate::error::Result;` names `error`.
fn named<'a>(line: Line<'a>) -> impl Iterator<Item = &'a str> {
    let rest = line.text.split("crate::").skip(1);
    let word = |rest: &'a str| {
        rest.split(|c: char| !(c.is_alphanumeric() || c == '_'))
            .next()
    };
    rest.filter_map(word)
        .filter(|word| word.starts_with(|c: char| c.is_lowercase()))
}

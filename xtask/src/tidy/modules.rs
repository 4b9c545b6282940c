//! Lint rules for module structure: no dependency cycles and no duplicate public type names.
//!
//! Without cycles, each module of a library can be read and tested with only its dependencies. The
//! check covers the top-level modules and their `crate::module` references outside of tests. Unique
//! type names ensure that a search finds exactly one type.

use std::collections::{BTreeMap, BTreeSet};

use super::Finding;
use crate::source::{Line, Source};

/// The crates whose modules must not form dependency cycles.
const LIBRARIES: [&str; 9] = [
    "arustio-block",
    "arustio-cli",
    "arustio-client",
    "arustio-frames",
    "arustio-fuse",
    "arustio-meta",
    "arustio-server",
    "arustio-types",
    "arustio-ufs",
];
/// The crate root modules, which may refer to every module.
const ROOTS: [&str; 2] = ["lib", "main"];

pub(super) fn no_cycles(sources: &[Source]) -> Vec<Finding> {
    LIBRARIES
        .into_iter()
        .flat_map(|library| find_cycles(library, sources))
        .collect()
}

fn find_cycles(library: &str, sources: &[Source]) -> Vec<Finding> {
    let dir = format!("crates/{library}/src/");
    let mut uses: Vec<(&str, &str, &Source, usize)> = Vec::new();
    for source in sources.iter().filter(|source| source.is_rust()) {
        let Some(path) = source.path.strip_prefix(&dir) else {
            continue;
        };
        let module = path.split(['/', '.']).next().unwrap_or(path);
        if ROOTS.contains(&module) || path.ends_with("tests.rs") || path.contains("/tests/") {
            continue;
        }
        let code = source.code_lines();
        for line in code.take_while(|line| !line.text.contains("#[cfg(test)]")) {
            let referenced = referenced_modules(line).filter(|referenced| *referenced != module);
            uses.extend(referenced.map(|referenced| (module, referenced, source, line.number)));
        }
    }
    // Repeatedly remove references that cannot be part of a cycle: those from a module that nothing
    // refers to, and those to a module that refers to nothing.
    loop {
        let referenced: BTreeSet<&str> =
            uses.iter().map(|(_, referenced, ..)| *referenced).collect();
        let referrers: BTreeSet<&str> = uses.iter().map(|(module, ..)| *module).collect();
        let before = uses.len();
        uses.retain(|(module, other, ..)| referenced.contains(module) && referrers.contains(other));
        if uses.len() == before {
            break;
        }
    }
    let first: BTreeMap<_, _> = uses
        .into_iter()
        .rev()
        .map(|(module, referenced, source, line)| ((module, referenced), (source, line)))
        .collect();
    let finding = |((module, referenced), (source, line)): ((&str, &str), (&Source, usize))| {
        let message =
            format!("`{module}` depends on `{referenced}`, which creates a dependency cycle");
        Finding::new(source, line, message)
    };
    first.into_iter().map(finding).collect()
}

/// Checks that no two public types have the same name. Type aliases are exempt, because each crate
/// defines its own `Result`.
pub(super) fn unique_public_type_names(sources: &[Source]) -> Vec<Finding> {
    let mut known: BTreeMap<&str, &Source> = BTreeMap::new();
    let mut findings = Vec::new();
    let libraries = |source: &&Source| source.is_rust() && source.path.contains("/src/");
    for source in sources.iter().filter(libraries) {
        for line in source.code_lines() {
            let Some(name) = public_type(line.text) else {
                continue;
            };
            if let Some(first) = known.insert(name, source) {
                let message = format!(
                    "a public type named `{name}` already exists in {}",
                    first.path
                );
                findings.push(Finding::new(source, line.number, message));
            }
        }
    }
    findings
}

/// Returns the name of the public type that a line declares, such as "Page" for `pub struct Page<T>
/// {`.
fn public_type(text: &str) -> Option<&str> {
    let declared = text.trim_start().strip_prefix("pub ")?;
    let (kind, rest) = declared.split_once(' ')?;
    let name = rest.split(|c: char| !(c.is_alphanumeric() || c == '_'));
    let name = name.take(1).find(|name| !name.is_empty());
    name.filter(|_| ["struct", "enum", "trait", "union"].contains(&kind))
}

/// Returns the top-level modules that a line refers to, such as `error` for `use
/// crate::error::Result;`.
fn referenced_modules<'a>(line: Line<'a>) -> impl Iterator<Item = &'a str> {
    let rest = line.text.split("crate::").skip(1);
    let word = |rest: &'a str| {
        rest.split(|c: char| !(c.is_alphanumeric() || c == '_'))
            .next()
    };
    rest.filter_map(word)
        .filter(|word| word.starts_with(|c: char| c.is_lowercase()))
}

//! Lint rules for module structure: no dependency cycles and no duplicate public type names.
//!
//! Without cycles, each module of a library can be read and tested with only its dependencies. The
//! check covers the top-level modules and their `crate::module` references outside of tests. A
//! top-level module that only declares other modules is a group, and each of its members is checked
//! as a module of its own. Unique type names ensure that a search finds exactly one type.

use std::collections::{BTreeMap, BTreeSet};

use super::Finding;
use crate::source::{Line, Source};

/// The crates whose modules must not form dependency cycles.
const LIBRARIES: [&str; 10] = [
    "arustio-auth",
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
    let groups: BTreeSet<&str> = sources
        .iter()
        .filter(|source| is_group(source))
        .filter_map(|source| source.path.strip_prefix(&dir)?.strip_suffix(".rs"))
        .collect();
    let mut uses: Vec<(String, String, &Source, usize)> = Vec::new();
    for source in sources.iter().filter(|source| source.is_rust()) {
        let Some(path) = source.path.strip_prefix(&dir) else {
            continue;
        };
        let module = module_name(path.split(['/', '.']), &groups);
        if ROOTS.contains(&module.as_str())
            || path.ends_with("tests.rs")
            || path.contains("/tests/")
        {
            continue;
        }
        let code = source.code_lines();
        for line in code.take_while(|line| !line.text.contains("#[cfg(test)]")) {
            let referenced = referenced_modules(line, &groups).filter(|other| *other != module);
            uses.extend(referenced.map(|other| (module.clone(), other, source, line.number)));
        }
    }
    // Repeatedly remove references that cannot be part of a cycle: those from a module that nothing
    // refers to, and those to a module that refers to nothing.
    loop {
        let referenced: BTreeSet<String> =
            uses.iter().map(|(_, other, ..)| other.clone()).collect();
        let referrers: BTreeSet<String> = uses.iter().map(|(module, ..)| module.clone()).collect();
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
    let finding = |((module, referenced), (source, line)): ((String, String), (&Source, usize))| {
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
    // A `blocking` module mirrors the async API, and by convention uses the same names.
    let libraries = |source: &&Source| {
        source.is_rust() && source.path.contains("/src/") && !source.path.contains("/src/blocking")
    };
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

/// Returns whether a file contains nothing but module declarations.
fn is_group(source: &Source) -> bool {
    let mut lines = source.code_lines();
    lines.all(|line| line.text.contains("mod ") && line.text.ends_with(';'))
}

/// Returns the first segment of a module path, or its first two segments if the first is a group.
fn module_name<'a>(mut segments: impl Iterator<Item = &'a str>, groups: &BTreeSet<&str>) -> String {
    let first = segments.next().unwrap_or_default();
    match segments.next() {
        Some(member) if groups.contains(first) => format!("{first}::{member}"),
        _ => first.to_owned(),
    }
}

/// Returns the modules that a line refers to, such as `error` for `use crate::error::Result;`.
fn referenced_modules(line: Line<'_>, groups: &BTreeSet<&str>) -> impl Iterator<Item = String> {
    let paths = line.text.split("crate::").skip(1).filter_map(|rest| {
        rest.split(|c: char| !(c.is_alphanumeric() || "_:".contains(c)))
            .next()
    });
    paths
        .filter(|path| path.starts_with(char::is_lowercase))
        .map(|path| module_name(path.split("::"), groups))
}

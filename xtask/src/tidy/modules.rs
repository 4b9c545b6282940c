//! Lint rules for module structure: few top-level modules, no dependency cycles and no duplicate
//! public type names.
//!
//! Without cycles, each module can be read and tested with only its dependencies. The check covers
//! sibling modules at every depth. Among its siblings, a module includes everything in its directory.
//! Unique type names ensure that a search finds exactly one type.

use std::collections::{BTreeMap, BTreeSet};

use super::Finding;
use super::module_tree::{self, ModuleTree, Reference};
use crate::source::Source;

/// The maximum number of top-level modules of a crate. A longer list no longer gives an overview.
const MAX_TOP_LEVEL_MODULES: usize = 25;

/// A dependency of one module on a sibling.
#[derive(PartialEq, Eq, PartialOrd, Ord)]
struct Edge<'t> {
    from: &'t [String],
    to: &'t [String],
}

/// Checks the number of top-level modules of each crate, and that its modules have no cycles.
pub(super) fn structure(sources: &[Source]) -> Vec<Finding> {
    let mut findings = Vec::new();
    for tree in module_tree::read_all(sources) {
        findings.extend(too_many_modules(&tree));
        findings.extend(cycles(&tree));
    }
    findings
}

fn too_many_modules(tree: &ModuleTree<'_>) -> Option<Finding> {
    let count = tree.modules.keys().filter(|path| path.len() == 1).count();
    let message = format!(
        "the crate has {count} top-level modules; the maximum is {MAX_TOP_LEVEL_MODULES}, so group \
         them by role"
    );
    (count > MAX_TOP_LEVEL_MODULES).then(|| Finding::new(tree.root, 1, message))
}

/// Reports the first reference of each dependency that is part of a cycle.
fn cycles(tree: &ModuleTree<'_>) -> Vec<Finding> {
    let mut edges = BTreeMap::new();
    for (path, module) in &tree.modules {
        for reference in &module.references {
            if let Some(edge) = sibling_edge(tree, path, resolve(tree, path, reference)) {
                edges.entry(edge).or_insert(reference);
            }
        }
    }
    let mut findings = Vec::new();
    for (edge, reference) in &edges {
        if reachable(&edges, edge.to).contains(edge.from) {
            let message = format!(
                "`{}` depends on `{}`, which creates a dependency cycle",
                edge.from.join("::"),
                edge.to.join("::")
            );
            findings.push(Finding::new(reference.source, reference.line, message));
        }
    }
    findings
}

/// Returns the target of a reference in `module`, following an import in one of its ancestors.
fn resolve<'t>(
    tree: &'t ModuleTree<'_>,
    module: &[String],
    reference: &'t Reference<'_>,
) -> &'t [String] {
    let target = &reference.target[..];
    let Some(depth) = first_difference(module, target) else {
        return target;
    };
    if tree.modules.contains_key(&target[..=depth]) {
        return target;
    }
    let mut imports = tree.modules[&target[..depth]].references.iter();
    let import = imports.find(|it| it.name == target[depth] && it.target.len() > depth + 1);
    import.map_or(target, |import| &import.target)
}

/// Returns the index of the first segment that differs, or `None` if one path contains the other.
fn first_difference(a: &[String], b: &[String]) -> Option<usize> {
    a.iter().zip(b).position(|(a, b)| a != b)
}

/// Returns the two siblings that contain `module` and `target`.
fn sibling_edge<'t>(
    tree: &ModuleTree<'_>,
    module: &'t [String],
    target: &'t [String],
) -> Option<Edge<'t>> {
    let depth = first_difference(module, target)?;
    let edge = Edge {
        from: &module[..=depth],
        to: &target[..=depth],
    };
    tree.modules.contains_key(edge.to).then_some(edge)
}

/// Returns the modules that `start` depends on, directly or indirectly.
fn reachable<'t>(
    edges: &BTreeMap<Edge<'t>, &Reference<'_>>,
    start: &'t [String],
) -> BTreeSet<&'t [String]> {
    let mut reached = BTreeSet::new();
    let mut pending = vec![start];
    while let Some(module) = pending.pop() {
        for edge in edges.keys().filter(|edge| edge.from == module) {
            if reached.insert(edge.to) {
                pending.push(edge.to);
            }
        }
    }
    reached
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

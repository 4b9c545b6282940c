//! `cargo xtask tidy`: project lint rules that neither the compiler nor clippy checks.
//!
//! Each rule is a pure function from file contents to findings, so its tests need no files.
//! `docs/contributing/style.md` explains the purpose of each rule. Rules have no exception lists: if a file
//! cannot follow a rule, change the rule.

mod files;
mod guarantees;
mod manifests;
mod module_tree;
mod modules;
#[cfg(test)]
mod tests;

use std::fmt;
use std::time::Instant;

use anyhow::{Result, bail};

use crate::shell::{human_time, plural};
use crate::source::{self, Source};

/// A rule violation at a specific file and line.
#[derive(Debug, Clone, PartialEq, Eq, PartialOrd, Ord)]
pub(crate) struct Finding {
    path: String,
    line: usize,
    message: String,
}

impl Finding {
    fn new(source: &Source, line: usize, message: impl Into<String>) -> Self {
        Self {
            path: source.path.clone(),
            line,
            message: message.into(),
        }
    }
}

impl fmt::Display for Finding {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "{}:{}: {}", self.path, self.line, self.message)
    }
}

type Rule = fn(&[Source]) -> Vec<Finding>;

const RULES: [Rule; 13] = [
    files::headers,
    files::file_lengths,
    files::untracked_todos,
    files::contracts,
    files::machine_paths,
    files::secure_examples,
    files::unsafe_forbidden,
    manifests::workspace_tables,
    manifests::python_versions,
    modules::structure,
    modules::unique_public_type_names,
    guarantees::tested_invariants,
    guarantees::contract_length,
];

pub(crate) fn run() -> Result<()> {
    let start = Instant::now();
    let sources = source::read_all()?;
    let mut findings: Vec<_> = RULES.iter().flat_map(|rule| rule(&sources)).collect();
    findings.sort();
    for finding in &findings {
        eprintln!("tidy: {finding}");
    }
    if !findings.is_empty() {
        bail!(
            "{}; docs/contributing/style.md explains the rules",
            plural(findings.len(), "finding")
        );
    }
    println!(
        "tidy: checked {}, no findings ({})",
        plural(sources.len(), "file"),
        human_time(start.elapsed())
    );
    Ok(())
}

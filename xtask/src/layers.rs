//! `cargo xtask layers`: checks the dependency graph against `layers.toml`.
//!
//! `layers.toml` specifies the allowed dependencies. This module compares it with three sources:
//! the dependencies that the manifests declare (`cargo metadata`), each package's resolved tree
//! with all features enabled (`cargo tree`, because workspace-wide resolution unifies the features
//! of all packages), and the source lines that refer to an external package.
//!
//! The rules in [`check`] are pure functions from facts to findings. They never build anything.

mod check;
mod facts;
mod table;

use std::time::Instant;

use anyhow::{Result, bail};

use crate::shell::{human_time, plural};

pub(crate) fn run() -> Result<()> {
    let start = Instant::now();
    let table = table::read()?;
    let facts = facts::gather(&table)?;
    let findings = check::all(&table, &facts);
    for finding in &findings {
        eprintln!("layers: {finding}");
    }
    if !findings.is_empty() {
        bail!(
            "{}; xtask/layers.toml lists the allowed dependencies",
            plural(findings.len(), "finding")
        );
    }
    let packages = plural(facts.packages.len(), "package");
    println!(
        "layers: checked {packages}, no findings ({})",
        human_time(start.elapsed())
    );
    Ok(())
}

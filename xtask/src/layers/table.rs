//! The schema of `layers.toml`. Unknown keys are errors, so that a typo cannot silently disable a
//! rule.

use std::collections::{BTreeMap, BTreeSet};
use std::fs;

use anyhow::{Context as _, Result};
use serde::Deserialize;

use crate::workspace;

/// A sorted set of package or feature names, which keeps findings in a stable order.
pub(super) type Names = BTreeSet<String>;

#[derive(Debug, Default, Deserialize)]
#[serde(deny_unknown_fields)]
pub(super) struct Table {
    pub(super) packages: BTreeMap<String, Rule>,
    #[serde(default)]
    pub(super) owners: BTreeMap<String, Names>,
    #[serde(default)]
    pub(super) banned: BTreeMap<String, String>,
    #[serde(default)]
    pub(super) only_through: BTreeMap<String, Names>,
    #[serde(default)]
    pub(super) named: Vec<UsageRule>,
}

/// The allowed dependencies of one package.
#[derive(Debug, Deserialize)]
#[serde(deny_unknown_fields)]
pub(super) struct Rule {
    /// If `true`, the dependency layering rules do not apply to this package, which is for tests,
    /// benchmarks or examples. It can depend on anything, but packages that are subject to the
    /// rules must not depend on it.
    #[serde(default)]
    free: bool,
    #[serde(default)]
    pub(super) layer: u8,
    #[serde(default)]
    pub(super) internal: Names,
    #[serde(default)]
    pub(super) features: BTreeMap<String, Names>,
    #[serde(default)]
    pub(super) never: Names,
    pub(super) outside: Option<Names>,
}

/// Restricts which source files of a package may refer to an external package.
#[derive(Debug, Deserialize)]
#[serde(deny_unknown_fields)]
pub(super) struct UsageRule {
    pub(super) package: String,
    pub(super) outside: String,
    pub(super) only: Vec<String>,
}

impl Table {
    /// Returns the rule for `package`, or `None` if it is not listed or is exempt from layering.
    pub(super) fn layered(&self, package: &str) -> Option<&Rule> {
        self.packages.get(package).filter(|rule| !rule.free)
    }
}

pub(super) fn read() -> Result<Table> {
    let path = workspace::root()?.join("xtask/layers.toml");
    let text =
        fs::read_to_string(&path).with_context(|| format!("cannot read {}", path.display()))?;
    parse(&text).context("cannot parse xtask/layers.toml")
}

pub(super) fn parse(text: &str) -> Result<Table> {
    toml::from_str(text).context("invalid layer table")
}

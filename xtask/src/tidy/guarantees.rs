//! Checks that the documented invariants have tests, and that the contract is short.
//!
//! An invariant is a list item in the section `## Invariants` of a page. It is one line, which ends
//! with `Tests:` and the names of its tests in backticks.

use std::collections::BTreeSet;

use super::Finding;
use crate::source::{Line, Source};

const CONTRACT_DOC: &str = "docs/semantics.md";
const INVARIANTS_HEADING: &str = "## Invariants";
const TESTS_PREFIX: &str = " Tests: ";

/// The length of a page that a user reads in about a quarter of an hour. Words are counted as by
/// `wc -w`.
const MAX_CONTRACT_WORDS: usize = 3000;

/// Returns a finding if the contract is too long.
pub(super) fn contract_length(sources: &[Source]) -> Vec<Finding> {
    let mut findings = Vec::new();
    for contract in sources.iter().filter(|it| it.path == CONTRACT_DOC) {
        let words = contract.text.split_whitespace().count();
        if words > MAX_CONTRACT_WORDS {
            let message = format!(
                "the contract has {words} words, and the limit is {MAX_CONTRACT_WORDS}; \
                 move details to a guide or a design page"
            );
            findings.push(Finding::new(contract, 1, message));
        }
    }
    findings
}

/// Returns a finding for each invariant that names no test, and for each name in a page's list of
/// tests that is not a test.
pub(super) fn tested_invariants(sources: &[Source]) -> Vec<Finding> {
    let tests = all_test_names(sources);
    let mut findings = Vec::new();
    for page in sources.iter().filter(|it| it.path.starts_with("docs/")) {
        let mut in_invariants = false;
        for Line { number, text } in page.lines() {
            if text.starts_with("## ") {
                in_invariants = text == INVARIANTS_HEADING;
            }
            let names = listed_tests(text);
            if in_invariants && text.starts_with("- ") && names.is_empty() {
                let message = "the invariant names no test; end its line with \"Tests: `NAME`.\"";
                findings.push(Finding::new(page, number, message));
            }
            for name in names.into_iter().filter(|name| !tests.contains(name)) {
                let message = format!("the test `{name}` does not exist");
                findings.push(Finding::new(page, number, message));
            }
        }
    }
    findings
}

/// Returns the names in backticks that follow [`TESTS_PREFIX`] in `line`.
fn listed_tests(line: &str) -> Vec<&str> {
    let (_, list) = line.split_once(TESTS_PREFIX).unwrap_or_default();
    list.split('`').skip(1).step_by(2).collect()
}

/// Returns the names of all Rust and Python tests.
fn all_test_names(sources: &[Source]) -> BTreeSet<&str> {
    sources
        .iter()
        .filter(|source| source.is_rust())
        .flat_map(test_names)
        .chain(sources.iter().flat_map(python_test_names))
        .collect()
}

/// Returns the names of the functions that have a test attribute, such as `#[test]` or
/// `#[tokio::test(...)]`.
fn test_names(source: &Source) -> Vec<&str> {
    let mut tests = Vec::new();
    let mut expected = false;
    for Line { text, .. } in source.code_lines() {
        let text = text.trim_start();
        expected |= is_test_attribute(text);
        let Some(name) = function_name(text) else {
            continue;
        };
        if expected {
            tests.push(name);
        }
        expected = false;
    }
    tests
}

/// Returns the names of the pytest functions in `source`.
fn python_test_names(source: &Source) -> impl Iterator<Item = &str> {
    let lines = source.text.lines().filter(|_| source.path.ends_with(".py"));
    lines
        .filter_map(|line| line.trim().strip_prefix("def ")?.split('(').next())
        .filter(|name| name.starts_with("test_"))
}

fn is_test_attribute(text: &str) -> bool {
    let Some(inside) = text.strip_prefix("#[") else {
        return false;
    };
    let path = inside.split(['(', ']']).next().unwrap_or(inside);
    path == "test" || path.ends_with("::test")
}

fn function_name(text: &str) -> Option<&str> {
    let rest = text
        .trim_start_matches("pub ")
        .trim_start_matches("async ")
        .strip_prefix("fn ")?;
    rest.split(|c: char| !(c.is_alphanumeric() || c == '_'))
        .next()
}

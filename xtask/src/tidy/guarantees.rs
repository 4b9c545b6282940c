//! Checks that the contract and the protocol rules are tested, short and cited correctly.
//!
//! A protocol rule is a line of `docs/rules.md` that starts like `- N1.`, with its sub-items. Its
//! last sub-item starts with `Tests:`, and has the names of its tests in backticks. A guarantee is
//! such an item of the contract, `docs/semantics.md`, and is tested through the rules that it
//! cites. A citation is a pair of parentheses that contains only such numbers, such as (N1).

use std::collections::BTreeSet;

use super::Finding;
use crate::source::{Line, Source};

const CONTRACT_DOC: &str = "docs/semantics.md";
const RULES_DOC: &str = "docs/rules.md";
/// The start of the sub-item in which a rule names its tests.
const TESTS_PREFIX: &str = "  - Tests: ";

/// The length of a page that a user reads in about a quarter of an hour. Words are counted as by
/// `wc -w`.
const MAX_CONTRACT_WORDS: usize = 3000;

/// The length of a guarantee or rule that a reader can still restate after one reading.
const MAX_ITEM_WORDS: usize = 150;

/// A guarantee of the contract, or a protocol rule.
struct Item {
    /// The number in lowercase, such as `n1`.
    number: String,
    line: usize,
    /// The whole text, including all sub-items except the list of tests.
    text: String,
    tests: Vec<String>,
}

impl Item {
    fn finding(&self, page: &Source, problem: &str) -> Finding {
        let message = format!("{} {problem}", self.number.to_uppercase());
        Finding::new(page, self.line, message)
    }
}

/// Returns a finding if the contract is too long, and one for each such guarantee or rule.
pub(super) fn word_limits(sources: &[Source]) -> Vec<Finding> {
    let mut findings = Vec::new();
    if let Some(contract) = find_page(sources, CONTRACT_DOC) {
        let words = contract.text.split_whitespace().count();
        if words > MAX_CONTRACT_WORDS {
            let message = format!(
                "the contract has {words} words, and the limit is {MAX_CONTRACT_WORDS}; \
                 move details to {RULES_DOC} or a guide"
            );
            findings.push(Finding::new(contract, 1, message));
        }
    }
    for page in pages(sources) {
        for item in items(page) {
            let words = item.text.split_whitespace().count();
            if words > MAX_ITEM_WORDS {
                let problem = format!(
                    "has {words} words, and the limit is {MAX_ITEM_WORDS}; shorten or split it"
                );
                findings.push(item.finding(page, &problem));
            }
        }
    }
    findings
}

/// Returns a finding for each rule that names no test or a missing one, guarantee without a rule,
/// number that is used twice, and citation of an unknown number in a comment or in the contract.
pub(super) fn tested_and_cited(sources: &[Source]) -> Vec<Finding> {
    let mut findings = Vec::new();
    let mut numbers = BTreeSet::new();
    for page in pages(sources) {
        for item in items(page) {
            if !numbers.insert(item.number.clone()) {
                findings.push(item.finding(page, "is defined twice; use a new number"));
            }
        }
    }
    if numbers.is_empty() {
        return findings;
    }

    let mut rules = Vec::new();
    if let Some(page) = find_page(sources, RULES_DOC) {
        rules = items(page);
        let tests = all_test_names(sources);
        for rule in &rules {
            if rule.tests.is_empty() {
                let problem = format!("names no test; add the line \"{TESTS_PREFIX}`NAME`.\"");
                findings.push(rule.finding(page, &problem));
            }
            for name in rule.tests.iter().filter(|it| !tests.contains(it.as_str())) {
                let problem = format!("names the test `{name}`, which does not exist");
                findings.push(rule.finding(page, &problem));
            }
        }
    }
    if let Some(page) = find_page(sources, CONTRACT_DOC) {
        let is_rule = |number: String| rules.iter().any(|rule| rule.number == number);
        for guarantee in items(page) {
            if !citations(&guarantee.text).any(is_rule) {
                let problem = format!("has no test, because it cites no rule of {RULES_DOC}");
                findings.push(guarantee.finding(page, &problem));
            }
        }
    }

    for source in sources {
        let may_cite = |line: &Line<'_>| {
            source.path == CONTRACT_DOC
                || source.is_rust() && line.text.trim_start().starts_with("//")
        };
        for line in source.lines().filter(may_cite) {
            let unknown = citations(line.text).filter(|number| !numbers.contains(number));
            findings.extend(unknown.map(|number| {
                let message = format!("{RULES_DOC} has no rule {}", number.to_uppercase());
                Finding::new(source, line.number, message)
            }));
        }
    }
    findings
}

fn find_page<'a>(sources: &'a [Source], path: &str) -> Option<&'a Source> {
    sources.iter().find(|source| source.path == path)
}

/// Returns the pages that have numbered items.
fn pages(sources: &[Source]) -> impl Iterator<Item = &Source> {
    [RULES_DOC, CONTRACT_DOC]
        .into_iter()
        .filter_map(|path| find_page(sources, path))
}

/// Returns the numbered items of `page`. Each includes the indented lines that follow it.
fn items(page: &Source) -> Vec<Item> {
    let mut items = Vec::new();
    let mut in_item = false;
    for line in page.lines().filter(|line| !line.text.is_empty()) {
        if let Some(number) = parse_guarantee(line.text) {
            items.push(Item {
                number,
                line: line.number,
                text: String::new(),
                tests: Vec::new(),
            });
            in_item = true;
        } else {
            in_item &= line.text.starts_with(' ');
        }
        if let Some(item) = items.last_mut().filter(|_| in_item) {
            if let Some(list) = line.text.strip_prefix(TESTS_PREFIX) {
                let names = list.split('`').skip(1).step_by(2);
                item.tests.extend(names.map(str::to_owned));
            } else {
                item.text.push_str(line.text);
            }
        }
    }
    items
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

/// Returns the lowercase ID of the documented guarantee that a Markdown line defines, such as `n1`
/// for `- N1. Every ...`, or `None` if it defines none.
fn parse_guarantee(line: &str) -> Option<String> {
    let (text, _) = line
        .strip_prefix("- ")?
        .trim_start_matches("**")
        .split_once('.')?;
    parse_number(text)
}

/// Returns `text` in lowercase if it is the ID of a documented guarantee, such as `n1` for `N1`,
/// and `None` otherwise.
fn parse_number(text: &str) -> Option<String> {
    let digits = text.strip_prefix(|c: char| c.is_ascii_uppercase())?;
    let is_number = !digits.is_empty() && digits.chars().all(|c| c.is_ascii_digit());
    is_number.then(|| text.to_lowercase())
}

/// Returns the guarantee IDs that `text` cites. A citation is a pair of parentheses that contains
/// only guarantee IDs, as in (N1) or (R4 to R6).
fn citations(text: &str) -> impl Iterator<Item = String> {
    let inside = text
        .split('(')
        .skip(1)
        .filter_map(|rest| rest.split_once(')'));
    inside.flat_map(|(inside, _)| {
        let words = inside
            .split([' ', ','])
            .filter(|word| !matches!(*word, "" | "to" | "and" | "guarantee" | "guarantees"));
        words
            .map(parse_number)
            .collect::<Option<Vec<_>>>()
            .unwrap_or_default()
    })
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

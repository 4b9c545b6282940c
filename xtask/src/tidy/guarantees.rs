//! Checks that every guarantee has a test, and that comments cite only guarantees that exist.
//!
//! A guarantee is a line of `docs/semantics.md` that starts like `- N1.`. Its test has `n1` as a
//! word in its name, as in `n1_a_stat_after_a_create_sees_it`. A citation is a pair of parentheses
//! that contains only guarantee numbers, such as (N1).

use std::collections::BTreeMap;

use super::Finding;
use crate::source::{Line, Source};

const SEMANTICS_DOC: &str = "docs/semantics.md";

pub(super) fn tested_and_cited(sources: &[Source]) -> Vec<Finding> {
    let Some(semantics) = sources.iter().find(|source| source.path == SEMANTICS_DOC) else {
        return Vec::new();
    };
    let guarantees: BTreeMap<String, usize> = semantics
        .lines()
        .filter_map(|line| Some((parse_guarantee(line.text)?, line.number)))
        .collect();
    let tests: Vec<_> = sources
        .iter()
        .filter(|source| source.is_rust())
        .flat_map(test_names)
        .chain(sources.iter().flat_map(python_test_names))
        .collect();

    let untested = guarantees.iter().filter(|(number, _)| {
        !tests
            .iter()
            .any(|test| test.split('_').any(|word| word == *number))
    });
    let mut findings: Vec<_> = untested
        .map(|(number, line)| {
            let message = format!(
                "guarantee {} has no test with its number in the name",
                number.to_uppercase()
            );
            Finding::new(semantics, *line, message)
        })
        .collect();

    for source in sources.iter().filter(|source| source.is_rust()) {
        let comments = source
            .lines()
            .filter(|line| line.text.trim_start().starts_with("//"));
        for line in comments {
            let cited = citations(line.text).filter(|number| !guarantees.contains_key(number));
            findings.extend(cited.map(|number| {
                let message = format!("{SEMANTICS_DOC} has no guarantee {}", number.to_uppercase());
                Finding::new(source, line.number, message)
            }));
        }
    }
    findings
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

/// Returns the names of the pytest functions in `source`, without their prefix.
fn python_test_names(source: &Source) -> impl Iterator<Item = &str> {
    let lines = source.text.lines().filter(|_| source.path.ends_with(".py"));
    lines.filter_map(|line| line.trim().strip_prefix("def test_")?.split('(').next())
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

//! Rejects tuples that only save lines, and make the reader match names to values by position.

use super::Finding;
use crate::source::Source;

/// Returns a finding for each `let` that builds a tuple only to destructure it, and for each
/// function that destructures a tuple in its parameter list.
pub(super) fn packed_tuples(sources: &[Source]) -> Vec<Finding> {
    let mut findings = Vec::new();
    for source in sources {
        if !source.is_rust() || source.is_generated() {
            continue;
        }
        let mut rest = source.text.as_str();
        for (line, number) in source.text.split_inclusive('\n').zip(1..) {
            if is_packed_binding(rest.trim_start_matches(' ')) {
                let message = "give each of these variables its own `let`";
                findings.push(Finding::new(source, number, message));
            } else if declares_function(line) && has_tuple_parameter(rest) {
                let message = "use separate parameters or a named struct instead of a tuple";
                findings.push(Finding::new(source, number, message));
            }
            rest = &rest[line.len()..];
        }
    }
    findings
}

/// Returns whether `code` starts with a statement like `let (a, b) = (x, y);`. A `let` with an
/// `else` does not count, because its tuple tests several patterns together.
fn is_packed_binding(code: &str) -> bool {
    let value = code
        .strip_prefix("let ")
        .and_then(split_list)
        .and_then(|(_, rest)| rest.split_once('='))
        .filter(|(annotation, _)| !annotation.contains(';'))
        .and_then(|(_, value)| split_list(value));
    value.is_some_and(|(elements, rest)| elements.len() > 1 && rest.starts_with(';'))
}

fn declares_function(line: &str) -> bool {
    let is_modifier =
        |word: &&str| word.starts_with("pub") || ["const", "async", "unsafe"].contains(word);
    line.split_whitespace().find(|word| !is_modifier(word)) == Some("fn")
}

/// Returns whether the first function in `code` has a parameter like `(a, b): (A, B)`.
fn has_tuple_parameter(code: &str) -> bool {
    let list = code
        .split_once("fn ")
        .and_then(|(_, signature)| split_list(&signature[signature.find('(')?..]));
    let is_tuple = |parameter| split_list(parameter).is_some_and(|(_, rest)| rest.starts_with(':'));
    list.is_some_and(|(parameters, _)| parameters.into_iter().any(is_tuple))
}

/// Splits the list in parentheses at the start of `code`. Returns its elements and the code after
/// it, or `None` if there is no such list. An unbalanced bracket in a literal can hide a list.
fn split_list(code: &str) -> Option<(Vec<&str>, &str)> {
    let code = code.trim_start().strip_prefix('(')?;
    let mut elements = Vec::new();
    let mut start = 0;
    let mut depth = 0;
    for (index, c) in code.char_indices() {
        match c {
            '(' | '[' | '{' => depth += 1,
            ')' | ']' | '}' if depth > 0 => depth -= 1,
            ',' | ')' if depth == 0 => {
                elements.push(&code[start..index]);
                start = index + 1;
                if c == ')' {
                    return Some((elements, &code[start..]));
                }
            }
            _ => {}
        }
    }
    None
}

#[cfg(test)]
mod tests {
    use super::*;

    fn flagged_lines(text: &str) -> Vec<usize> {
        let source = Source {
            path: "a.rs".to_owned(),
            text: text.to_owned(),
        };
        let findings = packed_tuples(&[source]);
        findings.iter().map(|finding| finding.line).collect()
    }

    #[test]
    fn packed_bindings_and_parameters_are_rejected() {
        for code in [
            "    let (a, b) = (x, y);",
            "let (mut a, b): (u8, Vec<u8>) =\n(\nf(1, 2),\nvec![],\n);",
            "fn f((a, b): (u8, u8)) {}",
            "pub(crate) async fn f<T>(\n&self,\n(a, b): Pair<T>,\n) {}",
        ] {
            assert_eq!(flagged_lines(&format!("//! A.\n\n{code}")), [3], "{code}");
        }
    }

    #[test]
    fn other_tuples_are_accepted() {
        for code in [
            "let (a, b) = split(x, y);",
            "let (a, b) = (x.pair()).unwrap();",
            "let (a, b) = (x, y).into();",
            "let (Some(a), Some(b)) = (x, y) else { return };",
            "let (a, b);\nlet pair = (x, y);",
            "// let (a, b) = (x, y);",
            "fn f(map: Map<u8, (u8, u8)>, pair: (u8, u8)) -> (u8, u8) {}",
            "pairs.map(|(a, b): (u8, u8)| a + b)",
        ] {
            assert!(flagged_lines(code).is_empty(), "{code}");
        }
    }
}

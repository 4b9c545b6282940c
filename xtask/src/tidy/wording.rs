//! Rejects the wording that `docs/style.md` rules out, where a program can recognize it.

use super::Finding;
use crate::source::Source;

/// Words and phrases that have no use in technical writing here, with what to write instead.
const REJECTED_WORDS: [(&str, &str); 22] = [
    ("whoever", "the actor, such as the caller"),
    ("somebody", "the actor, such as another client"),
    ("anybody", "any client, any user"),
    ("everybody", "all clients, all users"),
    ("he", "it, they"),
    ("him", "it, them"),
    ("his", "its, their"),
    ("anew", "again"),
    ("mend", "fix"),
    ("mended", "fixed"),
    ("patience", "timeout"),
    ("owe", "pending"),
    ("owes", "pending"),
    ("owed", "pending"),
    ("folder", "directory"),
    ("folders", "directories"),
    ("a look", "a check, a sync"),
    ("sign of life", "heartbeat"),
    ("signs of life", "heartbeats"),
    ("under way", "in progress"),
    ("for ever", "permanently"),
    ("for good", "permanently"),
];

/// The constant names that the wording check rejects, because they do not specify what they limit.
const BARE_CONSTANTS: [&str; 7] = [
    "MOST", "FEWEST", "LEAST", "LONGEST", "SHORTEST", "MANY", "AT_ONCE",
];

/// The files that the wording check skips. They list the rejected words, so the check would always
/// fail on them.
const EXEMPT_FILES: [&str; 2] = ["docs/style.md", "xtask/src/tidy/wording.rs"];

/// Strings that the wording check accepts although they contain rejected words, because they cannot
/// be changed: a JSON key, a stored test sample, and the name of a pjdfstest case.
const FIXED_TEXTS: [&str; 3] = [
    "\"under_way\"",
    "\"somebody writes it\"",
    "_success_folder::",
];

fn is_checked(source: &Source) -> bool {
    !source.is_generated() && !EXEMPT_FILES.contains(&source.path.as_str())
}

/// Returns a finding for each rejected word in a document, comment, string or identifier.
pub(super) fn rejected_words(sources: &[Source]) -> Vec<Finding> {
    let mut findings = Vec::new();
    for source in sources.iter().filter(|source| is_checked(source)) {
        for line in source.lines() {
            if FIXED_TEXTS.iter().any(|text| line.text.contains(text)) {
                continue;
            }
            let words = normalized_words(line.text);
            for (word, instead) in REJECTED_WORDS {
                if words.contains(&format!(" {word} ")) {
                    let message = format!("do not write `{word}`; use {instead}");
                    findings.push(Finding::new(source, line.number, message));
                }
            }
        }
    }
    findings
}

/// Returns the lowercase words of `text`, each with a space before and after it. Identifiers are split
/// at underscores and at case changes.
fn normalized_words(text: &str) -> String {
    let mut words = String::from(" ");
    let mut previous = ' ';
    for c in text.chars() {
        if previous.is_lowercase() && c.is_uppercase() {
            words.push(' ');
        }
        words.push(if c.is_alphanumeric() {
            c.to_ascii_lowercase()
        } else {
            ' '
        });
        previous = c;
    }
    words + " "
}

/// Returns a finding for each constant with a name in `BARE_CONSTANTS`, which lists names that do
/// not state what the constant limits.
pub(super) fn bare_constants(sources: &[Source]) -> Vec<Finding> {
    let mut findings = Vec::new();
    for source in sources
        .iter()
        .filter(|source| source.is_rust() && is_checked(source))
    {
        for line in source.code_lines() {
            let declared = line.text.split_once("const ");
            let Some((name, _)) = declared.and_then(|(_, rest)| rest.split_once(':')) else {
                continue;
            };
            if BARE_CONSTANTS.contains(&name) {
                let message =
                    format!("the constant `{name}` needs a noun, as in `MAX_PENDING_FILLS`");
                findings.push(Finding::new(source, line.number, message));
            }
        }
    }
    findings
}

#[cfg(test)]
mod tests {
    use super::*;

    fn flagged_lines(rule: fn(&[Source]) -> Vec<Finding>, lines: &[&str]) -> Vec<usize> {
        let path = "a.rs".to_owned();
        let text = lines.join("\n");
        let findings = rule(&[Source { path, text }]);
        findings.iter().map(|finding| finding.line).collect()
    }

    #[test]
    fn rejected_words_are_found_in_prose_and_identifiers() {
        let lines = [
            "/// Whoever calls this waits.",
            "let data_folder = 1;",
            "struct OwedItem;",
            "// It takes a look.",
            "// The cache allowed this amendment after a lookup.",
            "let text = r#\"kept for good\"#;",
        ];
        assert_eq!(flagged_lines(rejected_words, &lines), [1, 2, 3, 4, 6]);
    }

    #[test]
    fn a_constant_needs_a_noun() {
        let lines = [
            "const MOST: usize = 1;",
            "    pub(crate) const LONGEST: u64 = 1;",
            "const MAX_KEY_BYTES: usize = 1;",
            "    let limit = MOST_RECENT;",
        ];
        assert_eq!(flagged_lines(bare_constants, &lines), [1, 2]);
    }
}

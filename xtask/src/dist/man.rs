//! Converts `docs/reference/cli.md` to one man page for each binary.
//!
//! That page is generated from the argument parsers, and a test keeps it current, so the man pages
//! need no build of their own. Only the Markdown that its generator writes is supported: headings,
//! paragraphs, tables, code blocks, code spans and links within the page.

use anyhow::{Context as _, Result};

use crate::build::PROGRAMS;

/// Returns the man page of `program` in roff format.
pub(super) fn render(reference: &str, program: &str, version: &str, date: &str) -> Result<String> {
    let (description, rest) = section(reference, program)?
        .split_once("\n\n")
        .with_context(|| format!("the reference of {program} has no description"))?;
    let (usage, rest) = rest
        .strip_prefix("```text\nUsage: ")
        .and_then(|rest| rest.split_once("\n```\n"))
        .with_context(|| format!("the reference of {program} has no usage line"))?;
    let (options, commands) = rest.split_at(rest.find("\n### ").unwrap_or(rest.len()));
    let summary = description.split(". ").next().unwrap_or(description);
    let others = PROGRAMS.iter().filter(|other| **other != program);
    let others: String = others.map(|other| format!(".BR {other} (1),\n")).collect();
    Ok([
        format!(
            ".TH {} 1 {date} \"Arustio {version}\"\n",
            program.to_uppercase()
        ),
        // Disable hyphenation and justification, which break option names and paths.
        ".nh\n.ad l\n".to_owned(),
        format!(".SH NAME\n{program} \\- {}\n", escape(summary)),
        format!(".SH SYNOPSIS\n{}\n", escape(usage)),
        format!(
            ".SH DESCRIPTION\n{}\n{}",
            inline(description),
            blocks(options)
        ),
        format!(".SH COMMANDS\n{}", blocks(commands)),
        format!(
            ".SH EXIT STATUS\n{}",
            blocks(section(reference, "Exit codes")?)
        ),
        format!(".SH SEE ALSO\n{others}and the guides in\n.IR share/doc/arustio/docs\n"),
        "under the installation prefix.\n".to_owned(),
    ]
    .concat())
}

/// Returns the text under the second-level heading `title`.
fn section<'a>(reference: &'a str, title: &str) -> Result<&'a str> {
    let mut sections = reference.split("\n## ");
    let text = sections.find_map(|text| text.strip_prefix(title)?.strip_prefix("\n\n"));
    text.with_context(|| format!("docs/reference/cli.md has no section `{title}`"))
}

fn blocks(markdown: &str) -> String {
    let mut roff = String::new();
    let mut lines = markdown.lines().peekable();
    while let Some(line) = lines.next() {
        if let Some(title) = line.strip_prefix("### ") {
            roff += &format!(".SS {}\n", escape(title));
        } else if let Some(language) = line.strip_prefix("```") {
            roff += if language == "sh" {
                ".PP\nExamples:\n"
            } else {
                ".PP\n"
            };
            for code in lines.by_ref().take_while(|line| *line != "```") {
                let indent = if language == "sh" { "  " } else { "" };
                roff += &format!(".br\n{indent}{}\n", escape(code));
            }
        } else if line.starts_with('|') {
            // Skip the header and the rule below it. Each row becomes an item of a list.
            lines.next();
            while let Some(row) = lines.next_if(|line| line.starts_with('|')) {
                let row = row.trim_start_matches("| ").trim_end_matches(" |");
                let (term, text) = row.rsplit_once(" | ").unwrap_or((row, ""));
                let term = term.replace(" | ", " ");
                roff += &format!(".TP\n{}\n{}\n", inline(term.trim()), inline(text));
            }
        } else if !line.is_empty() {
            roff += &format!(".PP\n{}\n", inline(line));
        }
    }
    roff
}

/// Converts one line of Markdown. Code spans become bold, and links keep only their text.
fn inline(markdown: &str) -> String {
    let mut text = markdown.replace("\\|", "|");
    if let Some((label, _)) = text
        .strip_prefix('[')
        .and_then(|rest| rest.split_once("](#"))
    {
        text = label.to_owned();
    }
    let lines = text
        .split("<br>")
        .filter(|line| !line.is_empty())
        .map(|line| {
            let spans = line.split('`').enumerate().map(|(index, span)| {
                if index % 2 == 1 {
                    format!("\\fB{}\\fR", escape(span))
                } else {
                    escape(&span.replace("\\*", "*").replace("\\<", "<"))
                }
            });
            spans.collect::<String>()
        });
    lines.collect::<Vec<_>>().join("\n.br\n")
}

/// Escapes the characters that roff would interpret or replace with typographic ones.
fn escape(text: &str) -> String {
    let guard = if text.starts_with('.') { "\\&" } else { "" };
    let text = text.replace('\\', "\\e").replace('-', "\\-");
    let text = text.replace('\'', "\\(aq").replace('~', "\\(ti");
    format!("{guard}{text}")
}

#[cfg(test)]
mod tests {
    use super::*;

    const REFERENCE: &str = include_str!("../../../docs/reference/cli.md");

    #[test]
    fn each_page_has_its_own_commands_and_no_markdown() {
        let [cli, server] = PROGRAMS.map(|name| render(REFERENCE, name, "1.2.3", "").unwrap());
        assert!(cli.contains("\n.SS arustio fs mount\n"));
        assert!(cli.contains("\n.TP\n\\fB\\-\\-json\\fR\n"));
        assert!(!cli.contains(".SS arustio\\-server"));
        assert!(server.contains("\n.SS arustio\\-server health\n"));
        let subsections = cli.matches("\n.SS ").count() + server.matches("\n.SS ").count();
        assert_eq!(subsections, REFERENCE.matches("\n### ").count());
        for markdown in ["`", "](#", "<br>", "\n|", "\n#"] {
            assert!(
                !cli.contains(markdown) && !server.contains(markdown),
                "{markdown}"
            );
        }
    }

    #[test]
    fn text_cannot_become_a_roff_request() {
        assert_eq!(inline(r".so a\b<br>'c \*"), "\\&.so a\\eb\n.br\n\\(aqc *");
    }
}

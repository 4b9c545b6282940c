//! Builds a Markdown page and checks it against its file.

use std::path::{Path, PathBuf};

/// A reference page that is being built.
pub(crate) struct Page {
    blocks: Vec<String>,
}

impl Page {
    pub(crate) fn new(title: &str) -> Self {
        let notice = "*Generated from the code by `cargo xtask docs`. Do not edit.*";
        Self {
            blocks: vec![format!("# {title}"), notice.to_owned()],
        }
    }

    /// Appends a heading, a paragraph or another block of Markdown.
    pub(crate) fn block(&mut self, markdown: impl Into<String>) {
        self.blocks.push(markdown.into());
    }

    /// Appends a table, unless it has no rows.
    pub(crate) fn table<const N: usize>(
        &mut self,
        header: [&str; N],
        rows: impl IntoIterator<Item = [String; N]>,
    ) {
        let mut lines = vec![
            format!("| {} |", header.join(" | ")),
            "|---".repeat(N) + "|",
        ];
        for row in rows {
            let cells = row.map(|cell| escape(&cell).replace('|', "\\|").replace('\n', "<br>"));
            lines.push(format!("| {} |", cells.join(" | ")));
        }
        if lines.len() > 2 {
            self.block(lines.join("\n"));
        }
    }

    /// Asserts that `docs/reference/{name}` has this content, or rewrites it in update mode.
    pub(crate) fn check(self, name: &str) {
        let path = workspace().join("docs/reference").join(name);
        let generated = self.blocks.join("\n\n") + "\n";
        if std::env::var_os("ARUSTIO_UPDATE_DOCS").is_some() {
            std::fs::write(&path, &generated).unwrap();
        }
        let stored = std::fs::read_to_string(&path).unwrap_or_default();
        let difference = stored.lines().zip(generated.lines()).find(|(a, b)| a != b);
        assert!(
            stored == generated,
            "docs/reference/{name} is out of date; run `cargo xtask docs`\n\
             first differing line (stored, generated): {difference:#?}"
        );
    }
}

/// Returns the root directory of the workspace.
pub(crate) fn workspace() -> PathBuf {
    Path::new(env!("CARGO_MANIFEST_DIR")).join("../../..")
}

/// Formats each item as code, separated by commas.
pub(crate) fn code_list(items: impl IntoIterator<Item = impl std::fmt::Display>) -> String {
    let items: Vec<_> = items.into_iter().map(|item| format!("`{item}`")).collect();
    items.join(", ")
}

/// Escapes the characters that Markdown would interpret outside code spans.
pub(crate) fn escape(text: &str) -> String {
    let parts = text.split('`').enumerate().map(|(index, part)| {
        if index % 2 == 0 {
            part.replace('*', "\\*").replace('<', "\\<")
        } else {
            part.to_owned()
        }
    });
    parts.collect::<Vec<_>>().join("`")
}

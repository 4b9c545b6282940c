//! Reads doc comments from source files, because they are not available at run time.
//!
//! The parser relies on rustfmt's layout. Its callers compare the items that it finds with those of
//! the compiled code, so an item that it misses fails a test.

use crate::reference::page::workspace;

/// Returns the concatenated contents of files under `crates/`.
pub(crate) fn read(files: &[&str]) -> String {
    let read = |file| std::fs::read_to_string(workspace().join("crates").join(file)).unwrap();
    files.iter().map(read).collect()
}

/// Finds the top-level block in the Rust code `source` whose first line is `opening`. Returns each
/// line in the block that has a doc comment, paired with that comment. Returns `None` if there is
/// no such block. Omits the fields that serde skips.
pub(crate) fn documented_lines<'a>(
    source: &'a str,
    opening: &str,
) -> Option<Vec<(&'a str, String)>> {
    let mut lines = source.lines();
    lines.find(|line| *line == opening)?;
    let mut items = Vec::new();
    let mut doc = Vec::new();
    for line in lines.take_while(|line| *line != "}").map(str::trim) {
        if let Some(text) = line.strip_prefix("///") {
            doc.extend(text.split_whitespace());
        } else if line == "#[serde(skip)]" {
            doc.clear();
        } else if !line.starts_with('#') && !doc.is_empty() {
            items.push((line, std::mem::take(&mut doc).join(" ")));
        }
    }
    Some(items)
}

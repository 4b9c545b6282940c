//! Extracts the shell blocks of the documentation, and fills in their placeholders.

pub(super) const RECOVERY: &str = include_str!("../../../../../docs/operations/recovery.md");
pub(super) const CLUSTER: &str = include_str!("../../../../../docs/operations/cluster.md");
pub(super) const DEPLOYING: &str = include_str!("../../../../../deploy/README.md");

/// Returns each shell block of `page`, with the heading above it. A block counts as a shell block
/// unless it is marked as TOML or as text.
pub(super) fn all_blocks(page: &str) -> Vec<(&str, String)> {
    let mut blocks = Vec::new();
    let mut heading = "";
    let mut lines = page.lines().map(str::trim);
    while let Some(line) = lines.next() {
        if let Some(language) = line.strip_prefix("```") {
            let body: Vec<_> = lines.by_ref().take_while(|line| *line != "```").collect();
            if !matches!(language, "toml" | "text") {
                blocks.push((heading, body.join("\n")));
            }
        } else if line.starts_with('#') {
            heading = line.trim_start_matches(['#', ' ']);
        }
    }
    blocks
}

/// Returns the shell blocks under `heading`. Panics unless there are exactly `N`, so a test fails if
/// its section gains a block.
pub(super) fn blocks<const N: usize>(page: &str, heading: &str) -> [String; N] {
    let section = all_blocks(page).into_iter();
    let section = section.filter(|(above, _)| *above == heading);
    let found: Vec<String> = section.map(|(_, block)| block).collect();
    <[String; N]>::try_from(found).unwrap_or_else(|found| {
        panic!("the tests run {N} blocks of {heading:?}, but it has these: {found:#?}")
    })
}

/// Returns `block` with each word that is a placeholder in `values` replaced by its value.
pub(super) fn fill(block: &str, values: &[(&str, &str)]) -> String {
    let is_separator = |c: char| !c.is_ascii_alphanumeric() && c != '_';
    let fill_word = |word: &str| {
        let name = word.trim_end_matches(is_separator);
        match values.iter().find(|(placeholder, _)| *placeholder == name) {
            Some((_, value)) => word.replacen(name, value, 1),
            None => word.to_owned(),
        }
    };
    block.split_inclusive(is_separator).map(fill_word).collect()
}

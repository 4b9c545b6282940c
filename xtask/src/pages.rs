//! Generates the tables and charts of the documents from the recorded results.
//!
//! A section replaces the text between `<!-- results: NAME -->` and `<!-- end -->`. Each published
//! benchmark has one, which [`sections`] renders. The README has the [`headline`]. All other prose
//! is edited by hand.

mod format;
mod headline;
mod sections;
mod svg;

use std::collections::BTreeMap;
use std::path::Path;

use anyhow::{Context as _, Result, ensure};

use self::format::table;
use self::sections::{LOSS_COLUMNS, SECTIONS, Section};
use crate::results::{Results, Subject};
use crate::{files, workspace};

const PAGES: [&str; 2] = ["docs/reference/performance.md", "docs/reference/scale.md"];
const README: &str = "README.md";
const CHARTS: &str = "docs/charts";
const SECTION_START: &str = "<!-- results: ";
const SECTION_END: &str = "<!-- end -->";
const NOT_RECORDED: &str = "*No result is recorded yet. `cargo xtask bench publish` records it.*\n";

/// Writes the checkout's pages and their charts to `dir`, with the results that are under `dir`.
pub(crate) fn write(dir: &Path) -> Result<()> {
    let generated = generate(&workspace::root()?, Results::load(dir)?.as_ref())?;
    files::empty_dir(dir.join(CHARTS))?;
    for (path, text) in generated {
        files::write(&dir.join(path), &text)?;
    }
    Ok(())
}

/// Returns the contents of all generated files, by their path relative to `root`.
fn generate(root: &Path, results: Option<&Results>) -> Result<BTreeMap<String, String>> {
    let mut generated = BTreeMap::new();
    let mut texts = BTreeMap::new();
    let mut losses = Vec::new();
    for (name, render) in SECTIONS {
        let mut section = Section::default();
        if let Some(run) = results.and_then(|results| results.runs.get(name)) {
            render(&run.lines, &mut section).with_context(|| format!("cannot render {name}"))?;
            texts.insert(name, Some(section.text));
        } else {
            texts.insert(name, None);
        }
        generated.extend(section.chart.map(|it| (format!("{CHARTS}/{name}.svg"), it)));
        losses.extend(section.losses);
    }
    texts.insert("losses", results.map(|_| table(LOSS_COLUMNS, &losses)));
    texts.insert("build", results.map(describe_build));
    texts.insert("runs", results.map(list_runs));

    let mut all_pages = String::new();
    for path in PAGES {
        let page = fill(&files::read(&root.join(path))?, &texts).context(path)?;
        all_pages += &page;
        generated.insert(path.to_owned(), page);
    }
    for name in texts.keys() {
        let marker = format!("{SECTION_START}{name} -->");
        ensure!(all_pages.contains(&marker), "no page has the line {marker}");
    }
    if let Some(rendered) = results.map(headline::render).transpose()?.flatten() {
        let texts = BTreeMap::from([("headline", Some(rendered.text))]);
        let readme = fill(&files::read(&root.join(README))?, &texts).context(README)?;
        generated.insert(README.to_owned(), readme);
        generated.insert(headline::CHART.to_owned(), rendered.chart);
    }
    Ok(generated)
}

/// Returns `page` with the text of each marked section replaced.
fn fill(page: &str, texts: &BTreeMap<&str, Option<String>>) -> Result<String> {
    let mut parts = page.split(SECTION_START);
    let mut filled = parts.next().unwrap_or_default().to_owned();
    for part in parts {
        let name = part.split(' ').next().unwrap_or_default();
        let (_, rest) = part
            .split_once(SECTION_END)
            .with_context(|| format!("the section {name} has no {SECTION_END}"))?;
        let text = texts.get(name);
        let text = text.with_context(|| format!("there is no section {name}"))?;
        let text = text.as_deref().unwrap_or(NOT_RECORDED);
        filled += &format!("{SECTION_START}{name} -->\n{text}\n{SECTION_END}{rest}");
    }
    Ok(filled)
}

fn describe_build(results: &Results) -> String {
    let row = |name: String, subject: &Subject| {
        let commit = subject.commit.clone().unwrap_or_default();
        vec![
            name,
            subject.version.clone(),
            commit,
            subject.machine.clone(),
        ]
    };
    let is_mixed = results.runs.values().any(|run| run.subject.is_some());
    let scope = if is_mixed {
        "Unless listed below"
    } else {
        "All"
    };
    let mut rows = vec![row(scope.to_owned(), &results.subject)];
    for (name, run) in &results.runs {
        rows.extend(run.subject.as_ref().map(|it| row(format!("`{name}`"), it)));
    }
    table("Results | Version | Commit | Machine", &rows)
}

fn list_runs(results: &Results) -> String {
    let rows = SECTIONS.iter().filter_map(|(name, _)| {
        let run = results.runs.get(*name)?;
        Some(vec![
            format!("`{name}`"),
            run.date.clone(),
            run.median_of.unwrap_or(1).to_string(),
            format!("`{}`", run.options),
            run.peers.join(", "),
        ])
    });
    let columns = "Result | Date | Runs | Arguments of `cargo xtask bench` | Compared with";
    table(columns, &rows.collect::<Vec<_>>())
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::results::DATA;

    #[test]
    fn the_pages_and_charts_match_the_data() {
        let root = workspace::root().unwrap();
        let generated = generate(&root, Results::load(&root).unwrap().as_ref()).unwrap();
        for (path, text) in &generated {
            assert!(
                files::read(&root.join(path)).unwrap() == *text,
                "{path} differs from {DATA}; run `cargo xtask docs`"
            );
        }
        for entry in std::fs::read_dir(root.join(CHARTS)).into_iter().flatten() {
            let path = format!("{CHARTS}/{}", entry.unwrap().file_name().display());
            assert!(generated.contains_key(&path), "{path} is not from {DATA}");
        }
    }

    #[test]
    fn only_marked_sections_are_replaced() {
        let texts = BTreeMap::from([("read", Some("new\n".to_owned())), ("write", None)]);
        let page =
            |name, text| format!("before\n<!-- results: {name} -->\n{text}\n<!-- end -->\nafter\n");
        let filled = |name| fill(&page(name, "stale"), &texts);
        assert_eq!(filled("read").unwrap(), page("read", "new\n"));
        assert_eq!(filled("write").unwrap(), page("write", NOT_RECORDED));
        assert!(filled("unknown").is_err());
        assert!(fill("<!-- results: read -->", &texts).is_err());
    }
}

//! `cargo xtask docs`: generates the charts and result tables from `docs/results.toml`.
//!
//! A table replaces the text between `<!-- results: NAME -->` and `<!-- end -->` in
//! `docs/performance.md`. A chart refers to cells of the tables and has no numbers of its own.

mod svg;

use std::collections::BTreeMap;
use std::path::Path;

use anyhow::{Context as _, Result, ensure};
use serde::Deserialize;

use self::svg::{Bar, BarGroup};
use crate::workspace;

const DATA: &str = "docs/results.toml";
const PAGE: &str = "docs/performance.md";
const CHARTS: &str = "docs/charts";
const TABLE_START: &str = "<!-- results: ";
const TABLE_END: &str = "<!-- end -->";

/// Writes the benchmark charts to `docs/charts` and updates the result tables in
/// `docs/performance.md`.
pub(crate) fn run() -> Result<()> {
    let root = workspace::root()?;
    std::fs::create_dir_all(root.join(CHARTS))?;
    for (path, text) in generate(&root)? {
        std::fs::write(root.join(&path), text).with_context(|| format!("cannot write {path}"))?;
        println!("wrote {path}");
    }
    Ok(())
}

/// Returns the contents of all generated files, by their path relative to `root`.
fn generate(root: &Path) -> Result<BTreeMap<String, String>> {
    let results: Results = toml::from_str(&read(root, DATA)?).context(DATA)?;
    let page = results.update_page(&read(root, PAGE)?)?;
    let mut files = BTreeMap::from([(PAGE.to_owned(), page)]);
    for (name, chart) in &results.charts {
        let svg = results
            .draw(chart)
            .with_context(|| format!("chart {name}"))?;
        files.insert(format!("{CHARTS}/{name}.svg"), svg);
    }
    Ok(files)
}

fn read(root: &Path, path: &str) -> Result<String> {
    std::fs::read_to_string(root.join(path)).with_context(|| format!("cannot read {path}"))
}

#[derive(Debug, Deserialize)]
#[serde(deny_unknown_fields)]
struct Results {
    tables: BTreeMap<String, Table>,
    charts: BTreeMap<String, Chart>,
}

/// A table of results. Cells are text, which preserves their units and published precision.
#[derive(Debug, Deserialize)]
#[serde(deny_unknown_fields)]
struct Table {
    /// A description of the benchmark run that produced the table: its date, number of rounds and
    /// build type.
    run: String,
    columns: Vec<String>,
    rows: Vec<Vec<String>>,
}

#[derive(Debug, Deserialize)]
#[serde(deny_unknown_fields)]
struct Chart {
    title: String,
    subtitle: String,
    notes: Vec<String>,
    table: String,
    /// The table columns to draw. Each column becomes one bar in every group of bars.
    columns: Vec<String>,
    /// The table rows to draw, each as one group of bars. A pair holds the row's first cell, which
    /// identifies the row, and the heading to show above the group.
    groups: Vec<(String, String)>,
}

impl Results {
    fn table(&self, name: &str) -> Result<&Table> {
        let table = self.tables.get(name);
        table.with_context(|| format!("{DATA} has no table {name:?}"))
    }

    /// Returns the Markdown `page` with a regenerated table after each `<!-- results: NAME -->`
    /// marker. Fails if the page has no marker for one of the tables.
    fn update_page(&self, page: &str) -> Result<String> {
        for name in self.tables.keys() {
            let marker = format!("{TABLE_START}{name} -->");
            ensure!(page.contains(&marker), "{PAGE} has no line {marker}");
        }
        let mut sections = page.split(TABLE_START);
        let mut updated = sections.next().unwrap_or_default().to_owned();
        for section in sections {
            let name = section.split(' ').next().unwrap_or_default();
            let (_, rest) = section
                .split_once(TABLE_END)
                .with_context(|| format!("{PAGE} has no {TABLE_END} after the table {name}"))?;
            let table = self.table(name)?.to_markdown()?;
            updated += &format!("{TABLE_START}{name} -->\n{table}{TABLE_END}{rest}");
        }
        Ok(updated)
    }

    fn draw(&self, chart: &Chart) -> Result<String> {
        let table = self.table(&chart.table)?;
        let mut groups = Vec::new();
        for (row, heading) in &chart.groups {
            let bars = chart.columns.iter().map(|column| table.bar(row, column));
            let bars = bars.collect::<Result<_>>()?;
            groups.push(BarGroup { heading, bars });
        }
        Ok(svg::render(
            &chart.title,
            &chart.subtitle,
            &groups,
            &chart.notes,
        ))
    }
}

impl Table {
    fn to_markdown(&self) -> Result<String> {
        let line = |cells: &[String]| format!("| {} |\n", cells.join(" | "));
        let rule = "|---".repeat(self.columns.len());
        let mut text = format!("*{}*\n\n{}{rule}|\n", self.run, line(&self.columns));
        for row in &self.rows {
            ensure!(
                row.len() == self.columns.len(),
                "{DATA}: {row:?} does not match the columns {:?}",
                self.columns
            );
            text += &line(row);
        }
        Ok(text + "\n")
    }

    /// Builds the chart bar for the table cell at `row` and `column`. A cell such as `s3fs, 1,622
    /// MB/s` includes the bar's label. For a cell such as `1,622 MB/s`, the label is `column`.
    fn bar<'a>(&'a self, row: &str, column: &'a str) -> Result<Bar<'a>> {
        let mut rows = self.rows.iter();
        let cells = rows.find(|cells| cells.first().is_some_and(|first| first == row));
        let index = self.columns.iter().position(|name| name == column);
        let cell = cells.zip(index).and_then(|(cells, index)| cells.get(index));
        let cell = cell.with_context(|| format!("no cell for {row:?} and {column:?}"))?;
        let cell = cell.trim_matches('*');
        let (label, text) = cell.rsplit_once(", ").unwrap_or((column, cell));
        let number = text.split([' ', '/']).next().unwrap_or_default();
        let value = number.replace(',', "").parse();
        let value = value.with_context(|| format!("{cell:?} is not a measurement"))?;
        Ok(Bar { label, value, text })
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    const EXAMPLE: &str = r#"
        [tables.read]
        run = "One round."
        columns = ["Case", "Arustio", "Baseline"]
        rows = [["cold", "500 MB/s", "s3fs, 1,000 MB/s"]]

        [charts.read]
        title = "Reads & writes"
        subtitle = ""
        notes = []
        table = "read"
        columns = ["Arustio", "Baseline"]
        groups = [["cold", "Cold read"]]
    "#;

    #[test]
    fn the_charts_and_the_page_match_the_data() {
        let root = workspace::root().unwrap();
        let files = generate(&root).unwrap();
        for (path, text) in &files {
            assert!(
                read(&root, path).unwrap() == *text,
                "{path} differs from {DATA}; edit the data and run `cargo xtask docs`"
            );
        }
        for entry in std::fs::read_dir(root.join(CHARTS)).unwrap() {
            let path = format!("{CHARTS}/{}", entry.unwrap().file_name().display());
            assert!(files.contains_key(&path), "{path} is not in {DATA}");
        }
    }

    #[test]
    fn only_marked_tables_are_replaced_and_none_may_be_missing() {
        let results: Results = toml::from_str(EXAMPLE).unwrap();
        let page = "before\n<!-- results: read -->\n| stale |\n<!-- end -->\nafter\n";
        assert_eq!(
            results.update_page(page).unwrap(),
            "before\n<!-- results: read -->\n*One round.*\n\n| Case | Arustio | Baseline |\n\
             |---|---|---|\n| cold | 500 MB/s | s3fs, 1,000 MB/s |\n\n<!-- end -->\nafter\n"
        );
        assert!(results.update_page("no tables").is_err());
        assert!(results.update_page("<!-- results: read -->").is_err());
    }

    #[test]
    fn bars_are_labeled_and_proportional_to_their_cells() {
        let results: Results = toml::from_str(EXAMPLE).unwrap();
        let svg = results.draw(&results.charts["read"]).unwrap();
        for expected in [
            r#"width="260.0""#,
            r#"width="520.0""#,
            ">s3fs<",
            ">1,000 MB/s<",
            "Reads &amp; writes",
        ] {
            assert!(svg.contains(expected), "{expected} is not in {svg}");
        }
        assert!(results.tables["read"].bar("warm", "Arustio").is_err());
        assert!(results.tables["read"].bar("cold", "Case").is_err());
    }
}

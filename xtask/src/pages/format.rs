//! Reads values from the result lines of benchmarks, and formats them for the documents.

use anyhow::{Context as _, Result};
use serde_json::Value;

/// Returns the number at the JSON `pointer` in `line`.
pub(super) fn number(line: &Value, pointer: &str) -> Result<f64> {
    let number = line.pointer(pointer).and_then(Value::as_f64);
    number.with_context(|| format!("there is no number {pointer} in {line}"))
}

/// Returns the numbers of the array at the JSON `pointer` in `line`, each formatted with `format`.
pub(super) fn series(line: &Value, pointer: &str, format: fn(f64) -> String) -> Result<String> {
    let values = line.pointer(pointer).and_then(Value::as_array);
    let values = values.with_context(|| format!("there is no array {pointer} in {line}"))?;
    let texts = values.iter().map(|value| number(value, "").map(format));
    Ok(texts.collect::<Result<Vec<_>>>()?.join("; "))
}

/// Returns the string at the JSON `pointer` in `line`, or else an empty one.
pub(super) fn text<'a>(line: &'a Value, pointer: &str) -> &'a str {
    let text = line.pointer(pointer).and_then(Value::as_str);
    text.unwrap_or_default()
}

/// Returns the first line that has all of the strings in `fields`, by their JSON pointers.
pub(super) fn find<'a>(lines: &'a [Value], fields: &[(&str, &str)]) -> Result<&'a Value> {
    let matches = |line: &&Value| fields.iter().all(|field| text(line, field.0) == field.1);
    let line = lines.iter().find(matches);
    line.with_context(|| format!("no result has {fields:?}"))
}

/// Formats a whole number with thousands separators.
pub(super) fn count(value: f64) -> String {
    let mut text = format!("{value:.0}");
    let digits = text.trim_start_matches('-').len();
    let end = text.len();
    for position in (3..digits).step_by(3) {
        text.insert(end - position, ',');
    }
    text
}

/// Formats a measurement: a whole number from 10, and otherwise with one or two decimals.
pub(super) fn rounded(value: f64) -> String {
    if !(0.005..9.95).contains(&value) {
        count(value)
    } else if value >= 0.995 {
        format!("{value:.1}")
    } else {
        format!("{value:.2}")
    }
}

pub(super) fn percent(share: f64) -> String {
    format!("{:.0}%", share * 100.0)
}

pub(super) fn megabytes(bytes: f64) -> String {
    format!("{} MB", rounded(bytes / 1e6))
}

/// Formats `value`, which is in the `unit` of a result line.
pub(super) fn with_unit(value: f64, unit: &str) -> String {
    match unit {
        "B" => megabytes(value),
        "B/s" => format!("{}/s", megabytes(value)),
        "op/s" => format!("{}/s", count(value)),
        unit => format!("{} {unit}", rounded(value)),
    }
}

pub(super) fn files_per_second(line: &Value) -> Result<f64> {
    Ok(number(line, "/params/files_read")? / number(line, "/params/seconds")?)
}

/// Formats the price of the store requests per file, relative to one `GET`.
pub(super) fn request_cost(line: &Value) -> Result<String> {
    let percentage = number(line, "/params/gets_per_file")? * 100.0;
    if percentage < 0.1 {
        return Ok("under 0.1%".to_owned());
    }
    Ok(format!("{}%", rounded(percentage)))
}

/// Returns a Markdown table. The headings in `columns` are separated by ` | `. A last column that is
/// empty in every row is omitted.
pub(super) fn table(columns: &str, rows: &[Vec<String>]) -> String {
    let mut headings: Vec<_> = columns.split(" | ").collect();
    if !rows.is_empty() && rows.iter().all(|row| row[headings.len() - 1].is_empty()) {
        headings.pop();
    }
    let rule = "|---".repeat(headings.len());
    let mut text = format!("| {} |\n{rule}|\n", headings.join(" | "));
    for row in rows {
        text += &format!("| {} |\n", row[..headings.len()].join(" | "));
    }
    text
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn numbers_have_separators_and_few_decimals() {
        let texts = [0.001, 0.314, 0.999, 2.46, 9.97, 512.0, 1_280_000.0].map(rounded);
        assert_eq!(texts, ["0", "0.31", "1.0", "2.5", "10", "512", "1,280,000"]);
        assert_eq!(count(-123_456.0), "-123,456");
    }

    #[test]
    fn a_last_column_without_values_is_omitted() {
        let with_cpu = |cpu: &str| table("Case | CPU", &[vec!["a".to_owned(), cpu.to_owned()]]);
        assert_eq!(with_cpu("1"), "| Case | CPU |\n|---|---|\n| a | 1 |\n");
        assert_eq!(with_cpu(""), "| Case |\n|---|\n| a |\n");
    }
}

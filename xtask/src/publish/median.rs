//! Combines several runs of a benchmark into one result.

use std::collections::BTreeSet;

use anyhow::{Result, ensure};
use serde_json::Value;

/// Returns the lines in which each value is its median over `runs`, whose number is odd. Fails if the
/// runs have not measured the same workloads.
pub(super) fn median_lines(runs: &[Vec<Value>]) -> Result<Vec<Value>> {
    let workloads = |lines: &[Value]| Vec::from_iter(lines.iter().map(|it| it["workload"].clone()));
    let first = workloads(&runs[0]);
    ensure!(
        runs.iter().all(|lines| workloads(lines) == first),
        "the runs have measured different workloads"
    );
    let line = |index: usize| median(runs.iter().map(|lines| &lines[index]).collect());
    Ok((0..first.len()).map(line).collect())
}

/// Returns the median of `values`, or of each of their elements. A missing number sorts first, and
/// the median of three texts is the one that two of them share.
fn median(mut values: Vec<&Value>) -> Value {
    values.sort_by(|one, other| {
        let by_size = size(one).total_cmp(&size(other));
        by_size.then_with(|| one.as_str().cmp(&other.as_str()))
    });
    match values[values.len() / 2] {
        Value::Array(items) => (0..items.len())
            .map(|index| median(values.iter().map(|value| &value[index]).collect()))
            .collect(),
        Value::Object(_) => {
            let objects = values.iter().filter_map(|value| value.as_object());
            let keys: BTreeSet<&String> = objects.flat_map(|object| object.keys()).collect();
            let entries = keys.into_iter().map(|key| {
                let field = values.iter().map(|value| &value[key.as_str()]);
                (key.clone(), median(field.collect()))
            });
            Value::Object(entries.collect())
        }
        middle => middle.clone(),
    }
}

/// Returns the number by which `value` is sorted.
fn size(value: &Value) -> f64 {
    match value {
        Value::Null => f64::NEG_INFINITY,
        Value::Bool(is_true) => f64::from(u8::from(*is_true)),
        Value::Array(items) => items.len() as f64,
        other => other.as_f64().unwrap_or_default(),
    }
}

#[cfg(test)]
mod tests {
    use serde_json::json;

    use super::*;

    #[test]
    fn each_value_has_its_own_median() {
        let runs = [
            json!({"rate": 9.5, "rates": [1], "peer": {"outcome": "failed", "heads": 4}}),
            json!({"rate": 10.5, "rates": [3, 7], "peer": {"outcome": "finished"}}),
            json!({"rate": 1.5, "rates": [2, 8, 9], "peer": {"outcome": "finished", "heads": 2}}),
        ];
        let expected =
            json!({"rate": 9.5, "rates": [2, 7], "peer": {"outcome": "finished", "heads": 2}});
        let lines = median_lines(&runs.map(|line| vec![line])).unwrap();
        assert_eq!(lines, [expected]);
    }

    #[test]
    fn runs_of_different_workloads_are_rejected() {
        let run = |workload: &str| vec![json!({"workload": workload})];
        assert!(median_lines(&[run("read"), run("write"), run("read")]).is_err());
        assert!(median_lines(&[run("read"), Vec::new(), run("read")]).is_err());
    }
}

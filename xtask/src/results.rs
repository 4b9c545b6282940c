//! The published benchmark results in `docs/results.json`, which only `cargo xtask bench publish`
//! writes. All results in the file are from the same binaries and the same type of machine, except
//! for the runs that name their own.

use std::collections::BTreeMap;
use std::path::Path;

use anyhow::{Context as _, Result, ensure};
use serde::{Deserialize, Serialize};
use serde_json::Value;

use crate::files;

pub(crate) const DATA: &str = "docs/results.json";

#[derive(Debug, Serialize, Deserialize)]
#[serde(deny_unknown_fields)]
pub(crate) struct Results {
    pub(crate) subject: Subject,
    /// The latest run of each published benchmark, by its name.
    pub(crate) runs: BTreeMap<String, Run>,
}

/// What was measured, and where.
#[derive(Debug, Clone, Default, Serialize, Deserialize)]
#[serde(deny_unknown_fields)]
pub(crate) struct Subject {
    pub(crate) version: String,
    /// The commit that the binaries were built from, if it is known.
    pub(crate) commit: Option<String>,
    /// The SHA-256 checksum of each binary, by its name.
    pub(crate) sha256: BTreeMap<String, String>,
    pub(crate) machine: String,
}

#[derive(Debug, Default, Serialize, Deserialize)]
#[serde(deny_unknown_fields)]
pub(crate) struct Run {
    /// The day on which the run finished, in UTC.
    pub(crate) date: String,
    /// The arguments of `cargo xtask bench` that repeat the run.
    pub(crate) options: String,
    /// The number of runs of which `lines` are the medians. Older results are single runs.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub(crate) median_of: Option<usize>,
    pub(crate) seconds: u64,
    /// The name and version of each program that Arustio was compared with.
    pub(crate) peers: Vec<String>,
    /// What was measured, if that differs from [`Results::subject`].
    #[serde(skip_serializing_if = "Option::is_none")]
    pub(crate) subject: Option<Subject>,
    /// What the benchmark wrote to its `--output`.
    pub(crate) lines: Vec<Value>,
}

impl Results {
    /// Reads the results under `root`, or returns `None` if none are recorded.
    pub(crate) fn load(root: &Path) -> Result<Option<Self>> {
        let path = root.join(DATA);
        if !path.exists() {
            return Ok(None);
        }
        serde_json::from_str(&files::read(&path)?).context(DATA)
    }

    /// Returns the results to which runs of `subject` can be added. Fails if the `recorded` ones are
    /// from other binaries or another machine.
    pub(crate) fn resume(recorded: Option<Self>, subject: Subject) -> Result<Self> {
        let Some(mut results) = recorded else {
            let runs = BTreeMap::new();
            return Ok(Self { subject, runs });
        };
        let old = &mut results.subject;
        ensure!(
            old.sha256 == subject.sha256,
            "{DATA} has results of other binaries; pass those with --bin-dir, or discard the \
             results with --restart"
        );
        ensure!(
            old.machine == subject.machine,
            "{DATA} has results of another machine ({}); discard them with --restart",
            old.machine
        );
        old.commit = old.commit.take().or(subject.commit);
        Ok(results)
    }

    /// Records a `run` of the benchmark `name` that measured `subject`.
    pub(crate) fn insert(&mut self, name: &str, mut run: Run, subject: &Subject) {
        let common = &self.subject;
        let differs = subject.sha256 != common.sha256 || subject.machine != common.machine;
        run.subject = differs.then(|| subject.clone());
        self.runs.insert(name.to_owned(), run);
    }

    /// Replaces the file under `root` atomically.
    pub(crate) fn save(&self, root: &Path) -> Result<()> {
        let path = root.join(DATA);
        let staging = path.with_extension("new");
        files::write(&staging, &(serde_json::to_string_pretty(self)? + "\n"))?;
        files::rename(&staging, &path)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn subject(checksum: &str, machine: &str) -> Subject {
        Subject {
            sha256: BTreeMap::from([("arustio".to_owned(), checksum.to_owned())]),
            machine: machine.to_owned(),
            ..Subject::default()
        }
    }

    #[test]
    fn results_are_resumed_only_with_the_same_binaries_and_machine() {
        let resume = |next| {
            let mut recorded = Results::resume(None, subject("1", "small")).unwrap();
            recorded.runs.insert("training".to_owned(), Run::default());
            Results::resume(Some(recorded), next).map_err(|error| error.to_string())
        };
        assert_eq!(resume(subject("1", "small")).unwrap().runs.len(), 1);
        let error = resume(subject("2", "small")).unwrap_err();
        assert!(error.contains("other binaries"), "{error}");
        let error = resume(subject("1", "large")).unwrap_err();
        assert!(error.contains("another machine"), "{error}");
    }

    #[test]
    fn a_run_of_other_binaries_or_another_machine_records_them() {
        let mut results = Results::resume(None, subject("1", "small")).unwrap();
        let cases = [
            ("1", "small", false),
            ("2", "small", true),
            ("1", "large", true),
        ];
        for (checksum, machine, differs) in cases {
            results.insert("mount", Run::default(), &subject(checksum, machine));
            assert_eq!(results.runs["mount"].subject.is_some(), differs);
        }
    }
}

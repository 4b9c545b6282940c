//! The applications that the `workloads` benchmark runs, and their inputs.
//!
//! They are in `workloads.py`, because the libraries that users run are Python packages. The script
//! times itself, so starting the interpreter and importing the libraries are not measured.

use std::ffi::OsStr;
use std::path::{Path, PathBuf};
use std::process::Stdio;
use std::time::Duration;

use anyhow::{Context, Result, ensure};
use serde::de::DeserializeOwned;
use serde::{Deserialize, Serialize};
use tokio::process::Command;
use tokio::time::timeout;

const SCRIPT: &str = include_str!("workloads.py");
/// The timeout for one run of the workload script. It only detects a hung mount: the slowest run
/// takes a few minutes.
pub(crate) const SCRIPT_TIMEOUT: Duration = Duration::from_secs(900);

/// An application that the `workloads` benchmark runs.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) enum Workload {
    Model,
    Query,
    Epoch,
    Records,
    Checkpoint,
}

/// The generated input of a workload on the local disk.
#[derive(Debug)]
pub(crate) struct Input {
    pub(crate) workload: Workload,
    /// The name of the input's directory, both in `root` and in the bucket.
    pub(crate) name: String,
    pub(crate) root: PathBuf,
    pub(crate) manifest: Manifest,
}

/// The workload script's description of the input files that it generated.
#[derive(Debug, Serialize, Deserialize)]
pub(crate) struct Manifest {
    /// The bytes that one run has to read or write.
    pub(crate) needed_bytes: u64,
    checksum: String,
}

#[derive(Deserialize)]
struct Outcome {
    seconds: f64,
    checksum: String,
}

impl Workload {
    pub(crate) const ALL: [Self; 5] = [
        Self::Model,
        Self::Query,
        Self::Epoch,
        Self::Records,
        Self::Checkpoint,
    ];

    /// Returns the workload's name, as passed to the `--only` option and to the workload script.
    pub(crate) fn name(self) -> &'static str {
        match self {
            Self::Model => "model",
            Self::Query => "query",
            Self::Epoch => "epoch",
            Self::Records => "records",
            Self::Checkpoint => "checkpoint",
        }
    }
}

impl Input {
    /// Generates the input under `root`, or reuses the one from an earlier run.
    ///
    /// `amount` is the number of files for the epoch, and the model size in MiB for the others.
    pub(crate) async fn prepare(workload: Workload, root: &Path, amount: u64) -> Result<Self> {
        let name = format!("{}-{amount}", workload.name());
        // The manifest is written last, so an interrupted run leaves nothing that is reused.
        let directory = root.join(&name);
        let manifest_path = root.join(format!("{name}.json"));
        if !(manifest_path.exists() && directory.exists()) {
            if directory.exists() {
                std::fs::remove_dir_all(&directory)?;
            }
            std::fs::create_dir_all(&directory)?;
            let amount = amount.to_string();
            let manifest: Manifest =
                script("generate", workload, &directory, Some(amount.as_ref())).await?;
            std::fs::write(&manifest_path, serde_json::to_vec(&manifest)?)?;
        }
        let manifest = serde_json::from_slice(&std::fs::read(&manifest_path)?)
            .with_context(|| format!("{} is damaged; delete it", manifest_path.display()))?;
        Ok(Self {
            workload,
            name,
            root: root.to_owned(),
            manifest,
        })
    }

    /// Returns the input's directory on the local disk.
    pub(crate) fn directory(&self) -> PathBuf {
        self.root.join(&self.name)
    }

    /// Runs a read workload on the copy of this input under `root`. Returns the elapsed seconds.
    pub(crate) async fn read_from(&self, root: &Path) -> Result<f64> {
        self.run(&root.join(&self.name), None).await
    }

    /// Runs the checkpoint workload, which saves a model to the file `target`. Returns the elapsed
    /// seconds.
    pub(crate) async fn save_to(&self, target: &Path) -> Result<f64> {
        self.run(&self.directory(), Some(target.as_ref())).await
    }

    /// Returns the local file whose bytes a saved checkpoint must have.
    pub(crate) fn reference_checkpoint(&self) -> PathBuf {
        self.directory().join("checkpoint.safetensors")
    }

    async fn run(&self, directory: &Path, target: Option<&OsStr>) -> Result<f64> {
        let outcome: Outcome = script("run", self.workload, directory, target).await?;
        let actual = &outcome.checksum;
        let expected = &self.manifest.checksum;
        ensure!(
            actual == expected,
            "wrong result: the checksum is {actual} instead of {expected}"
        );
        Ok(outcome.seconds)
    }
}

async fn script<T: DeserializeOwned>(
    verb: &str,
    workload: Workload,
    directory: &Path,
    argument: Option<&OsStr>,
) -> Result<T> {
    let mut arguments = vec![
        verb.as_ref(),
        workload.name().as_ref(),
        directory.as_os_str(),
    ];
    arguments.extend(argument);
    let output = run_python(SCRIPT, &arguments, SCRIPT_TIMEOUT).await;
    output.with_context(|| format!("cannot {verb} {}", workload.name()))
}

/// Runs the Python program `source`, and parses its output as JSON.
pub(crate) async fn run_python<T: DeserializeOwned>(
    source: &str,
    arguments: &[&OsStr],
    time_limit: Duration,
) -> Result<T> {
    let mut command = Command::new("python3");
    command.args(["-c", source]).args(arguments);
    command.stdin(Stdio::null()).kill_on_drop(true);
    let output = timeout(time_limit, command.output())
        .await
        .with_context(|| format!("the workload did not finish within {time_limit:?}"))?
        .context("cannot start python3; install Python 3.9 or later")?;
    let stderr = String::from_utf8_lossy(&output.stderr);
    ensure!(
        output.status.success(),
        "the workload failed ({}): {}",
        output.status,
        stderr.trim()
    );
    serde_json::from_slice(&output.stdout).context("cannot parse the workload's output")
}

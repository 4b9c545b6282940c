//! The training data, and the readers of its pinned part.
//!
//! Every file is a different slice of one random pool, so the store needs no memory for it, and a
//! reader that has the pool can compare every byte.

use std::fs::{self, File};
use std::io::Read as _;
use std::path::PathBuf;
use std::time::Duration;

use anyhow::Result;
use serde::Serialize;

use super::deployment::{Deployment, TRAINERS, output};
use super::journal::{Journal, Outcome, Workload};

/// These take about 900 MiB, which is over twice the disk cache of the four permanent nodes.
const TRAINING_FILES: usize = 3840;
const PINNED_FILES: usize = 32;
const POOL_BYTES: usize = 8 << 20;
/// A prime, so that no two files start at the same position in a page.
const OFFSET_STEP: usize = 1009;
const PINNED_READ_INTERVAL: Duration = Duration::from_secs(3);

pub(super) struct Dataset {
    /// The directory with the files `pool` and `manifest.json`, which lists the training files.
    pub(super) description: PathBuf,
    pool: &'static [u8],
    pinned: Vec<DataFile>,
}

#[derive(Serialize)]
struct DataFile {
    key: String,
    offset: usize,
    size: usize,
}

impl Dataset {
    /// Writes the files directly to the bucket.
    pub(super) async fn create(deployment: &Deployment) -> Result<Self> {
        let mut pool = vec![0; POOL_BYTES];
        File::open("/dev/urandom")?.read_exact(&mut pool)?;
        let pinned_dir = TRAINERS.pinned.trim_start_matches('/');
        let pinned = (0..PINNED_FILES).map(|index| DataFile::new(pinned_dir, index));
        let dataset = Self {
            description: deployment.disk.clone(),
            pool: pool.leak(),
            pinned: pinned.collect(),
        };
        let training: Vec<_> = (PINNED_FILES..PINNED_FILES + TRAINING_FILES)
            .map(|index| DataFile::new(&format!("datasets/train/{}", index % 10), index))
            .collect();
        for file in training.iter().chain(&dataset.pinned) {
            deployment.store.put(&file.key, dataset.content(file));
        }
        fs::write(dataset.description.join("pool"), dataset.pool)?;
        let manifest = serde_json::to_vec(&training)?;
        fs::write(dataset.description.join("manifest.json"), manifest)?;
        // Mounting has listed the empty prefix.
        deployment.admin("fs sync /datasets").await?;
        Ok(dataset)
    }

    /// Returns `size` random bytes, which are different for each `index`.
    pub(super) fn random_bytes(&self, index: usize, size: usize) -> &'static [u8] {
        &self.pool[index * OFFSET_STEP..][..size]
    }

    /// Reads the pinned files until the end of the run, through a mount and with new CLI processes.
    pub(super) async fn read_pinned_files(&self, deployment: &Deployment, journal: &Journal) {
        let [first, second] = &deployment.ranks;
        let with_mount = async |key: &str| first.read(key).await;
        let with_cli = async |key: &str| {
            let path = format!("/{key}");
            output(second.host.cli_command()?.args(["fs", "cat", &path])).await
        };
        tokio::join!(
            self.read_repeatedly(journal, Workload::PinnedMountRead, with_mount),
            self.read_repeatedly(journal, Workload::PinnedCliRead, with_cli),
        );
    }

    async fn read_repeatedly(
        &self,
        journal: &Journal,
        workload: Workload,
        read: impl AsyncFn(&str) -> Result<Vec<u8>>,
    ) {
        for file in self.pinned.iter().cycle() {
            if !journal.pause(PINNED_READ_INTERVAL).await {
                return;
            }
            let start = journal.now();
            let outcome = Outcome::of_read(&file.key, read(&file.key).await, self.content(file));
            journal.operation(workload, start, outcome);
        }
    }

    fn content(&self, file: &DataFile) -> &'static [u8] {
        &self.pool[file.offset..][..file.size]
    }
}

impl DataFile {
    /// Returns a file of 16 to 400 KiB. One in 32 has 1 MiB more, because mounts treat large files
    /// differently.
    fn new(dir: &str, index: usize) -> Self {
        let extra = if index.is_multiple_of(32) { 1 << 20 } else { 0 };
        Self {
            key: format!("{dir}/{index:05}"),
            offset: index * OFFSET_STEP,
            size: (16 << 10) + index * 104_729 % (384 << 10) + extra,
        }
    }
}

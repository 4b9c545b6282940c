//! Generates directories of files, and reads them in random order.

use std::ops::RangeInclusive;
use std::path::{Path, PathBuf};
use std::thread;

use anyhow::{Result, anyhow};
use rand::rngs::SmallRng;
use rand::seq::SliceRandom;
use rand::{Rng, RngExt, SeedableRng};

/// Returns the name of the generated file with index `number`.
pub(crate) fn file_name(number: u64) -> String {
    format!("file-{number:06}")
}

/// Creates `files` files in `dir`, with random contents and sizes drawn from `sizes`.
pub(crate) fn generate(
    dir: &Path,
    files: u64,
    sizes: RangeInclusive<usize>,
    rng: &mut SmallRng,
) -> Result<()> {
    std::fs::create_dir_all(dir)?;
    let mut content = Vec::new();
    for number in 0..files {
        content.resize(rng.random_range(sizes.clone()), 0);
        rng.fill_bytes(&mut content);
        std::fs::write(dir.join(file_name(number)), &content)?;
    }
    Ok(())
}

/// Reads every file once, in a random order determined by `seed`, and returns the total bytes read.
pub(crate) fn epoch(files: &mut [PathBuf], readers: usize, seed: u64) -> Result<u64> {
    files.shuffle(&mut SmallRng::seed_from_u64(seed));
    let files_per_reader = files.len().div_ceil(readers.max(1)).max(1);
    thread::scope(|scope| {
        let readers: Vec<_> = files
            .chunks(files_per_reader)
            .map(|chunk| scope.spawn(|| read_all(chunk)))
            .collect();
        let mut bytes = 0;
        for reader in readers {
            bytes += reader.join().map_err(|_| anyhow!("a reader panicked"))??;
        }
        Ok(bytes)
    })
}

fn read_all(files: &[PathBuf]) -> Result<u64> {
    let mut bytes = 0;
    for file in files {
        bytes += std::fs::read(file)?.len() as u64;
    }
    Ok(bytes)
}

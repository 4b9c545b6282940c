//! File system jobs that run in any directory: an Arustio mount, a third-party mount or a local
//! disk. Each job runs in its own process, so that it can be killed if it hangs.

use std::fs::{self, File};
use std::io::{Read, Write};
use std::path::{Path, PathBuf};
use std::thread;
use std::time::Instant;

use anyhow::{Result, anyhow};
use clap::Subcommand;
use rand::rngs::SmallRng;
use rand::{Rng, SeedableRng};
use serde_json::json;

use crate::tree;

/// The size of each `read` and `write` call, in bytes.
const IO_BYTES: usize = 1 << 20;
/// The size of each file that the create job writes, in bytes.
const SMALL_FILE_BYTES: usize = 4 << 10;

/// A file system job to time.
#[derive(Debug, Subcommand)]
pub(crate) enum FileJob {
    /// Read a file sequentially
    Read {
        /// The file to read
        file: PathBuf,
    },
    /// Read the files of a directory in random order
    Epoch {
        /// The directory that contains the files
        dir: PathBuf,
        /// The number of files to read
        files: u64,
        /// The number of reader threads
        threads: usize,
        /// The seed for the random order
        seed: u64,
    },
    /// List a directory and stat each file
    List {
        /// The directory to list
        dir: PathBuf,
    },
    /// Write a file and close it
    Write {
        /// The file to write
        file: PathBuf,
        /// The size of the file, in MiB
        mib: u64,
    },
    /// Create files of 4 KiB each
    Create {
        /// The directory for the files; it is created if necessary
        dir: PathBuf,
        /// The number of files to create
        files: u64,
        /// The number of writer threads
        threads: usize,
    },
}

/// Runs `job` and prints the elapsed seconds and the bytes read, written or listed as JSON.
pub(crate) fn run(job: &FileJob) -> Result<()> {
    // Align the buffer to a page boundary. The C library's allocator places it 16 bytes past one,
    // and some AMD CPUs copy to such an address six times slower, regardless of the file system.
    let mut memory = vec![0_u8; 2 * IO_BYTES];
    let start = memory.as_ptr().addr().wrapping_neg() % IO_BYTES;
    let buffer = &mut memory[start..start + IO_BYTES];
    SmallRng::seed_from_u64(7).fill_bytes(buffer);
    let started = Instant::now();
    let bytes = match job {
        FileJob::Read { file } => read(file, buffer)?,
        FileJob::Epoch {
            dir,
            files,
            threads,
            seed,
        } => {
            let mut names: Vec<_> = (0..*files)
                .map(|number| dir.join(tree::file_name(number)))
                .collect();
            tree::epoch(&mut names, *threads, *seed)?
        }
        FileJob::List { dir } => {
            let mut bytes = 0;
            for entry in fs::read_dir(dir)? {
                bytes += entry?.metadata()?.len();
            }
            bytes
        }
        FileJob::Write { file, mib } => {
            let mut file = File::create(file)?;
            for _ in 0..*mib {
                file.write_all(buffer)?;
            }
            // Arustio and s3fs upload on close. A failure shows up later as a missing object.
            drop(file);
            mib * IO_BYTES as u64
        }
        FileJob::Create {
            dir,
            files,
            threads,
        } => create(dir, *files, *threads, &buffer[..SMALL_FILE_BYTES])?,
    };
    let seconds = started.elapsed().as_secs_f64();
    println!("{}", json!({"bytes": bytes, "seconds": seconds}));
    Ok(())
}

fn read(file: &Path, buffer: &mut [u8]) -> Result<u64> {
    let mut file = File::open(file)?;
    let mut bytes = 0;
    loop {
        match file.read(buffer)? {
            0 => return Ok(bytes),
            read => bytes += read as u64,
        }
    }
}

fn create(dir: &Path, files: u64, threads: usize, content: &[u8]) -> Result<u64> {
    fs::create_dir_all(dir)?;
    thread::scope(|scope| {
        let workers: Vec<_> = (0..threads)
            .map(|first| {
                scope.spawn(move || {
                    for number in (first as u64..files).step_by(threads) {
                        fs::write(dir.join(tree::file_name(number)), content)?;
                    }
                    anyhow::Ok(())
                })
            })
            .collect();
        for worker in workers {
            worker.join().map_err(|_| anyhow!("a thread panicked"))??;
        }
        Ok(files * content.len() as u64)
    })
}

//! What programs do with files, through whatever directory: a mount of ours, one of others, or a local
//! one. A process of its own, so that one that hangs can be ended.

use std::fs::{self, File};
use std::io::{Read, Write};
use std::path::{Path, PathBuf};
use std::thread;
use std::time::Instant;

use anyhow::{Result, anyhow};
use clap::Subcommand;
use rand::rngs::SmallRng;
use rand::{RngCore, SeedableRng};
use serde_json::json;

use crate::tree;

/// What programs read and write at a time.
const PIECE: usize = 1 << 20;
/// What a small file is made of.
const LITTLE: usize = 4 << 10;

/// One job.
#[derive(Debug, Subcommand)]
pub(crate) enum Through {
    /// Read a file from its beginning to its end
    Read {
        /// The file
        file: PathBuf,
    },
    /// Read so many files of a directory, in random order
    Epoch {
        /// The directory
        folder: PathBuf,
        /// Files
        files: u64,
        /// Threads
        threads: usize,
        /// Of the order
        seed: u64,
    },
    /// List a directory with the size of each file
    List {
        /// The directory
        folder: PathBuf,
    },
    /// Write so many MiB and close the file
    Write {
        /// The file
        file: PathBuf,
        /// How many
        mib: u64,
    },
    /// Make so many files of 4 KiB
    Create {
        /// The directory; it is made
        folder: PathBuf,
        /// Files
        files: u64,
        /// Threads
        threads: usize,
    },
}

/// Does it, and prints the bytes that were read or written, or the size of what was listed, and the seconds.
pub(crate) fn run(job: &Through) -> Result<()> {
    // At the beginning of a page. The C library puts it 16 bytes behind one, and some processors of AMD
    // copy to there six times as slowly, whatever the file system.
    let mut memory = vec![0_u8; 2 * PIECE];
    let start = memory.as_ptr().addr().wrapping_neg() % PIECE;
    let piece = &mut memory[start..start + PIECE];
    SmallRng::seed_from_u64(7).fill_bytes(piece);
    let started = Instant::now();
    let bytes = match job {
        Through::Read { file } => read(file, piece)?,
        Through::Epoch {
            folder,
            files,
            threads,
            seed,
        } => {
            let mut names: Vec<_> = (0..*files)
                .map(|number| folder.join(tree::name(number)))
                .collect();
            tree::epoch(&mut names, *threads, *seed)?
        }
        Through::List { folder } => {
            let mut bytes = 0;
            for entry in fs::read_dir(folder)? {
                bytes += entry?.metadata()?.len();
            }
            bytes
        }
        Through::Write { file, mib } => {
            let mut file = File::create(file)?;
            for _ in 0..*mib {
                file.write_all(piece)?;
            }
            // Ours and s3fs upload here; a failure shows as a missing object.
            drop(file);
            mib * PIECE as u64
        }
        Through::Create {
            folder,
            files,
            threads,
        } => create(folder, *files, *threads, &piece[..LITTLE])?,
    };
    let seconds = started.elapsed().as_secs_f64();
    println!("{}", json!({"bytes": bytes, "seconds": seconds}));
    Ok(())
}

fn read(file: &Path, piece: &mut [u8]) -> Result<u64> {
    let (mut file, mut bytes) = (File::open(file)?, 0);
    loop {
        match file.read(piece)? {
            0 => return Ok(bytes),
            read => bytes += read as u64,
        }
    }
}

fn create(folder: &Path, files: u64, threads: usize, content: &[u8]) -> Result<u64> {
    fs::create_dir_all(folder)?;
    thread::scope(|scope| {
        let makers: Vec<_> = (0..threads)
            .map(|first| {
                scope.spawn(move || {
                    for number in (first as u64..files).step_by(threads) {
                        fs::write(folder.join(tree::name(number)), content)?;
                    }
                    anyhow::Ok(())
                })
            })
            .collect();
        for maker in makers {
            maker.join().map_err(|_| anyhow!("a thread panicked"))??;
        }
        Ok(files * content.len() as u64)
    })
}

//! Generates the demo's data. It is incompressible, and seeded so that runs are comparable.

use std::fs::{self, File};
use std::io::{self, BufWriter, Read, Write};
use std::path::{Path, PathBuf};

use rand::rngs::SmallRng;
use rand::{Rng, RngCore, SeedableRng};
use sha2::{Digest, Sha256};

const CHUNK_BYTES: usize = 1 << 20;
const FILES_PER_DIR: usize = 50;

/// Writes one file of `bytes` bytes and returns its CRC-32C.
pub(crate) fn write_big(path: &Path, bytes: u64, seed: u64) -> io::Result<u32> {
    let mut rng = SmallRng::seed_from_u64(seed);
    let mut file = BufWriter::new(File::create(path)?);
    let mut checksum = 0;
    let mut chunk = vec![0; CHUNK_BYTES];
    let mut remaining = bytes;
    while remaining > 0 {
        let part = usize::try_from(remaining.min(CHUNK_BYTES as u64))
            .expect("the length is at most one chunk");
        rng.fill_bytes(&mut chunk[..part]);
        checksum = crc32c::crc32c_append(checksum, &chunk[..part]);
        file.write_all(&chunk[..part])?;
        remaining -= part as u64;
    }
    file.flush()?;
    Ok(checksum)
}

/// Writes `files` small files in a layout that resembles a source tree, and returns the tree's
/// checksum.
pub(crate) fn write_tree(root: &Path, files: usize, seed: u64) -> io::Result<String> {
    let mut rng = SmallRng::seed_from_u64(seed);
    for i in 0..files {
        let dir = root
            .join(format!("module-{:02}", i / FILES_PER_DIR / 10))
            .join(format!("part-{:02}", i / FILES_PER_DIR));
        fs::create_dir_all(&dir)?;
        let mut content = vec![0; rng.random_range(200..16_384)];
        rng.fill_bytes(&mut content);
        fs::write(dir.join(format!("file_{i:04}.rs")), content)?;
    }
    tree_checksum(root)
}

/// Returns the SHA-256 over the relative paths and contents of all files under `root`, in path
/// order.
pub(crate) fn tree_checksum(root: &Path) -> io::Result<String> {
    let mut files = Vec::new();
    collect_files(root, &mut files)?;
    files.sort();
    let mut hash = Sha256::new();
    for file in &files {
        let relative = file.strip_prefix(root).unwrap_or(file);
        hash.update(relative.to_string_lossy().as_bytes());
        hash_into(&mut hash, file)?;
    }
    Ok(hex::encode(hash.finalize()))
}

fn hash_into(hash: &mut Sha256, path: &Path) -> io::Result<()> {
    let mut file = File::open(path)?;
    let mut chunk = vec![0; CHUNK_BYTES];
    loop {
        let read = file.read(&mut chunk)?;
        if read == 0 {
            return Ok(());
        }
        hash.update(&chunk[..read]);
    }
}

/// Appends the paths of all files under `dir` to `files`. Skips hidden entries, which a local store
/// uses internally.
fn collect_files(dir: &Path, files: &mut Vec<PathBuf>) -> io::Result<()> {
    for entry in fs::read_dir(dir)? {
        let entry = entry?;
        if entry.file_name().to_string_lossy().starts_with('.') {
            continue;
        }
        if entry.file_type()?.is_dir() {
            collect_files(&entry.path(), files)?;
        } else {
            files.push(entry.path());
        }
    }
    Ok(())
}

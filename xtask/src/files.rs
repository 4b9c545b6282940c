//! File operations that create missing parent directories and name the path in their errors.

use std::fs;
use std::path::{Path, PathBuf};

use anyhow::{Context as _, Result};

pub(crate) fn read(path: &Path) -> Result<String> {
    fs::read_to_string(path).with_context(|| format!("cannot read {}", path.display()))
}

pub(crate) fn write(path: &Path, text: &str) -> Result<()> {
    create_parent(path)?;
    fs::write(path, text).with_context(|| format!("cannot write {}", path.display()))
}

/// Copies a file, or a directory with its contents.
pub(crate) fn copy(from: &Path, to: &Path) -> Result<()> {
    if from.is_dir() {
        return list(from)?
            .iter()
            .try_for_each(|file| copy(&from.join(file), &to.join(file)));
    }
    create_parent(to)?;
    fs::copy(from, to)
        .with_context(|| format!("cannot copy {} to {}", from.display(), to.display()))?;
    Ok(())
}

/// Replaces `to` with a copy of `from` and returns its size in bytes. The copy is staged and then
/// renamed, so a binary that is currently running is not corrupted.
pub(crate) fn replace(from: &Path, to: &Path) -> Result<u64> {
    let staging = to.with_extension("new");
    let size = fs::copy(from, &staging)
        .with_context(|| format!("cannot copy {} to {}", from.display(), staging.display()))?;
    fs::rename(&staging, to).with_context(|| format!("cannot write {}", to.display()))?;
    Ok(size)
}

pub(crate) fn rename(from: &Path, to: &Path) -> Result<()> {
    create_parent(to)?;
    fs::rename(from, to)
        .with_context(|| format!("cannot rename {} to {}", from.display(), to.display()))
}

/// Returns the sorted paths of all regular files under `dir`, relative to it.
pub(crate) fn list(dir: &Path) -> Result<Vec<PathBuf>> {
    let mut files = Vec::new();
    for entry in fs::read_dir(dir).with_context(|| format!("cannot list {}", dir.display()))? {
        let entry = entry?;
        let name = PathBuf::from(entry.file_name());
        let kind = entry.file_type()?;
        if kind.is_dir() {
            files.extend(list(&entry.path())?.iter().map(|file| name.join(file)));
        } else if kind.is_file() {
            files.push(name);
        }
    }
    files.sort();
    Ok(files)
}

/// Replaces `dir` with an empty directory, and returns its path.
pub(crate) fn empty_dir(dir: PathBuf) -> Result<PathBuf> {
    if dir.exists() {
        fs::remove_dir_all(&dir).with_context(|| format!("cannot remove {}", dir.display()))?;
    }
    create_dir(&dir)?;
    Ok(dir)
}

/// Creates `dir` and locks it until the result is dropped, because several clones can share the
/// build directory.
pub(crate) fn lock_dir(dir: &Path) -> Result<fs::File> {
    create_dir(dir)?;
    let context = || format!("cannot lock {}", dir.display());
    let file = fs::File::open(dir).with_context(context)?;
    file.lock().with_context(context)?;
    Ok(file)
}

fn create_parent(path: &Path) -> Result<()> {
    path.parent().map_or(Ok(()), create_dir)
}

pub(crate) fn create_dir(dir: &Path) -> Result<()> {
    fs::create_dir_all(dir).with_context(|| format!("cannot create {}", dir.display()))
}

/// Returns Arustio's directory in the user's cache.
pub(crate) fn cache_dir() -> Result<PathBuf> {
    Ok(xdg_dir("XDG_CACHE_HOME", ".cache")?.join("arustio"))
}

pub(crate) fn xdg_dir(variable: &str, home_relative_default: &str) -> Result<PathBuf> {
    let configured = std::env::var_os(variable)
        .map(PathBuf::from)
        .filter(|dir| dir.is_absolute());
    configured.map_or_else(|| Ok(home()?.join(home_relative_default)), Ok)
}

pub(crate) fn home() -> Result<PathBuf> {
    let home = std::env::var_os("HOME").map(PathBuf::from);
    home.filter(|home| home.is_absolute())
        .context("HOME is not set to an absolute path")
}

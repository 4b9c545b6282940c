//! `cargo xtask install` and `uninstall`: install the two binaries, and remove Arustio's files
//! again.
//!
//! Nothing is written outside the prefix. `uninstall` first lists what it will remove, with sizes.

use std::fs;
use std::io::{IsTerminal as _, Write as _};
use std::path::{Path, PathBuf};

use anyhow::{Context as _, Result, bail};
use clap::Args;

use crate::build::{self, PROGRAMS};
use crate::shell::{Exit, human_size};
use crate::{files, workspace};

/// Install `arustio` and `arustio-server`.
#[derive(Debug, Args)]
pub(crate) struct Install {
    /// Install the binaries in the `bin` subdirectory of this directory [default: ~/.local]
    #[arg(long)]
    prefix: Option<PathBuf>,
}

impl Install {
    pub(crate) fn run(&self) -> Result<()> {
        let bin = bin_dir(self.prefix.as_deref())?;
        // Report an unusable prefix before the long build.
        files::create_dir(&bin)?;
        let built = build::release()?;
        for program in PROGRAMS {
            let size = files::replace(&built.join(program), &bin.join(program))?;
            println!(
                "installed {} ({})",
                bin.join(program).display(),
                human_size(size)
            );
        }
        if !on_path(&bin) {
            println!(
                "{0} is not on the PATH; add it with: export PATH=\"{0}:$PATH\"",
                bin.display()
            );
        }
        Ok(())
    }
}

/// Remove the binaries that `install` installed.
#[derive(Debug, Args)]
pub(crate) struct Uninstall {
    /// The prefix that was passed to `install` [default: ~/.local]
    #[arg(long)]
    prefix: Option<PathBuf>,
    /// Also remove the default data directory, the cache directory and this checkout's build
    /// directory
    #[arg(long)]
    purge: bool,
    /// Do not prompt for confirmation
    #[arg(long)]
    yes: bool,
}

impl Uninstall {
    pub(crate) fn run(&self) -> Result<()> {
        let bin = bin_dir(self.prefix.as_deref())?;
        let mut paths: Vec<PathBuf> = PROGRAMS.iter().map(|program| bin.join(program)).collect();
        if self.purge {
            paths.extend(purge_paths()?);
        }
        paths.retain(|path| path.symlink_metadata().is_ok());
        if paths.is_empty() {
            println!("nothing to remove");
            return Ok(());
        }
        let total = print_sizes(&paths)?;
        if self.purge && !self.yes && !confirmed()? {
            bail!("nothing was removed");
        }
        for path in &paths {
            remove(path)?;
        }
        println!("removed {}", human_size(total));
        Ok(())
    }
}

/// Returns the paths that `--purge` removes: the server's default data directory, the cache
/// directory and the build directory.
fn purge_paths() -> Result<[PathBuf; 3]> {
    let data = files::xdg_dir("XDG_DATA_HOME", ".local/share")?.join("arustio");
    let cache = files::cache_dir()?;
    let target = workspace::target_dir()?;
    Ok([data, cache, target])
}

fn print_sizes(paths: &[PathBuf]) -> Result<u64> {
    let mut total = 0;
    for path in paths {
        let size = size_of(path).with_context(|| format!("cannot read {}", path.display()))?;
        println!("{:>10}  {}", human_size(size), path.display());
        total += size;
    }
    Ok(total)
}

fn confirmed() -> Result<bool> {
    if !std::io::stdin().is_terminal() {
        return Err(Exit::needs_user(
            "nothing was removed; rerun with --yes to remove the paths listed above",
        )
        .into());
    }
    print!("remove all of these? [y/N] ");
    std::io::stdout()
        .flush()
        .context("cannot write to the terminal")?;
    let mut response = String::new();
    std::io::stdin()
        .read_line(&mut response)
        .context("cannot read from the terminal")?;
    Ok(matches!(response.trim(), "y" | "Y" | "yes"))
}

fn size_of(path: &Path) -> std::io::Result<u64> {
    let meta = path.symlink_metadata()?;
    if !meta.is_dir() {
        return Ok(meta.len());
    }
    let mut total = 0;
    for entry in fs::read_dir(path)? {
        total += size_of(&entry?.path())?;
    }
    Ok(total)
}

fn remove(path: &Path) -> Result<()> {
    let result = match path.symlink_metadata() {
        Ok(meta) if meta.is_dir() => fs::remove_dir_all(path),
        _ => fs::remove_file(path),
    };
    result.with_context(|| format!("cannot remove {}", path.display()))
}

fn bin_dir(prefix: Option<&Path>) -> Result<PathBuf> {
    let prefix = match prefix {
        Some(prefix) => std::path::absolute(prefix).context("the prefix is not a valid path")?,
        None => files::home()?.join(".local"),
    };
    Ok(prefix.join("bin"))
}

fn on_path(dir: &Path) -> bool {
    std::env::var_os("PATH")
        .is_some_and(|path| std::env::split_paths(&path).any(|entry| entry == dir))
}

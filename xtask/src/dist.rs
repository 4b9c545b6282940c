//! `cargo xtask dist`: builds the release artifacts, a tarball, a Debian package and the Helm chart,
//! with their checksums.
//!
//! The first two contain the same directory tree, which is staged once. The tarball is meant for
//! `/usr/local` and the package for `/usr`. File times come from the last commit, so the same
//! commit and binaries always give the same artifacts.

mod debian;
pub(crate) mod licenses;
mod man;
mod verify;

use std::fs;
use std::path::{Path, PathBuf};

use anyhow::{Context as _, Result, ensure};
use clap::Args;

use crate::build::{self, PROGRAMS};
use crate::setup::{self, Need};
use crate::shell::{Cmd, human_size};
use crate::{files, glibc, workspace};

const VERSION: &str = env!("CARGO_PKG_VERSION");
const CHECKSUM_FILE: &str = "SHA256SUMS";
/// The shells that get a completion script, and where each of them searches for it. `{}` is the
/// name of the program.
const COMPLETIONS: [(&str, &str); 3] = [
    ("bash", "share/bash-completion/completions/{}"),
    ("fish", "share/fish/vendor_completions.d/{}.fish"),
    ("zsh", "share/zsh/site-functions/_{}"),
];
const UNITS: [&str; 2] = ["arustio-server.service", "arustio-mount@.service"];

/// Build a tarball, a Debian package and the Helm chart in target/dist.
#[derive(Debug, Args)]
pub(crate) struct Dist {
    /// Package the `arustio` and `arustio-server` in this directory instead of building them
    #[arg(long, value_name = "DIR")]
    bin_dir: Option<PathBuf>,
    /// Also install each artifact in a clean Debian system, and run the quick start there (needs
    /// root)
    #[arg(long)]
    verify: bool,
}

impl Dist {
    pub(crate) fn run(&self) -> Result<()> {
        setup::install_missing(Need::Dist)?;
        if self.verify {
            verify::prepare()?;
        }
        let bin_dir = match &self.bin_dir {
            Some(dir) => std::path::absolute(dir)?,
            None => build::portable_release(&[])?,
        };
        let target = workspace::target_dir()?;
        let output = files::empty_dir(target.join("dist"))?;
        let staging = files::empty_dir(target.join("dist-staging"))?;
        let time = commit_time()?;

        let name = format!("arustio-{VERSION}-{}-linux", std::env::consts::ARCH);
        let tree = staging.join(&name);
        stage(&bin_dir, &tree, time)?;
        let tarball = output.join(format!("{name}.tar.gz"));
        write_archive(&tarball, &staging, &name, time)?;
        let chart = output.join(format!("arustio-chart-{VERSION}.tgz"));
        write_archive(
            &chart,
            &workspace::root()?.join("deploy/helm"),
            "arustio",
            time,
        )?;
        let package = debian::build(&tree, &staging, &output, time)?;
        write_checksums(&output, [&tarball, &package, &chart])?;

        if self.verify {
            verify::run(&output, &package, &staging)?;
        }
        fs::remove_dir_all(&staging).with_context(|| format!("cannot remove {}", staging.display()))
    }
}

/// Returns the time of the last commit, in seconds since the Unix epoch. `SOURCE_DATE_EPOCH`
/// overrides it.
fn commit_time() -> Result<u64> {
    let seconds = match std::env::var("SOURCE_DATE_EPOCH") {
        Ok(seconds) => seconds,
        Err(_) => Cmd::new("git")
            .words("log -1 --format=%ct")
            .current_dir(&workspace::root()?)
            .read()
            .context("cannot read the time of the last commit; set SOURCE_DATE_EPOCH instead")?,
    };
    let parsed = seconds.trim().parse();
    parsed.with_context(|| format!("`{seconds}` is not a number of seconds since the Unix epoch"))
}

/// Writes the files of an installation to `tree`, laid out like `/usr/local`.
fn stage(bin_dir: &Path, tree: &Path, time: u64) -> Result<()> {
    let root = workspace::root()?;
    let reference = files::read(&root.join("docs/reference/cli.md"))?;
    let date = Cmd::new("date").args(["--utc", "--iso-8601", &format!("--date=@{time}")]);
    let date = date.read()?;
    for program in PROGRAMS {
        glibc::OLDEST.check(&bin_dir.join(program))?;
        stage_binary(&bin_dir.join(program), &tree.join("bin").join(program))?;
        let page = man::render(&reference, program, VERSION, date.trim())?;
        files::write(&tree.join(format!("share/man/man1/{program}.1")), &page)?;
        for (shell, path) in COMPLETIONS {
            let script = Cmd::new(tree.join("bin").join(program)).args(["completions", shell]);
            files::write(&tree.join(path.replace("{}", program)), &script.read()?)?;
        }
    }
    for unit in UNITS {
        let to = tree.join("lib/systemd/system").join(unit);
        files::copy(&root.join("deploy/systemd").join(unit), &to)?;
    }
    let doc = tree.join("share/doc/arustio");
    for name in ["README.md", "CHANGELOG.md", "LICENSE", "docs", "deploy"] {
        files::copy(&root.join(name), &doc.join(name))?;
    }
    files::write(&doc.join(licenses::FILE_NAME), &licenses::collect()?)
}

/// Copies a binary without its symbols, and checks that it has this workspace's version.
pub(crate) fn stage_binary(from: &Path, to: &Path) -> Result<()> {
    files::copy(from, to)?;
    Cmd::new("strip")
        .arg("--remove-section=.comment")
        .arg(to)
        .run()?;
    let version = Cmd::new(to).arg("--version").read()?;
    ensure!(
        version.split_whitespace().any(|word| word == VERSION),
        "{} reports `{}`, but this checkout is version {VERSION}; rebuild it",
        from.display(),
        version.trim()
    );
    Ok(())
}

/// Writes the subdirectory `name` of `parent` to a compressed tar file, with `time` as the
/// modification time of every file.
fn write_archive(archive: &Path, parent: &Path, name: &str, time: u64) -> Result<()> {
    Cmd::new("tar")
        .words("--create --gzip --sort=name --owner=0 --group=0 --numeric-owner")
        .args(["--mode=u=rwX,go=rX", &format!("--mtime=@{time}"), "--file"])
        .arg(archive)
        .arg(name)
        .current_dir(parent)
        .run()
}

fn write_checksums(dir: &Path, artifacts: [&Path; 3]) -> Result<()> {
    let names = artifacts.iter().filter_map(|path| path.file_name());
    let checksums = Cmd::new("sha256sum").args(names).current_dir(dir).read()?;
    let checksum_file = dir.join(CHECKSUM_FILE);
    files::write(&checksum_file, &checksums)?;
    for path in artifacts.into_iter().chain([checksum_file.as_path()]) {
        let size = human_size(path.metadata()?.len());
        println!("dist: wrote {} ({size})", path.display());
    }
    Ok(())
}

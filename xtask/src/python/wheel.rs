//! `cargo xtask wheel`: builds a wheel with the module and both binaries.
//!
//! maturin runs on a staged copy of the Python project, so that the binaries and the generated
//! license notices are never written to the source tree.

use std::fs;
use std::path::{Path, PathBuf};

use anyhow::{Context as _, Result, ensure};
use clap::Args;

use crate::build::{self, PROGRAMS, Profile};
use crate::dist::{self, licenses};
use crate::environment::{Dirs, Environment};
use crate::rocksdb::{self, RocksDb};
use crate::shell::{Cmd, human_size};
use crate::zig::Zig;
use crate::{files, glibc, setup, workspace};

/// Build the Python wheel in target/dist.
#[derive(Debug, Args)]
pub(crate) struct Wheel {
    /// Package the `arustio` and `arustio-server` in this directory instead of building them
    #[arg(long, value_name = "DIR")]
    bin_dir: Option<PathBuf>,
    /// The build profile; `dev` reuses the demo's binaries, and is too slow for real use
    #[arg(long, value_enum, default_value_t = Profile::Dev, conflicts_with = "rocksdb")]
    profile: Profile,
    /// Which RocksDB to link. `bundled` selects the release build of `cargo xtask dist`, which
    /// also runs on older distributions
    #[arg(long, value_enum, default_value_t = RocksDb::Prebuilt)]
    rocksdb: RocksDb,
}

impl Wheel {
    pub(crate) fn run(&self) -> Result<()> {
        let dirs = Dirs::new()?;
        // Report a missing Python before the long builds.
        setup::ensure_python()?;
        let wheel = self.build(&dirs, &self.binaries(&[])?)?;

        let output = workspace::members()?.target_directory.join("dist");
        let output = output.as_std_path();
        files::create_dir(output)?;
        for outdated in wheels_in(output)? {
            fs::remove_file(&outdated)
                .with_context(|| format!("cannot remove {}", outdated.display()))?;
        }
        let path = output.join(wheel.file_name().unwrap_or_default());
        files::copy(&wheel, &path)?;
        let size = human_size(path.metadata()?.len());
        println!("wheel: wrote {} ({size})", path.display());
        if !self.is_optimized() {
            println!("wheel: this build is not optimized; `--profile optimized` is much faster");
        }
        Ok(())
    }

    /// Builds the binaries and `helpers` unless `--bin-dir` is set, and returns their directory.
    pub(super) fn binaries(&self, helpers: &[&str]) -> Result<PathBuf> {
        match (&self.bin_dir, self.rocksdb) {
            (Some(dir), _) => Ok(std::path::absolute(dir)?),
            (None, RocksDb::Prebuilt) => self.profile.build(&[&PROGRAMS, helpers].concat()),
            (None, RocksDb::Bundled) => {
                let dir = build::portable_release(&[])?;
                if !helpers.is_empty() {
                    build::copy_binaries(helpers, &Profile::Dev.build(helpers)?, &dir)?;
                }
                Ok(dir)
            }
        }
    }

    /// Builds the wheel with the binaries in `bin_dir`, and returns its path in the staging
    /// directory.
    pub(super) fn build(&self, dirs: &Dirs, bin_dir: &Path) -> Result<PathBuf> {
        self.build_with(dirs, Some(bin_dir))
    }

    /// Builds a wheel with only the module, which takes much less time to compress.
    pub(super) fn build_without_binaries(&self, dirs: &Dirs) -> Result<PathBuf> {
        self.build_with(dirs, None)
    }

    fn build_with(&self, dirs: &Dirs, bin_dir: Option<&Path>) -> Result<PathBuf> {
        let maturin = Environment::with_requirements(dirs, "build")?;
        let staging = files::empty_dir(dirs.target.join("staging"))?;
        self.stage(dirs, bin_dir, &staging)?;

        let output = staging.join("dist");
        let tag = self.glibc().map(glibc::Version::manylinux_tag);
        let mut build = Cmd::new(maturin.bin_dir().join("maturin"))
            .words("build --locked --strip --auditwheel skip --compatibility")
            .arg(tag.as_deref().unwrap_or("linux"))
            .words(self.profile_flags())
            .arg("--interpreter")
            .arg(maturin.interpreter())
            .arg("--out")
            .arg(&output)
            .current_dir(&staging);
        if self.rocksdb == RocksDb::Bundled {
            build = Zig::install()?.apply(build.args(["--zig", "--target", &Zig::target()]));
        }
        build::with_progress(dirs.apply(build), &Vec::new())?;
        let wheel = wheels_in(&output)?.pop();
        wheel.with_context(|| format!("maturin wrote no wheel to {}", output.display()))
    }

    /// Returns the flags that select how the module is optimized and the wheel is compressed.
    fn profile_flags(&self) -> &'static str {
        match (self.rocksdb, self.profile) {
            (RocksDb::Bundled, _) => "--profile release --compression-level 9",
            (RocksDb::Prebuilt, Profile::Optimized) => "--profile optimized --compression-level 9",
            (RocksDb::Prebuilt, Profile::Dev) => "--profile dev",
        }
    }

    pub(super) fn is_optimized(&self) -> bool {
        self.rocksdb == RocksDb::Bundled || self.profile == Profile::Optimized
    }

    /// Copies the Python project to `staging`, and adds the binaries and the licenses.
    fn stage(&self, dirs: &Dirs, bin_dir: Option<&Path>, staging: &Path) -> Result<()> {
        for file in files::list(&dirs.package.join("python"))? {
            // A developer's checkout can also contain bytecode and a compiled module.
            let extension = file.extension().unwrap_or_default();
            if ["py", "pyi", "typed"].iter().any(|kept| extension == *kept) {
                let file = Path::new("python").join(file);
                files::copy(&dirs.package.join(&file), &staging.join(file))?;
            }
        }
        let scripts = staging.join("data/scripts");
        files::create_dir(&scripts)?;
        if let Some(bin_dir) = bin_dir {
            for program in PROGRAMS {
                let staged = scripts.join(program);
                dist::stage_binary(&bin_dir.join(program), &staged)?;
                if let Some(version) = self.glibc() {
                    version.check(&staged)?;
                }
            }
        }

        let mut notices = licenses::collect_for_wheel()?;
        if self.rocksdb == RocksDb::Prebuilt {
            notices += &rocksdb::prebuilt_notices()?;
        }
        files::write(&staging.join(licenses::FILE_NAME), &notices)?;
        let license = workspace::root()?.join("LICENSE");
        files::copy(&license, &staging.join("LICENSE"))?;

        let project = files::read(&dirs.package.join("pyproject.toml"))?;
        let license_files = format!("license-files = [\"LICENSE\", {:?}]", licenses::FILE_NAME);
        let project = add_to_table(&project, "project", &license_files)?;
        let paths = format!(
            "data = \"data\"\nmanifest-path = {:?}",
            workspace::python_manifest()?
        );
        let project = add_to_table(&project, "tool.maturin", &paths)?;
        files::write(&staging.join("pyproject.toml"), &project)
    }

    /// Returns the glibc that the wheel needs. maturin would derive an older one, because it
    /// inspects the module but not the binaries.
    fn glibc(&self) -> Option<glibc::Version> {
        match self.rocksdb {
            RocksDb::Bundled => Some(glibc::OLDEST),
            RocksDb::Prebuilt => glibc::Version::of_this_machine(),
        }
    }
}

/// Returns the TOML document `text` with `lines` added at the start of `table`.
fn add_to_table(text: &str, table: &str, lines: &str) -> Result<String> {
    let header = format!("\n[{table}]\n");
    ensure!(text.contains(&header), "pyproject.toml has no [{table}]");
    Ok(text.replacen(&header, &format!("{header}{lines}\n"), 1))
}

fn wheels_in(dir: &Path) -> Result<Vec<PathBuf>> {
    let files = files::list(dir)?.into_iter();
    let wheels = files.filter(|file| file.extension().is_some_and(|suffix| suffix == "whl"));
    Ok(wheels.map(|file| dir.join(file)).collect())
}

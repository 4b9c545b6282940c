//! Creates the Python environments that hold build tools and the test dependencies.
//!
//! Every version is pinned, so an environment is reused until its specification changes.

use std::fs::{self, File};
use std::path::{Path, PathBuf};

use anyhow::{Context as _, Result};

use crate::shell::{Cmd, conda_create};
use crate::workspace::{self, PYTHON_DIR};
use crate::{files, setup};

/// The directories in which a Python project is built.
pub(crate) struct Dirs {
    pub(crate) package: PathBuf,
    /// For the results of this checkout.
    pub(crate) target: PathBuf,
    /// For compiled dependencies and installed tools, which CI retains between clones.
    pub(crate) build: PathBuf,
}

impl Dirs {
    pub(crate) fn new() -> Result<Self> {
        Self::of(PYTHON_DIR, "python")
    }

    /// Returns the directories of the Python project in `package`, whose output goes into
    /// subdirectories called `name`.
    pub(crate) fn of(package: &str, name: &str) -> Result<Self> {
        Ok(Self {
            package: workspace::root()?.join(package),
            target: workspace::target_dir()?.join(name),
            build: workspace::build_dir()?.join(name),
        })
    }

    /// Makes `command`, which runs cargo on the crate, use these directories.
    pub(crate) fn apply(&self, command: Cmd) -> Cmd {
        command.quiet_env(&[
            ("CARGO_TARGET_DIR".into(), self.target.clone().into()),
            ("CARGO_BUILD_BUILD_DIR".into(), self.build.clone().into()),
        ])
    }
}

/// A virtual environment or a conda environment.
pub(crate) struct Environment {
    dir: PathBuf,
}

impl Environment {
    /// Replaces `dir` with a virtual environment that contains only `wheel`, and can also import the
    /// packages of this one.
    pub(crate) fn with_wheel(&self, wheel: &Path, dir: PathBuf) -> Result<Self> {
        let create = self.python().words("-I -m venv --clear").arg(&dir);
        create.print_and_run()?;
        let venv = Self { dir };
        let install = venv.pip_install().arg("--no-index").arg(wheel);
        install.print_and_run()?;
        venv.add_packages_of(self)?;
        Ok(venv)
    }

    /// Returns a virtual environment with the packages of `requirements/NAME.txt`.
    pub(crate) fn with_requirements(dirs: &Dirs, name: &str) -> Result<Self> {
        let python = setup::ensure_python()?;
        let create = Cmd::new(python).words("-I -m venv");
        Self::cached(dirs, name, &create, Some(requirements(dirs, name)))
    }

    /// Returns a conda environment with `programs`, which must include Python and pip, and with the
    /// packages of `requirements/NAME.txt`.
    pub(crate) fn with_programs_and_requirements(
        dirs: &Dirs,
        name: &str,
        programs: &str,
    ) -> Result<Self> {
        let create = conda_create(programs)?;
        Self::cached(dirs, name, &create, Some(requirements(dirs, name)))
    }

    /// Returns a conda environment with only `packages`, which are separated by spaces.
    pub(crate) fn with_programs(dirs: &Dirs, name: &str, packages: &str) -> Result<Self> {
        Self::cached(dirs, name, &conda_create(packages)?, None)
    }

    /// Returns the environment `name`, and creates it if it is missing or outdated. `create` takes
    /// the directory as its next argument.
    fn cached(
        dirs: &Dirs,
        name: &str,
        create: &Cmd,
        requirements: Option<PathBuf>,
    ) -> Result<Self> {
        let dir = dirs.build.join(format!("env-{name}"));
        let create = create.clone().arg(&dir);
        let pinned = requirements.as_deref().map(files::read).transpose()?;
        let specification = format!("{create}\n{}", pinned.unwrap_or_default());
        let environment = Self { dir };

        // Several clones can share the build directory.
        files::create_dir(&dirs.build)?;
        let lock = File::create(environment.dir.with_extension("lock"))?;
        lock.lock().context("cannot lock the Python environment")?;
        let stamp = environment.dir.join("specification.txt");
        if fs::read_to_string(&stamp).is_ok_and(|installed| installed == specification) {
            return Ok(environment);
        }
        if environment.dir.exists() {
            fs::remove_dir_all(&environment.dir)
                .with_context(|| format!("cannot remove {}", environment.dir.display()))?;
        }
        create.print_and_run()?;
        if let Some(requirements) = requirements {
            // Compiling all modules would double the time, and the tests import few of them.
            let install = environment.pip_install().words("--no-compile -r");
            install.arg(requirements).print_and_run()?;
        }
        files::write(&stamp, &specification)?;
        Ok(environment)
    }

    /// Returns a `pip install` command that installs only the packages that are added to it.
    pub(crate) fn pip_install(&self) -> Cmd {
        self.python()
            .words("-I -m pip install --quiet --disable-pip-version-check --no-deps")
            .words("--root-user-action=ignore")
    }

    /// Makes the packages of `other` importable here, after this environment's own.
    pub(crate) fn add_packages_of(&self, other: &Self) -> Result<()> {
        let line = format!("{}\n", other.site_packages()?.display());
        files::write(&self.site_packages()?.join("dependencies.pth"), &line)
    }

    /// Checks the format and the lints of the Python files in `dir` with this environment's ruff.
    pub(crate) fn lint(&self, dir: &Path) -> Result<()> {
        for verb in ["format --check", "check"] {
            let ruff = Cmd::new(self.bin_dir().join("ruff")).words(verb);
            ruff.arg("--no-cache").current_dir(dir).print_and_run()?;
        }
        Ok(())
    }

    pub(crate) fn dir(&self) -> &Path {
        &self.dir
    }

    pub(crate) fn bin_dir(&self) -> PathBuf {
        self.dir.join("bin")
    }

    pub(crate) fn interpreter(&self) -> PathBuf {
        self.bin_dir().join("python")
    }

    pub(crate) fn python(&self) -> Cmd {
        Cmd::new(self.interpreter())
    }

    fn site_packages(&self) -> Result<PathBuf> {
        let script = "import sysconfig; print(sysconfig.get_path('purelib'))";
        let path = self.python().args(["-I", "-c", script]).read()?;
        Ok(path.trim().into())
    }
}

fn requirements(dirs: &Dirs, name: &str) -> PathBuf {
    dirs.package.join(format!("requirements/{name}.txt"))
}

//! `cargo xtask test-stores`: tests the Azure and GCS backends against their emulators.
//!
//! The emulators are pinned and installed in the user's cache directory, where the fixtures in
//! `crates/arustio-testkit/src/emulators.rs` find them.

use std::path::{Path, PathBuf};

use anyhow::Result;
use clap::Args;

use crate::dist::files;
use crate::shell::{Cmd, Exit, find_program};
use crate::{install, setup};

/// The test target that needs the emulators. `cargo test` runs it only if it is named.
pub(crate) const TEST_TARGET: &str = "stores";

/// The Hub that the tests use unless `HF_ENDPOINT` is set.
const DEFAULT_HUB: &str = "https://huggingface.co";

/// A store emulator, and how to install it.
struct Emulator {
    name: &'static str,
    version: &'static str,
    program: &'static str,
    /// The program that installs the emulator.
    installer: &'static str,
    /// The reason to report if `installer` is missing.
    unavailable: &'static str,
    /// Returns the command that installs a version into the `bin` subdirectory of a prefix.
    install_command: fn(&str, &Path) -> Cmd,
}

const EMULATORS: [Emulator; 2] = [
    Emulator {
        name: "azurite",
        version: "3.35.0",
        program: "azurite-blob",
        installer: "npm",
        unavailable: "Azurite cannot be installed; install Node.js and npm first",
        install_command: |version, prefix| {
            let npm = Cmd::new("npm").words("install --no-audit --no-fund --global --prefix");
            npm.arg(prefix).arg(format!("azurite@{version}"))
        },
    },
    Emulator {
        name: "fake-gcs-server",
        version: "1.56.1",
        program: "fake-gcs-server",
        installer: "go",
        unavailable: "fake-gcs-server cannot be installed; install Go first",
        install_command: |version, prefix| {
            let module = format!("github.com/fsouza/fake-gcs-server@v{version}");
            let go = Cmd::new("go").arg("install").arg(module);
            let go = go.env("CGO_ENABLED", "0");
            go.quiet_env(&[("GOBIN".into(), prefix.join("bin").into())])
        },
    },
];

impl Emulator {
    fn prefix(&self) -> Result<PathBuf> {
        let cache = install::xdg_dir("XDG_CACHE_HOME", ".cache")?.join("arustio");
        Ok(cache.join(format!("{}-{}", self.name, self.version)))
    }

    fn path(&self) -> Result<PathBuf> {
        Ok(self.prefix()?.join("bin").join(self.program))
    }

    fn is_available(&self) -> bool {
        self.path().is_ok_and(|path| path.exists()) || find_program(self.installer).is_some()
    }

    /// Returns the path of the emulator, and installs it first if it is missing.
    fn install(&self) -> Result<PathBuf> {
        if !self.is_available() {
            return Err(Exit::needs_user(self.unavailable).into());
        }
        let (prefix, path) = (self.prefix()?, self.path()?);
        let _lock = files::lock_dir(&prefix)?;
        if !path.exists() {
            let command = (self.install_command)(self.version, &prefix);
            eprintln!("$ {command}");
            command.run()?;
        }
        Ok(path)
    }
}

/// Returns the reason why `cargo xtask test-stores` cannot run on this machine, if there is one.
pub(crate) fn unavailable() -> Option<&'static str> {
    let missing = EMULATORS.iter().find(|emulator| !emulator.is_available());
    missing.map(|emulator| emulator.unavailable)
}

/// Installs each emulator and prints its path. The emulators are optional, so a failure is only
/// printed.
pub(crate) fn install_emulators() {
    for emulator in &EMULATORS {
        let location = match emulator.install() {
            Ok(path) => path.display().to_string(),
            Err(error) => format!("not installed: {error:#}"),
        };
        let name = emulator.name;
        println!("{name:<15} {location}  (for `cargo xtask test-stores`)");
    }
}

/// Returns whether `url` sends no HTTP response. An error status counts as a response, so that a
/// change of the Hub fails the tests. Without curl, `url` is assumed to be reachable.
fn is_unreachable(url: &str) -> bool {
    let request = Cmd::new("curl").words("--silent --head --max-time 10 --url");
    find_program("curl").is_some() && request.arg(url).read().is_err()
}

/// Test the Azure and GCS backends against Azurite and fake-gcs-server.
#[derive(Debug, Args)]
pub(crate) struct TestStores {
    /// Run only the tests whose names contain this text
    filter: Option<String>,
}

impl TestStores {
    pub(crate) fn run(&self) -> Result<()> {
        let env = setup::ensure_build_tools()?;
        let mut stores = Cmd::cargo("test --workspace --test")
            .arg(TEST_TARGET)
            .arg("--");
        let hub = std::env::var("HF_ENDPOINT").unwrap_or_else(|_| DEFAULT_HUB.to_owned());
        if is_unreachable(&hub) {
            eprintln!(
                "skipping the tests of real models, because the Hugging Face Hub is unreachable; \
                 set HF_ENDPOINT to use a mirror"
            );
            stores = stores.words("--skip hub::");
        }
        let mut commands = vec![stores];
        for emulator in &EMULATORS {
            emulator.install()?;
        }
        for store in ["azure", "data-lake", "gcs"] {
            let model = Cmd::cargo("test --workspace --test library model::");
            let model = model.env("ARUSTIO_MODEL_STORE", store);
            commands.push(model.env("ARUSTIO_MODEL_STEPS", "1000"));
        }
        commands.into_iter().try_for_each(|command| {
            let command = command.args(&self.filter);
            eprintln!("$ {command}");
            command.quiet_env(&env).run()
        })
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn the_fixtures_start_the_versions_that_are_installed() {
        let fixtures = include_str!("../../crates/arustio-testkit/src/emulators.rs");
        for emulator in &EMULATORS {
            let (name, version, program) = (emulator.name, emulator.version, emulator.program);
            let path = format!("\"{name}-{version}/bin/{program}\"");
            assert!(fixtures.contains(&path), "{path}");
        }
    }
}

//! Installs the object stores that the tests start: the emulators Azurite and fake-gcs-server, and
//! the S3 servers MinIO, SeaweedFS, Garage and Ceph.
//!
//! They are installed in the user's cache directory, where the fixtures of `arustio-testkit` find
//! them.

use std::path::{Path, PathBuf};

use anyhow::Result;

use crate::shell::{Cmd, Exit, conda_create, find_program};
use crate::{apt, files};

/// An S3 server from conda-forge.
struct CondaServer {
    package: &'static str,
    version: &'static str,
    program: &'static str,
}

const SEAWEEDFS: CondaServer = CondaServer {
    package: "seaweedfs",
    version: "4.18",
    program: "weed",
};
const GARAGE: CondaServer = CondaServer {
    package: "garage",
    version: "2.2.0",
    program: "garage",
};
/// The distribution's packages of Ceph. Installing them would start services, so they are unpacked.
const CEPH_PACKAGES: [&str; 5] = [
    "ceph-base",
    "ceph-common",
    "ceph-mon",
    "ceph-osd",
    "radosgw",
];

impl CondaServer {
    fn install(&self) -> Result<()> {
        let prefix = files::cache_dir()?.join(format!("{}-{}", self.package, self.version));
        if !prefix.join("bin").join(self.program).exists() {
            let create = conda_create(&format!("{}={}", self.package, self.version))?;
            create.arg(prefix).print_and_run()?;
        }
        Ok(())
    }
}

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
        version: "3.38.0",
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
        Ok(files::cache_dir()?.join(format!("{}-{}", self.name, self.version)))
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
            return Err(Exit::unsupported(self.unavailable).into());
        }
        let prefix = self.prefix()?;
        let path = self.path()?;
        let _lock = files::lock_dir(&prefix)?;
        if !path.exists() {
            (self.install_command)(self.version, &prefix).print_and_run()?;
        }
        Ok(path)
    }
}

/// Installs the stores of `cargo xtask test stores`.
pub(crate) fn install() -> Result<()> {
    for emulator in &EMULATORS {
        emulator.install()?;
    }
    install_minio()?;
    SEAWEEDFS.install()
}

/// Installs the stores that `cargo xtask test stores --all` adds.
pub(crate) fn install_garage_and_ceph() -> Result<()> {
    GARAGE.install()?;
    apt::unpack_with_libraries_once(&CEPH_PACKAGES, &files::cache_dir()?.join("ceph"))
}

/// Installs the emulators and MinIO, and prints their paths. They are optional, so a failure is only
/// printed.
pub(crate) fn install_available() {
    let print = |name: &str, installed: Result<PathBuf>| match installed {
        Ok(path) => println!("{name:<15} {}  (a store for tests)", path.display()),
        Err(error) => println!("{name:<15} not installed: {error:#}"),
    };
    for emulator in &EMULATORS {
        print(emulator.name, emulator.install());
    }
    print("MinIO", install_minio());
}

/// Returns the path of MinIO, and installs it from conda-forge if it is missing.
pub(crate) fn install_minio() -> Result<PathBuf> {
    let prefix = files::cache_dir()?.join("minio");
    let path = find_program("minio").unwrap_or_else(|| prefix.join("bin/minio"));
    if !path.exists() {
        conda_create("minio-server")?.arg(prefix).print_and_run()?;
    }
    Ok(path)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn the_fixtures_start_the_versions_that_are_installed() {
        let fixtures = include_str!("../../crates/dev/testkit/src/emulators.rs");
        for emulator in &EMULATORS {
            let name = emulator.name;
            let version = emulator.version;
            let program = emulator.program;
            let path = format!("\"{name}-{version}/bin/{program}\"");
            assert!(fixtures.contains(&path), "{path}");
        }
        let fixtures =
            include_str!("../../crates/dev/integration-tests/tests/stores/s3_servers.rs");
        for server in [SEAWEEDFS, GARAGE] {
            let path = format!(
                "\"{}-{}/bin/{}\"",
                server.package, server.version, server.program
            );
            assert!(fixtures.contains(&path), "{path}");
        }
    }
}

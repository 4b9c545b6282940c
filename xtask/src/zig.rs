//! Installs Zig, the C compiler and linker of release builds.
//!
//! Zig can link against any version of glibc, and links its own C++ library statically. Its makers
//! publish it on PyPI, as do those of cargo-zigbuild.

use anyhow::Result;

use crate::environment::{Dirs, Environment};
use crate::shell::Cmd;
use crate::{glibc, workspace};

/// An installation of Zig and cargo-zigbuild.
pub(crate) struct Zig(Environment);

impl Zig {
    /// Installs the pinned versions, unless they are already installed.
    pub(crate) fn install() -> Result<Self> {
        Ok(Self(Environment::with_requirements(&Dirs::new()?, "zig")?))
    }

    /// Returns the Rust target of this machine's architecture.
    pub(crate) fn target() -> String {
        format!("{}-unknown-linux-gnu", std::env::consts::ARCH)
    }

    /// Returns a `cargo build` command whose binaries run on [`glibc::OLDEST`].
    pub(crate) fn cargo_build(&self) -> Result<Cmd> {
        let target = format!("{}.{}", Self::target(), glibc::OLDEST);
        let build = Cmd::new(self.0.bin_dir().join("cargo-zigbuild"));
        // Zig reports the paths of its headers relative to the working directory if they are inside
        // it, and bindgen, which runs in another directory, would not find them.
        let build = build.current_dir(&workspace::root()?.join("xtask"));
        Ok(self.apply(build.args(["zigbuild", "--target", &target])))
    }

    /// Makes `command`, which is cargo-zigbuild or maturin, use this installation.
    pub(crate) fn apply(&self, command: Cmd) -> Cmd {
        let python = self.0.interpreter();
        command.quiet_env(&[
            ("CARGO_ZIGBUILD_PYTHON_PATH".into(), python.into()),
            // Unlike other compilers, Zig writes debug information by default.
            ("CFLAGS".into(), "-g0".into()),
            ("CXXFLAGS".into(), "-g0".into()),
        ])
    }
}

//! Determines which Linux distributions a binary runs on, from the libraries that it links.

use std::fmt;
use std::path::Path;

use anyhow::{Context as _, Result, bail, ensure};

use crate::shell::Cmd;

/// The oldest glibc that release builds run on: that of RHEL 8, Debian 10 and `manylinux_2_28`.
pub(crate) const OLDEST: Version = Version { minor: 28 };

/// The start of the name of each shared library that is a part of glibc.
const GLIBC_LIBRARIES: [&str; 8] = [
    "ld-linux",
    "libc.",
    "libdl.",
    "libm.",
    "libmvec.",
    "libpthread.",
    "librt.",
    "libutil.",
];
/// The libraries of GCC. Every distribution has them, but in a version that matches its glibc.
const GCC_LIBRARIES: [&str; 2] = ["libgcc_s.", "libstdc++."];

/// A version of glibc 2.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
pub(crate) struct Version {
    minor: u32,
}

impl Version {
    /// Returns this machine's version, or `None` if it has another C library.
    pub(crate) fn of_this_machine() -> Option<Self> {
        let output = Cmd::new("getconf").arg("GNU_LIBC_VERSION").read().ok()?;
        Self::parse(output.trim().strip_prefix("glibc ")?)
    }

    /// Parses a version such as `2.36` or `2.2.5`.
    fn parse(text: &str) -> Option<Self> {
        let minor = text.strip_prefix("2.")?.split('.').next()?.parse().ok()?;
        Some(Self { minor })
    }

    /// Returns the platform tag of a wheel that needs this version (PEP 600).
    pub(crate) fn manylinux_tag(self) -> String {
        format!("manylinux_2_{}", self.minor)
    }

    /// Fails unless `binary` runs on every distribution that has at least this version.
    pub(crate) fn check(self, binary: &Path) -> Result<()> {
        let headers = Cmd::new("objdump").arg("--private-headers").arg(binary);
        let is_this_machine = Self::of_this_machine() == Some(self);
        self.check_headers(&headers.read()?, is_this_machine)
            .with_context(|| {
                format!(
                    "{} does not run on every system with glibc {self}; use the binaries that \
                     `cargo xtask dist` builds",
                    binary.display()
                )
            })
    }

    /// Checks the output of `objdump --private-headers`.
    fn check_headers(self, headers: &str, may_link_gcc_libraries: bool) -> Result<()> {
        let lines = headers.lines();
        for library in lines.filter_map(|line| line.trim().strip_prefix("NEEDED")) {
            let library = library.trim();
            let is_in = |names: &[&str]| names.iter().any(|name| library.starts_with(name));
            ensure!(
                is_in(&GLIBC_LIBRARIES) || may_link_gcc_libraries && is_in(&GCC_LIBRARIES),
                "it needs the shared library {library}"
            );
        }
        let symbols = headers.split_whitespace();
        let needed = symbols.filter_map(|word| Self::parse(word.strip_prefix("GLIBC_")?));
        match needed.max() {
            Some(needed) if needed > self => bail!("it needs glibc {needed}"),
            _ => Ok(()),
        }
    }
}

impl fmt::Display for Version {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "2.{}", self.minor)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    const PORTABLE: &str = "\
Dynamic Section:
  NEEDED               libm.so.6
  NEEDED               libc.so.6

Version References:
  required from libc.so.6:
    0x09691a75 0x00 02 GLIBC_2.2.5
    0x06969188 0x00 03 GLIBC_2.28
    0x0d696919 0x00 04 GLIBC_2.9
";

    fn error_with(line: &str, may_link_gcc_libraries: bool) -> Option<String> {
        let checked = OLDEST.check_headers(&format!("{PORTABLE}{line}\n"), may_link_gcc_libraries);
        checked.err().map(|error| error.to_string())
    }

    #[test]
    fn a_newer_symbol_is_rejected() {
        assert_eq!(error_with("", false), None);
        let error = error_with("    0x069691b4 0x00 05 GLIBC_2.34", false);
        assert_eq!(error.unwrap(), "it needs glibc 2.34");
    }

    #[test]
    fn other_shared_libraries_are_rejected() {
        for library in ["librocksdb.so.7.8", "libcrypto.so.3"] {
            let error = error_with(&format!("  NEEDED  {library}"), true);
            assert!(error.unwrap().ends_with(library));
        }
        assert_eq!(error_with("  NEEDED  libstdc++.so.6", true), None);
        assert!(error_with("  NEEDED  libstdc++.so.6", false).is_some());
    }

    #[test]
    fn the_platform_tag_omits_the_patch_version() {
        let version = Version::parse("2.41.9000").unwrap();
        assert_eq!(version.manylinux_tag(), "manylinux_2_41");
        assert_eq!(Version::parse(""), None);
    }
}

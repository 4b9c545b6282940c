//! Finds and installs the build tools that cargo cannot fetch.
//!
//! Only the server needs them: libclang generates RocksDB's bindings, and protoc compiles the
//! protocol file of raft-rs. RocksDB itself is handled in [`rocksdb`]. Missing tools are installed
//! automatically as root or in CI, and after a prompt on a terminal. Otherwise the install command
//! is printed.
//!
//! Every subcommand that builds calls [`ensure_build_tools`], so the check only inspects files and
//! starts no process unless something is missing. It never changes a tool that is already
//! installed.
//!
//! Where ccache has a directory of compiler symlinks, it is enabled by prepending that directory to
//! `PATH` instead of setting `CXX`. Cargo rebuilds RocksDB whenever `CXX` changes, which would
//! happen on every switch between `cargo xtask test` and plain `cargo test`.

use std::ffi::OsString;
use std::fs;
use std::path::{Path, PathBuf};

use anyhow::{Context as _, Result};
use clap::Args;

use crate::rocksdb::{self, RocksDb};
use crate::shell::{BuildEnv, Cmd, Exit, find_program, is_root};
use crate::{apt, emulators};

/// Prints the interpreter's real path if it is suitable. Debian packages `ensurepip` separately.
const PYTHON_PROBE: &str = "import importlib.util, os, sys
if sys.version_info >= (3, 11) and importlib.util.find_spec('ensurepip'):
    print(os.path.realpath(sys.executable))";

/// A required or optional system tool, and how to find and install it.
struct Tool {
    name: &'static str,
    purpose: &'static str,
    find: fn() -> Option<PathBuf>,
    apt_packages: &'static [&'static str],
    need: Need,
}

#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) enum Need {
    Required,
    /// The tool only speeds up builds. It is installed only if another tool has to be installed
    /// anyway.
    Faster,
    /// Some Rust tests are ignored without the tool. `cargo xtask setup` installs it as root.
    Tests,
    /// The tool is needed and installed by `cargo xtask test busy`.
    Busy,
    /// The tool is needed and installed by `cargo xtask chaos` and `cargo xtask kube`.
    Chaos,
    /// The tool is needed and installed by `cargo xtask dist`.
    Dist,
    /// The tool is needed and installed by `cargo xtask dist --verify`.
    DistVerify,
    /// The tool is needed and installed by `cargo xtask wheel` and `cargo xtask test python`.
    Python,
    /// The tool is needed and installed by `cargo xtask test console`.
    Browser,
    /// The tool is needed and installed by the suites with Java clients.
    Java,
    /// The tool is optional. `cargo xtask setup` lists it, but never installs it.
    Optional,
}

const TOOLS: &[Tool] = &[
    Tool {
        name: "C++ compiler",
        purpose: "compiles and links C++ code",
        find: rocksdb::cxx_compiler,
        apt_packages: &["g++"],
        need: Need::Required,
    },
    Tool {
        name: "libclang",
        purpose: "generates the RocksDB bindings",
        find: libclang,
        apt_packages: &["clang", "libclang-dev"],
        need: Need::Required,
    },
    Tool {
        name: "protoc",
        purpose: "compiles the protocol file of raft-rs, for the server",
        find: protoc,
        apt_packages: &["protobuf-compiler"],
        need: Need::Required,
    },
    Tool {
        name: "ccache",
        purpose: "optional: speeds up rebuilds of RocksDB from source",
        find: || find_program("ccache"),
        apt_packages: &["ccache"],
        need: Need::Faster,
    },
    Tool {
        name: "ip",
        purpose: "creates the network namespaces of some tests and of `cargo xtask chaos`",
        find: || find_program("ip"),
        apt_packages: &["iproute2"],
        need: Need::Tests,
    },
    Tool {
        name: "systemd-analyze",
        purpose: "checks the systemd units in a test",
        find: || find_program("systemd-analyze"),
        apt_packages: &["systemd"],
        need: Need::Tests,
    },
    Tool {
        name: "stress-ng",
        purpose: "generates the load for `cargo xtask test busy`",
        find: || find_program("stress-ng"),
        apt_packages: &["stress-ng"],
        need: Need::Busy,
    },
    Tool {
        name: "nft",
        purpose: "partitions the network in `cargo xtask chaos`",
        find: || find_program("nft"),
        apt_packages: &["nftables"],
        need: Need::Chaos,
    },
    Tool {
        name: "dpkg-shlibdeps",
        purpose: "finds the dependencies of the package in `cargo xtask dist`",
        find: || find_program("dpkg-shlibdeps"),
        apt_packages: &["dpkg-dev"],
        need: Need::Dist,
    },
    Tool {
        name: "lintian",
        purpose: "checks the package in `cargo xtask dist --verify`",
        find: || find_program("lintian"),
        apt_packages: &["lintian"],
        need: Need::DistVerify,
    },
    Tool {
        name: "mmdebstrap",
        purpose: "creates a clean system in `cargo xtask dist --verify`",
        find: || find_program("mmdebstrap"),
        apt_packages: &["mmdebstrap"],
        need: Need::DistVerify,
    },
    Tool {
        name: "systemd-nspawn",
        purpose: "boots that system in `cargo xtask dist --verify`",
        find: || find_program("systemd-nspawn"),
        apt_packages: &["systemd-container"],
        need: Need::DistVerify,
    },
    Tool {
        name: "python3",
        purpose: "3.11 or later with venv, for `cargo xtask wheel` and `test python`",
        find: python,
        apt_packages: &["python3-venv"],
        need: Need::Python,
    },
    Tool {
        name: "chromium",
        purpose: "runs the pages of `cargo xtask test console`",
        find: chromium,
        apt_packages: &["chromium"],
        need: Need::Browser,
    },
    Tool {
        name: "javac",
        purpose: "runs the Java clients of `cargo xtask test s3` and `test differential`",
        find: || find_program("javac"),
        apt_packages: &["default-jdk-headless"],
        need: Need::Java,
    },
    Tool {
        name: "mvn",
        purpose: "downloads those clients",
        find: || find_program("mvn"),
        apt_packages: &["maven"],
        need: Need::Java,
    },
    Tool {
        name: "mold",
        purpose: "optional: a faster linker, used only if your cargo configuration selects it",
        find: || find_program("mold"),
        apt_packages: &["mold"],
        need: Need::Optional,
    },
];

/// Ensures that the required tools are installed and RocksDB is configured, and returns the
/// environment for build commands. Prints nothing if no setup is needed.
pub(crate) fn ensure_build_tools() -> Result<BuildEnv> {
    install_missing(Need::Required)?;
    rocksdb::configure(None)?;
    Ok(compiler_cache(std::env::var_os("PATH"), &|name| {
        std::env::var_os(name)
    }))
}

/// Returns the Python interpreter, and installs one if none is suitable.
pub(crate) fn ensure_python() -> Result<PathBuf> {
    install_missing(Need::Python)?;
    python().context("Python 3.11 or later was not found")
}

/// Returns the Chromium executable, and installs it if there is none.
pub(crate) fn ensure_chromium() -> Result<PathBuf> {
    install_missing(Need::Browser)?;
    chromium().context("Chromium was not found")
}

/// Returns a Python 3.11 or later that can create virtual environments.
fn python() -> Option<PathBuf> {
    let versioned = (11..20).map(|minor| format!("python3.{minor}"));
    let mut names = ["python3".to_owned()].into_iter().chain(versioned);
    names.find_map(|name| {
        let probe = Cmd::new(find_program(&name)?).args(["-c", PYTHON_PROBE]);
        let path = PathBuf::from(probe.read().ok()?.trim());
        path.is_file().then_some(path)
    })
}

fn chromium() -> Option<PathBuf> {
    let names = ["google-chrome", "chromium", "chromium-browser"];
    names.into_iter().find_map(find_program)
}

/// Installs the missing tools that have the given `need`.
pub(crate) fn install_missing(need: Need) -> Result<()> {
    match missing(need).as_slice() {
        [] => Ok(()),
        tools => install_tools(tools),
    }
}

/// Check for the required build tools, and install or list the missing ones.
#[derive(Debug, Args)]
pub(crate) struct Setup {
    /// The RocksDB that builds in this checkout link; `install` has its own option
    #[arg(long, value_enum)]
    rocksdb: Option<RocksDb>,
}

impl Setup {
    /// Installs missing tools and prints the location of each tool.
    pub(crate) fn run(&self) -> Result<()> {
        if self.rocksdb.is_some() {
            rocksdb::configure(self.rocksdb)?;
        }
        ensure_build_tools()?;
        install_test_tools()?;
        print_tools()
    }
}

/// Installs what the Rust tests need, as far as this user can.
fn install_test_tools() -> Result<()> {
    if is_root() {
        install_missing(Need::Tests)?;
    }
    emulators::install_available();
    Ok(())
}

fn print_tools() -> Result<()> {
    for tool in TOOLS {
        let location =
            (tool.find)().map_or_else(|| "not found".to_owned(), |path| path.display().to_string());
        println!("{:<15} {location}  ({})", tool.name, tool.purpose);
    }
    let micromamba = find_program("micromamba").map(|path| path.display().to_string());
    println!(
        "{:<15} {}  (installs MinIO, Helm and other tools from conda-forge)",
        "micromamba",
        micromamba.as_deref().unwrap_or("not found")
    );
    println!("{:<15} {}", "RocksDB", rocksdb::describe()?);
    println!("setup: all required build tools are installed");
    Ok(())
}

fn missing(need: Need) -> Vec<&'static Tool> {
    TOOLS
        .iter()
        .filter(|tool| tool.need == need && (tool.find)().is_none())
        .collect()
}

fn install_tools(required: &[&'static Tool]) -> Result<()> {
    for tool in required {
        eprintln!("setup: {} is missing ({})", tool.name, tool.purpose);
    }
    let mut wanted = required.to_vec();
    wanted.extend(missing(Need::Faster));
    let Some(commands) = install_commands(&wanted) else {
        let names: Vec<_> = required.iter().map(|tool| tool.name).collect();
        return Err(Exit::needs_user(format!(
            "apt-get is not available; install these tools with the system's package manager \
             and retry: {}",
            names.join(", ")
        ))
        .into());
    };
    if !apt::may_install(&commands)? {
        return Err(Exit::needs_user(format!(
            "the tools listed above are missing. Run this command, then retry:\n  {}",
            apt::command_line(&commands)
        ))
        .into());
    }
    for command in &commands {
        eprintln!("setup: {command}");
        command.run()?;
    }
    if let Some(tool) = required.iter().find(|tool| (tool.find)().is_none()) {
        return Err(Exit::needs_user(format!(
            "{} is still not found after `{}`",
            tool.name,
            apt::command_line(&commands)
        ))
        .into());
    }
    Ok(())
}

fn install_commands(tools: &[&Tool]) -> Option<[Cmd; 2]> {
    let packages = tools.iter().flat_map(|tool| tool.apt_packages);
    apt::install_commands(&packages.copied().collect::<Vec<_>>())
}

fn protoc() -> Option<PathBuf> {
    std::env::var_os("PROTOC")
        .map(PathBuf::from)
        .filter(|path| path.is_file())
        .or_else(|| find_program("protoc"))
}

/// Searches for libclang where bindgen does: in `LIBCLANG_PATH`, then in the standard directories.
fn libclang() -> Option<PathBuf> {
    let mut dirs: Vec<PathBuf> = std::env::var_os("LIBCLANG_PATH")
        .map(PathBuf::from)
        .into_iter()
        .collect();
    dirs.extend(
        entries(Path::new("/usr/lib"))
            .filter(|path| starts_with(path, "llvm"))
            .map(|path| path.join("lib")),
    );
    dirs.extend(
        entries(Path::new("/usr/lib")).filter(|path| path.to_string_lossy().contains("-linux-")),
    );
    dirs.extend(
        [
            "/usr/lib64",
            "/usr/lib",
            "/usr/local/lib",
            "/opt/homebrew/opt/llvm/lib",
            "/Library/Developer/CommandLineTools/usr/lib",
        ]
        .map(PathBuf::from),
    );
    dirs.iter()
        .find_map(|dir| entries(dir).find(|path| is_libclang(path)))
}

fn entries(dir: &Path) -> impl Iterator<Item = PathBuf> + use<> {
    fs::read_dir(dir)
        .into_iter()
        .flatten()
        .flatten()
        .map(|entry| entry.path())
}

fn starts_with(path: &Path, start: &str) -> bool {
    path.file_name()
        .is_some_and(|name| name.to_string_lossy().starts_with(start))
}

/// Returns whether `path` is a libclang shared library, such as `libclang.so`, `libclang-14.so.1`
/// or `libclang.dylib`. `libclang-cpp.so` has a different API and does not match.
fn is_libclang(path: &Path) -> bool {
    let Some(name) = path.file_name().and_then(|name| name.to_str()) else {
        return false;
    };
    let Some(rest) = name.strip_prefix("libclang") else {
        return false;
    };
    let version_then_suffix =
        rest.trim_start_matches(|c: char| c == '-' || c == '.' || c.is_ascii_digit());
    version_then_suffix.starts_with("so") || version_then_suffix == "dylib"
}

/// Returns the environment that routes C and C++ compilation through ccache. It is empty if ccache
/// is not installed, or if `CC` or `CXX` is already set.
fn compiler_cache(path: Option<OsString>, var: &dyn Fn(&str) -> Option<OsString>) -> BuildEnv {
    if var("CC").is_some() || var("CXX").is_some() {
        return Vec::new();
    }
    if let Some(dir) = ["/usr/lib/ccache", "/usr/lib64/ccache"]
        .map(Path::new)
        .into_iter()
        .find(|f| f.is_dir())
    {
        let rest = path.unwrap_or_default();
        let dirs = std::iter::once(dir.to_owned()).chain(std::env::split_paths(&rest));
        return std::env::join_paths(dirs)
            .map(|joined| vec![("PATH".into(), joined)])
            .unwrap_or_default();
    }
    match (
        find_program("ccache"),
        find_program("gcc"),
        find_program("g++"),
    ) {
        (Some(_), Some(_), Some(_)) => vec![
            ("CC".into(), "ccache gcc".into()),
            ("CXX".into(), "ccache g++".into()),
        ],
        _ => Vec::new(),
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn libclang_is_distinguished_from_similarly_named_files() {
        let found = |name: &str| is_libclang(&Path::new("/usr/lib/llvm-14/lib").join(name));
        for yes in [
            "libclang.so",
            "libclang.so.1",
            "libclang-14.so.1",
            "libclang-14.so.14.0.6",
            "libclang.dylib",
        ] {
            assert!(found(yes), "{yes}");
        }
        for no in [
            "libclang-cpp.so",
            "libclangAST.a",
            "libclang-cpp.so.14",
            "libclang.a",
            "clang",
        ] {
            assert!(!found(no), "{no}");
        }
    }

    #[test]
    fn ccache_does_not_override_a_configured_compiler() {
        let chosen = |name: &str| (name == "CXX").then(|| OsString::from("clang++"));
        assert!(compiler_cache(None, &chosen).is_empty());
    }

    #[test]
    fn every_tool_has_a_package_and_the_required_ones_come_first() {
        assert!(
            TOOLS
                .iter()
                .all(|tool| !tool.apt_packages.is_empty() && !tool.purpose.is_empty())
        );
        assert!(TOOLS.is_sorted_by_key(|tool| tool.need as u8));
    }

    #[test]
    fn the_install_command_runs_apt_get_update_first() {
        if find_program("apt-get").is_none() {
            eprintln!("skipped: apt-get is not available");
            return;
        }
        let commands = install_commands(&TOOLS.iter().collect::<Vec<_>>())
            .expect("apt-get should be available");
        let line = apt::command_line(&commands);
        assert!(line.contains("apt-get update && "), "{line}");
        assert!(
            line.ends_with(
                "g++ clang libclang-dev protobuf-compiler ccache iproute2 systemd stress-ng \
                 nftables dpkg-dev lintian mmdebstrap systemd-container python3-venv chromium \
                 default-jdk-headless maven mold"
            ),
            "{line}"
        );
    }
}

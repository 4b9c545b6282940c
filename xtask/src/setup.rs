//! Finds and installs the build tools that cargo cannot fetch.
//!
//! Only the server needs them: libclang generates RocksDB's bindings, and protoc compiles the
//! protocol file of raft-rs. RocksDB itself is handled in [`rocksdb`]. Missing tools are installed
//! automatically as root or in CI, and after a prompt on a terminal. Otherwise the install command
//! is printed.
//!
//! Every subcommand that builds calls [`ensure_build_tools`]. It never changes a tool that is
//! already installed.
//!
//! Where ccache has a directory of compiler symlinks, it is enabled by prepending that directory to
//! `PATH` instead of setting `CXX`. Cargo rebuilds RocksDB whenever `CXX` changes, which would
//! happen on every switch between `cargo xtask test` and plain `cargo test`.

use std::ffi::OsString;
use std::fs;
use std::path::{Path, PathBuf};

use anyhow::{Context as _, Result};

use crate::rocksdb::{self, RocksDb};
use crate::shell::{BuildEnv, Cmd, Exit, find_program};
use crate::{apt, emulators, host, workspace};

/// Prints the interpreter's real path if it is suitable. Debian packages `ensurepip` separately.
const PYTHON_PROBE: &str = "import importlib.util, os, sys
if sys.version_info >= (3, 14) and importlib.util.find_spec('ensurepip'):
    print(os.path.realpath(sys.executable))";

/// A required or optional system tool, and how to find and install it.
struct Tool {
    name: &'static str,
    purpose: &'static str,
    find: fn() -> Option<PathBuf>,
    /// The packages for Debian and Ubuntu, separated by spaces.
    debian: &'static str,
    /// The packages for Fedora, which are empty if it has no suitable one.
    fedora: &'static str,
    need: Need,
}

#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) enum Need {
    Required,
    /// The library is installed if the distribution has a supported version, and that needs no prompt.
    SystemRocksDb,
    /// No build needs the tool. It is installed together with other tools, and by `cargo xtask
    /// setup`.
    Recommended,
    /// Some Rust tests are ignored without the tool. `cargo xtask setup` installs it.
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
}

const TOOLS: &[Tool] = &[
    Tool {
        name: "C++ compiler",
        purpose: "compiles and links C++ code",
        find: rocksdb::cxx_compiler,
        debian: "g++",
        fedora: "gcc-c++",
        need: Need::Required,
    },
    Tool {
        name: "libclang",
        purpose: "generates the RocksDB bindings",
        find: libclang,
        debian: "clang libclang-dev",
        fedora: "clang-devel",
        need: Need::Required,
    },
    Tool {
        name: "protoc",
        purpose: "compiles the protocol file of raft-rs, for the server",
        find: protoc,
        debian: "protobuf-compiler",
        fedora: "protobuf-compiler",
        need: Need::Required,
    },
    Tool {
        name: "RocksDB",
        purpose: "optional: 9.5 or later saves compiling it, as does micromamba",
        find: || rocksdb::find_system_library().ok(),
        debian: rocksdb::PACKAGE,
        // Fedora has no static library.
        fedora: "",
        need: Need::SystemRocksDb,
    },
    Tool {
        name: "fusermount3",
        purpose: "optional: lets users other than root mount with FUSE",
        find: || find_program("fusermount3"),
        debian: "fuse3",
        fedora: "fuse3",
        need: Need::Recommended,
    },
    Tool {
        name: "ccache",
        purpose: "optional: speeds up rebuilds of RocksDB from source",
        find: || find_program("ccache"),
        debian: "ccache",
        fedora: "ccache",
        need: Need::Recommended,
    },
    Tool {
        name: "ip",
        purpose: "creates the network namespaces of some tests and of `cargo xtask chaos`",
        find: || find_program("ip"),
        debian: "iproute2",
        fedora: "iproute",
        need: Need::Tests,
    },
    Tool {
        name: "systemd-analyze",
        purpose: "checks the systemd units in a test",
        find: || find_program("systemd-analyze"),
        debian: "systemd",
        fedora: "systemd",
        need: Need::Tests,
    },
    Tool {
        name: "stress-ng",
        purpose: "generates the load for `cargo xtask test busy`",
        find: || find_program("stress-ng"),
        debian: "stress-ng",
        fedora: "stress-ng",
        need: Need::Busy,
    },
    Tool {
        name: "nft",
        purpose: "partitions the network in `cargo xtask chaos`",
        find: || find_program("nft"),
        debian: "nftables",
        fedora: "nftables",
        need: Need::Chaos,
    },
    Tool {
        name: "dpkg-shlibdeps",
        purpose: "finds the dependencies of the package in `cargo xtask dist`",
        find: || find_program("dpkg-shlibdeps"),
        debian: "dpkg-dev",
        fedora: "dpkg-dev",
        need: Need::Dist,
    },
    Tool {
        name: "lintian",
        purpose: "checks the package in `cargo xtask dist --verify`",
        find: || find_program("lintian"),
        debian: "lintian",
        fedora: "",
        need: Need::DistVerify,
    },
    Tool {
        name: "mmdebstrap",
        purpose: "creates a clean system in `cargo xtask dist --verify`",
        find: || find_program("mmdebstrap"),
        debian: "mmdebstrap",
        fedora: "",
        need: Need::DistVerify,
    },
    Tool {
        name: "systemd-nspawn",
        purpose: "boots that system in `cargo xtask dist --verify`",
        find: || find_program("systemd-nspawn"),
        debian: "systemd-container",
        fedora: "systemd-container",
        need: Need::DistVerify,
    },
    Tool {
        name: "python3",
        purpose: "3.14 or later with venv, for `cargo xtask wheel` and `test python`",
        find: python,
        debian: "python3-venv",
        fedora: "python3",
        need: Need::Python,
    },
    Tool {
        name: "chromium",
        purpose: "runs the pages of `cargo xtask test console`",
        find: chromium,
        debian: "chromium",
        fedora: "chromium",
        need: Need::Browser,
    },
    Tool {
        name: "javac",
        purpose: "runs the Java clients of `cargo xtask test s3` and `test differential`",
        find: || find_program("javac"),
        debian: "default-jdk-headless",
        fedora: "java-devel",
        need: Need::Java,
    },
    Tool {
        name: "mvn",
        purpose: "downloads those clients",
        find: || find_program("mvn"),
        debian: "maven",
        fedora: "maven",
        need: Need::Java,
    },
];

/// Checks the machine, installs the missing build tools, and returns the environment for build
/// commands. They compile RocksDB if that is `preferred`, or if no prebuilt one is usable.
pub(crate) fn ensure_build_tools(preferred: RocksDb) -> Result<BuildEnv> {
    host::check_os(std::env::consts::OS)?;
    let build_dir = workspace::build_dir()?;
    host::check_disk(&build_dir)?;

    let mut tools = missing(Need::Required);
    let is_prebuilt = preferred == RocksDb::Prebuilt && !rocksdb::is_source_requested();
    if is_prebuilt && rocksdb::is_installable() && apt::may_install_unasked() {
        tools.extend(missing(Need::SystemRocksDb));
    }
    install_tools(&tools)?;

    let var = |name: &str| std::env::var_os(name);
    let mut env = compiler_cache(var("PATH"), &var);
    env.extend(system_linker(&build_dir, &var));
    env.extend(rocksdb::select(preferred, &build_dir)?);
    Ok(env)
}

/// Returns the environment that replaces the linker of an activated conda environment. That linker
/// has its own C library, and cannot link the system's libraries.
fn system_linker(build_dir: &Path, var: &dyn Fn(&str) -> Option<OsString>) -> BuildEnv {
    let arch = std::env::consts::ARCH.to_uppercase();
    let name = format!("CARGO_TARGET_{arch}_UNKNOWN_LINUX_GNU_LINKER");
    if !var(&name).is_some_and(|linker| linker.to_string_lossy().contains("-conda-linux-")) {
        return BuildEnv::new();
    }
    // xtask itself was built with conda's linker, and the two builds would invalidate each other.
    let build_dir = build_dir.join("system-linker");
    vec![
        (name, "cc".into()),
        ("CARGO_BUILD_BUILD_DIR".into(), build_dir.into()),
    ]
}

/// Returns the Python interpreter, and installs one if none is suitable.
pub(crate) fn ensure_python() -> Result<PathBuf> {
    install_missing(Need::Python)?;
    python().context("Python 3.14 or later was not found")
}

/// Returns the Chromium executable, and installs it if there is none.
pub(crate) fn ensure_chromium() -> Result<PathBuf> {
    install_missing(Need::Browser)?;
    chromium().context("Chromium was not found")
}

/// Returns a Python 3.14 or later that can create virtual environments.
fn python() -> Option<PathBuf> {
    let versioned = (14..20).map(|minor| format!("python3.{minor}"));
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
    install_tools(&missing(need))
}

/// Runs `cargo xtask setup`: installs what the build, the quick start and the Rust tests need, as
/// far as this user can, and prints the location of each tool.
pub(crate) fn run() -> Result<()> {
    ensure_build_tools(RocksDb::Prebuilt)?;
    let mut optional = missing(Need::Recommended);
    optional.extend(missing(Need::Tests));
    if let Err(error) = install_tools(&optional) {
        eprintln!("setup: the build works without them, but {error:#}");
    }
    emulators::install_available();
    print_tools();
    Ok(())
}

fn print_tools() {
    for tool in TOOLS {
        let location =
            (tool.find)().map_or_else(|| "not found".to_owned(), |path| path.display().to_string());
        println!("{:<15} {location}  ({})", tool.name, tool.purpose);
    }
    let micromamba = find_program("micromamba").map(|path| path.display().to_string());
    println!(
        "{:<15} {}  (installs RocksDB, MinIO, Helm and other tools from conda-forge)",
        "micromamba",
        micromamba.as_deref().unwrap_or("not found")
    );
    println!("setup: all required build tools are installed");
}

fn missing(need: Need) -> Vec<&'static Tool> {
    TOOLS
        .iter()
        .filter(|tool| tool.need == need && (tool.find)().is_none())
        .collect()
}

/// Installs `required`, and with them the recommended tools.
fn install_tools(required: &[&'static Tool]) -> Result<()> {
    if required.is_empty() {
        return Ok(());
    }
    let mut wanted = required.to_vec();
    wanted.retain(|tool| tool.need != Need::Recommended);
    wanted.extend(missing(Need::Recommended));
    let commands = match apt::install_commands(&packages(&wanted, |tool| tool.debian)) {
        Some(commands) if apt::may_install(&commands)? => commands,
        _ => return Err(Exit::needs_user(install_instructions(&wanted)).into()),
    };
    for command in &commands {
        eprintln!("setup: {command}");
        command.run()?;
    }
    // A build compiles RocksDB if the installed version turns out to be unsupported.
    let mut essential = required.iter().filter(|it| it.need != Need::SystemRocksDb);
    if let Some(tool) = essential.find(|tool| (tool.find)().is_none()) {
        return Err(Exit::needs_user(format!(
            "{} ({}) is still not found after `{}`; install it by other means and retry",
            tool.name,
            tool.purpose,
            apt::command_line(&commands)
        ))
        .into());
    }
    Ok(())
}

fn packages(tools: &[&Tool], names: fn(&Tool) -> &'static str) -> Vec<&'static str> {
    let packages = tools.iter().flat_map(|tool| names(tool).split_whitespace());
    packages.collect()
}

fn install_instructions(tools: &[&Tool]) -> String {
    let describe = |tool: &&Tool| format!("  {} ({})\n", tool.name, tool.purpose);
    let mut text = format!(
        "these tools are missing:\n{}Install them and retry.\n  \
         Debian, Ubuntu: sudo apt-get update && sudo apt-get install {}",
        tools.iter().map(describe).collect::<String>(),
        packages(tools, |tool| tool.debian).join(" ")
    );
    let fedora = packages(tools, |tool| tool.fedora).join(" ");
    if !fedora.is_empty() {
        text += &format!("\n  Fedora:         sudo dnf install {fedora}");
    }
    text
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
    dirs.extend(["/usr/lib64", "/usr/lib", "/usr/local/lib"].map(PathBuf::from));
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
                .all(|tool| !tool.debian.is_empty() && !tool.purpose.is_empty())
        );
        assert!(TOOLS.is_sorted_by_key(|tool| tool.need as u8));
    }

    #[test]
    fn one_message_names_the_packages_for_debian_and_fedora() {
        let first_run = TOOLS.iter().take_while(|tool| tool.need != Need::Tests);
        let text = install_instructions(&first_run.collect::<Vec<_>>());
        for command in [
            "apt-get install g++ clang libclang-dev protobuf-compiler librocksdb-dev fuse3",
            "dnf install gcc-c++ clang-devel protobuf-compiler fuse3",
        ] {
            assert!(text.contains(command), "{text}");
        }
    }

    #[test]
    fn only_the_linker_of_conda_is_replaced() {
        let env = |linker: &str| system_linker(Path::new("target"), &|_| Some(linker.into()));
        assert_eq!(env("/env/bin/x86_64-conda-linux-gnu-cc")[0].1, "cc");
        assert!(env("clang").is_empty());
    }
}

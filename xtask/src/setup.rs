//! The tools that a build needs and that cargo cannot fetch.
//!
//! RocksDB's bindings are made by libclang; the protocol files, ours and raft-rs's, are compiled by
//! protoc. RocksDB itself is a chapter of its own: [`rocksdb`]. Whatever is missing is installed where that needs no question (as root, or in
//! continuous integration), asked about on a terminal, and otherwise written out as the one line to type.
//!
//! Every command that builds comes through [`ready`], so the search looks at files only and starts no
//! program while nothing is missing. It never changes what is already installed.
//!
//! ccache is used by putting its folder of compiler names in front of the PATH where there is one, and
//! not by setting `CXX`: cargo rebuilds RocksDB when `CXX` differs from the last build, so somebody who
//! alternates between `cargo xtask test` and plain `cargo test` would pay for it every time.

use std::ffi::OsString;
use std::fs;
use std::io::{IsTerminal as _, Write as _};
use std::path::{Path, PathBuf};

use anyhow::{Context as _, Result};
use clap::Args;

use crate::rocksdb::{self, RocksDb};
use crate::shell::{Cmd, Exit, find_program};

/// Something that a build needs or likes, and how to get it.
struct Tool {
    name: &'static str,
    why: &'static str,
    find: fn() -> Option<PathBuf>,
    debian: &'static [&'static str],
    need: Need,
}

#[derive(Debug, Clone, Copy, PartialEq, Eq)]
enum Need {
    Required,
    /// Installed along with the rest, never on its own account.
    Faster,
    /// Installed by `cargo xtask chaos`, and by `cargo xtask setup` as root.
    Chaos,
    /// Only named.
    Optional,
}

const TOOLS: &[Tool] = &[
    Tool {
        name: "C++ compiler",
        why: "builds and links what is C++",
        find: cxx_compiler,
        debian: &["g++"],
        need: Need::Required,
    },
    Tool {
        name: "libclang",
        why: "makes the bindings to RocksDB",
        find: libclang,
        debian: &["clang", "libclang-dev"],
        need: Need::Required,
    },
    Tool {
        name: "protoc",
        why: "compiles the protocol files",
        find: protoc,
        debian: &["protobuf-compiler"],
        need: Need::Required,
    },
    Tool {
        name: "ccache",
        why: "optional: makes the second build of RocksDB's source short",
        find: || find_program("ccache"),
        debian: &["ccache"],
        need: Need::Faster,
    },
    Tool {
        name: "stress-ng",
        why: "optional: keeps the machine busy for `cargo xtask busy`",
        find: || find_program("stress-ng"),
        debian: &["stress-ng"],
        need: Need::Faster,
    },
    Tool {
        name: "ip",
        why: "creates the network namespaces of `cargo xtask chaos`",
        find: || find_program("ip"),
        debian: &["iproute2"],
        need: Need::Chaos,
    },
    Tool {
        name: "nft",
        why: "partitions the network in `cargo xtask chaos`",
        find: || find_program("nft"),
        debian: &["nftables"],
        need: Need::Chaos,
    },
    Tool {
        name: "mold",
        why: "optional: a quicker linker, used only if your own cargo configuration names it",
        find: || find_program("mold"),
        debian: &["mold"],
        need: Need::Optional,
    },
];

/// What a build gets from us: variables for the programs that we start.
pub(crate) type BuildEnv = Vec<(String, OsString)>;

/// Makes sure that a build can start, and says nothing when it can.
pub(crate) fn ready() -> Result<BuildEnv> {
    let missing = missing(Need::Required);
    if !missing.is_empty() {
        provide(&missing)?;
    }
    rocksdb::settle(None)?;
    Ok(compiler_cache(std::env::var_os("PATH"), &|name| {
        std::env::var_os(name)
    }))
}

/// Installs the system tools that `cargo xtask chaos` needs.
pub(crate) fn provide_chaos_tools() -> Result<()> {
    match missing(Need::Chaos).as_slice() {
        [] => Ok(()),
        tools => provide(tools),
    }
}

/// Find the tools that a build needs, and install or name what is missing.
#[derive(Debug, Args)]
pub(crate) struct Setup {
    /// Which RocksDB every build of this checkout links; installed programs have their own
    #[arg(long, value_enum)]
    rocksdb: Option<RocksDb>,
}

impl Setup {
    /// The same, and shows what was found where.
    pub(crate) fn run(&self) -> Result<()> {
        if self.rocksdb.is_some() {
            rocksdb::settle(self.rocksdb)?;
        }
        ready()?;
        if is_root() {
            provide_chaos_tools()?;
        }
        show()
    }
}

fn show() -> Result<()> {
    for tool in TOOLS {
        let place =
            (tool.find)().map_or_else(|| "not found".to_owned(), |path| path.display().to_string());
        println!("{:<13} {place}  ({})", tool.name, tool.why);
    }
    println!(
        "{:<13} {}  (the store of `cargo xtask chaos`)",
        "MinIO",
        describe_minio()
    );
    println!("{:<13} {}", "RocksDB", rocksdb::describe()?);
    println!("setup: everything that a build needs is here");
    Ok(())
}

/// Describes where `arustio_testkit::processes::find_minio` gets MinIO.
fn describe_minio() -> String {
    if let Some(path) = find_program("minio") {
        return path.display().to_string();
    }
    let mut installers = ["micromamba", "go"].into_iter();
    match installers.find(|name| find_program(name).is_some()) {
        Some(name) => format!("installed with {name} on first use"),
        None => "not found; put `minio` on the PATH, or install micromamba or Go".to_owned(),
    }
}

fn missing(need: Need) -> Vec<&'static Tool> {
    TOOLS
        .iter()
        .filter(|tool| tool.need == need && (tool.find)().is_none())
        .collect()
}

fn provide(required: &[&'static Tool]) -> Result<()> {
    for tool in required {
        eprintln!("setup: {} is missing ({})", tool.name, tool.why);
    }
    let mut wanted = required.to_vec();
    wanted.extend(missing(Need::Faster));
    let Some(commands) = install_commands(&wanted) else {
        let names: Vec<_> = required.iter().map(|tool| tool.name).collect();
        return Err(Exit::needs_user(format!(
            "there is no apt-get here; install these with the system's package manager and repeat: {}",
            names.join(", ")
        ))
        .into());
    };
    if !may_install(&commands)? {
        return Err(Exit::needs_user(format!(
            "a build needs what is missing above. Type this, then repeat:\n  {}",
            line(&commands)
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
            line(&commands)
        ))
        .into());
    }
    Ok(())
}

/// What became of a package that would help, and without which a build works as well.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) enum Offer {
    Installed,
    /// Somebody was asked, and said no.
    Declined,
    /// Nobody could be asked, or there is no version that fits.
    Unavailable,
}

/// Installs such a package where that needs no question, and asks on a terminal.
pub(crate) fn offer(package: &str, why: &str, fits: fn(&str) -> bool) -> Result<Offer> {
    let Some(commands) = install_packages(&[package]) else {
        return Ok(Offer::Unavailable);
    };
    // A machine whose lists were never fetched knows no version at all.
    let candidate = match candidate(package)? {
        None if is_root() => {
            commands[0].run()?;
            candidate(package)?
        }
        known => known,
    };
    if !candidate.is_some_and(|version| fits(&version)) {
        return Ok(Offer::Unavailable);
    }
    eprintln!("setup: {package} {why}");
    if !may_install(&commands)? {
        let asked = std::io::stdin().is_terminal() && std::io::stderr().is_terminal();
        if asked {
            return Ok(Offer::Declined);
        }
        eprintln!("setup: type this for it: {}", line(&commands));
        return Ok(Offer::Unavailable);
    }
    for command in &commands {
        eprintln!("setup: {command}");
        command.run()?;
    }
    Ok(Offer::Installed)
}

/// The version that apt would install.
fn candidate(package: &str) -> Result<Option<String>> {
    let policy = Cmd::new("apt-cache").arg("policy").arg(package).read()?;
    let version = policy
        .lines()
        .find_map(|line| line.trim().strip_prefix("Candidate: "));
    Ok(version
        .filter(|version| *version != "(none)")
        .map(str::to_owned))
}

/// Update and install by apt-get, through sudo unless we are root.
fn install_commands(tools: &[&Tool]) -> Option<[Cmd; 2]> {
    let packages: Vec<&str> = tools.iter().flat_map(|tool| tool.debian).copied().collect();
    install_packages(&packages)
}

fn install_packages(packages: &[&str]) -> Option<[Cmd; 2]> {
    find_program("apt-get")?;
    let apt = || match is_root() {
        true => Cmd::new("apt-get"),
        false => Cmd::new("sudo").arg("apt-get"),
    };
    let install = apt()
        .words("install --yes --no-install-recommends")
        .args(packages);
    Some([
        apt().arg("update"),
        install.quiet_env(&[("DEBIAN_FRONTEND".into(), "noninteractive".into())]),
    ])
}

fn line(commands: &[Cmd]) -> String {
    commands
        .iter()
        .map(Cmd::to_string)
        .collect::<Vec<_>>()
        .join(" && ")
}

fn may_install(commands: &[Cmd]) -> Result<bool> {
    let ci = std::env::var("CI").is_ok_and(|value| value == "true" || value == "1");
    if is_root() || ci && find_program("sudo").is_some() {
        return Ok(true);
    }
    if !(std::io::stdin().is_terminal() && std::io::stderr().is_terminal()) {
        return Ok(false);
    }
    eprint!("setup: run `{}` now? [y/N] ", line(commands));
    std::io::stderr()
        .flush()
        .context("cannot write to the terminal")?;
    let mut answer = String::new();
    std::io::stdin()
        .read_line(&mut answer)
        .context("cannot read the answer")?;
    Ok(matches!(answer.trim(), "y" | "Y" | "yes"))
}

pub(crate) fn is_root() -> bool {
    Cmd::new("id")
        .arg("-u")
        .read()
        .is_ok_and(|id| id.trim() == "0")
}

pub(crate) fn cxx_compiler() -> Option<PathBuf> {
    std::env::var("CXX")
        .ok()
        .and_then(|cxx| find_program(cxx.split_whitespace().last()?))
        .or_else(|| {
            ["c++", "g++", "clang++"]
                .iter()
                .find_map(|name| find_program(name))
        })
}

fn protoc() -> Option<PathBuf> {
    std::env::var_os("PROTOC")
        .map(PathBuf::from)
        .filter(|path| path.is_file())
        .or_else(|| find_program("protoc"))
}

/// Looks where the bindings generator looks: `LIBCLANG_PATH`, then the usual folders.
fn libclang() -> Option<PathBuf> {
    let mut folders: Vec<PathBuf> = std::env::var_os("LIBCLANG_PATH")
        .map(PathBuf::from)
        .into_iter()
        .collect();
    folders.extend(
        entries(Path::new("/usr/lib"))
            .filter(|path| starts_with(path, "llvm"))
            .map(|path| path.join("lib")),
    );
    folders.extend(
        entries(Path::new("/usr/lib")).filter(|path| path.to_string_lossy().contains("-linux-")),
    );
    folders.extend(
        [
            "/usr/lib64",
            "/usr/lib",
            "/usr/local/lib",
            "/opt/homebrew/opt/llvm/lib",
            "/Library/Developer/CommandLineTools/usr/lib",
        ]
        .map(PathBuf::from),
    );
    folders
        .iter()
        .find_map(|folder| entries(folder).find(|path| is_libclang(path)))
}

fn entries(folder: &Path) -> impl Iterator<Item = PathBuf> + use<> {
    fs::read_dir(folder)
        .into_iter()
        .flatten()
        .flatten()
        .map(|entry| entry.path())
}

fn starts_with(path: &Path, start: &str) -> bool {
    path.file_name()
        .is_some_and(|name| name.to_string_lossy().starts_with(start))
}

/// `libclang.so`, `libclang-14.so.1`, `libclang.dylib`; not `libclang-cpp.so`, which is another interface.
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

/// Lets the C and C++ compilers go through ccache, unless the caller chose compilers.
fn compiler_cache(path: Option<OsString>, var: &dyn Fn(&str) -> Option<OsString>) -> BuildEnv {
    if var("CC").is_some() || var("CXX").is_some() {
        return Vec::new();
    }
    if let Some(folder) = ["/usr/lib/ccache", "/usr/lib64/ccache"]
        .map(Path::new)
        .into_iter()
        .find(|f| f.is_dir())
    {
        let rest = path.unwrap_or_default();
        let folders = std::iter::once(folder.to_owned()).chain(std::env::split_paths(&rest));
        return std::env::join_paths(folders)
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
    fn libclang_is_told_from_its_neighbours() {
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
    fn compilers_that_the_caller_chose_are_left_alone() {
        let chosen = |name: &str| (name == "CXX").then(|| OsString::from("clang++"));
        assert!(compiler_cache(None, &chosen).is_empty());
    }

    #[test]
    fn every_tool_has_a_package_and_the_required_ones_come_first() {
        assert!(
            TOOLS
                .iter()
                .all(|tool| !tool.debian.is_empty() && !tool.why.is_empty())
        );
        assert!(TOOLS.is_sorted_by_key(|tool| tool.need as u8));
    }

    #[test]
    fn the_line_to_type_updates_first() {
        if find_program("apt-get").is_none() {
            eprintln!("skipped: there is no apt-get here");
            return;
        }
        let commands =
            install_commands(&TOOLS.iter().collect::<Vec<_>>()).expect("apt-get was found");
        let line = line(&commands);
        assert!(line.contains("apt-get update && "), "{line}");
        assert!(
            line.ends_with(
                "g++ clang libclang-dev protobuf-compiler ccache stress-ng iproute2 nftables mold"
            ),
            "{line}"
        );
    }
}

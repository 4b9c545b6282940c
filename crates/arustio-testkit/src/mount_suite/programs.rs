//! The programs, and what each of them is to do.
//!
//! A script runs in a local folder of its own. `$ONE` is its folder on one mount, `$OTHER` the same one
//! on another, `$FILES` has the files below, and `$SERVER` is the process of the daemon.

use std::time::Duration;

/// Something that has to be installed.
#[derive(Debug)]
pub(super) struct Need {
    pub(super) program: &'static str,
    pub(super) install: &'static str,
}

/// A program, or a few of a kind.
#[derive(Debug)]
pub(super) struct Program {
    pub(super) name: &'static str,
    pub(super) needs: &'static [Need],
    /// It never takes so long unless it hangs.
    pub(super) limit: Duration,
    pub(super) script: &'static str,
}

/// What scripts share.
pub(super) const PRELUDE: &str = include_str!("prelude.sh");

/// Configuration of programs, and scripts in other languages.
pub(super) const FILES: [(&str, &str); 8] = [
    ("pjdfstest.toml", include_str!("pjdfstest.toml")),
    ("fsx.toml", include_str!("fsx.toml")),
    ("wheel.py", include_str!("wheel.py")),
    ("archive.py", include_str!("archive.py")),
    ("checkpoint.py", include_str!("checkpoint.py")),
    ("replace.py", include_str!("replace.py")),
    ("crowd.py", include_str!("crowd.py")),
    ("model.py", include_str!("model.py")),
];

const fn need(program: &'static str, install: &'static str) -> Need {
    Need { program, install }
}

const PYTHON: Need = need("python3", "apt-get install python3");
const MINUTES: Duration = Duration::from_secs(300);

macro_rules! program {
    ($name:literal, $limit:expr, $needs:expr) => {
        Program {
            name: $name,
            needs: &$needs,
            limit: $limit,
            script: include_str!(concat!($name, ".sh")),
        }
    };
}

/// In this order: what fails early says most.
pub(super) const PROGRAMS: [Program; 17] = [
    program!("cp", MINUTES, []),
    program!("tar", MINUTES, [need("tar", "apt-get install tar")]),
    program!("rsync", MINUTES, [need("rsync", "apt-get install rsync")]),
    program!("editors", MINUTES, [need("vim", "apt-get install vim")]),
    program!("git", MINUTES, [need("git", "apt-get install git")]),
    program!(
        "pip",
        MINUTES,
        [PYTHON, need("pip", "apt-get install python3-pip")]
    ),
    program!(
        "sqlite",
        MINUTES,
        [need("sqlite3", "apt-get install sqlite3")]
    ),
    program!("zipfile", MINUTES, [PYTHON]),
    program!("checkpoint", MINUTES, [PYTHON]),
    program!("replace", MINUTES, [PYTHON]),
    program!("moves", MINUTES, []),
    program!("crowd", MINUTES, [PYTHON]),
    program!("model", MINUTES, [PYTHON]),
    program!("fsx", MINUTES, [need("fsx", "cargo install fsx")]),
    program!("fio", MINUTES, [need("fio", "apt-get install fio")]),
    program!(
        "pjdfstest",
        Duration::from_secs(1_200),
        [need(
            "pjdfstest",
            "apt-get install libacl1-dev && cargo install pjdfstest"
        )]
    ),
    program!("server-away", MINUTES, []),
];

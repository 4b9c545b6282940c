//! The programs of the mount suite and their scripts.
//!
//! Each script runs in its own local directory. `$ONE` is its test directory on the first mount,
//! and `$OTHER` is the same directory on the second mount. `$FILES` contains the files listed in
//! `FILES`, and `$SERVER` is the PID of `arustio-server`.

use std::time::Duration;

/// An executable that a script needs, and the command that installs it.
#[derive(Debug)]
pub(super) struct Requirement {
    pub(super) program: &'static str,
    pub(super) install: &'static str,
}

/// One test of the suite: a script that exercises a program or a few related programs.
#[derive(Debug)]
pub(super) struct Program {
    pub(super) name: &'static str,
    pub(super) needs: &'static [Requirement],
    /// The script's timeout. It is reached only if the script hangs.
    pub(super) limit: Duration,
    pub(super) script: &'static str,
}

/// Shell code that is prepended to every script.
pub(super) const PRELUDE: &str = include_str!("prelude.sh");

/// Configuration files and Python helpers that the scripts use, as (file name, contents).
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

const fn requirement(program: &'static str, install: &'static str) -> Requirement {
    Requirement { program, install }
}

const PYTHON: Requirement = requirement("python3", "apt-get install python3");
const DEFAULT_TIMEOUT: Duration = Duration::from_secs(300);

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

/// All programs, in the order in which they run. Those whose failures are most informative come
/// first.
pub(super) const PROGRAMS: [Program; 17] = [
    program!("cp", DEFAULT_TIMEOUT, []),
    program!(
        "tar",
        DEFAULT_TIMEOUT,
        [requirement("tar", "apt-get install tar")]
    ),
    program!(
        "rsync",
        DEFAULT_TIMEOUT,
        [requirement("rsync", "apt-get install rsync")]
    ),
    program!(
        "editors",
        DEFAULT_TIMEOUT,
        [requirement("vim", "apt-get install vim")]
    ),
    program!(
        "git",
        DEFAULT_TIMEOUT,
        [requirement("git", "apt-get install git")]
    ),
    program!(
        "pip",
        DEFAULT_TIMEOUT,
        [PYTHON, requirement("pip", "apt-get install python3-pip")]
    ),
    program!(
        "sqlite",
        DEFAULT_TIMEOUT,
        [requirement("sqlite3", "apt-get install sqlite3")]
    ),
    program!("zipfile", DEFAULT_TIMEOUT, [PYTHON]),
    program!("checkpoint", DEFAULT_TIMEOUT, [PYTHON]),
    program!("replace", DEFAULT_TIMEOUT, [PYTHON]),
    program!("moves", DEFAULT_TIMEOUT, []),
    program!("crowd", DEFAULT_TIMEOUT, [PYTHON]),
    program!("model", DEFAULT_TIMEOUT, [PYTHON]),
    program!(
        "fsx",
        DEFAULT_TIMEOUT,
        [requirement("fsx", "cargo install fsx")]
    ),
    program!(
        "fio",
        DEFAULT_TIMEOUT,
        [requirement("fio", "apt-get install fio")]
    ),
    program!(
        "pjdfstest",
        Duration::from_secs(1_200),
        [requirement(
            "pjdfstest",
            "apt-get install libacl1-dev && cargo install pjdfstest"
        )]
    ),
    program!("server-away", DEFAULT_TIMEOUT, []),
];

//! Installs each artifact in a clean Debian system, and runs the README's quick start there.
//!
//! The system is bootstrapped from the mirror that apt uses on this machine. Each artifact gets its
//! own copy, which `systemd-nspawn` boots in private mount, PID and network namespaces, so that the
//! units run under a real systemd. `verify.sh` has the checks.

use std::fs;
use std::path::Path;

use anyhow::{Context as _, Result, ensure};

use crate::setup::{self, Need};
use crate::shell::{Cmd, Exit, is_root};
use crate::{files, workspace};

const SCRIPT: &str = include_str!("verify.sh");
/// The packages that the checks need, in addition to the dependencies of the Debian package.
const TEST_PACKAGES: &str = "systemd,man-db";
/// Rules that apply only to packages in the Debian archive.
const IGNORED_LINTIAN_TAGS: &str = "embedded-library,initial-upload-closes-no-bugs";
/// Runs the checks at boot, and then stops the system with their exit code.
const UNIT: &str = "\
[Unit]
SuccessAction=exit
FailureAction=exit

[Service]
Type=oneshot
ExecStart=/bin/bash /opt/verify/verify.sh %i
StandardOutput=append:/opt/verify/log
TimeoutStartSec=10min
";

/// Installs the tools that [`run`] needs, or fails if this machine cannot run it.
pub(super) fn prepare() -> Result<()> {
    if !is_root() || !Path::new("/dev/fuse").exists() {
        return Err(Exit::unsupported("`--verify` needs root and /dev/fuse").into());
    }
    setup::install_missing(Need::DistVerify)
}

/// Verifies the artifacts in the directory `artifacts`, one of which is `package`.
pub(super) fn run(artifacts: &Path, package: &Path, staging: &Path) -> Result<()> {
    let lintian = Cmd::new("lintian").words("--allow-root --fail-on error,warning");
    let lintian = lintian
        .args(["--suppress-tags", IGNORED_LINTIAN_TAGS])
        .arg(package);
    eprintln!("$ {lintian}");
    lintian.run()?;

    let system = staging.join("system");
    bootstrap(package, &system)?;
    let readme = files::read(&workspace::root()?.join("README.md"))?;
    let inputs = system.join("opt/verify");
    files::copy(artifacts, &inputs)?;
    files::write(&inputs.join("quick-start.sh"), &quick_start(&readme)?)?;
    files::write(&inputs.join("verify.sh"), SCRIPT)?;
    Cmd::new("chmod")
        .words("-R go=rX")
        .arg(system.join("opt"))
        .run()?;
    files::write(&system.join("etc/systemd/system/verify@.service"), UNIT)?;

    for artifact in ["tarball", "package"] {
        let copy = staging.join(format!("system-{artifact}"));
        Cmd::new("cp")
            .arg("--archive")
            .args([&system, &copy])
            .run()?;
        let boot = Cmd::new("systemd-nspawn")
            .words("--quiet --boot --private-network --register=no --keep-unit")
            .words("--link-journal=no --console=passive --directory")
            .arg(&copy)
            .args(["--", &format!("--unit=verify@{artifact}.service")]);
        eprintln!("$ {boot}");
        let booted = boot.run();
        print!(
            "{}",
            files::read(&copy.join("opt/verify/log")).unwrap_or_default()
        );
        booted.with_context(|| format!("the checks of the {artifact} failed"))?;
        // The exit code is also 0 if the system shuts down before the checks have finished.
        ensure!(
            fs::exists(copy.join("opt/verify/passed"))?,
            "the checks of the {artifact} did not finish"
        );
        println!("dist: the {artifact} passed all checks");
    }
    Ok(())
}

/// Creates a minimal system in `dir`, with the packages that `package` depends on or recommends.
fn bootstrap(package: &Path, dir: &Path) -> Result<()> {
    let relations = Cmd::new("dpkg-deb")
        .args(["--show", "--showformat=${Depends},${Recommends}"])
        .arg(package)
        .read()?;
    let names = relations
        .split(',')
        .filter_map(|relation| relation.split_whitespace().next());
    let names: Vec<&str> = names.chain([TEST_PACKAGES]).collect();
    let (suite, mirror) = configured_mirror()?;
    let bootstrap = Cmd::new("mmdebstrap")
        .words("--quiet --variant=apt")
        .arg(format!("--include={}", names.join(",")))
        .arg(suite)
        .arg(dir)
        .arg(mirror);
    // The command is not printed, because the mirror's URL may contain a password.
    eprintln!("dist: bootstrapping a clean system in {}", dir.display());
    bootstrap.run()
}

/// Returns the code name of this machine's release, and the URL that apt downloads it from.
fn configured_mirror() -> Result<(String, String)> {
    let os_release = files::read(Path::new("/etc/os-release"))?;
    let suite = os_release
        .lines()
        .find_map(|line| line.strip_prefix("VERSION_CODENAME="));
    let suite = suite.context("`--verify` runs only on Debian and its derivatives")?;
    let mirrors = Cmd::new("apt-get")
        .args([
            "indextargets",
            "--no-release-info",
            "--format",
            "$(REPO_URI)",
        ])
        .args([&format!("Release: {suite}"), "Component: main"])
        .read()?;
    let mirror = mirrors.lines().next();
    let mirror = mirror.with_context(|| format!("apt has no source for the release {suite}"))?;
    Ok((suite.to_owned(), mirror.to_owned()))
}

/// Returns the shell commands of the README's quick start, except those that build from source.
fn quick_start(readme: &str) -> Result<String> {
    let mut sections = readme.split("\n## ");
    let section = sections.find(|section| section.starts_with("Quick start\n"));
    let section = section.context("README.md has no section `Quick start`")?;
    let blocks = section.split("```sh\n").skip(1);
    let lines = blocks.flat_map(|block| block.lines().take_while(|line| *line != "```"));
    let commands = lines.filter(|line| !line.starts_with("cargo "));
    Ok(commands.map(|line| format!("{line}\n")).collect())
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn quick_start_has_the_readme_commands_without_the_build() {
        let script = quick_start(include_str!("../../../README.md")).unwrap();
        assert!(script.contains("\narustio fuse mount "), "{script}");
        assert!(script.ends_with("\nkill $SERVER\n"), "{script}");
        assert!(
            !script.contains("cargo") && !script.contains("```"),
            "{script}"
        );
    }
}

//! Installs and unpacks the distribution's packages with apt.

use std::fs;
use std::io::{IsTerminal as _, Write as _};
use std::path::Path;

use anyhow::{Context as _, Result};

use crate::files;
use crate::shell::{Cmd, Exit, find_program, is_ci, is_root};

/// Downloads those of `packages` that apt knows, and unpacks them under `dir` without installing
/// them or their dependencies. Use it for a package whose installation would start a service.
fn unpack_packages(packages: &[&str], dir: &Path) -> Result<()> {
    let [update, _] = install_commands(packages).context("apt-get is not available")?;
    let download = |downloads: &Path| {
        let mut command = Cmd::new("apt-get").arg("download").current_dir(downloads);
        for package in packages {
            if candidate(package)?.is_some() {
                command = command.arg(package);
            }
        }
        eprintln!("setup: {command}");
        command.run()
    };
    let downloads = files::empty_dir(dir.join("downloads"))?;
    // The package lists may be missing, or list a version that the mirror has replaced.
    if let Err(error) = download(&downloads) {
        if !may_install(std::slice::from_ref(&update))? {
            return Err(Exit::needs_user(format!("{error}; run `{update}` and retry")).into());
        }
        update.run()?;
        download(&downloads)?;
    }
    for file in files::list(&downloads)? {
        let extract = Cmd::new("dpkg-deb").arg("--extract");
        extract.arg(downloads.join(file)).arg(dir).run()?;
    }
    fs::remove_dir_all(&downloads).with_context(|| format!("cannot remove {}", downloads.display()))
}

/// Calls [`unpack_packages`], unless it has already succeeded for `dir`.
pub(crate) fn unpack_packages_once(packages: &[&str], dir: &Path) -> Result<()> {
    unpack_once(dir, || unpack_packages(packages, dir))
}

/// Unpacks `packages` like [`unpack_packages_once`], and also the libraries that they need and the
/// system lacks.
pub(crate) fn unpack_with_libraries_once(packages: &[&str], dir: &Path) -> Result<()> {
    unpack_once(dir, || {
        if find_program("apt-get").is_none() {
            let reason = format!("{} can be installed only with apt", packages.join(", "));
            return Err(Exit::unsupported(reason).into());
        }
        // This fetches the package lists, which the simulation needs.
        unpack_packages(packages, dir)?;
        let simulate = Cmd::new("apt-get").words("install --simulate --no-install-recommends");
        let plan = simulate.args(packages).read()?;
        // An upgrade has the installed version in brackets after the name.
        let added = plan.lines().filter_map(|line| {
            let (name, rest) = line.strip_prefix("Inst ")?.split_once(' ')?;
            (name.starts_with("lib") && rest.starts_with('(')).then_some(name)
        });
        let libraries = Vec::from_iter(added);
        if libraries.is_empty() {
            return Ok(());
        }
        unpack_packages(&libraries, dir)
    })
}

fn unpack_once(dir: &Path, unpack: impl FnOnce() -> Result<()>) -> Result<()> {
    let _lock = files::lock_dir(dir)?;
    let stamp = dir.join("unpacked");
    if !stamp.exists() {
        unpack()?;
        files::write(&stamp, "")?;
    }
    Ok(())
}

/// Returns the version of `package` that apt would install, if any.
pub(crate) fn candidate(package: &str) -> Result<Option<String>> {
    let policy = Cmd::new("apt-cache").args(["policy", package]);
    let policy = policy.env("LC_ALL", "C").read()?;
    let version = policy
        .lines()
        .find_map(|line| line.trim().strip_prefix("Candidate: "));
    Ok(version
        .filter(|version| *version != "(none)")
        .map(str::to_owned))
}

/// Returns the `apt-get update` and `apt-get install` commands for `packages`, with sudo unless
/// running as root. Returns `None` if apt-get is not available.
pub(crate) fn install_commands(packages: &[&str]) -> Option<[Cmd; 2]> {
    find_program("apt-get")?;
    let apt = || {
        if is_root() {
            Cmd::new("apt-get")
        } else {
            Cmd::new("sudo").arg("apt-get")
        }
    };
    let install = apt()
        .words("install --yes --no-install-recommends")
        .args(packages);
    Some([
        apt().arg("update"),
        install.quiet_env(&[("DEBIAN_FRONTEND".into(), "noninteractive".into())]),
    ])
}

pub(crate) fn command_line(commands: &[Cmd]) -> String {
    commands
        .iter()
        .map(Cmd::to_string)
        .collect::<Vec<_>>()
        .join(" && ")
}

/// Returns whether packages may be installed without a prompt: as root, or in CI.
pub(crate) fn may_install_unasked() -> bool {
    is_root() || is_ci() && find_program("sudo").is_some()
}

/// Returns whether `commands` may run: as root, in CI, or if the user agrees on a terminal.
pub(crate) fn may_install(commands: &[Cmd]) -> Result<bool> {
    if may_install_unasked() {
        return Ok(true);
    }
    let has_sudo = find_program("sudo").is_some();
    if !(has_sudo && std::io::stdin().is_terminal() && std::io::stderr().is_terminal()) {
        return Ok(false);
    }
    eprint!("setup: run `{}` now? [y/N] ", command_line(commands));
    std::io::stderr()
        .flush()
        .context("cannot write to the terminal")?;
    let mut response = String::new();
    std::io::stdin()
        .read_line(&mut response)
        .context("cannot read from the terminal")?;
    Ok(matches!(response.trim(), "y" | "Y" | "yes"))
}

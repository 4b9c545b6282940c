//! Builds the Debian package from the staged tree and the files in `deploy/debian`.

use std::fs;
use std::os::unix::fs::symlink;
use std::path::{Path, PathBuf};

use anyhow::{Context as _, Result};

use super::{UNITS, VERSION, licenses};
use crate::build::PROGRAMS;
use crate::shell::Cmd;
use crate::{files, workspace};

/// The format requires an email address. The project has none, so this one is in the reserved
/// domain `.invalid`.
const MAINTAINER: &str = "The Arustio developers <none@arustio.invalid>";
const MOUNT_HELPERS: [&str; 2] = ["mount.arustio", "mount.fuse.arustio"];
const CONFFILE: &str = "etc/arustio/server.toml";
const MAINTAINER_SCRIPTS: [&str; 3] = ["postinst", "prerm", "postrm"];

/// Builds the package in `output` and returns its path. `time` is in seconds since the Unix epoch.
pub(super) fn build(tree: &Path, staging: &Path, output: &Path, time: u64) -> Result<PathBuf> {
    let sources = workspace::root()?.join("deploy/debian");
    let root = staging.join("package");
    let version = package_version(VERSION);
    let architecture = Cmd::new("dpkg").arg("--print-architecture").read()?;
    let architecture = architecture.trim();

    files::copy(tree, &root.join("usr"))?;
    adapt_to_usr(&root.join("usr"))?;
    write_docs(&sources, &root.join("usr/share"), &version, time)?;
    files::copy(&sources.join("server.toml"), &root.join(CONFFILE))?;

    let installed = files::list(&root)?;
    let mut size_kib = 0;
    for file in &installed {
        size_kib += root.join(file).metadata()?.len().div_ceil(1024);
    }
    let metadata = root.join("DEBIAN");
    files::write(&metadata.join("conffiles"), &format!("/{CONFFILE}\n"))?;
    let control = files::read(&sources.join("control"))?
        .replace("@VERSION@", &version)
        .replace("@ARCHITECTURE@", architecture)
        .replace("@MAINTAINER@", MAINTAINER)
        .replace("@INSTALLED_SIZE@", &size_kib.to_string())
        .replace("@LIBRARIES@", &library_dependencies(&root, staging)?);
    // dpkg records the checksums of configuration files itself.
    let checksummed = installed.iter().filter(|file| !file.ends_with(CONFFILE));
    let checksums = Cmd::new("md5sum").args(checksummed).current_dir(&root);
    files::write(&metadata.join("control"), &control)?;
    files::write(&metadata.join("md5sums"), &checksums.read()?)?;
    for script in MAINTAINER_SCRIPTS {
        files::copy(&sources.join(script), &metadata.join(script))?;
    }

    // The modes must not depend on the umask.
    Cmd::new("chmod").words("-R u=rwX,go=rX").arg(&root).run()?;
    let package = output.join(format!("arustio_{version}_{architecture}.deb"));
    Cmd::new("dpkg-deb")
        .env("SOURCE_DATE_EPOCH", &time.to_string())
        .words("--root-owner-group -Zgzip --build")
        .args([&root, &package])
        .read()?;
    Ok(package)
}

/// Converts a Cargo version to a Debian one, in which `~` sorts a prerelease before its release.
fn package_version(version: &str) -> String {
    format!("{}-1", version.replace('-', "~"))
}

/// Changes a copy of the tree for `/usr/local` into one for `/usr`.
fn adapt_to_usr(usr: &Path) -> Result<()> {
    let installed_units = UNITS.map(|unit| usr.join("lib/systemd/system").join(unit));
    let samples = usr.join("share/doc/arustio/deploy/systemd");
    let sample_units = files::list(&samples)?.into_iter();
    for unit in sample_units
        .map(|unit| samples.join(unit))
        .chain(installed_units)
    {
        files::write(
            &unit,
            &files::read(&unit)?.replace("/usr/local/bin/", "/usr/bin/"),
        )?;
    }
    let zsh = usr.join("share/zsh");
    files::rename(&zsh.join("site-functions"), &zsh.join("vendor-completions"))?;
    // `mount(8)` runs these programs for the file system types `arustio` and `fuse.arustio`.
    let sbin = files::empty_dir(usr.join("sbin"))?;
    for helper in MOUNT_HELPERS {
        symlink("../bin/arustio", sbin.join(helper)).context("cannot link a mount helper")?;
    }
    Ok(())
}

/// Adds the documents that Debian policy requires, and compresses those that it wants compressed.
fn write_docs(sources: &Path, share: &Path, version: &str, time: u64) -> Result<()> {
    let doc = share.join("doc/arustio");
    // `copyright` refers to the system's copy of the license.
    fs::remove_file(doc.join("LICENSE"))?;
    let copyright = files::read(&sources.join("copyright"))?;
    let copyright = copyright.replace("@THIRD_PARTY_LICENSES@", licenses::FILE_NAME);
    files::write(&doc.join("copyright"), &copyright)?;
    files::rename(&doc.join("CHANGELOG.md"), &doc.join("changelog"))?;
    let date = Cmd::new("date").args(["--utc", "--rfc-email", &format!("--date=@{time}")]);
    let changelog = format!(
        "arustio ({version}) unstable; urgency=medium\n\n  \
         * Package Arustio {VERSION}. See changelog.gz for the changes.\n\n \
         -- {MAINTAINER}  {}",
        date.read()?
    );
    files::write(&doc.join("changelog.Debian"), &changelog)?;

    let man = share.join("man/man1");
    for helper in MOUNT_HELPERS {
        files::write(&man.join(format!("{helper}.1")), ".so man1/arustio.1\n")?;
    }
    Cmd::new("gzip")
        .words("--best --no-name --recursive")
        .args([man, doc.join("changelog"), doc.join("changelog.Debian")])
        .run()
}

/// Returns the packages of the shared libraries that the binaries link, with minimum versions.
fn library_dependencies(root: &Path, staging: &Path) -> Result<String> {
    // dpkg-shlibdeps runs only in a directory that has this file.
    files::write(&staging.join("debian/control"), "")?;
    let output = Cmd::new("dpkg-shlibdeps")
        .arg("-O")
        .args(PROGRAMS.map(|program| root.join("usr/bin").join(program)))
        .current_dir(staging)
        .read()?;
    let packages = output.trim().strip_prefix("shlibs:Depends=");
    let packages = packages.with_context(|| format!("dpkg-shlibdeps printed `{output}`"))?;
    Ok(packages.to_owned())
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn prerelease_versions_use_a_tilde() {
        assert_eq!(package_version("0.1.0"), "0.1.0-1");
        assert_eq!(package_version("0.2.0-rc.1"), "0.2.0~rc.1-1");
    }
}

//! Installs the programs that the Kubernetes tests run, unless they are on the `PATH`.
//!
//! The functions return the directories that must be added to the `PATH`.

use std::path::PathBuf;

use anyhow::Result;

use crate::environment::{Dirs, Environment};
use crate::setup::{self, Need};
use crate::shell::{Cmd, Exit, find_program};
use crate::{apt, files};

const KUBERNETES_VERSION: &str = "1.34.3";
const HELM_PACKAGE: &str = "kubernetes-helm=4.2.0";
const MINIO_PACKAGE: &str = "minio-server=2025.01.20.14.49.07";
const NODE_PROGRAMS: &str =
    "kube-apiserver kube-controller-manager kube-scheduler kube-proxy kubelet etcd coredns";
const CSI_SANITY_MODULE: &str = "github.com/kubernetes-csi/csi-test/v5@v5.7.0";
const CSI_PROVISIONER_MODULE: &str = "github.com/kubernetes-csi/external-provisioner/v6@v6.4.1";

pub(super) fn helm(dirs: &Dirs) -> Result<Option<PathBuf>> {
    from_conda(dirs, "helm", "helm", HELM_PACKAGE)
}

pub(super) fn csi_sanity(dirs: &Dirs) -> Result<Option<PathBuf>> {
    from_go(dirs, "csi-sanity", CSI_SANITY_MODULE)
}

pub(super) fn csi_provisioner(dirs: &Dirs) -> Result<Option<PathBuf>> {
    from_go(dirs, "csi-provisioner", CSI_PROVISIONER_MODULE)
}

/// Installs the programs that all stages run or put into images.
pub(super) fn for_stages(dirs: &Dirs) -> Result<Vec<PathBuf>> {
    let kubectl = format!("kubernetes-client={KUBERNETES_VERSION}");
    // The image needs a static BusyBox, which the one on the `PATH` may not be.
    let busybox = from_debian(dirs, "busybox", &["busybox-static"])?;
    let path = [
        helm(dirs)?,
        from_conda(dirs, "kubectl", "kubectl", &kubectl)?,
        from_conda(dirs, "minio", "minio", MINIO_PACKAGE)?,
        Some(busybox.join("bin")),
        Some(busybox.join("usr/bin")),
    ];
    Ok(path.into_iter().flatten().collect())
}

/// Installs the programs that `node.sh` runs.
pub(super) fn for_node(dirs: &Dirs) -> Result<Vec<PathBuf>> {
    setup::install_missing(Need::Tests)?;
    setup::install_missing(Need::Chaos)?;
    let packages = format!(
        "kubernetes-server={KUBERNETES_VERSION} kubernetes-node={KUBERNETES_VERSION} etcd=3.4.16 \
         coredns=1.8.4"
    );
    let runtime = container_runtime(dirs)?;
    let mut path = vec![runtime.join("usr/bin"), runtime.join("usr/sbin")];
    path.extend(from_conda(dirs, "node", NODE_PROGRAMS, &packages)?);
    Ok(path)
}

/// Returns the directory of the network plugins.
pub(super) fn cni_dir(dirs: &Dirs) -> Result<PathBuf> {
    Ok(container_runtime(dirs)?.join("usr/lib/cni"))
}

fn container_runtime(dirs: &Dirs) -> Result<PathBuf> {
    let packages = ["containerd", "runc", "containernetworking-plugins"];
    from_debian(dirs, "runtime", &packages)
}

/// Installs `packages` unless all of `programs` are on the `PATH`. Both are separated by spaces.
fn from_conda(dirs: &Dirs, name: &str, programs: &str, packages: &str) -> Result<Option<PathBuf>> {
    if programs.split(' ').all(|name| find_program(name).is_some()) {
        return Ok(None);
    }
    let environment = Environment::with_programs(dirs, name, packages)?;
    Ok(Some(environment.bin_dir()))
}

/// Unpacks `packages`, which starts no service, and returns the root of their files.
fn from_debian(dirs: &Dirs, name: &str, packages: &[&str]) -> Result<PathBuf> {
    let dir = dirs.build.join(name);
    apt::unpack_packages_once(packages, &dir)?;
    Ok(dir)
}

/// Compiles the command `name` of a Go module, which is given as `PATH@VERSION`.
fn from_go(dirs: &Dirs, name: &str, module: &str) -> Result<Option<PathBuf>> {
    if find_program(name).is_some() {
        return Ok(None);
    }
    let version = module.rsplit('@').next().unwrap_or(module);
    let dir = dirs.build.join(format!("{name}-{version}"));
    let _lock = files::lock_dir(&dir)?;
    if !dir.join(name).exists() {
        if find_program("go").is_none() {
            let message = format!("this command needs `{name}`; install Go and retry");
            return Err(Exit::unsupported(message).into());
        }
        eprintln!("compiling {name}, which takes several minutes the first time");
        let go = Cmd::new("go").env("CGO_ENABLED", "0").current_dir(&dir);
        go.clone()
            .words("mod download")
            .arg(module)
            .print_and_run()?;
        let source = go.clone().words("list -m -f {{.Dir}}").arg(module).read()?;
        // `go install` rejects a module with `replace` directives. `-mod=readonly` ignores its
        // vendor directory, which is incomplete in a downloaded module.
        let build = go.words("build -mod=readonly -o").arg(dir.join(name));
        let build = build.arg(format!("./cmd/{name}"));
        build.current_dir(source.trim().as_ref()).print_and_run()?;
    }
    Ok(Some(dir))
}

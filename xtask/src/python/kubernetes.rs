//! `cargo xtask kube`, `test chart` and `test csi`: test the Helm chart and the CSI driver.
//!
//! All three run parts of one pytest suite. Only `kube` needs a cluster, which the suite's
//! `node.sh` starts. Each tool comes from the `PATH`, or else is installed once in the build
//! directory.

mod tools;

use std::ffi::OsString;
use std::path::{Path, PathBuf};

use anyhow::Result;
use clap::{Args, ValueEnum};

use super::s3_clients::{path_option, prepend_path, suite_dirs};
use crate::build::{Binaries, CLUSTER_PROGRAMS, CSI_DRIVER, PROGRAMS};
use crate::environment::{Dirs, Environment};
use crate::shell::{Cmd, Exit, is_root};

/// The directory of the pytest suite, relative to the workspace root.
const SUITE_DIR: &str = "crates/dev/integration-tests/kubernetes";

/// Test the Helm chart and the CSI driver on a Kubernetes cluster.
#[derive(Debug, Args)]
pub(crate) struct Kube {
    /// The stages to run; those after `install` need the cluster that `--keep` has left [default:
    /// all]
    #[arg(value_enum)]
    stages: Vec<Stage>,
    /// Leave the cluster and the release running, so that single stages can be run again
    #[arg(long)]
    keep: bool,
    /// Only delete the cluster that `--keep` has left
    #[arg(long, conflicts_with_all = ["stages", "keep", "current_context"])]
    down: bool,
    /// Use the current context of your kubeconfig, which must be a disposable cluster of two nodes
    #[arg(long, requires = "load_image")]
    current_context: bool,
    /// The command that loads an image archive into that cluster, such as `kind load image-archive`
    #[arg(long, value_name = "COMMAND", requires = "current_context")]
    load_image: Option<String>,
    /// The directory for the cluster's files and logs; it cannot be on overlayfs [default:
    /// target/kube]
    #[arg(long)]
    dir: Option<PathBuf>,
    #[command(flatten)]
    binaries: Binaries,
    /// Arguments for pytest, such as `-- -k leader`
    #[arg(last = true)]
    pytest_args: Vec<OsString>,
}

/// The stages in the order in which they run. Each is a file in the suite's `stages` directory.
#[derive(Debug, Clone, Copy, PartialEq, Eq, ValueEnum)]
enum Stage {
    /// Install a separate release without any key of a store, and use its volumes and S3 endpoint
    Identity,
    /// Install MinIO and the chart, and follow the guide to a pod that reads a file
    Install,
    /// Use every kind of volume, and check caching, grants and limits
    Volumes,
    /// Use `subPath` and `fsGroup`
    SubPaths,
    /// Check that each kind of bad input gives a useful error and leaves no mount
    BadInput,
    /// Delete the leader, a block node and the driver under load, and crash a mount
    Faults,
    /// Run a Job that reads and takes a lock on two nodes, and drain one of them
    Nodes,
    /// Fill a node with pods, block its drain, and delete and crash its mounter
    Capacity,
    /// Scale the block nodes and upgrade the release under load
    Upgrade,
    /// Measure the time to mount a volume, and the read throughput
    Targets,
    /// Use a volume after its first token has expired, 16 minutes after `install`
    Tokens,
    /// Change, revert and remove mounts and grants, with Helm and with `kubectl apply`
    Values,
    /// Uninstall the chart, and install it again on the same volumes
    Reinstall,
    /// Uninstall the chart, and check that nothing is left
    Uninstall,
}

/// Lint the Helm chart, and test its templates and its values schema.
#[derive(Debug, Args)]
pub(crate) struct TestChart {
    /// Arguments for pytest, such as `-- -k schema`
    #[arg(last = true)]
    pytest_args: Vec<OsString>,
}

/// Run csi-sanity against the CSI driver, without a cluster.
#[derive(Debug, Args)]
pub(crate) struct TestCsi {
    #[command(flatten)]
    binaries: Binaries,
}

impl Kube {
    pub(crate) fn run(&self) -> Result<()> {
        let dirs = dirs()?;
        let dir = std::path::absolute(self.dir.as_ref().unwrap_or(&dirs.target))?;
        let script = Cmd::new(dirs.package.join("node.sh")).arg(&dir);
        if self.down {
            return script.arg("down").print_and_run();
        }
        if !self.current_context
            && let Some(reason) = node_unsupported()
        {
            return Err(Exit::unsupported(reason).into());
        }

        let libraries = libraries()?;
        let bin_dir = self.binaries.build(&image_programs())?;
        let mut path = tools::for_stages(&dirs)?;
        // A kept cluster retains its `PATH`, and `install` can follow later.
        if self.keep || self.selected_stages().contains(&Stage::Install) {
            path.extend(tools::csi_provisioner(&dirs)?);
        }
        let python = if self.current_context {
            libraries.python()
        } else {
            path.extend(tools::for_node(&dirs)?);
            let cni_path = tools::cni_dir(&dirs)?.into();
            let script = script.quiet_env(&[("CNI_PATH".into(), cni_path)]);
            if self.keep {
                prepend_path(script.clone().arg("up"), path.clone())?.print_and_run()?;
            }
            script.arg("once").arg(libraries.interpreter())
        };
        // Within the cluster, `load` does not use its directory.
        let load_image = self.load_image.as_deref().unwrap_or("./node.sh . load");
        let pytest = pytest(python, &dirs)
            .words("--verbose --exitfirst")
            .args(self.selected_stages().into_iter().filter_map(Stage::file))
            .arg(path_option("--bin-dir", &bin_dir))
            .arg(path_option("--log-dir", &dir.join("logs")))
            .arg(format!("--load-image={load_image}"))
            .args(self.keep.then_some("--keep"))
            .args(&self.pytest_args);
        // After Ctrl-C, the shell must wait until the script has deleted the cluster.
        prepend_path(pytest, path)?.exec()
    }

    fn selected_stages(&self) -> Vec<Stage> {
        let is_selected = |stage: &Stage| {
            if self.stages.is_empty() {
                !(self.keep && *stage == Stage::Uninstall)
            } else {
                self.stages.contains(stage)
            }
        };
        let all = Stage::value_variants().iter().copied();
        all.filter(is_selected).collect()
    }
}

impl Stage {
    /// Returns the path of the stage's tests, relative to the suite's directory.
    fn file(self) -> Option<String> {
        let name = self.to_possible_value()?.get_name().replace('-', "_");
        Some(format!("stages/test_{name}.py"))
    }
}

impl TestChart {
    pub(crate) fn run(&self) -> Result<()> {
        let dirs = dirs()?;
        let libraries = libraries()?;
        libraries.lint(&dirs.package)?;
        let pytest = pytest(libraries.python(), &dirs).arg("test_chart.py");
        let path = tools::helm(&dirs)?.into_iter().collect();
        prepend_path(pytest.args(&self.pytest_args), path)?.print_and_run()
    }
}

impl TestCsi {
    pub(crate) fn run(&self) -> Result<()> {
        if !can_mount() {
            let reason = "the CSI driver needs root, /dev/fuse and mount namespaces";
            return Err(Exit::unsupported(reason).into());
        }
        let dirs = dirs()?;
        let libraries = libraries()?;
        let path = tools::csi_sanity(&dirs)?.into_iter().collect();
        let programs = [&CLUSTER_PROGRAMS[..], &[CSI_DRIVER]].concat();
        let bin_dir = self.binaries.build(&programs)?;
        // No mount and no process outlives these namespaces, even if the test fails.
        let python = Cmd::new("unshare").words("--mount --pid --fork --mount-proc --kill-child");
        let pytest = pytest(python.arg(libraries.interpreter()), &dirs)
            .arg("test_csi_sanity.py")
            .arg(path_option("--bin-dir", &bin_dir));
        prepend_path(pytest, path)?.print_and_run()
    }
}

/// Returns the reason why `node.sh` cannot start a cluster on this machine, if there is one.
fn node_unsupported() -> Option<&'static str> {
    (!can_mount() || !Path::new("/sys/fs/cgroup/memory").is_dir()).then_some(
        "the built-in cluster needs root, /dev/fuse, namespaces and cgroup v1; start a cluster \
         with another tool, and pass `--current-context`",
    )
}

fn can_mount() -> bool {
    let probe = Cmd::new("unshare").words("--mount --pid --fork --mount-proc true");
    is_root() && Path::new("/dev/fuse").exists() && probe.run().is_ok()
}

fn dirs() -> Result<Dirs> {
    Dirs::of(SUITE_DIR, "kube")
}

/// Returns the environment of the S3 client tests, which has everything that this suite needs.
fn libraries() -> Result<Environment> {
    Environment::with_requirements(&suite_dirs()?, "test")
}

fn image_programs() -> Vec<&'static str> {
    [&PROGRAMS[..], &[CSI_DRIVER]].concat()
}

fn pytest(python: Cmd, dirs: &Dirs) -> Cmd {
    let pytest = python.words("-m pytest -p no:cacheprovider");
    pytest.current_dir(&dirs.package)
}

#[cfg(test)]
mod tests {
    use clap::Parser;

    use super::*;
    use crate::{files, workspace};

    #[derive(Debug, Parser)]
    struct KubeCommand {
        #[command(flatten)]
        kube: Kube,
    }

    fn stages(line: &str) -> Vec<Stage> {
        let command = KubeCommand::try_parse_from(line.split(' ')).unwrap();
        command.kube.selected_stages()
    }

    #[test]
    fn stages_run_in_order_and_keep_omits_the_uninstall_stage() {
        let named = stages("kube faults install");
        assert_eq!(named, [Stage::Install, Stage::Faults]);
        assert_eq!(stages("kube --keep").last(), Some(&Stage::Reinstall));
        assert_eq!(stages("kube --keep uninstall"), [Stage::Uninstall]);
    }

    #[test]
    fn a_full_run_includes_every_file_of_tests() {
        let mut run: Vec<_> = stages("kube").into_iter().filter_map(Stage::file).collect();
        run.sort();
        let suite = files::list(&workspace::root().unwrap().join(SUITE_DIR)).unwrap();
        let mut present: Vec<_> = suite.iter().filter_map(|file| file.to_str()).collect();
        present.retain(|file| file.starts_with("stages/test_"));
        assert_eq!(run, present);
    }
}

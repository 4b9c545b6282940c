//! Starts and stops the process that serves a volume: in a mount pod or, without Kubernetes, as a
//! child process.
//!
//! A mount pod is the operator's template plus the volume's directory. Neither a token nor a volume
//! attribute is ever part of its spec.

use std::collections::HashMap;
use std::fs::DirBuilder;
use std::io;
use std::os::unix::fs::DirBuilderExt as _;
use std::path::{Path, PathBuf};
use std::process::Stdio;

use anyhow::Context as _;
use arustio_types::{SystemClock, WallClock as _};
use parking_lot::Mutex;
use reqwest::Method;
use serde_json::{Value, json};
use tokio::process::{Child, Command};
use tonic::{Code, Status};

use crate::args::NodeArgs;
use crate::kubernetes::{Api, ApiError};
use crate::status::{cannot, failure};
use crate::volume_dir::VolumeDir;

/// Selects the mount pods of one driver.
const DRIVER_LABEL: &str = "arustio.io/driver";
/// How long a mount pod may keep uploading after it was deleted. It is twice the time for which a
/// FUSE mount retries an operation.
const STOP_GRACE_SECONDS: u32 = 120;

/// Where volumes are served.
#[derive(Debug)]
pub(crate) enum Launcher {
    Pods(MountPods),
    Processes(ChildProcesses),
}

impl Launcher {
    pub(crate) fn new(args: &NodeArgs) -> anyhow::Result<Self> {
        Ok(match &args.mount_pod {
            Some(template) => Self::Pods(MountPods::new(template, args)?),
            None => Self::Processes(ChildProcesses {
                arustio: args.arustio.clone(),
                children: Mutex::default(),
            }),
        })
    }

    /// Starts the volume's process unless it exists, and describes its state for an error message.
    pub(crate) async fn start(&self, dir: &VolumeDir) -> Result<String, Status> {
        match self {
            Self::Pods(pods) => pods.start(dir).await,
            Self::Processes(processes) => {
                processes.start(dir).map_err(cannot("start a process"))?;
                Ok("it runs as a child process".to_owned())
            }
        }
    }

    /// Logs a problem of a volume, and records it as an event of the application pod.
    pub(crate) async fn warn(&self, dir: &VolumeDir, reason: &str, problem: &str) {
        let message = format!("the volume {:?}: {problem}", dir.record.options.path);
        tracing::warn!(reason, target = ?dir.record.target, "{message}");
        if let Self::Pods(pods) = self {
            pods.record_event(dir, reason, &message).await;
        }
    }

    /// Releases the volume's process, which exits when it has no more work.
    pub(crate) async fn stop(&self, dir: &VolumeDir) {
        match self {
            Self::Pods(pods) => pods.delete(&dir.name()).await,
            Self::Processes(processes) => drop(processes.children.lock().remove(&dir.path)),
        }
    }
}

/// The mount pods of this driver on this node.
#[derive(Debug)]
pub(crate) struct MountPods {
    api: Api,
    template: Value,
    namespace: String,
    node: String,
    driver: String,
}

impl MountPods {
    fn new(template: &str, args: &NodeArgs) -> anyhow::Result<Self> {
        let template: Value = serde_json::from_str(template).context("invalid --mount-pod")?;
        let metadata = &template["metadata"];
        let is_complete = metadata["labels"].is_object()
            && metadata["annotations"].is_object()
            && template["spec"]["volumes"].is_array();
        let namespace = metadata["namespace"].as_str().filter(|_| is_complete);
        let namespace = namespace.context(
            "invalid --mount-pod: it needs a namespace, labels, annotations and volumes",
        )?;
        Ok(Self {
            api: Api::in_cluster()?,
            namespace: namespace.to_owned(),
            template,
            node: args.node_name.clone(),
            driver: args.plugin.driver_name.clone(),
        })
    }

    /// Deletes the mount pods that have no directory in `state_dir`, for example after a reboot. A
    /// directory is created before its pod, so this is safe while volumes are being published.
    pub(crate) async fn delete_orphans(&self, state_dir: &Path) -> Result<(), ApiError> {
        // `resourceVersion=0` lets the API server respond from its cache.
        let query = format!(
            "{}?labelSelector={DRIVER_LABEL}%3D{}&fieldSelector=spec.nodeName%3D{}&resourceVersion=0",
            self.pods_path(),
            self.driver,
            self.node
        );
        let list = self.api.request(Method::GET, &query, None).await?;
        for pod in list["items"].as_array().map_or(&[][..], Vec::as_slice) {
            if let Some(name) = pod["metadata"]["name"].as_str()
                && matches!(state_dir.join(name).try_exists(), Ok(false))
            {
                self.delete(name).await;
            }
        }
        Ok(())
    }

    async fn record_event(&self, dir: &VolumeDir, reason: &str, message: &str) {
        let Some(pod) = &dir.record.pod else { return };
        let now = humantime::format_rfc3339_seconds(SystemClock.now().into()).to_string();
        let event = json!({
            "metadata": {"generateName": "arustio-mount-"},
            "involvedObject": {
                "apiVersion": "v1", "kind": "Pod",
                "namespace": pod.namespace, "name": pod.name, "uid": pod.uid,
            },
            "type": "Warning", "reason": reason, "message": message,
            "source": {"component": self.driver, "host": self.node},
            "firstTimestamp": now, "lastTimestamp": now, "count": 1,
        });
        let path = format!("/api/v1/namespaces/{}/events", pod.namespace);
        if let Err(error) = self.api.request(Method::POST, &path, Some(&event)).await {
            tracing::warn!("cannot record an event: {error}");
        }
    }

    async fn start(&self, dir: &VolumeDir) -> Result<String, Status> {
        let name = dir.name();
        let path = format!("{}/{name}", self.pods_path());
        let pod = match self.api.request(Method::GET, &path, None).await {
            Err(error) if error.status == Some(404) => self.create(dir).await,
            found => found,
        };
        let pod = match pod {
            Ok(pod) => pod,
            Err(error) if matches!(error.status, Some(400 | 403 | 404 | 422)) => {
                let message = format!(
                    "cannot create a mount pod; ask an administrator to check the policies and \
                     quotas of the namespace {} ({error})",
                    self.namespace
                );
                return Err(failure(Code::FailedPrecondition, message));
            }
            // An existing pod can connect while the API server is down.
            Err(error) => return Ok(error.to_string()),
        };
        let state = format!("{}/{name} is {}", self.namespace, describe(&pod["status"]));
        if matches!(
            pod["status"]["phase"].as_str(),
            Some("Failed" | "Succeeded")
        ) {
            // The next attempt creates it again.
            self.delete(&name).await;
            return Err(failure(Code::Unavailable, format!("the mount pod {state}")));
        }
        Ok(state)
    }

    async fn create(&self, dir: &VolumeDir) -> Result<Value, ApiError> {
        let node = format!("/api/v1/nodes/{}", self.node);
        let node = self.api.request(Method::GET, &node, None).await?;
        let mut pod = self.template.clone();
        let metadata = &mut pod["metadata"];
        metadata["name"] = json!(dir.name());
        metadata["labels"][DRIVER_LABEL] = json!(self.driver);
        if let Some(user) = &dir.record.pod {
            metadata["labels"]["arustio.io/pod-uid"] = json!(user.uid);
            metadata["annotations"]["arustio.io/pod"] =
                json!(format!("{}/{}", user.namespace, user.name));
        }
        // `kubectl drain` rejects a pod that has no controller.
        metadata["ownerReferences"] = json!([{
            "apiVersion": "v1", "kind": "Node", "controller": true,
            "name": self.node, "uid": node["metadata"]["uid"],
        }]);
        pod["spec"]["nodeName"] = json!(self.node);
        if let Some(volumes) = pod["spec"]["volumes"].as_array_mut() {
            let host_path = json!({"path": dir.path.to_string_lossy(), "type": "Directory"});
            volumes.push(json!({"name": "volume", "hostPath": host_path}));
        }
        let path = self.pods_path();
        self.api.request(Method::POST, &path, Some(&pod)).await
    }

    /// Deletes a pod. If that fails, [`delete_orphans`](Self::delete_orphans) retries it.
    async fn delete(&self, name: &str) {
        let path = format!("{}/{name}", self.pods_path());
        let options = json!({"gracePeriodSeconds": STOP_GRACE_SECONDS});
        let deleted = self.api.request(Method::DELETE, &path, Some(&options));
        if let Err(error) = deleted.await
            && error.status != Some(404)
        {
            tracing::warn!("cannot delete a mount pod: {error}");
        }
    }

    fn pods_path(&self) -> String {
        format!("/api/v1/namespaces/{}/pods", self.namespace)
    }
}

/// Returns the phase in a pod's `status`, and the reasons for it.
fn describe(status: &Value) -> String {
    let fields = [
        "/phase",
        "/reason",
        "/message",
        "/containerStatuses/0/state/waiting/reason",
        "/containerStatuses/0/state/waiting/message",
        "/containerStatuses/0/lastState/terminated/reason",
    ];
    let texts = fields.iter().filter_map(|f| status.pointer(f)?.as_str());
    texts.collect::<Vec<_>>().join(": ")
}

/// Serves volumes in child processes of the driver, with its privileges and without limits. This
/// lets the CSI tests run without Kubernetes.
#[derive(Debug)]
pub(crate) struct ChildProcesses {
    arustio: PathBuf,
    /// The processes, by the directory of their volume.
    children: Mutex<HashMap<PathBuf, Child>>,
}

impl ChildProcesses {
    fn start(&self, dir: &VolumeDir) -> io::Result<()> {
        let mut children = self.children.lock();
        if let Some(child) = children.get_mut(&dir.path)
            && child.try_wait()?.is_none()
        {
            return Ok(());
        }
        let private = dir.path.join("private");
        let mut builder = DirBuilder::new();
        builder.recursive(true).mode(0o700).create(&private)?;
        let mut command = Command::new(std::env::current_exe()?);
        command.args(["mount", "--volume-dir"]).arg(&dir.path);
        command.arg("--token-dir").arg(&private);
        command.arg("--cache-dir").arg(&private);
        command.arg("--arustio").arg(&self.arustio);
        command.stdin(Stdio::null()).process_group(0);
        children.insert(dir.path.clone(), command.spawn()?);
        Ok(())
    }
}

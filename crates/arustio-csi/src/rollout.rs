//! Replaces this node's mounter pod after its DaemonSet has changed, once it has no volumes.
//!
//! The DaemonSet has the strategy `OnDelete`. Helm's `--wait` nevertheless waits until Kubernetes
//! counts all its pods as updated, which would take as long as the longest job. The driver therefore
//! labels a busy pod with the newest revision, and records its real revision in another label.

use std::path::Path;
use std::time::Duration;

use reqwest::Method;
use serde_json::{Value, json};
use tokio::time::{Instant, sleep};

use crate::kubernetes::{Api, ApiError};

/// The label by which the DaemonSet controller decides whether a pod is updated.
const REVISION_LABEL: &str = "controller-revision-hash";
/// The revision from which a pod was created, if the driver has changed [`REVISION_LABEL`].
const ORIGINAL_REVISION_LABEL: &str = "arustio.io/original-revision";
/// Every node polls. Most upgrades also restart the driver, which then checks immediately.
const API_POLL_INTERVAL: Duration = Duration::from_secs(60);
const IDLE_POLL_INTERVAL: Duration = Duration::from_secs(2);

/// The mounter pods of one node.
#[derive(Debug)]
pub(crate) struct MounterRollout<'a> {
    pub(crate) api: &'a Api,
    pub(crate) namespace: &'a str,
    /// The label selector of the DaemonSet.
    pub(crate) selector: &'a str,
    pub(crate) node: &'a str,
    pub(crate) state_dir: &'a Path,
}

impl MounterRollout<'_> {
    /// Keeps the mounter pod up to date, and never returns.
    pub(crate) async fn run(&self) {
        loop {
            let is_waiting = self.update().await.unwrap_or_else(|error| {
                tracing::warn!("cannot update the mounter pod: {error}");
                false
            });
            let deadline = Instant::now() + API_POLL_INTERVAL;
            loop {
                sleep(IDLE_POLL_INTERVAL).await;
                if Instant::now() >= deadline || (is_waiting && self.is_idle()) {
                    break;
                }
            }
        }
    }

    /// Relabels or deletes an outdated pod. Returns whether one is waiting for its volumes to end.
    async fn update(&self) -> Result<bool, ApiError> {
        let namespace = self.namespace;
        // `resourceVersion=0` lets the API server respond from its cache.
        let query = format!("labelSelector={}&resourceVersion=0", self.selector);
        let path = format!("/apis/apps/v1/namespaces/{namespace}/controllerrevisions?{query}");
        let revisions = self.api.request(Method::GET, &path, None).await?;
        let newest = items(&revisions).max_by_key(|revision| revision["revision"].as_i64());
        let Some(newest) = newest.and_then(|revision| label(revision, REVISION_LABEL)) else {
            return Ok(false);
        };
        let pods = format!("/api/v1/namespaces/{namespace}/pods");
        let path = format!("{pods}?{query}&fieldSelector=spec.nodeName={}", self.node);
        let mut is_waiting = false;
        for pod in items(&self.api.request(Method::GET, &path, None).await?) {
            let metadata = &pod["metadata"];
            let path = format!("{pods}/{}", metadata["name"].as_str().unwrap_or_default());
            let current = label(pod, REVISION_LABEL);
            let original = label(pod, ORIGINAL_REVISION_LABEL).or(current);
            let is_outdated = original != Some(newest) && metadata["deletionTimestamp"].is_null();
            let is_running = pod["status"]["containerStatuses"][0]["ready"] == true;
            if is_outdated && (self.is_idle() || !is_running) {
                // If a volume is published concurrently, the pod serves it before it exits.
                tracing::info!("replacing the outdated mounter pod");
                self.api.request(Method::DELETE, &path, None).await?;
            } else {
                is_waiting |= is_outdated;
            }
            if current != Some(newest) {
                // After a rollback, `null` removes the second label.
                let original = original.filter(|original| *original != newest);
                let labels = json!({REVISION_LABEL: newest, ORIGINAL_REVISION_LABEL: original});
                let patch = json!({"metadata": {"labels": labels}});
                match self.api.request(Method::PATCH, &path, Some(&patch)).await {
                    Err(error) if error.status != Some(404) => return Err(error),
                    _ => {}
                }
            }
        }
        Ok(is_waiting)
    }

    fn is_idle(&self) -> bool {
        std::fs::read_dir(self.state_dir).is_ok_and(|mut volumes| volumes.next().is_none())
    }
}

fn items(list: &Value) -> impl Iterator<Item = &Value> {
    list["items"].as_array().into_iter().flatten()
}

fn label<'a>(object: &'a Value, name: &str) -> Option<&'a str> {
    object["metadata"]["labels"][name].as_str()
}

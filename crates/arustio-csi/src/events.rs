//! Reports the problems of a volume to its user.

use std::sync::Arc;

use arustio_types::{SystemClock, WallClock as _};
use reqwest::Method;
use serde_json::json;

use crate::kubernetes::Api;
use crate::volume_dir::VolumeRecord;

/// Records the events of one node driver.
#[derive(Debug)]
pub(crate) struct EventRecorder {
    /// `None` outside Kubernetes.
    pub(crate) api: Option<Arc<Api>>,
    pub(crate) driver: String,
    pub(crate) node: String,
}

impl EventRecorder {
    /// Logs a problem of a volume, and records it as an event of the application pod.
    pub(crate) async fn warn(&self, record: &VolumeRecord, reason: &str, problem: &str) {
        let message = format!("the volume {:?}: {problem}", record.options.path);
        tracing::warn!(reason, target = ?record.target, "{message}");
        let (Some(api), Some(pod)) = (&self.api, &record.pod) else {
            return;
        };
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
        if let Err(error) = api.request(Method::POST, &path, Some(&event)).await {
            tracing::warn!("cannot record an event: {error}");
        }
    }
}

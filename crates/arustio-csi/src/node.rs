//! The CSI node service: validates kubelet's requests and passes them to the [`Publisher`].

use std::path::PathBuf;
use std::sync::Arc;

use anyhow::Context as _;
use serde_json::Value;
use tonic::service::Routes;
use tonic::{Code, Request, Response, Status};

use crate::args::NodeArgs;
use crate::attributes::{MountOptions, VolumeAttributes};
use crate::events::EventRecorder;
use crate::identity::Plugin;
use crate::kubernetes::Api;
use crate::proto::identity_server::IdentityServer;
use crate::proto::node_server::{Node, NodeServer};
use crate::proto::node_service_capability::{Rpc, rpc};
use crate::proto::registration_server::RegistrationServer;
use crate::proto::{
    NodeGetCapabilitiesRequest, NodeGetCapabilitiesResponse, NodeGetInfoRequest,
    NodeGetInfoResponse, NodePublishVolumeRequest, NodePublishVolumeResponse,
    NodeServiceCapability, NodeUnpublishVolumeRequest, NodeUnpublishVolumeResponse,
};
use crate::publisher::Publisher;
use crate::rollout::MounterRollout;
use crate::socket;
use crate::status::{cannot, failure, invalid};
use crate::volume_dir::{PodReference, VolumeLimits, VolumeRecord};

/// The key under which kubelet passes the pod's service account tokens, by audience.
const TOKENS_KEY: &str = "csi.storage.k8s.io/serviceAccount.tokens";
const TOKEN_AUDIENCE: &str = "arustio";
/// Bounds what a Secret can write to the node's tmpfs. Clients reject longer tokens.
const MAX_TOKEN_BYTES: usize = 48 * 1024;

/// Serves the node driver until the process is signaled. Published volumes stay mounted.
pub(crate) async fn run(args: NodeArgs) -> anyhow::Result<()> {
    let api = args.mounter_namespace.as_ref().map(|_| Api::in_cluster());
    let api = api.transpose()?.map(Arc::new);
    let events = EventRecorder {
        api: api.clone(),
        driver: args.plugin.driver_name.clone(),
        node: args.node_name.clone(),
    };
    let publisher = Publisher::open(&args.state_dir, args.mounter, events)
        .with_context(|| format!("cannot use the directory {}", args.state_dir.display()))?;
    let publisher = Arc::new(publisher);
    let plugin = Plugin::new(&args.plugin);
    let routes = Routes::new(IdentityServer::new(plugin.clone()));
    let routes = routes.add_service(NodeServer::new(NodeService {
        publisher: Arc::clone(&publisher),
        node_name: args.node_name.clone(),
        servers: args.server,
        ca: args.ca,
        limits: VolumeLimits {
            memory_bytes: args.memory_limit.get(),
            cache_bytes: args.cache_limit.get(),
        },
    }));
    let rollout = async {
        let (Some(api), Some(namespace), Some(selector)) =
            (&api, &args.mounter_namespace, &args.mounter_selector)
        else {
            return std::future::pending().await;
        };
        let rollout = MounterRollout {
            api,
            namespace,
            selector,
            node: &args.node_name,
            state_dir: &args.state_dir,
        };
        rollout.run().await;
    };
    let registration = async {
        let Some(dir) = &args.registration_dir else {
            return std::future::pending().await;
        };
        // Kubelet sends the percent-encoded path as the HTTP/2 authority, in which the server
        // accepts `%` only before an `@`.
        let path = dir.join(format!("{}@registration.sock", args.plugin.driver_name));
        socket::serve(&path, Routes::new(RegistrationServer::new(plugin))).await
    };
    // Kubelet connects to the endpoint as soon as it sees the registration, so that starts second.
    tokio::select! {
        biased;
        served = socket::serve(&args.plugin.endpoint, routes) => served,
        served = registration => served,
        () = publisher.repair() => Ok(()),
        () = rollout => Ok(()),
    }
}

struct NodeService {
    publisher: Arc<Publisher>,
    node_name: String,
    servers: Vec<String>,
    ca: Option<String>,
    limits: VolumeLimits,
}

impl NodeService {
    /// Validates a publish request, and returns the volume and its token.
    fn parse_volume(
        &self,
        request: NodePublishVolumeRequest,
        target: PathBuf,
    ) -> Result<(VolumeRecord, String), Status> {
        let capability = request.volume_capability.as_ref();
        let capability = capability.ok_or_else(|| invalid("the volume capability is missing"))?;
        let attributes = VolumeAttributes::parse(&request.volume_context)?;
        let options = MountOptions::new(&attributes, capability, request.readonly)?;
        let token = select_token(&request)?;
        let record = VolumeRecord {
            pod: pod_reference(&request),
            volume_id: request.volume_id,
            target,
            options,
            servers: self.servers.clone(),
            ca: self.ca.clone(),
            limits: self.limits,
        };
        Ok((record, token))
    }
}

#[tonic::async_trait]
impl Node for NodeService {
    async fn node_publish_volume(
        &self,
        request: Request<NodePublishVolumeRequest>,
    ) -> Result<Response<NodePublishVolumeResponse>, Status> {
        let request = request.into_inner();
        let target = parse_target(&request.volume_id, &request.target_path)?;
        let volume = self.parse_volume(request, target.clone());
        let publisher = Arc::clone(&self.publisher);
        complete(async move {
            let published = async {
                let (record, token) = volume?;
                publisher.publish(record, &token).await
            };
            match published.await {
                // After most other codes, kubelet assumes that it has nothing to unpublish. The CSI
                // prescribes `AlreadyExists`.
                Err(error)
                    if error.code() != Code::AlreadyExists
                        && publisher.is_published(&target).await =>
                {
                    Err(Status::unavailable(error.message()))
                }
                result => result,
            }
        })
        .await?;
        Ok(Response::new(NodePublishVolumeResponse {}))
    }

    async fn node_unpublish_volume(
        &self,
        request: Request<NodeUnpublishVolumeRequest>,
    ) -> Result<Response<NodeUnpublishVolumeResponse>, Status> {
        let request = request.into_inner();
        let target = parse_target(&request.volume_id, &request.target_path)?;
        let publisher = Arc::clone(&self.publisher);
        complete(async move { publisher.unpublish(&target).await }).await?;
        Ok(Response::new(NodeUnpublishVolumeResponse {}))
    }

    async fn node_get_capabilities(
        &self,
        _: Request<NodeGetCapabilitiesRequest>,
    ) -> Result<Response<NodeGetCapabilitiesResponse>, Status> {
        // With this capability, kubelet passes `fsGroup` instead of changing the group of every file.
        let r#type = rpc::Type::VolumeMountGroup.into();
        let rpc = Some(Rpc { r#type });
        Ok(Response::new(NodeGetCapabilitiesResponse {
            capabilities: vec![NodeServiceCapability { rpc }],
        }))
    }

    async fn node_get_info(
        &self,
        _: Request<NodeGetInfoRequest>,
    ) -> Result<Response<NodeGetInfoResponse>, Status> {
        let node_id = self.node_name.clone();
        Ok(Response::new(NodeGetInfoResponse { node_id }))
    }
}

/// Runs `operation` to its end, even if the request is canceled. Every operation has a deadline.
async fn complete(
    operation: impl Future<Output = Result<(), Status>> + Send + 'static,
) -> Result<(), Status> {
    let result = tokio::spawn(operation).await;
    let result = result.map_err(cannot("complete the request"))?;
    result.inspect_err(|error| tracing::warn!("{}", error.message()))
}

fn parse_target(volume_id: &str, target: &str) -> Result<PathBuf, Status> {
    if volume_id.is_empty() {
        return Err(invalid("the volume ID is missing"));
    }
    if !target.starts_with('/') {
        return Err(invalid("the target path is missing or relative"));
    }
    Ok(target.into())
}

/// Returns the token of the volume's Secret if it has one, and otherwise that of the pod's service
/// account. A Secret with the wrong keys is an error, so that a typo does not change the identity.
fn select_token(request: &NodePublishVolumeRequest) -> Result<String, Status> {
    let (token, problem) = if request.secrets.is_empty() {
        let tokens = request.volume_context.get(TOKENS_KEY);
        let tokens = tokens.and_then(|text| serde_json::from_str::<Value>(text).ok());
        let tokens = tokens.unwrap_or_default();
        (
            tokens[TOKEN_AUDIENCE]["token"].as_str().map(str::to_owned),
            "kubelet sent no service account token; set `nodePublishSecretRef`, or add the audience \
             `arustio` to the `tokenRequests` of the CSIDriver",
        )
    } else {
        (
            request.secrets.get("token").cloned(),
            "the volume's Secret needs the key `token` with an Arustio access token",
        )
    };
    let token = token.filter(|token| (1..=MAX_TOKEN_BYTES).contains(&token.len()));
    token.ok_or_else(|| failure(Code::Unauthenticated, problem))
}

/// Returns the pod that kubelet names. It overwrites these keys if a user has set them.
fn pod_reference(request: &NodePublishVolumeRequest) -> Option<PodReference> {
    let field = |name| {
        let key = format!("csi.storage.k8s.io/pod.{name}");
        request.volume_context.get(&key).cloned()
    };
    Some(PodReference {
        namespace: field("namespace")?,
        name: field("name")?,
        uid: field("uid")?,
    })
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_secret_replaces_the_service_account_and_never_falls_back_to_it() {
        let mut request = NodePublishVolumeRequest::default();
        select_token(&request).unwrap_err();
        let tokens = r#"{"other": {"token": "o"}, "arustio": {"token": "account"}}"#;
        let context = &mut request.volume_context;
        context.insert(TOKENS_KEY.into(), tokens.into());
        assert_eq!(select_token(&request).unwrap(), "account");
        request.secrets.insert("password".into(), "secret".into());
        let error = select_token(&request).unwrap_err();
        assert!(error.message().contains("the key `token`"), "{error}");
        request.secrets.insert("token".into(), "x".repeat(1 << 20));
        select_token(&request).unwrap_err();
        request.secrets.insert("token".into(), "secret".into());
        assert_eq!(select_token(&request).unwrap(), "secret");
    }
}

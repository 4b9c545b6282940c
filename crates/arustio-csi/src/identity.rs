//! The services that describe the plugin: the CSI identity service, and kubelet's registration.

use std::path::PathBuf;

use tonic::{Request, Response, Status};

use crate::args::PluginArgs;
use crate::proto::identity_server::Identity;
use crate::proto::plugin_capability::{Service, service};
use crate::proto::registration_server::Registration;
use crate::proto::{
    GetPluginCapabilitiesRequest, GetPluginCapabilitiesResponse, GetPluginInfoRequest,
    GetPluginInfoResponse, InfoRequest, PluginCapability, PluginInfo, ProbeRequest, ProbeResponse,
    RegistrationStatus, RegistrationStatusResponse,
};

/// The name and the address of this plugin.
#[derive(Debug, Clone)]
pub(crate) struct Plugin {
    name: String,
    endpoint: PathBuf,
}

impl Plugin {
    pub(crate) fn new(args: &PluginArgs) -> Self {
        Self {
            name: args.driver_name.clone(),
            endpoint: args.endpoint.clone(),
        }
    }
}

#[tonic::async_trait]
impl Identity for Plugin {
    async fn get_plugin_info(
        &self,
        _: Request<GetPluginInfoRequest>,
    ) -> Result<Response<GetPluginInfoResponse>, Status> {
        Ok(Response::new(GetPluginInfoResponse {
            name: self.name.clone(),
            vendor_version: env!("CARGO_PKG_VERSION").to_owned(),
        }))
    }

    async fn get_plugin_capabilities(
        &self,
        _: Request<GetPluginCapabilitiesRequest>,
    ) -> Result<Response<GetPluginCapabilitiesResponse>, Status> {
        let r#type = service::Type::ControllerService.into();
        let service = Some(Service { r#type });
        Ok(Response::new(GetPluginCapabilitiesResponse {
            capabilities: vec![PluginCapability { service }],
        }))
    }

    /// Succeeds even while the cluster is down, because restarting the driver would not help.
    async fn probe(&self, _: Request<ProbeRequest>) -> Result<Response<ProbeResponse>, Status> {
        Ok(Response::new(ProbeResponse {}))
    }
}

#[tonic::async_trait]
impl Registration for Plugin {
    async fn get_info(&self, _: Request<InfoRequest>) -> Result<Response<PluginInfo>, Status> {
        Ok(Response::new(PluginInfo {
            r#type: "CSIPlugin".to_owned(),
            name: self.name.clone(),
            endpoint: self.endpoint.display().to_string(),
            supported_versions: vec!["1.0.0".to_owned()],
        }))
    }

    async fn notify_registration_status(
        &self,
        request: Request<RegistrationStatus>,
    ) -> Result<Response<RegistrationStatusResponse>, Status> {
        let status = request.into_inner();
        if status.plugin_registered {
            tracing::info!("registered with kubelet");
        } else {
            tracing::warn!("kubelet rejected the registration: {}", status.error);
        }
        Ok(Response::new(RegistrationStatusResponse {}))
    }
}

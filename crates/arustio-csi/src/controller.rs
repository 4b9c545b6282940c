//! The CSI controller service, which gives each claim a directory.
//!
//! The claim `NAME` of a storage class with the path `PARENT` gets the directory `PARENT/NAME`. Its
//! *marker*, the file `PARENT/.arustio-volumes/NAME`, holds the requested capacity and proves that
//! the controller created the directory. The marker is outside the volume, is created before the
//! directory, and is deleted after it. A directory without a marker is never adopted or deleted.

use arustio_client::{
    AttributeChange, Builder, Client, DeleteOptions, FileSystem as _, FsPath, MkdirOptions,
};
use arustio_types::access::Access;
use arustio_types::text::shell_quoted;
use tonic::service::Routes;
use tonic::{Code, Request, Response, Status};

use crate::args::PluginArgs;
use crate::attributes::{VolumeAttributes, check_capability};
use crate::identity::Plugin;
use crate::proto::controller_server::{Controller, ControllerServer};
use crate::proto::controller_service_capability::{Rpc, rpc};
use crate::proto::identity_server::IdentityServer;
use crate::proto::validate_volume_capabilities_response::Confirmed;
use crate::proto::{
    CapacityRange, ControllerGetCapabilitiesRequest, ControllerGetCapabilitiesResponse,
    ControllerServiceCapability, CreateVolumeRequest, CreateVolumeResponse, DeleteVolumeRequest,
    DeleteVolumeResponse, ValidateVolumeCapabilitiesRequest, ValidateVolumeCapabilitiesResponse,
    Volume, VolumeCapability,
};
use crate::socket;
use crate::status::{failure, from_connect, from_fs, if_exists, invalid};

/// Starts the ID of a provisioned volume. The path of its directory follows.
const VOLUME_ID_PREFIX: &str = "claim:";
const MARKER_DIRECTORY: &str = ".arustio-volumes";
/// A marker holds one 64-bit number and a line break.
const MAX_MARKER_BYTES: usize = 32;
/// Lets pods with any user ID write. Access to the volume is controlled by grants.
const CLAIM_DIRECTORY_MODE: u32 = 0o777;

/// Serves the controller until the process is signaled.
pub(crate) async fn run(args: PluginArgs) -> anyhow::Result<()> {
    let routes = Routes::new(IdentityServer::new(Plugin::new(&args)));
    let routes = routes.add_service(ControllerServer::new(ControllerService));
    socket::serve(&args.endpoint, routes).await
}

struct ControllerService;

#[tonic::async_trait]
impl Controller for ControllerService {
    async fn create_volume(
        &self,
        request: Request<CreateVolumeRequest>,
    ) -> Result<Response<CreateVolumeResponse>, Status> {
        let request = request.into_inner();
        require_capabilities(&request.volume_capabilities)?;
        check_capabilities(&request.volume_capabilities)?;
        if request.volume_content_source.is_some() {
            return Err(invalid(
                "snapshots and clones are not supported; remove `dataSource` from the claim",
            ));
        }
        let mut attributes = VolumeAttributes::parse(&request.parameters)?;
        let claim = Claim::new(&attributes.path, &request.name)?;
        let range = request.capacity_range.unwrap_or_default();
        let fs = claim.connect().await?;
        let capacity_bytes = close(&fs, claim.create(&fs, range).await).await?;
        attributes.path = claim.directory;
        let volume = Some(Volume {
            capacity_bytes,
            volume_id: format!("{VOLUME_ID_PREFIX}{}", attributes.path),
            volume_context: attributes.to_map(),
        });
        Ok(Response::new(CreateVolumeResponse { volume }))
    }

    async fn delete_volume(
        &self,
        request: Request<DeleteVolumeRequest>,
    ) -> Result<Response<DeleteVolumeResponse>, Status> {
        // The CSI requires success for a volume that does not exist.
        if let Some(claim) = Claim::from_id(&request.get_ref().volume_id)? {
            let fs = claim.connect().await?;
            close(&fs, claim.delete(&fs).await).await?;
        }
        Ok(Response::new(DeleteVolumeResponse {}))
    }

    async fn validate_volume_capabilities(
        &self,
        request: Request<ValidateVolumeCapabilitiesRequest>,
    ) -> Result<Response<ValidateVolumeCapabilitiesResponse>, Status> {
        let request = request.into_inner();
        let volume_capabilities = request.volume_capabilities;
        require_capabilities(&volume_capabilities)?;
        let not_found = || Status::not_found("no such provisioned volume");
        let claim = Claim::from_id(&request.volume_id)?.ok_or_else(not_found)?;
        let fs = claim.connect().await?;
        let capacity = close(&fs, claim.capacity(&fs).await).await?;
        capacity.ok_or_else(not_found)?;
        let mut response = ValidateVolumeCapabilitiesResponse::default();
        match check_capabilities(&volume_capabilities) {
            Ok(()) => {
                response.confirmed = Some(Confirmed {
                    volume_capabilities,
                });
            }
            Err(error) => response.message = error.message().to_owned(),
        }
        Ok(Response::new(response))
    }

    async fn controller_get_capabilities(
        &self,
        _: Request<ControllerGetCapabilitiesRequest>,
    ) -> Result<Response<ControllerGetCapabilitiesResponse>, Status> {
        let r#type = rpc::Type::CreateDeleteVolume.into();
        let rpc = Some(Rpc { r#type });
        Ok(Response::new(ControllerGetCapabilitiesResponse {
            capabilities: vec![ControllerServiceCapability { rpc }],
        }))
    }
}

/// The paths of a provisioned volume.
struct Claim {
    directory: FsPath,
    marker_directory: FsPath,
    marker: FsPath,
}

impl Claim {
    /// Returns the claim `name` in `parent`. The name must be one path component, and cannot start
    /// with a dot, which keeps it apart from the directory of the markers.
    fn new(parent: &FsPath, name: &str) -> Result<Self, Status> {
        if name.starts_with('.') {
            return Err(invalid("invalid volume name: it starts with a dot"));
        }
        let reject = |error| invalid(format!("invalid volume name: {error}"));
        let marker_directory = parent.join(MARKER_DIRECTORY).map_err(reject)?;
        Ok(Self {
            directory: parent.join(name).map_err(reject)?,
            marker: marker_directory.join(name).map_err(reject)?,
            marker_directory,
        })
    }

    /// Parses a volume ID. Returns `None` for an ID that the controller cannot have issued.
    fn from_id(id: &str) -> Result<Option<Self>, Status> {
        if id.is_empty() {
            return Err(invalid("the volume ID is missing"));
        }
        let parse = || {
            let path = FsPath::new(id.strip_prefix(VOLUME_ID_PREFIX)?).ok()?;
            Self::new(&path.parent()?, path.name()?).ok()
        };
        Ok(parse())
    }

    /// Connects, and checks the controller's grant. Without a grant, the directory would appear not
    /// to exist, and deleting it would seem to succeed.
    async fn connect(&self) -> Result<Client, Status> {
        let fs = Builder::new().connect().await.map_err(from_connect)?;
        let caller = fs.whoami().await.map_err(from_connect)?;
        let mut writable = caller.grants.iter().filter(|g| g.access == Access::Write);
        if caller.admin || writable.any(|grant| self.directory.starts_with(&grant.path)) {
            return Ok(fs);
        }
        let message = format!(
            "the CSI controller cannot write to {}; check that the storage class's path is in a \
             mount, and run `arustio admin grant {} MOUNT write`",
            self.directory,
            shell_quoted(&caller.user)
        );
        close(&fs, Err(failure(Code::PermissionDenied, message))).await
    }

    /// Creates the marker and the directory unless they exist, and returns the capacity in bytes.
    async fn create(&self, fs: &Client, range: CapacityRange) -> Result<i64, Status> {
        let capacity = match self.capacity(fs).await? {
            Some(bytes) => bytes,
            None if self.has_directory(fs).await? => {
                return Err(self.without_marker(Code::AlreadyExists));
            }
            None => {
                let options = MkdirOptions::new().parents(true).exist_ok(true);
                let created = fs.mkdir(&self.marker_directory, options).await;
                created.map_err(from_fs)?;
                let text = format!("{}\n", range.required_bytes);
                let written = fs.write(self.marker.as_str(), text).await;
                written.map_err(from_fs)?;
                range.required_bytes
            }
        };
        if capacity < range.required_bytes || (1..capacity).contains(&range.limit_bytes) {
            return Err(Status::already_exists(
                "a volume with this name and a different capacity exists",
            ));
        }
        let options = MkdirOptions::new()
            .exist_ok(true)
            .attributes(AttributeChange {
                mode: Some(CLAIM_DIRECTORY_MODE),
                ..AttributeChange::default()
            });
        fs.mkdir(&self.directory, options).await.map_err(from_fs)?;
        Ok(capacity)
    }

    /// Deletes the directory and then the marker. The namespace follows no symbolic links, and
    /// rejects deleting a tree that contains a mount point.
    async fn delete(&self, fs: &Client) -> Result<(), Status> {
        if self.capacity(fs).await?.is_none() {
            if self.has_directory(fs).await? {
                return Err(self.without_marker(Code::FailedPrecondition));
            }
            return Ok(());
        }
        let options = DeleteOptions::new().keep_parent(true);
        let tree = options.clone().recursive(true);
        let deleted = fs.delete(&self.directory, tree).await;
        if_exists(deleted.and_then(|summary| summary.check_complete(&self.directory)))?;
        if_exists(fs.delete(&self.marker, options).await)?;
        tracing::info!(directory = self.directory.as_str(), "deleted a volume");
        Ok(())
    }

    /// Returns the capacity in the marker, in bytes, or `None` if there is no marker.
    async fn capacity(&self, fs: &Client) -> Result<Option<i64>, Status> {
        let Some(file) = if_exists(fs.open(self.marker.as_str()).await)? else {
            return Ok(None);
        };
        let bytes = file.read_at(0, MAX_MARKER_BYTES).await.map_err(from_fs)?;
        Ok(String::from_utf8_lossy(&bytes).trim().parse().ok())
    }

    async fn has_directory(&self, fs: &Client) -> Result<bool, Status> {
        fs.exists(self.directory.as_str()).await.map_err(from_fs)
    }

    fn without_marker(&self, code: Code) -> Status {
        let message = format!(
            "{} has no valid marker at {}, so the CSI driver does not own it; move or delete the \
             directory yourself",
            self.directory, self.marker
        );
        failure(code, message)
    }
}

/// Closes `fs`, and returns `result`.
async fn close<T>(fs: &Client, result: Result<T, Status>) -> Result<T, Status> {
    if let Err(error) = fs.close().await {
        tracing::warn!("cannot close the client: {error}");
    }
    result
}

fn require_capabilities(capabilities: &[VolumeCapability]) -> Result<(), Status> {
    if capabilities.is_empty() {
        return Err(invalid("the volume capabilities are missing"));
    }
    Ok(())
}

fn check_capabilities(capabilities: &[VolumeCapability]) -> Result<(), Status> {
    let mut capabilities = capabilities.iter();
    capabilities.try_for_each(|capability| check_capability(capability).map(drop))
}

//! The store access gRPC service: presigned URLs and refreshes for readers, credentials for
//! writers, and orders for loaders.
//!
//! The leader handles every request, after it has checked the caller's grant in the current state.
//! A mount without a grant gets the same response whether or not it exists. Each URL, credential
//! and denial is recorded in the audit log.

use std::collections::HashMap;
use std::sync::Arc;

use arustio_meta::state_machine::StateMachine as _;
use arustio_proto::codec::RpcMessage as _;
use arustio_proto::convert::MAX_REQUESTS_PER_BATCH;
use arustio_proto::convert::store_access::decode_objects;
use arustio_proto::failure::Failure;
use arustio_proto::meta::v1 as wire;
use arustio_proto::meta::v1::store_access_service_server::StoreAccessService;
use arustio_proto::node::v1::LoadOrder;
use arustio_service::auth::audit::{Audit, AuditOutcome, Privilege};
use arustio_service::auth::block_token::{TokenIssuer, millis};
use arustio_service::auth::caller::Caller;
use arustio_service::error::failure;
use arustio_transport::fair_share::UserKey;
use arustio_types::access::{Access, Permissions};
use arustio_types::meta::command::Principal;
use arustio_types::meta::credential::{Credential, SecretOptions};
use arustio_types::meta::mount::MountEntry;
use arustio_types::meta::store_access::{
    PresignedRead, RefreshRequest, StoreAccessMode, WriteAccess,
};
use arustio_types::meta::users::AccessChange;
use arustio_types::meta::{Command, Query, QueryResponse, Rejection};
use arustio_types::{ErrorKind, FsPath, MountId, Source, SystemClock, WallClock as _};
use async_trait::async_trait;
use tokio_util::sync::CancellationToken;
use tonic::{Request, Response, Status};

use super::{require_leader, unless_stopped};
use crate::deferred::Deferred;
use crate::node::MetadataNode;
use crate::reader_refresh::ReaderRefresher;
use crate::secrets::store_issuers::{MountIssuer, StoreIssuers, UnsealedMount};

/// The actions in the audit log.
const SIGN_READ: &str = "credential.presigned";
const SIGN_LOAD: &str = "load.order";
const OPEN: &str = "open";
const REFRESH: &str = "refresh";
const ISSUE_CREDENTIAL: &str = "credential.temporary";

/// The implementation of the store access gRPC service.
#[derive(Debug, Clone)]
pub(crate) struct StoreAccessHandler {
    pub(crate) node: Arc<Deferred<MetadataNode>>,
    pub(crate) issuers: Arc<StoreIssuers>,
    pub(crate) token_issuer: Arc<TokenIssuer>,
    pub(crate) refresher: Arc<ReaderRefresher>,
    pub(crate) audit: Audit,
    pub(crate) stop: CancellationToken,
}

/// What the load orders for the files of one mount have in common.
struct OrderedMount {
    entry: MountEntry,
    /// `None` if loaders need no presigned URLs.
    issuer: Option<Arc<MountIssuer>>,
}

#[async_trait]
impl StoreAccessService for StoreAccessHandler {
    async fn sign_reads(
        &self,
        request: Request<wire::SignReadsRequest>,
    ) -> Result<Response<wire::SignReadsResponse>, Status> {
        let (node, caller, permissions) = self.identify(&request).await?;
        let objects = decode_objects(request.into_inner()).map_err(failure)?;
        let mut issuers = HashMap::new();
        let mut results = Vec::with_capacity(objects.len());
        for (mount, source) in objects {
            let issuer = issuers.entry(mount).or_insert_with(|| {
                self.issuers
                    .issuer(granted_mount(node, &permissions, mount, Access::Read)?)
            });
            let signed = self.sign_read(node, &caller, issuer, mount, &source).await;
            results.push(signed.into());
        }
        Ok(Response::new(wire::SignReadsResponse { results }))
    }

    async fn sign_loads(
        &self,
        request: Request<wire::SignReadsRequest>,
    ) -> Result<Response<wire::SignLoadsResponse>, Status> {
        // As for a block token, the expiry is computed before the grants are read.
        let signer = self.token_issuer.order_signer();
        let (node, caller, permissions) = self.identify(&request).await?;
        let mut mounts = HashMap::new();
        let mut orders = Vec::new();
        for (id, source) in decode_objects(request.into_inner()).map_err(failure)? {
            let (privilege, mount) = mounts.entry(id).or_insert_with(|| {
                match granted_mount(node, &permissions, id, Access::Read) {
                    Ok(mount) => (Privilege::Read, self.ordered_mount(node, mount)),
                    Err(rejection) => (Privilege::None, Err(rejection)),
                }
            });
            let mut signed = wire::SignedLoadOrder::default();
            let (target, outcome) = match Self::load_order(node, &caller, mount, &source).await {
                Ok((path, order)) => {
                    signed.order = order.to_wire();
                    signed.valid_millis = millis(self.token_issuer.lifetime);
                    (path.to_string(), AuditOutcome::Ok)
                }
                Err(rejection) => {
                    signed.rejected = Some((&rejection).into());
                    (
                        format!("{} in mount {id}", source.key),
                        rejection.kind.into(),
                    )
                }
            };
            self.audit
                .record_as(*privilege, &caller, SIGN_LOAD, &target, outcome);
            orders.push(signed);
        }
        let granted = orders.iter_mut().filter(|it| it.rejected.is_none());
        let granted: Vec<_> = granted.map(|it| &mut it.order).collect();
        for (signed, order) in signer.sign(&granted).into_iter().zip(granted) {
            *order = signed.into();
        }
        Ok(Response::new(wire::SignLoadsResponse { orders }))
    }

    async fn record_opens(
        &self,
        request: Request<wire::RecordOpensRequest>,
    ) -> Result<Response<wire::RecordOpensResponse>, Status> {
        let (node, caller, permissions) = self.identify(&request).await?;
        self.audit.wait_for_room().await;
        let mut mounts = HashMap::new();
        let mut allowed = Vec::new();
        // The client sends a file without a result again.
        for file in request.get_ref().files.iter().take(MAX_REQUESTS_PER_BATCH) {
            let id = MountId::new(file.mount);
            let path = FsPath::new(&file.path).map_err(failure)?;
            let mount = mounts
                .entry(id)
                .or_insert_with(|| granted_mount(node, &permissions, id, Access::Read));
            let spec = mount.as_ref().ok().map(|mount| &mount.entry.spec);
            let spec = spec.filter(|spec| path.starts_with(&spec.path));
            allowed.push(spec.is_some());
            let outcome = match spec {
                Some(spec) if spec.audits_opens() => AuditOutcome::Ok,
                Some(_) => continue,
                None => AuditOutcome::Denied,
            };
            self.audit.record_as(
                Privilege::AuditedRead,
                &caller,
                OPEN,
                path.as_str(),
                outcome,
            );
        }
        Ok(Response::new(wire::RecordOpensResponse { allowed }))
    }

    async fn refresh(
        &self,
        request: Request<wire::RefreshRequest>,
    ) -> Result<Response<wire::RefreshResponse>, Status> {
        let (node, caller, permissions) = self.identify(&request).await?;
        let request = RefreshRequest::try_from(request.into_inner()).map_err(failure)?;
        let allowed = granted_mount(node, &permissions, request.mount, Access::Read)
            .and_then(|mount| mount.check_serves_readers(&node.allowed_stores));
        if let Err(rejection) = allowed {
            let target = request.path.as_str();
            let outcome = rejection.kind.into();
            self.audit.record(&caller, REFRESH, target, outcome);
            return Ok(Response::new(Some(Err(rejection)).into()));
        }
        let user = UserKey::new(caller.principal.authority, &caller.principal.user);
        let result = self.refresher.refresh(user, request).await;
        Ok(Response::new(result.into()))
    }

    async fn issue_credential(
        &self,
        request: Request<wire::IssueCredentialRequest>,
    ) -> Result<Response<wire::IssueCredentialResponse>, Status> {
        let (node, caller, permissions) = self.identify(&request).await?;
        let wire::IssueCredentialRequest {
            mount,
            rejected_serial,
        } = *request.get_ref();
        let mut target = format!("mount {mount}");
        let mount = granted_mount(node, &permissions, MountId::new(mount), Access::Write);
        if let Ok(mount) = &mount {
            target = mount.entry.spec.path.to_string();
        }
        let issued = match mount {
            Ok(mount) => {
                self.issuers
                    .credential(mount, &caller.principal, rejected_serial)
                    .await
            }
            Err(denial) => Err(denial),
        };
        let (action, outcome) = match &issued {
            Ok((_, WriteAccess::Temporary)) => (ISSUE_CREDENTIAL, AuditOutcome::Ok),
            Ok(_) => ("credential.mount", AuditOutcome::Ok),
            Err(rejection) => (ISSUE_CREDENTIAL, rejection.kind.into()),
        };
        let privilege = Privilege::of(&permissions).min(Privilege::Write);
        self.audit
            .record_as(privilege, &caller, action, &target, outcome);
        let result = issued.map(|(credential, _)| credential);
        Ok(Response::new(result.into()))
    }

    async fn get_write_access(
        &self,
        request: Request<wire::GetWriteAccessRequest>,
    ) -> Result<Response<wire::GetWriteAccessResponse>, Status> {
        // The table of RPCs admits only administrators.
        let (node, caller, _) = self.identify(&request).await?;
        let path = FsPath::new(&request.get_ref().path).map_err(failure)?;
        let Some(entry) = node.mount_at(&path)? else {
            let message = "it is not a mount point; see: arustio fs mount";
            return Err(Failure::new(ErrorKind::NotFound, message).on(&path).into());
        };
        let mount = node.unseal_mount(entry)?;
        if mount.write_access(&node.allowed_stores) == WriteAccess::OwnCredentials {
            return Ok(Response::new(Ok(WriteAccess::OwnCredentials).into()));
        }
        let issued = self
            .issuers
            .credential(mount, &caller.principal, None)
            .await;
        Ok(Response::new(issued.map(|(_, access)| access).into()))
    }
}

impl StoreAccessHandler {
    /// Returns the metadata node, the caller and its current permissions. Fails unless this server
    /// is the leader.
    async fn identify<T>(
        &self,
        request: &Request<T>,
    ) -> Result<(&MetadataNode, Caller, Permissions), Failure> {
        let node = self.node.get_or_unavailable()?;
        let caller = Caller::of(request)?.clone();
        require_leader(&node.store)?;
        let permissions = node.permissions(&caller.principal);
        let permissions = unless_stopped(&self.stop, &node.store, permissions).await?;
        Ok((node, caller, permissions))
    }

    /// Signs a read of `source` if it is the object of a file in `mount`, and records the result.
    async fn sign_read(
        &self,
        node: &MetadataNode,
        caller: &Caller,
        issuer: &Result<Arc<MountIssuer>, Rejection>,
        mount: MountId,
        source: &Source,
    ) -> Result<PresignedRead, Rejection> {
        let mut file = None;
        let sign = async {
            let issuer = issuer.as_ref().map_err(Clone::clone)?;
            let found = node
                .scheduler
                .read(&caller.principal, |state| {
                    state.file_stored_in(mount, source)
                })
                .await;
            file = found.map_err(|error| rejection(failure(error)))?;
            if file.is_none() {
                let message = "the file was replaced or deleted since it was opened; open it again";
                return Err(Rejection::new(ErrorKind::Stale, message));
            }
            issuer.presign(source, SystemClock.now()).await
        };
        let signed = sign.await;
        let outcome = signed
            .as_ref()
            .map_or_else(|error| error.kind.into(), |_| AuditOutcome::Ok);
        let target = match file {
            Some(path) => path.to_string(),
            None => format!("{} in mount {mount}", source.key),
        };
        // A key without a file is recorded as a denial, whose share of the log is limited.
        let is_stale = outcome == AuditOutcome::Failed(ErrorKind::Stale);
        let outcome = if is_stale {
            AuditOutcome::Denied
        } else {
            outcome
        };
        // Only a user with a grant on the mount gets its issuer.
        let privilege = issuer.as_ref().map_or(Privilege::None, |_| Privilege::Read);
        self.audit
            .record_as(privilege, caller, SIGN_READ, &target, outcome);
        signed
    }

    fn ordered_mount(
        &self,
        node: &MetadataNode,
        mount: UnsealedMount,
    ) -> Result<OrderedMount, Rejection> {
        let needs_url = mount.needs_presigned_reads(&node.allowed_stores)?;
        Ok(OrderedMount {
            entry: mount.entry.clone(),
            issuer: needs_url.then(|| self.issuers.issuer(mount)).transpose()?,
        })
    }

    /// Returns the path of the file that is stored in `source`, and the unsigned order to load it.
    async fn load_order(
        node: &MetadataNode,
        caller: &Caller,
        mount: &Result<OrderedMount, Rejection>,
        source: &Source,
    ) -> Result<(FsPath, LoadOrder), Rejection> {
        let mount = mount.as_ref().map_err(Clone::clone)?;
        let id = mount.entry.id;
        let found = node.scheduler.read(&caller.principal, |state| {
            let stat = |path| Query::Stat {
                path,
                guards: Vec::new(),
                headers: true,
            };
            let path = state.file_stored_in(id, source)?;
            path.map(|path| state.query(stat(path))).transpose()
        });
        let mut file = match found.await.map_err(|error| rejection(failure(error)))? {
            Some(QueryResponse::Status(file))
                if file.mount == Some(id) && file.source.as_ref() == Some(source) =>
            {
                file
            }
            _ => {
                let message = "the file was replaced or deleted since it was listed; load it again";
                return Err(Rejection::new(ErrorKind::Stale, message));
            }
        };
        let needs_report = file.headers.take().is_none() || file.maybe_link;
        let mut order = LoadOrder {
            needs_report,
            mount: Some((&mount.entry).into()),
            file: Some((&file).into()),
            url: String::new(),
        };
        if let Some(issuer) = &mount.issuer {
            // Only a read of a noncurrent version sends the version ID.
            let mut source = source.clone();
            source.version.version_id = None;
            order.url = issuer.presign(&source, SystemClock.now()).await?.url;
        }
        Ok((file.path, order))
    }
}

impl MetadataNode {
    /// Completes the response to `OpenMount` for `principal`. Only an administrator gets the mount's
    /// secrets.
    pub(super) fn open_mount(
        &self,
        principal: &Principal,
        entry: MountEntry,
    ) -> Result<QueryResponse, Failure> {
        let permissions = self.local_permissions(principal)?;
        let (mode, secrets) = if permissions == Permissions::Admin {
            (StoreAccessMode::Direct, self.unseal_secrets(&entry)?)
        } else if entry.spec.readonly || !permissions.allows(entry.id, Access::Write) {
            (StoreAccessMode::Reader, SecretOptions::default())
        } else if self
            .unseal_mount(entry.clone())?
            .write_access(&self.allowed_stores)
            == WriteAccess::OwnCredentials
        {
            (StoreAccessMode::Direct, SecretOptions::default())
        } else {
            (StoreAccessMode::Issued, SecretOptions::default())
        };
        Ok(QueryResponse::OpenedMount {
            entry,
            secrets,
            mode,
        })
    }

    /// Returns why `command` cannot work, if it grants read access to a mount whose store this
    /// server may not access on behalf of readers.
    pub(super) fn check_read_grant(&self, command: &Command) -> Result<Option<Rejection>, Failure> {
        let Command::ChangeAccess(AccessChange::Grant { path, access, .. }) = command else {
            return Ok(None);
        };
        // On a read-only mount, a writer is a reader.
        let Some(entry) = self
            .mount_at(path)?
            .filter(|it| *access == Access::Read || it.spec.readonly)
        else {
            return Ok(None);
        };
        Ok(self
            .unseal_mount(entry)?
            .check_serves_readers(&self.allowed_stores)
            .err())
    }

    /// Returns the mount whose mount point is `path`, if there is one.
    fn mount_at(&self, path: &FsPath) -> Result<Option<MountEntry>, Failure> {
        let mut mounts = self.mounts()?.into_iter();
        Ok(mounts.find(|entry| entry.spec.path == *path))
    }

    /// Returns the mounts in the local state, which may be outdated.
    pub(crate) fn mounts(&self) -> Result<Vec<MountEntry>, Failure> {
        let mounts = self.store.with_state(|state| state.query(Query::Mounts));
        let QueryResponse::Mounts(mounts) = mounts.map_err(failure)? else {
            let message = "unexpected response type for the mount query";
            return Err(Failure::new(ErrorKind::Internal, message));
        };
        Ok(mounts)
    }

    /// Returns the stored credential of a mount.
    pub(super) fn credential(&self, entry: &MountEntry) -> Result<Credential, Failure> {
        self.store
            .with_state(|state| state.sealed_credential(entry.id))
            .map_err(failure)
    }

    fn unseal_mount(&self, entry: MountEntry) -> Result<UnsealedMount, Failure> {
        let secrets = self.unseal_secrets(&entry)?;
        Ok(UnsealedMount { entry, secrets })
    }

    fn unseal_secrets(&self, entry: &MountEntry) -> Result<SecretOptions, Failure> {
        match self.credential(entry)? {
            Credential::Sealed(sealed) => {
                let unsealed = self.sealer.unseal(&entry.spec.path, &sealed);
                unsealed.map_err(|error| Failure::of(&error).on(&entry.spec.path))
            }
            Credential::Provider | Credential::Clear(_) | Credential::Missing => {
                Ok(SecretOptions::default())
            }
        }
    }
}

/// Returns `mount` with its secrets, if `permissions` allow the `needed` access to it.
fn granted_mount(
    node: &MetadataNode,
    permissions: &Permissions,
    mount: MountId,
    needed: Access,
) -> Result<UnsealedMount, Rejection> {
    if !permissions.allows(mount, needed) {
        let message = format!(
            "you have no {needed} access to this mount; see your grants with: arustio whoami"
        );
        return Err(Rejection::new(ErrorKind::PermissionDenied, message));
    }
    let opened = node
        .store
        .with_state(|state| state.query(Query::OpenMount { mount }));
    match opened.map_err(|error| rejection(failure(error)))? {
        QueryResponse::OpenedMount { entry, .. } => node.unseal_mount(entry).map_err(rejection),
        _ => Err(Rejection::new(
            ErrorKind::Stale,
            "the mount no longer exists",
        )),
    }
}

fn rejection(failure: Failure) -> Rejection {
    Rejection {
        kind: failure.kind,
        path: failure.path,
        message: failure.message,
    }
}

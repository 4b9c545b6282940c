//! The S3 key service, which manages users' keys and resolves them for S3 endpoints.
//!
//! The leader generates a key, and only its sealed form enters the Raft log. The state machine
//! accepts changes to keys from servers only, so this service authorizes their callers.

mod temporary;

use std::sync::Arc;
use std::time::Duration;

use arustio_auth::s3_key::{self, S3KeySecrets};
use arustio_proto::failure::Failure;
use arustio_proto::users::v1 as wire;
use arustio_proto::users::v1::s3_key_service_server::S3KeyService;
use arustio_service::auth::audit::{Audit, AuditOutcome, Privilege};
use arustio_service::auth::caller::Caller;
use arustio_service::auth::tls::ServerTls;
use arustio_service::error::failure;
use arustio_service::random::random;
use arustio_types::access::{Authority, OIDC_PREFIX};
use arustio_types::meta::command::Principal;
use arustio_types::meta::s3_keys::{S3KeyChange, S3KeyRecord, SYSTEM_USER};
use arustio_types::meta::users::{AccessChange, check_name};
use arustio_types::meta::{Command, RequestContext};
use arustio_types::text::shell_quoted;
use arustio_types::{ErrorKind, Timestamp, WallClock};
use async_trait::async_trait;
use futures::future::try_join_all;
use tonic::{Request, Response, Status};

use super::{map_store_result, require_done, require_leader};
use crate::deferred::Deferred;
use crate::identity::admission::TokenExpiry;
use crate::identity::oidc::Issuers;
use crate::node::MetadataNode;

/// The number of keys in one page of a listing. It bounds how long the state is locked.
const LIST_PAGE_SIZE: usize = 1_024;
/// The number of keys that are resealed concurrently, so that they share a write to the Raft log.
const RESEAL_BATCH_SIZE: usize = 64;
/// The actions in the audit log.
const CREATE: &str = "s3_key.create";
const REVOKE: &str = "s3_key.revoke";

/// The implementation of the S3 key gRPC service.
#[derive(Debug)]
pub(crate) struct S3KeyHandler {
    pub(crate) node: Arc<Deferred<MetadataNode>>,
    pub(crate) tls: Arc<ServerTls>,
    pub(crate) clock: Arc<dyn WallClock>,
    pub(crate) oidc_issuers: Issuers,
    /// The URL under which clients reach the S3 endpoint, if the settings have one.
    pub(crate) public_url: Option<String>,
    /// The port of this server's S3 listener, if it has one.
    pub(crate) listener_port: Option<u16>,
    /// Whether that listener offers no TLS, as with `--insecure`.
    pub(crate) is_plaintext: bool,
    pub(crate) audit: Audit,
}

/// A caller who manages keys, with its current rights.
struct Manager<'a> {
    node: &'a MetadataNode,
    caller: &'a Caller,
    /// The name under which the caller's own keys are stored.
    name: String,
    /// The groups that are stored with the keys of an OIDC user.
    groups: Vec<String>,
    /// The class of the caller's audit records. It is `Admin` only for administrators.
    privilege: Privilege,
}

#[async_trait]
impl S3KeyService for S3KeyHandler {
    async fn create_s3_key(
        &self,
        mut request: Request<wire::CreateS3KeyRequest>,
    ) -> Result<Response<wire::CreateS3KeyResponse>, Status> {
        limit_to_token_expiry(&mut request);
        require_leader(&self.node.get_or_unavailable()?.store)?;
        let manager = self.manager(Caller::of(&request)?).await?;
        let response = self.create(&manager, request.get_ref()).await?;
        Ok(Response::new(response))
    }

    async fn create_temporary_s3_key(
        &self,
        request: Request<wire::CreateTemporaryS3KeyRequest>,
    ) -> Result<Response<wire::CreateS3KeyResponse>, Status> {
        require_leader(&self.node.get_or_unavailable()?.store)?;
        let endpoint = Caller::of(&request)?.peer;
        let response = self.create_temporary(endpoint, request.get_ref()).await?;
        Ok(Response::new(response))
    }

    async fn list_s3_keys(
        &self,
        request: Request<wire::ListS3KeysRequest>,
    ) -> Result<Response<wire::ListS3KeysResponse>, Status> {
        let manager = self.manager(Caller::of(&request)?).await?;
        let message = request.get_ref();
        let store = &manager.node.store;
        let keys = if message.all_users {
            self.require_admin(&manager, "s3_key.list", "all users")?;
            store.with_state(|state| state.s3_keys_after(&message.after, LIST_PAGE_SIZE))
        } else {
            let user = self.target_user(&manager, "s3_key.list", message.user.as_deref())?;
            store.with_state(|state| state.s3_keys_of(user))
        };
        let keys = keys.map_err(failure)?;
        Ok(Response::new(wire::ListS3KeysResponse {
            has_more: keys.len() == LIST_PAGE_SIZE,
            keys: keys.into_iter().map(encode_key).collect(),
        }))
    }

    async fn revoke_s3_key(
        &self,
        request: Request<wire::RevokeS3KeyRequest>,
    ) -> Result<Response<wire::RevokeS3KeyResponse>, Status> {
        require_leader(&self.node.get_or_unavailable()?.store)?;
        let manager = self.manager(Caller::of(&request)?).await?;
        self.revoke(&manager, &request.get_ref().id).await?;
        Ok(Response::new(wire::RevokeS3KeyResponse {}))
    }

    async fn resolve_s3_key(
        &self,
        request: Request<wire::ResolveS3KeyRequest>,
    ) -> Result<Response<wire::ResolveS3KeyResponse>, Status> {
        let key = self.resolve(Caller::of(&request)?, &request.get_ref().id);
        Ok(Response::new(wire::ResolveS3KeyResponse {
            key: key.await?,
        }))
    }

    async fn get_s3_endpoint(
        &self,
        _: Request<wire::GetS3EndpointRequest>,
    ) -> Result<Response<wire::GetS3EndpointResponse>, Status> {
        Ok(Response::new(wire::GetS3EndpointResponse {
            public_url: self.public_url.clone(),
            port: self.listener_port.map(u32::from),
            is_plaintext: self.is_plaintext,
            ca_pem: s3_key::certificate_pem(self.tls.ca_certificate()),
        }))
    }
}

impl S3KeyHandler {
    /// Returns the metadata node, once its state includes every acknowledged change.
    async fn current_node(&self) -> Result<&MetadataNode, Failure> {
        let node = self.node.get_or_unavailable()?;
        node.catch_up().await?;
        Ok(node)
    }

    async fn manager<'a>(&'a self, caller: &'a Caller) -> Result<Manager<'a>, Failure> {
        let node = self.current_node().await?;
        let principal = &caller.principal;
        let name = match principal.authority {
            Authority::System => SYSTEM_USER.to_owned(),
            Authority::User if principal.user != SYSTEM_USER => principal.user.clone(),
            Authority::Oidc => format!("{OIDC_PREFIX}{}", principal.user),
            _ => {
                let message = "only users can manage S3 keys; use an access token";
                return Err(Failure::new(ErrorKind::PermissionDenied, message));
            }
        };
        Ok(Manager {
            node,
            caller,
            name,
            groups: Vec::new(),
            privilege: node.privilege(principal)?,
        })
    }

    /// Returns the user that a request names, or else the caller, if the caller may manage its keys.
    fn target_user<'a>(
        &self,
        manager: &'a Manager<'_>,
        action: &str,
        named: Option<&'a str>,
    ) -> Result<&'a str, Failure> {
        let user = named.unwrap_or(&manager.name);
        if user != manager.name {
            check_name(user).map_err(failure)?;
            self.require_admin(manager, action, user)?;
        }
        Ok(user)
    }

    fn require_admin(
        &self,
        manager: &Manager<'_>,
        action: &str,
        target: &str,
    ) -> Result<(), Failure> {
        if manager.privilege == Privilege::Admin {
            return Ok(());
        }
        let message = "only an administrator can manage the S3 keys of other users";
        Err(self.deny(manager, action, target, message))
    }

    fn deny(&self, manager: &Manager<'_>, action: &str, target: &str, message: &str) -> Failure {
        (self.audit).record_denial(manager.caller, action, target, message);
        Failure::new(ErrorKind::PermissionDenied, message)
    }

    async fn create(
        &self,
        manager: &Manager<'_>,
        request: &wire::CreateS3KeyRequest,
    ) -> Result<wire::CreateS3KeyResponse, Failure> {
        let user = self.target_user(manager, CREATE, request.user.as_deref())?;
        let is_own = user == manager.name;
        if user == SYSTEM_USER && !is_own {
            let message = "only the holder of a server's local token can create a key for system";
            return Err(self.deny(manager, CREATE, user, message));
        }
        if user.starts_with(OIDC_PREFIX) {
            let message = "an OIDC user cannot have a long-lived S3 key; pass its token to the S3 \
                           client in AWS_WEB_IDENTITY_TOKEN_FILE (see \"Single sign-on\" in \
                           docs/guides/s3.md)";
            return Err(Failure::new(ErrorKind::InvalidArgument, message));
        }
        if manager.privilege == Privilege::None {
            let message = format!(
                "{user} cannot create an S3 key without a grant; an administrator can add one \
                 with: arustio admin grant {quoted} PATH read",
                quoted = shell_quoted(user)
            );
            return Err(self.deny(manager, CREATE, user, &message));
        }
        let now = self.clock.now();
        let lifetime = request.lifetime_millis.filter(|millis| *millis != u64::MAX);
        let requested = lifetime.map(|millis| now.plus(Duration::from_millis(millis)));
        let not_after = request.not_after.map(Timestamp::from_millis);
        let expires = requested.into_iter().chain(not_after).min();
        if expires.is_some_and(|at| at <= now) {
            let message = "the key would expire immediately; use a lifetime greater than 0, and a \
                           token that has not expired";
            return Err(Failure::new(ErrorKind::InvalidArgument, message));
        }
        let is_default = is_own && !request.always_new && lifetime.is_none();
        self.issue(manager, user, expires, is_default).await
    }

    /// Returns a new key of `user`, or with `is_default`, the caller's default key if it exists.
    async fn issue(
        &self,
        manager: &Manager<'_>,
        user: &str,
        expires: Option<Timestamp>,
        is_default: bool,
    ) -> Result<wire::CreateS3KeyResponse, Failure> {
        if is_default && let Some(existing) = self.reveal_default(manager, expires)? {
            return Ok(existing);
        }
        let id = s3_key::key_id(random().map_err(failure)?);
        let secrets = S3KeySecrets(random().map_err(failure)?);
        let mut key = S3KeyRecord {
            token_hash: secrets.token_hash(&id),
            id,
            user: user.to_owned(),
            groups: manager.groups.clone(),
            created: self.clock.now(),
            expires,
            is_default,
            sealed: Vec::new(),
        };
        let added = {
            let _sealing = manager.node.sealing.read().await;
            key.sealed = manager.node.sealer.seal_s3_key(&key, &secrets)?;
            let change = S3KeyChange::Add(key.clone());
            self.apply(manager, CREATE, &key, change).await
        };
        match added {
            Ok(()) => Ok(encode_with_secret(key, &secrets)),
            // A concurrent request has created the default key.
            Err(error) if error.kind == ErrorKind::AlreadyExists => {
                self.reveal_default(manager, expires)?.ok_or(error)
            }
            Err(error) => Err(error),
        }
    }

    /// Returns the caller's default key that `expires` exactly then. A default key with a later
    /// expiry would outlive the caller's token.
    fn reveal_default(
        &self,
        manager: &Manager<'_>,
        expires: Option<Timestamp>,
    ) -> Result<Option<wire::CreateS3KeyResponse>, Failure> {
        let node = manager.node;
        // Unseal under the state's lock, so that a rotation cannot retire the cluster key first.
        node.store.with_state(|state| {
            let mut keys = state
                .s3_keys_of(&manager.name)
                .map_err(failure)?
                .into_iter();
            let matches =
                |key: &S3KeyRecord| key.expires == expires && key.groups == manager.groups;
            let Some(key) = keys.find(|key| key.is_default && matches(key)) else {
                return Ok(None);
            };
            let secrets = node.sealer.unseal_s3_key(&key)?;
            self.record_access(manager.privilege, manager.caller, "s3_key.reveal", &key);
            Ok(Some(encode_with_secret(key, &secrets)))
        })
    }

    async fn revoke(&self, manager: &Manager<'_>, id: &str) -> Result<(), Failure> {
        let found = manager.node.store.with_state(|state| state.s3_key(id));
        match found.map_err(failure)? {
            Some(key) if key.user == manager.name || manager.privilege == Privilege::Admin => {
                let change = S3KeyChange::Remove(key.id.clone());
                return self.apply(manager, REVOKE, &key, change).await;
            }
            // Another user's key gets the same response as a missing one.
            Some(key) => {
                let target = audit_target(&key);
                let denied = AuditOutcome::Denied;
                self.audit.record(manager.caller, REVOKE, &target, denied);
            }
            None => {}
        }
        let message = "there is no such S3 key; see: arustio s3 keys";
        Err(Failure::new(ErrorKind::NotFound, message))
    }

    async fn resolve(
        &self,
        caller: &Caller,
        id: &str,
    ) -> Result<Option<wire::S3KeyResolution>, Failure> {
        let node = self.current_node().await?;
        let now = self.clock.now();
        // Unseal under the state's lock, as in `reveal_default`.
        let found = node.store.with_state(|state| {
            let key = state.s3_key(id).map_err(failure)?;
            let key = key.filter(|key| !key.is_expired(now));
            let unseal = |key| node.sealer.unseal_s3_key(&key).map(|all| (key, all));
            key.map(unseal).transpose()
        });
        let Some((key, secrets)) = found? else {
            return Ok(None);
        };
        // The key's user can cause this record, even without any grant.
        let privilege = node.privilege(&Principal {
            user: key.user.clone(),
            groups: key.groups.clone(),
            authority: Authority::S3Key,
        })?;
        let privilege = privilege.min(Privilege::Read);
        self.record_access(privilege, caller, "s3_key.resolve", &key);
        let token = secrets.delegation_token(&key.id, self.tls.fingerprint());
        Ok(Some(wire::S3KeyResolution {
            user: key.user,
            secret: secrets.secret(),
            delegation_token: token.reveal(),
            expires: key.expires.map(Timestamp::millis),
        }))
    }

    /// Records that `caller` has received the secret of `key`.
    fn record_access(
        &self,
        privilege: Privilege,
        caller: &Caller,
        action: &str,
        key: &S3KeyRecord,
    ) {
        let target = audit_target(key);
        (self.audit).record_as(privilege, caller, action, &target, AuditOutcome::Ok);
    }

    /// Applies an authorized change to `key`, and records it in the audit log.
    async fn apply(
        &self,
        manager: &Manager<'_>,
        action: &str,
        key: &S3KeyRecord,
        change: S3KeyChange,
    ) -> Result<(), Failure> {
        let work = propose(
            manager.node,
            &manager.caller.principal,
            self.clock.now(),
            change,
        );
        let privilege = manager.privilege;
        let target = audit_target(key);
        let audited = (self.audit).run_as(privilege, manager.caller, action, target, work);
        audited.await
    }
}

/// Encrypts every S3 key with the current cluster key. All members must have switched to that key,
/// and this member must have applied every command that was sealed with an older one.
pub(super) async fn reseal_all(node: &MetadataNode) -> Result<(), Failure> {
    let mut after = String::new();
    loop {
        let store = &node.store;
        let batch = store.with_state(|state| state.s3_keys_after(&after, RESEAL_BATCH_SIZE));
        let batch = batch.map_err(failure)?;
        let Some(last) = batch.last() else {
            return Ok(());
        };
        after.clone_from(&last.id);
        try_join_all(batch.into_iter().map(|key| reseal(node, key))).await?;
    }
}

async fn reseal(node: &MetadataNode, old: S3KeyRecord) -> Result<(), Failure> {
    let _sealing = node.sealing.read().await;
    let secrets = match node.sealer.unseal_s3_key(&old) {
        Ok(secrets) => secrets,
        // The key is already unusable.
        Err(error) => {
            tracing::warn!("{error}");
            return Ok(());
        }
    };
    let sealed = node.sealer.seal_s3_key(&old, &secrets)?;
    let change = S3KeyChange::Reseal { old, sealed };
    propose(node, &Principal::default(), Timestamp::default(), change).await
}

/// Proposes `change` as the system, in the queue of `user`. `now` determines which keys an addition
/// deletes as expired.
async fn propose(
    node: &MetadataNode,
    user: &Principal,
    now: Timestamp,
    change: S3KeyChange,
) -> Result<(), Failure> {
    let context = RequestContext {
        now,
        ..RequestContext::default()
    };
    let command = Command::ChangeAccess(AccessChange::S3Key(change));
    let outcome = node.scheduler.propose_for(user, context, command).await;
    require_done(
        map_store_result(&node.store, outcome)?,
        "a change to an S3 key",
    )
}

fn audit_target(key: &S3KeyRecord) -> String {
    format!("{} of {}", key.id, key.user)
}

fn encode_with_secret(key: S3KeyRecord, secrets: &S3KeySecrets) -> wire::CreateS3KeyResponse {
    wire::CreateS3KeyResponse {
        key: Some(encode_key(key)),
        secret: secrets.secret(),
    }
}

/// Makes the requested key expire no later than the caller's token. The first server does this,
/// because only it sees the token.
pub(super) fn limit_to_token_expiry(request: &mut Request<wire::CreateS3KeyRequest>) {
    if let Some(&TokenExpiry(expires)) = request.extensions().get() {
        let not_after = &mut request.get_mut().not_after;
        *not_after = Some(not_after.unwrap_or(i64::MAX).min(expires.millis()));
    }
}

fn encode_key(key: S3KeyRecord) -> wire::S3KeyEntry {
    wire::S3KeyEntry {
        id: key.id,
        user: key.user,
        created: key.created.millis(),
        expires: key.expires.map(Timestamp::millis),
        is_default: key.is_default,
    }
}

//! The identity that the cluster has verified for a client, and its grants.

use arustio_client_core::error::{FsError, Result};
use arustio_proto::convert::decode_access;
use arustio_proto::users::v1 as wire;
use arustio_types::access::Authority;
use arustio_types::meta::command::Principal;
use arustio_types::meta::users::Grant;
use arustio_types::{ErrorKind, FsPath, MountId, Timestamp};

/// Who a client is and what it may access, as returned by `Client::whoami`.
#[derive(Debug, Clone, PartialEq, Eq)]
#[non_exhaustive]
pub struct CallerIdentity {
    /// The user's name, as grants spell it. It is empty for [`Authority::System`].
    pub user: String,
    /// How the client was authenticated.
    pub authority: Authority,
    /// Whether the user administers the cluster, and so has full access to every mount.
    pub admin: bool,
    /// The user's groups.
    pub groups: Vec<String>,
    /// When the client's token expires, or `None` if it never does.
    pub expires: Option<Timestamp>,
    /// The grants of the user and its groups. If several cover one mount, the highest applies. The
    /// list is empty for an administrator.
    pub grants: Vec<Grant>,
    /// The fingerprint of the cluster's CA, in the form that the setting `ca` accepts.
    pub ca: String,
}

pub(crate) fn decode_identity(response: wire::WhoAmIResponse) -> Result<CallerIdentity> {
    let principal = response.principal.unwrap_or_default();
    let principal = Principal::try_from(principal).map_err(invalid_response)?;
    Ok(CallerIdentity {
        user: principal.user,
        authority: principal.authority,
        admin: response.admin,
        groups: principal.groups,
        expires: response.expires.map(Timestamp::from_millis),
        grants: decode_grants(response.grants)?,
        ca: response.ca,
    })
}

/// Decodes the grants in a response of the user service.
pub fn decode_grants(grants: Vec<wire::GrantEntry>) -> Result<Vec<Grant>> {
    let decode = |grant: wire::GrantEntry| {
        let grantee = grant.grantee.unwrap_or_default();
        Ok(Grant {
            grantee: grantee.try_into().map_err(invalid_response)?,
            mount: MountId::new(grant.mount),
            path: FsPath::new(&grant.path).map_err(invalid_response)?,
            access: decode_access(grant.access).map_err(invalid_response)?,
        })
    };
    grants.into_iter().map(decode).collect()
}

/// Returns the error for a response that cannot be decoded.
pub fn invalid_response(error: impl std::fmt::Display) -> FsError {
    let message = format!("cannot decode the metadata service's response: {error}");
    FsError::new(ErrorKind::Internal, message)
}

//! Exchanges an OIDC token for a temporary S3 key.
//!
//! Expiry times are rounded, so all processes of a job share a few keys. Only the first request for
//! each of those keys writes to the Raft log.

use std::net::SocketAddr;

use arustio_proto::failure::Failure;
use arustio_proto::users::v1 as wire;
use arustio_service::auth::audit::Privilege;
use arustio_service::auth::caller::Caller;
use arustio_service::error::failure;
use arustio_types::access::Authority;
use arustio_types::meta::command::Principal;
use arustio_types::text::shell_quoted;
use arustio_types::{ErrorKind, Timestamp};

use super::{CREATE, S3KeyHandler};

/// The shortest lifetime that can be requested, as at AWS. Longer ones are multiples of it.
const MIN_LIFETIME_SECS: u64 = 900;
/// The longest lifetime, which bounds how long a key ignores changes at the issuer.
const MAX_LIFETIME_SECS: u64 = 3_600;

impl S3KeyHandler {
    /// Returns a temporary key for the user of the request's token, which `endpoint` has received.
    ///
    /// Fails with `InvalidArgument` for a bad token and with `NotFound` for a user without grants.
    /// `Unauthenticated` and `PermissionDenied` would mean that the endpoint itself is rejected.
    pub(super) async fn create_temporary(
        &self,
        endpoint: SocketAddr,
        request: &wire::CreateTemporaryS3KeyRequest,
    ) -> Result<wire::CreateS3KeyResponse, Failure> {
        let now = self.clock.now();
        let identity = self.oidc_issuers.verify(&request.token, now).await;
        let identity = identity.map_err(|error| match error.kind {
            ErrorKind::Unauthenticated => Failure::new(ErrorKind::InvalidArgument, error.message),
            _ => error,
        })?;
        let caller = Caller {
            principal: Principal {
                user: identity.user,
                groups: identity.groups.clone(),
                authority: Authority::Oidc,
            },
            peer: endpoint,
        };
        let mut manager = self.manager(&caller).await?;
        if manager.privilege == Privilege::None {
            let name = &manager.name;
            let message = format!(
                "{name} has no grant or is blocked; an administrator can add a grant with: \
                 arustio admin grant {quoted} PATH read",
                quoted = shell_quoted(name)
            );
            self.audit.record_denial(&caller, CREATE, name, &message);
            return Err(Failure::new(ErrorKind::NotFound, message));
        }
        // Every process of a job causes a record, which must not displace those of changes.
        manager.privilege = Privilege::Read;
        let store = &manager.node.store;
        let groups = store.with_state(|state| state.granted_groups(&identity.groups));
        manager.groups = groups.map_err(failure)?;
        // The order of the groups must not prevent sharing.
        manager.groups.sort_unstable();
        let expires = Some(expiry(now, request.lifetime_seconds));
        self.issue(&manager, &manager.name, expires, true).await
    }
}

/// Returns when a key that is requested at `now` expires: in the last quarter of its lifetime.
fn expiry(now: Timestamp, requested_secs: u64) -> Timestamp {
    let seconds = requested_secs.clamp(MIN_LIFETIME_SECS, MAX_LIFETIME_SECS);
    let lifetime_millis = (seconds - seconds % MIN_LIFETIME_SECS).cast_signed() * 1_000;
    let latest = now.millis() + lifetime_millis;
    Timestamp::from_millis(latest - latest % (lifetime_millis / 4))
}

#[cfg(test)]
mod tests {
    use std::collections::BTreeSet;

    use arustio_types::meta::s3_keys::MAX_USER_S3_KEYS;

    use super::*;

    #[test]
    fn continuous_requests_share_a_few_keys_that_last_most_of_their_lifetime() {
        let mut live = BTreeSet::new();
        for second in 0..10_000 {
            let now = Timestamp::from_millis(second * 1_000);
            live.retain(|expires| *expires > now);
            for (requested, granted) in
                [(0, 900), (2_000, 1_800), (2_700, 2_700), (u64::MAX, 3_600)]
            {
                let expires = expiry(now, requested);
                let lifetime = expires.since(now).as_secs();
                assert!((granted * 3 / 4..=granted).contains(&lifetime));
                live.insert(expires);
            }
            assert!(live.len() <= MAX_USER_S3_KEYS / 2);
        }
    }
}

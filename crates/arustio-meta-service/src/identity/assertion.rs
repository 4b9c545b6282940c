//! The header in which a metadata server tells another who sent a forwarded request.
//!
//! It is accepted only over a connection with a member certificate. Tokens are never forwarded.

use arustio_auth::assertion::CallerAssertion;
use arustio_proto::failure::Failure;
use arustio_service::auth::caller::Caller;
use arustio_types::ErrorKind;
use arustio_types::meta::command::Principal;
use tonic::metadata::AsciiMetadataValue;

/// Returns the header for `caller`. `is_secured` specifies whether this server checks credentials.
pub(crate) fn encode(caller: &Caller, is_secured: bool) -> Result<AsciiMetadataValue, Failure> {
    let assertion = CallerAssertion {
        authority: caller.principal.authority,
        user: caller.principal.user.clone(),
        groups: caller.principal.groups.clone(),
        peer: caller.peer,
        verified: is_secured,
    };
    let header = AsciiMetadataValue::try_from(assertion.encode().as_slice());
    header.map_err(|_| Failure::new(ErrorKind::Internal, "cannot encode the caller's name"))
}

/// Returns the caller in a header from a member. If this server checks credentials (`is_secured`)
/// and the sender does not, the caller is anonymous.
pub(crate) fn decode(header: &[u8], is_secured: bool) -> Result<Caller, Failure> {
    let assertion = CallerAssertion::decode(header).ok_or_else(|| {
        let message = "cannot decode the caller of a forwarded request; run the same release on \
                       all metadata servers";
        Failure::new(ErrorKind::Unauthenticated, message)
    })?;
    if is_secured && !assertion.verified {
        return Ok(Caller::anonymous(assertion.peer));
    }
    Ok(Caller {
        principal: Principal {
            user: assertion.user,
            groups: assertion.groups,
            authority: assertion.authority,
        },
        peer: assertion.peer,
    })
}

#[cfg(test)]
mod tests {
    use arustio_types::access::Authority;

    use super::*;

    #[test]
    fn a_caller_round_trips_unless_only_the_receiver_is_secured() {
        let mut caller = Caller::unnamed(Authority::Oidc, "[::1]:9".parse().unwrap());
        caller.principal.user = "zoë \"z\"".to_owned();
        caller.principal.groups = vec!["a,b".to_owned()];
        let forward = |sender, receiver| {
            decode(encode(&caller, sender).unwrap().as_bytes(), receiver).unwrap()
        };
        assert_eq!(forward(true, true), caller);
        assert_eq!(forward(false, false), caller);
        assert_eq!(forward(false, true), Caller::anonymous(caller.peer));
        assert!(decode(b"{}", false).is_err());
    }
}

//! Storage for the sealed credentials of mounts. They are stored as opaque bytes and never opened
//! here.

use arustio_types::meta::command::{Outcome, Rejection};
use arustio_types::meta::credential::Credential;
use arustio_types::{ErrorKind, MountId};

use super::txn::{Read, Step, Txn};
use crate::engine::{Family, key};

/// Stores a mount's sealed (encrypted) credential, or deletes it if each client is to use its own
/// credentials for the mount. Rejects a plaintext credential.
pub(crate) fn store(txn: &mut Txn<'_>, mount: MountId, credential: &Credential) -> Step<()> {
    match credential {
        Credential::Provider => txn.delete(Family::Credentials, key::mount(mount)),
        Credential::Sealed(bytes) => {
            txn.put_raw(Family::Credentials, key::mount(mount), bytes.clone());
        }
        Credential::Clear(_) | Credential::Missing => {
            let message = "a credential reached the log unsealed; this is a bug in the server";
            return Err(Rejection::new(ErrorKind::Internal, message).into());
        }
    }
    Ok(())
}

/// Returns a mount's sealed (encrypted) credential. If it has none, returns `Credential::Provider`,
/// which means that each client uses its own.
pub(crate) fn load(txn: &Txn<'_>, mount: MountId) -> Read<Credential> {
    let sealed = txn.raw(Family::Credentials, &key::mount(mount))?;
    Ok(sealed.map_or(Credential::Provider, Credential::Sealed))
}

/// Replaces a mount's sealed credential with `new` if it is still `old`. Otherwise the mount was
/// updated or removed concurrently, and that change is kept.
pub(crate) fn reseal(
    txn: &mut Txn<'_>,
    mount: MountId,
    old: &Credential,
    new: &Credential,
) -> Step<Outcome> {
    if matches!(old, Credential::Sealed(_)) && load(txn, mount)? == *old {
        store(txn, mount, new)?;
    }
    Ok(Outcome::Done)
}

/// Deletes a mount's credential.
pub(crate) fn delete(txn: &mut Txn<'_>, mount: MountId) {
    txn.delete(Family::Credentials, key::mount(mount));
}

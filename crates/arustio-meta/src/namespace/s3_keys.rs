//! The records of S3 keys, and the commands that change them (ADR 0057).
//!
//! Every key is indexed under its user, who is a stored user or the system. Keys are deleted with
//! their user, so a new user of the same name never inherits one. Their secrets are sealed, and are
//! never opened here.

use arustio_types::ErrorKind;
use arustio_types::meta::Rejection;
use arustio_types::meta::s3_keys::{
    MAX_USER_S3_KEYS, S3KeyChange, S3KeyRecord, SYSTEM_USER, is_s3_key_id,
};
use arustio_types::meta::users::OIDC_PREFIX;

use super::txn::{Context, Read, Step, Txn};
use crate::engine::key::AccessKey;
use crate::engine::{Family, key};

/// Applies a metadata server's change to S3 keys.
pub(crate) fn change(txn: &mut Txn<'_>, ctx: &Context, change: &S3KeyChange) -> Step<()> {
    match change {
        S3KeyChange::Add(record) => add(txn, ctx, record)?,
        S3KeyChange::Remove(id) => {
            let Some(record) = load(txn, id)? else {
                let message = "there is no such S3 key; see: arustio s3 keys";
                return Err(Rejection::new(ErrorKind::NotFound, message).into());
            };
            delete(txn, &record);
        }
        S3KeyChange::Reseal { old, sealed } => {
            if let Some(mut record) = load(txn, &old.id)?.filter(|record| record == old) {
                record.sealed.clone_from(sealed);
                txn.put(Family::Access, key::s3_key(&old.id), &record);
            }
        }
    }
    Ok(())
}

/// Returns the key with this ID, which may have expired.
pub(crate) fn load(txn: &Txn<'_>, id: &str) -> Read<Option<S3KeyRecord>> {
    txn.get(Family::Access, &key::s3_key(id))
}

/// Returns up to `limit` keys of all users whose IDs sort after `after`, in order.
pub(crate) fn page(txn: &Txn<'_>, after: &str, limit: usize) -> Read<Vec<S3KeyRecord>> {
    let start = key::s3_key(&format!("{after}\0"));
    txn.records(Family::Access, key::ALL_S3_KEYS, &start, limit)
}

/// Returns the keys of `user`, sorted by ID.
pub(crate) fn of_user(txn: &Txn<'_>, user: &str) -> Read<Vec<S3KeyRecord>> {
    let prefix = key::s3_key_of_user(user, "");
    let mut records = Vec::new();
    for entry in txn.keys(Family::Access, &prefix, MAX_USER_S3_KEYS)? {
        if let Some(AccessKey::S3KeyOfUser { id, .. }) = key::access_key(&entry) {
            records.extend(load(txn, id)?);
        }
    }
    Ok(records)
}

/// Deletes all keys of `user`.
pub(crate) fn delete_of_user(txn: &mut Txn<'_>, user: &str) -> Read<()> {
    for record in of_user(txn, user)? {
        delete(txn, &record);
    }
    Ok(())
}

/// Returns whether `user` is the system or has a record.
pub(crate) fn user_exists(txn: &Txn<'_>, user: &str) -> Read<bool> {
    Ok(user == SYSTEM_USER || txn.raw(Family::Access, &key::user(user))?.is_some())
}

fn add(txn: &mut Txn<'_>, ctx: &Context, record: &S3KeyRecord) -> Step<()> {
    let reject = |kind, message: String| Err(Rejection::new(kind, message).into());
    let user = &record.user;
    if user.starts_with(OIDC_PREFIX) {
        let message = "an OIDC user cannot have an S3 key, because the key would not follow changes \
                       at the issuer; use a user from: arustio admin user add NAME";
        return reject(ErrorKind::InvalidArgument, message.to_owned());
    }
    if !user_exists(txn, user)? {
        let message = format!("user {user} does not exist; see: arustio admin user list");
        return reject(ErrorKind::NotFound, message);
    }
    if !is_s3_key_id(&record.id) || load(txn, &record.id)?.is_some() {
        let message = "the access key ID is invalid or in use; retry to generate a new key";
        return reject(ErrorKind::Conflict, message.to_owned());
    }
    let others = of_user(txn, user)?.into_iter();
    let (expired, live): (Vec<_>, Vec<_>) = others.partition(|other| other.is_expired(ctx.now));
    let is_same_default = |other: &S3KeyRecord| other.is_default && other.expires == record.expires;
    if record.is_default && live.iter().any(is_same_default) {
        let message = format!("{user} already has a default S3 key; retry to get it");
        return reject(ErrorKind::AlreadyExists, message);
    }
    if live.len() >= MAX_USER_S3_KEYS {
        let message = format!(
            "{user} has the maximum of {MAX_USER_S3_KEYS} S3 keys; see `arustio s3 keys`, and \
             delete one with: arustio s3 revoke ID"
        );
        return reject(ErrorKind::NoSpace, message);
    }
    for other in &expired {
        delete(txn, other);
    }
    txn.put(Family::Access, key::s3_key(&record.id), record);
    let index_key = key::s3_key_of_user(user, &record.id);
    txn.put_raw(Family::Access, index_key, Vec::new());
    Ok(())
}

fn delete(txn: &mut Txn<'_>, record: &S3KeyRecord) {
    txn.delete(Family::Access, key::s3_key(&record.id));
    txn.delete(
        Family::Access,
        key::s3_key_of_user(&record.user, &record.id),
    );
}

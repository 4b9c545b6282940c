//! The records of S3 keys, and the commands that change them.
//!
//! Every key is indexed under its user, who is a stored user, an OIDC user or the system. Keys are
//! deleted with their user, so a new user of the same name never inherits one. Their secrets are
//! sealed, and are never opened here.

use std::cmp::Reverse;

use arustio_types::ErrorKind;
use arustio_types::access::OIDC_PREFIX;
use arustio_types::meta::Rejection;
use arustio_types::meta::s3_keys::{
    MAX_USER_S3_KEYS, S3KeyChange, S3KeyRecord, SYSTEM_USER, is_s3_key_id,
};

use super::txn::{Context, Read, Step, Txn};
use crate::engine::key::AccessKey;
use crate::engine::{Family, key};

/// The number of keys that are checked for expiry when an OIDC user gets a key.
const EXPIRY_SAMPLE_KEYS: usize = 16;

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

/// Returns whether `user` is the system, is an OIDC user or has a record.
pub(crate) fn user_exists(txn: &Txn<'_>, user: &str) -> Read<bool> {
    Ok(user == SYSTEM_USER
        || user.starts_with(OIDC_PREFIX)
        || txn.raw(Family::Access, &key::user(user))?.is_some())
}

fn add(txn: &mut Txn<'_>, ctx: &Context, record: &S3KeyRecord) -> Step<()> {
    let reject = |kind, message: String| Err(Rejection::new(kind, message).into());
    let user = &record.user;
    if user.starts_with(OIDC_PREFIX) {
        if record.expires.is_none() {
            let message = "the S3 key of an OIDC user must expire";
            return reject(ErrorKind::InvalidArgument, message.to_owned());
        }
        delete_expired_sample(txn, ctx, &record.id)?;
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
    let (mut expired, live): (Vec<_>, Vec<_>) = others.partition(|other| other.is_expired(ctx.now));
    let is_same_default = |other: &S3KeyRecord| {
        other.is_default && other.expires == record.expires && other.groups == record.groups
    };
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
    // The most recently expired keys remain for their downloads, as long as they fit.
    expired.sort_by_key(|other| Reverse(other.expires));
    for (index, other) in expired.iter().enumerate() {
        if other.is_delegation_expired(ctx.now) || live.len() + 1 + index >= MAX_USER_S3_KEYS {
            delete(txn, other);
        }
    }
    txn.put(Family::Access, key::s3_key(&record.id), record);
    let index_key = key::s3_key_of_user(user, &record.id);
    txn.put_raw(Family::Access, index_key, Vec::new());
    Ok(())
}

/// Deletes the expired keys of OIDC users among the keys that follow `id`. Such a user may never
/// return. IDs are random, so this limits expired keys to a small fraction of all keys.
fn delete_expired_sample(txn: &mut Txn<'_>, ctx: &Context, id: &str) -> Read<()> {
    let mut sample = page(txn, id, EXPIRY_SAMPLE_KEYS)?;
    if sample.len() < EXPIRY_SAMPLE_KEYS {
        sample.extend(page(txn, "", EXPIRY_SAMPLE_KEYS - sample.len())?);
    }
    for record in sample {
        if record.user.starts_with(OIDC_PREFIX) && record.is_delegation_expired(ctx.now) {
            delete(txn, &record);
        }
    }
    Ok(())
}

fn delete(txn: &mut Txn<'_>, record: &S3KeyRecord) {
    txn.delete(Family::Access, key::s3_key(&record.id));
    txn.delete(
        Family::Access,
        key::s3_key_of_user(&record.user, &record.id),
    );
}

//! The records of join tokens, and the commands that change them.
//!
//! A token's creator is always a current administrator or the system: the command that ends a
//! user's administrator rights also deletes the user's records.

use arustio_types::ErrorKind;
use arustio_types::meta::Rejection;
use arustio_types::meta::join_tokens::{JoinTokenChange, JoinTokenRecord, MAX_JOIN_TOKENS};
use arustio_types::meta::s3_keys::SYSTEM_USER;

use super::txn::{Context, Read, Step, Txn};
use crate::engine::record::UserEntry;
use crate::engine::{Family, key};

/// Applies a change to the records of join tokens.
pub(crate) fn change(txn: &mut Txn<'_>, ctx: &Context, change: &JoinTokenChange) -> Step<()> {
    match change {
        JoinTokenChange::Add { record, key_ids } => add(txn, ctx, record, key_ids)?,
        JoinTokenChange::Use(id) => {
            let mut record = unrevoked(txn, *id)?;
            record.uses = record.uses.saturating_add(1);
            txn.put(Family::Access, key::join_token(*id), &record);
        }
        JoinTokenChange::Revoke(id) => {
            let mut record = unrevoked(txn, *id)?;
            if record.creator.is_some() {
                txn.delete(Family::Access, key::join_token(*id));
            } else {
                record.revoked = true;
                txn.put(Family::Access, key::join_token(*id), &record);
            }
        }
    }
    Ok(())
}

/// Returns the record with this ID.
pub(crate) fn load(txn: &Txn<'_>, id: u64) -> Read<Option<JoinTokenRecord>> {
    txn.get(Family::Access, &key::join_token(id))
}

/// Returns all records, sorted by ID.
pub(crate) fn list(txn: &Txn<'_>) -> Read<Vec<JoinTokenRecord>> {
    txn.records(Family::Access, key::ALL_JOIN_TOKENS, &[], MAX_JOIN_TOKENS)
}

/// Revokes the tokens that the user `name` has created.
pub(crate) fn delete_of_creator(txn: &mut Txn<'_>, name: &str) -> Read<()> {
    for record in list(txn)? {
        if record.creator.as_deref() == Some(name) {
            txn.delete(Family::Access, key::join_token(record.id));
        }
    }
    Ok(())
}

/// Returns `false` if the creator of `record` is a user who is not an administrator.
pub(crate) fn has_valid_creator(txn: &Txn<'_>, record: &JoinTokenRecord) -> Read<bool> {
    let Some(name) = record
        .creator
        .as_deref()
        .filter(|name| *name != SYSTEM_USER)
    else {
        return Ok(true);
    };
    let entry: Option<UserEntry> = txn.get(Family::Access, &key::user(name))?;
    Ok(entry.is_some_and(|entry| entry.user.admin && !entry.blocked))
}

fn add(txn: &mut Txn<'_>, ctx: &Context, record: &JoinTokenRecord, key_ids: &[u64]) -> Step<()> {
    // The creator may have been removed since its request was authenticated.
    if !has_valid_creator(txn, record)? {
        let message = "only an administrator can create a join token";
        return Err(Rejection::new(ErrorKind::PermissionDenied, message).into());
    }
    if load(txn, record.id)?.is_some() {
        return Ok(());
    }
    let mut retained = 0;
    for other in list(txn)? {
        if other.is_obsolete(ctx.now, key_ids) {
            txn.delete(Family::Access, key::join_token(other.id));
        } else {
            retained += 1;
        }
    }
    if retained >= MAX_JOIN_TOKENS {
        let message = format!(
            "the cluster has the maximum of {MAX_JOIN_TOKENS} join tokens; one token admits any \
             number of servers. Revoke some with `arustio admin join-token revoke`, or all with: \
             arustio admin rotate-key"
        );
        return Err(Rejection::new(ErrorKind::NoSpace, message).into());
    }
    txn.put(Family::Access, key::join_token(record.id), record);
    Ok(())
}

fn unrevoked(txn: &Txn<'_>, id: u64) -> Step<JoinTokenRecord> {
    let record = load(txn, id)?.filter(|record| !record.revoked);
    record.ok_or_else(|| {
        let message = format!(
            "join token {id:016x} does not exist or was revoked; see: arustio admin join-token list"
        );
        Rejection::new(ErrorKind::NotFound, message).into()
    })
}

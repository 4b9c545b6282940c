//! The records of users, access tokens and grants, and the commands that change them.
//!
//! Every token is indexed by its ID. A grant refers to an existing mount, and to an existing user
//! unless its grantee is a group or an OIDC user. So a new user or mount never inherits a grant.

use std::collections::{BTreeMap, BTreeSet};
use std::ops::ControlFlow;

use arustio_types::access::{Access, OIDC_PREFIX};
use arustio_types::meta::s3_keys::SYSTEM_USER;
use arustio_types::meta::users::{
    AccessChange, Grant, Grantee, MAX_USER_GROUPS, MAX_USER_TOKENS, TokenRecord, User, check_name,
};
use arustio_types::meta::{Outcome, Rejection};
use arustio_types::text::shell_quoted;
use arustio_types::{ErrorKind, FsPath, MountId};

use super::txn::{Context, Read, Step, Txn};
use super::{join_tokens, s3_keys};
use crate::engine::key::AccessKey;
use crate::engine::record::{GrantsRecord, Record as _, UserEntry};
use crate::engine::{Family, key};
use crate::error::StateMachineError;

/// The maximum number of users. It bounds the response that lists them.
const MAX_USERS: usize = 10_000;
/// The maximum number of grants. Adding a grant and unmounting read all of them.
const MAX_GRANTS: usize = 50_000;
/// The names of the callers that are not users, in the audit log and in `arustio whoami`.
const RESERVED_USER_NAMES: [&str; 4] = ["anonymous", "block-node", "s3-server", SYSTEM_USER];

/// Applies an administrator's change to users or grants.
pub(crate) fn change(txn: &mut Txn<'_>, ctx: &Context, change: &AccessChange) -> Step<Outcome> {
    match change {
        AccessChange::AddUser(user) => add_user(txn, ctx, user)?,
        AccessChange::UpdateUser {
            name,
            admin,
            groups,
        } => {
            let mut entry = existing(txn, name)?;
            entry.user.admin = admin.unwrap_or(entry.user.admin);
            if *admin == Some(false) {
                join_tokens::delete_of_creator(txn, name)?;
            }
            if let Some(groups) = groups {
                valid_groups(groups)?;
                entry.user.groups.clone_from(groups);
            }
            txn.put(Family::Access, key::user(name), &entry);
        }
        AccessChange::SetBlocked { name, blocked } => set_blocked(txn, ctx, name, *blocked)?,
        AccessChange::RemoveUser { name } => {
            let entry = existing(txn, name)?;
            if entry.blocked && entry.user.is_oidc() {
                let message = format!(
                    "removing the record of {name} would unblock it; to do that, first run: \
                     arustio admin user unblock {quoted}",
                    quoted = shell_quoted(name)
                );
                return Err(Rejection::new(ErrorKind::Conflict, message).into());
            }
            unindex_tokens(txn, &entry.user.tokens);
            s3_keys::delete_of_user(txn, name)?;
            join_tokens::delete_of_creator(txn, name)?;
            txn.delete(Family::Access, key::user(name));
            txn.delete(Family::Access, key::grants(&Grantee::User(name.clone())));
        }
        AccessChange::AddToken {
            name,
            token,
            revoke_others,
        } => {
            let mut entry = existing(txn, name)?;
            let tokens = &mut entry.user.tokens;
            unindex_tokens(txn, tokens);
            tokens.retain(|other| !revoke_others && other != token);
            tokens.push(token.clone());
            store(txn, &entry)?;
        }
        AccessChange::RotateToken {
            name,
            token,
            others_expire,
        } => {
            let mut entry = existing(txn, name)?;
            let tokens = &mut entry.user.tokens;
            unindex_tokens(txn, tokens);
            tokens.retain(|other| other != token && other.expires.is_none_or(|at| at > ctx.now));
            for other in tokens.iter_mut() {
                other.expires = other.expires.into_iter().chain([*others_expire]).min();
            }
            tokens.push(token.clone());
            store(txn, &entry)?;
        }
        AccessChange::RemoveToken { name, id } => {
            let mut entry = existing(txn, name)?;
            let tokens = &mut entry.user.tokens;
            if tokens.iter().all(|token| token.id != *id) {
                let message =
                    format!("user {name} has no such token; see: arustio admin user list");
                return Err(Rejection::new(ErrorKind::NotFound, message).into());
            }
            unindex_tokens(txn, tokens);
            tokens.retain(|token| token.id != *id);
            store(txn, &entry)?;
        }
        AccessChange::Grant {
            grantee,
            path,
            access,
        } => grant(txn, grantee, path, *access)?,
        AccessChange::Revoke { grantee, path } => revoke(txn, grantee, path)?,
        AccessChange::JoinToken(change) => join_tokens::change(txn, ctx, change)?,
        AccessChange::S3Key(change) => s3_keys::change(txn, ctx, change)?,
    }
    Ok(Outcome::Done)
}

/// Returns the record of the user `name`.
pub(crate) fn load(txn: &Txn<'_>, name: &str) -> Read<Option<UserEntry>> {
    txn.get(Family::Access, &key::user(name))
}

/// Returns the token with this ID, and its user.
pub(crate) fn by_token(txn: &Txn<'_>, id: u64) -> Read<Option<(User, TokenRecord)>> {
    let Some(name) = txn.raw(Family::Access, &key::token(id))? else {
        return Ok(None);
    };
    let entry = load(txn, &String::from_utf8_lossy(&name))?;
    Ok(entry.and_then(|UserEntry { user, .. }| {
        let token = user.tokens.iter().find(|token| token.id == id)?.clone();
        Some((user, token))
    }))
}

/// Returns all users, sorted by name.
pub(crate) fn list(txn: &Txn<'_>) -> Read<Vec<User>> {
    let entries: Vec<UserEntry> = txn.records(Family::Access, key::RECORDS, &[], MAX_USERS)?;
    Ok(entries.into_iter().map(|entry| entry.user).collect())
}

/// Returns the grants of exactly `grantee`, without those of its groups.
pub(crate) fn grants_of(txn: &Txn<'_>, grantee: &Grantee) -> Read<GrantsRecord> {
    let stored = txn.get(Family::Access, &key::grants(grantee))?;
    Ok(stored.unwrap_or_default())
}

/// Returns all grants, sorted by grantee and mount point.
pub(crate) fn list_grants(txn: &Txn<'_>) -> Read<Vec<Grant>> {
    let mounts = txn.mounts()?.into_iter();
    let paths: BTreeMap<_, _> = mounts.map(|mount| (mount.id, mount.spec.path)).collect();
    let mut grants = Vec::new();
    for (grantee, record) in all_grants(txn)? {
        grants.extend(record.0.into_iter().filter_map(|(mount, access)| {
            Some(Grant {
                grantee: grantee.clone(),
                mount,
                path: paths.get(&mount)?.clone(),
                access,
            })
        }));
    }
    grants.sort_by(|a, b| (&a.grantee, &a.path).cmp(&(&b.grantee, &b.path)));
    Ok(grants)
}

/// Returns the grants of `grantees` in the order of [`list_grants`], without reading any others.
pub(crate) fn list_grants_of(txn: &Txn<'_>, grantees: &BTreeSet<Grantee>) -> Read<Vec<Grant>> {
    let mut grants = Vec::new();
    for grantee in grantees {
        for (mount, access) in grants_of(txn, grantee)?.0 {
            grants.extend(txn.mount(mount)?.map(|entry| Grant {
                grantee: grantee.clone(),
                mount,
                path: entry.spec.path,
                access,
            }));
        }
    }
    grants.sort_by(|a, b| (&a.grantee, &a.path).cmp(&(&b.grantee, &b.path)));
    Ok(grants)
}

/// Deletes every grant on `mount`.
/// Returns their number.
pub(crate) fn delete_grants_on(txn: &mut Txn<'_>, mount: MountId) -> Read<usize> {
    let mut count = 0;
    for (grantee, mut record) in all_grants(txn)? {
        if record.0.remove(&mount).is_some() {
            store_grants(txn, &grantee, &record);
            count += 1;
        }
    }
    Ok(count)
}

/// Returns whether a grant to `grantee` is valid only while a user of that name exists.
pub(crate) fn needs_record(grantee: &Grantee) -> bool {
    matches!(grantee, Grantee::User(name) if !name.starts_with(OIDC_PREFIX))
}

fn add_user(txn: &mut Txn<'_>, ctx: &Context, user: &User) -> Step<()> {
    valid_name(&user.name)?;
    if RESERVED_USER_NAMES.contains(&user.name.as_str()) {
        let message = format!(
            "the audit log uses the name {} for a built-in identity; choose another name",
            user.name
        );
        return Err(invalid(message).into());
    }
    valid_groups(&user.groups)?;
    match load(txn, &user.name)? {
        Some(entry) if entry.user == *user => return Ok(()),
        Some(_) => {
            let message = format!(
                "user {} already exists; choose another name, or remove that user first",
                user.name
            );
            return Err(Rejection::new(ErrorKind::AlreadyExists, message).into());
        }
        None => {}
    }
    if txn.keys(Family::Access, key::RECORDS, MAX_USERS)?.len() == MAX_USERS {
        let message = format!("the limit of {MAX_USERS} users has been reached; remove one first");
        return Err(Rejection::new(ErrorKind::NoSpace, message).into());
    }
    let entry = UserEntry {
        user: user.clone(),
        created_at: ctx.log_index,
        blocked: false,
    };
    store(txn, &entry)
}

fn set_blocked(txn: &mut Txn<'_>, ctx: &Context, name: &str, blocked: bool) -> Step<()> {
    let plain = User {
        name: name.to_owned(),
        admin: false,
        groups: Vec::new(),
        tokens: Vec::new(),
    };
    if blocked && plain.is_oidc() && load(txn, name)?.is_none() {
        add_user(txn, ctx, &plain)?;
    }
    let entry = UserEntry {
        blocked,
        ..existing(txn, name)?
    };
    txn.put(Family::Access, key::user(name), &entry);
    if blocked {
        join_tokens::delete_of_creator(txn, name)?;
    }
    Ok(())
}

/// Stores a user and indexes its tokens, which must not be in the index yet.
fn store(txn: &mut Txn<'_>, entry: &UserEntry) -> Step<()> {
    let User { name, tokens, .. } = &entry.user;
    if entry.user.is_oidc() && !tokens.is_empty() {
        let message = format!("{name} gets tokens from its issuer and cannot have an access token");
        return Err(invalid(message).into());
    }
    if tokens.len() > MAX_USER_TOKENS {
        let message =
            format!("a user can have at most {MAX_USER_TOKENS} tokens; revoke some first");
        return Err(Rejection::new(ErrorKind::NoSpace, message).into());
    }
    for token in tokens {
        if txn.raw(Family::Access, &key::token(token.id))?.is_some() {
            let message = "another token has the same ID; retry to generate a new token";
            return Err(Rejection::new(ErrorKind::Conflict, message).into());
        }
        txn.put_raw(Family::Access, key::token(token.id), name.clone().into());
    }
    txn.put(Family::Access, key::user(name), entry);
    Ok(())
}

fn unindex_tokens(txn: &mut Txn<'_>, tokens: &[TokenRecord]) {
    for token in tokens {
        txn.delete(Family::Access, key::token(token.id));
    }
}

fn grant(txn: &mut Txn<'_>, grantee: &Grantee, path: &FsPath, access: Access) -> Step<()> {
    let (mount, mut record) = grants_to_change(txn, grantee, path)?;
    if record.0.insert(mount, access).is_none() {
        let count: usize = all_grants(txn)?.iter().map(|(_, all)| all.0.len()).sum();
        if count >= MAX_GRANTS {
            let message = format!(
                "the limit of {MAX_GRANTS} grants has been reached; grant access to groups instead"
            );
            return Err(Rejection::new(ErrorKind::NoSpace, message).into());
        }
    }
    store_grants(txn, grantee, &record);
    Ok(())
}

fn revoke(txn: &mut Txn<'_>, grantee: &Grantee, path: &FsPath) -> Step<()> {
    let (mount, mut record) = grants_to_change(txn, grantee, path)?;
    if record.0.remove(&mount).is_none() {
        let message = format!(
            "{grantee} has no grant on this mount; access through a group is revoked with the \
             name group:GROUP"
        );
        return Err(Rejection::on(ErrorKind::NotFound, path, message).into());
    }
    store_grants(txn, grantee, &record);
    Ok(())
}

/// Returns the mount at `path` and the current grants of `grantee`, after validating both.
fn grants_to_change(
    txn: &Txn<'_>,
    grantee: &Grantee,
    path: &FsPath,
) -> Step<(MountId, GrantsRecord)> {
    valid_name(grantee.name())?;
    if needs_record(grantee) {
        existing(txn, grantee.name())?;
    }
    let mounts = txn.mounts()?;
    let Some(mount) = mounts.iter().find(|mount| mount.spec.path == *path) else {
        let message = "it is not a mount point, and a grant applies to a whole mount; run arustio \
                       fs list to see the mounts";
        return Err(Rejection::on(ErrorKind::NotFound, path, message).into());
    };
    Ok((mount.id, grants_of(txn, grantee)?))
}

fn store_grants(txn: &mut Txn<'_>, grantee: &Grantee, record: &GrantsRecord) {
    if record.0.is_empty() {
        txn.delete(Family::Access, key::grants(grantee));
    } else {
        txn.put(Family::Access, key::grants(grantee), record);
    }
}

fn all_grants(txn: &Txn<'_>) -> Read<Vec<(Grantee, GrantsRecord)>> {
    let mut found = Vec::new();
    let mut visit = |record_key: &[u8], value: &[u8]| {
        let Some(AccessKey::Grants(grantee)) = key::access_key(record_key) else {
            return Err(StateMachineError::Corrupt {
                what: "a key",
                detail: "the key of a grant has an unexpected format".to_owned(),
            });
        };
        found.push((grantee, GrantsRecord::decode(value)?));
        Ok(ControlFlow::Continue(()))
    };
    txn.each(Family::Access, key::ALL_GRANTS, &[], usize::MAX, &mut visit)?;
    Ok(found)
}

fn existing(txn: &Txn<'_>, name: &str) -> Step<UserEntry> {
    valid_name(name)?;
    load(txn, name)?.ok_or_else(|| {
        let message = format!("user {name} does not exist; see: arustio admin user list");
        Rejection::new(ErrorKind::NotFound, message).into()
    })
}

fn valid_groups(groups: &[String]) -> Result<(), Rejection> {
    if groups.len() > MAX_USER_GROUPS {
        let message = format!("a user can be in at most {MAX_USER_GROUPS} groups");
        return Err(invalid(message));
    }
    for group in groups {
        valid_name(group)?;
        if group.starts_with(OIDC_PREFIX) {
            let message =
                format!("the OIDC issuer defines the members of {group}; use another group");
            return Err(invalid(message));
        }
    }
    Ok(())
}

fn valid_name(name: &str) -> Result<(), Rejection> {
    check_name(name).map_err(|error| invalid(error.to_string()))
}

fn invalid(message: String) -> Rejection {
    Rejection::new(ErrorKind::InvalidArgument, message)
}

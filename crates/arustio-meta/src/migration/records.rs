//! Migrates the records of the state engine.

use arustio_types::meta::effect::Effect;
use arustio_types::meta::intent::Intent;
use arustio_types::meta::join_tokens::JoinTokenRecord;
use arustio_types::meta::lock::HeldLock;
use arustio_types::meta::mount::MountEntry;
use arustio_types::meta::pin::Pin;
use arustio_types::meta::s3_keys::S3KeyRecord;
use arustio_types::meta::setting::PathConf;
use arustio_types::meta::upload::UploadRecord;
use prost::Message as _;

use super::commands::{ACCESS_LEVEL, MOUNT_SPEC, OUTCOME};
use super::fields::Edit::{Inner, Move};
use super::fields::{Edits, edit};
use crate::engine::key::{AccessKey, JobEntry, SessionEntry};
use crate::engine::record::{
    Counters, DentryRecord, GrantsRecord, IdentityRecord, InodeRecord, NodeRecord, Record,
    SessionRecord, UndoRecord, UserEntry, corrupt,
};
use crate::engine::{Family, key};
use crate::error::StateMachineError;
use crate::namespace::txn::Read;
use crate::state_machine::Applied;

/// The first byte of every record that is migrated.
const FORMAT: u8 = 5;
/// The key of the traffic totals, in the `meta` column family.
const USAGE_TOTALS: &[u8] = b"usage";

const MOUNT: Edits = &[(4, Inner(MOUNT_SPEC))];
/// Each entry of the map in field 1 has its value in field 2.
const GRANTS: Edits = &[(1, Inner(&[(2, ACCESS_LEVEL)]))];
const UNDO: Edits = &[(3, Move(1)), (4, Move(2)), (5, Move(3))];

/// Returns the migrated value of `record_key`, or `None` if the key is dropped. Fails if the value
/// is malformed.
pub(crate) fn record(family: Family, record_key: &[u8], value: &[u8]) -> Read<Option<Vec<u8>>> {
    let is_index = !record_key.starts_with(key::RECORDS);
    let unchanged = || Ok(value.to_vec());
    let migrated = match family {
        Family::Credentials | Family::Log => unchanged(),
        Family::Dentries => encoded::<DentryRecord>(value, &[]),
        Family::Inodes => encoded::<InodeRecord>(value, &[]),
        Family::Mounts => encoded::<MountEntry>(value, MOUNT),
        Family::Settings => encoded::<PathConf>(value, &[]),
        Family::Intents | Family::Effects | Family::Nodes if is_index => unchanged(),
        Family::Intents => encoded::<Intent>(value, &[]),
        Family::Effects => encoded::<Effect>(value, &[]),
        Family::Nodes => encoded::<NodeRecord>(value, &[]),
        Family::Sessions => match key::session_entry(record_key) {
            Some(SessionEntry::Record(_)) => encoded::<SessionRecord>(value, &[]),
            Some(SessionEntry::Lock) => encoded::<HeldLock>(value, &[]),
            Some(SessionEntry::Outcome(..)) => outcome(value),
            _ => unchanged(),
        },
        Family::Access => match key::access_key(record_key) {
            Some(AccessKey::User(_)) => encoded::<UserEntry>(value, &[]),
            Some(AccessKey::Grants(_)) => encoded::<GrantsRecord>(value, GRANTS),
            Some(AccessKey::JoinToken(_)) => encoded::<JoinTokenRecord>(value, &[]),
            Some(AccessKey::S3Key(_)) => encoded::<S3KeyRecord>(value, &[]),
            _ => unchanged(),
        },
        Family::Jobs => match key::job_entry(record_key) {
            Some(JobEntry::Upload) => encoded::<UploadRecord>(value, &[]),
            Some(JobEntry::Pin) => encoded::<Pin>(value, &[]),
            Some(JobEntry::Undo(_)) => encoded::<UndoRecord>(value, UNDO),
            _ => unchanged(),
        },
        Family::Meta => match record_key {
            key::APPLIED => encoded::<Applied>(value, &[]),
            key::COUNTERS => encoded::<Counters>(value, &[]),
            key::IDENTITY => encoded::<IdentityRecord>(value, &[]),
            USAGE_TOTALS | key::STATE_HASH => return Ok(None),
            _ => unchanged(),
        },
    };
    migrated.map(Some)
}

/// Returns the migrated header of a backup, which is a record of type `R`.
pub(crate) fn backup_header<R: Record>(value: &[u8]) -> Read<Vec<u8>> {
    encoded::<R>(value, &[])
}

/// Returns the record in `value` as this release encodes it. The state hash covers these bytes, so a
/// member that applies a command after its migration must get the same ones.
fn encoded<R: Record>(value: &[u8], edits: Edits) -> Read<Vec<u8>> {
    let Some((&FORMAT, fields)) = value.split_first() else {
        return Err(corrupt::<R>("it has another format than its directory"));
    };
    let fields = edit(fields, edits).map_err(corrupt::<R>)?;
    let message = R::Message::decode(&fields[..]).map_err(corrupt::<R>)?;
    Ok(R::from_message(message).map_err(corrupt::<R>)?.encode())
}

fn outcome(value: &[u8]) -> Read<Vec<u8>> {
    edit(value, OUTCOME).map_err(|error| StateMachineError::Corrupt {
        what: "the recorded outcome of a request",
        detail: error.to_string(),
    })
}

//! Dumps every record as one line of JSON, readable by people and by programs.
//!
//! Each line has the record's `family`, `key` and `value`. The value is the derived serialization of
//! the stored message, which skips its secret fields. Credentials, request outcomes and the keys
//! that contain a session nonce are replaced by their length.

use std::io::{self, Write};
use std::ops::ControlFlow;

use arustio_types::meta::effect::Effect;
use arustio_types::meta::intent::Intent;
use arustio_types::meta::join_tokens::JoinTokenRecord;
use arustio_types::meta::lock::HeldLock;
use arustio_types::meta::mount::MountEntry;
use arustio_types::meta::pin::Pin;
use arustio_types::meta::s3_keys::S3KeyRecord;
use arustio_types::meta::setting::PathConf;
use arustio_types::meta::upload::UploadRecord;
use arustio_types::{Classify, ErrorKind};
use serde::Serialize;
use serde_json::{Value, json};

use crate::engine::key::{AccessKey, JobEntry, SessionEntry};
use crate::engine::record::{
    Counters, DentryRecord, GrantsRecord, IdentityRecord, InodeRecord, NodeRecord, Record,
    SessionRecord, UndoRecord, UserEntry,
};
use crate::engine::{EngineError, Family, KvEngine, KvEngineExt as _, Scan, key};
use crate::state_machine::Applied;

/// An error that aborted a dump.
#[derive(Debug, thiserror::Error)]
pub enum DumpError {
    /// Writing to the output failed, for example because the reader closed the pipe.
    #[error("cannot write the dump: {0}")]
    Output(#[source] io::Error),
    /// The key/value engine failed.
    #[error(transparent)]
    Engine(#[from] EngineError),
}

impl Classify for DumpError {
    fn kind(&self) -> ErrorKind {
        match self {
            Self::Output(_) => ErrorKind::Internal,
            Self::Engine(error) => error.kind(),
        }
    }
}

/// Writes one line of JSON for each record of `families`, and flushes `out`. A value that cannot be
/// decoded is replaced by the reason.
///
/// Fails if the engine cannot be scanned or writing to `out` fails.
pub fn dump(
    engine: &dyn KvEngine,
    families: &[Family],
    out: &mut dyn Write,
) -> Result<(), DumpError> {
    for &family in families {
        engine.try_scan(family, Scan::all(), |record_key, value| {
            let value = value_to_json(family, record_key, value)
                .unwrap_or_else(|| json!({"unreadable": "the key is malformed"}));
            let line = json!({
                "family": family.name(),
                "key": key_to_json(family, record_key),
                "value": value,
            });
            writeln!(out, "{line}").map_err(DumpError::Output)?;
            Ok::<_, DumpError>(ControlFlow::Continue(()))
        })?;
    }
    out.flush().map_err(DumpError::Output)
}

fn key_to_json(family: Family, record_key: &[u8]) -> Value {
    let decoded = match family {
        Family::Dentries => key::parent_of_dentry(record_key)
            .zip(key::name_of_dentry(record_key))
            .map(|(parent, name)| json!({"parent": parent, "name": name})),
        Family::Inodes | Family::Mounts | Family::Credentials => {
            key::number(record_key).map(Value::from)
        }
        Family::Sessions => match key::session_entry(record_key) {
            Some(SessionEntry::Record(id)) => Some(json!(id)),
            Some(SessionEntry::Nonce) | None => Some(redacted(record_key)),
            Some(_) => None,
        },
        _ => None,
    };
    decoded.unwrap_or_else(|| escaped(record_key))
}

/// Converts a value to JSON. Returns `None` if its key is malformed, so that its type is unknown.
fn value_to_json(family: Family, record_key: &[u8], value: &[u8]) -> Option<Value> {
    let is_index = !record_key.starts_with(key::RECORDS);
    Some(match family {
        Family::Credentials | Family::Log => redacted(value),
        Family::Dentries => record::<DentryRecord>(value),
        Family::Inodes => record::<InodeRecord>(value),
        Family::Mounts => record::<MountEntry>(value),
        Family::Settings => record::<PathConf>(value),
        Family::Intents | Family::Effects | Family::Nodes if is_index => escaped(value),
        Family::Intents => record::<Intent>(value),
        Family::Effects => record::<Effect>(value),
        Family::Nodes => record::<NodeRecord>(value),
        Family::Sessions => match key::session_entry(record_key)? {
            SessionEntry::Record(_) => record::<SessionRecord>(value),
            SessionEntry::Lock => record::<HeldLock>(value),
            SessionEntry::Outcome(..) => redacted(value),
            SessionEntry::Nonce
            | SessionEntry::Expiry(..)
            | SessionEntry::Count
            | SessionEntry::OutcomeBytes
            | SessionEntry::LockIndex => escaped(value),
        },
        Family::Access => match key::access_key(record_key)? {
            AccessKey::User(_) => record::<UserEntry>(value),
            AccessKey::Grants(_) => record::<GrantsRecord>(value),
            AccessKey::JoinToken(_) => record::<JoinTokenRecord>(value),
            AccessKey::S3Key(_) => record::<S3KeyRecord>(value),
            AccessKey::Token(_) | AccessKey::S3KeyOfUser { .. } => escaped(value),
        },
        Family::Jobs => match key::job_entry(record_key)? {
            JobEntry::Upload => record::<UploadRecord>(value),
            JobEntry::Pin => record::<Pin>(value),
            JobEntry::Undo(_) => record::<UndoRecord>(value),
            JobEntry::Garbage(_)
            | JobEntry::Detached(_)
            | JobEntry::Removal
            | JobEntry::UploadIndex => escaped(value),
        },
        Family::Meta => match record_key {
            key::APPLIED => record::<Applied>(value),
            key::COUNTERS => record::<Counters>(value),
            key::IDENTITY => record::<IdentityRecord>(value),
            _ => escaped(value),
        },
    })
}

fn record<R: Record<Message: Serialize>>(value: &[u8]) -> Value {
    match R::decode(value) {
        Ok(record) => json!(record.to_message()),
        Err(error) => json!({"unreadable": error.to_string()}),
    }
}

fn escaped(bytes: &[u8]) -> Value {
    bytes.escape_ascii().to_string().into()
}

fn redacted(bytes: &[u8]) -> Value {
    json!({"redacted_bytes": bytes.len()})
}

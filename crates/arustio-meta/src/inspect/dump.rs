//! Dumps every record as one line of JSON, readable by people and by programs.
//!
//! Each line has the record's family, its decoded key and its fields. The dump shows that
//! credentials, token hashes, session nonces and request outcomes exist, but never their contents.

use std::io::{self, Write};
use std::ops::ControlFlow;

use arustio_types::headers::{ObjectHeaders, STANDARD_HEADERS};
use arustio_types::meta::FileKind;
use arustio_types::meta::effect::{Effect, EffectKind};
use arustio_types::meta::intent::{Intent, PathHold};
use arustio_types::meta::join_tokens::JoinTokenRecord;
use arustio_types::meta::lock::HeldLock;
use arustio_types::meta::mount::MountEntry;
use arustio_types::meta::pin::Pin;
use arustio_types::meta::s3_keys::S3KeyRecord;
use arustio_types::meta::setting::PathConf;
use arustio_types::meta::upload::UploadRecord;
use arustio_types::{Classify, EffectId, ErrorKind, FsPath, ObjectVersion};
use serde_json::{Map, Value, json};

use crate::engine::key::{AccessKey, JobEntry};
use crate::engine::record::{
    Counters, DentryRecord, DirRecord, FileRecord, GrantsRecord, IdentityRecord, InodeRecord,
    Loaded, NodeRecord, Record, SavedDir, SessionRecord, UndoRecord, UserEntry,
};
use crate::engine::{EngineError, Family, KvEngine, KvEngineExt as _, Scan, key};
use crate::error::StateMachineError;
use crate::state_machine::Applied;

/// An error that aborted a dump.
#[derive(Debug, thiserror::Error)]
pub enum DumpError {
    /// Writing to the output failed, for example because the reader closed the pipe.
    #[error("cannot write the dump: {0}")]
    Output(#[source] io::Error),
    /// The path to dump does not exist.
    #[error("{path} does not exist")]
    Missing {
        /// The requested path.
        path: FsPath,
    },
    /// A record that is needed to find other records cannot be read.
    #[error(transparent)]
    State(#[from] StateMachineError),
    /// The key/value engine failed.
    #[error(transparent)]
    Engine(#[from] EngineError),
}

impl Classify for DumpError {
    fn kind(&self) -> ErrorKind {
        match self {
            Self::Output(_) => ErrorKind::Internal,
            Self::Missing { .. } => ErrorKind::NotFound,
            Self::State(error) => error.kind(),
            Self::Engine(error) => error.kind(),
        }
    }
}

/// Writes one line of JSON for each record of `families`, and returns the number of lines. A record
/// that cannot be decoded is shown with its key, its length and the error.
///
/// Fails if the engine cannot be scanned or writing to `out` fails.
pub fn dump(
    engine: &dyn KvEngine,
    families: &[Family],
    out: &mut dyn Write,
) -> Result<u64, DumpError> {
    let mut count = 0;
    for family in families {
        count += dump_family(engine, *family, out, &mut |_, _| true)?;
    }
    out.flush().map_err(DumpError::Output)?;
    Ok(count)
}

/// Writes one line for each record of `family` whose key and value pass `filter`. Returns the
/// number of lines.
pub(super) fn dump_family(
    engine: &dyn KvEngine,
    family: Family,
    out: &mut dyn Write,
    filter: &mut dyn FnMut(&[u8], &[u8]) -> bool,
) -> Result<u64, DumpError> {
    let mut count = 0;
    engine.try_scan(family, Scan::all(), |record_key, value| {
        if filter(record_key, value) {
            write_record(family, record_key, value, out)?;
            count += 1;
        }
        Ok::<_, DumpError>(ControlFlow::Continue(()))
    })?;
    Ok(count)
}

pub(super) fn write_record(
    family: Family,
    record_key: &[u8],
    value: &[u8],
    out: &mut dyn Write,
) -> Result<(), DumpError> {
    let mut line = record_to_json(family, record_key, value).unwrap_or_else(
        |error| json!({"key": hex(record_key), "bytes": value.len(), "unreadable": error.to_string()}),
    );
    line["family"] = json!(family.name());
    writeln!(out, "{line}").map_err(DumpError::Output)
}

fn hex(bytes: &[u8]) -> String {
    bytes.iter().map(|byte| format!("{byte:02x}")).collect()
}

fn malformed_key() -> StateMachineError {
    StateMachineError::Corrupt {
        what: "a key",
        detail: "it has an unexpected format".to_owned(),
    }
}

fn record_to_json(
    family: Family,
    record_key: &[u8],
    value: &[u8],
) -> Result<Value, StateMachineError> {
    match family {
        Family::Dentries => dentry(record_key, value),
        Family::Inodes => inode(record_key, value),
        Family::Mounts => MountEntry::decode(value).map(|entry| mount(&entry)),
        Family::Credentials => {
            let state = match value {
                [] => "missing",
                _ => "sealed",
            };
            Ok(
                json!({"mount": key::number(record_key).ok_or_else(malformed_key)?, "credential": state}),
            )
        }
        Family::Intents => pending_op_or_index(record_key, value, |value| {
            Intent::decode(value).map(|i| intent(&i))
        }),
        Family::Effects => pending_op_or_index(record_key, value, |value| {
            Effect::decode(value).map(|e| effect(&e))
        }),
        Family::Settings => {
            let conf = PathConf::decode(value)?;
            let entries = conf.entries().into_iter();
            let entries = entries.map(|(key, value)| (key.to_owned(), json!(value)));
            let path = std::str::from_utf8(record_key).map_err(|_| malformed_key())?;
            Ok(json!({"path": path, "settings": Map::from_iter(entries)}))
        }
        Family::Nodes => node(record_key, value),
        Family::Sessions => session(record_key, value),
        Family::Access => access(record_key, value),
        Family::Jobs => {
            let job = match key::job_entry(record_key).ok_or_else(malformed_key)? {
                JobEntry::Garbage(root) => ("free a tree that no name leads to", root),
                JobEntry::Detached(root) => ("how far such a tree is freed", root),
                JobEntry::Upload => return UploadRecord::decode(value).map(|found| upload(&found)),
                JobEntry::Pin => return Pin::decode(value).map(|found| pin(&found)),
                JobEntry::Undo(effect) => {
                    return UndoRecord::decode(value).map(|found| undo_record(effect, &found));
                }
                JobEntry::UploadIndex => {
                    return Ok(json!({"job": "an index of uploads", "key": hex(record_key)}));
                }
                JobEntry::Removal => {
                    return Ok(json!({"job": "a name that went", "key": hex(record_key)}));
                }
            };
            Ok(json!({"job": job.0, "root": job.1.get()}))
        }
        Family::Meta => meta(record_key, value),
        Family::Log => Ok(json!({"key": hex(record_key), "bytes": value.len()})),
    }
}

fn undo_record(effect: EffectId, undo: &UndoRecord) -> Value {
    let file = |file: &FileRecord| permissions(&SavedDir::from(&file.attributes));
    json!({
        "job": "undo record",
        "effect": effect.get(),
        "file": undo.source.file.as_ref().map(file),
        "directories": undo.source.dirs.iter().map(permissions).collect::<Vec<_>>(),
        "replaced": undo.replaced.as_ref().map(file),
    })
}

fn permissions(saved: &SavedDir) -> Value {
    json!({"mode": format!("{:04o}", saved.mode), "owner": saved.owner, "group": saved.group})
}

fn pin(pin: &Pin) -> Value {
    json!({
        "job": "a pin",
        "path": pin.path.as_str(),
        "mount": pin.mount.get(),
        "files": pin.files,
        "bytes": pin.bytes,
        "expires": pin.expires.map(|at| at.millis()),
    })
}

fn upload(upload: &UploadRecord) -> Value {
    json!({
        "job": "a multipart upload",
        "path": upload.path.as_str(),
        "id": upload.id.to_string(),
        "mount": upload.mount.get(),
        "store_id": upload.store_id,
        "user": upload.user,
        "expires_at": upload.expires_at,
        "completed": upload.completed.is_some(),
    })
}

fn kind_name(kind: FileKind) -> &'static str {
    match kind {
        FileKind::File => "file",
        FileKind::Directory => "directory",
    }
}

fn version(version: &ObjectVersion) -> Value {
    json!({"identity": version.identity.as_str(), "version_id": version.version_id})
}

fn dentry(record_key: &[u8], value: &[u8]) -> Result<Value, StateMachineError> {
    let entry = DentryRecord::decode(value)?;
    Ok(json!({
        "parent": key::parent_of_dentry(record_key).ok_or_else(malformed_key)?.get(),
        "name": key::name_of_dentry(record_key).ok_or_else(malformed_key)?,
        "inode": entry.child.get(),
        "kind": kind_name(entry.kind),
        "changed_at": entry.changed_at.get(),
    }))
}

fn inode(record_key: &[u8], value: &[u8]) -> Result<Value, StateMachineError> {
    let record = InodeRecord::decode(value)?;
    let mut object = match &record {
        InodeRecord::File(record) => file(record),
        InodeRecord::Dir(record) => directory(record),
    };
    let attributes = record.attributes();
    object["inode"] = json!(key::number(record_key).ok_or_else(malformed_key)?);
    object["kind"] = json!(kind_name(record.kind()));
    object["mode"] = json!(format!("{:04o}", attributes.mode));
    object["owner"] = json!(attributes.owner);
    object["group"] = json!(attributes.group);
    object["modified"] = json!(attributes.modified.millis());
    object["changed"] = json!(attributes.changed.millis());
    Ok(object)
}

fn file(file: &FileRecord) -> Value {
    json!({
        "size": file.size,
        "version": file.version.as_ref().map(version),
        "key": file.key.as_ref().map(|key| key.as_str()),
        "content": file.content.map(|content| content.to_string()),
        "block_size": file.block_size.map(|size| size.bytes()),
        "target": file.target,
        "id": file.id.map(|id| id.get()),
        "maybe_link": file.maybe_link,
        "recorded_etag": file.recorded_etag,
        "last_modified": file.last_modified.millis(),
        "headers": file.headers.unpack().ok().flatten().as_ref().map(headers),
    })
}

fn headers(headers: &ObjectHeaders) -> Value {
    let mut fields = json!({"metadata": headers.metadata});
    for (name, value) in STANDARD_HEADERS.into_iter().zip(headers.standard()) {
        fields[name] = json!(value);
    }
    fields
}

fn directory(dir: &DirRecord) -> Value {
    let loaded = match &dir.loaded {
        Loaded::None => json!("none"),
        Loaded::Below(bound) => json!({"below": bound}),
        Loaded::Complete => json!("complete"),
    };
    let marker = dir.marker.as_ref().map(|marker| {
        json!({
            "version": version(&marker.version),
            "key": marker.key.as_ref().map(|key| key.as_str()),
        })
    });
    json!({
        "names": dir.children,
        "directories": dir.child_totals.directories,
        "bytes": dir.child_totals.bytes,
        "loaded": loaded,
        "listed_since": dir.listed_since.get(),
        "origin": dir.origin.as_ref().map(|origin| origin.as_str()),
        "marker": marker,
        "mount": dir.mount.map(|mount| mount.get()),
        "parent": dir.parent.as_ref().map(|parent| parent.dir.get()),
        "name": dir.parent.as_ref().map(|parent| &parent.name),
    })
}

fn mount(entry: &MountEntry) -> Value {
    json!({
        "mount": entry.id.get(),
        "generation": entry.generation,
        "root": entry.root.get(),
        "path": entry.spec.path.as_str(),
        "uri": entry.spec.uri,
        "options": entry.spec.options,
        "readonly": entry.spec.readonly,
        "bound_to": entry.spec.bound_to,
        "capabilities": entry.spec.capabilities.line,
    })
}

/// Converts a key/value pair from the `intents` or `effects` column family to JSON. These families
/// hold records of unfinished writes and store operations, as well as index entries that point to
/// the records. The `record` callback decodes a record.
fn pending_op_or_index(
    record_key: &[u8],
    value: &[u8],
    record: impl FnOnce(&[u8]) -> Result<Value, StateMachineError>,
) -> Result<Value, StateMachineError> {
    if record_key.starts_with(key::RECORDS) {
        record(value)
    } else {
        let id = key::last_number(record_key).ok_or_else(malformed_key)?;
        Ok(json!({"index_of": id, "key": hex(record_key)}))
    }
}

fn intent(intent: &Intent) -> Value {
    json!({
        "intent": intent.id.get(),
        "mount": intent.mount.get(),
        "path": intent.path.as_str(),
        "key": intent.key.as_str(),
        "expected": intent.expected.as_ref().map(version),
        "write_id": intent.write_id.to_string(),
        "content": intent.content.to_string(),
        "uploads": intent.upload_ids,
        "holder": intent.holder.get(),
        "unanswered_until": intent.in_doubt_until,
        "published": intent.published,
        "claimed": intent.hold == PathHold::Claimed,
        "begun_at": intent.recorded_at.get(),
        "begun_time": intent.recorded_time,
        "file_id": intent.file_id.map(|id| id.get()),
        "mode": intent.attributes.mode.map(|mode| format!("{mode:04o}")),
        "owner": intent.attributes.owner,
        "group": intent.attributes.group,
    })
}

fn effect(effect: &Effect) -> Value {
    let details = match &effect.kind {
        EffectKind::Delete {
            key,
            version: object_version,
        } => json!({
            "key": key.as_str(), "version": version(object_version),
        }),
        EffectKind::DeleteTree { prefix, root } => json!({
            "prefix": prefix.as_str(), "root": root.get(),
        }),
        EffectKind::Rename {
            from,
            version: object_version,
            to,
            expected,
            write_id,
            inode,
            old_path,
            new_path,
            progress,
        } => json!({
            "size": progress.size,
            "copied": progress.copied,
            "upload_id": progress.upload_id,
            "from": from.as_str(),
            "version": version(object_version),
            "to": to.as_str(),
            "expected": expected.as_ref().map(version),
            "write_id": write_id.to_string(),
            "inode": inode.get(),
            "old_path": old_path.as_str(),
            "new_path": new_path.as_str(),
        }),
        EffectKind::RenameTree(tree) => json!({
            "from": tree.from.as_str(),
            "to": tree.to.as_str(),
            "root": tree.root.get(),
            "write_id": tree.write_id.to_string(),
            "old_path": tree.old_path.as_str(),
            "new_path": tree.new_path.as_str(),
            "after": tree.after,
            "moved": tree.moved,
            "queued": tree.queued,
        }),
        EffectKind::LostFile {
            old_path,
            new_path,
            others,
        } => json!({
            "old_path": old_path.as_str(), "new_path": new_path.as_str(), "others": others,
        }),
        EffectKind::PutMarker { key, dir, write_id } => json!({
            "key": key.as_str(), "dir": dir.get(), "write_id": write_id.to_string(),
        }),
    };
    json!({
        "effect": effect.id.get(),
        "mount": effect.mount.get(),
        "kind": effect.kind.name(),
        "what": details,
        "executor": effect.executor.get(),
        "unanswered_until": effect.in_doubt_until,
        "recorded_at": effect.recorded_at.get(),
        "recorded_time": effect.recorded_time,
        "last_error": effect.last_error,
        "held": effect.held,
    })
}

fn node(record_key: &[u8], value: &[u8]) -> Result<Value, StateMachineError> {
    if !record_key.starts_with(key::RECORDS) {
        let id = key::number(value).ok_or_else(malformed_key)?;
        return Ok(json!({"index_of": id, "key": hex(record_key)}));
    }
    let node = NodeRecord::decode(value)?;
    Ok(json!({
        "node": node.id.get(),
        "instance": format!("{:032x}", node.instance),
        "address": node.address,
        "weight": node.effective_weight(),
        "draining": node.overrides.draining,
        "removed": node.overrides.removed,
        "frames": node.data.frames,
        "socket": node.data.socket,
        "host": node.data.host,
    }))
}

fn session(record_key: &[u8], value: &[u8]) -> Result<Value, StateMachineError> {
    Ok(
        match key::session_entry(record_key).ok_or_else(malformed_key)? {
            key::SessionEntry::Record(id) => {
                let record = SessionRecord::decode(value)?;
                json!({
                    "session": id.get(),
                    "ttl": record.ttl,
                    "expires_at": record.expires_at,
                    "closed": record.closed,
                    "first_unacked": record.first_unacked,
                    "owner": record.owner,
                    "written_mounts": Vec::from_iter(record.written_mounts.iter().map(|id| id.get())),
                })
            }
            key::SessionEntry::Outcome(id, sequence) => {
                json!({"session": id.get(), "outcome_of": sequence, "bytes": value.len()})
            }
            key::SessionEntry::Count => json!({
                "sessions_of": String::from_utf8_lossy(&record_key[1..]),
                "count": key::number(value).ok_or_else(malformed_key)?,
            }),
            key::SessionEntry::OutcomeBytes => json!({
                "outcomes_of": String::from_utf8_lossy(&record_key[1..]),
                "bytes": key::number(value).ok_or_else(malformed_key)?,
            }),
            key::SessionEntry::Lock => {
                let HeldLock {
                    request, session, ..
                } = HeldLock::decode(value)?;
                json!({
                    "session": session.get(),
                    "lock_on": request.key.inode.get(),
                    "path": request.path.as_str(),
                    "mode": request.mode.as_str(),
                    "host": request.host,
                })
            }
            key::SessionEntry::LockIndex => json!({"lock_index": hex(record_key)}),
            key::SessionEntry::Nonce => {
                json!({"nonce_of": key::number(value).ok_or_else(malformed_key)?})
            }
            key::SessionEntry::Expiry(record_key, id) => {
                json!({"expiry_of": id.get(), "at": record_key})
            }
        },
    )
}

fn access(record_key: &[u8], value: &[u8]) -> Result<Value, StateMachineError> {
    Ok(
        match key::access_key(record_key).ok_or_else(malformed_key)? {
            AccessKey::User(_) => {
                let UserEntry {
                    user,
                    created_at,
                    blocked,
                } = UserEntry::decode(value)?;
                let tokens = user.tokens.iter();
                let tokens = tokens.map(
                    |token| json!({"id": token.id, "expires": token.expires.map(|at| at.millis())}),
                );
                json!({
                    "user": user.name,
                    "admin": user.admin,
                    "blocked": blocked,
                    "groups": user.groups,
                    "tokens": Vec::from_iter(tokens),
                    "created_at": created_at.get(),
                })
            }
            AccessKey::Token(id) => {
                json!({"token": id, "index_of": String::from_utf8_lossy(value)})
            }
            AccessKey::JoinToken(id) => {
                let record = JoinTokenRecord::decode(value)?;
                json!({
                    "join_token": format!("{id:016x}"),
                    "roles": record.roles,
                    "creator": record.creator,
                    "expires": record.expires.millis(),
                    "uses": record.uses,
                    "revoked": record.revoked,
                })
            }
            AccessKey::S3Key(id) => {
                let record = S3KeyRecord::decode(value)?;
                json!({
                    "s3_key": id,
                    "user": record.user,
                    "created": record.created.millis(),
                    "expires": record.expires.map(|at| at.millis()),
                    "default": record.is_default,
                })
            }
            AccessKey::S3KeyOfUser { user, id } => json!({"s3_key": id, "index_of": user}),
            AccessKey::Grants(grantee) => {
                let grants = GrantsRecord::decode(value)?.0.into_iter();
                let grants = grants
                    .map(|(id, access)| json!({"mount": id.get(), "access": access.to_string()}));
                json!({"grantee": grantee.to_string(), "grants": Vec::from_iter(grants)})
            }
        },
    )
}

fn meta(record_key: &[u8], value: &[u8]) -> Result<Value, StateMachineError> {
    Ok(match record_key {
        key::APPLIED => {
            let applied = Applied::decode(value)?;
            json!({
                "applied": applied.position.index.get(),
                "term": applied.position.term,
                "time": applied.time.millis(),
            })
        }
        key::COUNTERS => {
            let next = Counters::decode(value)?;
            json!({
                "next": {
                    "inode": next.inode,
                    "mount": next.mount,
                    "session": next.session,
                    "intent": next.intent,
                    "effect": next.effect,
                    "node": next.node,
                },
                "epoch": next.epoch,
            })
        }
        key::IDENTITY => {
            let identity = IdentityRecord::decode(value)?;
            json!({
                "cluster": identity.cluster.to_string(),
                "incarnation": identity.incarnation.get(),
            })
        }
        _ => json!({"key": String::from_utf8_lossy(record_key), "value": hex(value)}),
    })
}

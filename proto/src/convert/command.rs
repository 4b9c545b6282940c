//! Protobuf conversions for metadata commands.

use arustio_types::meta::Command;
use arustio_types::meta::command::{
    AttributeChange, BeginWrite, CommitWrite, CreateMode, DeleteArgs, MAX_PROOFS, MkdirArgs,
    RenameArgs,
};
use arustio_types::meta::effect::{HeldDecision, RestoreMode};
use arustio_types::meta::guard::MAX_GUARDS;
use arustio_types::meta::merge::MAX_MERGE_ENTRIES;
use arustio_types::{
    ClientId, ContentId, ContentMd5, EffectId, FileId, InodeId, IntentId, MountId, NodeId, WriteId,
};

use super::field::{
    MAX_TEXT_LEN, bits, check_length, content_id, enum_from_code, list, message, messages, millis,
    optional, optional_block_size, optional_text, path, required, required_bits, required_duration,
    target, text, texts, timestamp, version, write_id,
};
use super::headers::decode_headers;
use super::lock::{decode_mode, encode_mode};
use super::mount::{optional_write_type, write_type_code};
use super::node::{decode_endpoints, decode_node_change, encode_endpoints, encode_node_change};
use super::{COMMAND_FORMAT, ConvertError, check_command_format};
use crate::meta::v1 as wire;

/// Maximum number of settings that one `SetConf` command can reset to their inherited values.
const MAX_UNSET_SETTINGS: usize = 64;
/// Maximum number of inodes of a deleted directory tree that one command can free.
pub(super) const MAX_FREED_INODES: usize = 10 * MAX_MERGE_ENTRIES;

impl From<&Command> for wire::Command {
    fn from(command: &Command) -> Self {
        Self {
            format: COMMAND_FORMAT,
            kind: Some(to_wire(command)),
        }
    }
}

fn to_wire(command: &Command) -> wire::command::Kind {
    use wire::command::Kind;
    match command {
        Command::OpenSession { nonce, ttl } => Kind::OpenSession(wire::OpenSession {
            nonce: bits(*nonce),
            ttl: millis(*ttl),
        }),
        Command::KeepSession => Kind::KeepSession(wire::KeepSession {}),
        Command::RevokeSessions {
            client,
            in_doubt_for: at_most,
        } => Kind::RevokeSessions(wire::RevokeSessions {
            client: client.get(),
            at_most: millis(*at_most),
        }),
        Command::CloseSession => Kind::CloseSession(wire::CloseSession {}),
        Command::Mount(spec) => Kind::Mount(spec.into()),
        Command::UpdateMount(spec) => Kind::UpdateMount(spec.into()),
        Command::ReserveNodeId { instance, at_least } => Kind::ReserveNodeId(wire::ReserveNodeId {
            instance: bits(*instance),
            at_least: at_least.get(),
        }),
        Command::ResealCredential { mount, old, new } => {
            Kind::ResealCredential(wire::ResealCredential {
                mount: mount.get(),
                old: Some(old.into()),
                new: Some(new.into()),
            })
        }
        Command::Unmount { path, force } => Kind::Unmount(wire::Unmount {
            path: path.as_str().to_owned(),
            force: *force,
        }),
        Command::Mkdir(mkdir) => Kind::Mkdir(wire::Mkdir {
            guards: messages(&mkdir.guards),
            path: mkdir.path.as_str().to_owned(),
            parents: mkdir.parents,
            exist_ok: mkdir.exist_ok,
            write_id: bits(mkdir.write_id.get()),
            proofs: messages(&mkdir.proofs),
            attributes: encode_attribute_change(&mkdir.attributes),
        }),
        Command::BeginWrite(begin) => Kind::BeginWrite(begin.into()),
        Command::BeginCompletion(begin) => Kind::BeginCompletion(begin.into()),
        Command::ChangeUpload(change) => Kind::ChangeUpload(change.into()),
        Command::RecordUpload { intent, upload_id } => Kind::RecordUpload(wire::RecordUpload {
            intent: intent.get(),
            upload_id: upload_id.clone(),
        }),
        Command::CommitWrite(commit) => Kind::CommitWrite(commit.into()),
        Command::ReleasePath { intent, reserve } => Kind::ReleasePath(wire::ReleasePath {
            intent: intent.get(),
            reserve: *reserve,
        }),
        Command::AbortWrite { intent } => Kind::AbortWrite(wire::AbortWrite {
            intent: intent.get(),
        }),
        Command::NoteInDoubt {
            pending_op,
            in_doubt_for: at_most,
            release,
        } => Kind::NoteInDoubt(wire::NoteInDoubt {
            pending_op: Some(pending_op.into()),
            at_most: millis(*at_most),
            release: *release,
        }),
        Command::SetMarker {
            path,
            write_id,
            exclusive,
            proofs,
            guards,
        } => Kind::SetMarker(wire::SetMarker {
            path: path.as_str().to_owned(),
            write_id: write_id.and_then(|id| bits(id.get())),
            exclusive: *exclusive,
            proofs: messages(proofs),
            guards: messages(guards),
        }),
        Command::Delete(delete) => Kind::Delete(wire::Delete {
            version: delete.version.as_ref().map(Into::into),
            guards: messages(&delete.guards),
            keep_parent: delete.keep_parent.and_then(|id| bits(id.get())),
            path: delete.path.as_str().to_owned(),
            recursive: delete.recursive,
            arustio_only: delete.arustio_only,
            proofs: messages(&delete.proofs),
        }),
        Command::Rename(rename) => Kind::Rename(wire::Rename {
            may_queue: rename.may_queue,
            guards: messages(&rename.guards),
            keep_parent: rename.keep_parent.and_then(|id| bits(id.get())),
            from: rename.from.as_str().to_owned(),
            to: rename.to.as_str().to_owned(),
            replace: rename.replace,
            write_id: bits(rename.write_id.get()),
            proofs: messages(&rename.proofs),
        }),
        Command::SetAttributes {
            path,
            change,
            expected,
            stored,
            guards,
        } => Kind::SetAttributes(wire::SetAttributes {
            old_version: stored.as_deref().map(|[old, _]| old.into()),
            new_version: stored.as_deref().map(|[_, new]| new.into()),
            expected: encode_attribute_change(expected),
            guards: messages(guards),
            path: path.as_str().to_owned(),
            change: encode_attribute_change(change),
        }),
        Command::SetConf { path, set, unset } => Kind::SetConf(wire::SetConf {
            path: path.as_str().to_owned(),
            set: Some(set.into()),
            unset: unset.clone(),
        }),
        Command::Merge(merge) => Kind::Merge(merge.into()),
        Command::Claim { pending_op } => Kind::Claim(wire::Claim {
            pending_op: Some(pending_op.into()),
        }),
        Command::CopyCompleted { effect, version } => Kind::CopyCompleted(wire::CopyCompleted {
            effect: effect.get(),
            version: Some(version.into()),
        }),
        Command::FinishEffect { effect, marker } => Kind::FinishEffect(wire::FinishEffect {
            effect: effect.get(),
            marker: marker.as_ref().map(Into::into),
        }),
        Command::FreeDetached {
            effect,
            inodes,
            rejected,
            restore,
        } => Kind::FreeDetached(wire::FreeDetached {
            original_modes: *restore == RestoreMode::Original,
            effect: effect.get(),
            inodes: inodes.iter().map(|inode| inode.get()).collect(),
            rejected: rejected.iter().map(|inode| inode.get()).collect(),
        }),
        Command::Pin(request) => Kind::Pin(request.into()),
        Command::Lock(request) => Kind::Lock(request.into()),
        Command::Unlock { key, keep } => Kind::Unlock(wire::Unlock {
            key: Some(key.into()),
            keep: encode_mode(*keep),
        }),
        Command::Unpin { path } => Kind::Unpin(wire::Unpin {
            path: path.as_str().to_owned(),
        }),
        Command::ExpandRename { effect } => Kind::ExpandRename(wire::ExpandRename {
            effect: effect.get(),
        }),
        Command::UndoEffect { effect, restore } => Kind::UndoEffect(wire::UndoEffect {
            original_modes: *restore == RestoreMode::Original,
            effect: effect.get(),
        }),
        Command::DecideHeld { effect, decision } => Kind::DecideHeld(wire::DecideHeld {
            effect: effect.get(),
            confirm: *decision == HeldDecision::Confirm,
        }),
        Command::DropRename {
            effect,
            report,
            restore,
        } => Kind::DropRename(wire::DropRename {
            original_modes: *restore == RestoreMode::Original,
            report: *report,
            effect: effect.get(),
        }),
        Command::CopyProgress {
            effect,
            upload_id,
            copied,
        } => Kind::CopyProgress(wire::CopyProgress {
            effect: effect.get(),
            upload_id: upload_id.clone(),
            copied: *copied,
        }),
        Command::EffectFailed { effect, error } => Kind::EffectFailed(wire::EffectFailed {
            effect: effect.get(),
            error: error.clone(),
        }),
        Command::ChangeAccess(change) => Kind::ChangeAccess(change.into()),
        Command::RegisterNode {
            instance,
            address,
            weight,
            data,
        } => Kind::RegisterNode(wire::RegisterNode {
            instance: bits(*instance),
            address: address.clone(),
            weight: *weight,
            data: encode_endpoints(data),
        }),
        Command::ChangeNode { node, change } => {
            Kind::ChangeNode(encode_node_change(*node, *change))
        }
    }
}

impl TryFrom<wire::Command> for Command {
    type Error = ConvertError;
    fn try_from(command: wire::Command) -> Result<Self, ConvertError> {
        use wire::command::Kind;
        check_command_format(command.format, "a command")?;
        Ok(match required(command.kind, "command")? {
            Kind::OpenSession(open) => Self::OpenSession {
                nonce: required_bits(open.nonce, "open_session.nonce")?,
                ttl: required_duration(open.ttl, "open_session.ttl")?,
            },
            Kind::KeepSession(_) => Self::KeepSession,
            Kind::RevokeSessions(revoke) => Self::RevokeSessions {
                client: ClientId::new(revoke.client),
                in_doubt_for: required_duration(revoke.at_most, "revoke_sessions.at_most")?,
            },
            Kind::CloseSession(_) => Self::CloseSession,
            Kind::Mount(spec) => Self::Mount(spec.try_into()?),
            Kind::UpdateMount(spec) => Self::UpdateMount(spec.try_into()?),
            Kind::ReserveNodeId(reserve) => Self::ReserveNodeId {
                instance: required_bits(reserve.instance, "reserve_node_id.instance")?,
                at_least: NodeId::new(reserve.at_least),
            },
            Kind::ResealCredential(reseal) => Self::ResealCredential {
                mount: MountId::new(reseal.mount),
                old: message(reseal.old, "reseal_credential.old")?,
                new: message(reseal.new, "reseal_credential.new")?,
            },
            Kind::Pin(request) => Self::Pin(request.try_into()?),
            Kind::Lock(request) => Self::Lock(request.try_into()?),
            Kind::Unlock(unlock) => Self::Unlock {
                key: message(unlock.key, "unlock.key")?,
                keep: decode_mode(unlock.keep)?,
            },
            Kind::Unpin(unpin) => Self::Unpin {
                path: path(&unpin.path, "unpin.path")?,
            },
            Kind::Unmount(unmount) => Self::Unmount {
                path: path(&unmount.path, "unmount.path")?,
                force: unmount.force,
            },
            Kind::Mkdir(mkdir) => Self::Mkdir(MkdirArgs {
                path: path(&mkdir.path, "mkdir.path")?,
                parents: mkdir.parents,
                exist_ok: mkdir.exist_ok,
                write_id: write_id(mkdir.write_id, "mkdir.write_id")?,
                attributes: decode_attribute_change(mkdir.attributes)?,
                proofs: list(mkdir.proofs, MAX_PROOFS, "mkdir.proofs")?,
                guards: list(mkdir.guards, MAX_GUARDS, "mkdir.guards")?,
            }),
            Kind::SetMarker(set) => Self::SetMarker {
                path: path(&set.path, "set_marker.path")?,
                write_id: set.write_id.map(|id| WriteId::new(id.into())),
                exclusive: set.exclusive,
                proofs: list(set.proofs, MAX_PROOFS, "set_marker.proofs")?,
                guards: list(set.guards, MAX_GUARDS, "set_marker.guards")?,
            },
            Kind::BeginWrite(begin) => Self::BeginWrite(begin.try_into()?),
            Kind::BeginCompletion(begin) => Self::BeginCompletion(begin.try_into()?),
            Kind::ChangeUpload(change) => Self::ChangeUpload(change.try_into()?),
            Kind::RecordUpload(record) => Self::RecordUpload {
                intent: IntentId::new(record.intent),
                upload_id: text(record.upload_id, MAX_TEXT_LEN, "record_upload.upload_id")?,
            },
            Kind::CommitWrite(commit) => Self::CommitWrite(commit.try_into()?),
            Kind::ReleasePath(release) => Self::ReleasePath {
                intent: IntentId::new(release.intent),
                reserve: release.reserve,
            },
            Kind::AbortWrite(abort) => Self::AbortWrite {
                intent: IntentId::new(abort.intent),
            },
            Kind::NoteInDoubt(note) => Self::NoteInDoubt {
                pending_op: message(note.pending_op, "note_in_doubt.pending_op")?,
                in_doubt_for: required_duration(note.at_most, "note_unanswered.at_most")?,
                release: note.release,
            },
            Kind::Delete(delete) => Self::Delete(DeleteArgs {
                path: path(&delete.path, "delete.path")?,
                recursive: delete.recursive,
                arustio_only: delete.arustio_only,
                proofs: list(delete.proofs, MAX_PROOFS, "delete.proofs")?,
                guards: list(delete.guards, MAX_GUARDS, "delete.guards")?,
                keep_parent: delete.keep_parent.map(|id| WriteId::new(id.into())),
                version: optional(delete.version)?,
            }),
            Kind::Rename(rename) => Self::Rename(RenameArgs {
                from: path(&rename.from, "rename.from")?,
                to: path(&rename.to, "rename.to")?,
                replace: rename.replace,
                write_id: write_id(rename.write_id, "rename.write_id")?,
                proofs: list(rename.proofs, MAX_PROOFS, "rename.proofs")?,
                guards: list(rename.guards, MAX_GUARDS, "rename.guards")?,
                keep_parent: rename.keep_parent.map(|id| WriteId::new(id.into())),
                may_queue: rename.may_queue,
            }),
            Kind::SetAttributes(set) => Self::SetAttributes {
                path: path(&set.path, "set_attributes.path")?,
                guards: list(set.guards, MAX_GUARDS, "set_attributes.guards")?,
                expected: decode_attribute_change(set.expected)?,
                stored: optional(set.old_version)?
                    .zip(optional(set.new_version)?)
                    .map(|(old, new)| Box::new([old, new])),
                change: decode_attribute_change(set.change)?,
            },
            Kind::SetConf(conf) => Self::SetConf {
                path: path(&conf.path, "set_conf.path")?,
                set: message(conf.set, "set_conf.set")?,
                unset: texts(conf.unset, MAX_UNSET_SETTINGS, "set_conf.unset")?,
            },
            Kind::Merge(merge) => Self::Merge(merge.try_into()?),
            Kind::Claim(claim) => Self::Claim {
                pending_op: message(claim.pending_op, "claim.pending_op")?,
            },
            Kind::CopyCompleted(settled) => Self::CopyCompleted {
                effect: EffectId::new(settled.effect),
                version: version(settled.version, "copy_settled.version")?,
            },
            Kind::FinishEffect(finish) => Self::FinishEffect {
                effect: EffectId::new(finish.effect),
                marker: optional(finish.marker)?,
            },
            Kind::FreeDetached(free) => {
                check_length(free.inodes.len(), MAX_FREED_INODES, "free_detached.inodes")?;
                check_length(
                    free.rejected.len(),
                    MAX_FREED_INODES,
                    "free_detached.rejected",
                )?;
                Self::FreeDetached {
                    effect: EffectId::new(free.effect),
                    inodes: free.inodes.into_iter().map(InodeId::new).collect(),
                    rejected: free.rejected.into_iter().map(InodeId::new).collect(),
                    restore: restore_mode(free.original_modes),
                }
            }
            Kind::ExpandRename(expand) => Self::ExpandRename {
                effect: EffectId::new(expand.effect),
            },
            Kind::UndoEffect(undo) => Self::UndoEffect {
                effect: EffectId::new(undo.effect),
                restore: restore_mode(undo.original_modes),
            },
            Kind::DecideHeld(decided) => Self::DecideHeld {
                effect: EffectId::new(decided.effect),
                decision: if decided.confirm {
                    HeldDecision::Confirm
                } else {
                    HeldDecision::Discard
                },
            },
            Kind::DropRename(dropped) => Self::DropRename {
                effect: EffectId::new(dropped.effect),
                report: dropped.report,
                restore: restore_mode(dropped.original_modes),
            },
            Kind::CopyProgress(progress) => Self::CopyProgress {
                effect: EffectId::new(progress.effect),
                upload_id: text(progress.upload_id, MAX_TEXT_LEN, "copy_progress.upload_id")?,
                copied: progress.copied,
            },
            Kind::EffectFailed(failed) => Self::EffectFailed {
                effect: EffectId::new(failed.effect),
                error: text(failed.error, MAX_TEXT_LEN, "effect_failed.error")?,
            },
            Kind::ChangeAccess(change) => Self::ChangeAccess(change.try_into()?),
            Kind::RegisterNode(register) => Self::RegisterNode {
                instance: required_bits(register.instance, "register_node.instance")?,
                address: text(register.address, MAX_TEXT_LEN, "register_node.address")?,
                weight: register.weight,
                data: decode_endpoints(register.data)?,
            },
            Kind::ChangeNode(change) => decode_node_change(change)?,
        })
    }
}

/// Encodes an attribute change. Returns `None` if it changes nothing.
pub(super) fn encode_attribute_change(change: &AttributeChange) -> Option<wire::AttributeChange> {
    (*change != AttributeChange::default()).then(|| wire::AttributeChange {
        mode: change.mode,
        owner: change.owner.clone(),
        group: change.group.clone(),
        modified: change.modified.map(|at| at.millis()),
    })
}

pub(super) fn decode_attribute_change(
    change: Option<wire::AttributeChange>,
) -> Result<AttributeChange, ConvertError> {
    let change = change.unwrap_or_default();
    Ok(AttributeChange {
        mode: change.mode,
        owner: optional_text(change.owner, "attribute_change.owner")?,
        group: optional_text(change.group, "attribute_change.group")?,
        modified: change.modified.map(timestamp),
    })
}

fn restore_mode(original_modes: bool) -> RestoreMode {
    if original_modes {
        RestoreMode::Original
    } else {
        RestoreMode::Private
    }
}

impl From<&BeginWrite> for wire::BeginWrite {
    fn from(begin: &BeginWrite) -> Self {
        Self {
            path: begin.path.as_str().to_owned(),
            mode: create_mode_code(begin.mode),
            parents: begin.parents,
            write_id: bits(begin.write_id.get()),
            content: bits(begin.content.get()),
            write_type: begin.write_type.map_or(0, write_type_code),
            block_size_log2: begin.block_size.map(|size| u32::from(size.log2())),
            proofs: messages(&begin.proofs),
            guards: messages(&begin.guards),
            id: begin.id.map(FileId::get),
            replaces: begin.replaces.and_then(|content| bits(content.get())),
            attributes: encode_attribute_change(&begin.attributes),
            headers: begin.headers.as_deref().map(Into::into),
            md5: begin.md5.and_then(|md5| bits(md5.get())),
            unclaimed: begin.unclaimed,
            resumes: begin.resumes.map(IntentId::get),
        }
    }
}

impl TryFrom<wire::BeginWrite> for BeginWrite {
    type Error = ConvertError;
    fn try_from(begin: wire::BeginWrite) -> Result<Self, ConvertError> {
        let modes = [CreateMode::Exclusive, CreateMode::Overwrite];
        Ok(Self {
            path: path(&begin.path, "begin_write.path")?,
            mode: enum_from_code(begin.mode, &modes, create_mode_code, "begin_write.mode")?,
            parents: begin.parents,
            write_id: write_id(begin.write_id, "begin_write.write_id")?,
            content: content_id(begin.content, "begin_write.content")?,
            write_type: optional_write_type(begin.write_type, "begin_write.write_type")?,
            block_size: optional_block_size(begin.block_size_log2, "begin_write.block_size")?,
            proofs: list(begin.proofs, MAX_PROOFS, "begin_write.proofs")?,
            guards: list(begin.guards, MAX_GUARDS, "begin_write.guards")?,
            id: begin.id.map(FileId::new),
            replaces: begin.replaces.map(|content| ContentId::new(content.into())),
            attributes: decode_attribute_change(begin.attributes)?,
            headers: decode_headers(begin.headers)?,
            md5: begin.md5.map(|md5| ContentMd5::new(md5.into())),
            unclaimed: begin.unclaimed,
            resumes: begin.resumes.map(IntentId::new),
        })
    }
}

impl From<&CommitWrite> for wire::CommitWrite {
    fn from(commit: &CommitWrite) -> Self {
        Self {
            intent: commit.intent.get(),
            length: commit.length,
            version: Some((&commit.version).into()),
            modified: commit.modified.millis(),
            in_doubt: commit.in_doubt.and_then(millis),
            target: commit.target.clone(),
            attributes: encode_attribute_change(&commit.attributes),
            headers: commit.headers.as_deref().map(Into::into),
        }
    }
}

impl TryFrom<wire::CommitWrite> for CommitWrite {
    type Error = ConvertError;
    fn try_from(commit: wire::CommitWrite) -> Result<Self, ConvertError> {
        Ok(Self {
            intent: IntentId::new(commit.intent),
            length: commit.length,
            version: version(commit.version, "commit_write.version")?,
            modified: timestamp(commit.modified),
            in_doubt: commit.in_doubt.map(Into::into),
            target: target(commit.target, "commit_write.target")?,
            attributes: decode_attribute_change(commit.attributes)?,
            headers: decode_headers(commit.headers)?,
        })
    }
}

fn create_mode_code(mode: CreateMode) -> i32 {
    let code = match mode {
        CreateMode::Exclusive => wire::CreateMode::Exclusive,
        CreateMode::Overwrite => wire::CreateMode::Overwrite,
    };
    code.into()
}

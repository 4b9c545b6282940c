//! Protobuf conversions for pending operations (intents and effects) and sync proofs.
//!
//! The state machine also stores intents and effects as these messages, and cannot continue if it
//! fails to decode one. The keys and error texts that it composes therefore have no length limit
//! here.

use arustio_types::meta::command::{PendingOp, Proof};
use arustio_types::meta::effect::{Effect, EffectKind, MoveProgress, ObjectRename, TreeRename};
use arustio_types::meta::intent::{Intent, PathHold};
use arustio_types::{
    ContentMd5, EffectId, FileId, InodeId, IntentId, LogIndex, MountId, SessionId, UfsKey,
};

use super::ConvertError;
use super::command::{decode_attribute_change, encode_attribute_change};
use super::field::{
    bits, content_id, narrow_to_u8, optional, path, required, texts, version, write_id,
};
use super::headers::decode_headers;
use crate::meta::v1 as wire;

/// Maximum number of multipart upload IDs in one intent.
const MAX_UPLOADS: usize = 4096;

impl From<&PendingOp> for wire::PendingOp {
    fn from(pending_op: &PendingOp) -> Self {
        use wire::pending_op::Kind;
        let kind = match pending_op {
            PendingOp::Intent(id) => Kind::Intent(id.get()),
            PendingOp::Effect(id) => Kind::Effect(id.get()),
        };
        Self { kind: Some(kind) }
    }
}

impl TryFrom<wire::PendingOp> for PendingOp {
    type Error = ConvertError;
    fn try_from(pending_op: wire::PendingOp) -> Result<Self, ConvertError> {
        use wire::pending_op::Kind;
        Ok(match required(pending_op.kind, "pending_op")? {
            Kind::Intent(id) => Self::Intent(IntentId::new(id)),
            Kind::Effect(id) => Self::Effect(EffectId::new(id)),
        })
    }
}

impl From<&Proof> for wire::Proof {
    fn from(proof: &Proof) -> Self {
        Self {
            path: proof.path.as_str().to_owned(),
            seen: proof.seen.get(),
        }
    }
}

impl TryFrom<wire::Proof> for Proof {
    type Error = ConvertError;
    fn try_from(proof: wire::Proof) -> Result<Self, ConvertError> {
        Ok(Self {
            path: path(&proof.path, "proof.path")?,
            seen: LogIndex::new(proof.seen),
        })
    }
}

impl From<&Intent> for wire::Intent {
    fn from(intent: &Intent) -> Self {
        Self {
            id: intent.id.get(),
            mount: intent.mount.get(),
            path: intent.path.as_str().to_owned(),
            key: intent.key.as_str().to_owned(),
            expected: intent.expected.as_ref().map(Into::into),
            write_id: bits(intent.write_id.get()),
            content: bits(intent.content.get()),
            block_size_log2: intent.block_size_log2.into(),
            upload_ids: intent.upload_ids.clone(),
            holder: intent.holder.get(),
            in_doubt_until: intent.in_doubt_until,
            published: intent.published,
            started_at: intent.recorded_at.get(),
            file_id: intent.file_id.map(FileId::get),
            attributes: encode_attribute_change(&intent.attributes),
            started_time: intent.recorded_time,
            headers: intent.headers.as_deref().map(Into::into),
            md5: intent.md5.and_then(|md5| bits(md5.get())),
            hold: match intent.hold {
                PathHold::Claimed => None,
                PathHold::Unclaimed => Some(wire::intent::Hold::Unclaimed(true)),
                PathHold::Reserved(dir) => Some(wire::intent::Hold::ReservedIn(dir.get())),
            },
            parents: intent.parents,
        }
    }
}

impl TryFrom<wire::Intent> for Intent {
    type Error = ConvertError;
    fn try_from(intent: wire::Intent) -> Result<Self, ConvertError> {
        Ok(Self {
            id: IntentId::new(intent.id),
            mount: MountId::new(intent.mount),
            path: path(&intent.path, "intent.path")?,
            key: UfsKey::new(&intent.key),
            expected: optional(intent.expected)?,
            write_id: write_id(intent.write_id, "intent.write_id")?,
            content: content_id(intent.content, "intent.content")?,
            block_size_log2: narrow_to_u8(intent.block_size_log2, "intent.block_size")?,
            upload_ids: texts(intent.upload_ids, MAX_UPLOADS, "intent.upload_ids")?,
            holder: SessionId::new(intent.holder),
            in_doubt_until: intent.in_doubt_until,
            published: intent.published,
            recorded_at: LogIndex::new(intent.started_at),
            file_id: intent.file_id.map(FileId::new),
            attributes: decode_attribute_change(intent.attributes)?,
            recorded_time: intent.started_time,
            headers: decode_headers(intent.headers)?,
            md5: intent.md5.map(|md5| ContentMd5::new(md5.into())),
            hold: match intent.hold {
                None => PathHold::Claimed,
                Some(wire::intent::Hold::Unclaimed(_)) => PathHold::Unclaimed,
                Some(wire::intent::Hold::ReservedIn(dir)) => PathHold::Reserved(InodeId::new(dir)),
            },
            parents: intent.parents,
        })
    }
}

impl From<&Effect> for wire::Effect {
    fn from(effect: &Effect) -> Self {
        Self {
            id: effect.id.get(),
            mount: effect.mount.get(),
            executor: effect.executor.get(),
            in_doubt_until: effect.in_doubt_until,
            recorded_at: effect.recorded_at.get(),
            recorded_time: effect.recorded_time,
            last_error: effect.last_error.clone(),
            held: effect.held,
            kind: Some((&effect.kind).into()),
        }
    }
}

impl TryFrom<wire::Effect> for Effect {
    type Error = ConvertError;
    fn try_from(effect: wire::Effect) -> Result<Self, ConvertError> {
        Ok(Self {
            id: EffectId::new(effect.id),
            mount: MountId::new(effect.mount),
            kind: required(effect.kind, "effect.kind")?.try_into()?,
            executor: SessionId::new(effect.executor),
            in_doubt_until: effect.in_doubt_until,
            recorded_at: LogIndex::new(effect.recorded_at),
            recorded_time: effect.recorded_time,
            last_error: effect.last_error,
            held: effect.held,
        })
    }
}

impl From<&EffectKind> for wire::effect::Kind {
    fn from(kind: &EffectKind) -> Self {
        match kind {
            EffectKind::Delete { key, version } => Self::Delete(wire::EffectDelete {
                key: key.as_str().to_owned(),
                version: Some(version.into()),
            }),
            EffectKind::DeleteTree { prefix, root } => Self::DeleteTree(wire::EffectDeleteTree {
                prefix: prefix.as_str().to_owned(),
                root: root.get(),
            }),
            EffectKind::Rename(rename) => Self::Rename(wire::EffectRename {
                size: rename.progress.size,
                copied: rename.progress.copied,
                upload_id: rename.progress.upload_id.clone(),
                from: rename.from.as_str().to_owned(),
                version: Some((&rename.version).into()),
                to: rename.to.as_str().to_owned(),
                expected: rename.expected.as_ref().map(Into::into),
                write_id: bits(rename.write_id.get()),
                inode: rename.inode.get(),
                old_path: rename.old_path.as_str().to_owned(),
                new_path: rename.new_path.as_str().to_owned(),
            }),
            EffectKind::RenameTree(tree) => Self::RenameTree(wire::EffectRenameTree {
                from: tree.from.as_str().to_owned(),
                to: tree.to.as_str().to_owned(),
                root: tree.root.get(),
                write_id: bits(tree.write_id.get()),
                old_path: tree.old_path.as_str().to_owned(),
                new_path: tree.new_path.as_str().to_owned(),
                after: tree.after.clone(),
                moved: tree.moved,
                queued: tree.queued,
            }),
            EffectKind::LostFile {
                old_path,
                new_path,
                others,
            } => Self::LostFile(wire::EffectLostFile {
                old_path: old_path.as_str().to_owned(),
                new_path: new_path.as_str().to_owned(),
                others: *others,
            }),
            EffectKind::PutMarker { key, dir, write_id } => {
                Self::PutMarker(wire::EffectPutMarker {
                    key: key.as_str().to_owned(),
                    dir: dir.get(),
                    write_id: bits(write_id.get()),
                })
            }
        }
    }
}

impl TryFrom<wire::effect::Kind> for EffectKind {
    type Error = ConvertError;
    fn try_from(kind: wire::effect::Kind) -> Result<Self, ConvertError> {
        use wire::effect::Kind;
        Ok(match kind {
            Kind::Delete(delete) => Self::Delete {
                key: UfsKey::new(&delete.key),
                version: version(delete.version, "effect.delete.version")?,
            },
            Kind::DeleteTree(tree) => Self::DeleteTree {
                prefix: UfsKey::new(&tree.prefix),
                root: InodeId::new(tree.root),
            },
            Kind::Rename(rename) => Self::Rename(ObjectRename {
                from: UfsKey::new(&rename.from),
                version: version(rename.version, "effect.rename.version")?,
                to: UfsKey::new(&rename.to),
                expected: optional(rename.expected)?,
                write_id: write_id(rename.write_id, "effect.rename.write_id")?,
                inode: InodeId::new(rename.inode),
                old_path: path(&rename.old_path, "effect.rename.old_path")?,
                new_path: path(&rename.new_path, "effect.rename.new_path")?,
                progress: MoveProgress {
                    size: rename.size,
                    copied: rename.copied,
                    upload_id: rename.upload_id,
                },
            }),
            Kind::RenameTree(tree) => Self::RenameTree(TreeRename {
                from: UfsKey::new(&tree.from),
                to: UfsKey::new(&tree.to),
                root: InodeId::new(tree.root),
                write_id: write_id(tree.write_id, "effect.rename_tree.write_id")?,
                old_path: path(&tree.old_path, "effect.rename_tree.old_path")?,
                new_path: path(&tree.new_path, "effect.rename_tree.new_path")?,
                after: tree.after,
                moved: tree.moved,
                queued: tree.queued,
            }),
            Kind::LostFile(lost) => Self::LostFile {
                old_path: path(&lost.old_path, "effect.lost_file.old_path")?,
                new_path: path(&lost.new_path, "effect.lost_file.new_path")?,
                others: lost.others,
            },
            Kind::PutMarker(marker) => Self::PutMarker {
                key: UfsKey::new(&marker.key),
                dir: InodeId::new(marker.dir),
                write_id: write_id(marker.write_id, "effect.put_marker.write_id")?,
            },
        })
    }
}

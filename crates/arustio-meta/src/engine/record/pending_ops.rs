//! The stored records of pending operations: intents and effects.

use arustio_types::meta::command::AttributeChange;
use arustio_types::meta::effect::{Effect, EffectKind, TreeRename};
use arustio_types::meta::intent::Intent;
use arustio_types::{
    ContentId, EffectId, FileId, FsPath, InodeId, IntentId, LogIndex, MountId, SessionId,
    Timestamp, UfsKey, WriteId,
};

use super::inode::{read_version, write_version};
use super::{Reader, Record, RecordError, Writer};

fn read_key(from: &mut Reader<'_>) -> Result<UfsKey, RecordError> {
    from.text("a key").map(UfsKey::new)
}

pub(super) fn read_path(from: &mut Reader<'_>) -> Result<FsPath, RecordError> {
    FsPath::new(from.text("a path")?).map_err(|_| RecordError::Range("a path"))
}

impl Record for Intent {
    const WHAT: &'static str = "an intent";
    const VERSION: u8 = 2;

    /// Returns the oldest format version that can represent this intent (the record of an
    /// unfinished write). Format 2 added the file id and the attributes.
    fn version(&self) -> u8 {
        if self.file_id.is_some() || self.attributes != AttributeChange::default() {
            2
        } else {
            1
        }
    }

    fn write(&self, to: &mut Writer) {
        to.varint(self.id.get());
        to.varint(self.mount.get());
        to.text(self.path.as_str());
        to.text(self.key.as_str());
        to.option(self.expected.as_ref(), write_version);
        to.fixed128(self.write_id.get());
        to.fixed128(self.content.get());
        to.byte(self.block_size_log2);
        to.list(self.upload_ids.iter(), |to, id| to.text(id));
        to.varint(self.holder.get());
        to.varint(self.in_doubt_until);
        to.flag(self.published);
        to.varint(self.recorded_at.get());
        to.varint(self.recorded_time);
        if self.version() >= 2 {
            to.option(self.file_id.as_ref(), |to, id| to.varint(id.get()));
            write_change(to, &self.attributes);
        }
    }

    fn read(from: &mut Reader<'_>, version: u8) -> Result<Self, RecordError> {
        Ok(Self {
            id: IntentId::new(from.varint()?),
            mount: MountId::new(from.varint()?),
            path: read_path(from)?,
            key: read_key(from)?,
            expected: from.option(read_version)?,
            write_id: WriteId::new(from.fixed128()?),
            content: ContentId::new(from.fixed128()?),
            block_size_log2: super::inode::read_block_size(from)?.log2(),
            upload_ids: from.list(|from| from.text("an upload id").map(str::to_owned))?,
            holder: SessionId::new(from.varint()?),
            in_doubt_until: from.varint()?,
            published: from.flag()?,
            recorded_at: LogIndex::new(from.varint()?),
            recorded_time: from.varint()?,
            file_id: match version {
                0 | 1 => None,
                _ => from.option(|from| from.varint().map(FileId::new))?,
            },
            attributes: match version {
                0 | 1 => AttributeChange::default(),
                _ => read_change(from)?,
            },
        })
    }
}

fn write_change(to: &mut Writer, change: &AttributeChange) {
    to.option(change.mode.as_ref(), |to, mode| to.varint((*mode).into()));
    to.option(change.owner.as_ref(), |to, owner| to.text(owner));
    to.option(change.group.as_ref(), |to, group| to.text(group));
    to.option(change.modified.as_ref(), |to, at| to.signed(at.millis()));
}

fn read_change(from: &mut Reader<'_>) -> Result<AttributeChange, RecordError> {
    Ok(AttributeChange {
        mode: from.option(Reader::varint32)?,
        owner: from.option(|from| from.text("an owner").map(str::to_owned))?,
        group: from.option(|from| from.text("a group").map(str::to_owned))?,
        modified: from.option(|from| from.signed().map(Timestamp::from_millis))?,
    })
}

const DELETE: u8 = 1;
const DELETE_TREE: u8 = 2;
const RENAME: u8 = 3;
const PUT_MARKER: u8 = 4;
const RENAME_TREE: u8 = 5;
const LOST_FILE: u8 = 6;

impl Record for Effect {
    const WHAT: &'static str = "an effect";

    fn write(&self, to: &mut Writer) {
        to.varint(self.id.get());
        to.varint(self.mount.get());
        write_kind(&self.kind, to);
        to.varint(self.executor.get());
        to.varint(self.in_doubt_until);
        to.varint(self.recorded_at.get());
        to.varint(self.recorded_time);
        to.option(self.last_error.as_ref(), |to, error| to.text(error));
    }

    fn read(from: &mut Reader<'_>, _version: u8) -> Result<Self, RecordError> {
        Ok(Self {
            id: EffectId::new(from.varint()?),
            mount: MountId::new(from.varint()?),
            kind: read_kind(from)?,
            executor: SessionId::new(from.varint()?),
            in_doubt_until: from.varint()?,
            recorded_at: LogIndex::new(from.varint()?),
            recorded_time: from.varint()?,
            last_error: from.option(|from| from.text("an error").map(str::to_owned))?,
        })
    }
}

fn write_kind(kind: &EffectKind, to: &mut Writer) {
    match kind {
        EffectKind::Delete { key, version } => {
            to.byte(DELETE);
            to.text(key.as_str());
            write_version(to, version);
        }
        EffectKind::DeleteTree { prefix, root } => {
            to.byte(DELETE_TREE);
            to.text(prefix.as_str());
            to.varint(root.get());
        }
        EffectKind::Rename {
            from,
            version,
            to: target,
            expected,
            write_id,
            inode,
            old_path,
            new_path,
        } => {
            to.byte(RENAME);
            to.text(from.as_str());
            write_version(to, version);
            to.text(target.as_str());
            to.option(expected.as_ref(), write_version);
            to.fixed128(write_id.get());
            to.varint(inode.get());
            to.text(old_path.as_str());
            to.text(new_path.as_str());
        }
        EffectKind::RenameTree(tree) => {
            to.byte(RENAME_TREE);
            to.text(tree.from.as_str());
            to.text(tree.to.as_str());
            to.varint(tree.root.get());
            to.fixed128(tree.write_id.get());
            to.text(tree.old_path.as_str());
            to.text(tree.new_path.as_str());
            to.option(tree.after.as_ref(), |to, after| to.text(after));
            to.varint(tree.moved);
        }
        EffectKind::LostFile {
            old_path,
            new_path,
            others,
        } => {
            to.byte(LOST_FILE);
            to.text(old_path.as_str());
            to.text(new_path.as_str());
            to.varint(*others);
        }
        EffectKind::PutMarker { key, dir, write_id } => {
            to.byte(PUT_MARKER);
            to.text(key.as_str());
            to.varint(dir.get());
            to.fixed128(write_id.get());
        }
    }
}

fn read_kind(from: &mut Reader<'_>) -> Result<EffectKind, RecordError> {
    Ok(match from.byte()? {
        DELETE => EffectKind::Delete {
            key: read_key(from)?,
            version: read_version(from)?,
        },
        DELETE_TREE => EffectKind::DeleteTree {
            prefix: read_key(from)?,
            root: InodeId::new(from.varint()?),
        },
        RENAME => EffectKind::Rename {
            from: read_key(from)?,
            version: read_version(from)?,
            to: read_key(from)?,
            expected: from.option(read_version)?,
            write_id: WriteId::new(from.fixed128()?),
            inode: InodeId::new(from.varint()?),
            old_path: read_path(from)?,
            new_path: read_path(from)?,
        },
        RENAME_TREE => EffectKind::RenameTree(TreeRename {
            from: read_key(from)?,
            to: read_key(from)?,
            root: InodeId::new(from.varint()?),
            write_id: WriteId::new(from.fixed128()?),
            old_path: read_path(from)?,
            new_path: read_path(from)?,
            after: from.option(|from| from.text("a name").map(str::to_owned))?,
            moved: from.varint()?,
        }),
        LOST_FILE => EffectKind::LostFile {
            old_path: read_path(from)?,
            new_path: read_path(from)?,
            others: from.varint()?,
        },
        PUT_MARKER => EffectKind::PutMarker {
            key: read_key(from)?,
            dir: InodeId::new(from.varint()?),
            write_id: WriteId::new(from.fixed128()?),
        },
        _ => return Err(RecordError::Range("the kind of an effect")),
    })
}

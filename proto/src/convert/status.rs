//! Protobuf conversions for file statuses, object versions, sources, guards and rejections.

use std::time::Duration;

use arustio_types::content::{Identity, MAX_IDENTITY};
use arustio_types::headers::MAX_STORAGE_CLASS_BYTES;
use arustio_types::meta::Guard;
use arustio_types::meta::bulk::FileClass;
use arustio_types::meta::command::Rejection;
use arustio_types::meta::status::{Content, FileKind, FileStatus, FreshnessInfo};
use arustio_types::{
    ContentId, FileId, InodeId, LogIndex, MountId, ObjectVersion, Source, Timestamp, WriteStamp,
};

use super::ConvertError;
use super::field::{
    MAX_TEXT_LEN, bits, block_size, check_length, enum_from_code, error_kind, key, message,
    optional, optional_path, path, replicas, target, text, timestamp, version, whole_micros,
    whole_millis,
};
use super::headers::decode_headers;
use crate::meta::v1 as wire;

const KINDS: [FileKind; 2] = [FileKind::File, FileKind::Directory];

impl From<&ObjectVersion> for wire::ObjectVersion {
    fn from(version: &ObjectVersion) -> Self {
        Self {
            identity: version.identity.as_str().to_owned(),
            version_id: version.version_id.clone(),
            stamp_modified: version.stamp.modified.map(Timestamp::millis),
            stamp_writer: version.stamp.writer,
            storage_class: version.storage_class.as_deref().map(str::to_owned),
        }
    }
}

impl TryFrom<wire::ObjectVersion> for ObjectVersion {
    type Error = ConvertError;
    fn try_from(version: wire::ObjectVersion) -> Result<Self, ConvertError> {
        check_length(version.identity.len(), MAX_IDENTITY, "version.identity")?;
        let version_id = version.version_id;
        let class_bytes = version.storage_class.as_ref().map_or(0, String::len);
        check_length(
            class_bytes,
            MAX_STORAGE_CLASS_BYTES,
            "version.storage_class",
        )?;
        Ok(Self {
            storage_class: version.storage_class.map(Into::into),
            identity: Identity::new(&version.identity),
            version_id: version_id
                .map(|id| text(id, MAX_IDENTITY, "version.version_id"))
                .transpose()?,
            stamp: WriteStamp {
                modified: version.stamp_modified.map(Timestamp::from_millis),
                writer: version.stamp_writer,
            },
        })
    }
}

impl From<&Source> for wire::Source {
    fn from(source: &Source) -> Self {
        Self {
            key: source.key.as_str().to_owned(),
            version: Some((&source.version).into()),
        }
    }
}

impl TryFrom<wire::Source> for Source {
    type Error = ConvertError;
    fn try_from(source: wire::Source) -> Result<Self, ConvertError> {
        Ok(Self {
            key: key(&source.key, "source.key")?,
            version: version(source.version, "source.version")?,
        })
    }
}

impl From<&FileStatus> for wire::FileStatus {
    fn from(status: &FileStatus) -> Self {
        Self {
            path: status.path.as_str().to_owned(),
            inode: status.inode.get(),
            kind: kind_code(status.kind),
            size: status.size,
            modified: status.modified.millis(),
            mode: status.mode,
            owner: status.owner.clone(),
            group: status.group.clone(),
            content: status.content_id().and_then(|content| bits(content.get())),
            block_size_log2: status.block_size.log2().into(),
            replicas: status.replicas.map(u32::from),
            source: status.source.as_ref().map(Into::into),
            mount: status.mount.map(MountId::get),
            mount_point: status.mount_point,
            loaded: status.loaded,
            time_unknown: status.time_unknown,
            changed_at: status.changed_at.get(),
            checked_at: status.checked_at.map(|at| at.millis()),
            freshness: status.freshness.as_ref().map(Into::into),
            target: status.target.clone(),
            id: (status.id != status.inode.into()).then_some(status.id.get()),
            changed: (status.changed != status.modified).then_some(status.changed.millis()),
            maybe_link: status.maybe_link,
            recorded_etag: status.recorded_etag.clone(),
            last_modified_offset: (status.last_modified.millis())
                .wrapping_sub(status.changed.millis()),
            headers: status.headers.as_deref().map(Into::into),
        }
    }
}

impl TryFrom<wire::FileStatus> for FileStatus {
    type Error = ConvertError;
    fn try_from(status: wire::FileStatus) -> Result<Self, ConvertError> {
        let mut converted = FileStatus::new(
            path(&status.path, "status.path")?,
            InodeId::new(status.inode),
            enum_from_code(status.kind, &KINDS, kind_code, "status.kind")?,
        );
        converted.size = status.size;
        converted.modified = timestamp(status.modified);
        converted.mode = status.mode;
        converted.owner = text(status.owner, MAX_TEXT_LEN, "status.owner")?;
        converted.group = text(status.group, MAX_TEXT_LEN, "status.group")?;
        converted.content = match status.content {
            Some(bits) => Content::Explicit(ContentId::new(bits.into())),
            None => Content::None,
        };
        converted.block_size = block_size(status.block_size_log2, "status.block_size")?;
        converted.replicas = replicas(status.replicas, "status.replicas")?;
        converted.source = optional(status.source)?;
        converted.mount = status.mount.map(MountId::new);
        converted.mount_point = status.mount_point;
        converted.loaded = status.loaded;
        converted.time_unknown = status.time_unknown;
        converted.changed_at = LogIndex::new(status.changed_at);
        converted.checked_at = status.checked_at.map(timestamp);
        converted.freshness = optional(status.freshness)?;
        converted.target = target(status.target, "status.target")?;
        converted.id = FileId::new(status.id.unwrap_or(status.inode));
        converted.changed = timestamp(status.changed.unwrap_or(status.modified));
        converted.maybe_link = status.maybe_link;
        let changed = converted.changed.millis();
        converted.last_modified = timestamp(changed.wrapping_add(status.last_modified_offset));
        converted.recorded_etag = (status.recorded_etag)
            .map(|etag| text(etag, MAX_IDENTITY, "status.recorded_etag"))
            .transpose()?;
        converted.headers = decode_headers(status.headers)?;
        Ok(converted)
    }
}

impl From<&FreshnessInfo> for wire::FreshnessInfo {
    fn from(freshness: &FreshnessInfo) -> Self {
        Self {
            interval: Some((&freshness.interval).into()),
            // Round up, so that cached metadata never appears fresher than it is.
            age_micros: freshness.age.map(whole_micros),
            listing_age_micros: freshness.listing_age.map(whole_micros),
            extended_interval_millis: freshness.extended_interval.map(whole_millis),
            bulk_classes: freshness.bulk.iter().map(|class| class.0.get()).collect(),
            refresh_ahead: freshness.refresh_ahead,
            dir: freshness.dir.map(InodeId::get),
            names_ttl: u64::try_from(freshness.names_ttl.as_millis()).unwrap_or(u64::MAX),
            append_delay: u64::try_from(freshness.append_delay.as_millis()).unwrap_or(u64::MAX),
            read_only: freshness.read_only,
        }
    }
}

impl TryFrom<wire::FreshnessInfo> for FreshnessInfo {
    type Error = ConvertError;
    fn try_from(freshness: wire::FreshnessInfo) -> Result<Self, ConvertError> {
        Ok(Self {
            interval: message(freshness.interval, "freshness.interval")?,
            bulk: (freshness.bulk_classes.into_iter())
                .filter_map(|hash| hash.try_into().ok().map(FileClass))
                .collect(),
            age: freshness.age_micros.map(Duration::from_micros),
            listing_age: freshness.listing_age_micros.map(Duration::from_micros),
            extended_interval: freshness
                .extended_interval_millis
                .map(Duration::from_millis),
            refresh_ahead: freshness.refresh_ahead,
            dir: freshness.dir.map(InodeId::new),
            names_ttl: Duration::from_millis(freshness.names_ttl),
            append_delay: Duration::from_millis(freshness.append_delay),
            read_only: freshness.read_only,
        })
    }
}

impl From<&Guard> for wire::Guard {
    fn from(guard: &Guard) -> Self {
        Self {
            path: guard.path.as_str().to_owned(),
            id: guard.id.get(),
        }
    }
}

impl TryFrom<wire::Guard> for Guard {
    type Error = ConvertError;
    fn try_from(guard: wire::Guard) -> Result<Self, ConvertError> {
        Ok(Self {
            path: path(&guard.path, "guard.path")?,
            id: FileId::new(guard.id),
        })
    }
}

impl From<&Rejection> for wire::Rejection {
    fn from(rejection: &Rejection) -> Self {
        Self {
            kind: rejection.kind.code(),
            path: rejection.path.as_ref().map(|path| path.as_str().to_owned()),
            message: rejection.message.clone(),
        }
    }
}

impl TryFrom<wire::Rejection> for Rejection {
    type Error = ConvertError;
    fn try_from(rejection: wire::Rejection) -> Result<Self, ConvertError> {
        Ok(Self {
            kind: error_kind(rejection.kind, "rejection.kind")?,
            path: optional_path(rejection.path.as_ref(), "rejection.path")?,
            message: text(rejection.message, MAX_TEXT_LEN, "rejection.message")?,
        })
    }
}

fn kind_code(kind: FileKind) -> i32 {
    let code = match kind {
        FileKind::File => wire::FileKind::File,
        FileKind::Directory => wire::FileKind::Directory,
    };
    code.into()
}

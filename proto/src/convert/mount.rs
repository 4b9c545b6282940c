//! Protobuf conversions for mounts, credentials and per-path settings.

use std::collections::BTreeMap;

use arustio_types::meta::credential::{Credential, SecretOptions};
use arustio_types::meta::mount::{MountCapabilities, MountEntry, MountSpec, WriteType};
use arustio_types::meta::setting::{Origin, PathConf, SyncInterval};
use arustio_types::{ByteSize, EffectId, InodeId, MountId};
use bytes::Bytes;

use super::ConvertError;
use super::field::{
    MAX_TEXT_LEN, check_length, enum_from_code, message, millis, optional, optional_block_size,
    optional_text, path, replicas, required, text,
};
use crate::meta::v1 as wire;

/// Maximum number of options of one mount.
const MAX_OPTIONS: usize = 256;

impl From<&MountSpec> for wire::MountSpec {
    fn from(spec: &MountSpec) -> Self {
        Self {
            path: spec.path.as_str().to_owned(),
            uri: spec.uri.clone(),
            options: spec.options.clone(),
            credential: Some((&spec.credential).into()),
            readonly: spec.readonly,
            capabilities: Some((&spec.capabilities).into()),
            bound_to: spec.bound_to.clone(),
        }
    }
}

impl TryFrom<wire::MountSpec> for MountSpec {
    type Error = ConvertError;
    fn try_from(spec: wire::MountSpec) -> Result<Self, ConvertError> {
        Ok(Self {
            path: path(&spec.path, "mount.path")?,
            uri: text(spec.uri, MAX_TEXT_LEN, "mount.uri")?,
            options: options(spec.options, "mount.options")?,
            credential: message(spec.credential, "mount.credential")?,
            readonly: spec.readonly,
            capabilities: message(spec.capabilities, "mount.capabilities")?,
            bound_to: optional_text(spec.bound_to, "mount.bound_to")?,
        })
    }
}

impl From<&MountEntry> for wire::MountEntry {
    fn from(entry: &MountEntry) -> Self {
        Self {
            id: entry.id.get(),
            generation: entry.generation,
            root: entry.root.get(),
            last_undone_move: entry.last_undone_move.get(),
            spec: Some((&entry.spec).into()),
        }
    }
}

impl TryFrom<wire::MountEntry> for MountEntry {
    type Error = ConvertError;
    fn try_from(entry: wire::MountEntry) -> Result<Self, ConvertError> {
        Ok(Self {
            id: MountId::new(entry.id),
            generation: entry.generation,
            root: InodeId::new(entry.root),
            last_undone_move: EffectId::new(entry.last_undone_move),
            spec: message(entry.spec, "mount.spec")?,
        })
    }
}

impl From<&MountCapabilities> for wire::MountCapabilities {
    fn from(capabilities: &MountCapabilities) -> Self {
        Self {
            create_only: capabilities.create_only,
            replace_if: capabilities.replace_if,
            complete_if: capabilities.complete_if,
            read_if: capabilities.read_if,
            copy_source_if: capabilities.copy_source_if,
            copy_dest_if: capabilities.copy_dest_if,
            delete_if: capabilities.delete_if,
            delete_denied: capabilities.delete_denied,
            sorts_listings: capabilities.sorts_listings,
            lists_deleted_prefixes: capabilities.lists_deleted_prefixes,
            unquoted_if_match: capabilities.unquoted_if_match,
            md5_part_etags: capabilities.md5_part_etags,
            trailing_checksums: capabilities.trailing_checksums,
            verifies_crc32c: capabilities.verifies_crc32c,
            probed: capabilities.probed,
            line: capabilities.line.clone(),
            warning: capabilities.warning.clone(),
        }
    }
}

impl TryFrom<wire::MountCapabilities> for MountCapabilities {
    type Error = ConvertError;
    fn try_from(capabilities: wire::MountCapabilities) -> Result<Self, ConvertError> {
        Ok(Self {
            create_only: capabilities.create_only,
            replace_if: capabilities.replace_if,
            complete_if: capabilities.complete_if,
            read_if: capabilities.read_if,
            copy_source_if: capabilities.copy_source_if,
            copy_dest_if: capabilities.copy_dest_if,
            delete_if: capabilities.delete_if,
            delete_denied: capabilities.delete_denied,
            sorts_listings: capabilities.sorts_listings,
            lists_deleted_prefixes: capabilities.lists_deleted_prefixes,
            unquoted_if_match: capabilities.unquoted_if_match,
            md5_part_etags: capabilities.md5_part_etags,
            trailing_checksums: capabilities.trailing_checksums,
            verifies_crc32c: capabilities.verifies_crc32c,
            probed: capabilities.probed,
            line: text(capabilities.line, MAX_TEXT_LEN, "capabilities.line")?,
            warning: text(capabilities.warning, MAX_TEXT_LEN, "capabilities.warning")?,
        })
    }
}

impl From<&Credential> for wire::Credential {
    fn from(credential: &Credential) -> Self {
        use wire::credential::{Kind, Missing, Provider};
        let kind = match credential {
            Credential::Provider => Kind::Provider(Provider {}),
            Credential::Clear(secrets) => Kind::Clear(secrets.into()),
            Credential::Sealed(sealed) => Kind::Sealed(Bytes::copy_from_slice(sealed)),
            Credential::Missing => Kind::Missing(Missing {}),
        };
        Self { kind: Some(kind) }
    }
}

impl TryFrom<wire::Credential> for Credential {
    type Error = ConvertError;
    fn try_from(credential: wire::Credential) -> Result<Self, ConvertError> {
        use wire::credential::Kind;
        Ok(match required(credential.kind, "credential")? {
            Kind::Provider(_) => Self::Provider,
            Kind::Missing(_) => Self::Missing,
            Kind::Clear(secrets) => Self::Clear(secrets.try_into()?),
            Kind::Sealed(sealed) => {
                check_length(
                    sealed.len(),
                    MAX_OPTIONS * MAX_TEXT_LEN,
                    "credential.sealed",
                )?;
                Self::Sealed(sealed.to_vec())
            }
        })
    }
}

impl From<&SecretOptions> for wire::ClearSecrets {
    fn from(secrets: &SecretOptions) -> Self {
        Self {
            values: secrets.reveal().clone(),
        }
    }
}

impl TryFrom<wire::ClearSecrets> for SecretOptions {
    type Error = ConvertError;
    fn try_from(secrets: wire::ClearSecrets) -> Result<Self, ConvertError> {
        options(secrets.values, "credential.clear").map(Self::new)
    }
}

impl From<&Origin> for wire::ConfOrigin {
    fn from(origin: &Origin) -> Self {
        Self {
            key: origin.key.clone(),
            path: origin.path.as_str().to_owned(),
        }
    }
}

impl TryFrom<wire::ConfOrigin> for Origin {
    type Error = ConvertError;
    fn try_from(origin: wire::ConfOrigin) -> Result<Self, ConvertError> {
        Ok(Self {
            key: text(origin.key, MAX_TEXT_LEN, "origin.key")?,
            path: path(&origin.path, "origin.path")?,
        })
    }
}

impl From<&PathConf> for wire::PathConf {
    fn from(conf: &PathConf) -> Self {
        Self {
            write_type: conf.write_type.map_or(0, write_type_code),
            async_through: conf.write_type == Some(WriteType::AsyncThrough),
            sync_interval: conf.sync_interval.as_ref().map(Into::into),
            block_size_log2: conf.block_size.map(|size| u32::from(size.log2())),
            names_ttl: conf.names_ttl.and_then(millis),
            append_delay: conf.append_delay.and_then(millis),
            cache_prefetch: conf.cache_prefetch,
            cache_quota: conf.cache_quota.map(ByteSize::get),
            cache_replicas: conf.cache_replicas.map(u32::from),
        }
    }
}

impl TryFrom<wire::PathConf> for PathConf {
    type Error = ConvertError;
    fn try_from(conf: wire::PathConf) -> Result<Self, ConvertError> {
        Ok(Self {
            write_type: match optional_write_type(conf.write_type, "conf.write_type")? {
                Some(WriteType::CacheThrough) if conf.async_through => {
                    Some(WriteType::AsyncThrough)
                }
                write_type => write_type,
            },
            sync_interval: optional(conf.sync_interval)?,
            block_size: optional_block_size(conf.block_size_log2, "conf.block_size")?,
            names_ttl: conf.names_ttl.map(Into::into),
            append_delay: conf.append_delay.map(Into::into),
            cache_prefetch: conf.cache_prefetch,
            cache_quota: conf.cache_quota.map(ByteSize),
            cache_replicas: replicas(conf.cache_replicas, "conf.cache_replicas")?,
        })
    }
}

impl From<&SyncInterval> for wire::SyncInterval {
    fn from(interval: &SyncInterval) -> Self {
        use wire::sync_interval::{Kind, Never};
        let kind = match interval {
            SyncInterval::Every(every) => millis(*every).map(Kind::Every),
            SyncInterval::Never => Some(Kind::Never(Never {})),
        };
        Self { kind }
    }
}

impl TryFrom<wire::SyncInterval> for SyncInterval {
    type Error = ConvertError;
    fn try_from(interval: wire::SyncInterval) -> Result<Self, ConvertError> {
        use wire::sync_interval::Kind;
        Ok(match required(interval.kind, "conf.sync_interval")? {
            Kind::Every(every) => Self::Every(every.into()),
            Kind::Never(_) => Self::Never,
        })
    }
}

pub(super) fn write_type_code(write_type: WriteType) -> i32 {
    let code = match write_type {
        WriteType::Through => wire::WriteType::Through,
        // The two write data in the same way. Only a path's settings distinguish them.
        WriteType::CacheThrough | WriteType::AsyncThrough => wire::WriteType::CacheThrough,
    };
    code.into()
}

pub(super) fn optional_write_type(
    code: i32,
    field: &'static str,
) -> Result<Option<WriteType>, ConvertError> {
    match code {
        0 => Ok(None),
        _ => enum_from_code(code, &WriteType::ALL, write_type_code, field).map(Some),
    }
}

pub(super) fn write_type(code: i32, field: &'static str) -> Result<WriteType, ConvertError> {
    required(optional_write_type(code, field)?, field)
}

fn options(
    values: BTreeMap<String, String>,
    field: &'static str,
) -> Result<BTreeMap<String, String>, ConvertError> {
    check_length(values.len(), MAX_OPTIONS, field)?;
    for (key, value) in &values {
        check_length(key.len(), MAX_TEXT_LEN, field)?;
        check_length(value.len(), MAX_TEXT_LEN, field)?;
    }
    Ok(values)
}

//! Conversions for the requests and responses of the store access service.

use std::time::Duration;

use arustio_types::meta::Rejection;
use arustio_types::meta::store_access::{
    IssuedCredential, ListingHint, PresignedRead, RefreshReport, RefreshRequest, RefreshScope,
    StoreAccessMode, SyncedKeys, UnusableKey, UnusableObject, WriteAccess,
};
use arustio_types::path::MAX_PATH;
use arustio_types::{MountId, Source};

use super::field::{
    check_length, enum_from_code, limit, message, optional, path, required, text, timestamp,
    whole_micros, whole_millis, wire_limit,
};
use super::{ConvertError, MAX_REQUESTS_PER_BATCH};
use crate::meta::v1 as wire;

/// Maximum length of a presigned URL, in bytes. It holds an encoded key and a session token.
const MAX_URL_BYTES: usize = 32 << 10;

pub(super) fn mode_code(mode: StoreAccessMode) -> i32 {
    match mode {
        StoreAccessMode::Direct => wire::StoreAccessMode::Direct,
        StoreAccessMode::Issued => wire::StoreAccessMode::Issued,
        StoreAccessMode::Reader => wire::StoreAccessMode::Reader,
    }
    .into()
}

pub(super) fn mode_from_code(code: i32) -> Result<StoreAccessMode, ConvertError> {
    use StoreAccessMode::{Direct, Issued, Reader};
    enum_from_code(
        code,
        &[Direct, Issued, Reader],
        mode_code,
        "opened_mount.mode",
    )
}

fn write_access_code(access: WriteAccess) -> i32 {
    match access {
        WriteAccess::Temporary => wire::WriteAccess::Temporary,
        WriteAccess::MountCredentials => wire::WriteAccess::MountCredentials,
        WriteAccess::OwnCredentials => wire::WriteAccess::OwnCredentials,
    }
    .into()
}

/// Encodes a request to sign reads of `objects`.
pub fn encode_objects(objects: &[(MountId, Source)]) -> wire::SignReadsRequest {
    let encode = |(mount, source): &(MountId, Source)| wire::ObjectToSign {
        mount: mount.get(),
        source: Some(source.into()),
    };
    wire::SignReadsRequest {
        objects: objects.iter().map(encode).collect(),
    }
}

/// Decodes a request to sign reads.
///
/// # Errors
/// Fails if an object is invalid, or if there are more than [`MAX_REQUESTS_PER_BATCH`].
pub fn decode_objects(
    request: wire::SignReadsRequest,
) -> Result<Vec<(MountId, Source)>, ConvertError> {
    check_length(request.objects.len(), MAX_REQUESTS_PER_BATCH, "objects")?;
    let decode = |object: wire::ObjectToSign| {
        let source = message(object.source, "object.source")?;
        Ok((MountId::new(object.mount), source))
    };
    request.objects.into_iter().map(decode).collect()
}

impl From<Result<PresignedRead, Rejection>> for wire::SignReadResult {
    fn from(result: Result<PresignedRead, Rejection>) -> Self {
        use wire::sign_read_result::Kind;
        let kind = match result {
            Ok(signed) => Kind::Signed(wire::PresignedRead {
                url: signed.url,
                valid_millis: whole_millis(signed.valid_for),
            }),
            Err(rejection) => Kind::Rejected((&rejection).into()),
        };
        Self { kind: Some(kind) }
    }
}

impl TryFrom<wire::SignReadResult> for Result<PresignedRead, Rejection> {
    type Error = ConvertError;
    fn try_from(result: wire::SignReadResult) -> Result<Self, ConvertError> {
        use wire::sign_read_result::Kind;
        Ok(match required(result.kind, "result")? {
            Kind::Signed(signed) => Ok(PresignedRead {
                url: text(signed.url, MAX_URL_BYTES, "signed.url")?,
                valid_for: Duration::from_millis(signed.valid_millis),
            }),
            Kind::Rejected(rejection) => Err(rejection.try_into()?),
        })
    }
}

impl From<&RefreshRequest> for wire::RefreshRequest {
    fn from(request: &RefreshRequest) -> Self {
        use wire::refresh_request::Scope;
        let scope = match request.scope {
            RefreshScope::ExpiredEntry => Scope::ForceEntry(false),
            RefreshScope::Entry => Scope::ForceEntry(true),
            RefreshScope::Link(following) => Scope::FollowingLinks(following),
            RefreshScope::Headers => Scope::Headers(true),
            RefreshScope::File => Scope::File(true),
            RefreshScope::Directory(age) => Scope::DirectoryMaxAgeMillis(whole_millis(age)),
            RefreshScope::Tree(age) => Scope::TreeMaxAgeMillis(whole_millis(age)),
            RefreshScope::Keys {
                limit,
                is_recursive,
            } => Scope::Keys(wire::KeysScope {
                limit: wire_limit(limit),
                recursive: is_recursive,
            }),
        };
        Self {
            id: request.id,
            walk_depth: request.hint.walk_depth.map(wire_limit),
            name_prefix: request.hint.name_prefix.clone(),
            elapsed_micros: whole_micros(request.hint.elapsed),
            since: request.hint.since.map(Into::into),
            start_after: request.hint.start_after.clone(),
            max_pages: request.hint.max_pages.map(wire_limit),
            mount: request.mount.get(),
            path: request.path.as_str().to_owned(),
            scope: Some(scope),
        }
    }
}

impl TryFrom<wire::RefreshRequest> for RefreshRequest {
    type Error = ConvertError;
    fn try_from(request: wire::RefreshRequest) -> Result<Self, ConvertError> {
        use wire::refresh_request::Scope;
        let age = Duration::from_millis;
        let scope = match required(request.scope, "refresh.scope")? {
            Scope::ForceEntry(false) => RefreshScope::ExpiredEntry,
            Scope::ForceEntry(true) => RefreshScope::Entry,
            Scope::FollowingLinks(following) => RefreshScope::Link(following),
            Scope::Headers(_) => RefreshScope::Headers,
            Scope::File(_) => RefreshScope::File,
            Scope::DirectoryMaxAgeMillis(millis) => RefreshScope::Directory(age(millis)),
            Scope::TreeMaxAgeMillis(millis) => RefreshScope::Tree(age(millis)),
            Scope::Keys(keys) => RefreshScope::Keys {
                limit: limit(keys.limit),
                is_recursive: keys.recursive,
            },
        };
        Ok(Self {
            id: request.id,
            hint: ListingHint {
                walk_depth: request.walk_depth.map(limit),
                name_prefix: text(request.name_prefix, MAX_PATH, "refresh.name_prefix")?,
                elapsed: Duration::from_micros(request.elapsed_micros),
                since: request.since.map(Into::into),
                start_after: text(request.start_after, MAX_PATH, "refresh.start_after")?,
                max_pages: request.max_pages.map(limit),
            },
            mount: MountId::new(request.mount),
            path: path(&request.path, "refresh.path")?,
            scope,
        })
    }
}

impl From<SyncedKeys> for wire::SyncedKeys {
    fn from(keys: SyncedKeys) -> Self {
        let unusable = |UnusableKey { key, object }| wire::UnusableKey {
            key,
            size: object.as_ref().map(|it| it.size),
            modified: object.as_ref().map_or(0, |it| it.modified.millis()),
            etag: object.map(|it| it.etag).unwrap_or_default(),
        };
        Self {
            end: keys.end,
            recursive: keys.is_recursive,
            deferred: keys.deferred.iter().map(ToString::to_string).collect(),
            unusable: keys.unusable.into_iter().map(unusable).collect(),
        }
    }
}

impl TryFrom<wire::SyncedKeys> for SyncedKeys {
    type Error = ConvertError;
    fn try_from(keys: wire::SyncedKeys) -> Result<Self, ConvertError> {
        let unusable = |it: wire::UnusableKey| UnusableKey {
            key: it.key,
            object: it.size.map(|size| UnusableObject {
                size,
                etag: it.etag,
                modified: timestamp(it.modified),
            }),
        };
        let deferred = keys.deferred.iter().map(|dir| path(dir, "keys.deferred"));
        Ok(Self {
            end: keys.end,
            is_recursive: keys.recursive,
            deferred: deferred.collect::<Result<_, _>>()?,
            unusable: keys.unusable.into_iter().map(unusable).collect(),
        })
    }
}

impl From<Option<Result<RefreshReport, Rejection>>> for wire::RefreshResponse {
    fn from(result: Option<Result<RefreshReport, Rejection>>) -> Self {
        use wire::refresh_response::Kind;
        let kind = result.map(|result| match result {
            Ok(report) => Kind::Finished(wire::RefreshReport {
                exists: report.exists,
                added: report.added,
                changed: report.changed,
                removed: report.removed,
                directories: report.directories,
                unusable: report.unusable,
                status: report.status.as_deref().map(Into::into),
                keys: report.keys.map(Into::into),
                since: report.since.map(Into::into),
            }),
            Err(rejection) => Kind::Rejected((&rejection).into()),
        });
        Self { kind }
    }
}

/// Decodes the result of a refresh, which is `None` if the refresh has not finished.
///
/// # Errors
/// Fails if the response has an invalid rejection.
pub fn decode_refresh_result(
    response: wire::RefreshResponse,
) -> Result<Option<Result<RefreshReport, Rejection>>, ConvertError> {
    use wire::refresh_response::Kind;
    Ok(match response.kind {
        None => None,
        Some(Kind::Finished(report)) => Some(Ok(RefreshReport {
            exists: report.exists,
            added: report.added,
            changed: report.changed,
            removed: report.removed,
            directories: report.directories,
            unusable: report.unusable,
            status: optional(report.status)?.map(Box::new),
            keys: optional(report.keys)?,
            since: report.since.map(Into::into),
        })),
        Some(Kind::Rejected(rejection)) => Some(Err(rejection.try_into()?)),
    })
}

impl From<Result<IssuedCredential, Rejection>> for wire::IssueCredentialResponse {
    fn from(result: Result<IssuedCredential, Rejection>) -> Self {
        use wire::issue_credential_response::Kind;
        let kind = match result {
            Ok(issued) => Kind::Issued(wire::IssuedCredential {
                secrets: Some((&issued.secrets).into()),
                serial: issued.serial,
                renew_after_millis: whole_millis(issued.renew_after),
            }),
            Err(rejection) => Kind::Rejected((&rejection).into()),
        };
        Self { kind: Some(kind) }
    }
}

impl TryFrom<wire::IssueCredentialResponse> for Result<IssuedCredential, Rejection> {
    type Error = ConvertError;
    fn try_from(response: wire::IssueCredentialResponse) -> Result<Self, ConvertError> {
        use wire::issue_credential_response::Kind;
        Ok(match required(response.kind, "result")? {
            Kind::Issued(issued) => Ok(IssuedCredential {
                secrets: message(issued.secrets, "issued.secrets")?,
                serial: issued.serial,
                renew_after: Duration::from_millis(issued.renew_after_millis),
            }),
            Kind::Rejected(rejection) => Err(rejection.try_into()?),
        })
    }
}

impl From<Result<WriteAccess, Rejection>> for wire::GetWriteAccessResponse {
    fn from(result: Result<WriteAccess, Rejection>) -> Self {
        use wire::get_write_access_response::Kind;
        let kind = match result {
            Ok(access) => Kind::Access(write_access_code(access)),
            Err(rejection) => Kind::Rejected((&rejection).into()),
        };
        Self { kind: Some(kind) }
    }
}

impl TryFrom<wire::GetWriteAccessResponse> for Result<WriteAccess, Rejection> {
    type Error = ConvertError;
    fn try_from(response: wire::GetWriteAccessResponse) -> Result<Self, ConvertError> {
        use WriteAccess::{MountCredentials, OwnCredentials, Temporary};
        use wire::get_write_access_response::Kind;
        let accesses = [Temporary, MountCredentials, OwnCredentials];
        Ok(match required(response.kind, "result")? {
            Kind::Access(code) => Ok(enum_from_code(
                code,
                &accesses,
                write_access_code,
                "access",
            )?),
            Kind::Rejected(rejection) => Err(rejection.try_into()?),
        })
    }
}

//! The stored form of a file's HTTP headers and user metadata.
//!
//! Most files have only a common content type, which is stored as a number. Everything else stays
//! encoded until a query requests the headers, so that listings and other queries do not parse it.

use arustio_proto::convert::ConvertError;
use arustio_proto::meta::v1 as wire;
use arustio_types::ObjectHeaders;
use prost::Message as _;

/// The value of `code` for headers that are not recorded.
const UNKNOWN: u32 = 0;
/// The value of `code` if the content type is absent or not one of the [`COMMON_TYPES`].
const OTHER_TYPE: u32 = 1;
/// The value of `code` for the first of the [`COMMON_TYPES`].
const FIRST_COMMON_TYPE: u32 = 2;
/// The content types that are stored as their position. This list is part of the record format, so
/// it can only be appended to, and only at a new feature level.
const COMMON_TYPES: &[&str] = &[
    "application/octet-stream",
    "binary/octet-stream",
    "application/gzip",
    "application/java-archive",
    "application/javascript",
    "application/json",
    "application/msword",
    "application/pdf",
    "application/rtf",
    "application/toml",
    "application/vnd.apache.arrow.file",
    "application/vnd.apache.parquet",
    "application/vnd.ms-excel",
    "application/vnd.ms-powerpoint",
    "application/vnd.openxmlformats-officedocument.presentationml.presentation",
    "application/vnd.openxmlformats-officedocument.spreadsheetml.sheet",
    "application/vnd.openxmlformats-officedocument.wordprocessingml.document",
    "application/wasm",
    "application/x-7z-compressed",
    "application/x-bzip2",
    "application/x-compressed",
    "application/x-gzip",
    "application/x-netcdf",
    "application/x-sh",
    "application/x-sql",
    "application/x-tar",
    "application/x-www-form-urlencoded",
    "application/x-xz",
    "application/xml",
    "application/yaml",
    "application/zip",
    "application/zstd",
    "audio/flac",
    "audio/m4a",
    "audio/mpeg",
    "audio/ogg",
    "audio/wav",
    "audio/x-wav",
    "font/woff2",
    "image/avif",
    "image/bmp",
    "image/gif",
    "image/heic",
    "image/jpeg",
    "image/png",
    "image/svg+xml",
    "image/tiff",
    "image/webp",
    "image/x-icon",
    "text/css",
    "text/csv",
    "text/html",
    "text/javascript",
    "text/markdown",
    "text/plain",
    "text/tab-separated-values",
    "text/x-python",
    "text/x-rust",
    "text/x-toml",
    "text/x-yaml",
    "text/xml",
    "video/mp4",
    "video/mpeg",
    "video/quicktime",
    "video/webm",
    "video/x-matroska",
    "video/x-msvideo",
    "text/plain; charset=utf-8",
];

/// The headers in a file's record. The default value means that they are unknown.
#[derive(Debug, Clone, PartialEq, Eq, Default)]
pub struct PackedHeaders {
    pub(super) code: u32,
    /// The encoded message with the headers that `code` does not represent.
    pub(super) rest: Vec<u8>,
}

impl PackedHeaders {
    /// Packs `headers`, where `None` means that they are unknown.
    pub fn new(headers: Option<&ObjectHeaders>) -> Self {
        let Some(mut rest) = headers.map(wire::ObjectHeaders::from) else {
            return Self::default();
        };
        let mut common = COMMON_TYPES.iter().zip(FIRST_COMMON_TYPE..);
        let common = common.find(|(name, _)| rest.content_type.as_deref() == Some(**name));
        rest.content_type.take_if(|_| common.is_some());
        Self {
            code: common.map_or(OTHER_TYPE, |(_, code)| code),
            rest: rest.encode_to_vec(),
        }
    }

    /// Returns whether the headers are recorded.
    pub fn is_known(&self) -> bool {
        self.code != UNKNOWN
    }

    /// Returns the headers, or `None` if they are unknown. Fails if the record is corrupt.
    pub fn unpack(&self) -> Result<Option<ObjectHeaders>, ConvertError> {
        if !self.is_known() {
            return Ok(None);
        }
        let what = "the headers of a file";
        let mut headers = wire::ObjectHeaders::decode(&*self.rest)
            .map_err(|source| ConvertError::Decode { what, source })?;
        if let Some(index) = self.code.checked_sub(FIRST_COMMON_TYPE) {
            let name = COMMON_TYPES
                .get(index as usize)
                .ok_or(ConvertError::Value {
                    field: "headers_code",
                    value: self.code.into(),
                })?;
            headers.content_type = Some((*name).to_owned());
        }
        headers.try_into().map(Some)
    }
}

#[cfg(test)]
mod tests {
    use super::super::inode::StoredInode;
    use super::*;

    fn of_type(content_type: Option<&str>) -> ObjectHeaders {
        ObjectHeaders {
            content_type: content_type.map(str::to_owned),
            ..ObjectHeaders::default()
        }
    }

    #[test]
    fn default_headers_add_three_bytes_to_a_record() {
        for content_type in COMMON_TYPES.iter().copied().map(Some).chain([None]) {
            let packed = PackedHeaders::new(Some(&of_type(content_type)));
            assert_eq!(packed.unpack(), Ok(Some(of_type(content_type))));
            let stored = StoredInode {
                headers_code: packed.code,
                headers_rest: packed.rest,
                ..StoredInode::default()
            };
            assert_eq!(stored.encoded_len(), 3, "{content_type:?}");
        }
    }

    #[test]
    fn the_stored_form_of_headers_is_stable() {
        let pack = |name| PackedHeaders::new(Some(&of_type(Some(name))));
        assert_eq!(pack("application/octet-stream").code, 2);
        assert_eq!(pack("text/plain; charset=utf-8").code, 69);
        let other = pack("a/b");
        assert_eq!((other.code, &*other.rest), (1, &b"\n\x03a/b"[..]));
        assert_eq!(PackedHeaders::new(None).unpack(), Ok(None));
        assert!(PackedHeaders { code: 70, ..other }.unpack().is_err());
    }
}

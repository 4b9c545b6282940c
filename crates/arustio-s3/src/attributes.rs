//! The tags, encryption, storage class and checksum of an object, in requests and responses.
//!
//! The store decides which values are valid. Only the limits that S3 documents are checked here, so
//! that such a request fails before its body is transferred.

use arustio_client::{
    ChecksumAlgorithm, CreateOptions, Encryption, FileStatus, ObjectChecksum, ObjectHeaders,
    ObjectTags, StorageAttributes, StorageOptions, UploadOptions,
};
use http::{HeaderMap, HeaderValue};
use percent_encoding::percent_decode_str;
use s3s::dto::Metadata;
use s3s::{S3Result, s3_error};

use crate::context::Context;
use crate::object;
use crate::payload::bad_request;
use crate::screen::header;

const CLASS_HEADER: &str = "x-amz-storage-class";
/// The maximum number of tags of an object, as in S3.
const MAX_TAGS: usize = 10;
/// The maximum length of a tag's key in characters, as in S3.
const MAX_TAG_KEY_CHARS: usize = 128;
/// The maximum length of a tag's value in characters, as in S3.
const MAX_TAG_VALUE_CHARS: usize = 256;

/// Everything except the data that a request sets on a new object.
#[derive(Debug, Clone)]
pub(crate) struct NewObject {
    pub(crate) headers: ObjectHeaders,
    pub(crate) tags: ObjectTags,
    pub(crate) storage: StorageOptions,
}

impl NewObject {
    /// Parses the headers of a request. `metadata` is its decoded `x-amz-meta-*` headers.
    pub(crate) fn from_request(request: &HeaderMap, metadata: Option<Metadata>) -> S3Result<Self> {
        Ok(Self {
            headers: object::requested_headers(request, metadata)?,
            tags: requested_tags(request)?,
            storage: requested_storage(request)?,
        })
    }

    /// Adds the attributes to `options`, with the checksum of the body, which must have been read.
    pub(crate) fn create_options(
        &self,
        context: &Context,
        options: CreateOptions,
    ) -> CreateOptions {
        let storage = StorageOptions {
            checksum: body_checksum(context),
            ..self.storage.clone()
        };
        let options = options.headers(self.headers.clone());
        options.tags(self.tags.clone()).storage(storage)
    }

    /// Returns the options of an upload that creates the object.
    pub(crate) fn upload_options(self) -> UploadOptions {
        let options = UploadOptions::new().headers(self.headers);
        options.tags(self.tags).storage(self.storage)
    }

    /// Returns the options of an upload whose only part is the body of `request`. A store can hold a
    /// CRC of that body, but would hold any other checksum only as a composite one.
    pub(crate) fn single_part_options(mut self, request: &HeaderMap) -> UploadOptions {
        let trailer = header(request, "x-amz-trailer").unwrap_or_default().trim();
        let is_declared = |it: &ChecksumAlgorithm| {
            request.contains_key(it.header()) || trailer.eq_ignore_ascii_case(it.header())
        };
        let algorithm = ChecksumAlgorithm::ALL.into_iter().find(is_declared);
        self.storage.checksum_algorithm = algorithm.filter(|it| it.is_crc());
        self.storage.full_object_checksum = true;
        self.upload_options()
    }
}

/// Returns the checksum that the request's body has matched, once it has been read.
pub(crate) fn body_checksum(context: &Context) -> Option<ObjectChecksum> {
    let verified = context.exchange.checksums.get()?;
    ObjectChecksum::from_headers(|name| header(verified, name))
}

/// Returns the encryption, storage class and checksum algorithm that a request selects.
pub(crate) fn requested_storage(request: &HeaderMap) -> S3Result<StorageOptions> {
    let text = |name: &str| header(request, name).filter(|value| !value.is_empty());
    let encryption = Encryption::from_headers(text);
    let [algorithm, key_id, context, bucket_key] = Encryption::HEADERS;
    let is_unreadable =
        |name: &&str| request.contains_key(*name) && header(request, name).is_none();
    if let Some(name) =
        (Encryption::HEADERS.iter().chain(&[CLASS_HEADER]).copied()).find(is_unreadable)
    {
        return Err(s3_error!(InvalidArgument, "{name} is not valid text"));
    }
    let needs_kms = text(key_id).or(text(context)).is_some();
    if needs_kms && !encryption.as_ref().is_some_and(Encryption::is_kms) {
        return Err(s3_error!(
            InvalidArgument,
            "a KMS key or context needs the header {algorithm}: aws:kms"
        ));
    }
    if encryption.is_none() && text(bucket_key).is_some_and(|it| it.eq_ignore_ascii_case("true")) {
        return Err(s3_error!(
            NotImplemented,
            "a bucket key needs the header {algorithm}: aws:kms"
        ));
    }
    Ok(StorageOptions {
        encryption,
        class: text(CLASS_HEADER).map(str::to_owned),
        checksum_algorithm: text("x-amz-checksum-algorithm").and_then(ChecksumAlgorithm::from_name),
        full_object_checksum: text("x-amz-checksum-type") == Some("FULL_OBJECT"),
        ..StorageOptions::default()
    })
}

/// Decodes the `x-amz-tagging` header of a request.
pub(crate) fn requested_tags(request: &HeaderMap) -> S3Result<ObjectTags> {
    let not_utf8 = |_| s3_error!(InvalidTag, "a tag is not valid UTF-8");
    let decode = |text: &str| -> S3Result<String> {
        let text = text.replace('+', " ");
        let decoded = percent_decode_str(&text).decode_utf8();
        Ok(decoded.map_err(not_utf8)?.into_owned())
    };
    let value = request.get("x-amz-tagging").map(HeaderValue::as_bytes);
    let value = str::from_utf8(value.unwrap_or_default()).map_err(not_utf8)?;
    let pairs = value.split('&').filter(|pair| !pair.is_empty());
    let pairs = pairs.map(|pair| pair.split_once('=').unwrap_or((pair, "")));
    let pairs = pairs.map(|(key, value)| Ok((decode(key)?, decode(value)?)));
    checked_tags(pairs.collect::<S3Result<_>>()?)
}

/// Returns `pairs` as tags. Fails with S3's error if they exceed its limits.
pub(crate) fn checked_tags(pairs: Vec<(String, String)>) -> S3Result<ObjectTags> {
    if pairs.len() > MAX_TAGS {
        let message = format!("an object can have at most {MAX_TAGS} tags");
        return Err(bad_request("BadRequest", message));
    }
    let mut tags = ObjectTags::new();
    for (key, value) in pairs {
        if !(1..=MAX_TAG_KEY_CHARS).contains(&key.chars().count())
            || value.chars().count() > MAX_TAG_VALUE_CHARS
            || key.chars().chain(value.chars()).any(char::is_control)
        {
            return Err(s3_error!(
                InvalidTag,
                "a tag needs a key of 1 to {MAX_TAG_KEY_CHARS} printable characters, and a value \
                 of at most {MAX_TAG_VALUE_CHARS}"
            ));
        }
        if tags.insert(key, value).is_some() {
            return Err(s3_error!(InvalidTag, "two tags have the same key"));
        }
    }
    Ok(tags)
}

/// Returns what the store has reported about an object, if `status` has its headers.
pub(crate) fn stored(status: &FileStatus) -> Option<&StorageAttributes> {
    Some(&status.headers.as_ref()?.storage)
}

/// Returns the storage class of an object, or `None` for `STANDARD`.
pub(crate) fn storage_class(status: &FileStatus) -> Option<&str> {
    status.source.as_ref()?.version.storage_class.as_deref()
}

/// Adds the encryption to the response of a request that has written an object or a part.
pub(crate) fn report_encryption(context: &Context, encryption: Option<&Encryption>) {
    let mut headers = HeaderMap::new();
    for (name, value) in encryption.into_iter().flat_map(Encryption::to_headers) {
        insert(&mut headers, name, value);
    }
    context.exchange.encryption.get_or_init(|| headers);
}

/// Adds the encryption of the object in `status` to the response of the request that has written it.
pub(crate) fn report_written(context: &Context, status: &FileStatus) {
    let encryption = stored(status).and_then(|it| it.encryption.as_ref());
    report_encryption(context, encryption);
}

/// Adds the encryption, storage class and number of tags of an object to the response to a read.
pub(crate) fn describe(status: &FileStatus, response: &mut HeaderMap) {
    if let Some(class) = storage_class(status) {
        insert(response, CLASS_HEADER, class);
    }
    let Some(stored) = stored(status) else { return };
    for (name, value) in stored.encryption.iter().flat_map(Encryption::to_headers) {
        insert(response, name, value);
    }
    if stored.tag_count > 0 {
        response.insert("x-amz-tagging-count", stored.tag_count.into());
    }
}

/// Returns whether a read requests the object's checksum.
pub(crate) fn requests_checksum(request: &HeaderMap) -> bool {
    header(request, "x-amz-checksum-mode") == Some("ENABLED")
}

/// Adds the checksum of an object to the response to a read of all its bytes.
pub(crate) fn describe_checksum(status: &FileStatus, response: &mut HeaderMap) {
    if let Some(checksum) = stored(status).and_then(|it| it.checksum.as_ref()) {
        insert(response, checksum.algorithm.header(), &checksum.value);
        insert(response, "x-amz-checksum-type", checksum_type(checksum));
    }
}

/// Returns the type of `checksum` in the S3 API.
pub(crate) fn checksum_type(checksum: &ObjectChecksum) -> &'static str {
    if checksum.is_composite() {
        "COMPOSITE"
    } else {
        "FULL_OBJECT"
    }
}

fn insert(headers: &mut HeaderMap, name: &'static str, value: &str) {
    if let Ok(value) = HeaderValue::from_str(value) {
        headers.insert(name, value);
    }
}

/// Returns an XML element of s3s with the checksum in `storage`, an `Option<&StorageAttributes>`.
macro_rules! with_checksum {
    ($element:expr, $storage:expr) => {{
        use arustio_client::ChecksumAlgorithm as Algorithm;
        let storage: Option<&arustio_client::StorageAttributes> = $storage;
        let mut element = $element;
        if let Some(checksum) = storage.and_then(|it| it.checksum.as_ref()) {
            let field = match checksum.algorithm {
                Algorithm::Crc32 => &mut element.checksum_crc32,
                Algorithm::Crc32c => &mut element.checksum_crc32c,
                Algorithm::Crc64Nvme => &mut element.checksum_crc64nvme,
                Algorithm::Sha1 => &mut element.checksum_sha1,
                Algorithm::Sha256 => &mut element.checksum_sha256,
            };
            *field = Some(checksum.value.clone());
        }
        element
    }};
}
pub(crate) use with_checksum;

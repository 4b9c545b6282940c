//! Helpers that convert and validate single fields: IDs, paths, durations, strings and lists.
//!
//! Every field received from a peer goes through one of these, so the result is either a valid
//! value or a typed error that identifies the field.

use std::time::Duration;

use arustio_types::path::check_target;
use arustio_types::placement::MAX_REPLICAS;
use arustio_types::{
    BlockSize, ContentId, ErrorKind, FsPath, ObjectVersion, Timestamp, UfsKey, WriteId, content,
};

use super::ConvertError;
use crate::common::v1 as common;
use crate::meta::v1 as wire;

/// Default length limit for strings such as URIs, messages and options, in bytes.
pub(super) const MAX_TEXT_LEN: usize = 64 * 1024;
/// Default limit on the number of elements in a list.
pub(super) const MAX_LIST_LEN: usize = 1 << 20;

pub(super) type Result<T> = std::result::Result<T, ConvertError>;

pub(super) fn required<T>(value: Option<T>, field: &'static str) -> Result<T> {
    value.ok_or(ConvertError::Missing { field })
}

/// Converts a required message field. Fails if it is missing or invalid.
pub(super) fn message<W, T>(value: Option<W>, field: &'static str) -> Result<T>
where
    T: TryFrom<W, Error = ConvertError>,
{
    required(value, field)?.try_into()
}

/// Converts an optional message field.
pub(super) fn optional<W, T>(value: Option<W>) -> Result<Option<T>>
where
    T: TryFrom<W, Error = ConvertError>,
{
    value.map(T::try_from).transpose()
}

/// Converts a list of messages. Fails if it has more than `limit` elements or one is invalid.
pub(super) fn list<W, T>(values: Vec<W>, limit: usize, field: &'static str) -> Result<Vec<T>>
where
    T: TryFrom<W, Error = ConvertError>,
{
    check_length(values.len(), limit, field)?;
    values.into_iter().map(T::try_from).collect()
}

/// Converts each value to its protobuf message.
pub(super) fn messages<'a, T, W>(values: &'a [T]) -> Vec<W>
where
    W: From<&'a T>,
{
    values.iter().map(W::from).collect()
}

pub(super) fn check_length(length: usize, limit: usize, field: &'static str) -> Result<()> {
    if length > limit {
        return Err(ConvertError::TooLong {
            field,
            length,
            limit,
        });
    }
    Ok(())
}

pub(super) fn text(value: String, limit: usize, field: &'static str) -> Result<String> {
    check_length(value.len(), limit, field)?;
    Ok(value)
}

pub(super) fn optional_text(value: Option<String>, field: &'static str) -> Result<Option<String>> {
    value
        .map(|value| text(value, MAX_TEXT_LEN, field))
        .transpose()
}

pub(super) fn texts(values: Vec<String>, limit: usize, field: &'static str) -> Result<Vec<String>> {
    check_length(values.len(), limit, field)?;
    for value in &values {
        check_length(value.len(), MAX_TEXT_LEN, field)?;
    }
    Ok(values)
}

pub(super) fn path(value: &str, field: &'static str) -> Result<FsPath> {
    FsPath::new(value).map_err(|source| ConvertError::Path { field, source })
}

pub(super) fn optional_path(value: Option<&String>, field: &'static str) -> Result<Option<FsPath>> {
    value.map(|value| path(value, field)).transpose()
}

/// Validates an optional symbolic link target.
pub(super) fn target(value: Option<String>, field: &'static str) -> Result<Option<String>> {
    let checked = value.as_deref().map_or(Ok(()), check_target);
    checked.map_err(|source| ConvertError::Path { field, source })?;
    Ok(value)
}

pub(super) fn key(value: &str, field: &'static str) -> Result<UfsKey> {
    check_length(value.len(), content::MAX_KEY, field)?;
    Ok(UfsKey::new(value))
}

pub(super) fn bits(value: u128) -> Option<common::Bits128> {
    Some(value.into())
}

pub(super) fn required_bits(value: Option<common::Bits128>, field: &'static str) -> Result<u128> {
    required(value, field).map(u128::from)
}

pub(super) fn content_id(value: Option<common::Bits128>, field: &'static str) -> Result<ContentId> {
    required_bits(value, field).map(ContentId::new)
}

pub(super) fn write_id(value: Option<common::Bits128>, field: &'static str) -> Result<WriteId> {
    required_bits(value, field).map(WriteId::new)
}

/// Converts a duration to whole milliseconds, rounding up and saturating at `u64::MAX`.
pub(super) fn whole_millis(value: Duration) -> u64 {
    let millis = value.as_nanos().div_ceil(1_000_000);
    u64::try_from(millis).unwrap_or(u64::MAX)
}

/// Returns `value` in microseconds, rounded up.
pub(super) fn whole_micros(value: Duration) -> u64 {
    u64::try_from(value.as_nanos().div_ceil(1_000)).unwrap_or(u64::MAX)
}

pub(super) fn millis(value: Duration) -> Option<common::Millis> {
    Some(value.into())
}

pub(super) fn required_duration(
    value: Option<common::Millis>,
    field: &'static str,
) -> Result<Duration> {
    required(value, field).map(Duration::from)
}

pub(super) fn timestamp(value: i64) -> Timestamp {
    Timestamp::from_millis(value)
}

pub(super) fn block_size(log2: u32, field: &'static str) -> Result<BlockSize> {
    u8::try_from(log2)
        .ok()
        .and_then(BlockSize::from_log2)
        .ok_or(ConvertError::Value {
            field,
            value: i64::from(log2),
        })
}

pub(super) fn optional_block_size(
    log2: Option<u32>,
    field: &'static str,
) -> Result<Option<BlockSize>> {
    log2.map(|log2| block_size(log2, field)).transpose()
}

pub(super) fn replicas(count: Option<u32>, field: &'static str) -> Result<Option<u8>> {
    let check = |count: u32| {
        let value = i64::from(count);
        u8::try_from(count)
            .ok()
            .filter(|count| (1..=MAX_REPLICAS).contains(count))
            .ok_or(ConvertError::Value { field, value })
    };
    count.map(check).transpose()
}

/// Decodes an enum by finding the value in `all` that `code_of` maps to `code`.
pub(super) fn enum_from_code<T: Copy>(
    code: i32,
    all: &[T],
    code_of: impl Fn(T) -> i32,
    field: &'static str,
) -> Result<T> {
    let found = all.iter().copied().find(|value| code_of(*value) == code);
    found.ok_or(ConvertError::Value {
        field,
        value: i64::from(code),
    })
}

/// Narrows a field such as a block size exponent to `u8`. Fails if it is out of range.
pub(super) fn narrow_to_u8(value: u32, field: &'static str) -> Result<u8> {
    u8::try_from(value).map_err(|_| ConvertError::Value {
        field,
        value: i64::from(value),
    })
}

pub(super) fn error_kind(code: u32, field: &'static str) -> Result<ErrorKind> {
    ErrorKind::from_code(code).ok_or(ConvertError::Value {
        field,
        value: i64::from(code),
    })
}

pub(super) fn version(
    value: Option<wire::ObjectVersion>,
    field: &'static str,
) -> Result<ObjectVersion> {
    message(value, field)
}

pub(super) fn limit(value: u32) -> usize {
    usize::try_from(value).unwrap_or(usize::MAX)
}

pub(super) fn wire_limit(value: usize) -> u32 {
    u32::try_from(value).unwrap_or(u32::MAX)
}

impl From<u128> for common::Bits128 {
    fn from(value: u128) -> Self {
        Self {
            high: (value >> 64) as u64,
            low: value as u64,
        }
    }
}

impl From<common::Bits128> for u128 {
    fn from(value: common::Bits128) -> Self {
        Self::from(value.high) << 64 | Self::from(value.low)
    }
}

impl From<Duration> for common::Millis {
    /// Converts a duration, rounding up to whole milliseconds.
    fn from(value: Duration) -> Self {
        Self {
            millis: whole_millis(value),
        }
    }
}

impl From<common::Millis> for Duration {
    fn from(value: common::Millis) -> Self {
        Self::from_millis(value.millis)
    }
}

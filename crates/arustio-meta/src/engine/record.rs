//! The compact, versioned binary encoding of stored records.
//!
//! A record is one format version byte followed by its fields. Integers are varints, strings and
//! byte arrays are length-prefixed, and absent or default values are omitted by means of flags.
//! Every released format remains readable; a test decodes samples of each from `testdata`. Decoding
//! never panics, never allocates more than the input size, and rejects trailing bytes.

pub mod inode;
pub mod mount;
pub mod pending_ops;
pub mod session;

use crate::error::StateMachineError;

pub use inode::{
    Attributes, AttributesView, ChildTotals, DentryRecord, DirRecord, FileRecord, FileView,
    InodeRecord, InodeView, Loaded, Marker, Parent, VersionView,
};
pub use mount::{NodeOverrides, NodeRecord};
pub use session::{Counters, IdentityRecord, SessionRecord};

/// An error from decoding a record.
#[derive(Debug, Clone, Copy, PartialEq, Eq, thiserror::Error)]
pub enum RecordError {
    /// The input ended before the last field.
    #[error("the record is truncated")]
    Truncated,
    /// This many bytes remain after the last field.
    #[error("the record has {0} trailing bytes")]
    Trailing(usize),
    /// The named field has a value outside its valid range.
    #[error("{0} is out of range")]
    Range(&'static str),
    /// The named string field is not valid UTF-8.
    #[error("{0} is not valid UTF-8")]
    NotUtf8(&'static str),
    /// The record has this format version, which only a newer release can read.
    #[error("the record has the unsupported format {0}")]
    Newer(u8),
}

/// A type with a versioned binary encoding for storage.
///
/// # Contract
/// `read` accepts every format up to `VERSION`, and returns the value that `write` encoded.
pub trait Record: Sized {
    /// A description of the record type for error messages, such as "an inode".
    const WHAT: &'static str;
    /// The newest format version that this release reads and writes.
    const VERSION: u8 = 1;

    /// Returns the format version in which to write this record: the oldest that can represent it.
    fn version(&self) -> u8 {
        Self::VERSION
    }

    /// Writes the record's fields, without the format version byte.
    fn write(&self, to: &mut Writer);

    /// Reads the record's fields in the given format version.
    fn read(from: &mut Reader<'_>, version: u8) -> Result<Self, RecordError>;

    /// Encodes the record, including its format version byte.
    fn encode(&self) -> Vec<u8> {
        let mut writer = Writer::default();
        writer.byte(self.version());
        self.write(&mut writer);
        writer.0
    }

    /// Decodes a record from `bytes`. Fails if it is malformed, has a newer format or has trailing
    /// bytes.
    fn decode(bytes: &[u8]) -> Result<Self, RecordError> {
        decode_all(bytes, Self::VERSION, Self::read)
    }

    /// Decodes a record that was read from the engine. A decoding failure is a
    /// [`StateMachineError`], which is fatal for this replica.
    fn decode_stored(bytes: &[u8]) -> Result<Self, StateMachineError> {
        Self::decode(bytes).map_err(|error| decode_error(Self::WHAT, Self::VERSION, error))
    }
}

/// Checks the format version byte, decodes the rest with `read`, and checks that no bytes remain.
fn decode_all<'a, T>(
    bytes: &'a [u8],
    max_version: u8,
    read: impl FnOnce(&mut Reader<'a>, u8) -> Result<T, RecordError>,
) -> Result<T, RecordError> {
    let mut reader = Reader::new(bytes);
    let version = reader.byte()?;
    if version > max_version {
        return Err(RecordError::Newer(version));
    }
    let record = read(&mut reader, version)?;
    match reader.rest.len() {
        0 => Ok(record),
        left => Err(RecordError::Trailing(left)),
    }
}

fn decode_error(what: &'static str, max_version: u8, error: RecordError) -> StateMachineError {
    match error {
        RecordError::Newer(found) => StateMachineError::UnsupportedFormat {
            what,
            found: u32::from(found),
            supported: u32::from(max_version),
        },
        other => StateMachineError::Corrupt {
            what,
            detail: other.to_string(),
        },
    }
}

/// A buffer into which the fields of a record are encoded.
#[derive(Debug, Default)]
pub struct Writer(Vec<u8>);

impl Writer {
    /// Returns the encoded bytes.
    pub fn into_bytes(self) -> Vec<u8> {
        self.0
    }

    /// Returns the number of bytes written so far.
    pub fn len(&self) -> usize {
        self.0.len()
    }

    /// Returns whether nothing has been written yet.
    pub fn is_empty(&self) -> bool {
        self.0.is_empty()
    }

    /// Writes one byte.
    pub fn byte(&mut self, value: u8) {
        self.0.push(value);
    }

    /// Writes an unsigned integer as a LEB128 varint.
    pub fn varint(&mut self, mut value: u64) {
        while value >= 0x80 {
            self.0.push((value as u8 & 0x7f) | 0x80);
            value >>= 7;
        }
        self.0.push(value as u8);
    }

    /// Writes a signed integer as a zigzag-encoded varint.
    pub fn signed(&mut self, value: i64) {
        self.varint(((value << 1) ^ (value >> 63)) as u64);
    }

    /// Writes a 128-bit integer as 16 big-endian bytes.
    pub fn fixed128(&mut self, value: u128) {
        self.0.extend_from_slice(&value.to_be_bytes());
    }

    /// Writes a boolean as one byte.
    pub fn flag(&mut self, value: bool) {
        self.0.push(u8::from(value));
    }

    /// Writes a length-prefixed byte string.
    pub fn bytes(&mut self, value: &[u8]) {
        self.varint(value.len() as u64);
        self.0.extend_from_slice(value);
    }

    /// Writes a length-prefixed UTF-8 string.
    pub fn text(&mut self, value: &str) {
        self.bytes(value.as_bytes());
    }

    /// Writes a presence flag, followed by the value if there is one.
    pub fn option<T>(&mut self, value: Option<&T>, write: impl FnOnce(&mut Self, &T)) {
        self.flag(value.is_some());
        if let Some(value) = value {
            write(self, value);
        }
    }

    /// Writes the number of values, followed by each value.
    pub fn list<'t, T: 't>(
        &mut self,
        values: impl ExactSizeIterator<Item = &'t T>,
        mut write: impl FnMut(&mut Self, &T),
    ) {
        self.varint(values.len() as u64);
        for value in values {
            write(self, value);
        }
    }
}

/// A cursor that decodes the fields of a record from a byte slice.
#[derive(Debug)]
pub struct Reader<'a> {
    rest: &'a [u8],
}

impl<'a> Reader<'a> {
    /// Creates a reader positioned at the start of `bytes`.
    pub fn new(bytes: &'a [u8]) -> Self {
        Self { rest: bytes }
    }

    /// Returns the bytes that have not been read yet.
    pub fn rest(&self) -> &'a [u8] {
        self.rest
    }

    /// Reads one byte.
    pub fn byte(&mut self) -> Result<u8, RecordError> {
        let (first, rest) = self.rest.split_first().ok_or(RecordError::Truncated)?;
        self.rest = rest;
        Ok(*first)
    }

    /// Reads an unsigned LEB128 varint. Fails if it is truncated or exceeds 64 bits.
    pub fn varint(&mut self) -> Result<u64, RecordError> {
        let mut value = 0_u64;
        for shift in (0..64).step_by(7) {
            let byte = self.byte()?;
            let part = u64::from(byte & 0x7f);
            if shift == 63 && part > 1 {
                return Err(RecordError::Range("an integer"));
            }
            value |= part << shift;
            if byte & 0x80 == 0 {
                return Ok(value);
            }
        }
        Err(RecordError::Range("an integer"))
    }

    /// Reads an unsigned LEB128 varint. Fails if it is truncated or exceeds 32 bits.
    pub fn varint32(&mut self) -> Result<u32, RecordError> {
        u32::try_from(self.varint()?).map_err(|_| RecordError::Range("a 32-bit integer"))
    }

    /// Reads a zigzag-encoded signed varint.
    pub fn signed(&mut self) -> Result<i64, RecordError> {
        let raw = self.varint()?;
        Ok(((raw >> 1) as i64) ^ -((raw & 1) as i64))
    }

    /// Reads a 128-bit integer from 16 big-endian bytes.
    pub fn fixed128(&mut self) -> Result<u128, RecordError> {
        let (raw, rest) = self
            .rest
            .split_first_chunk::<16>()
            .ok_or(RecordError::Truncated)?;
        self.rest = rest;
        Ok(u128::from_be_bytes(*raw))
    }

    /// Reads a boolean. Fails if the byte is neither 0 nor 1.
    pub fn flag(&mut self) -> Result<bool, RecordError> {
        match self.byte()? {
            0 => Ok(false),
            1 => Ok(true),
            _ => Err(RecordError::Range("a flag")),
        }
    }

    /// Reads a length-prefixed byte string.
    pub fn bytes(&mut self) -> Result<&'a [u8], RecordError> {
        let length = usize::try_from(self.varint()?).map_err(|_| RecordError::Truncated)?;
        let (part, rest) = self
            .rest
            .split_at_checked(length)
            .ok_or(RecordError::Truncated)?;
        self.rest = rest;
        Ok(part)
    }

    /// Reads a length-prefixed string. Fails with an error that names the field `what` if it is not
    /// valid UTF-8.
    pub fn text(&mut self, what: &'static str) -> Result<&'a str, RecordError> {
        std::str::from_utf8(self.bytes()?).map_err(|_| RecordError::NotUtf8(what))
    }

    /// Reads a presence flag, followed by the value if the flag is set.
    pub fn option<T>(
        &mut self,
        read: impl FnOnce(&mut Self) -> Result<T, RecordError>,
    ) -> Result<Option<T>, RecordError> {
        if self.flag()? {
            read(self).map(Some)
        } else {
            Ok(None)
        }
    }

    /// Reads a count followed by that many values. Each value takes at least one byte, so a count
    /// larger than the remaining input is rejected before anything is allocated.
    pub fn list<T>(
        &mut self,
        mut read: impl FnMut(&mut Self) -> Result<T, RecordError>,
    ) -> Result<Vec<T>, RecordError> {
        let count = usize::try_from(self.varint()?).map_err(|_| RecordError::Truncated)?;
        if count > self.rest.len() {
            return Err(RecordError::Truncated);
        }
        let mut items = Vec::new();
        for _ in 0..count {
            items.push(read(self)?);
        }
        Ok(items)
    }
}

#[cfg(test)]
mod tests;

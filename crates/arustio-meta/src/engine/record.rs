//! The encoding of stored records: one format version byte, followed by a protobuf message.
//!
//! The state hash covers these bytes, so equal records must have equal encodings on every member.
//! prost writes fields in tag order and omits default values, and all maps are `BTreeMap`s. A test
//! compares a sample of each record with the bytes in `testdata/records`.
//!
//! A tag is never reused. A member drops the fields that it does not know, so a new field may be
//! written only at a new feature level.
//!
//! The metadata dump serializes these messages, so a secret field needs `#[serde(skip)]`.

pub mod headers;
pub mod inode;
pub mod mount;
pub mod session;
pub mod undo;
pub mod users;

use arustio_proto::common::v1::Bits128;
use arustio_proto::convert::ConvertError;
use arustio_proto::meta::v1 as wire;
use arustio_types::meta::effect::Effect;
use arustio_types::meta::intent::Intent;
use arustio_types::meta::join_tokens::JoinTokenRecord;
use arustio_types::meta::lock::HeldLock;
use arustio_types::meta::pin::Pin;
use arustio_types::meta::s3_keys::S3KeyRecord;
use arustio_types::meta::setting::PathConf;
use arustio_types::meta::upload::UploadRecord;
use prost::Message;

use crate::error::StateMachineError;

pub use headers::PackedHeaders;
pub use inode::{
    Attributes, ChildTotals, DentryRecord, DirRecord, FileRecord, InodeRecord, Loaded, Marker,
    Parent,
};
pub use mount::{NodeOverrides, NodeRecord};
pub use session::{Counters, IdentityRecord, SessionRecord};
pub use undo::{SavedDir, SavedEntry, UndoRecord};
pub use users::{GrantsRecord, UserEntry};

/// The first byte of every record.
const FORMAT: u8 = 1;

/// A type that is stored as a protobuf message.
///
/// # Contract
/// `from_message` accepts every message that `to_message` returns, and restores the same value.
pub trait Record: Sized {
    /// A description of the record type for error messages, such as "an inode".
    const WHAT: &'static str;
    /// The stored message.
    type Message: Message + Default;

    /// Converts the record to its stored message.
    fn to_message(&self) -> Self::Message;

    /// Converts a stored message to the record. Fails if a field is missing or invalid.
    fn from_message(message: Self::Message) -> Result<Self, ConvertError>;

    /// Encodes the record, including its format version byte.
    fn encode(&self) -> Vec<u8> {
        let message = self.to_message();
        let mut bytes = Vec::with_capacity(1 + message.encoded_len());
        bytes.push(FORMAT);
        message
            .encode(&mut bytes)
            .expect("encoding into a Vec cannot fail");
        bytes
    }

    /// Decodes a record. Fails if it is malformed or has another format, which is fatal for a
    /// replica.
    fn decode(bytes: &[u8]) -> Result<Self, StateMachineError> {
        let mut message = Self::Message::default();
        decode_into::<Self>(&mut message, bytes)?;
        Self::from_message(message).map_err(corrupt::<Self>)
    }
}

/// Replaces `message` with the message of the record in `bytes`, reusing its allocations.
pub(crate) fn decode_into<R: Record>(
    message: &mut R::Message,
    bytes: &[u8],
) -> Result<(), StateMachineError> {
    match bytes.split_first() {
        Some((&FORMAT, fields)) => {
            message.clear();
            message.merge(fields).map_err(corrupt::<R>)
        }
        Some((&found, _)) => Err(StateMachineError::UnsupportedFormat {
            what: R::WHAT,
            found: found.into(),
            supported: FORMAT.into(),
        }),
        None => Err(corrupt::<R>("the record is empty")),
    }
}

/// Returns the error for a malformed record of type `R`.
pub(crate) fn corrupt<R: Record>(detail: impl ToString) -> StateMachineError {
    StateMachineError::Corrupt {
        what: R::WHAT,
        detail: detail.to_string(),
    }
}

/// Returns the value of a required 128-bit field.
pub(crate) fn required_bits(
    value: Option<Bits128>,
    field: &'static str,
) -> Result<u128, ConvertError> {
    value.map(u128::from).ok_or(ConvertError::Missing { field })
}

/// Implements [`Record`] for a type that is stored as its wire message.
macro_rules! stored_as_on_the_wire {
    ($name:ident, $what:literal) => {
        impl Record for $name {
            const WHAT: &'static str = $what;
            type Message = wire::$name;

            fn to_message(&self) -> Self::Message {
                self.into()
            }

            fn from_message(message: Self::Message) -> Result<Self, ConvertError> {
                message.try_into()
            }
        }
    };
}

stored_as_on_the_wire!(S3KeyRecord, "an S3 key");
stored_as_on_the_wire!(JoinTokenRecord, "a join token");
stored_as_on_the_wire!(HeldLock, "a file lock");
stored_as_on_the_wire!(Pin, "a pin");
stored_as_on_the_wire!(Intent, "an intent");
stored_as_on_the_wire!(Effect, "an effect");
stored_as_on_the_wire!(UploadRecord, "a multipart upload");
stored_as_on_the_wire!(PathConf, "the settings of a path");

#[cfg(test)]
mod tests;

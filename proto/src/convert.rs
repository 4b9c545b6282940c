//! Conversions between protobuf messages, core types and bytes.
//!
//! A core type converts to its message with `From<&T>`, which cannot fail. A message converts back
//! with `TryFrom`, whose error identifies the invalid field. Commands and outcomes also have a byte
//! encoding, which is the same on the wire and in the Raft log:
//!
//! - The encoding is a protobuf message whose first field is a format version. A decoder rejects
//!   versions other than [`COMMAND_FORMAT`] ([`ConvertError::UnsupportedFormat`]), because skipping
//!   an unknown field would apply a different command.
//! - The encoding is deterministic: maps are ordered, and equal values produce equal bytes.
//! - [`encode_command`], [`encode_entry`] and [`decode_command`] reject plaintext credentials. Only
//!   the two `..._with_secrets` functions allow them, for the request from a client to the server
//!   that encrypts them.
//!
//! Lengths are checked both before and after parsing. Durations are rounded up to whole
//! milliseconds.

mod client_usage;
mod command;
mod context;
mod effect;
mod field;
mod headers;
pub(crate) mod list_limits;
mod lock;
mod merge;
mod mount;
mod node;
mod outcome;
mod packed_entry;
mod page;
mod pin;
mod query;
mod response;
mod status;
pub mod store_access;
mod sync;
mod upload;
mod users;
mod watch;

#[cfg(test)]
mod golden_tests;
#[cfg(test)]
mod tests;

use arustio_types::meta::credential::Credential;
use arustio_types::meta::{Command, Outcome, RequestContext};
use arustio_types::path::InvalidPath;
use arustio_types::{Classify, ErrorKind};
use prost::Message;

use crate::meta::v1 as wire;

pub use node::{decode_node_change, encode_node_change};
pub use packed_entry::{pack_entry, unpack_entry};
pub use users::{decode_access, encode_access};

/// Maximum number of queries or commands in one batched request, counting the first one and those
/// in the request's `more` field.
pub const MAX_REQUESTS_PER_BATCH: usize = 64;

/// The format version of commands and outcomes that this release reads and writes.
pub const COMMAND_FORMAT: u32 = 1;
/// Maximum size of an encoded command or log entry, in bytes.
pub const MAX_COMMAND_BYTES: usize = 4 << 20;
/// Maximum size of an encoded outcome or query response, in bytes.
pub const MAX_OUTCOME_BYTES: usize = 64 << 20;

/// An error from encoding or decoding a message.
#[derive(Debug, Clone, PartialEq, thiserror::Error)]
pub enum ConvertError {
    /// The bytes are not a valid protobuf message of the expected type.
    #[error("cannot decode {what}: {source}")]
    Decode {
        /// A description of the expected message.
        what: &'static str,
        /// The protobuf decoding error.
        source: prost::DecodeError,
    },
    /// The message has a format that this release cannot read.
    #[error(
        "{what} has format {found}, but this release uses format {supported}: install the same \
         release on clients and servers"
    )]
    UnsupportedFormat {
        /// A description of the message.
        what: &'static str,
        /// The message's format version.
        found: u32,
        /// The format version that this release uses.
        supported: u32,
    },
    /// A required field is missing, or holds a variant unknown to this release.
    #[error("{field} is missing or has a variant that this release does not support")]
    Missing {
        /// The name of the missing field.
        field: &'static str,
    },
    /// A field contains an invalid path.
    #[error("{field}: {source}")]
    Path {
        /// The name of the field that contains the path.
        field: &'static str,
        /// The reason why the path is invalid.
        source: InvalidPath,
    },
    /// A message, string or list exceeds its length limit.
    #[error("{field} has length {length}, which exceeds the limit of {limit}")]
    TooLong {
        /// The name of the field or message that is too long.
        field: &'static str,
        /// The actual length, in bytes or list elements.
        length: usize,
        /// The maximum allowed length.
        limit: usize,
    },
    /// The lists with one name in a message have too many elements in total.
    #[error("{what} has more than {limit} elements in `{field}`; send fewer at a time")]
    TooManyElements {
        /// A description of the message.
        what: &'static str,
        /// The name of the lists.
        field: &'static str,
        /// The maximum number of elements.
        limit: usize,
    },
    /// A numeric field holds an unknown enum code or an out-of-range value.
    #[error("{field} has the invalid value {value}")]
    Value {
        /// The name of the field.
        field: &'static str,
        /// The invalid value.
        value: i64,
    },
    /// A file's headers are too large, invalid or reserved.
    #[error("the object headers are too large, or have an invalid or reserved entry")]
    Headers,
    /// A command contains a plaintext credential where only an encrypted one is allowed.
    #[error("a plaintext credential must be encrypted before it is stored")]
    PlaintextSecret,
}

impl Classify for ConvertError {
    fn kind(&self) -> ErrorKind {
        match self {
            Self::Path { .. } => ErrorKind::InvalidPath,
            Self::UnsupportedFormat { .. } => ErrorKind::Unsupported,
            Self::Decode { .. } => ErrorKind::InvalidArgument,
            Self::Missing { .. } => ErrorKind::InvalidArgument,
            Self::TooLong { .. } => ErrorKind::InvalidArgument,
            Self::TooManyElements { .. } => ErrorKind::InvalidArgument,
            Self::Value { .. } => ErrorKind::InvalidArgument,
            Self::Headers => ErrorKind::InvalidArgument,
            Self::PlaintextSecret => ErrorKind::Internal,
        }
    }
}

/// Encodes a command for the Raft log or the wire. Fails if it contains a plaintext credential.
pub fn encode_command(command: &Command) -> Result<Vec<u8>, ConvertError> {
    reject_plaintext_secret(command)?;
    Ok(encode_command_with_secrets(command))
}

/// Encodes a command without rejecting plaintext credentials.
///
/// Use this only to send a command from a client to the server, which then encrypts the credential.
/// The result must never be stored.
pub fn encode_command_with_secrets(command: &Command) -> Vec<u8> {
    wire::Command::from(command).encode_to_vec()
}

/// Decodes the output of [`encode_command`]. Fails if the bytes are malformed, use another format,
/// or contain a plaintext credential.
pub fn decode_command(bytes: &[u8]) -> Result<Command, ConvertError> {
    let command = decode_command_with_secrets(bytes)?;
    reject_plaintext_secret(&command)?;
    Ok(command)
}

/// Decodes a command without rejecting plaintext credentials. The server uses this for client
/// requests and then encrypts the credential. Fails if the bytes are malformed or use another
/// format.
pub fn decode_command_with_secrets(bytes: &[u8]) -> Result<Command, ConvertError> {
    let what = "a command";
    field::check_length(bytes.len(), MAX_COMMAND_BYTES, what)?;
    list_limits::check(bytes, list_limits::COMMAND, what)?;
    decode::<wire::Command>(bytes, MAX_COMMAND_BYTES, what)?.try_into()
}

/// Encodes a command and its request context as a Raft log entry. Fails if the command contains a
/// plaintext credential.
pub fn encode_entry(context: &RequestContext, command: &Command) -> Result<Vec<u8>, ConvertError> {
    reject_plaintext_secret(command)?;
    let record = wire::LogRecord {
        context: Some(context.into()),
        command: Some(command.into()),
    };
    Ok(record.encode_to_vec())
}

/// Decodes the output of [`encode_entry`]. Fails if the bytes are malformed, use another format, or
/// contain a plaintext credential.
pub fn decode_entry(bytes: &[u8]) -> Result<(RequestContext, Command), ConvertError> {
    let record: wire::LogRecord = decode(bytes, MAX_COMMAND_BYTES, "a log entry")?;
    let command: Command = field::message(record.command, "entry.command")?;
    reject_plaintext_secret(&command)?;
    Ok((field::message(record.context, "entry.context")?, command))
}

/// Encodes the outcome of a command.
pub fn encode_outcome(outcome: &Outcome) -> Vec<u8> {
    wire::Outcome::from(outcome).encode_to_vec()
}

/// Decodes the output of [`encode_outcome`]. Fails if the bytes are malformed or use another
/// format.
pub fn decode_outcome(bytes: &[u8]) -> Result<Outcome, ConvertError> {
    decode::<wire::Outcome>(bytes, MAX_OUTCOME_BYTES, "an outcome")?.try_into()
}

fn decode<M: Message + Default>(
    bytes: &[u8],
    limit: usize,
    what: &'static str,
) -> Result<M, ConvertError> {
    field::check_length(bytes.len(), limit, what)?;
    M::decode(bytes).map_err(|source| ConvertError::Decode { what, source })
}

impl wire::HelloRequest {
    /// Returns the request that a client of this release sends.
    pub fn current() -> Self {
        Self {
            software: concat!("arustio-client ", env!("CARGO_PKG_VERSION")).to_owned(),
            command_format: COMMAND_FORMAT,
        }
    }
}

/// Checks the command format that a peer reports in its `Hello`. A newer peer is accepted, because
/// only it knows whether it still supports this release.
///
/// # Errors
/// Fails if `peer`, such as "the client", has an older format.
pub fn check_peer_format(found: u32, peer: &'static str) -> Result<(), ConvertError> {
    if found > COMMAND_FORMAT {
        return Ok(());
    }
    check_command_format(found, peer)
}

fn check_command_format(found: u32, what: &'static str) -> Result<(), ConvertError> {
    if found != COMMAND_FORMAT {
        return Err(ConvertError::UnsupportedFormat {
            what,
            found,
            supported: COMMAND_FORMAT,
        });
    }
    Ok(())
}

fn reject_plaintext_secret(command: &Command) -> Result<(), ConvertError> {
    match command {
        Command::Mount(spec) | Command::UpdateMount(spec)
            if matches!(spec.credential, Credential::Clear(_)) =>
        {
            Err(ConvertError::PlaintextSecret)
        }
        Command::ResealCredential { old, new, .. }
            if matches!(old, Credential::Clear(_)) || matches!(new, Credential::Clear(_)) =>
        {
            Err(ConvertError::PlaintextSecret)
        }
        _ => Ok(()),
    }
}

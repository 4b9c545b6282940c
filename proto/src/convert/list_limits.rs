//! Limits the lists in a request or command before it is decoded.
//!
//! An empty list element takes two bytes on the wire and up to 200 in memory, so a limit on the size
//! of a message does not bound what the decoder allocates. [`check`] therefore counts the elements
//! in the encoded message. The build script derives the schema from the `.proto` files, so a new
//! request or list is covered automatically.

use std::collections::BTreeMap;

use arustio_types::headers::MAX_METADATA_ENTRIES;
use arustio_types::meta::command::MAX_PROOFS;
use arustio_types::meta::guard::MAX_GUARDS;
use arustio_types::meta::merge::MAX_MERGE_ENTRIES;
use arustio_types::meta::sync::MAX_REPORTED_RANGES;
use prost::encoding::{DecodeContext, WireType, decode_key, decode_varint, skip_field};

use super::command::MAX_FREED_INODES;
use super::context::MAX_GROUPS;
use super::{ConvertError, MAX_REQUESTS_PER_BATCH};

/// The limit for a list that has none of its own in [`max_elements`].
const DEFAULT_MAX_ELEMENTS: usize = 1_024;
/// The nesting depth beyond which prost rejects a message, so that nothing deeper needs a check.
const MAX_DEPTH: usize = 100;

/// A field that is a list or a message.
struct Field {
    number: u32,
    name: &'static str,
    is_list: bool,
    kind: Kind,
}

enum Kind {
    /// A message, with its index in `MESSAGES`.
    Message(usize),
    /// A string or bytes.
    Bytes,
    /// A number. A list of numbers can be packed into one value.
    Number,
}

// Defines `MESSAGES`, which has the fields of each message, and the index `COMMAND`.
include!(concat!(env!("OUT_DIR"), "/schema.rs"));

/// Returns the maximum number of elements in all lists with this name in one message. The limit is
/// for their sum, because lists can be nested, and the decoder merges a field that occurs again.
fn max_elements(name: &str) -> usize {
    match name {
        "more" => MAX_REQUESTS_PER_BATCH - 1,
        "guards" => MAX_REQUESTS_PER_BATCH * MAX_GUARDS,
        "groups" => MAX_GROUPS,
        "metadata" => MAX_REQUESTS_PER_BATCH * MAX_METADATA_ENTRIES,
        "proofs" => MAX_PROOFS,
        "entries" => MAX_MERGE_ENTRIES,
        "inodes" | "rejected" => MAX_FREED_INODES,
        "listed_ranges" => MAX_REPORTED_RANGES,
        _ => DEFAULT_MAX_ELEMENTS,
    }
}

/// Fails if `bytes` is malformed or has a list that is too long. `message` is the index of its type
/// in `MESSAGES`, and `what` describes it in errors.
pub(crate) fn check(bytes: &[u8], message: usize, what: &'static str) -> Result<(), ConvertError> {
    let counts = BTreeMap::new();
    Counter { what, counts }.count(bytes, message, 0)
}

struct Counter {
    what: &'static str,
    counts: BTreeMap<&'static str, usize>,
}

impl Counter {
    fn count(
        &mut self,
        mut bytes: &[u8],
        message: usize,
        depth: usize,
    ) -> Result<(), ConvertError> {
        let what = self.what;
        let fields = MESSAGES[message];
        let malformed = |source| ConvertError::Decode { what, source };
        while !bytes.is_empty() && !fields.is_empty() && depth <= MAX_DEPTH {
            let (number, wire_type) = decode_key(&mut bytes).map_err(malformed)?;
            let start = bytes;
            skip_field(wire_type, number, &mut bytes, DecodeContext::default())
                .map_err(malformed)?;
            let Some(field) = fields.iter().find(|field| field.number == number) else {
                continue;
            };
            let mut value = &start[..start.len() - bytes.len()];
            let is_delimited = wire_type == WireType::LengthDelimited;
            if is_delimited {
                decode_varint(&mut value).map_err(malformed)?;
            }
            if field.is_list {
                let elements = match field.kind {
                    // The last byte of a varint is the only one without the high bit.
                    Kind::Number => value.iter().filter(|byte| **byte < 0x80).count(),
                    Kind::Message(_) | Kind::Bytes => 1,
                };
                self.add(field.name, elements)?;
            }
            if let (Kind::Message(inner), true) = (&field.kind, is_delimited) {
                self.count(value, *inner, depth + 1)?;
            }
        }
        Ok(())
    }

    fn add(&mut self, field: &'static str, elements: usize) -> Result<(), ConvertError> {
        let what = self.what;
        let limit = max_elements(field);
        let count = self.counts.entry(field).or_default();
        *count += elements;
        if *count > limit {
            return Err(ConvertError::TooManyElements { what, field, limit });
        }
        Ok(())
    }
}

#[cfg(test)]
mod tests {
    use prost::Message as _;

    use super::*;
    use crate::convert::{COMMAND_FORMAT, decode_command};
    use crate::meta::v1 as wire;
    use crate::meta::v1::command::Kind as CommandKind;

    fn encode(kind: CommandKind) -> Vec<u8> {
        let format = COMMAND_FORMAT;
        let kind = Some(kind);
        wire::Command { format, kind }.encode_to_vec()
    }

    fn delete(proofs: usize) -> Vec<u8> {
        let path = "/a".to_owned();
        encode(CommandKind::Delete(wire::Delete {
            path: path.clone(),
            proofs: vec![wire::Proof { path, seen: 1 }; proofs],
            ..Default::default()
        }))
    }

    fn free(inodes: usize) -> Vec<u8> {
        let effect = 1;
        let inodes = vec![1 << 40; inodes];
        encode(CommandKind::FreeDetached(wire::FreeDetached {
            effect,
            rejected: inodes.clone(),
            original_modes: true,
            inodes,
        }))
    }

    fn exceeds(bytes: &[u8]) -> Option<&'static str> {
        match decode_command(bytes) {
            Ok(_) => None,
            Err(ConvertError::TooManyElements { field, .. }) => Some(field),
            Err(error) => panic!("{error}"),
        }
    }

    #[test]
    fn lists_in_a_command_are_limited_before_decoding() {
        assert_eq!(exceeds(&delete(MAX_PROOFS)), None);
        assert_eq!(exceeds(&delete(MAX_PROOFS + 1)), Some("proofs"));
        assert_eq!(exceeds(&free(MAX_FREED_INODES)), None);
        assert_eq!(exceeds(&free(MAX_FREED_INODES + 1)), Some("inodes"));
    }

    #[test]
    fn a_list_that_is_split_across_copies_of_its_message_counts_as_one() {
        assert_eq!(exceeds(&delete(1).repeat(MAX_PROOFS + 1)), Some("proofs"));
    }

    /// The decoder would read the whole inner field before it notices that it is too long.
    #[test]
    fn a_field_that_extends_beyond_its_message_is_rejected() {
        let valid = delete(1);
        let mut short = valid.clone();
        short[3] -= 1;
        assert_eq!(check(&valid, COMMAND, "a command"), Ok(()));
        assert!(check(&short, COMMAND, "a command").is_err());
    }
}

//! Renumbers the fields of an encoded protobuf message.

use prost::DecodeError;
use prost::encoding::{
    DecodeContext, WireType, decode_key, decode_varint, encode_key, encode_varint, skip_field,
};

/// The changes to a message, by field number. Other fields are copied.
pub(super) type Edits = &'static [(u32, Edit)];

/// The change to one field.
pub(super) enum Edit {
    /// Gives the field this number.
    Move(u32),
    /// Moves the field into the message in field `parent`, where it has the number `field`.
    Nest { parent: u32, field: u32 },
    /// Edits the message in the field.
    Inner(Edits),
    /// Maps the value of an integer field.
    Value(fn(u64) -> u64),
    /// Replaces the field with these bytes, which include the key.
    Replace(&'static [u8]),
    /// Adds these bytes, which include a key, after the field.
    Append(&'static [u8]),
}

/// Returns `message` with `edits` applied. Fails if it is malformed.
pub(super) fn edit(mut message: &[u8], edits: Edits) -> Result<Vec<u8>, DecodeError> {
    let mut output = Vec::with_capacity(message.len());
    while !message.is_empty() {
        let (number, wire_type) = decode_key(&mut message)?;
        let start = message;
        skip_field(wire_type, number, &mut message, DecodeContext::default())?;
        let mut value = &start[..start.len() - message.len()];
        let field = |number, value: &[u8]| {
            let mut bytes = Vec::new();
            encode_key(number, wire_type, &mut bytes);
            [&bytes, value].concat()
        };
        let found = edits.iter().find(|(edited, _)| *edited == number);
        match found.map(|(_, edit)| edit) {
            None => output.extend(field(number, value)),
            Some(Edit::Move(to)) => output.extend(field(*to, value)),
            // A decoder merges the occurrences of a message field.
            Some(Edit::Nest { parent, field: to }) => {
                put_message(*parent, &field(*to, value), &mut output);
            }
            Some(Edit::Inner(inner)) => {
                decode_varint(&mut value)?;
                put_message(number, &edit(value, inner)?, &mut output);
            }
            Some(Edit::Value(map)) => {
                encode_key(number, WireType::Varint, &mut output);
                encode_varint(map(decode_varint(&mut value)?), &mut output);
            }
            Some(Edit::Replace(bytes)) => output.extend(*bytes),
            Some(Edit::Append(bytes)) => output.extend([&field(number, value), *bytes].concat()),
        }
    }
    Ok(output)
}

fn put_message(number: u32, message: &[u8], output: &mut Vec<u8>) {
    encode_key(number, WireType::LengthDelimited, output);
    encode_varint(message.len() as u64, output);
    output.extend(message);
}

//! Estimates the memory that HTTP/2 retains for the headers of one connection.
//!
//! The `h2` crate does not copy a pseudo-header, such as `:authority`, into its compression table.
//! The entry refers to the buffer in which it arrived, so 4 KiB of table can keep over 100 buffers
//! alive. The buffer for Huffman decoding also keeps the size of the largest header. No request limit
//! sees that memory, so [`HeaderMemory`] follows the frames (RFC 9113, section 4) and the field
//! representations (RFC 7541, section 6) before `h2` reads them. It decodes no string.

use std::collections::VecDeque;
use std::io;

/// Largest HTTP/2 frame that a peer may send, in bytes. No limit of a user sees a partial frame, so
/// this is the smallest value that the protocol allows.
pub(crate) const MAX_HTTP2_FRAME_SIZE: u32 = 16 << 10;
/// The length of the client's connection preface.
const PREFACE_LEN: usize = 24;
const FRAME_HEADER_LEN: usize = 9;
const HEADERS_FRAME: u8 = 0x1;
const CONTINUATION_FRAME: u8 = 0x9;
/// The flags `PADDED` and `PRIORITY`. gRPC clients set neither, and `h2` can skip a frame that has them.
const UNSUPPORTED_FLAGS: u8 = 0x8 | 0x20;
/// Maximum number of fields in a request. Clients send about ten.
const MAX_FIELDS: usize = 64;
/// The last index of the static table that names a pseudo-header.
const LAST_STATIC_PSEUDO_INDEX: u64 = 14;
const FIRST_DYNAMIC_INDEX: u64 = 62;
/// Maximum number of entries in the table, which has 4,096 bytes and counts 32 for each entry.
const MAX_TABLE_ENTRIES: u64 = 128;
/// The size of a receive buffer that holds a frame of the maximum size.
const RECEIVE_BUFFER_BYTES: u64 = MAX_HTTP2_FRAME_SIZE as u64;
/// The Huffman code of a colon, which has 7 bits.
const HUFFMAN_COLON: u8 = 0b101_1100;
/// A byte of Huffman padding. No name that a client sends starts with it.
const HUFFMAN_PADDING: u8 = 0xff;

/// Follows the bytes that a client sends on one connection.
#[derive(Debug)]
pub(super) struct HeaderMemory {
    /// The bytes of the preface, or of a frame without headers, that have yet to arrive.
    bytes_to_skip: usize,
    /// The bytes of a frame with headers that have yet to arrive.
    fragment_bytes_left: usize,
    /// The received part of the next frame's header.
    frame_header: Vec<u8>,
    /// The size of the frames of the current header block.
    block_bytes: u64,
    largest_block_bytes: u64,
    fields_in_block: usize,
    expected: Expected,
    field: Field,
    /// The number of entries that were ever added to the table.
    insertions: u64,
    /// The pseudo-headers that may still be in the table, oldest first.
    pseudo_entries: VecDeque<PseudoEntry>,
}

#[derive(Debug)]
struct PseudoEntry {
    /// The number of insertions before this one.
    position: u64,
    buffer_bytes: u64,
}

/// What is known about the field that is being read.
#[derive(Debug, Default)]
struct Field {
    is_added_to_table: bool,
    is_pseudo: bool,
    name_is_huffman_coded: bool,
}

/// The meaning of the next byte of a header block.
#[derive(Debug, Clone, Copy)]
enum Expected {
    /// The first byte of a field, or of a table size update.
    Representation,
    /// The first byte of the length of a string.
    Length(Integer),
    /// A later byte of an integer.
    Digit {
        of: Integer,
        value: u64,
        shift: u32,
    },
    /// The first byte of a name.
    NameStart {
        length: u64,
    },
    Name {
        bytes_left: u64,
    },
    Value {
        bytes_left: u64,
    },
}

#[derive(Debug, Clone, Copy)]
enum Integer {
    /// The index of a whole field, or a table size.
    Ignored,
    NameIndex,
    NameLength,
    ValueLength,
}

impl Default for HeaderMemory {
    fn default() -> Self {
        Self {
            bytes_to_skip: PREFACE_LEN,
            fragment_bytes_left: 0,
            frame_header: Vec::new(),
            block_bytes: 0,
            largest_block_bytes: 0,
            fields_in_block: 0,
            expected: Expected::Representation,
            field: Field::default(),
            insertions: 0,
            pseudo_entries: VecDeque::new(),
        }
    }
}

impl HeaderMemory {
    /// Returns the estimate in bytes. A buffer that has grown by doubling can take twice as much.
    pub(super) fn retained_bytes(&self) -> u64 {
        let buffers = self.pseudo_entries.iter().map(|entry| entry.buffer_bytes);
        self.decoding_buffer_bytes() + buffers.sum::<u64>()
    }

    /// Reads the next bytes of the connection.
    ///
    /// # Errors
    ///
    /// Fails with `InvalidData` on headers that no gRPC client sends. The connection must be closed.
    pub(super) fn scan(&mut self, mut input: &[u8]) -> io::Result<()> {
        while !input.is_empty() {
            if self.bytes_to_skip > 0 {
                self.bytes_to_skip -= take(&mut input, self.bytes_to_skip).len();
            } else if self.fragment_bytes_left > 0 {
                let fragment = take(&mut input, self.fragment_bytes_left);
                self.fragment_bytes_left -= fragment.len();
                self.scan_fragment(fragment)?;
            } else {
                let missing = FRAME_HEADER_LEN - self.frame_header.len();
                self.frame_header.extend(take(&mut input, missing));
                if let Ok(header) = self.frame_header.as_slice().try_into() {
                    self.frame_header.clear();
                    self.start_frame(header)?;
                }
            }
        }
        Ok(())
    }

    /// Returns the size that `h2` reserves to decode the largest string so far.
    fn decoding_buffer_bytes(&self) -> u64 {
        2 * self.largest_block_bytes
    }

    fn start_frame(&mut self, header: [u8; FRAME_HEADER_LEN]) -> io::Result<()> {
        let [high, middle, low, kind, flags, ..] = header;
        let length = u32::from_be_bytes([0, high, middle, low]);
        match kind {
            HEADERS_FRAME if flags & UNSUPPORTED_FLAGS != 0 => {
                return Err(rejected("padding or a priority"));
            }
            HEADERS_FRAME if !matches!(self.expected, Expected::Representation) => {
                return Err(rejected("an incomplete field"));
            }
            HEADERS_FRAME => {
                self.block_bytes = 0;
                self.fields_in_block = 0;
            }
            CONTINUATION_FRAME => {}
            _ => {
                self.bytes_to_skip = length as usize;
                return Ok(());
            }
        }
        self.fragment_bytes_left = length as usize;
        self.block_bytes += u64::from(length);
        self.largest_block_bytes = self.largest_block_bytes.max(self.block_bytes);
        Ok(())
    }

    fn scan_fragment(&mut self, mut fragment: &[u8]) -> io::Result<()> {
        while let Some(&byte) = fragment.first() {
            let length = match self.expected {
                Expected::Name { bytes_left } | Expected::Value { bytes_left } => {
                    usize::try_from(bytes_left).unwrap_or(usize::MAX)
                }
                _ => 1,
            };
            let taken = take(&mut fragment, length).len() as u64;
            self.expected = match self.expected {
                Expected::Representation => self.start_field(byte)?,
                Expected::Length(of) => {
                    self.field.name_is_huffman_coded = byte & 0x80 != 0;
                    self.start_integer(of, byte, 7)?
                }
                Expected::Digit { shift: 35.., .. } => return Err(rejected("a long integer")),
                Expected::Digit { of, value, shift } => {
                    let value = value + (u64::from(byte & 0x7f) << shift);
                    let shift = shift + 7;
                    if byte & 0x80 == 0 {
                        self.after_integer(of, value)?
                    } else {
                        Expected::Digit { of, value, shift }
                    }
                }
                Expected::NameStart { length } => {
                    self.field.is_pseudo = if self.field.name_is_huffman_coded {
                        byte >> 1 == HUFFMAN_COLON
                    } else {
                        byte == b':'
                    };
                    if self.field.name_is_huffman_coded && byte == HUFFMAN_PADDING {
                        return Err(rejected("an empty name"));
                    }
                    within_name(length - 1)
                }
                Expected::Name { bytes_left } => within_name(bytes_left - taken),
                Expected::Value { bytes_left } => self.within_value(bytes_left - taken),
            };
        }
        Ok(())
    }

    fn start_field(&mut self, byte: u8) -> io::Result<Expected> {
        self.fields_in_block += 1;
        if self.fields_in_block > MAX_FIELDS {
            return Err(rejected("too many fields"));
        }
        self.field = Field::default();
        match byte {
            0x80.. => self.start_integer(Integer::Ignored, byte, 7),
            0x40.. => {
                self.field.is_added_to_table = true;
                self.start_integer(Integer::NameIndex, byte, 6)
            }
            0x20.. => self.start_integer(Integer::Ignored, byte, 5),
            _ => self.start_integer(Integer::NameIndex, byte, 4),
        }
    }

    /// Reads the first byte of an integer (RFC 7541, section 5.1).
    fn start_integer(&mut self, of: Integer, byte: u8, prefix_bits: u32) -> io::Result<Expected> {
        let mask = (1 << prefix_bits) - 1;
        let value = u64::from(byte) & mask;
        if value < mask {
            return self.after_integer(of, value);
        }
        let shift = 0;
        Ok(Expected::Digit { of, value, shift })
    }

    fn after_integer(&mut self, of: Integer, value: u64) -> io::Result<Expected> {
        Ok(match (of, value) {
            (Integer::Ignored, _) => Expected::Representation,
            (Integer::NameIndex, 0) => Expected::Length(Integer::NameLength),
            (Integer::NameIndex, index) => {
                self.field.is_pseudo = self.names_pseudo_header(index);
                Expected::Length(Integer::ValueLength)
            }
            // `h2` ignores such a field, so counting it would make older entries seem evicted.
            (Integer::NameLength, 0) => return Err(rejected("an empty name")),
            (Integer::NameLength, length) => Expected::NameStart { length },
            (Integer::ValueLength, length) => self.within_value(length),
        })
    }

    fn names_pseudo_header(&self, index: u64) -> bool {
        let Some(age) = index.checked_sub(FIRST_DYNAMIC_INDEX) else {
            return index <= LAST_STATIC_PSEUDO_INDEX;
        };
        let mut entries = self.pseudo_entries.iter();
        entries.any(|entry| entry.position + age + 1 == self.insertions)
    }

    fn within_value(&mut self, bytes_left: u64) -> Expected {
        if bytes_left > 0 {
            return Expected::Value { bytes_left };
        }
        if self.field.is_added_to_table {
            self.add_to_table();
        }
        Expected::Representation
    }

    fn add_to_table(&mut self) {
        let position = self.insertions;
        self.insertions += 1;
        let oldest = self.pseudo_entries.front();
        if oldest.is_some_and(|entry| entry.position + MAX_TABLE_ENTRIES == position) {
            self.pseudo_entries.pop_front();
        }
        if self.field.is_pseudo {
            let buffer_bytes = self.decoding_buffer_bytes().max(RECEIVE_BUFFER_BYTES);
            self.pseudo_entries.push_back(PseudoEntry {
                position,
                buffer_bytes,
            });
        }
    }
}

fn within_name(bytes_left: u64) -> Expected {
    match bytes_left {
        0 => Expected::Length(Integer::ValueLength),
        _ => Expected::Name { bytes_left },
    }
}

/// Removes up to `length` bytes from the start of `input`, and returns them.
fn take<'a>(input: &mut &'a [u8], length: usize) -> &'a [u8] {
    let (taken, rest) = input.split_at(length.min(input.len()));
    *input = rest;
    taken
}

fn rejected(what: &str) -> io::Error {
    let message = format!("the peer sent HTTP/2 headers with {what}");
    io::Error::new(io::ErrorKind::InvalidData, message)
}

#[cfg(test)]
pub(super) mod tests {
    use super::*;

    /// `:authority: a`, added to the table, with its name from the static table.
    pub(in crate::limits) const AUTHORITY: &[u8] = b"\x41\x01a";
    /// `b: c`, added to the table.
    const ORDINARY: &[u8] = b"\x40\x01b\x01c";

    pub(in crate::limits) fn frame(kind: u8, payload: &[u8]) -> Vec<u8> {
        let [_, length @ ..] = (payload.len() as u32).to_be_bytes();
        [&length[..], &[kind, 0, 0, 0, 0, 1], payload].concat()
    }

    /// Returns the start of a connection that has one `HEADERS` frame for each of `blocks`.
    pub(in crate::limits) fn connection_with(blocks: &[&[u8]]) -> Vec<u8> {
        let frames = blocks.iter().flat_map(|block| frame(HEADERS_FRAME, block));
        [0; PREFACE_LEN].into_iter().chain(frames).collect()
    }

    /// Scans `input`, and checks that the result is the same if it arrives byte by byte.
    fn scan(input: &[u8]) -> io::Result<HeaderMemory> {
        let mut whole = HeaderMemory::default();
        whole.scan(input)?;
        let mut split = HeaderMemory::default();
        input.chunks(1).try_for_each(|byte| split.scan(byte))?;
        assert_eq!(whole.retained_bytes(), split.retained_bytes());
        Ok(whole)
    }

    fn retained_buffers(blocks: &[&[u8]]) -> u64 {
        scan(&connection_with(blocks)).unwrap().retained_bytes() / RECEIVE_BUFFER_BYTES
    }

    #[test]
    fn a_pseudo_header_counts_however_it_is_named() {
        let huffman_path = b"\x40\x84\xb9\x58\xd3\x3f\x01/";
        assert_eq!(retained_buffers(&[AUTHORITY]), 1);
        assert_eq!(retained_buffers(&[b"\x40\x05:path\x01/"]), 1);
        assert_eq!(retained_buffers(&[huffman_path]), 1);
        // Index 62 is the newest entry, and 63 the one before it.
        assert_eq!(retained_buffers(&[AUTHORITY, b"\x7e\x00"]), 2);
        assert_eq!(retained_buffers(&[AUTHORITY, ORDINARY, b"\x7e\x00"]), 1);
        assert_eq!(retained_buffers(&[AUTHORITY, ORDINARY, b"\x7f\x00\x00"]), 2);
    }

    #[test]
    fn fields_that_are_copied_or_not_added_to_the_table_do_not_count() {
        let not_added = b"\x83\x01\x01a\x11\x01a\x3f\xe1\x1f";
        assert_eq!(retained_buffers(&[ORDINARY, not_added]), 0);
        let data = frame(0, &frame(HEADERS_FRAME, AUTHORITY));
        let input = [connection_with(&[]), data].concat();
        assert_eq!(scan(&input).unwrap().retained_bytes(), 0);
    }

    #[test]
    fn an_entry_counts_until_it_must_have_been_evicted() {
        let mut blocks = vec![AUTHORITY];
        blocks.extend([ORDINARY; 127]);
        assert_eq!(retained_buffers(&blocks), 1);
        blocks.push(ORDINARY);
        assert_eq!(retained_buffers(&blocks), 0);
        assert_eq!(retained_buffers(&[AUTHORITY; 1_000]), MAX_TABLE_ENTRIES);
    }

    #[test]
    fn a_large_header_counts_for_the_connection_and_for_later_entries() {
        // A value of 127 + (1 << 14) bytes, which continues in a second frame.
        let start = b"\x00\x01b\x7f\x80\x80\x01";
        let rest = frame(CONTINUATION_FRAME, &[0x41; 127 + (1 << 14)]);
        let mut input = [connection_with(&[start]), rest].concat();
        let retained = scan(&input).unwrap().retained_bytes();
        assert_eq!(retained / RECEIVE_BUFFER_BYTES, 2);
        input.extend(frame(HEADERS_FRAME, AUTHORITY));
        assert_eq!(scan(&input).unwrap().retained_bytes(), 2 * retained);
    }

    #[test]
    fn headers_that_could_evade_the_estimate_are_rejected() {
        let mut with_priority = connection_with(&[AUTHORITY]);
        with_priority[PREFACE_LEN + 4] = 0x20;
        for input in [
            with_priority,
            connection_with(&[b"\x40\x00\x00"]),
            connection_with(&[b"\x40\x81\xff\x00"]),
            connection_with(&[&[0x83; MAX_FIELDS + 1]]),
            connection_with(&[&[0xff; 20]]),
            connection_with(&[b"\x41\x7e", AUTHORITY]),
        ] {
            assert_eq!(scan(&input).unwrap_err().kind(), io::ErrorKind::InvalidData);
        }
    }
}

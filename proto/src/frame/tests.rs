//! Golden tests for every released frame version, and property tests of the decoders.
//!
//! `testdata/frame-1.txt` has one line per sample: its name, a tab, and its bytes in hexadecimal. A
//! released line must never change. Set `ARUSTIO_UPDATE_GOLDEN=1` to append missing samples.
//!
//! The last property test acts as a fuzzer. It corrupts valid frames and then fixes the header
//! checksum, so that decoding gets past the checksum test.

use arustio_types::{
    BlockExtent, BlockKey, BlockSize, Checksum, ClusterId, ContentId, ErrorKind, Incarnation,
    MountId, NodeId,
};
use proptest::collection::vec;
use proptest::prelude::*;
use proptest::sample::select;

use super::body::{self, Hello, LeaseGrant, Versions};
use super::*;

const CHECKSUM: Checksum = Checksum(0x0102_0304);
const GOLDEN: &str = concat!(env!("CARGO_MANIFEST_DIR"), "/testdata/frame-1.txt");

fn key() -> BlockKey {
    BlockKey {
        content: ContentId::new(0x0011_2233_4455_6677_8899_aabb_ccdd_eeff),
        size: BlockSize::DEFAULT,
        index: 3,
    }
}

fn hello() -> Hello {
    Hello {
        versions: Versions {
            oldest: 1,
            newest: 1,
        },
        features: 5,
        cluster: ClusterId::new(7),
        incarnation: Incarnation::new(2),
        node: NodeId::new(9),
        instance: 11,
        token: b"signed".to_vec(),
    }
}

fn extents() -> Vec<BlockExtent> {
    let extent = |blocks| BlockExtent {
        content: key().content,
        size: key().size,
        first: 0,
        blocks,
    };
    vec![extent(1), extent(300)]
}

#[test]
fn extent_may_start_at_any_block() {
    let first = |first| {
        vec![BlockExtent {
            first,
            ..extents()[0]
        }]
    };
    for at in [1, 300, (1 << 56) - 1] {
        let bytes = body::encode_extents(&first(at));
        assert_eq!(body::decode_extents(&bytes), Ok(first(at)));
    }
}

fn grants() -> Vec<LeaseGrant> {
    let grant = |lease, offset| LeaseGrant {
        lease,
        offset,
        length: 256 << 10,
    };
    vec![grant(0x0102_0304_0506_0708, 0), grant(9, 1 << 20)]
}

/// Returns named sample frames that together use every header field.
fn samples() -> Vec<(&'static str, Vec<u8>)> {
    let frame = |header: Header, payload: &[u8]| {
        let header = header.with_payload(payload);
        [&header.encode()[..], payload].concat()
    };
    let read = Header {
        epoch: 12,
        offset: 65_536,
        length: 4096,
        millis: 2000,
        flags: Flags::WANT_FILL,
        ..Header::request(FrameOperation::Read, 41).with_key(&key())
    };
    let part = Header {
        offset: 65_536,
        length: 4,
        block_length: 4 << 20,
        flags: Flags::ANSWER.with(Flags::MORE),
        ..Header::response(FrameOperation::Read, 41, Status::Ok).with_key(&key())
    };
    let write = Header {
        mount: MountId::new(6),
        block_length: 70_000,
        flags: Flags::WANTED,
        ..Header::request(FrameOperation::Write, 42).with_key(&key())
    };
    let busy = Header {
        millis: 50,
        ..Header::response(FrameOperation::Read, 43, Status::Busy)
    };
    let remove = Header {
        flags: Flags::OF_MOUNT,
        mount: MountId::new(6),
        ..Header::request(FrameOperation::Remove, 45)
    };
    let failed = Status::Failed(ErrorKind::InvalidArgument);
    let unknown = FrameError::FrameOperation {
        code: 99,
        request_id: 48,
    };
    let (unknown, message) = unknown.to_response().unwrap();
    let passed = Header {
        offset: 4096,
        length: 4 << 20,
        block_length: 4 << 20,
        ..Header::response(FrameOperation::Pass, 47, Status::Ok).with_key(&key())
    };
    let release = Header {
        offset: 47,
        ..Header::request(FrameOperation::Release, 48)
    };
    let in_file = Header {
        epoch: 9,
        mount: MountId::new(6),
        length: 4 << 20,
        block_length: 4 << 20,
        payload_crc32c: CHECKSUM.0,
        flags: Flags::IN_FILE,
        ..Header::request(FrameOperation::Fill, 52).with_key(&key())
    };
    let cancel = Header {
        offset: 49,
        ..Header::request(FrameOperation::Cancel, 53)
    };
    let want = Header {
        offset: 256 << 10,
        length: 3 << 20,
        block_length: 4 << 20,
        millis: 1000,
        flags: Flags::WANT_FILL,
        ..Header::request(FrameOperation::Read, 49).with_key(&key())
    };
    let you_fill = Header {
        millis: 3000,
        ..Header::response(FrameOperation::Read, 49, Status::YouFill).with_key(&key())
    };
    let fill = Header {
        epoch: 9,
        mount: MountId::new(6),
        offset: 1 << 20,
        length: 4,
        block_length: 4 << 20,
        ..Header::request(FrameOperation::Fill, 50).with_key(&key())
    };
    let stale = Header {
        epoch: 9,
        status: Status::Stale,
        ..Header::request(FrameOperation::Fill, 51).with_key(&key())
    };
    vec![
        ("read.want", frame(want, b"")),
        (
            "read.yours",
            frame(you_fill, &body::encode_grants(&grants())),
        ),
        ("fill", frame(fill, b"ijkl")),
        ("fill.stale", frame(stale, b"")),
        (
            "fill.lost",
            frame(
                Header::response(FrameOperation::Fill, 50, Status::Miss),
                b"",
            ),
        ),
        (
            "hello",
            frame(Header::request(FrameOperation::Hello, 0), &hello().encode()),
        ),
        ("read", frame(read, b"")),
        ("read.part", frame(part, b"abcd")),
        (
            "read.miss",
            frame(
                Header::response(FrameOperation::Read, 41, Status::Miss),
                b"",
            ),
        ),
        ("read.busy", frame(busy, b"")),
        ("write", frame(write, b"efgh")),
        (
            "write.rejected",
            frame(
                Header::response(FrameOperation::Write, 42, Status::Rejected),
                b"full",
            ),
        ),
        (
            "stat",
            frame(
                Header::request(FrameOperation::Stat, 44),
                &body::encode_extents(&extents()),
            ),
        ),
        (
            "stat.counts",
            frame(
                Header::response(FrameOperation::Stat, 44, Status::Ok),
                &body::encode_counts(&[1, 1 << 40]),
            ),
        ),
        ("remove", frame(remove, b"")),
        (
            "ping",
            frame(Header::request(FrameOperation::Ping, 46), b""),
        ),
        (
            "pass",
            frame(
                Header::request(FrameOperation::Pass, 47).with_key(&key()),
                b"",
            ),
        ),
        (
            "pass.passed",
            frame(passed, &body::encode_pass_checksum(CHECKSUM)),
        ),
        ("release", frame(release, b"")),
        ("fill.file", in_file.encode().to_vec()),
        ("cancel", frame(cancel, b"")),
        (
            "read_many",
            frame(
                Header::request(FrameOperation::ReadMany, 54),
                &batch::encode_request(
                    &[3, 4].map(|length| batch::WholeBlock { key: key(), length }),
                ),
            ),
        ),
        (
            "read_many.blocks",
            frame(
                Header::response(FrameOperation::ReadMany, 54, Status::Ok),
                b"\x00\x01abcd",
            ),
        ),
        (
            "failed",
            frame(Header::response(FrameOperation::Stat, 47, failed), b"why"),
        ),
        ("unknown", [&unknown.encode()[..], &message].concat()),
    ]
}

#[test]
fn version_1_encoding_matches_the_golden_samples() {
    let mut text = std::fs::read_to_string(GOLDEN).unwrap_or_default();
    let mut missing = Vec::new();
    for (name, bytes) in samples() {
        let line = format!("{name}\t{}\n", hex(&bytes));
        let stored = text
            .lines()
            .find(|known| known.starts_with(&format!("{name}\t")));
        match stored {
            Some(golden) => assert_eq!(golden, line.trim_end(), "the bytes of {name} changed"),
            None => missing.push(line),
        }
    }
    let update = std::env::var_os("ARUSTIO_UPDATE_GOLDEN").is_some();
    assert!(
        update || missing.is_empty(),
        "no golden sample for {missing:?}; run with ARUSTIO_UPDATE_GOLDEN=1"
    );
    if !missing.is_empty() {
        text.extend(missing);
        std::fs::write(GOLDEN, text).unwrap();
    }
}

fn hex(bytes: &[u8]) -> String {
    bytes.iter().map(|byte| format!("{byte:02x}")).collect()
}

fn decode(bytes: &[u8]) -> Result<Header, FrameError> {
    Header::decode(bytes.first_chunk().unwrap())
}

/// Recomputes the checksum of an encoded header.
fn with_valid_checksum(mut bytes: [u8; HEADER_LEN]) -> [u8; HEADER_LEN] {
    let checksum = crc32c::crc32c(&bytes[..HEADER_LEN - 4]);
    bytes[HEADER_LEN - 4..].copy_from_slice(&checksum.to_le_bytes());
    bytes
}

#[test]
fn samples_round_trip() {
    for (name, bytes) in samples() {
        let header = decode(&bytes).unwrap();
        let payload = &bytes[HEADER_LEN..];
        assert_eq!(header.payload_length as usize, payload.len(), "{name}");
        if !header.flags.has(Flags::IN_FILE) {
            assert_eq!(header.payload_crc32c, crc32c::crc32c(payload), "{name}");
        }
        assert_eq!(header.encode()[..], bytes[..HEADER_LEN], "{name}");
    }
    let body = |name| {
        let sample = samples().into_iter().find(|(known, _)| *known == name);
        sample.unwrap().1[HEADER_LEN..].to_vec()
    };
    assert_eq!(Hello::decode(&body("hello")), Ok(hello()));
    assert_eq!(body::decode_extents(&body("stat")), Ok(extents()));
    assert_eq!(
        body::decode_counts(&body("stat.counts")),
        Ok(vec![1, 1 << 40])
    );
    assert_eq!(body::decode_grants(&body("read.yours")), Ok(grants()));
    assert_eq!(
        body::decode_pass_checksum(&body("pass.passed")),
        Ok(CHECKSUM)
    );
    assert!(body::decode_pass_checksum(b"abcde").is_err());
}

#[test]
fn codes_round_trip_and_are_bounded() {
    for operation in FrameOperation::ALL {
        assert_eq!(FrameOperation::from_code(operation.code()), Some(operation));
    }
    for code in 0..=u16::MAX {
        if let Some(status) = Status::from_code(code) {
            assert_eq!(status.code(), code);
        }
    }
    for kind in ErrorKind::ALL {
        let status = Status::Failed(*kind);
        assert_eq!(Status::from_code(status.code()), Some(status));
    }
    assert_eq!(FrameOperation::from_code(0), None);
}

#[test]
fn decode_errors_report_the_cause_and_both_versions() {
    let good = Header::request(FrameOperation::Read, 5)
        .with_key(&key())
        .encode();
    let with = |at: usize, value: u8| {
        let mut bytes = good;
        bytes[at] = value;
        bytes
    };
    assert_eq!(decode(&with(0, b'x')), Err(FrameError::NotAFrame));
    assert_eq!(decode(&with(64, 1)), Err(FrameError::ChecksumMismatch));
    // The version is checked before the checksum, because a later version may change the layout.
    let version = decode(&with(4, 9)).unwrap_err();
    assert_eq!(version, FrameError::Version { found: 9 });
    let (header, message) = version.to_response().unwrap();
    assert_eq!(header.status, Status::UnknownVersion);
    assert_eq!((header.index, header.offset, header.length), (9, 1, 1));
    let message = String::from_utf8(message).unwrap();
    assert!(
        message.contains("version 9 was spoken, here 1 to 1"),
        "{message}"
    );

    let operation = decode(&with_valid_checksum(with(5, 99))).unwrap_err();
    assert_eq!(
        operation,
        FrameError::FrameOperation {
            code: 99,
            request_id: 5
        }
    );
    let (header, _) = operation.to_response().unwrap();
    assert_eq!(
        (header.status, header.request_id),
        (Status::UnknownOperation, 5)
    );
    assert!(matches!(
        decode(&with_valid_checksum(with(8, 200))),
        Err(FrameError::Status { code: 200, .. })
    ));
    assert!(FrameError::NotAFrame.to_response().is_none());
}

#[test]
fn unknown_mandatory_flags_are_detected() {
    assert_eq!(Flags::from_bits(0x00fe).unsupported(), Flags::NONE);
    let unsupported = Flags::ANSWER.with(Flags::from_bits(0x8000)).unsupported();
    assert_eq!(unsupported, Flags::from_bits(0x8000));
    let read = Header {
        flags: Flags::from_bits(0x80fe),
        ..Header::request(FrameOperation::Read, 1)
    };
    assert_eq!(Header::decode(&read.encode()).unwrap().flags, read.flags);
}

#[test]
fn payload_length_is_limited_per_operation() {
    let decode_with_length = |header: Header, payload_length: u32| {
        let header = Header {
            payload_length,
            ..header
        };
        Header::decode(&header.encode())
    };
    let read = Header::request(FrameOperation::Read, 1);
    assert!(decode_with_length(read, 0).is_ok());
    assert!(matches!(
        decode_with_length(read, 1),
        Err(FrameError::TooLong { limit: 0, .. })
    ));
    let write = Header::request(FrameOperation::Write, 1);
    assert!(decode_with_length(write, MAX_PAYLOAD_LEN).is_ok());
    assert!(decode_with_length(write, MAX_PAYLOAD_LEN + 1).is_err());
    let part = Header::response(FrameOperation::Read, 1, Status::Ok);
    assert!(decode_with_length(part, MAX_PAYLOAD_LEN).is_ok());
    let failed = Header::response(FrameOperation::Read, 1, Status::Rejected);
    assert!(decode_with_length(failed, MAX_TEXT_LEN as u32 + 1).is_err());
    for operation in FrameOperation::ALL {
        assert!(decode_with_length(Header::request(operation, 1), u32::MAX).is_err());
        assert!(decode_with_length(Header::response(operation, 1, Status::Ok), u32::MAX).is_err());
    }
}

#[test]
fn negotiation_picks_the_newest_common_version() {
    let of = |oldest, newest| Versions { oldest, newest };
    assert_eq!(of(1, 3).negotiate(of(2, 5)), Some(3));
    assert_eq!(of(1, 1).negotiate(of(1, 9)), Some(1));
    assert_eq!(of(1, 2).negotiate(of(3, 4)), None);
}

#[test]
fn text_is_truncated_and_sanitized() {
    let long = "ä".repeat(MAX_TEXT_LEN);
    let cut = body::encode_text(&long);
    assert_eq!(cut.len(), MAX_TEXT_LEN);
    assert_eq!(
        body::encode_text(&format!("a{long}")).len(),
        MAX_TEXT_LEN - 1
    );
    assert_eq!(body::decode_text(b"a\x1b[31m\nb\xff"), "a [31m b\u{fffd}");
}

#[test]
fn leases_must_be_ascending_and_disjoint() {
    let grant = |offset, length| LeaseGrant {
        lease: 1,
        offset,
        length,
    };
    let invalid = [
        vec![],
        vec![grant(0, 0)],
        vec![grant(5, 5), grant(9, 1)],
        vec![grant(5, 5), grant(0, 5)],
        vec![grant(u64::MAX, 1), grant(0, 1)],
        (0..33).map(|at| grant(at, 1)).collect(),
    ];
    for grants in invalid {
        assert!(body::decode_grants(&body::encode_grants(&grants)).is_err());
    }
    let max_grants: Vec<_> = (0..32).map(|at| grant(at * 2, 2)).collect();
    let payload = body::encode_grants(&max_grants);
    assert!(
        payload.len() <= MAX_TEXT_LEN,
        "the largest lease list must fit the payload limit for non-Ok responses"
    );
    assert_eq!(body::decode_grants(&payload), Ok(max_grants));
}

#[test]
fn debug_output_does_not_contain_the_token() {
    let debug_output = format!("{:?}", hello());
    assert!(
        !debug_output.contains("signed") && !debug_output.contains("115, 105"),
        "{debug_output}"
    );
}

fn header() -> impl Strategy<Value = Header> {
    let codes = (select(&FrameOperation::ALL[..]), any::<u16>(), any::<u16>());
    let names = (any::<u64>(), any::<u128>(), any::<u8>(), any::<u64>());
    let places = (any::<u64>(), any::<u64>(), any::<u64>(), any::<u64>());
    let lengths = (any::<u32>(), any::<u32>(), any::<u32>());
    (codes, names, places, lengths).prop_map(|(codes, names, places, lengths)| Header {
        operation: codes.0,
        flags: Flags::from_bits(codes.1),
        status: Status::from_code(codes.2 % 300).unwrap_or_default(),
        request_id: names.0,
        content: ContentId::new(names.1),
        size_log2: names.2,
        index: names.3,
        mount: MountId::new(places.0),
        epoch: places.1,
        offset: places.2,
        length: places.3,
        millis: lengths.0,
        block_length: lengths.1,
        payload_crc32c: lengths.2,
        payload_length: 0,
    })
}

proptest! {
    #[test]
    fn any_header_round_trips(header in header()) {
        prop_assert_eq!(Header::decode(&header.encode()), Ok(header));
    }

    #[test]
    fn any_flipped_header_bit_is_detected(header in header(), bit in 0..HEADER_LEN * 8) {
        let mut bytes = header.encode();
        bytes[bit / 8] ^= 1 << (bit % 8);
        prop_assert!(Header::decode(&bytes).is_err());
    }

    #[test]
    fn any_body_round_trips(
        numbers in any::<(u8, u8, u32, u128, u64, u64, u128)>(),
        token in vec(any::<u8>(), 0..64),
        counts in vec(any::<u64>(), 0..64),
    ) {
        let hello = Hello {
            versions: Versions { oldest: numbers.0, newest: numbers.1 },
            features: numbers.2,
            cluster: ClusterId::new(numbers.3),
            incarnation: Incarnation::new(numbers.4),
            node: NodeId::new(numbers.5),
            instance: numbers.6,
            token,
        };
        prop_assert_eq!(Hello::decode(&hello.encode()), Ok(hello));
        prop_assert_eq!(body::decode_counts(&body::encode_counts(&counts)), Ok(counts));
    }

    #[test]
    fn corrupt_frames_never_panic_or_exceed_their_limits(
        sample in 0..samples().len(),
        corruptions in vec((any::<prop::sample::Index>(), any::<u8>()), 1..8),
        cut in any::<prop::sample::Index>(),
    ) {
        let mut bytes = samples()[sample].1.clone();
        for (at, value) in corruptions {
            let at = at.index(bytes.len());
            bytes[at] = value;
        }
        let (header, payload) = bytes.split_first_chunk().unwrap();
        if let Ok(header) = Header::decode(&with_valid_checksum(*header)) {
            prop_assert!(header.payload_length <= MAX_PAYLOAD_LEN);
            prop_assert_eq!(Header::decode(&header.encode()), Ok(header));
        }
        let payload = &payload[..cut.index(payload.len() + 1)];
        if let Ok(hello) = Hello::decode(payload) {
            prop_assert!(hello.token.len() <= MAX_TOKEN_LEN);
        }
        if let Ok(extents) = body::decode_extents(payload) {
            prop_assert_eq!(body::encode_extents(&extents).len(), payload.len());
        }
        if let Ok(grants) = body::decode_grants(payload) {
            prop_assert!(grants.len() <= MAX_GRANTS);
            let disjoint = |pair: &[LeaseGrant]| pair[0].offset + pair[0].length <= pair[1].offset;
            prop_assert!(grants.windows(2).all(disjoint));
            prop_assert_eq!(body::encode_grants(&grants), payload);
        }
        let _ = body::decode_counts(payload);
        prop_assert!(body::decode_text(payload).len() <= 3 * MAX_TEXT_LEN);
    }
}

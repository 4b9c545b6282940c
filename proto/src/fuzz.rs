//! Fuzz targets for this crate's decoders (feature `testing`).
//!
//! Each target accepts arbitrary bytes and panics if an invariant is violated: every decoded value
//! must round-trip, and must stay within its size limits. The `fuzz/` crate runs the targets under
//! libFuzzer, and the tests below run them on mutations of the same seed corpus.

use arustio_types::meta::store_access::RefreshRequest;
use prost::Message as _;

use crate::convert;
use crate::convert::store_access::{decode_objects, encode_objects};
use crate::frame::batch;
use crate::frame::body::{self, Hello};
use crate::frame::{
    HEADER_LEN, Header, MAX_EXTENTS, MAX_GRANTS, MAX_PAYLOAD_LEN, MAX_TEXT_LEN, MAX_TOKEN_LEN,
};
use crate::meta::v1 as wire;

/// Fuzzes the frame header and payload decoders. The header checksum is recomputed first, so that
/// the code after the checksum test is reached.
pub fn frames(bytes: &[u8]) {
    let Some((header, payload)) = bytes.split_first_chunk::<HEADER_LEN>() else {
        return check_payload_decoders(bytes);
    };
    let mut header = *header;
    let checksum = crc32c::crc32c(&header[..HEADER_LEN - 4]);
    header[HEADER_LEN - 4..].copy_from_slice(&checksum.to_le_bytes());
    match Header::decode(&header) {
        Ok(header) => {
            assert!(header.payload_length <= MAX_PAYLOAD_LEN);
            assert_eq!(Header::decode(&header.encode()), Ok(header));
        }
        Err(error) => {
            if let Some((response, message)) = error.to_response() {
                assert!(response.is_response() && message.len() <= MAX_TEXT_LEN);
                assert_eq!(Header::decode(&response.encode()), Ok(response));
            }
        }
    }
    check_payload_decoders(payload);
}

fn check_payload_decoders(payload: &[u8]) {
    if let Ok(hello) = Hello::decode(payload) {
        assert!(hello.token.len() <= MAX_TOKEN_LEN);
        assert_eq!(Hello::decode(&hello.encode()), Ok(hello));
    }
    if let Ok(extents) = body::decode_extents(payload) {
        assert!(extents.len() <= MAX_EXTENTS);
        assert_eq!(body::encode_extents(&extents), payload);
    }
    if let Ok(counts) = body::decode_counts(payload) {
        assert!(counts.len() <= MAX_EXTENTS);
        assert_eq!(body::encode_counts(&counts), payload);
    }
    if let Ok(blocks) = batch::decode_request(payload) {
        assert_eq!(batch::encode_request(&blocks), payload);
    }
    if let Ok(grants) = body::decode_grants(payload) {
        assert!(grants.len() <= MAX_GRANTS);
        assert_eq!(body::encode_grants(&grants), payload);
    }
    if let Ok(checksum) = body::decode_pass_checksum(payload) {
        assert_eq!(body::encode_pass_checksum(checksum), payload);
    }
    let text = body::decode_text(payload);
    assert!(text.len() <= 3 * MAX_TEXT_LEN && !text.chars().any(char::is_control));
    assert!(body::encode_text(&text).len() <= MAX_TEXT_LEN);
}

/// Fuzzes the decoders for commands, log entries and outcomes.
pub fn entries(bytes: &[u8]) {
    if let Ok(command) = convert::decode_command(bytes) {
        let round_trip =
            convert::encode_command(&command).map(|bytes| convert::decode_command(&bytes));
        assert!(
            round_trip
                .is_ok_and(|round_trip| round_trip.is_ok_and(|round_trip| round_trip == command))
        );
    }
    if let Ok(command) = convert::decode_command_with_secrets(bytes) {
        let round_trip = convert::encode_command_with_secrets(&command);
        let round_trip = convert::decode_command_with_secrets(&round_trip);
        assert!(round_trip.is_ok_and(|round_trip| round_trip == command));
    }
    if let Ok((context, command)) = convert::decode_entry(bytes) {
        let round_trip =
            convert::encode_entry(&context, &command).map(|b| convert::decode_entry(&b));
        assert!(round_trip.is_ok_and(|round_trip| {
            round_trip.is_ok_and(|round_trip| round_trip == (context, command))
        }));
    }
    if let Ok(outcome) = convert::decode_outcome(bytes) {
        let round_trip = convert::decode_outcome(&convert::encode_outcome(&outcome));
        assert!(round_trip.is_ok_and(|round_trip| round_trip == outcome));
    }
}

/// Fuzzes the decoders for the requests of the store access service.
pub fn store_access(bytes: &[u8]) {
    let request = wire::SignReadsRequest::decode(bytes).ok();
    if let Some(objects) = request.and_then(|request| decode_objects(request).ok()) {
        assert!(objects.len() <= convert::MAX_REQUESTS_PER_BATCH);
        assert_eq!(decode_objects(encode_objects(&objects)).ok(), Some(objects));
    }
    let request = wire::RefreshRequest::decode(bytes).ok();
    if let Some(request) = request.and_then(|request| RefreshRequest::try_from(request).ok()) {
        let round_trip = RefreshRequest::try_from(wire::RefreshRequest::from(&request));
        assert_eq!(round_trip.ok(), Some(request));
    }
}

#[cfg(test)]
mod tests {
    use std::fs;
    use std::path::Path;

    use proptest::collection::vec;
    use proptest::prelude::*;
    use proptest::sample::{Index, select};

    fn seeds(target: &str) -> Vec<Vec<u8>> {
        let root = Path::new(env!("CARGO_MANIFEST_DIR"));
        let files = fs::read_dir(root.join("fuzz").join("corpus").join(target)).unwrap();
        let mut files: Vec<_> = files.map(|file| file.unwrap().path()).collect();
        files.sort();
        assert!(!files.is_empty());
        files.iter().map(|file| fs::read(file).unwrap()).collect()
    }

    /// Generates a mutated input from the corpus of the fuzz target `target`: a seed with a few
    /// bytes changed, and optionally truncated or with its tail duplicated.
    fn mutated_seed(target: &'static str) -> impl Strategy<Value = Vec<u8>> {
        let bytes = vec((any::<Index>(), any::<u8>()), 0..8);
        let ends = (any::<Index>(), any::<bool>(), any::<bool>());
        (select(seeds(target)), bytes, ends).prop_map(
            |(mut seed, bytes, (cut, truncate, duplicate))| {
                for (at, value) in bytes {
                    let at = at.index(seed.len().max(1));
                    seed.iter_mut()
                        .skip(at)
                        .take(1)
                        .for_each(|byte| *byte = value);
                }
                let at = cut.index(seed.len() + 1);
                match (truncate, duplicate) {
                    (true, _) => seed.truncate(at),
                    (false, true) => seed.extend_from_within(at..),
                    (false, false) => {}
                }
                seed
            },
        )
    }

    #[test]
    fn seed_corpus_upholds_the_invariants() {
        seeds("frames").iter().for_each(|seed| super::frames(seed));
        seeds("entries")
            .iter()
            .for_each(|seed| super::entries(seed));
    }

    proptest! {
        #![proptest_config(ProptestConfig::with_cases(2000))]

        #[test]
        fn mutated_frames_are_rejected_or_round_trip(bytes in mutated_seed("frames")) {
            super::frames(&bytes);
        }

        #[test]
        fn mutated_entries_are_rejected_or_round_trip(bytes in mutated_seed("entries")) {
            super::entries(&bytes);
        }

        #[test]
        fn mutated_store_access_requests_are_rejected_or_round_trip(
            bytes in mutated_seed("store_access"),
        ) {
            super::store_access(&bytes);
        }

        #[test]
        fn arbitrary_bytes_are_rejected_or_round_trip(bytes in vec(any::<u8>(), 0..400)) {
            super::frames(&bytes);
            super::entries(&bytes);
        }
    }
}

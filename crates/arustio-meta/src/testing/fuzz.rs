//! Fuzz target for the record decoders of the state engine, also used by property tests.
//!
//! The first input byte selects the record type, and the rest is decoded as that type. The target
//! panics if a decoded record does not survive an encode-decode round trip.

use std::fmt::Debug;

use arustio_types::meta::effect::Effect;
use arustio_types::meta::intent::Intent;
use arustio_types::meta::mount::MountEntry;
use arustio_types::meta::setting::PathConf;

use crate::engine::record::{
    Counters, DentryRecord, IdentityRecord, InodeRecord, NodeRecord, Record, SessionRecord,
};
use crate::state_machine::Applied;

/// Decodes `bytes` as a stored record of the type selected by the first byte. Panics if the record
/// does not round-trip.
pub fn records(bytes: &[u8]) {
    let Some((kind, bytes)) = bytes.split_first() else {
        return;
    };
    match kind {
        0 => record::<DentryRecord>(bytes),
        1 => record::<InodeRecord>(bytes),
        2 => record::<MountEntry>(bytes),
        3 => record::<PathConf>(bytes),
        4 => record::<NodeRecord>(bytes),
        5 => record::<Intent>(bytes),
        6 => record::<Effect>(bytes),
        7 => record::<SessionRecord>(bytes),
        8 => record::<Counters>(bytes),
        9 => record::<IdentityRecord>(bytes),
        10 => record::<Applied>(bytes),
        _ => {}
    }
}

fn record<R: Record + PartialEq + Debug>(bytes: &[u8]) {
    if let Ok(record) = R::decode(bytes) {
        assert_eq!(R::decode(&record.encode()).ok(), Some(record));
    }
}

#[cfg(test)]
mod tests {
    use std::fs;
    use std::path::Path;

    use proptest::collection::vec;
    use proptest::prelude::*;
    use proptest::sample::{Index, select};

    use super::records;

    fn seeds() -> Vec<Vec<u8>> {
        let root = Path::new(env!("CARGO_MANIFEST_DIR"));
        let files = fs::read_dir(root.join("../../proto/fuzz/corpus/records")).unwrap();
        let mut files: Vec<_> = files.map(|file| file.unwrap().path()).collect();
        files.sort();
        files.iter().map(|file| fs::read(file).unwrap()).collect()
    }

    #[test]
    fn every_corpus_seed_round_trips() {
        assert!(seeds().len() > 10);
        seeds().iter().for_each(|seed| records(seed));
    }

    proptest! {
        #![proptest_config(ProptestConfig::with_cases(5000))]

        #[test]
        fn corrupt_records_are_rejected_or_round_trip(
            seed in select(seeds()),
            damage in vec((any::<Index>(), any::<u8>()), 0..6),
            cut in any::<Index>(),
            cuts in any::<bool>(),
        ) {
            let mut bytes = seed;
            for (at, value) in damage {
                let at = at.index(bytes.len());
                bytes[at] = value;
            }
            if cuts {
                bytes.truncate(cut.index(bytes.len() + 1));
            }
            records(&bytes);
        }

        #[test]
        fn arbitrary_bytes_are_rejected_or_round_trip(bytes in vec(any::<u8>(), 0..200), kind in 0..11u8) {
            records(&[&[kind], &bytes[..]].concat());
        }
    }
}

//! Compares the migrated samples of commit 3498202d with today's samples of the same values.

use std::collections::BTreeMap;
use std::fs;
use std::path::Path;

use arustio_proto::convert;
use arustio_types::MountId;
use arustio_types::access::Access;
use arustio_types::meta::command::Command;
use arustio_types::meta::users::Grantee;
use arustio_types::{EffectId, SessionId};

use super::commands::{COMMAND, LOG_RECORD, OUTCOME};
use super::fields::edit;
use super::record;
use crate::engine::record::{GrantsRecord, Record as _};
use crate::engine::{Family, key};

fn unhex(hex: &str) -> Vec<u8> {
    let byte = |at| u8::from_str_radix(&hex[at..at + 2], 16).unwrap();
    (0..hex.len()).step_by(2).map(byte).collect()
}

fn read(path: &str) -> String {
    fs::read_to_string(Path::new(env!("CARGO_MANIFEST_DIR")).join(path)).unwrap()
}

/// Returns the samples in a file whose lines have a name, a tab and hexadecimal bytes.
fn samples(path: &str) -> BTreeMap<String, Vec<u8>> {
    let text = read(path);
    let lines = text.lines().map(|line| line.split_once('\t').unwrap());
    let samples = lines.map(|(name, hex)| (name.to_owned(), unhex(hex)));
    samples.collect()
}

#[test]
fn commands_and_outcomes_keep_their_meaning() {
    let current = samples("../../proto/testdata/format-1.txt");
    for (name, old) in samples("testdata/migration/commands.txt") {
        let migrated = |edits| edit(&old, edits).unwrap();
        match name.split_once('.').unwrap().0 {
            "command" => {
                let decode = |bytes: &[u8]| convert::decode_command(bytes).unwrap();
                assert_eq!(
                    decode(&migrated(COMMAND)),
                    decode(&current[&name]),
                    "{name}"
                );
            }
            "outcome" => {
                let decode = |bytes: &[u8]| convert::decode_outcome(bytes).unwrap();
                assert_eq!(
                    decode(&migrated(OUTCOME)),
                    decode(&current[&name]),
                    "{name}"
                );
                assert_eq!(migrated(OUTCOME).len(), old.len(), "{name}");
            }
            _ => assert_eq!(migrated(LOG_RECORD), current[&name], "{name}"),
        }
    }
}

#[test]
fn commands_without_a_sample_are_migrated() {
    let migrate = |old: &[u8]| convert::decode_command(&edit(old, COMMAND).unwrap()).unwrap();
    let save_usage = migrate(b"\x08\x03\xa2\x06\x02\x08\x01");
    assert!(matches!(save_usage, Command::ResealCredential { old, new, .. } if old == new));
    let no_change = format!("{:?}", migrate(b"\x08\x03\x82\x01\x04\x0a\x02/a"));
    assert!(no_change.contains("mode: None"), "{no_change}");
    for (code, access) in [(1, "Read"), (2, "Read"), (3, "Write")] {
        let grant = b"\x08\x03\xf2\x01\x0d\x2a\x0b\x0a\x03\x0a\x01u\x12\x02/a\x18";
        let grant = format!("{:?}", migrate(&[&grant[..], &[code]].concat()));
        assert!(grant.contains(&format!("access: {access}")), "{grant}");
    }
}

#[test]
fn records_get_the_bytes_that_this_release_writes() {
    let first = || vec![0; 9];
    for (name, old) in samples("testdata/migration/records.txt") {
        let (family, record_key) = match name.as_str() {
            "applied" => (Family::Meta, key::APPLIED.to_vec()),
            "counters" => (Family::Meta, key::COUNTERS.to_vec()),
            "identity" => (Family::Meta, key::IDENTITY.to_vec()),
            "dentry" => (Family::Dentries, first()),
            "mount" => (Family::Mounts, first()),
            "grants" => (Family::Access, grants_key()),
            "user" => (Family::Access, key::user("u")),
            "s3-key" => (Family::Access, key::s3_key("k")),
            "pin" => (Family::Jobs, [key::ALL_PINS, &first()].concat()),
            "undo" => (Family::Jobs, key::undo_record(EffectId::new(1))),
            "delete" | "delete-tree" | "rename" | "rename-tree" | "put-marker" => {
                (Family::Effects, first())
            }
            name if name.contains("conf") => (Family::Settings, first()),
            name if name.contains("intent") => (Family::Intents, first()),
            name if name.contains("node") => (Family::Nodes, first()),
            name if name.contains("session") => (Family::Sessions, key::session(SessionId::new(1))),
            _ => (Family::Inodes, first()),
        };
        let current = unhex(read(&format!("testdata/records/{name}.hex")).trim());
        let migrated = record(family, &record_key, &old).unwrap();
        assert_eq!(migrated.as_ref(), Some(&current), "{name}");
        assert!(record(family, &record_key, &current).is_err(), "{name}");
    }
}

#[test]
fn a_reader_that_could_fill_the_cache_does_not_become_a_writer() {
    let old = b"\x05\x0a\x04\x08\x01\x10\x02\x0a\x04\x08\x02\x10\x03";
    let migrated = record(Family::Access, &grants_key(), old).unwrap().unwrap();
    let expected = [(1, Access::Read), (2, Access::Write)];
    let expected = expected.map(|(mount, access)| (MountId::new(mount), access));
    assert_eq!(GrantsRecord::decode(&migrated).unwrap().0, expected.into());
}

fn grants_key() -> Vec<u8> {
    key::grants(&Grantee::User("u".to_owned()))
}

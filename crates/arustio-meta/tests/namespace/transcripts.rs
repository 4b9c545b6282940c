//! Golden tests of the namespace: transcripts of commands and their responses.
//!
//! A transcript in `testdata/namespace` is a list of commands, each followed by its response on
//! lines that start with `> `. Set `UPDATE_TRANSCRIPTS=1` to regenerate the responses, and review
//! the diff before you commit it.

use std::fs;
use std::path::PathBuf;

use crate::world::World;
use arustio_meta::namespace::limits::Limits;

fn transcript_dir() -> PathBuf {
    PathBuf::from(env!("CARGO_MANIFEST_DIR")).join("testdata/namespace")
}

/// Runs a transcript (a script of commands with their expected responses) and returns it with the
/// actual responses.
///
/// A `---` line starts over with an empty namespace. `--- tiny` also selects very small per-command
/// work limits.
fn replay(text: &str) -> String {
    let mut world = World::default();
    let mut actual = String::new();
    for line in text.lines().filter(|line| !line.starts_with('>')) {
        actual.push_str(line);
        actual.push('\n');
        if let Some(limits) = line.strip_prefix("---") {
            world = World::with(match limits.trim() {
                "tiny" => Limits::TINY,
                _ => Limits::SERVER,
            });
        } else if !line.trim().is_empty() && !line.starts_with('#') {
            for response in world.run(line).lines() {
                actual.push_str("> ");
                actual.push_str(response);
                actual.push('\n');
            }
        }
    }
    actual
}

fn check(name: &str) {
    let file = transcript_dir().join(format!("{name}.txt"));
    let expected = fs::read_to_string(&file).unwrap();
    let actual = replay(&expected);
    if std::env::var_os("UPDATE_TRANSCRIPTS").is_some() {
        fs::write(&file, &actual).unwrap();
        return;
    }
    for (line, (actual_line, expected_line)) in actual.lines().zip(expected.lines()).enumerate() {
        assert_eq!(actual_line, expected_line, "{name}.txt, line {}", line + 1);
    }
    assert_eq!(actual, expected, "{name}.txt");
}

macro_rules! transcripts {
    ($($name:ident)*) => {
        $(#[test]
        fn $name() {
            check(stringify!($name));
        })*

        #[test]
        fn every_transcript_is_run() {
            let known = [$(stringify!($name)),*];
            for file in fs::read_dir(transcript_dir()).unwrap() {
                let path = file.unwrap().path();
                let stem = path.file_stem().unwrap().to_str().unwrap().to_owned();
                assert!(known.contains(&stem.as_str()), "{stem}.txt is not run");
            }
        }
    };
}

transcripts! {
    a5_nested_mounts
    a5_users
    a6_hostile_writer
    a6_sessions
    n2_sessions
    n4_rename
    n4_large_moves
    n7_mounts
    n8_unmount
    w1_writes
    w3_recovery
    l1_listings
    l1_large_listings
    l2_leaf_directories
    l2_merged_lookups
    l2_stale_listings
    l3_proofs
    l3_whole_trees
    model_traces
    p1_deletes
    p2_queued_moves
    p2_waiting
    p4_takeover
    q2_pins_and_quotas
    s7_uploads
    u10_markers
    u2_links
    u3_hostile_keys
    u4_completion
    usage
    settings_and_nodes
}

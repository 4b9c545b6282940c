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
    grants_on_nested_mounts
    users_and_grants
    hostile_writer
    session_access
    sessions
    rename
    large_moves
    mounts
    unmount
    writes
    write_recovery
    listings
    large_listings
    leaf_directories
    merged_lookups
    stale_listings
    sync_proofs
    whole_tree_proofs
    model_traces
    deletes
    queued_moves
    waits_for_pending_operations
    takeover
    pins_and_quotas
    multipart_uploads
    markers
    links
    hostile_keys
    move_completion
    usage
    settings_and_nodes
}

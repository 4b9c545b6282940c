//! What a draft promises to whoever publishes it, and what becomes of files that a dead mount has left.

use std::sync::Arc;

use arustio_types::Timestamp;
use arustio_types::meta::command::AttributeChange;

use super::folder::{DraftFolder, MOST_LINES};
use super::{Basis, Draft, Written};
use crate::attributes::{Attributes, Kind};

const NOW: Timestamp = Timestamp::from_millis(1_000);

fn attributes() -> Attributes {
    Attributes {
        kind: Kind::File,
        size: 0,
        mode: 0o644,
        uid: 0,
        gid: 0,
        modified: NOW,
    }
}

fn draft(folder: &Arc<DraftFolder>) -> Draft {
    let none = AttributeChange::default();
    Draft::new(folder, "/d/f", attributes(), Basis::Free, none).unwrap()
}

fn done(written: Written) {
    assert!(matches!(written, Written::Done), "{written:?}");
}

#[test]
fn what_is_written_in_order_may_be_sent_and_a_step_back_spoils_it() {
    let home = tempfile::tempdir().unwrap();
    let folder = Arc::new(DraftFolder::open(home.path(), NOW).unwrap().0);
    let draft = draft(&folder);
    done(draft.write(0, &[1; 100], NOW));
    assert_eq!(draft.take(60), Some((0, 60)));
    assert_eq!(draft.take(60), None, "only forty wait");
    done(draft.write(100, &[2; 100], NOW));
    assert_eq!(draft.take(60), Some((60, 60)));
    done(draft.write(150, &[3; 10], NOW));
    assert!(
        !draft.close_edition().unwrap().spoiled,
        "that was not sent yet"
    );
    draft.reopen(None);
    assert_eq!(draft.take(60), Some((0, 60)));
    done(draft.write(59, &[4], NOW));
    assert_eq!(draft.take(10), None);
    assert!(draft.close_edition().unwrap().spoiled);
}

#[test]
fn while_an_edition_is_published_nobody_writes() {
    let home = tempfile::tempdir().unwrap();
    let folder = Arc::new(DraftFolder::open(home.path(), NOW).unwrap().0);
    let draft = draft(&folder);
    let edition = draft.close_edition().unwrap();
    assert!(matches!(draft.write(0, b"x", NOW), Written::Wait));
    assert!(matches!(draft.truncate(0, NOW), Written::Wait));
    draft.reopen(Some((edition, None)));
    assert!(draft.is_published() && draft.close_edition().is_none());
    done(draft.write(0, b"x", NOW));
    assert!(!draft.is_published());
}

#[test]
fn what_a_dead_mount_has_left_is_named_and_goes_after_a_week() {
    let home = tempfile::tempdir().unwrap();
    let (folder, left) = DraftFolder::open(home.path(), NOW).unwrap();
    assert!(left.is_empty());
    let folder = Arc::new(folder);
    let dead = draft(&folder);
    done(dead.write(0, b"unpublished", NOW));
    let file = dead.keep();
    drop((dead, folder));

    let now = Timestamp::from(std::fs::metadata(&file).unwrap().modified().unwrap());
    let (second, left) = DraftFolder::open(home.path(), now).unwrap();
    assert_eq!(left.len(), 1);
    assert_eq!((left[0].path.as_str(), &left[0].file), ("/d/f", &file));
    assert_eq!(std::fs::read(&file).unwrap(), b"unpublished");
    let (_third, left) = DraftFolder::open(home.path(), now).unwrap();
    assert_eq!(left.len(), 1, "a living mount's folder is not looked into");
    drop(second);

    let later = now.plus(std::time::Duration::from_secs(8 * 24 * 60 * 60));
    let (_fourth, left) = DraftFolder::open(home.path(), later).unwrap();
    assert!(left.is_empty() && !file.exists());
}

#[test]
fn mounts_that_begin_and_end_at_the_same_time_have_a_folder_each() {
    let home = tempfile::tempdir().unwrap();
    std::thread::scope(|scope| {
        for _ in 0..8 {
            scope.spawn(|| {
                for _ in 0..100 {
                    let (folder, left) = DraftFolder::open(home.path(), NOW).unwrap();
                    assert_eq!(left, []);
                    folder.begin("/f").unwrap();
                    folder.end(0);
                }
            });
        }
    });
}

#[test]
fn files_that_are_used_again_show_nothing_old_and_are_named_by_their_last_path() {
    let home = tempfile::tempdir().unwrap();
    let folder = Arc::new(DraftFolder::open(home.path(), NOW).unwrap().0);
    let named = |path| {
        Draft::new(
            &folder,
            path,
            attributes(),
            Basis::Free,
            AttributeChange::default(),
        )
        .unwrap()
    };
    let first = named("/first");
    for _ in 0..MOST_LINES {
        done(draft(&folder).write(0, b"private", NOW));
    }
    let last = named("/last");
    for draft in [first, last] {
        done(draft.write(3, b"x", NOW));
        assert_eq!(std::fs::read(draft.keep()).unwrap(), b"\0\0\0x");
    }
    // As a spare file of a mount that is killed.
    draft(&folder).keep();
    assert!(
        std::fs::metadata(home.path().join("0/names"))
            .unwrap()
            .len()
            < 1_000
    );
    drop(folder);
    let (_next, left) = DraftFolder::open(home.path(), NOW).unwrap();
    let paths: Vec<_> = left.iter().map(|left| &left.path).collect();
    assert_eq!(paths, ["/first", "/last"]);
}

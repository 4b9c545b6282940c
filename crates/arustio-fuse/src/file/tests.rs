//! Tests of single rules. [`super::exploration`] checks their combinations.

use WriteMode::{Append, Edit as InPlace, Replace};
use arustio_client::{ErrorKind, FsError};
use arustio_types::FsPath;
use arustio_types::meta::FileKind;
use arustio_types::meta::status::Content;

use super::*;

/// Returns the stored version `content` of the file `id`.
pub(super) fn version(id: u64, content: u128, size: u64) -> Arc<FileStatus> {
    let mut status = FileStatus::new(FsPath::root(), InodeId::new(1), FileKind::File);
    (status.id, status.size) = (FileId::new(id), size);
    status.content = Content::Explicit(ContentId::for_write(content));
    Arc::new(status)
}

pub(super) fn created(is_exclusive: bool, truncates: bool) -> WrittenFile {
    let creation = Creation {
        is_exclusive,
        truncates,
        ..Creation::default()
    };
    WrittenFile::created(creation, Timestamp::default())
}

pub(super) fn apply(file: &mut WrittenFile, edit: Edit, mode: WriteMode) -> Result<(), Blocked> {
    let writer = Writer {
        mode,
        origin: Origin::Call,
        is_outdated: false,
        now: Timestamp::default(),
        at: Instant::now(),
    };
    file.start_edit(&edit, writer)?;
    file.finish_edit(&edit, writer);
    Ok(())
}

pub(super) fn closing(mode: WriteMode, remaining: Remaining, is_delayed: bool) -> Close {
    Close {
        mode,
        remaining,
        append_delay: is_delayed.then_some(Duration::from_secs(5)),
        is_exiting: false,
        at: Instant::now(),
    }
}

pub(super) fn conflict(newest: Option<Arc<FileStatus>>) -> Conflict {
    Conflict {
        newest,
        id: FileId::new(1),
        was_stored: true,
        has_writers: true,
        is_replaced: false,
        now: Timestamp::default(),
    }
}

pub(super) fn succeed(file: &mut WrittenFile, status: Arc<FileStatus>) {
    let now = Instant::now();
    file.published(status, now..now, Duration::ZERO);
}

pub(super) fn fail(file: &mut WrittenFile, kind: ErrorKind, trigger: Trigger) -> bool {
    file.publish_failed(&FsError::new(kind, ""), trigger, Instant::now())
}

fn existing(is_local: bool) -> WrittenFile {
    let mut file = WrittenFile::existing(version(1, 1, 10));
    if is_local {
        file.base_downloaded();
    }
    file
}

fn truncated() -> WrittenFile {
    let mut file = existing(false);
    apply(&mut file, Edit::Resize(0), Replace).unwrap();
    file
}

fn write(file: &mut WrittenFile, length: u64, mode: WriteMode) -> Result<(), Blocked> {
    let end = file.size();
    apply(file, Edit::Write(end..end + length), mode)
}

fn start(file: &mut WrittenFile, scope: Scope) -> Result<bool> {
    let started = file.start_publish(scope, Trigger::Call);
    started.map(|publish| publish.is_some())
}

fn finish(file: &mut WrittenFile) {
    succeed(file, version(1, 9, file.upload.size));
}

fn publish(file: &mut WrittenFile) {
    assert_eq!(start(file, Scope::All), Ok(true));
    finish(file);
}

fn defer(file: &mut WrittenFile) -> bool {
    file.close(closing(Append, Remaining::Nothing, true)) == OnClose::Defer
}

/// Resolves a conflict with a version of 100 bytes.
fn resolve(file: &mut WrittenFile) -> Resolution {
    let conflict = conflict(Some(version(1, 2, 100)));
    file.resolve(conflict, Rights::Owner).unwrap()
}

#[test]
fn the_open_flags_decide_how_a_conflict_is_resolved() {
    let mode_after = |mut file: WrittenFile, writes: &[WriteMode]| {
        for mode in writes {
            write(&mut file, 1, *mode).unwrap();
        }
        file.mode()
    };
    assert_eq!(mode_after(existing(true), &[Append, Append]), Append);
    assert_eq!(
        mode_after(existing(true), &[Append, InPlace, Append]),
        InPlace
    );
    assert_eq!(mode_after(existing(true), &[Replace, Append]), InPlace);
    assert_eq!(mode_after(created(false, false), &[]), Append);
    assert_eq!(mode_after(created(false, false), &[InPlace]), InPlace);
    assert_eq!(mode_after(created(false, true), &[Append]), Replace);
    assert_eq!(mode_after(created(true, true), &[Append]), InPlace);

    let mut truncated = existing(true);
    write(&mut truncated, 1, InPlace).unwrap();
    apply(&mut truncated, Edit::Resize(0), Replace).unwrap();
    assert_eq!(mode_after(truncated.clone(), &[Append]), Replace);
    publish(&mut truncated);
    assert_eq!(mode_after(truncated, &[Append]), Append);
}

#[test]
fn only_a_write_into_the_base_version_downloads_it() {
    let mut file = existing(false);
    write(&mut file, 5, Append).unwrap();
    assert!(file.extends_base());
    apply(&mut file, Edit::Resize(8), InPlace).unwrap();
    assert_eq!((file.local_from(), file.extends_base()), (8, false));
    let overwrite = |file: &mut WrittenFile| apply(file, Edit::Write(7..9), InPlace);
    assert_eq!(overwrite(&mut file), Err(Blocked::NeedsBase));
    file.base_downloaded();
    assert_eq!(overwrite(&mut file), Ok(()));
}

#[test]
fn a_file_with_a_failed_write_is_never_published() {
    let mut file = existing(true);
    file.fail_write(Errno::NOSPC, Instant::now());
    assert!(file.is_unpublished());
    let failed = Err(Blocked::Failed(Errno::NOSPC));
    assert_eq!(write(&mut file, 1, InPlace), failed);
    assert_eq!(start(&mut file, Scope::All), Err(Errno::NOSPC));
    assert_eq!(start(&mut file, Scope::Deferred), Ok(false));
}

#[test]
fn only_a_rejected_background_publish_fails_the_next_write() {
    let denied = Err(Blocked::Failed(Errno::ACCESS));
    for (error, next) in [
        (FsError::new(ErrorKind::PermissionDenied, ""), denied),
        (FsError::new(ErrorKind::Unavailable, ""), Ok(())),
        (FsError::busy(""), Ok(())),
    ] {
        let mut file = created(false, false);
        assert_eq!(start(&mut file, Scope::All), Ok(true));
        file.publish_failed(&error, Trigger::Timer, Instant::now());
        assert!(file.is_unpublished() && !defer(&mut file));
        assert_eq!(write(&mut file, 1, Append), next);
        assert_eq!(write(&mut file, 1, Append), Ok(()));
        publish(&mut file);
        assert_eq!(start(&mut file, Scope::All), Ok(false));
    }
}

#[test]
fn appends_during_a_publish_are_left_for_the_next_one() {
    let mut file = existing(false);
    write(&mut file, 3, Append).unwrap();
    assert_eq!(start(&mut file, Scope::All), Ok(true));
    assert_eq!(write(&mut file, 1, InPlace), Err(Blocked::Uploading));
    write(&mut file, 4, Append).unwrap();
    assert!(defer(&mut file));
    resolve(&mut file);
    assert_eq!((file.upload.size, file.size()), (103, 107));
    finish(&mut file);
    assert_eq!(start(&mut file, Scope::Deferred), Ok(true));
    assert_eq!((file.base_size, file.upload.size), (103, 107));
}

#[test]
fn appends_during_the_publish_of_a_replacement_merge_afterward() {
    let mut file = created(false, true);
    assert_eq!(start(&mut file, Scope::All), Ok(true));
    write(&mut file, 1, Append).unwrap();
    finish(&mut file);
    assert_eq!((file.phase, file.mode()), (Phase::Dirty, Append));
}

#[test]
fn delayed_appends_survive_a_rebase_and_a_later_failed_write() {
    let mut file = existing(false);
    write(&mut file, 3, Append).unwrap();
    assert!(defer(&mut file));
    assert_eq!(write(&mut file, 1, InPlace), Err(Blocked::DelayedAppends));
    write(&mut file, 4, Append).unwrap();
    file.fail_write(Errno::NOSPC, Instant::now());
    assert_eq!(start(&mut file, Scope::Deferred), Ok(true));
    resolve(&mut file);
    assert_eq!((file.upload.size, file.size()), (103, 107));
    finish(&mut file);
    assert_eq!((file.base_size, file.phase), (103, Phase::Dirty));
}

#[test]
fn released_bytes_cannot_be_modified_or_uploaded_again() {
    let mut file = created(false, true);
    apply(&mut file, Edit::Resize(1_000), Replace).unwrap();
    assert_eq!(file.streamable(), 0, "preallocated bytes are not written");
    apply(&mut file, Edit::Write(0..100), Replace).unwrap();
    assert_eq!(file.start_part(1..60), Some((60, false)));
    assert_eq!(file.releasable(), 0..60);

    let mut rewritten = file.clone();
    apply(&mut rewritten, Edit::Write(0..1), Replace).unwrap();
    assert!(rewritten.start_attempt().restarts && rewritten.releasable().is_empty());

    let mut restarted = file.clone();
    restarted.restart_upload();
    assert!(restarted.releasable().is_empty() && restarted.streamable() == 100);

    file.uploaded_bytes_freed();
    let seek_back = apply(&mut file, Edit::Write(59..61), Replace);
    assert_eq!(seek_back, Err(Blocked::Released));
    assert_eq!(start(&mut file, Scope::All), Ok(true));
    fail(&mut file, ErrorKind::Unavailable, Trigger::Call);
    assert_eq!(start(&mut file, Scope::All), Err(Errno::IO));
}

#[test]
fn an_orphan_accepts_writes_and_is_never_published() {
    let mut file = created(false, false);
    assert!(defer(&mut file));
    file.unlinked();
    write(&mut file, 1, InPlace).unwrap();
    assert_eq!((file.phase, file.streamable()), (Phase::Orphaned, 0));
    assert_eq!(start(&mut file, Scope::All), Ok(false));
    assert!(!file.is_unpublished());
}

#[test]
fn only_a_writer_that_was_active_within_two_seconds_replaces_a_newer_version() {
    let after = |millis| Timestamp::default().plus(Duration::from_millis(millis));
    let mut file = truncated();
    assert_eq!(start(&mut file, Scope::All), Ok(true));
    assert!(file.successor(after(60_000)).is_none());
    assert!(matches!(resolve(&mut file), Resolution::Replacing));
    assert!(file.successor(after(2_000)).is_none());
    let successor = file.successor(after(2_001)).unwrap();
    successor.check(None, after(2_001)).unwrap_err();
}

#[test]
fn a_truncation_whose_close_has_returned_precedes_other_hosts_changes() {
    let mut file = truncated();
    let close = closing(Replace, Remaining::Unknown, false);
    assert_eq!(file.close(close), OnClose::Defer);
    assert!(file.start_release());
    assert_eq!(start(&mut file, Scope::All), Ok(true));
    let found = |id| Conflict {
        has_writers: false,
        ..conflict(Some(version(id, 2, 100)))
    };
    assert_eq!(file.later_appends(&found(1), Rights::Open), Some(10..100));

    file.resolve(found(2), Rights::Open).unwrap();
    assert!(file.successor(Timestamp::default()).is_some());
    fail(&mut file, ErrorKind::Conflict, Trigger::Call);
    assert_eq!(file.finish_release(Err(Errno::STALE)), OnRelease::Yielded);
    assert!(!file.is_worth_retaining());
}

#[test]
fn a_truncation_yields_until_its_writer_has_the_lock() {
    let mut file = truncated();
    file.lock_requested();
    assert_eq!(file.lock_granted(Some(InPlace), true), OnLock::Publish);
    assert_eq!(start(&mut file, Scope::All), Ok(true));
    assert!(matches!(resolve(&mut file), Resolution::Adopted(_)));
    finish(&mut file);
    let granted = file.clone().lock_granted(Some(Replace), false);
    assert_eq!(granted, OnLock::Truncate);

    assert!(file.retire());
    let mut next = file.next(&version(1, 3, 101)).unwrap();
    assert_eq!(next.lock_granted(Some(Replace), false), OnLock::Nothing);
    assert_eq!(next.lock_granted(Some(Replace), true), OnLock::Truncate);
    assert_eq!(next.lock_granted(Some(Replace), true), OnLock::Nothing);
}

#[test]
fn polling_an_empty_lock_file_publishes_nothing() {
    let mut file = WrittenFile::existing(version(1, 1, 0));
    apply(&mut file, Edit::Resize(0), Replace).unwrap();
    file.close(closing(Replace, Remaining::OtherHandle, false));
    file.lock_requested();
    assert_eq!(file.closed_changes(true), None);
    assert!(!file.is_unpublished());
}

#[test]
fn a_close_that_another_handle_takes_over_is_published_before_an_unlock() {
    for (remaining, scope) in [
        (Remaining::Duplicate, None),
        (Remaining::OtherHandle, Some(Scope::All)),
    ] {
        let mut file = truncated();
        write(&mut file, 1, Replace).unwrap();
        file.close(closing(Replace, remaining, false));
        assert_eq!(file.closed_changes(true), scope);
    }
}

#[test]
fn a_write_after_a_link_fails_once_the_file_has_no_name() {
    let mut file = existing(true);
    file.linked();
    let mut written = file.clone();
    write(&mut written, 1, Append).unwrap();
    written.unlinked();
    assert_eq!(written.needs_publish(), Err(Errno::STALE));

    file.unlinked();
    assert_eq!(file.needs_publish(), Ok(false));
    let stale = Err(Blocked::Failed(Errno::STALE));
    assert_eq!(write(&mut file, 1, Append), stale);
}

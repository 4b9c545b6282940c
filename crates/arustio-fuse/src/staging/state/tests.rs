//! Tests of the publishing rules, without a kernel or a store.

use WriteMode::{Append, Edit as InPlace, Replace};

use super::*;

fn apply(state: &mut State, edit: Edit, mode: WriteMode) -> Result<(), Blocked> {
    state.start_edit(&edit, mode)?;
    state.finish_edit(&edit);
    Ok(())
}

fn write(state: &mut State, length: u64, mode: WriteMode) -> Result<(), Blocked> {
    let end = state.size();
    apply(state, Edit::Write(end..end + length), mode)
}

fn publish(state: &mut State) {
    assert_eq!(state.start_publish(Scope::All), Ok(true));
    state.publish_succeeded();
}

#[test]
fn the_open_flags_decide_how_a_conflict_is_resolved() {
    let mode_after = |mut state: State, writes: &[WriteMode]| {
        for mode in writes {
            write(&mut state, 1, *mode).unwrap();
        }
        state.mode()
    };
    let existing = || State::existing(10, true);
    assert_eq!(mode_after(existing(), &[Append, Append]), Append);
    assert_eq!(mode_after(existing(), &[Append, InPlace, Append]), InPlace);
    assert_eq!(mode_after(existing(), &[Replace, Append]), InPlace);
    assert_eq!(mode_after(State::created(false, false), &[]), Append);
    assert_eq!(
        mode_after(State::created(false, false), &[InPlace]),
        InPlace
    );
    assert_eq!(mode_after(State::created(false, true), &[Append]), Replace);
    assert_eq!(mode_after(State::created(true, true), &[Append]), InPlace);

    let mut truncated = existing();
    write(&mut truncated, 1, InPlace).unwrap();
    apply(&mut truncated, Edit::Resize(0), Replace).unwrap();
    assert_eq!(mode_after(truncated.clone(), &[Append]), Replace);
    publish(&mut truncated);
    assert_eq!(mode_after(truncated, &[Append]), Append);
}

#[test]
fn only_a_write_into_the_base_version_downloads_it() {
    let mut state = State::existing(10, false);
    write(&mut state, 5, Append).unwrap();
    assert!(state.extends_base());
    apply(&mut state, Edit::Resize(8), InPlace).unwrap();
    assert_eq!((state.local_from(), state.extends_base()), (8, false));
    let overwrite = |state: &mut State| apply(state, Edit::Write(7..9), InPlace);
    assert_eq!(overwrite(&mut state), Err(Blocked::NeedsBase));
    state.base_downloaded();
    assert_eq!(overwrite(&mut state), Ok(()));
}

#[test]
fn a_file_with_a_failed_write_is_never_published() {
    let mut state = State::existing(10, true);
    state.fail_write(Errno::NOSPC);
    assert!(state.is_unpublished());
    assert_eq!(
        write(&mut state, 1, InPlace),
        Err(Blocked::Failed(Errno::NOSPC))
    );
    assert_eq!(state.start_publish(Scope::All), Err(Errno::NOSPC));
    assert_eq!(state.start_publish(Scope::Acknowledged), Ok(false));
}

#[test]
fn only_a_rejected_background_publish_fails_the_next_write() {
    let denied = Err(Blocked::Failed(Errno::ACCESS));
    for (errno, next) in [
        (Errno::ACCESS, denied),
        (Errno::IO, Ok(())),
        (Errno::BUSY, Ok(())),
    ] {
        let mut state = State::created(false, false);
        assert_eq!(state.start_publish(Scope::All), Ok(true));
        state.publish_failed(errno, true);
        assert!(state.is_unpublished() && !state.acknowledge());
        assert_eq!(write(&mut state, 1, Append), next);
        assert_eq!(write(&mut state, 1, Append), Ok(()));
        publish(&mut state);
        assert_eq!(state.start_publish(Scope::All), Ok(false));
    }
}

#[test]
fn appends_during_a_publish_are_left_for_the_next_one() {
    let mut state = State::existing(10, false);
    write(&mut state, 3, Append).unwrap();
    assert_eq!(state.start_publish(Scope::All), Ok(true));
    assert_eq!(write(&mut state, 1, InPlace), Err(Blocked::Uploading));
    write(&mut state, 4, Append).unwrap();
    assert!(state.acknowledge());
    state.rebase(100);
    assert_eq!((state.publish_size(), state.size()), (103, 107));
    state.publish_succeeded();
    assert_eq!(state.start_publish(Scope::Acknowledged), Ok(true));
    assert_eq!((state.base_size(), state.publish_size()), (103, 107));
}

#[test]
fn appends_during_the_publish_of_a_replacement_merge_afterward() {
    let mut state = State::created(false, true);
    assert_eq!(state.start_publish(Scope::All), Ok(true));
    write(&mut state, 1, Append).unwrap();
    state.publish_succeeded();
    assert_eq!((state.phase(), state.mode()), (Phase::Dirty, Append));
}

#[test]
fn delayed_appends_survive_a_rebase_and_a_later_failed_write() {
    let mut state = State::existing(10, false);
    write(&mut state, 3, Append).unwrap();
    assert!(state.acknowledge());
    assert_eq!(write(&mut state, 1, InPlace), Err(Blocked::DelayedAppends));
    write(&mut state, 4, Append).unwrap();
    state.fail_write(Errno::NOSPC);
    assert_eq!(state.start_publish(Scope::Acknowledged), Ok(true));
    state.rebase(100);
    assert_eq!((state.publish_size(), state.size()), (103, 107));
    state.publish_succeeded();
    assert_eq!((state.base_size(), state.phase()), (103, Phase::Dirty));
}

#[test]
fn released_bytes_cannot_be_modified_or_uploaded_again() {
    let mut state = State::created(false, true);
    apply(&mut state, Edit::Resize(1_000), Replace).unwrap();
    assert_eq!(
        state.streamable(),
        0,
        "preallocated bytes are not written yet"
    );
    apply(&mut state, Edit::Write(0..100), Replace).unwrap();
    assert_eq!(state.start_streaming(60), 60);
    assert_eq!(state.releasable(), 0..60);

    let mut rewritten = state.clone();
    apply(&mut rewritten, Edit::Write(0..1), Replace).unwrap();
    assert!(rewritten.is_stream_stopped() && rewritten.releasable().is_empty());

    let mut restarted = state.clone();
    restarted.restart_open_upload();
    assert!(restarted.releasable().is_empty() && restarted.streamable() == 100);

    state.release();
    let seek_back = apply(&mut state, Edit::Write(59..61), Replace);
    assert_eq!(seek_back, Err(Blocked::Released));
    assert_eq!(state.start_publish(Scope::All), Ok(true));
    state.publish_failed(Errno::IO, false);
    assert_eq!(state.start_publish(Scope::All), Err(Errno::IO));
}

#[test]
fn an_orphan_accepts_writes_and_is_never_published() {
    let mut state = State::created(false, false);
    assert!(state.acknowledge());
    state.orphan();
    write(&mut state, 1, InPlace).unwrap();
    assert_eq!((state.phase(), state.streamable()), (Phase::Orphaned, 0));
    assert_eq!(state.start_publish(Scope::All), Ok(false));
    assert!(!state.is_unpublished());
}

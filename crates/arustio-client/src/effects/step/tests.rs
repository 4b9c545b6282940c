//! Runs the state machines against every sequence of responses up to a fixed length.

use arustio_client_core::error::{FsError, Result};
use arustio_types::meta::effect::{MoveProgress, ObjectRename, RestoreMode};
use arustio_types::{ErrorKind, FsPath, InodeId, ObjectVersion, Timestamp, UfsKey, WriteId};
use arustio_ufs::{EntryKind, ObjectEntry, WriteMode};

use super::delete::{self, DeleteSteps, ObjectDelete};
use super::end::{End, MAX_ATTEMPTS};
use super::marker::{self, MarkerSteps};
use super::rename::{self, ObjectMove, RenameSteps};
use crate::effects::origin::EffectOrigin;

const ORIGINS: [EffectOrigin; 5] = [
    EffectOrigin::Caller,
    EffectOrigin::Acknowledged,
    EffectOrigin::OnDemand,
    EffectOrigin::Operator,
    EffectOrigin::Background,
];
const ERRORS: [ErrorKind; 6] = [
    ErrorKind::Stale,
    ErrorKind::AlreadyExists,
    ErrorKind::PermissionDenied,
    ErrorKind::InvalidArgument,
    ErrorKind::NoSpace,
    ErrorKind::Unavailable,
];
const OWN_WRITE: WriteId = WriteId::new(7);
/// The number of choices after which a run is abandoned.
const MAX_CHOICES: usize = 7;

/// The choices of one run. [`for_every_run`] enumerates them in the order of an odometer.
#[derive(Default)]
struct Choices {
    /// The selected option and the number of options, for each choice.
    taken: Vec<(usize, usize)>,
    next: usize,
}

impl Choices {
    /// Selects one of `options`, or returns `None` if the run is too long.
    fn pick<T: Clone>(&mut self, options: &[T]) -> Option<T> {
        if self.next == MAX_CHOICES {
            return None;
        }
        if self.next == self.taken.len() {
            self.taken.push((0, options.len()));
        }
        self.next += 1;
        Some(options[self.taken[self.next - 1].0].clone())
    }

    /// Selects the result of a request that changes the store, and whether it is in doubt.
    fn response<T: Clone>(&mut self, success: T) -> Option<(Result<T>, bool)> {
        let results = ERRORS.into_iter().map(fail).chain([Ok(success)]);
        let responses: Vec<_> = results
            .flat_map(|result| [(result.clone(), false), (result, true)])
            .collect();
        self.pick(&responses)
    }
}

/// Calls `run` with every origin and sequence of choices, and returns the number of runs that ended.
fn for_every_run(run: impl Fn(EffectOrigin, &mut Choices) -> Option<()>) -> usize {
    let mut ended = 0;
    let mut choices = Choices::default();
    loop {
        choices.next = 0;
        let origin = choices.pick(&ORIGINS).unwrap();
        ended += usize::from(run(origin, &mut choices).is_some());
        while choices
            .taken
            .pop_if(|(at, count)| *at + 1 == *count)
            .is_some()
        {}
        match choices.taken.last_mut() {
            Some((at, _)) => *at += 1,
            None => return ended,
        }
    }
}

fn fail<T>(kind: ErrorKind) -> Result<T> {
    Err(FsError::new(
        kind,
        format!("the store reported {}", kind.name()),
    ))
}

fn object(version: &str, write_id: Option<WriteId>) -> ObjectEntry {
    ObjectEntry {
        key: UfsKey::new("k"),
        kind: EntryKind::Object,
        size: 0,
        modified: Timestamp::from_millis(0),
        version: ObjectVersion::new(version),
        write_id,
        link: false,
        headers: None,
        target: None,
        recently_modified: false,
        mode: None,
    }
}

/// Asserts that only a waiting caller or an operator undoes an effect, each with its own modes.
fn check_undo(end: &End, origin: EffectOrigin, caller_waits: bool) {
    if let End::Undo(undo) = end {
        let expected = match origin {
            EffectOrigin::Caller if caller_waits => Some((RestoreMode::Original, true)),
            EffectOrigin::Operator => Some((RestoreMode::Private, false)),
            _ => None,
        };
        assert_eq!(Some((undo.mode, undo.error.is_some())), expected);
    }
}

fn with_move<T>(run: impl FnOnce(ObjectMove<'_>) -> T) -> T {
    run(ObjectMove {
        rename: &ObjectRename {
            from: UfsKey::new("a"),
            version: ObjectVersion::new("source"),
            to: UfsKey::new("b"),
            expected: Some(ObjectVersion::new("replaced")),
            write_id: OWN_WRITE,
            old_path: FsPath::new("/a").unwrap(),
            new_path: FsPath::new("/b").unwrap(),
            inode: InodeId::new(2),
            progress: MoveProgress::default(),
        },
        has_real_directories: false,
    })
}

fn run_rename(moved: ObjectMove<'_>, origin: EffectOrigin, choices: &mut Choices) -> Option<()> {
    use rename::{Action, Event};
    let (mut steps, mut action) = RenameSteps::start(moved, origin, origin.is_taken_over());
    let mut is_in_doubt = false;
    // Whether the destination may have a copy that the executor has not seen.
    let mut may_have_copy = origin.is_taken_over();
    let mut caller_waits = false;
    let end = loop {
        assert!(!is_in_doubt || matches!(action, Action::AwaitExpiry));
        let event = match action {
            Action::AbortUploads => {
                Event::UploadsAborted(choices.pick(&[Ok(()), fail(ErrorKind::PermissionDenied)])?)
            }
            Action::CheckDestination => {
                let found = choices.pick(&[
                    Ok(None),
                    Ok(Some(object("copy", Some(OWN_WRITE)))),
                    Ok(Some(object("replaced", None))),
                    Ok(Some(object("foreign", None))),
                    fail(ErrorKind::PermissionDenied),
                    fail(ErrorKind::Unavailable),
                ])?;
                may_have_copy = match &found {
                    Ok(found) => found.as_ref().is_some_and(|it| it.write_id.is_some()),
                    Err(error) if error.kind() == ErrorKind::Unavailable => may_have_copy,
                    Err(_) => may_have_copy && origin != EffectOrigin::Operator,
                };
                Event::DestinationChecked(found)
            }
            Action::CheckSource => {
                Event::SourceChecked(Ok(choices.pick(&[None, Some(object("source", None))])?))
            }
            Action::Copy(mode) => {
                let replace = WriteMode::ReplaceIf(ObjectVersion::new("replaced"));
                assert!(!may_have_copy && [WriteMode::CreateOnly, replace].contains(&mode));
                let (result, in_doubt) = choices.response(ObjectVersion::new("copy"))?;
                is_in_doubt = in_doubt;
                may_have_copy = true;
                Event::Copied { result, in_doubt }
            }
            Action::AwaitExpiry => {
                is_in_doubt = false;
                Event::RequestExpired
            }
            Action::Backoff(_) => Event::Retrying,
            Action::CheckCaller(cause) => {
                caller_waits = choices.pick(&[false, true])?;
                Event::CallerChecked {
                    cause,
                    is_waiting: caller_waits,
                }
            }
            Action::End(end) => break end,
        };
        action = steps.step(event);
    };
    check_undo(&end, origin, caller_waits);
    match end {
        End::RecordCopy(version) => assert_eq!(version, ObjectVersion::new("copy")),
        End::Undo(_) | End::Drop(_) => assert!(!may_have_copy),
        other => assert!(matches!(other, End::Fail(_)), "{other:?}"),
    }
    Some(())
}

#[test]
fn a_rename_ends_safely_after_any_responses() {
    let ended = with_move(|moved| for_every_run(|origin, it| run_rename(moved, origin, it)));
    assert!(ended > 1_000, "{ended}");
}

#[test]
fn a_copy_that_keeps_timing_out_counts_as_an_outage_with_that_cause() {
    use rename::{Action, Event};
    let (copies, end) = with_move(|moved| {
        let (mut steps, mut action) = RenameSteps::start(moved, EffectOrigin::Caller, false);
        let mut copies = 0;
        loop {
            copies += usize::from(matches!(action, Action::Copy(_)));
            action = steps.step(match action {
                Action::Copy(_) => Event::Copied {
                    result: fail(ErrorKind::Timeout),
                    in_doubt: true,
                },
                Action::AwaitExpiry => Event::RequestExpired,
                Action::AbortUploads => Event::UploadsAborted(Ok(())),
                Action::CheckDestination => Event::DestinationChecked(Ok(None)),
                other => return (copies, other),
            });
        }
    });
    assert_eq!(copies, MAX_ATTEMPTS);
    let names_cause = |error: &FsError| error.message().contains("reported Timeout");
    assert!(
        matches!(&end, Action::Backoff(error) if names_cause(error)),
        "{end:?}"
    );
}

#[test]
fn a_delete_ends_only_after_its_requests_have_expired() {
    use delete::{Action, Event};
    let key = UfsKey::new("a");
    let ended = for_every_run(|origin, choices| {
        let object = ObjectDelete {
            key: &key,
            path: FsPath::new("/a").ok(),
            copied_to: None,
            is_optimistic: false,
            is_unchecked: false,
        };
        let may_defer = choices.pick(&[false, true])?;
        let mut steps = DeleteSteps::start(object, origin, may_defer);
        let mut action = Action::Delete;
        let mut is_in_doubt = false;
        let mut is_deleted = false;
        let mut caller_waits = false;
        let end = loop {
            action = steps.step(match action {
                Action::Delete => {
                    let (result, in_doubt) = choices.response(())?;
                    is_in_doubt |= in_doubt;
                    is_deleted = result.is_ok();
                    Event::Deleted { result, in_doubt }
                }
                Action::AwaitExpiry => {
                    is_in_doubt = false;
                    Event::RequestExpired
                }
                Action::Retarget => panic!("a checked delete has changed its target"),
                Action::Backoff(_) if choices.pick(&[false, true])? => Event::Retrying,
                Action::Backoff(error) => Event::NotRetried(error),
                Action::CheckCaller(cause) => {
                    caller_waits = choices.pick(&[false, true])?;
                    Event::CallerChecked {
                        cause,
                        is_waiting: caller_waits,
                    }
                }
                Action::End(end) => break end,
            });
        };
        check_undo(&end, origin, caller_waits);
        assert_eq!(is_in_doubt, may_defer && matches!(end, End::Defer));
        assert_eq!(is_deleted, matches!(end, End::Finish(_) | End::Defer));
        Some(())
    });
    assert!(ended > 1_000, "{ended}");
}

#[test]
fn a_marker_ends_only_after_its_requests_have_expired() {
    use marker::{Action, Event};
    let ended = for_every_run(|origin, choices| {
        let may_defer = choices.pick(&[false, true])?;
        let (mut steps, mut action) = MarkerSteps::start(origin, may_defer);
        let mut is_in_doubt = false;
        let mut is_stored = false;
        let end = loop {
            action = steps.step(match action {
                Action::Put => {
                    let (result, in_doubt) = choices.response(ObjectVersion::new("marker"))?;
                    is_in_doubt |= in_doubt;
                    is_stored = result.is_ok() && !in_doubt;
                    Event::Written { result, in_doubt }
                }
                Action::Check => {
                    let found = choices.pick(&[None, Some(object("marker", None))])?;
                    is_stored = found.is_some();
                    Event::Checked(Ok(found))
                }
                Action::CheckStore(cause) => Event::StoreChecked {
                    cause,
                    accepts_other_keys: choices.pick(&[false, true])?,
                },
                Action::AwaitExpiry => {
                    is_in_doubt = false;
                    Event::RequestExpired
                }
                Action::End(end) => break end,
            });
        };
        assert_eq!(is_in_doubt, may_defer && matches!(end, End::Defer));
        assert_eq!(is_stored, matches!(end, End::Finish(Some(_))));
        Some(())
    });
    assert!(ended > 1_000, "{ended}");
}

#[test]
fn an_unchecked_delete_retargets_once_and_is_undone_after_a_retry() {
    use delete::{Action, Event};
    let key = UfsKey::new("a");
    let start = || {
        let object = ObjectDelete {
            key: &key,
            path: FsPath::new("/a").ok(),
            copied_to: None,
            is_optimistic: true,
            is_unchecked: true,
        };
        DeleteSteps::start(object, EffectOrigin::Caller, true)
    };
    let failed = |kind, in_doubt| Event::Deleted {
        result: fail(kind),
        in_doubt,
    };
    let conflict = || failed(ErrorKind::Conflict, false);
    let checked = |is_waiting| Event::CallerChecked {
        cause: FsError::new(ErrorKind::Conflict, "another version"),
        is_waiting,
    };

    let mut steps = start();
    assert!(matches!(steps.step(conflict()), Action::Retarget));
    assert!(matches!(
        steps.step(Event::Retargeted(Ok(true))),
        Action::Delete
    ));
    assert!(matches!(
        steps.step(conflict()),
        Action::End(End::Finish(None))
    ));

    let mut steps = start();
    assert!(matches!(
        steps.step(failed(ErrorKind::Timeout, true)),
        Action::Delete
    ));
    assert!(matches!(steps.step(conflict()), Action::AwaitExpiry));
    assert!(matches!(steps.step(Event::RequestExpired), Action::Delete));
    assert!(matches!(steps.step(conflict()), Action::CheckCaller(cause) if cause.is_busy()));
    assert!(matches!(
        steps.step(checked(false)),
        Action::End(End::Finish(None))
    ));
}

#[test]
fn a_local_file_without_the_write_id_has_moved_only_if_its_source_is_gone() {
    use rename::{Action, Event};
    let identity = "1-2-3.0-4.0-5";
    let found = || Event::DestinationChecked(Ok(Some(object(identity, None))));
    for kind in [ErrorKind::Stale, ErrorKind::InvalidArgument] {
        let action = with_move(|moved| {
            let rename = &ObjectRename {
                version: ObjectVersion::new(identity),
                ..moved.rename.clone()
            };
            let moved = ObjectMove { rename, ..moved };
            let (mut steps, _) = RenameSteps::start(moved, EffectOrigin::Background, true);
            assert!(matches!(steps.step(found()), Action::Copy(_)));
            steps.step(Event::Copied {
                result: fail(kind),
                in_doubt: false,
            });
            steps.step(found())
        });
        let has_moved = matches!(action, Action::End(End::RecordCopy(_)));
        assert_eq!(has_moved, kind == ErrorKind::Stale, "{action:?}");
    }
}

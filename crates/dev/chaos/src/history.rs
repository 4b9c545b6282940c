//! Recorded histories, and the safety checks on them.
//!
//! A history holds all operations on the few names of one directory. Directories are independent, so
//! each is checked separately, with the linearizability checker of the simulation.

use std::fmt;
use std::time::Duration;

use anyhow::{Result, bail, ensure};
use arustio_meta::testing::history::{self, Call, CallOutcome, Event, Verdict};

use crate::agent::Interface;
use crate::operation::{Operation, Reply, TREE_FILES};

pub(crate) const NAMES: [&str; 3] = ["a", "b", "c"];
/// Maximum number of states that the linearizability search may visit. The workload keeps histories
/// far below this limit.
const MAX_SEARCH_STATES: usize = 5_000_000;
/// Maximum number of recorded histories to which each kind of deliberate corruption is applied. The
/// corrupted copies prove that the linearizability check can fail.
const MAX_FALSIFIED: usize = 10;

/// Whether the operations in a recorded history act on files or on directory trees.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) enum Subject {
    Files,
    /// The operations act on directories, each of which contains [`TREE_FILES`].
    Trees,
}

#[derive(Debug, Clone)]
pub(crate) struct History {
    pub(crate) directory: String,
    pub(crate) subject: Subject,
    pub(crate) records: Vec<Record>,
}

/// One recorded file system operation. Its times are relative to the start of the run. The test
/// controller measures them outside the client, so the interval contains the real call.
#[derive(Debug, Clone)]
pub(crate) struct Record {
    pub(crate) client: String,
    pub(crate) interface: Interface,
    pub(crate) call: Call<u64>,
    pub(crate) called: Duration,
    /// The return time and the result; `None` while the operation is in flight.
    pub(crate) result: Option<(Duration, Reply)>,
}

impl Record {
    pub(crate) fn reply(&self) -> Option<&Reply> {
        self.result.as_ref().map(|(_, reply)| reply)
    }

    /// Returns whether the operation may still take effect.
    pub(crate) fn is_unresolved(&self) -> bool {
        matches!(self.reply(), None | Some(Reply::Unknown(_)))
    }

    fn event(&self) -> Event<u64> {
        let index = |name: &String| NAMES.iter().position(|known| known == name);
        let outcome = match self.reply() {
            Some(Reply::Done) => CallOutcome::Done,
            Some(Reply::Content(token)) => CallOutcome::Seen(*token),
            Some(Reply::Entries(names)) => {
                let indexes = names.iter().map(|name| index(name).unwrap_or(usize::MAX));
                CallOutcome::Listed(indexes.collect())
            }
            Some(Reply::NotFound) => CallOutcome::NotFound,
            Some(Reply::Exists) => CallOutcome::Exists,
            Some(Reply::Failed(_)) => CallOutcome::NoEffect,
            Some(Reply::Unknown(_) | Reply::Denied(_) | Reply::Violation(_) | Reply::Count(_))
            | None => CallOutcome::Unknown,
        };
        let nanos = |time: Duration| time.as_nanos().try_into().unwrap_or(u64::MAX);
        Event {
            call: self.call,
            outcome,
            called: nanos(self.called),
            returned: nanos(self.result.as_ref().map_or(Duration::MAX, |(at, _)| *at)),
        }
    }
}

impl History {
    /// Returns the operation that performs `call` in this history's directory.
    pub(crate) fn operation(&self, call: Call<u64>) -> Operation {
        let path = |name: usize| format!("{}/{}", self.directory, NAMES[name]);
        match (call, self.subject) {
            (Call::Create(name, token), Subject::Trees) => Operation::CreateTree {
                path: path(name),
                token,
            },
            (Call::Create(name, token) | Call::Write(name, token), _) => Operation::Write {
                path: path(name),
                token,
                overwrite: matches!(call, Call::Write(..)),
            },
            (Call::Stat(name), Subject::Files) => Operation::Read { path: path(name) },
            (Call::Stat(name), Subject::Trees) => {
                let file = TREE_FILES[self.records.len() % TREE_FILES.len()];
                let path = format!("{}/{file}", path(name));
                Operation::Read { path }
            }
            (Call::List, _) => Operation::List {
                path: self.directory.clone(),
            },
            (Call::Delete(name), _) => Operation::Delete { path: path(name) },
            (Call::Rename(from, to) | Call::Replace(from, to), _) => Operation::Rename {
                from: path(from),
                to: path(to),
                overwrite: matches!(call, Call::Replace(..)),
            },
        }
    }

    /// Returns whether `client` is a FUSE mount on which a write of `name` has not succeeded.
    pub(crate) fn has_failed_mount_write(&self, client: &str, name: usize) -> bool {
        self.records.iter().any(|record| {
            record.client == client
                && record.interface == Interface::Mount
                && matches!(record.call, Call::Create(it, _) | Call::Write(it, _) if it == name)
                && !record.reply().is_some_and(Reply::is_definite)
        })
    }

    /// Fails if an operation returned an unacceptable result or if the history is not linearizable.
    pub(crate) fn check(&self) -> Result<()> {
        for record in &self.records {
            if let Some(Reply::Denied(message) | Reply::Violation(message)) = record.reply() {
                bail!("{}: {record}: {message}", self.directory);
            }
        }
        let events = self.events();
        match verdict(&events) {
            Verdict::Linearizable => Ok(()),
            Verdict::Undecided => bail!("{} is too complex to check", self.directory),
            Verdict::NotLinearizable => {
                let culprit = &self.records[first_unexplained(&events)];
                bail!("{} is not linearizable at: {culprit}", self.directory)
            }
        }
    }

    fn events(&self) -> Vec<Event<u64>> {
        self.records.iter().map(Record::event).collect()
    }
}

fn verdict(events: &[Event<u64>]) -> Verdict {
    history::check(NAMES.len(), events, MAX_SEARCH_STATES)
}

/// Finds the earliest point at which the history stops being linearizable, and returns the index of
/// the operation that completed at that point.
fn first_unexplained(events: &[Event<u64>]) -> usize {
    let mut by_return: Vec<_> = (0..events.len()).collect();
    by_return.sort_by_key(|index| events[*index].returned);
    let explained = by_return.partition_point(|index| {
        let now = events[*index].returned;
        let mut prefix: Vec<_> = events.iter().filter(|e| e.called <= now).cloned().collect();
        for event in prefix.iter_mut().filter(|event| event.returned > now) {
            event.outcome = CallOutcome::Unknown;
        }
        verdict(&prefix) != Verdict::NotLinearizable
    });
    by_return[explained.min(events.len() - 1)]
}

/// Deliberately corrupts copies of real histories, and fails unless the linearizability checker
/// rejects every one. Returns the number of corrupted histories.
pub(crate) fn check_falsified(histories: &[History]) -> Result<usize> {
    type Falsify = fn(Vec<Event<u64>>) -> Option<Vec<Event<u64>>>;
    let methods: [(&str, Falsify); 2] = [
        ("a stale read", with_stale_read),
        ("a visible failed write", with_visible_failed_write),
    ];
    // Rejecting a history takes an exhaustive search, which is cheapest with few unknown outcomes.
    let mut histories: Vec<_> = histories.iter().collect();
    histories.sort_by_key(|h| h.records.iter().filter(|r| r.is_unresolved()).count());
    let mut total = 0;
    for (name, falsify) in methods {
        let falsified = histories.iter().filter_map(|h| falsify(h.events()));
        let falsified: Vec<_> = falsified.take(MAX_FALSIFIED).collect();
        ensure!(
            !falsified.is_empty(),
            "no history is suitable for inserting {name}"
        );
        let rejected = falsified
            .iter()
            .all(|e| verdict(e) == Verdict::NotLinearizable);
        ensure!(rejected, "the checker accepted a history with {name}");
        total += falsified.len();
    }
    Ok(total)
}

/// If `event` is a successful write, returns the index of the file's name and the number from which
/// the content was generated. Returns `None` for any other event.
fn written(event: &Event<u64>) -> Option<(usize, u64)> {
    match (event.call, &event.outcome) {
        (Call::Create(name, token) | Call::Write(name, token), CallOutcome::Done) => {
            Some((name, token))
        }
        _ => None,
    }
}

/// Corrupts a history so that a read returns a version that was overwritten before the read
/// started. Returns `None` if the history has no suitable read.
fn with_stale_read(mut events: Vec<Event<u64>>) -> Option<Vec<Event<u64>>> {
    let (read, token) = events.iter().find_map(|old| {
        let (name, token) = written(old)?;
        let new = events.iter().find(|new| {
            new.called > old.returned && written(new).is_some_and(|(other, _)| other == name)
        })?;
        // A rename between the two writes could have saved the old version.
        let may_be_saved = events.iter().any(|event| {
            matches!(event.call, Call::Rename(from, _) | Call::Replace(from, _) if from == name)
                && event.called <= new.returned
                && (event.returned >= old.called || event.outcome == CallOutcome::Unknown)
        });
        let is_later_read = |e: &Event<u64>| e.call == Call::Stat(name) && e.called > new.returned;
        let read = events.iter().position(is_later_read)?;
        (!may_be_saved).then_some((read, token))
    })?;
    events[read].outcome = CallOutcome::Seen(token);
    Some(events)
}

/// Corrupts a history by marking a write as failed although a read has returned its content.
/// Returns `None` if the history has no such write.
fn with_visible_failed_write(mut events: Vec<Event<u64>>) -> Option<Vec<Event<u64>>> {
    let was_read = |token| events.iter().any(|e| e.outcome == CallOutcome::Seen(token));
    let is_visible = |event| written(event).is_some_and(|(_, token)| was_read(token));
    let write = events.iter().position(is_visible)?;
    events[write].outcome = CallOutcome::NoEffect;
    Some(events)
}

impl fmt::Display for Record {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        let called = self.called.as_secs_f64();
        let client = &self.client;
        let call = self.call;
        match &self.result {
            Some((returned, reply)) => {
                let returned = returned.as_secs_f64();
                write!(
                    f,
                    "{called:.3}..{returned:.3} {client} {call:?} -> {reply:?}"
                )
            }
            None => write!(f, "{called:.3}.. {client} {call:?} is in flight"),
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    /// Returns a history of operations that do not overlap.
    fn sequential(steps: &[(Call<u64>, Reply)]) -> History {
        let records = (0..).zip(steps).map(|(index, (call, reply))| Record {
            client: "client".to_owned(),
            interface: Interface::Library,
            call: *call,
            called: Duration::from_secs(2 * index),
            result: Some((Duration::from_secs(2 * index + 1), reply.clone())),
        });
        History {
            directory: "directory".to_owned(),
            subject: Subject::Files,
            records: records.collect(),
        }
    }

    fn overwrite_then_read(second_write: Reply, read: Reply) -> History {
        sequential(&[
            (Call::Create(0, 1), Reply::Done),
            (Call::Write(0, 2), second_write),
            (Call::Stat(0), read),
            (Call::Stat(1), Reply::NotFound),
        ])
    }

    #[test]
    fn stale_lost_and_failed_writes_are_rejected() {
        for (second_write, read) in [
            (Reply::Done, Reply::Content(1)),
            (Reply::Done, Reply::NotFound),
            (Reply::Failed(String::new()), Reply::Content(2)),
        ] {
            let error = overwrite_then_read(second_write, read).check().unwrap_err();
            let expected = "not linearizable at: 4.000..5.000 client Stat(0)";
            assert!(error.to_string().contains(expected), "{error}");
        }
    }

    #[test]
    fn a_write_with_an_unknown_outcome_may_or_may_not_be_visible() {
        for token in [1, 2] {
            let history = overwrite_then_read(Reply::Unknown(String::new()), Reply::Content(token));
            history.check().unwrap();
        }
    }

    #[test]
    fn the_same_rename_never_succeeds_twice() {
        let check = |interface, called| {
            let rename = (Call::Replace(0, 1), Reply::Done);
            let mut history =
                sequential(&[(Call::Create(0, 1), Reply::Done), rename.clone(), rename]);
            let second = &mut history.records[2];
            second.client = "other".to_owned();
            second.interface = interface;
            second.called = Duration::from_secs(called);
            history.check()
        };
        assert!(check(Interface::Mount, 2).is_err());
        assert!(check(Interface::Mount, 4).is_err());
        assert!(check(Interface::Library, 2).is_err());
    }

    #[test]
    fn wrong_bytes_and_unexpected_entries_are_rejected() {
        let corrupt = overwrite_then_read(Reply::Done, Reply::Violation(String::new()));
        assert!(corrupt.check().is_err());
        let listing = sequential(&[(Call::List, Reply::Entries(vec!["other".to_owned()]))]);
        assert!(listing.check().is_err());
    }

    #[test]
    fn a_valid_history_is_rejected_once_it_is_falsified() {
        let history = overwrite_then_read(Reply::Done, Reply::Content(2));
        history.check().unwrap();
        assert_eq!(check_falsified(&[history]).unwrap(), 2);
    }

    #[test]
    fn a_run_without_successful_writes_proves_nothing() {
        let history = sequential(&[(Call::Stat(0), Reply::NotFound)]);
        assert!(check_falsified(&[history]).is_err());
    }
}

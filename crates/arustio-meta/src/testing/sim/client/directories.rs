//! The workload for directories outside mounts. No store is involved, so the results that clients
//! see test the consistency of the Raft group alone.

use arustio_types::meta::command::{AttributeChange, DeleteArgs, MkdirArgs, Rejection, RenameArgs};
use arustio_types::meta::{Command, Outcome, Query, QueryResponse};
use arustio_types::{ErrorKind, FsPath, WriteId};

use super::{Client, NoOutcome};
use crate::testing::history::{Call, CallOutcome};
use crate::testing::sim::histories::{NAMES_PER_HISTORY, Token};

const LETTERS: [&str; NAMES_PER_HISTORY] = ["a", "b", "c"];

fn dir(history: usize) -> FsPath {
    path(&format!("/p{history}"))
}

fn name(history: usize, index: usize) -> FsPath {
    path(&format!("/p{history}/{}", LETTERS[index]))
}

pub(super) fn path(text: &str) -> FsPath {
    FsPath::new(text).expect("simulation paths are valid")
}

/// Converts a rejected command to the result recorded for the linearizability check. Most
/// rejections reveal nothing about which names exist.
pub(super) fn rejection_outcome(rejection: &Rejection) -> CallOutcome<Token> {
    match rejection.kind {
        ErrorKind::NotFound => CallOutcome::NotFound,
        ErrorKind::AlreadyExists => CallOutcome::Exists,
        ErrorKind::Unknown => CallOutcome::Unknown,
        _ => CallOutcome::NoEffect,
    }
}

impl Client {
    pub(super) async fn use_directories(&self) {
        let history = self.shared.names.borrow_mut().current();
        let call = self.draw_call();
        let call_id = self.shared.names.borrow_mut().record_call(history, call);
        let outcome = match call {
            Call::Stat(index) => self.stat_name(history, index).await,
            Call::List => self.list_names(history).await,
            _ => self.change_name(history, call).await,
        };
        self.shared.names.borrow_mut().outcome(call_id, outcome);
    }

    pub(super) fn draw_call(&self) -> Call<Token> {
        let index = self.draw(0..NAMES_PER_HISTORY as u64) as usize;
        let other =
            (index + 1 + self.draw(0..NAMES_PER_HISTORY as u64 - 1) as usize) % NAMES_PER_HISTORY;
        match self.draw(0..12) {
            0..4 => Call::Create(index, self.shared.next_id()),
            4..6 => Call::Delete(index),
            6..8 => Call::Rename(index, other),
            8..11 => Call::Stat(index),
            _ => Call::List,
        }
    }

    async fn change_name(&self, history: usize, call: Call<Token>) -> CallOutcome<Token> {
        let mut user = 0;
        let command = match call {
            Call::Create(index, token) => {
                user = token;
                Command::Mkdir(MkdirArgs {
                    path: name(history, index),
                    parents: true,
                    exist_ok: false,
                    write_id: WriteId::new(token),
                    attributes: AttributeChange::default(),
                    proofs: Vec::new(),
                    guards: Vec::new(),
                })
            }
            Call::Delete(index) => Command::Delete(DeleteArgs {
                path: name(history, index),
                recursive: self.with_probability(50),
                arustio_only: false,
                proofs: Vec::new(),
                guards: Vec::new(),
                keep_parent: None,
                version: None,
            }),
            Call::Rename(from, to) | Call::Replace(from, to) => Command::Rename(RenameArgs {
                from: name(history, from),
                to: name(history, to),
                replace: false,
                write_id: WriteId::new(self.shared.next_id()),
                proofs: Vec::new(),
                guards: Vec::new(),
                keep_parent: None,
                may_queue: false,
            }),
            Call::Write(..) | Call::Stat(_) | Call::List => return CallOutcome::NoEffect,
        };
        let session = self.session().await;
        match self.propose_as(session, command, user).await {
            Ok(Outcome::Rejected(rejection)) => rejection_outcome(&rejection),
            Ok(_) => CallOutcome::Done,
            Err(NoOutcome::NotApplied) => CallOutcome::NoEffect,
            Err(NoOutcome::Unknown) => CallOutcome::Unknown,
        }
    }

    async fn stat_name(&self, history: usize, index: usize) -> CallOutcome<Token> {
        let path = name(history, index);
        match self
            .query(Query::Stat {
                path,
                guards: Vec::new(),
                headers: false,
            })
            .await
        {
            QueryResponse::Status(status) => {
                CallOutcome::Seen(status.owner.parse().unwrap_or_default())
            }
            _ => CallOutcome::NotFound,
        }
    }

    async fn list_names(&self, history: usize) -> CallOutcome<Token> {
        let query = Query::List {
            path: dir(history),
            after: None,
            limit: 10,
            guards: Vec::new(),
        };
        let QueryResponse::Page(page) = self.query(query).await else {
            return CallOutcome::Listed(Vec::new());
        };
        let names = page.entries.iter().map(|entry| entry.name);
        let index = |name: &str| LETTERS.iter().position(|letter| *letter == name);
        CallOutcome::Listed(names.filter_map(index).collect())
    }
}

//! Directories outside of mounts: the namespace alone decides, so what clients see of
//! them shows what the group is worth.

use arustio_types::meta::command::{AttributeChange, Rejection};
use arustio_types::meta::{Command, Outcome, Query, QueryResponse};
use arustio_types::{ErrorKind, FsPath, WriteId};

use super::{Client, Lost};
use crate::testing::history::{Call, CallOutcome};
use crate::testing::sim::oracle::{NAMES, Token};

const LETTERS: [&str; NAMES] = ["a", "b", "c"];

fn dir(history: usize) -> FsPath {
    path(&format!("/p{history}"))
}

fn name(history: usize, at: usize) -> FsPath {
    path(&format!("/p{history}/{}", LETTERS[at]))
}

pub(super) fn path(text: &str) -> FsPath {
    FsPath::new(text).expect("names of the simulation are valid")
}

/// What a refusal says about the names; nothing, mostly.
pub(super) fn refused(refusal: &Rejection) -> CallOutcome<Token> {
    match refusal.kind {
        ErrorKind::NotFound => CallOutcome::NotFound,
        ErrorKind::AlreadyExists => CallOutcome::Exists,
        ErrorKind::Unknown => CallOutcome::Unknown,
        _ => CallOutcome::Nothing,
    }
}

impl Client {
    pub(super) async fn use_names(&self) {
        let history = self.house.names.borrow_mut().current();
        let call = self.draw_call();
        let ticket = self.house.names.borrow_mut().call(history, call);
        let answer = match call {
            Call::Stat(at) => self.stat_name(history, at).await,
            Call::List => self.list_names(history).await,
            _ => self.change_name(history, call).await,
        };
        self.house.names.borrow_mut().answer(ticket, answer);
    }

    pub(super) fn draw_call(&self) -> Call<Token> {
        let at = self.draw(0..NAMES as u64) as usize;
        let other = (at + 1 + self.draw(0..NAMES as u64 - 1) as usize) % NAMES;
        match self.draw(0..12) {
            0..4 => Call::Create(at, self.house.mint()),
            4..6 => Call::Delete(at),
            6..8 => Call::Rename(at, other),
            8..11 => Call::Stat(at),
            _ => Call::List,
        }
    }

    async fn change_name(&self, history: usize, call: Call<Token>) -> CallOutcome<Token> {
        let mut user = 0;
        let command = match call {
            Call::Create(at, token) => {
                user = token;
                Command::Mkdir {
                    path: name(history, at),
                    parents: true,
                    exist_ok: false,
                    write_id: WriteId::new(token),
                    attributes: AttributeChange::default(),
                    proofs: Vec::new(),
                    guards: Vec::new(),
                }
            }
            Call::Delete(at) => Command::Delete {
                path: name(history, at),
                recursive: self.chance(50),
                arustio_only: false,
                proofs: Vec::new(),
                guards: Vec::new(),
                keep_parent: None,
            },
            Call::Rename(from, to) | Call::Replace(from, to) => Command::Rename {
                from: name(history, from),
                to: name(history, to),
                replace: false,
                write_id: WriteId::new(self.house.mint()),
                proofs: Vec::new(),
                guards: Vec::new(),
                keep_parent: None,
            },
            Call::Write(..) | Call::Stat(_) | Call::List => return CallOutcome::Nothing,
        };
        let session = self.session().await;
        match self.propose_as(session, command, user).await {
            Ok(Outcome::Rejected(refusal)) => refused(&refusal),
            Ok(_) => CallOutcome::Done,
            Err(Lost::Never) => CallOutcome::Nothing,
            Err(Lost::Unknown) => CallOutcome::Unknown,
        }
    }

    async fn stat_name(&self, history: usize, at: usize) -> CallOutcome<Token> {
        let path = name(history, at);
        match self
            .query(Query::Stat {
                path,
                guards: Vec::new(),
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
        let at = |name: &str| LETTERS.iter().position(|letter| *letter == name);
        CallOutcome::Listed(names.filter_map(at).collect())
    }
}

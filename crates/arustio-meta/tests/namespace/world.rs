//! A namespace on the engine in memory, with clients that speak a tiny language.
//!
//! One line is one command or question; the answer is one or more lines of text. Every
//! command goes through the same bytes as in the log, and every one is followed by a check
//! of all invariants of the state.

#![expect(
    clippy::unwrap_used,
    clippy::panic,
    reason = "a helper of tests: what it cannot read is a mistake in a test"
)]

#[path = "world/tell.rs"]
mod tell;

use std::collections::BTreeMap;
use std::sync::Arc;
use std::time::Duration;

use arustio_meta::engine::{EngineKind, KvEngine, MemEngine};
use arustio_meta::namespace::Namespace;
use arustio_meta::namespace::limits::Limits;
use arustio_meta::state_machine::{
    FeatureLevel, LogEntry, LogPosition, ReplicatedTime, StateMachine,
};
use arustio_types::cluster::NodeChange;
use arustio_types::meta::command::{
    AttributeChange, BeginWrite, CommitWrite, CreateMode, PendingOp, Principal, Proof,
};
use arustio_types::meta::credential::Credential;
use arustio_types::meta::merge::{KeyRange, Merge, MergeEntry, MergeKind};
use arustio_types::meta::mount::{MountCapabilities, MountSpec};
use arustio_types::meta::setting::PathConf;
use arustio_types::meta::{
    Command, FileStatus, Guard, Outcome, Query, QueryResponse, RequestContext,
};
use arustio_types::{
    ClusterId, ContentId, EffectId, FsPath, Incarnation, InodeId, IntentId, LogIndex, NodeId,
    ObjectVersion, RequestId, SessionId, Timestamp, WriteId,
};
use tell::{tell, tell_answer};

/// Sessions of a test live so long unless it says otherwise, in milliseconds.
const TTL: u64 = 60_000;

#[derive(Debug, Default)]
struct Client {
    session: SessionId,
    sequence: u64,
    sent: Vec<(RequestContext, Command)>,
}

/// A namespace and its clients.
#[derive(Debug)]
pub(crate) struct World {
    /// Its engine; crashes on demand.
    pub(crate) engine: Arc<MemEngine>,
    /// The state machine.
    pub(crate) namespace: Namespace,
    limits: Limits,
    clients: BTreeMap<String, Client>,
    marks: BTreeMap<String, LogIndex>,
    index: u64,
    now: u64,
    minted: u128,
    /// The clients' wall clock, if it is stopped.
    stopped_clock: Option<Timestamp>,
}

impl Default for World {
    fn default() -> Self {
        Self::with(Limits::SERVER)
    }
}

impl World {
    /// A namespace in which commands do no more at once than this.
    pub(crate) fn with(limits: Limits) -> Self {
        Self::over(limits, |engine| engine)
    }

    /// The same, which reads and writes through another engine above its own.
    pub(crate) fn over(
        limits: Limits,
        wrapped: impl FnOnce(Arc<dyn KvEngine>) -> Arc<dyn KvEngine>,
    ) -> Self {
        let engine = Arc::new(MemEngine::crashing(EngineKind::State));
        let namespace = open(wrapped(Arc::<MemEngine>::clone(&engine)), limits);
        Self {
            engine,
            namespace,
            limits,
            clients: BTreeMap::new(),
            marks: BTreeMap::new(),
            index: 0,
            now: 0,
            minted: 0,
            stopped_clock: None,
        }
    }
}

fn open(engine: Arc<dyn KvEngine>, limits: Limits) -> Namespace {
    let namespace = Namespace::open(engine, ClusterId::new(7), Incarnation::new(1));
    namespace.unwrap().with_limits(limits)
}

fn path(text: &str) -> FsPath {
    FsPath::new(text).unwrap_or_else(|error| panic!("{error}"))
}

/// The words of a line: flags, `key=value` pairs, and the rest in order.
#[derive(Debug, Default)]
struct Words<'l> {
    plain: Vec<&'l str>,
    pairs: Vec<(&'l str, &'l str)>,
}

impl<'l> Words<'l> {
    fn parse(line: &'l str) -> Self {
        let mut words = Self::default();
        for word in line.split_whitespace() {
            match word.split_once('=').filter(|(key, _)| PAIRS.contains(key)) {
                Some(pair) => words.pairs.push(pair),
                None => words.plain.push(word),
            }
        }
        words
    }

    fn at(&self, index: usize) -> &'l str {
        self.plain
            .get(index)
            .copied()
            .unwrap_or_else(|| panic!("word {index} is missing"))
    }

    fn flag(&self, name: &str) -> bool {
        self.plain.contains(&name)
    }

    fn value(&self, key: &str) -> Option<&'l str> {
        self.pairs
            .iter()
            .find(|(own, _)| *own == key)
            .map(|(_, value)| *value)
    }

    fn number(&self, key: &str) -> Option<u64> {
        self.value(key).map(|text| text.parse().unwrap())
    }

    fn rest(&self, from: usize) -> String {
        self.plain[from.min(self.plain.len())..].join(" ")
    }
}

const PAIRS: [&str; 27] = [
    "guard",
    "id",
    "source",
    "mode",
    "owner",
    "group",
    "ttl",
    "proof",
    "type",
    "block",
    "v",
    "len",
    "unanswered",
    "target",
    "from",
    "to",
    "seen",
    "marker",
    "after",
    "limit",
    "unset",
    "set",
    "opt",
    "user",
    "bound",
    "credential",
    "write_id",
];

impl World {
    /// Runs a line, checks everything, and tells what came of it.
    pub(crate) fn run(&mut self, line: &str) -> String {
        let answer = self.hurry(line);
        self.check(line);
        answer
    }

    /// Runs a line without a look at the rest.
    pub(crate) fn hurry(&mut self, line: &str) -> String {
        let words = Words::parse(line);
        match words.at(0) {
            "time" => {
                self.now += words.at(1).trim_start_matches('+').parse::<u64>().unwrap();
                format!("{} ms", self.now)
            }
            "mark" => {
                self.marks
                    .insert(words.at(1).to_owned(), LogIndex::new(self.index));
                format!("{} = {}", words.at(1), self.index)
            }
            "stop-clock" => {
                self.stopped_clock = Some(Timestamp::from_millis(words.at(1).parse().unwrap()));
                "stopped".to_owned()
            }
            "restart" => self.restart(usize::MAX),
            "node" => self.outside(Command::RegisterNode {
                instance: words.at(1).parse().unwrap(),
                address: words.at(2).to_owned(),
                weight: words.at(3).parse().unwrap(),
                data: arustio_types::cluster::DataEndpoints::default(),
            }),
            "weigh" => self.decide(&words, NodeChange::Weight(words.at(2).parse().unwrap())),
            "drain" => self.decide(&words, NodeChange::Draining(words.at(2) == "on")),
            "drop-node" => self.decide(&words, NodeChange::Remove),
            "stat" | "ls" | "du" | "mounts" | "pending" | "detached" | "get-conf" | "nodes"
            | "all-nodes" => self.ask(&words),
            client => self.command(client, &words),
        }
    }

    /// Panics unless every invariant holds.
    pub(crate) fn check(&self, line: &str) {
        let found = self.namespace.verify().unwrap();
        assert!(
            found.is_consistent(),
            "after {line:?}: {:#?}",
            found.problems
        );
        self.check_listings(line);
    }

    /// Panics unless every listing tells of each name what a look at the name tells.
    fn check_listings(&self, line: &str) {
        let mut dirs = vec![FsPath::root()];
        while let Some(dir) = dirs.pop() {
            let query = Query::List {
                path: dir,
                after: None,
                limit: 1_000,
                guards: Vec::new(),
            };
            let QueryResponse::Page(page) = self.namespace.query(query).unwrap() else {
                panic!("after {line:?}: no page of a directory");
            };
            for listed in page.entries.statuses() {
                let status = self.status(&listed.path);
                assert_eq!(status.as_ref(), Some(&listed), "after {line:?}");
                dirs.extend(listed.is_dir().then_some(listed.path));
            }
        }
    }

    /// The server loses power; `kept` of its unsynced batches reached the disk. Entries
    /// that are lost would come again from the log.
    pub(crate) fn restart(&mut self, kept: usize) -> String {
        self.engine = Arc::new(self.engine.after_crash(kept));
        self.namespace = open(Arc::<MemEngine>::clone(&self.engine), self.limits);
        let applied = self.namespace.applied().position.index;
        self.index = applied.get();
        format!("at {applied}")
    }

    /// The current position.
    pub(crate) fn position(&self) -> LogIndex {
        LogIndex::new(self.index)
    }

    fn decide(&mut self, words: &Words<'_>, change: NodeChange) -> String {
        let node = NodeId::new(words.at(1).parse().unwrap());
        self.outside(Command::ChangeNode { node, change })
    }

    fn outside(&mut self, command: Command) -> String {
        let context = RequestContext::default();
        let outcome = self.apply(&context, &command);
        tell(&outcome)
    }

    /// Applies a command through the bytes of the log.
    pub(crate) fn apply(&mut self, context: &RequestContext, command: &Command) -> Outcome {
        self.index += 1;
        let payload = Namespace::encode(context, command);
        let entry = LogEntry {
            position: LogPosition {
                index: LogIndex::new(self.index),
                term: 1,
            },
            time: ReplicatedTime::from_millis(self.now),
            payload: &payload,
            level: FeatureLevel::FIRST,
            members: None,
        };
        let mut outcomes = self.namespace.apply(&[entry]).unwrap();
        outcomes.pop().flatten().unwrap()
    }

    fn context(&mut self, name: &str, sequence: u64) -> RequestContext {
        let running = Timestamp::from_millis(1_000_000 + i64::try_from(self.index).unwrap());
        let client = self.clients.entry(name.to_owned()).or_default();
        RequestContext {
            id: RequestId {
                session: client.session,
                sequence,
                first_unacked: sequence,
            },
            principal: Principal {
                user: name.to_owned(),
                groups: vec!["staff".to_owned()],
            },
            now: self.stopped_clock.unwrap_or(running),
            ..RequestContext::default()
        }
    }

    fn open_session(&mut self, name: &str, ttl: u64) -> String {
        self.minted += 1;
        let command = Command::OpenSession {
            // The upper half is the client id: 2 for `c2`.
            nonce: name[1..].parse::<u128>().unwrap_or_default() << 64 | self.minted,
            ttl: Duration::from_millis(ttl),
        };
        let outcome = self.apply(&RequestContext::default(), &command);
        if let Outcome::SessionOpened { session } = outcome {
            let client = Client {
                session,
                ..Client::default()
            };
            self.clients.insert(name.to_owned(), client);
        }
        tell(&outcome)
    }

    fn command(&mut self, name: &str, words: &Words<'_>) -> String {
        if words.at(1) == "open" {
            return self.open_session(name, words.number("ttl").unwrap_or(TTL));
        }
        if !self.clients.contains_key(name) {
            self.open_session(name, TTL);
        }
        if words.at(1) == "repeat" {
            // `repeat 2` is the request before the last.
            let ago: usize = words.plain.get(2).map_or(1, |n| n.parse().unwrap());
            let sent = &self.clients[name].sent;
            let Some(at) = sent.len().checked_sub(ago) else {
                return "nothing to repeat".to_owned();
            };
            let (context, command) = sent[at].clone();
            return tell(&self.apply(&context, &command));
        }
        let command = self.parse(words);
        let client = self.clients.entry(name.to_owned()).or_default();
        client.sequence += 1;
        let sequence = client.sequence;
        let context = self.context(name, sequence);
        let outcome = self.apply(&context, &command);
        if let Some(client) = self.clients.get_mut(name) {
            client.sent.push((context, command));
        }
        tell(&outcome)
    }

    fn position_named(&self, name: &str) -> LogIndex {
        match name.parse() {
            Ok(index) => index,
            Err(_) => self.marks[name],
        }
    }

    fn proofs(&self, words: &Words<'_>) -> Vec<Proof> {
        let given = words.pairs.iter().filter(|(key, _)| *key == "proof");
        given
            .map(|(_, text)| {
                let (of, seen) = match text.split_once('@') {
                    Some((of, seen)) => (of, self.position_named(seen)),
                    None => (*text, self.position()),
                };
                Proof {
                    path: path(of),
                    seen,
                }
            })
            .collect()
    }

    fn write_id(&mut self, words: &Words<'_>) -> WriteId {
        self.minted += 1;
        WriteId::new(words.number("write_id").map_or(self.minted, u128::from))
    }

    fn parse(&mut self, words: &Words<'_>) -> Command {
        let (proofs, guards) = (self.proofs(words), guards(words));
        let keep_parent = words.flag("keep_parent").then(|| self.write_id(words));
        match words.at(1) {
            "keep" => Command::KeepSession,
            "close" => Command::CloseSession,
            "revoke" => Command::RevokeSessions {
                client: words.at(2)[1..].parse().unwrap(),
                in_doubt_for: millis(words.at(3)),
            },
            "mount" => Command::Mount(mount_spec(words)),
            "update-mount" => Command::UpdateMount(mount_spec(words)),
            "unmount" => Command::Unmount {
                path: path(words.at(2)),
                force: words.flag("force"),
            },
            "mkdir" => Command::Mkdir {
                path: path(words.at(2)),
                parents: words.flag("parents"),
                exist_ok: words.flag("exist_ok"),
                write_id: self.write_id(words),
                attributes: attributes(words),
                proofs,
                guards,
            },
            "begin" => Command::BeginWrite(BeginWrite {
                path: path(words.at(2)),
                mode: match words.flag("excl") {
                    true => CreateMode::Exclusive,
                    false => CreateMode::Overwrite,
                },
                parents: words.flag("parents"),
                write_id: self.write_id(words),
                content: ContentId::new(self.minted),
                write_type: words.value("type").map(|text| text.parse().unwrap()),
                block_size: None,
                proofs,
                guards,
                id: words.value("id").map(|id| id.parse().unwrap()),
                replaces: self.replaced_content(words),
                attributes: attributes(words),
            }),
            "rm" => Command::Delete {
                path: path(words.at(2)),
                recursive: words.flag("r"),
                arustio_only: words.flag("only"),
                proofs,
                guards,
                keep_parent,
            },
            "mv" => Command::Rename {
                from: path(words.at(2)),
                to: path(words.at(3)),
                replace: words.flag("replace"),
                write_id: self.write_id(words),
                proofs,
                guards,
                keep_parent,
            },
            "merge" => Command::Merge(self.merge(words)),
            "conf" => conf(words),
            "chmod" => Command::SetAttributes {
                path: path(words.at(2)),
                change: AttributeChange {
                    mode: Some(u32::from_str_radix(words.at(3), 8).unwrap()),
                    ..AttributeChange::default()
                },
                expected: attributes(words),
                guards,
            },
            "utime" => Command::SetAttributes {
                path: path(words.at(2)),
                change: AttributeChange {
                    modified: Some(Timestamp::from_millis(words.at(3).parse().unwrap())),
                    ..AttributeChange::default()
                },
                expected: attributes(words),
                guards,
            },
            _ => owed_command(words),
        }
    }

    /// The flag `replaces` stands for the file's current content, `replaces_other` for another one.
    fn replaced_content(&self, words: &Words<'_>) -> Option<ContentId> {
        if words.flag("replaces_other") {
            return Some(ContentId::new(u128::MAX));
        }
        let current = self.status(&path(words.at(2)))?.content_id();
        current.filter(|_| words.flag("replaces"))
    }

    fn merge(&self, words: &Words<'_>) -> Merge {
        let dir = path(words.at(2));
        let place = self.status(&dir);
        let seen = words
            .value("seen")
            .map_or(self.position(), |name| self.position_named(name));
        Merge {
            dir_inode: place.as_ref().map_or(InodeId::new(0), |place| place.inode),
            mount: place.and_then(|place| place.mount).unwrap_or_default(),
            dir,
            seen,
            range: KeyRange {
                from: words.value("from").unwrap_or_default().to_owned(),
                to: words.value("to").map(str::to_owned),
            },
            entries: words.plain[3..]
                .iter()
                .map(|text| merge_entry(text, words))
                .collect(),
        }
    }

    /// What is known of a path.
    pub(crate) fn status(&self, of: &FsPath) -> Option<FileStatus> {
        let query = Query::Stat {
            path: of.clone(),
            guards: Vec::new(),
        };
        match self.namespace.query(query).unwrap() {
            QueryResponse::Status(status) => Some(status),
            _ => None,
        }
    }

    fn ask(&self, words: &Words<'_>) -> String {
        let query = match words.at(0) {
            "stat" => Query::Stat {
                path: path(words.at(1)),
                guards: guards(words),
            },
            "ls" => Query::List {
                path: path(words.at(1)),
                after: words.value("after").map(str::to_owned),
                limit: words
                    .number("limit")
                    .map_or(1_000, |n| usize::try_from(n).unwrap()),
                guards: guards(words),
            },
            "mounts" => Query::Mounts,
            "pending" => Query::Pending {
                after: words.value("after").map(owed),
                limit: words
                    .number("limit")
                    .map_or(1_000, |n| usize::try_from(n).unwrap()),
            },
            "detached" => Query::Detached {
                root: words.at(1).parse().unwrap(),
                after: words.number("after").map(InodeId::new),
                limit: words
                    .number("limit")
                    .map_or(1_000, |n| usize::try_from(n).unwrap()),
            },
            "du" => Query::Usage {
                path: path(words.at(1)),
                after: words.value("after").map(path),
            },
            "get-conf" => Query::Conf {
                path: path(words.at(1)),
            },
            "all-nodes" => Query::Nodes,
            _ => Query::ClusterView,
        };
        tell_answer(&self.namespace.query(query).unwrap())
    }
}

/// Parses every `guard=/path@id`.
fn guards(words: &Words<'_>) -> Vec<Guard> {
    let given = words.pairs.iter().filter(|(key, _)| *key == "guard");
    let guard = |text: &str| {
        let (at, id) = text.split_once('@').unwrap();
        Guard {
            path: path(at),
            id: id.parse().unwrap(),
        }
    };
    given.map(|(_, text)| guard(text)).collect()
}

/// `mode=600 owner=ann group=staff`, or some of them.
fn attributes(words: &Words<'_>) -> AttributeChange {
    AttributeChange {
        mode: words
            .value("mode")
            .map(|mode| u32::from_str_radix(mode, 8).unwrap()),
        owner: words.value("owner").map(str::to_owned),
        group: words.value("group").map(str::to_owned),
        modified: None,
    }
}

fn mount_spec(words: &Words<'_>) -> MountSpec {
    let options = words.pairs.iter().filter(|(key, _)| *key == "opt");
    MountSpec {
        path: path(words.at(2)),
        uri: words.at(3).to_owned(),
        options: options
            .filter_map(|(_, text)| text.split_once(':'))
            .map(|(key, value)| (key.to_owned(), value.to_owned()))
            .collect(),
        credential: match words.value("credential") {
            Some(sealed) => Credential::Sealed(sealed.as_bytes().to_vec()),
            None => Credential::Provider,
        },
        readonly: words.flag("ro"),
        shared: true,
        capabilities: MountCapabilities::default(),
        bound_to: words.value("bound").map(str::to_owned),
    }
}

fn conf(words: &Words<'_>) -> Command {
    let mut set = PathConf::default();
    for (_, text) in words.pairs.iter().filter(|(key, _)| *key == "set") {
        let (key, value) = text.split_once(':').unwrap();
        set.set(key, value).unwrap();
    }
    let unset = words.pairs.iter().filter(|(key, _)| *key == "unset");
    Command::SetConf {
        path: path(words.at(2)),
        set,
        unset: unset.map(|(_, key)| (*key).to_owned()).collect(),
    }
}

fn owed(text: &str) -> PendingOp {
    match text.split_at(1) {
        ("i", id) => PendingOp::Intent(id.parse().unwrap()),
        ("e", id) => PendingOp::Effect(id.parse().unwrap()),
        _ => panic!("{text:?} is neither an intent nor an effect"),
    }
}

fn intent(text: &str) -> IntentId {
    text.trim_start_matches('i').parse().unwrap()
}

fn effect(text: &str) -> EffectId {
    text.trim_start_matches('e').parse().unwrap()
}

fn version(text: &str) -> ObjectVersion {
    ObjectVersion::new(text)
}

fn millis(text: &str) -> Duration {
    Duration::from_millis(text.parse().unwrap())
}

fn owed_command(words: &Words<'_>) -> Command {
    match words.at(1) {
        "upload" => Command::RecordUpload {
            intent: intent(words.at(2)),
            upload_id: words.at(3).to_owned(),
        },
        "commit" => Command::CommitWrite(CommitWrite {
            intent: intent(words.at(2)),
            length: words.number("len").unwrap_or(1),
            version: version(words.value("v").unwrap()),
            modified: Timestamp::from_millis(5),
            in_doubt: words.value("unanswered").map(millis),
            target: words.value("target").map(str::to_owned),
            attributes: attributes(words),
        }),
        "abort" => Command::AbortWrite {
            intent: intent(words.at(2)),
        },
        "unanswered" => Command::NoteInDoubt {
            pending_op: owed(words.at(2)),
            in_doubt_for: millis(words.at(3)),
            release: words.flag("release"),
        },
        "claim" => Command::Claim {
            pending_op: owed(words.at(2)),
        },
        "settle" => Command::CopyCompleted {
            effect: effect(words.at(2)),
            version: version(words.value("v").unwrap()),
        },
        "finish" => Command::FinishEffect {
            effect: effect(words.at(2)),
            marker: words.value("marker").map(version),
        },
        "free" => Command::FreeDetached {
            effect: effect(words.at(2)),
            inodes: words.plain[3..]
                .iter()
                .map(|id| id.parse().unwrap())
                .collect(),
        },
        "expand" => Command::ExpandRename {
            effect: effect(words.at(2)),
        },
        "undo" => Command::UndoRename {
            effect: effect(words.at(2)),
        },
        "drop" => Command::DropRename {
            effect: effect(words.at(2)),
            report: words.flag("report"),
        },
        "fail" => Command::EffectFailed {
            effect: effect(words.at(2)),
            error: words.rest(3),
        },
        other => panic!("no command {other:?}"),
    }
}

/// `name=version` is a file, `name=version->target` a symbolic link, `name/` a directory,
/// `name/=version` one with a marker.
fn merge_entry(text: &str, words: &Words<'_>) -> MergeEntry {
    let mut halves = text.splitn(2, "->");
    let text = halves.next().unwrap_or_default();
    let (name, found) = match text.split_once('=') {
        Some((name, found)) => (name, Some(version(found))),
        None => (text, None),
    };
    let kind = match (name.strip_suffix('/'), found) {
        (Some(_), marker) => MergeKind::Directory { marker },
        (None, Some(version)) => MergeKind::File {
            size: words.number("len").unwrap_or(3),
            version,
            modified: Timestamp::from_millis(7),
            write_id: words.number("write_id").map(|id| WriteId::new(id.into())),
            target: halves.next().map(str::to_owned),
            listed: words.value("source") == Some("list"),
        },
        (None, None) => panic!("{text:?} has no version"),
    };
    MergeEntry {
        name: name.trim_end_matches('/').to_owned(),
        kind,
    }
}

//! A test fixture: a namespace on the in-memory engine, driven by a small scripting language.
//!
//! Each script line is one command or query, and its response is one or more lines of text. Every
//! command is encoded as it would be in the Raft log, and is followed by a check of all state
//! invariants.

#![expect(
    clippy::unwrap_used,
    clippy::panic,
    reason = "test helpers panic on malformed input, which is a bug in the test"
)]

#[path = "world/access.rs"]
mod access;
#[path = "world/change_audit.rs"]
mod change_audit;
#[path = "world/pending_ops.rs"]
mod pending_ops;
#[path = "world/render.rs"]
mod render;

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
    AttributeChange, BeginWrite, CreateMode, DeleteArgs, MkdirArgs, PendingOp, Principal, Proof,
    RenameArgs,
};
use arustio_types::meta::credential::Credential;
use arustio_types::meta::merge::{
    KeyRange, LeafDirectory, Merge, MergeEntry, MergeKind, MergedLookup,
};
use arustio_types::meta::mount::{MountCapabilities, MountSpec};
use arustio_types::meta::setting::PathConf;
use arustio_types::meta::upload::{UploadChange, UploadQuery, UploadStep};
use arustio_types::meta::{
    Command, FileStatus, Guard, Outcome, Query, QueryResponse, RequestContext,
};
use arustio_types::{
    ClusterId, ContentId, EffectId, FsPath, Incarnation, InodeId, IntentId, LogIndex, NodeId,
    ObjectVersion, RequestId, SessionId, Timestamp, WriteId,
};
use change_audit::{ChangeAudit, may_affect_all};
use render::{render_outcome, render_response};

/// The session TTL in milliseconds, unless the script specifies one.
const DEFAULT_SESSION_TTL_MS: u64 = 60_000;

#[derive(Debug, Clone, Default)]
struct Client {
    session: SessionId,
    sequence: u64,
    sent: Vec<(RequestContext, Command)>,
}

/// A namespace under test and the sessions of its scripted clients.
#[derive(Debug)]
pub(crate) struct World {
    /// The namespace's storage engine, which can simulate a crash.
    pub(crate) engine: Arc<MemEngine>,
    /// The namespace state machine.
    pub(crate) namespace: Namespace,
    audit: ChangeAudit,
    limits: Limits,
    clients: BTreeMap<String, Client>,
    /// The identities of the clients that have logged in. Other clients have system authority.
    principals: BTreeMap<String, Principal>,
    bookmarks: BTreeMap<String, LogIndex>,
    index: u64,
    now: u64,
    last_id: u128,
    /// The fixed time that the clients' wall clock shows if the test has stopped it, or `None` if
    /// it is running.
    stopped_clock: Option<Timestamp>,
}

impl Clone for World {
    /// Opens an independent copy of the namespace, without any wrapper around its engine.
    fn clone(&self) -> Self {
        let engine = Arc::new(self.engine.after_crash(usize::MAX));
        let (namespace, audit) = open(Arc::<MemEngine>::clone(&engine), self.limits);
        Self {
            namespace,
            audit,
            engine,
            clients: self.clients.clone(),
            principals: self.principals.clone(),
            bookmarks: self.bookmarks.clone(),
            ..*self
        }
    }
}

impl Default for World {
    fn default() -> Self {
        Self::with(Limits::SERVER)
    }
}

impl World {
    /// Creates an empty namespace with the given per-command work limits.
    pub(crate) fn with(limits: Limits) -> Self {
        Self::with_wrapper(limits, |engine| engine)
    }

    /// Creates an empty namespace that accesses its engine through the wrapper that `wrap` returns.
    pub(crate) fn with_wrapper(
        limits: Limits,
        wrap: impl FnOnce(Arc<dyn KvEngine>) -> Arc<dyn KvEngine>,
    ) -> Self {
        let engine = Arc::new(MemEngine::crashing(EngineKind::State));
        let (namespace, audit) = open(wrap(Arc::<MemEngine>::clone(&engine)), limits);
        Self {
            engine,
            namespace,
            audit,
            limits,
            clients: BTreeMap::new(),
            principals: BTreeMap::new(),
            bookmarks: BTreeMap::new(),
            index: 0,
            now: 0,
            last_id: 0,
            stopped_clock: None,
        }
    }
}

fn open(engine: Arc<dyn KvEngine>, limits: Limits) -> (Namespace, ChangeAudit) {
    let namespace = Namespace::open(engine, ClusterId::new(7), Incarnation::new(1));
    ChangeAudit::attach(namespace.unwrap().with_limits(limits))
}

fn path(text: &str) -> FsPath {
    FsPath::new(text).unwrap_or_else(|error| panic!("{error}"))
}

/// A parsed script line: its positional words and flags in order, and its `key=value` pairs.
#[derive(Debug, Default)]
struct ScriptLine<'l> {
    positional: Vec<&'l str>,
    pairs: Vec<(&'l str, &'l str)>,
}

impl<'l> ScriptLine<'l> {
    fn parse(line: &'l str) -> Self {
        let mut args = Self::default();
        for word in line.split_whitespace() {
            match word
                .split_once('=')
                .filter(|(key, _)| PAIR_KEYS.contains(key))
            {
                Some(pair) => args.pairs.push(pair),
                None => args.positional.push(word),
            }
        }
        args
    }

    fn at(&self, index: usize) -> &'l str {
        self.positional
            .get(index)
            .copied()
            .unwrap_or_else(|| panic!("word {index} is missing"))
    }

    fn flag(&self, name: &str) -> bool {
        self.positional.contains(&name)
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
        self.positional[from.min(self.positional.len())..].join(" ")
    }
}

const PAIR_KEYS: [&str; 37] = [
    "resumes",
    "md5",
    "leaf",
    "bytes",
    "files",
    "upload",
    "content",
    "guard",
    "id",
    "source",
    "mode",
    "owner",
    "group",
    "ttl",
    "proof",
    "rejected",
    "type",
    "block",
    "v",
    "len",
    "unanswered",
    "target",
    "from",
    "to",
    "lookup",
    "seen",
    "marker",
    "after",
    "limit",
    "unset",
    "set",
    "opt",
    "user",
    "bound",
    "key",
    "credential",
    "write_id",
];

impl World {
    /// Runs a script line, checks all invariants, and returns the response.
    pub(crate) fn run(&mut self, line: &str) -> String {
        let response = self.run_unchecked(line);
        self.check(line);
        response
    }

    /// Runs a script line without checking invariants, and returns the response.
    pub(crate) fn run_unchecked(&mut self, line: &str) -> String {
        let args = ScriptLine::parse(line);
        match args.at(0) {
            "time" => {
                self.now += args.at(1).trim_start_matches('+').parse::<u64>().unwrap();
                format!("{} ms", self.now)
            }
            "mark" => {
                self.bookmarks
                    .insert(args.at(1).to_owned(), LogIndex::new(self.index));
                format!("{} = {}", args.at(1), self.index)
            }
            "stop-clock" => {
                self.stopped_clock = Some(Timestamp::from_millis(args.at(1).parse().unwrap()));
                "stopped".to_owned()
            }
            "restart" => self.restart(usize::MAX),
            "node" => self.run_without_session(Command::RegisterNode {
                instance: args.at(1).parse().unwrap(),
                address: args.at(2).to_owned(),
                weight: args.at(3).parse().unwrap(),
                data: arustio_types::cluster::DataEndpoints::default(),
            }),
            "weigh" => self.change_node(&args, NodeChange::Weight(args.at(2).parse().unwrap())),
            "drain" => self.change_node(&args, NodeChange::Draining(args.at(2) == "on")),
            "drop-node" => self.change_node(&args, NodeChange::Remove),
            "login" => {
                self.principals
                    .insert(args.at(1).to_owned(), access::principal(&args));
                "logged in".to_owned()
            }
            // `steal u2 u1` makes `u2` use the session and the requests of `u1`.
            "steal" => {
                let stolen = self.clients[args.at(2)].clone();
                self.clients.insert(args.at(1).to_owned(), stolen);
                "stolen".to_owned()
            }
            "users" => render::render_users(&self.namespace),
            "as" => {
                let query = Self::parse_query(line.trim().splitn(3, ' ').last().unwrap());
                render_response(&self.query_as(args.at(1), &query))
            }
            "stat" | "ls" | "du" | "mounts" | "pending" | "detached" | "get-conf" | "pins"
            | "nodes" | "all-nodes" | "uploads" => {
                render_response(&self.namespace.query(Self::parse_query(line)).unwrap())
            }
            client => self.command(client, line),
        }
    }

    /// Panics if any invariant is violated. `line` is included in the message.
    pub(crate) fn check(&self, line: &str) {
        let found = self.namespace.verify().unwrap();
        assert!(
            found.is_consistent(),
            "after {line:?}: {:#?}",
            found.problems
        );
        self.check_listings(line);
        if let Err(change) = self.audit.check(&self.namespace, &*self.engine) {
            panic!("after {line:?}: {change}");
        }
    }

    /// Panics if any listed entry differs from a stat of its path.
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
                panic!("after {line:?}: listing a directory returned no page");
            };
            for listed in page.entries.statuses() {
                let status = self.status(&listed.path);
                assert_eq!(status.as_ref(), Some(&listed), "after {line:?}");
                dirs.extend(listed.is_dir().then_some(listed.path));
            }
        }
    }

    /// Simulates a power failure in which the first `surviving` unsynced batches reach the disk,
    /// then reopens the namespace. A real server would replay the lost entries from the Raft log.
    pub(crate) fn restart(&mut self, surviving: usize) -> String {
        self.engine = Arc::new(self.engine.after_crash(surviving));
        (self.namespace, self.audit) = open(Arc::<MemEngine>::clone(&self.engine), self.limits);
        let applied = self.namespace.applied().position.index;
        self.index = applied.get();
        format!("at {applied}")
    }

    /// Returns the index of the last applied log entry.
    pub(crate) fn position(&self) -> LogIndex {
        LogIndex::new(self.index)
    }

    fn change_node(&mut self, args: &ScriptLine<'_>, change: NodeChange) -> String {
        let node = NodeId::new(args.at(1).parse().unwrap());
        self.run_without_session(Command::ChangeNode { node, change })
    }

    fn run_without_session(&mut self, command: Command) -> String {
        let context = RequestContext::default();
        let outcome = self.apply(&context, &command);
        render_outcome(&outcome)
    }

    /// Encodes a command as a log entry, applies it, and returns its outcome.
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
        assert!(
            self.audit.last_global_change() < self.position() || may_affect_all(command),
            "{command:?} outdates every cached directory"
        );
        outcomes.pop().flatten().unwrap()
    }

    /// Returns the identity with which the client `name` sends requests.
    pub(crate) fn principal(&self, name: &str) -> Principal {
        self.principals
            .get(name)
            .cloned()
            .unwrap_or_else(|| Principal {
                user: name.to_owned(),
                groups: vec!["staff".to_owned()],
                ..Principal::default()
            })
    }

    /// Runs a query as the client `name`.
    pub(crate) fn query_as(&self, name: &str, query: &Query) -> QueryResponse {
        self.namespace
            .query_as(&self.principal(name), query)
            .unwrap()
    }

    pub(crate) fn context(&mut self, name: &str, sequence: u64) -> RequestContext {
        let running = Timestamp::from_millis(1_000_000 + i64::try_from(self.index).unwrap());
        let principal = self.principal(name);
        let client = self.clients.entry(name.to_owned()).or_default();
        RequestContext {
            id: RequestId {
                session: client.session,
                sequence,
                first_unacked: sequence,
            },
            principal,
            now: self.stopped_clock.unwrap_or(running),
            ..RequestContext::default()
        }
    }

    fn open_session(&mut self, name: &str, ttl: u64) -> String {
        self.last_id += 1;
        let command = Command::OpenSession {
            // The upper half is the client id: 2 for `c2`.
            nonce: name[1..].parse::<u128>().unwrap_or_default() << 64 | self.last_id,
            ttl: Duration::from_millis(ttl),
        };
        let context = RequestContext {
            principal: self.principal(name),
            ..RequestContext::default()
        };
        let outcome = self.apply(&context, &command);
        if let Outcome::SessionOpened { session } = outcome {
            let client = Client {
                session,
                ..Client::default()
            };
            self.clients.insert(name.to_owned(), client);
        }
        render_outcome(&outcome)
    }

    fn command(&mut self, name: &str, line: &str) -> String {
        let args = &ScriptLine::parse(line);
        if args.at(1) == "open" {
            return self.open_session(name, args.number("ttl").unwrap_or(DEFAULT_SESSION_TTL_MS));
        }
        if !self.clients.contains_key(name) {
            self.open_session(name, DEFAULT_SESSION_TTL_MS);
        }
        if args.at(1) == "repeat" {
            // `repeat` resends the last request, and `repeat 2` the one before it.
            let ago: usize = args.positional.get(2).map_or(1, |n| n.parse().unwrap());
            let sent = &self.clients[name].sent;
            let Some(at) = sent.len().checked_sub(ago) else {
                return "nothing to repeat".to_owned();
            };
            let (mut context, command) = sent[at].clone();
            context.principal = self.principal(name);
            return render_outcome(&self.apply(&context, &command));
        }
        let command = self.parse_command(line);
        render_outcome(&self.send(name, &command))
    }

    /// Applies a command as the next request of the client `name`.
    pub(crate) fn send(&mut self, name: &str, command: &Command) -> Outcome {
        let client = self.clients.entry(name.to_owned()).or_default();
        let sequence = match command {
            Command::OpenSession { .. } | Command::RegisterNode { .. } => 0,
            _ => {
                client.sequence += 1;
                client.sequence
            }
        };
        let context = self.context(name, sequence);
        let outcome = self.apply(&context, command);
        if let Some(client) = self.clients.get_mut(name) {
            client.sent.push((context, command.clone()));
        }
        outcome
    }

    fn position_named(&self, name: &str) -> LogIndex {
        match name.parse() {
            Ok(index) => index,
            Err(_) => self.bookmarks[name],
        }
    }

    fn proofs(&self, args: &ScriptLine<'_>) -> Vec<Proof> {
        let given = args.pairs.iter().filter(|(key, _)| *key == "proof");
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

    fn write_id(&mut self, args: &ScriptLine<'_>) -> WriteId {
        self.last_id += 1;
        WriteId::new(args.number("write_id").map_or(self.last_id, u128::from))
    }

    /// Parses a script line that starts with a client's name.
    pub(crate) fn parse_command(&mut self, line: &str) -> Command {
        let args = &ScriptLine::parse(line);
        let proofs = self.proofs(args);
        let guards = guards(args);
        let keep_parent = args.flag("keep_parent").then(|| self.write_id(args));
        match args.at(1) {
            "keep" => Command::KeepSession,
            "close" => Command::CloseSession,
            "revoke" => Command::RevokeSessions {
                client: args.at(2)[1..].parse().unwrap(),
                in_doubt_for: millis(args.at(3)),
            },
            "mount" => Command::Mount(mount_spec(args)),
            "update-mount" => Command::UpdateMount(mount_spec(args)),
            "unmount" => Command::Unmount {
                path: path(args.at(2)),
                force: args.flag("force"),
            },
            "mkdir" => Command::Mkdir(MkdirArgs {
                path: path(args.at(2)),
                parents: args.flag("parents"),
                exist_ok: args.flag("exist_ok"),
                write_id: self.write_id(args),
                attributes: attributes(args),
                proofs,
                guards,
            }),
            verb @ ("put-marker" | "rm-marker") => Command::SetMarker {
                path: path(args.at(2)),
                write_id: (verb == "put-marker").then(|| self.write_id(args)),
                exclusive: args.flag("excl"),
                proofs,
                guards,
            },
            "begin" | "complete" => {
                let begin = BeginWrite {
                    path: path(args.at(2)),
                    mode: if args.flag("excl") {
                        CreateMode::Exclusive
                    } else {
                        CreateMode::Overwrite
                    },
                    parents: args.flag("parents"),
                    write_id: self.write_id(args),
                    content: ContentId::new(
                        args.value("content")
                            .map_or(self.last_id, |raw| raw.parse().unwrap()),
                    ),
                    write_type: args.value("type").map(|text| text.parse().unwrap()),
                    block_size: None,
                    proofs,
                    guards,
                    id: args.value("id").map(|id| id.parse().unwrap()),
                    replaces: self.replaced_content(args),
                    md5: args.value("md5").map(|md5| md5.parse().unwrap()),
                    unclaimed: args.flag("unclaimed"),
                    resumes: args.value("resumes").map(intent),
                    attributes: attributes(args),
                    headers: None,
                };
                match args.number("upload") {
                    Some(id) => Command::BeginCompletion(BeginWrite {
                        write_id: WriteId::new(id.into()),
                        ..begin
                    }),
                    None => Command::BeginWrite(begin),
                }
            }
            "multipart" => upload_change(args),
            "rm" => Command::Delete(DeleteArgs {
                path: path(args.at(2)),
                recursive: args.flag("r"),
                arustio_only: args.flag("only"),
                proofs,
                guards,
                keep_parent,
                version: None,
            }),
            "mv" => Command::Rename(RenameArgs {
                from: path(args.at(2)),
                to: path(args.at(3)),
                replace: args.flag("replace"),
                may_queue: args.flag("queue"),
                write_id: self.write_id(args),
                proofs,
                guards,
                keep_parent,
            }),
            "merge" => Command::Merge(self.merge(args)),
            "conf" => conf(args),
            "chmod" => Command::SetAttributes {
                stored: None,
                path: path(args.at(2)),
                change: AttributeChange {
                    mode: Some(u32::from_str_radix(args.at(3), 8).unwrap()),
                    ..AttributeChange::default()
                },
                expected: attributes(args),
                guards,
            },
            "utime" => Command::SetAttributes {
                stored: None,
                path: path(args.at(2)),
                change: AttributeChange {
                    modified: Some(Timestamp::from_millis(args.at(3).parse().unwrap())),
                    ..AttributeChange::default()
                },
                expected: attributes(args),
                guards,
            },
            "access" => Command::ChangeAccess(access::change(args)),
            _ => {
                access::node_or_session_command(args).unwrap_or_else(|| pending_ops::command(args))
            }
        }
    }

    /// Returns the content id that a scripted write claims to replace: the file's current one for
    /// the flag `replaces`, a different one for `replaces_other`, and otherwise `None`.
    fn replaced_content(&self, args: &ScriptLine<'_>) -> Option<ContentId> {
        if args.flag("replaces_other") {
            return Some(ContentId::new(u128::MAX));
        }
        let current = self.status(&path(args.at(2)))?.content_id();
        current.filter(|_| args.flag("replaces"))
    }

    fn merge(&self, args: &ScriptLine<'_>) -> Merge {
        let dir = path(args.at(2));
        let status = self.status(&dir);
        let seen = args
            .value("seen")
            .map_or(self.position(), |name| self.position_named(name));
        Merge {
            dir_inode: status
                .as_ref()
                .map_or(InodeId::new(0), |status| status.inode),
            mount: status.and_then(|status| status.mount).unwrap_or_default(),
            dir,
            seen,
            restamp: false,
            ticket: None,
            lookup: args.value("lookup").map(|text| MergedLookup {
                path: path(text),
                ticket: None,
            }),
            leaves: args
                .pairs
                .iter()
                .filter(|(key, _)| *key == "leaf")
                .map(|(_, text)| leaf_directory(text, args))
                .collect(),
            range: KeyRange {
                from: args.value("from").unwrap_or_default().to_owned(),
                to: args.value("to").map(str::to_owned),
            },
            entries: args.positional[3..]
                .iter()
                .map(|text| merge_entry(text, args))
                .collect(),
        }
    }

    /// Returns the status of the path `of`, or `None` if it does not exist.
    pub(crate) fn status(&self, of: &FsPath) -> Option<FileStatus> {
        let query = Query::Stat {
            path: of.clone(),
            guards: Vec::new(),
            headers: false,
        };
        match self.namespace.query(query).unwrap() {
            QueryResponse::Status(status) => Some(status),
            _ => None,
        }
    }

    /// Parses a script line that is a query.
    pub(crate) fn parse_query(line: &str) -> Query {
        let args = &ScriptLine::parse(line);
        match args.at(0) {
            "stat" => Query::Stat {
                path: path(args.at(1)),
                guards: guards(args),
                headers: false,
            },
            "watch" => change_audit::watch_query(path(args.at(1))),
            "renew-lease" => Query::RenewLease {
                mount: args.at(1).parse().unwrap(),
            },
            "ls" => Query::List {
                path: path(args.at(1)),
                after: args.value("after").map(str::to_owned),
                limit: args
                    .number("limit")
                    .map_or(1_000, |n| usize::try_from(n).unwrap()),
                guards: guards(args),
            },
            "mounts" => Query::Mounts,
            "pending" => Query::Pending {
                after: args.value("after").map(parse_pending_op),
                limit: args
                    .number("limit")
                    .map_or(1_000, |n| usize::try_from(n).unwrap()),
            },
            "uploads" => Query::Uploads(upload_query(args)),
            "detached" => Query::Detached {
                root: args.at(1).parse().unwrap(),
                after: args.number("after").map(InodeId::new),
                limit: args
                    .number("limit")
                    .map_or(1_000, |n| usize::try_from(n).unwrap()),
            },
            "du" => Query::Usage {
                path: path(args.at(1)),
                after: args.value("after").map(path),
            },
            "get-conf" => Query::Conf {
                path: path(args.at(1)),
            },
            "all-nodes" => Query::Nodes,
            "test-lock" => Query::Lock(access::lock_query(args.at(1))),
            "locks" => Query::Locks { cursor: Vec::new() },
            "pins" => Query::Pins,
            "locate" => Query::Locate {
                inode: args.at(1).parse().unwrap(),
            },
            "open-mount" => Query::OpenMount {
                mount: args.at(1).parse().unwrap(),
            },
            "identity" => Query::Identity,
            "nodes" => Query::ClusterView,
            other => panic!("unknown query {other:?}"),
        }
    }
}

/// Parses every `guard=/path@id` argument of a script line. A guard requires that the path resolves
/// to that ID.
fn guards(args: &ScriptLine<'_>) -> Vec<Guard> {
    let given = args.pairs.iter().filter(|(key, _)| *key == "guard");
    let guard = |text: &str| {
        let (at, id) = text.split_once('@').unwrap();
        Guard {
            path: path(at),
            id: id.parse().unwrap(),
        }
    };
    given.map(|(_, text)| guard(text)).collect()
}

/// Parses the optional arguments `mode=600 owner=ann group=staff`.
fn attributes(args: &ScriptLine<'_>) -> AttributeChange {
    AttributeChange {
        mode: args
            .value("mode")
            .map(|mode| u32::from_str_radix(mode, 8).unwrap()),
        owner: args.value("owner").map(str::to_owned),
        group: args.value("group").map(str::to_owned),
        modified: None,
    }
}

fn mount_spec(args: &ScriptLine<'_>) -> MountSpec {
    let options = args.pairs.iter().filter(|(key, _)| *key == "opt");
    MountSpec {
        path: path(args.at(2)),
        uri: args.at(3).to_owned(),
        options: options
            .filter_map(|(_, text)| text.split_once(':'))
            .map(|(key, value)| (key.to_owned(), value.to_owned()))
            .collect(),
        credential: match args.value("credential") {
            Some(sealed) => Credential::Sealed(sealed.as_bytes().to_vec()),
            None => Credential::Provider,
        },
        readonly: args.flag("ro"),
        capabilities: MountCapabilities::default(),
        bound_to: args.value("bound").map(str::to_owned),
    }
}

fn conf(args: &ScriptLine<'_>) -> Command {
    let mut set = PathConf::default();
    for (_, text) in args.pairs.iter().filter(|(key, _)| *key == "set") {
        let (key, value) = text.split_once(':').unwrap();
        set.set(key, value).unwrap();
    }
    let unset = args.pairs.iter().filter(|(key, _)| *key == "unset");
    Command::SetConf {
        path: path(args.at(2)),
        set,
        unset: unset.map(|(_, key)| (*key).to_owned()).collect(),
    }
}

fn parse_pending_op(text: &str) -> PendingOp {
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

/// Parses `multipart create|activate|abort|remove PATH ID [ttl=MILLIS]`.
fn upload_change(args: &ScriptLine<'_>) -> Command {
    let step = match args.at(2) {
        "create" => UploadStep::Create {
            tag: String::new(),
            headers: Box::default(),
        },
        "activate" => UploadStep::Activate {
            store_id: format!("U{}", args.at(4)),
            expires_in: millis(args.value("ttl").unwrap_or("3600000")),
        },
        "abort" => UploadStep::Abort,
        _ => UploadStep::Remove,
    };
    let path = path(args.at(3));
    let id = WriteId::new(args.at(4).parse().unwrap());
    Command::ChangeUpload(UploadChange { path, id, step })
}

/// Parses `uploads one PATH ID`, `uploads open PREFIX`, `uploads on PATH` and `uploads expired`.
fn upload_query(args: &ScriptLine<'_>) -> UploadQuery {
    match args.at(1) {
        "one" => UploadQuery::One {
            path: path(args.at(2)),
            id: WriteId::new(args.at(3).parse().unwrap()),
        },
        "open" => UploadQuery::Open {
            prefix: args.at(2).to_owned(),
            after: None,
            limit: 1_000,
        },
        "on" => UploadQuery::OnPath(path(args.at(2))),
        _ => UploadQuery::Expired,
    }
}

/// Parses the contents of a subdirectory, which have the form `name:entry,entry`.
fn leaf_directory(text: &str, args: &ScriptLine<'_>) -> LeafDirectory {
    let (name, files) = text.split_once(':').unwrap();
    LeafDirectory {
        name: name.to_owned(),
        files: files.split(',').map(|it| merge_entry(it, args)).collect(),
    }
}

/// Parses one entry of a scripted store listing. `name=version` is a file, `name=version->target` a
/// symbolic link, `name/` a directory, `name/=version` a directory with a marker object, and
/// `name/=deleted` one whose marker is gone.
fn merge_entry(text: &str, args: &ScriptLine<'_>) -> MergeEntry {
    let mut halves = text.splitn(2, "->");
    let text = halves.next().unwrap_or_default();
    let (name, found) = match text.split_once('=') {
        Some((name, found)) => (name, Some(version(found))),
        None => (text, None),
    };
    let kind = match (name.strip_suffix('/'), found) {
        (Some(_), marker) => MergeKind::Directory {
            marker: marker.filter(|_| !text.ends_with("=deleted")),
            marker_deleted: text.ends_with("=deleted"),
            modified: None,
        },
        (None, Some(version)) => MergeKind::File {
            size: args.number("len").unwrap_or(3),
            version,
            modified: Timestamp::from_millis(7),
            write_id: args.number("write_id").map(|id| WriteId::new(id.into())),
            target: halves.next().map(str::to_owned),
            listed: args.value("source") == Some("list"),
            headers: None,
        },
        (None, None) => panic!("{text:?} has no version"),
    };
    MergeEntry {
        name: name.trim_end_matches('/').to_owned(),
        mode: None,
        kind,
    }
}

//! Benchmarks the namespace state machine on each storage engine, without Raft or a network:
//! applying batches of committed commands, and running queries.

use std::cell::RefCell;
use std::hint::black_box;
use std::sync::Arc;
use std::time::Duration;

use arustio_meta::engine::{EngineKind, KvEngine, MemEngine, RocksConfig, RocksEngine};
use arustio_meta::namespace::Namespace;
use arustio_meta::state_machine::{
    FeatureLevel, LogEntry, LogPosition, ReplicatedTime, StateMachine as _,
};
use arustio_types::meta::command::{AttributeChange, MkdirArgs, RenameArgs};
use arustio_types::meta::{Command, Outcome, Query, RequestContext};
use arustio_types::{ClusterId, FsPath, Incarnation, LogIndex, RequestId, SessionId, WriteId};
use criterion::{BatchSize, Criterion, Throughput, criterion_group, criterion_main};

/// Commands per applied batch, for a single writer, a few writers and a busy server.
const BATCH_SIZES: [u64; 3] = [1, 16, 256];
/// Number of entries in the directory that the query benchmarks read.
const DIR_ENTRIES: u64 = 10_000;
/// Page sizes of the listing benchmark, in entries.
const PAGE_SIZES: [usize; 2] = [100, 1_000];

/// A namespace and the single session that modifies it.
struct Fixture {
    namespace: Namespace,
    last_index: u64,
    session: SessionId,
    sequence: u64,
    op_count: u64,
}

fn path(text: &str) -> FsPath {
    FsPath::new(text).expect("path is valid")
}

fn mkdir(text: &str) -> Command {
    Command::Mkdir(MkdirArgs {
        path: path(text),
        parents: false,
        exist_ok: false,
        write_id: WriteId::new(1),
        attributes: AttributeChange::default(),
        proofs: Vec::new(),
        guards: Vec::new(),
    })
}

impl Fixture {
    /// Creates a namespace with an empty directory, `/new`, and a populated one, `/full`.
    fn new(engine: Arc<dyn KvEngine>) -> Self {
        let opened = Namespace::open(engine, ClusterId::new(1), Incarnation::new(1));
        let mut fixture = Self {
            namespace: opened.expect("an empty namespace opens"),
            last_index: 0,
            session: SessionId::default(),
            sequence: 0,
            op_count: 0,
        };
        let open = Command::OpenSession {
            nonce: 1,
            ttl: Duration::from_secs(3_600),
        };
        let payload = Namespace::encode(&RequestContext::default(), &open);
        let opened = fixture.apply(&[payload]).into_iter().flatten();
        let session = |outcome| match outcome {
            Outcome::SessionOpened { session } => Some(session),
            _ => None,
        };
        let mut sessions = opened.filter_map(session);
        fixture.session = sessions.next().expect("a session is opened");
        fixture.populate();
        fixture
    }

    fn populate(&mut self) {
        let mut commands = vec![mkdir("/new"), mkdir("/full"), mkdir("/full/moved")];
        let entries = (1..DIR_ENTRIES).map(|number| mkdir(&format!("/full/entry-{number:06}")));
        commands.extend(entries);
        let payloads: Vec<_> = commands
            .iter()
            .map(|command| self.encode(command))
            .collect();
        for chunk in payloads.chunks(256) {
            self.apply(chunk);
        }
    }

    fn encode(&mut self, command: &Command) -> Vec<u8> {
        self.sequence += 1;
        let id = RequestId {
            session: self.session,
            sequence: self.sequence,
            first_unacked: self.sequence,
        };
        let context = RequestContext {
            id,
            ..RequestContext::default()
        };
        Namespace::encode(&context, command)
    }

    fn next_mkdirs(&mut self, count: u64) -> Vec<Vec<u8>> {
        let numbers = self.op_count..self.op_count + count;
        self.op_count += count;
        let create = |number| self.encode(&mkdir(&format!("/new/entry-{number:012}")));
        numbers.map(create).collect()
    }

    /// Encodes a rename that alternately moves a directory from `/full` to `/new` and back.
    fn rename(&mut self) -> Vec<Vec<u8>> {
        let full_path = path("/full/moved");
        let new_path = path("/new/moved");
        self.op_count += 1;
        let (from, to) = match self.op_count % 2 {
            1 => (full_path, new_path),
            _ => (new_path, full_path),
        };
        let rename = Command::Rename(RenameArgs {
            from,
            to,
            replace: false,
            write_id: WriteId::new(1),
            proofs: Vec::new(),
            guards: Vec::new(),
            keep_parent: None,
            may_queue: false,
        });
        vec![self.encode(&rename)]
    }

    /// Applies a batch of encoded commands. Panics if any of them is rejected.
    fn apply(&mut self, payloads: &[Vec<u8>]) -> Vec<Option<Outcome>> {
        let entry = |(index, payload)| LogEntry {
            position: LogPosition {
                index: LogIndex::new(index),
                term: 1,
            },
            time: ReplicatedTime::from_millis(1),
            payload,
            level: FeatureLevel::FIRST,
            members: None,
        };
        let payloads = payloads.iter().map(Vec::as_slice);
        let entries: Vec<_> = (self.last_index + 1..).zip(payloads).map(entry).collect();
        let outcomes = self.namespace.apply(&entries).expect("entries apply");
        self.last_index += entries.len() as u64;
        let is_rejected = |outcome: &&Option<Outcome>| {
            matches!(
                outcome,
                Some(Outcome::Rejected(_) | Outcome::SessionExpired)
            )
        };
        let rejected = outcomes.iter().find(is_rejected);
        assert!(rejected.is_none(), "{rejected:?}");
        outcomes
    }
}

fn bench_commands(c: &mut Criterion, name: &str, fixture: &mut Fixture) {
    let mut group = c.benchmark_group(format!("namespace/{name}"));
    let fixture = RefCell::new(fixture);
    for batch_size in BATCH_SIZES {
        group.throughput(Throughput::Elements(batch_size));
        group.bench_function(format!("create {batch_size}"), |b| {
            let setup = || fixture.borrow_mut().next_mkdirs(batch_size);
            let apply = |payloads: Vec<_>| fixture.borrow_mut().apply(&payloads);
            b.iter_batched(setup, apply, BatchSize::SmallInput);
        });
    }
    // Make the counter even, so that the first rename goes from `/full` to `/new`.
    fixture.borrow_mut().op_count &= !1;
    group.throughput(Throughput::Elements(1));
    group.bench_function("rename 1", |b| {
        let setup = || fixture.borrow_mut().rename();
        let apply = |payloads: Vec<_>| fixture.borrow_mut().apply(&payloads);
        b.iter_batched(setup, apply, BatchSize::SmallInput);
    });
    group.finish();
}

fn bench_queries(c: &mut Criterion, name: &str, fixture: &Fixture) {
    let mut group = c.benchmark_group(format!("namespace/{name}"));
    let run_query = |query: Query| fixture.namespace.query(query).expect("query succeeds");
    let stat = Query::Stat {
        path: path("/full/entry-004711"),
        guards: Vec::new(),
        headers: false,
    };
    group.bench_function("stat", |b| b.iter(|| run_query(black_box(stat.clone()))));
    for limit in PAGE_SIZES {
        let list = Query::List {
            path: path("/full"),
            after: Some("entry-004711".to_owned()),
            limit,
            guards: Vec::new(),
        };
        group.throughput(Throughput::Elements(limit as u64));
        group.bench_function(format!("list page of {limit}"), |b| {
            b.iter(|| run_query(black_box(list.clone())));
        });
    }
    group.finish();
}

fn bench_engine(c: &mut Criterion, name: &str, engine: Arc<dyn KvEngine>) {
    let mut fixture = Fixture::new(engine);
    bench_queries(c, name, &fixture);
    bench_commands(c, name, &mut fixture);
}

fn namespace(c: &mut Criterion) {
    bench_engine(c, "memory", Arc::new(MemEngine::new(EngineKind::State)));
    let dir = tempfile::tempdir().expect("temporary directory is created");
    let config = RocksConfig::default_for(EngineKind::State);
    let path = dir.path().join("state");
    let engine = RocksEngine::open(EngineKind::State, &path, config);
    bench_engine(c, "rocksdb", Arc::new(engine.expect("a new engine opens")));
}

criterion_group!(benches, namespace);
criterion_main!(benches);

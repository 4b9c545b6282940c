//! The conformance suite that every storage engine must pass.
//!
//! An implementation provides an [`EngineFactory`], which creates an engine in a directory and, if
//! the engine is persistent, reopens it. [`run`] panics if a case fails, so the calling test is one
//! line.

use std::ops::ControlFlow;
use std::path::Path;

use crate::engine::{
    Batch, Durability, EngineError, EngineKind, Family, KvEngine, KvEngineExt as _, Scan,
};

/// Creates and reopens instances of the engine under test.
///
/// # Contract
/// [`run`] calls it from a single thread and uses each directory for one engine at a time. It may
/// panic if an engine cannot be created, which fails the test.
pub trait EngineFactory {
    /// The engine type under test.
    type Engine: KvEngine;

    /// Creates an empty engine in `dir`.
    fn fresh(&self, kind: EngineKind, dir: &Path) -> Self::Engine;

    /// Reopens `engine` as if its process had exited or crashed. Returns `None` if the engine is
    /// not persistent.
    fn reopen(&self, engine: Self::Engine, dir: &Path) -> Option<Self::Engine>;
}

type Case<B> = fn(&B, &Path);

/// Runs every conformance case, each in its own subdirectory of `scratch`. Panics if one fails.
pub fn run<B: EngineFactory>(factory: &B, scratch: &Path) {
    let cases: [(&str, Case<B>); 9] = [
        ("values", values),
        ("families", families),
        ("scans", scans),
        ("ranges", ranges),
        ("order_in_a_batch", order_in_a_batch),
        ("reopening", reopening),
        ("checkpoints", checkpoints),
        ("copies", checkpoint_copies),
        ("unknown_families", unknown_families),
    ];
    for (name, case) in cases {
        tracing::info!(case = name, "engine conformance");
        let dir = scratch.join(name);
        std::fs::create_dir(&dir).expect("the scratch directory is writable");
        case(factory, &dir);
    }
}

fn put(engine: &impl KvEngine, family: Family, pairs: &[(&str, &str)]) {
    let mut batch = Batch::new();
    for (key, value) in pairs {
        batch.put(family, *key, *value);
    }
    let written = engine.write(batch, Durability::Buffered);
    written.expect("a plain batch is written");
}

fn get(engine: &impl KvEngine, family: Family, key: &str) -> Option<String> {
    let value = engine.get(family, key.as_bytes());
    let value = value.expect("a known family is read");
    value.map(|bytes| String::from_utf8_lossy(&bytes).into_owned())
}

fn keys(engine: &impl KvEngine, family: Family, scan: Scan<'_>) -> String {
    let pairs = engine.scan_to_vec(family, scan);
    let pairs = pairs.expect("a known family is scanned");
    let keys = pairs.iter().map(|(key, _)| String::from_utf8_lossy(key));
    keys.collect::<Vec<_>>().join(" ")
}

fn values<B: EngineFactory>(factory: &B, dir: &Path) {
    let engine = factory.fresh(EngineKind::State, &dir.join("e"));
    assert_eq!(engine.kind(), EngineKind::State);
    assert_eq!(get(&engine, Family::Inodes, "a"), None);
    put(&engine, Family::Inodes, &[("a", "1"), ("b", "")]);
    assert_eq!(get(&engine, Family::Inodes, "a").as_deref(), Some("1"));
    assert_eq!(get(&engine, Family::Inodes, "b").as_deref(), Some(""));
    put(&engine, Family::Inodes, &[("a", "2")]);
    assert_eq!(get(&engine, Family::Inodes, "a").as_deref(), Some("2"));
    let lookup_keys = ["", "a", "aa", "b", "c"].map(|key| key.as_bytes().to_vec());
    let values = engine.get_many(Family::Inodes, &lookup_keys);
    let values = values.expect("a known family is read");
    let found_value = |value: &str| Some(value.as_bytes().to_vec());
    assert_eq!(
        values,
        [None, found_value("2"), None, found_value(""), None]
    );
    let none = engine.get_many(Family::Inodes, &[]);
    assert!(none.expect("a known family is read").is_empty());
    let mut batch = Batch::new();
    batch.delete(Family::Inodes, "a");
    batch.delete(Family::Inodes, "never there");
    let written = engine.write(batch, Durability::Synced);
    written.expect("deleting a missing key succeeds");
    assert_eq!(get(&engine, Family::Inodes, "a"), None);
}

fn families<B: EngineFactory>(factory: &B, dir: &Path) {
    for kind in [EngineKind::State, EngineKind::Log] {
        let engine = factory.fresh(kind, &dir.join(kind.name()));
        for family in kind.families() {
            put(&engine, *family, &[("key", family.name())]);
        }
        for family in kind.families() {
            let value = get(&engine, *family, "key");
            assert_eq!(value.as_deref(), Some(family.name()));
        }
    }
}

fn scans<B: EngineFactory>(factory: &B, dir: &Path) {
    let engine = factory.fresh(EngineKind::State, &dir.join("e"));
    let family = Family::Dentries;
    let pairs = [("b", ""), ("a", ""), ("c", ""), ("ba", ""), ("\u{ff}", "")];
    put(&engine, family, &pairs);
    put(&engine, Family::Inodes, &[("aa", "")]);
    let check = |scan, expected| assert_eq!(keys(&engine, family, scan), expected);
    check(Scan::all(), "a b ba c \u{ff}");
    check(Scan::all().backward(), "\u{ff} c ba b a");
    check(Scan::all().limit(2), "a b");
    check(Scan::all().backward().limit(2), "\u{ff} c");
    check(Scan::all().limit(0), "");
    check(Scan::range(b"b", Some(b"c")), "b ba");
    check(Scan::range(b"b", Some(b"c")).backward(), "ba b");
    check(Scan::range(b"bb", None), "c \u{ff}");
    check(Scan::range(b"c", Some(b"b")), "");
    check(Scan::range(b"c", Some(b"b")).backward(), "");
    let mut seen = 0;
    let visited = engine.scan(family, Scan::all(), &mut |_, _| {
        seen += 1;
        ControlFlow::Break(())
    });
    visited.expect("a scan can be stopped early");
    assert_eq!(seen, 1);
}

fn ranges<B: EngineFactory>(factory: &B, dir: &Path) {
    let engine = factory.fresh(EngineKind::Log, &dir.join("e"));
    put(
        &engine,
        Family::Log,
        &[("a", ""), ("b", ""), ("c", ""), ("d", "")],
    );
    let mut batch = Batch::new();
    batch.delete_range(Family::Log, "b", "d");
    batch.delete_range(Family::Log, "x", "x");
    batch.put(Family::Log, "bb", "");
    let written = engine.write(batch, Durability::Buffered);
    written.expect("a range is deleted");
    assert_eq!(keys(&engine, Family::Log, Scan::all()), "a bb d");
    assert_eq!(get(&engine, Family::Log, "b"), None);
}

fn order_in_a_batch<B: EngineFactory>(factory: &B, dir: &Path) {
    let engine = factory.fresh(EngineKind::State, &dir.join("e"));
    let mut batch = Batch::new();
    batch.put(Family::Meta, "a", "1");
    batch.delete(Family::Meta, "a");
    batch.put(Family::Meta, "a", "2");
    batch.put(Family::Meta, "b", "1");
    batch.delete(Family::Meta, "b");
    let written = engine.write(batch, Durability::Buffered);
    written.expect("a batch may change a key twice");
    assert_eq!(get(&engine, Family::Meta, "a").as_deref(), Some("2"));
    assert_eq!(get(&engine, Family::Meta, "b"), None);
}

fn reopening<B: EngineFactory>(factory: &B, dir: &Path) {
    let path = dir.join("e");
    let engine = factory.fresh(EngineKind::State, &path);
    put(&engine, Family::Inodes, &[("a", "1")]);
    put(&engine, Family::Sessions, &[("b", "2")]);
    let Some(engine) = factory.reopen(engine, &path) else {
        return;
    };
    assert_eq!(get(&engine, Family::Inodes, "a").as_deref(), Some("1"));
    assert_eq!(get(&engine, Family::Sessions, "b").as_deref(), Some("2"));
}

fn checkpoints<B: EngineFactory>(factory: &B, dir: &Path) {
    let path = dir.join("e");
    let engine = factory.fresh(EngineKind::State, &path);
    put(&engine, Family::Inodes, &[("a", "1")]);
    put(&engine, Family::Meta, &[("applied", "1")]);
    let copy = dir.join("copy");
    engine.checkpoint(&copy).expect("a checkpoint is created");
    assert!(
        engine.checkpoint(&copy).is_err(),
        "the target directory already exists"
    );
    put(&engine, Family::Inodes, &[("a", "2"), ("b", "2")]);

    let other_path = dir.join("other");
    let other = factory.fresh(EngineKind::State, &other_path);
    put(&other, Family::Inodes, &[("z", "old")]);
    other.restore(&copy).expect("a checkpoint is restored");
    assert_eq!(keys(&other, Family::Inodes, Scan::all()), "a");
    assert_eq!(get(&other, Family::Inodes, "a").as_deref(), Some("1"));
    assert_eq!(get(&other, Family::Meta, "applied").as_deref(), Some("1"));
    put(&other, Family::Inodes, &[("c", "3")]);
    assert_eq!(keys(&other, Family::Inodes, Scan::all()), "a c");
    if let Some(other) = factory.reopen(other, &other_path) {
        assert_eq!(keys(&other, Family::Inodes, Scan::all()), "a c");
    }

    engine
        .restore(&copy)
        .expect("the checkpoint can be restored twice");
    assert_eq!(keys(&engine, Family::Inodes, Scan::all()), "a");
    assert!(engine.restore(&dir.join("nowhere")).is_err());
    assert_eq!(keys(&engine, Family::Inodes, Scan::all()), "a");
}

fn checkpoint_copies<B: EngineFactory>(factory: &B, dir: &Path) {
    let engine = factory.fresh(EngineKind::State, &dir.join("e"));
    put(&engine, Family::Inodes, &[("a", "1"), ("b", "1")]);
    engine.flush().expect("the engine flushes");
    put(&engine, Family::Meta, &[("applied", "1")]);
    let path = dir.join("copy");
    engine.checkpoint(&path).expect("a checkpoint is created");
    put(&engine, Family::Inodes, &[("a", "2"), ("c", "2")]);
    let copy = engine.open_copy(&path).expect("a copy is opened");
    assert_eq!(copy.kind(), EngineKind::State);
    let pairs = copy.scan_to_vec(Family::Inodes, Scan::all());
    let pairs = pairs.expect("a copy is scanned");
    let pair = |key: &str| (key.as_bytes().to_vec(), b"1".to_vec());
    assert_eq!(pairs, [pair("a"), pair("b")]);
    let applied = copy.get(Family::Meta, b"applied");
    assert_eq!(applied.expect("a copy is read"), Some(b"1".to_vec()));
    assert_eq!(get(&engine, Family::Inodes, "a").as_deref(), Some("2"));
    drop(copy);
    assert!(engine.open_copy(&dir.join("nowhere")).is_err());
    // Opening the checkpoint must leave it usable for a restore.
    engine
        .restore(&path)
        .expect("the checkpoint is still restorable");
    assert_eq!(keys(&engine, Family::Inodes, Scan::all()), "a b");
}

fn unknown_families<B: EngineFactory>(factory: &B, dir: &Path) {
    let engine = factory.fresh(EngineKind::Log, &dir.join("e"));
    let is_no_such_family = |error| matches!(error, EngineError::NoSuchFamily { .. });
    assert!(
        engine
            .get(Family::Inodes, b"a")
            .is_err_and(is_no_such_family)
    );
    assert!(
        engine
            .scan_to_vec(Family::Inodes, Scan::all())
            .is_err_and(is_no_such_family)
    );
    let mut batch = Batch::new();
    batch.put(Family::Log, "a", "1");
    batch.put(Family::Inodes, "a", "1");
    let written = engine.write(batch, Durability::Buffered);
    assert!(written.is_err_and(is_no_such_family));
    assert_eq!(get(&engine, Family::Log, "a"), None);
}

//! Benchmarks key encoding and decoding, and batch writes on each storage engine.

use std::hint::black_box;

use arustio_meta::engine::{
    Batch, Durability, EngineKind, Family, KvEngine, MemEngine, RocksConfig, RocksEngine, key,
};
use arustio_types::{InodeId, MountId, UfsKey};
use criterion::{BatchSize, Criterion, Throughput, criterion_group, criterion_main};

/// Number of files per write batch. For each file, the benchmark writes about as much data as a
/// real file creation does.
const FILES_PER_BATCH: u64 = 64;

fn keys(c: &mut Criterion) {
    let mut group = c.benchmark_group("key");
    let parent = InodeId::new(0x1234_5678);
    let mount = MountId::new(3);
    let name = "file-0001.parquet";
    let object = UfsKey::new("warehouse/table/part=7/file-0001.parquet");
    group.bench_function("dentry", |b| {
        b.iter(|| key::dentry(black_box(parent), black_box(name)));
    });
    group.bench_function("inode", |b| b.iter(|| key::inode(black_box(parent))));
    group.bench_function("pending_op_on", |b| {
        b.iter(|| key::pending_op_by_key(black_box(mount), black_box(&object), 7));
    });
    let dentry_key = key::dentry(parent, name);
    group.bench_function("name_of_dentry", |b| {
        b.iter(|| key::name_of_dentry(black_box(&dentry_key)).map(str::len));
    });
    group.finish();
}

fn batch(from: u64) -> Batch {
    let mut batch = Batch::new();
    for number in from..from + FILES_PER_BATCH {
        let name = format!("file-{number:012}.parquet");
        batch.put(Family::Dentries, key::dentry(InodeId::ROOT, &name), [1; 12]);
        batch.put(Family::Inodes, key::inode(InodeId::new(number)), [2; 60]);
    }
    batch
}

fn write(c: &mut Criterion, name: &str, engine: &dyn KvEngine, durability: Durability) {
    let mut group = c.benchmark_group("engine/batch");
    group.throughput(Throughput::Elements(FILES_PER_BATCH));
    let mut next = 0;
    group.bench_function(name, |b| {
        let setup = || {
            next += FILES_PER_BATCH;
            batch(next)
        };
        let write = |batch| {
            engine
                .write(batch, durability)
                .expect("batch write succeeds")
        };
        b.iter_batched(setup, write, BatchSize::SmallInput);
    });
    group.finish();
}

fn engines(c: &mut Criterion) {
    let memory = MemEngine::new(EngineKind::State);
    write(c, "memory", &memory, Durability::Buffered);
    for (name, durability) in [
        ("rocksdb buffered", Durability::Buffered),
        ("rocksdb synced", Durability::Synced),
    ] {
        let dir = tempfile::tempdir().expect("temporary directory is created");
        let config = RocksConfig::default_for(EngineKind::State);
        let path = dir.path().join("state");
        let engine = RocksEngine::open(EngineKind::State, &path, config);
        write(c, name, &engine.expect("a new engine opens"), durability);
    }
}

criterion_group!(benches, keys, engines);
criterion_main!(benches);

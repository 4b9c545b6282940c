//! Benchmarks Raft overhead for groups of one and three members: batches of proposals, and a clock
//! tick. Everything runs on one thread with in-memory engines.

use std::hint::black_box;

use arustio_meta::consensus::bench::SteppedGroup;
use criterion::{Criterion, Throughput, criterion_group, criterion_main};

fn group(size: u64) -> SteppedGroup {
    let group = SteppedGroup::new(size).expect("in-memory engines do not fail");
    group.expect("a group without message loss elects a leader")
}

fn peer(c: &mut Criterion) {
    for size in [1, 3] {
        let mut bench = c.benchmark_group(format!("peer/{size} members"));
        let mut idle = group(size);
        bench.bench_function("beat", |b| b.iter(|| idle.tick()));
        // Use a separate group that is never ticked, so that its session cannot expire.
        let mut stepped = group(size);
        for commands in [1, 16, 256] {
            bench.throughput(Throughput::Elements(commands));
            bench.bench_function(format!("propose {commands}"), |b| {
                b.iter(|| {
                    let created = stepped.propose(black_box(commands));
                    assert_eq!(created.expect("in-memory engines do not fail"), commands);
                });
            });
        }
        bench.finish();
    }
}

criterion_group!(benches, peer);
criterion_main!(benches);

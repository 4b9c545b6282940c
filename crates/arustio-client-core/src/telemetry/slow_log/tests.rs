//! Tests of the slow log's arithmetic and rate limit, with a paused clock.

use std::io::{Read as _, Seek as _};

use arustio_types::FsPath;
use tokio::time::sleep;
use tracing::{Instrument as _, Span};
use tracing_subscriber::prelude::*;

use super::*;
use crate::telemetry::timing;

/// Runs `work` with a threshold of 100 ms, and returns the log lines and the slow operation count.
async fn logged(work: impl Future<Output = ()>) -> (Vec<String>, u64) {
    let mut file = tempfile::tempfile().unwrap();
    let lines = tracing_subscriber::fmt::layer()
        .with_writer(file.try_clone().unwrap())
        .with_ansi(false)
        .with_filter(Targets::new().with_target(LOG_TARGET, Level::WARN));
    let log = SlowLog::new(Duration::from_millis(100));
    let subscriber = tracing_subscriber::registry().with(lines).with(log.layer());
    let _default = tracing::subscriber::set_default(subscriber);
    // With only one subscriber, `tracing` caches the interest of the thread that first reaches a call
    // site, which may be another test's.
    let _second = tracing::Dispatch::new(tracing_subscriber::registry());
    work.await;
    let mut text = String::new();
    file.rewind().unwrap();
    file.read_to_string(&mut text).unwrap();
    (text.lines().map(str::to_owned).collect(), log.count())
}

async fn spend(phase: fn() -> Span, millis: u64) {
    let _phase = phase();
    sleep(Duration::from_millis(millis)).await;
}

async fn stat(millis: u64) {
    let span = timing::operation("stat", &FsPath::new("/f").unwrap());
    spend(timing::metadata, millis).instrument(span).await;
}

#[tokio::test(start_paused = true)]
async fn the_parts_of_a_slow_operation_add_up_to_its_duration() {
    let (lines, _) = logged(async {
        let read = async {
            spend(timing::metadata, 10).await;
            tokio::join!(spend(timing::nodes, 70), spend(timing::store, 30));
            tokio::join!(spend(timing::waiting, 5), spend(timing::waiting, 20));
            spend(timing::application, 1_000).await;
            spend(Span::none, 50).await;
        };
        let path = FsPath::new("/a\u{1b}[2J\nb").unwrap();
        let read = read.instrument(timing::read(&path, 8..24));
        // The phases of other operations, and those of none, do not count.
        tokio::join!(read, stat(99), spend(timing::store, 500));
    })
    .await;
    let expected = r#"slow operation operation="read" path="/a\u{1b}[2J\nb" offset=8 length=16 total_ms=150 metadata_ms=10 nodes_ms=40 store_ms=30 waiting_ms=20 other_ms=50"#;
    assert!(
        lines.len() == 1 && lines[0].ends_with(expected),
        "{lines:?}"
    );
}

#[tokio::test(start_paused = true)]
async fn a_flood_of_slow_operations_is_counted_but_not_logged() {
    let (lines, count) = logged(async {
        futures::future::join_all((0..1_000).map(|_| stat(100))).await;
        sleep(RATE_LIMIT_WINDOW).await;
        stat(100).await;
    })
    .await;
    assert_eq!((lines.len(), count), (11, 1_001));
    assert!(lines[10].ends_with("suppressed=990"), "{lines:?}");
}

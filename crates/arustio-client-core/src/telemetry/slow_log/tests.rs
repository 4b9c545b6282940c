//! Tests of the slow log's arithmetic, rate limit and sums of waits, with a paused clock.

use std::io::{Read as _, Seek as _};

use arustio_types::FsPath;
use tokio::time::sleep;
use tracing::{Instrument as _, Span};
use tracing_subscriber::prelude::*;

use super::*;

/// Runs `work` with a threshold of 100 ms, and returns the log lines and the slow operation count.
async fn logged(work: impl Future<Output = ()>) -> (Vec<String>, u64) {
    logged_by(&SlowLog::new(Duration::from_millis(100)), work).await
}

async fn logged_by(log: &SlowLog, work: impl Future<Output = ()>) -> (Vec<String>, u64) {
    let mut file = tempfile::tempfile().unwrap();
    let lines = tracing_subscriber::fmt::layer()
        .with_writer(file.try_clone().unwrap())
        .with_ansi(false)
        .with_filter(Targets::new().with_target(LOG_TARGET, Level::WARN));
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

/// Runs an operation that waits in `phase`, as a background task does.
async fn in_background(phase: fn() -> Span, millis: u64) {
    let span = timing::operation("read", &FsPath::new("/f").unwrap());
    spend(phase, millis).instrument(span).await;
}

/// Runs a FUSE call that starts an operation, which waits in `phase`.
async fn call_with_operation(phase: fn() -> Span, millis: u64) {
    let _call = timing::call("open");
    let span = timing::in_call(|| timing::operation("open", &FsPath::new("/f").unwrap()));
    spend(phase, millis).instrument(span).await;
}

/// Runs a FUSE call that waits without an operation of its own.
async fn call_without_operation(millis: u64) {
    spend(|| timing::call("read"), millis).await;
}

/// Returns the milliseconds that the calls in `work` wait, in the order of [`WAIT_CAUSES`].
async fn waited(work: impl Future<Output = ()>) -> [u64; 5] {
    let log = SlowLog::for_mount(Duration::ZERO);
    let (lines, _) = logged_by(&log, work).await;
    assert!(lines.is_empty(), "{lines:?}");
    let waits = log.waits();
    assert!(waits.longest_call.is_none() && waits.longest_operation.is_none());
    waits.seconds.map(|seconds| (seconds * 1e3).round() as u64)
}

#[tokio::test(start_paused = true)]
async fn concurrent_calls_are_charged_to_their_own_causes_despite_background_work() {
    let calls = async {
        tokio::join!(
            call_with_operation(timing::metadata, 10),
            call_with_operation(timing::nodes, 30),
            call_with_operation(timing::waiting, 40),
            spend(|| timing::lock_call("lock"), 50),
            in_background(timing::store, 1_000),
        );
    };
    assert_eq!(waited(calls).await, [10, 0, 30, 90, 0]);
}

#[tokio::test(start_paused = true)]
async fn a_call_that_waits_for_another_task_is_charged_to_the_cause_of_that_task() {
    let calls = async {
        // A read waits for read-ahead, which continues after it.
        tokio::join!(
            call_without_operation(30),
            in_background(timing::nodes, 100),
            in_background(timing::nodes, 100),
            in_background(timing::application, 100),
        );
        // A call waits for a lock that another one holds.
        tokio::join!(
            call_with_operation(timing::store, 20),
            call_without_operation(20)
        );
        call_without_operation(5).await;
    };
    assert_eq!(waited(calls).await, [0, 40, 30, 0, 5]);
}

#[tokio::test(start_paused = true)]
async fn a_stuck_call_is_visible_before_it_finishes() {
    let log = SlowLog::for_mount(Duration::ZERO);
    let work = async {
        sleep(Duration::from_secs(10)).await;
        let check = async {
            sleep(Duration::from_secs(60)).await;
            let waits = log.waits();
            assert_eq!((waits.elapsed.as_secs(), waits.idle.as_secs()), (70, 10));
            assert_eq!(
                waits.seconds.map(|seconds| seconds as u64),
                [0, 60, 0, 0, 0]
            );
            assert_eq!(waits.longest_call.unwrap().duration.as_secs(), 60);
            let operation = waits.longest_operation.unwrap();
            assert_eq!((&*operation.path, operation.cause), ("/f", "store"));
        };
        tokio::join!(call_with_operation(timing::store, 100_000), check);
    };
    logged_by(&log, work).await;
}

#[tokio::test(start_paused = true)]
async fn the_threshold_of_a_mount_can_be_turned_on_and_off() {
    let log = SlowLog::for_mount(Duration::ZERO);
    let work = async {
        for threshold in [0, 100, 500, 0] {
            log.set_threshold(Duration::from_millis(threshold));
            stat(200).await;
        }
    };
    let (lines, count) = logged_by(&log, work).await;
    assert_eq!((lines.len(), count), (1, 1));
}

//! One run: injects the scheduled faults under load, runs the checks and prints the results.

use std::collections::BTreeMap;
use std::fmt::Write as _;
use std::fs;
use std::path::Path;
use std::sync::Arc;
use std::time::Duration;

use anyhow::{Context as _, Result, ensure};
use arustio_client::{Client, PendingItem, RecoveryControl as _};
use arustio_testkit::wait::retry_until;
use parking_lot::Mutex;
use tokio::task::JoinSet;
use tokio::time::{Instant, sleep, sleep_until};

use crate::client;
use crate::counter::{Counter, MIN_INCREMENTS};
use crate::faults::Injection;
use crate::history::{self, History, Record};
use crate::liveness;
use crate::schedule::{self, Fault, Round};
use crate::testbed::Testbed;
use crate::wait::RECOVERY_LIMIT;
use crate::workload::{self, Recorder};

const PENDING_POLL_INTERVAL: Duration = Duration::from_secs(1);
/// The time without a fault after each round that extends a run, about as long as in other rounds.
const EXTRA_ROUND_DELAY: Duration = Duration::from_secs(2);
/// The delay between one host's increments while the other operations run.
const INCREMENT_DELAY: Duration = Duration::from_secs(1);

/// The measurements of one round, in which one fault is injected and then healed.
struct Outcome {
    round: Round,
    injected: Instant,
    healed: Instant,
    /// The time from healing the fault until all clients and servers worked again.
    recovery: Duration,
}

/// The observed lifetime of one intent or effect: when it was created, and when it was last seen
/// unfinished.
struct PendingSpan {
    created: Instant,
    last_seen: Instant,
    item: PendingItem,
}

/// All intents and effects that were observed during the run, by kind and ID.
type PendingSpans = Mutex<BTreeMap<(&'static str, u64), PendingSpan>>;

/// Injects the fault of each of `rounds` under load and runs all checks. Writes logs and operation
/// histories to `dir`.
pub(crate) async fn run(bin_dir: &Path, dir: &Path, seed: u64, rounds: &[Round]) -> Result<()> {
    let mut testbed = Testbed::start(bin_dir, dir).await?;
    let counter = Counter::create(&testbed).await?;
    let recorder = Arc::new(Recorder::new());
    let now = chrono::Utc::now().format("%T%.3f");
    println!("times are in seconds since {now} UTC");
    let pending = Arc::new(PendingSpans::default());
    let mut monitor = JoinSet::new();
    monitor.spawn(watch_pending(
        testbed.admin_fs.clone(),
        Arc::clone(&pending),
    ));
    let mut load = JoinSet::new();
    let clients = testbed.clients.clone();
    let fs = testbed.fs.clone();
    load.spawn(workload::run(Arc::clone(&recorder), clients, fs, seed));

    let mut outcomes = Vec::new();
    let faults = async {
        let injected = inject_all(&mut testbed, &recorder, rounds, &mut outcomes).await;
        load.shutdown().await;
        injected
    };
    let injected = counter
        .increment_during(INCREMENT_DELAY, Box::pin(faults))
        .await;
    // The final checks add operations, which must not count toward the coverage.
    let coverage = check_coverage(&testbed.clients, &recorder);
    let healed = outcomes
        .last()
        .map_or_else(Instant::now, |last| last.healed);
    let mut results = match injected {
        Ok(()) => check_liveness(&mut testbed, &recorder, healed).await,
        Err(error) => vec![Err(error)],
    };
    if results.iter().all(Result::is_ok) {
        let faults = Box::pin(fail_leaders(&mut testbed, &recorder, &counter, seed));
        let counted = counter.increment_during(Duration::ZERO, faults).await;
        results.push(counted.and_then(|()| counter.check()));
    }

    let histories = recorder.histories.lock().clone();
    save_histories(&histories, &dir.join("histories.log"))?;
    save_pending(&pending, recorder.start, &dir.join("pending.log"))?;
    results.extend(histories.iter().map(History::check));
    results.push(history::check_falsified(&histories).map(|count| {
        println!("the checker rejected all {count} falsified histories");
    }));
    results.extend([coverage, check_logs(dir), check_logs(&dir.join("cluster"))]);
    print_recovery_times(&outcomes, &pending);
    let failures: Vec<_> = results.into_iter().filter_map(Result::err).collect();
    for failure in &failures {
        println!("violation: {failure:#}");
    }
    let records = || histories.iter().flat_map(|history| &history.records);
    let replies = records().filter_map(Record::reply);
    println!(
        "chaos: seed {seed}, {} faults, {} operations ({} with a definite result) in {} histories, \
         {} violations, {:.0} s",
        outcomes.len(),
        records().count(),
        replies.filter(|reply| reply.is_definite()).count(),
        histories.len(),
        failures.len(),
        recorder.start.elapsed().as_secs_f64()
    );
    ensure!(failures.is_empty(), "{} checks failed", failures.len());
    Ok(())
}

async fn inject_all(
    testbed: &mut Testbed,
    recorder: &Recorder,
    rounds: &[Round],
    outcomes: &mut Vec<Outcome>,
) -> Result<()> {
    let end = recorder.start + rounds.last().map_or(Duration::ZERO, |last| last.end);
    for round in rounds {
        if !round.is_required && Instant::now() >= end {
            break;
        }
        let outcome = inject(testbed, recorder, round).await;
        outcomes.push(outcome.with_context(|| format!("fault {}", round.fault))?);
        sleep_until(recorder.start + round.end).await;
    }
    // The load drops on a slow machine, which then needs more time to reach the required coverage.
    let clients = testbed.clients.clone();
    let is_covered = || {
        let coverage = check_coverage(&clients, recorder);
        let coverage = coverage.inspect_err(|error| println!("extending the run: {error}"));
        coverage.is_ok()
    };
    for round in schedule::extra_rounds(rounds, is_covered) {
        let outcome = inject(testbed, recorder, round).await;
        outcomes.push(outcome.with_context(|| format!("fault {}", round.fault))?);
        sleep(EXTRA_ROUND_DELAY).await;
    }
    Ok(())
}

/// Kills, pauses and partitions the leader, evenly spread over [`MIN_INCREMENTS`] more increments.
async fn fail_leaders(
    testbed: &mut Testbed,
    recorder: &Recorder,
    counter: &Counter,
    seed: u64,
) -> Result<()> {
    let faults = [
        Fault::KillLeader,
        Fault::PauseLeader,
        Fault::PartitionLeader,
    ];
    let mut rounds = schedule::generate(seed, 1, &faults)
        .into_iter()
        .take(faults.len());
    let mut target = counter.increments();
    loop {
        target += MIN_INCREMENTS.div_ceil(faults.len() + 1);
        while counter.increments() < target {
            let before = counter.increments();
            let progress = retry_until(Instant::now() + RECOVERY_LIMIT, async || {
                ensure!(counter.increments() > before, "the counter has stalled");
                Ok(())
            });
            progress.await?;
        }
        let Some(round) = rounds.next() else {
            return Ok(());
        };
        inject(testbed, recorder, &round).await?;
    }
}

fn check_coverage(clients: &[Arc<client::Client>], recorder: &Recorder) -> Result<()> {
    let clients = clients.iter().map(|c| (&*c.host.name, c.config.may_write));
    workload::check_coverage(&recorder.histories.lock(), &clients.collect::<Vec<_>>())
}

async fn inject(testbed: &mut Testbed, recorder: &Recorder, round: &Round) -> Result<Outcome> {
    let injected = Instant::now();
    let injection = Injection::start(testbed, round).await?;
    let targets = injection.targets();
    sleep(round.duration).await;
    injection.confirm().await?;
    let healed = Instant::now();
    injection.heal().await?;
    let recovered = liveness::wait_for_service(testbed, recorder, healed + RECOVERY_LIMIT).await;
    testbed.check_processes().and(recovered)?;
    let recovery = healed.elapsed();
    liveness::wait_for_cache(testbed, recorder, healed + RECOVERY_LIMIT).await?;
    println!(
        "{:>7.1} {} ({targets}) for {:.1} s, recovered in {:.1} s, cache in {:.1} s",
        (injected - recorder.start).as_secs_f64(),
        round.fault,
        (healed - injected).as_secs_f64(),
        recovery.as_secs_f64(),
        healed.elapsed().as_secs_f64()
    );
    Ok(Outcome {
        round: *round,
        injected,
        healed,
        recovery,
    })
}

/// Checks that the cluster recovers after the last fault, which ended at `healed`. Returns one
/// result per check.
async fn check_liveness(
    testbed: &mut Testbed,
    recorder: &Arc<Recorder>,
    healed: Instant,
) -> Vec<Result<()>> {
    let deadline = healed + RECOVERY_LIMIT;
    if let Err(error) = liveness::wait_until_idle(testbed, recorder, deadline).await {
        return vec![Err(error.context("the cluster did not become idle"))];
    }
    let seconds = healed.elapsed().as_secs_f64();
    println!("nothing is pending {seconds:.1} s after the last fault");
    let compared = liveness::compare_with_bucket(testbed, deadline).await;
    let compared = compared.map(|files| println!("namespace and bucket agree on {files} files"));
    let verify = || testbed.cli.output(&["admin", "metadata", "verify"]);
    vec![
        compared.context("namespace and bucket differ"),
        liveness::use_every_name(testbed, recorder, deadline).await,
        retry_until(deadline, verify).await.map(drop),
        testbed.check_processes(),
    ]
}

async fn watch_pending(fs: Client, spans: Arc<PendingSpans>) {
    loop {
        sleep(PENDING_POLL_INTERVAL).await;
        for item in fs.pending().await.unwrap_or_default() {
            let now = Instant::now();
            let created = now.checked_sub(item.age).unwrap_or(now);
            let key = (item.kind.name(), item.id);
            let mut spans = spans.lock();
            let span = PendingSpan {
                created: spans.get(&key).map_or(created, |span| span.created),
                last_seen: now,
                item,
            };
            spans.insert(key, span);
        }
    }
}

/// Fails if a log in `dir` reports a panic. A panic in a background task does not end its process.
fn check_logs(dir: &Path) -> Result<()> {
    for entry in fs::read_dir(dir)? {
        let path = entry?.path();
        if path.extension().is_some_and(|extension| extension == "log") {
            let panicked = String::from_utf8_lossy(&fs::read(&path)?).contains("panicked at");
            ensure!(!panicked, "{} reports a panic", path.display());
        }
    }
    Ok(())
}

fn save_pending(spans: &PendingSpans, start: Instant, path: &Path) -> Result<()> {
    let mut text = String::new();
    for span in spans.lock().values() {
        let [from, to] = [span.created, span.last_seen].map(|at| (at - start).as_secs_f64());
        writeln!(text, "{from:.1}..{to:.1} {:?}", span.item)?;
    }
    Ok(fs::write(path, text)?)
}

fn save_histories(histories: &[History], path: &Path) -> Result<()> {
    let mut text = String::new();
    for history in histories {
        for record in &history.records {
            writeln!(text, "{} {record}", history.directory)?;
        }
    }
    Ok(fs::write(path, text)?)
}

fn print_recovery_times(outcomes: &[Outcome], pending: &PendingSpans) {
    let mut by_fault: BTreeMap<_, Vec<_>> = BTreeMap::new();
    for outcome in outcomes {
        let key = (outcome.round.fault, outcome.round.is_long());
        by_fault.entry(key).or_default().push(outcome);
    }
    let pending = pending.lock();
    // The time from healing until the work that was started during the fault was no longer pending.
    let cleanup = |outcome: &&Outcome| {
        let during_fault = outcome.injected..outcome.healed;
        let spans = pending
            .values()
            .filter(|span| during_fault.contains(&span.created));
        spans.map(|span| span.last_seen - outcome.healed).max()
    };
    println!("| fault | count | median recovery | max recovery | max pending |");
    println!("|---|---|---|---|---|");
    for ((fault, is_long), mut outcomes) in by_fault {
        outcomes.sort_by_key(|outcome| outcome.recovery);
        let count = outcomes.len();
        let cleanup = outcomes.iter().filter_map(cleanup).max();
        println!(
            "| {fault}{} | {count} | {:.1} s | {:.1} s | {:.0} s |",
            if is_long { " (long)" } else { "" },
            outcomes[count / 2].recovery.as_secs_f64(),
            outcomes[count - 1].recovery.as_secs_f64(),
            cleanup.unwrap_or_default().as_secs_f64()
        );
    }
}

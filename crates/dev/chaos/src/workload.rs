//! Generates operations and records their results.
//!
//! In each burst, all clients operate on the same directory at about the same time, which gives many
//! races at a low load. The next burst waits for the previous one, so that the load drops on a slow
//! machine, but only briefly, so that a name that is blocked for a minute does not stop the test. A
//! directory is retired before its history becomes too hard to check.
//!
//! Those directories change too often for clients to cache them, so [`cached`] adds idle ones.

mod cached;

use std::sync::Arc;
use std::sync::atomic::{AtomicU64, Ordering};
use std::time::Duration;

use anyhow::{Result, ensure};
use arustio_meta::testing::history::Call;
use futures::future::join_all;
use parking_lot::Mutex;
use rand::rngs::SmallRng;
use rand::{RngExt as _, SeedableRng as _};
use tokio::sync::mpsc;
use tokio::time::{Instant, sleep, timeout};

use crate::agent::{AgentConfig, Interface};
use crate::client::Client;
use crate::history::{History, NAMES, Record, Subject};
use crate::operation::Reply;
use crate::testbed::{STATIC_FILES, create_directory};

const BURST_PAUSE: Duration = Duration::from_millis(300);
const MAX_BURST_WAIT: Duration = Duration::from_millis(700);
/// Maximum random delay, in milliseconds, before each client starts its operation in a burst of
/// concurrent operations. It is about as long as one operation takes.
const MAX_JITTER_MILLIS: u64 = 40;
/// The probability that the CLI client takes part in a burst of concurrent operations. It is low
/// because every CLI operation starts a process.
const CLI_PROBABILITY: f64 = 0.35;
/// One element for each directory that the workload uses concurrently, specifying whether it holds
/// files or directory trees.
const ACTIVE: [Subject; 3] = [Subject::Files, Subject::Files, Subject::Trees];
/// Maximum number of operations that the workload records for one directory. The linearizability
/// checker accepts 128, and the final checks add some.
const MAX_HISTORY_LENGTH: usize = 90;
/// Maximum number of operations on one directory that are in flight or have an unknown outcome.
/// Each can double the linearizability checker's work.
const MAX_UNRESOLVED: usize = 8;
const MAX_IN_FLIGHT_PER_CLIENT: usize = 32;
/// The number of directories that are created in advance, for the workload to use during an outage.
const SPARE_DIRECTORIES: usize = 8;
/// The minimum number of successful changes, and of verified reads, of each client.
const MIN_SUCCESSES_PER_CLIENT: usize = 10;

pub(crate) struct Recorder {
    pub(crate) start: Instant,
    pub(crate) histories: Mutex<Vec<History>>,
    next_token: AtomicU64,
}

impl Recorder {
    pub(crate) fn new() -> Self {
        Self {
            start: Instant::now(),
            histories: Mutex::default(),
            next_token: AtomicU64::new(STATIC_FILES),
        }
    }

    /// Returns a unique number for a write, from which the file's content is generated.
    pub(crate) fn token(&self) -> u64 {
        self.next_token.fetch_add(1, Ordering::Relaxed)
    }

    /// Records `call` in the operation history with index `history`. Returns a future that waits
    /// for `delay`, runs the call on `client`, and records the result.
    pub(crate) fn call(
        self: &Arc<Self>,
        history: usize,
        client: &Arc<Client>,
        call: Call<u64>,
        delay: Duration,
    ) -> impl Future<Output = Reply> + use<> {
        let recorder = Arc::clone(self);
        let client = Arc::clone(client);
        let mut histories = self.histories.lock();
        let operation = histories[history].operation(call);
        let index = histories[history].records.len();
        histories[history].records.push(Record {
            client: client.host.name.clone(),
            interface: client.config.interface,
            call,
            called: self.start.elapsed() + delay,
            result: None,
        });
        async move {
            sleep(delay).await;
            let reply = client.call(operation).await;
            let result = (recorder.start.elapsed(), reply.clone());
            recorder.histories.lock()[history].records[index].result = Some(result);
            reply
        }
    }

    /// Returns the index of the history and the record of every operation that has not returned.
    pub(crate) fn in_flight(&self) -> Vec<(usize, Record)> {
        let mut in_flight = Vec::new();
        for (index, history) in self.histories.lock().iter().enumerate() {
            let records = history.records.iter().filter(|r| r.result.is_none());
            in_flight.extend(records.map(|record| (index, record.clone())));
        }
        in_flight
    }

    /// Starts an empty history, and returns its index.
    fn add_history(&self, directory: String, subject: Subject) -> usize {
        let mut histories = self.histories.lock();
        histories.push(History {
            directory,
            subject,
            records: Vec::new(),
        });
        histories.len() - 1
    }

    fn has_capacity(&self, history: usize) -> bool {
        let records = &self.histories.lock()[history].records;
        let unresolved = records.iter().filter(|record| record.is_unresolved());
        records.len() < MAX_HISTORY_LENGTH && unresolved.count() < MAX_UNRESOLVED
    }
}

/// Issues operations until the future is dropped. Operations in flight then still record their results.
pub(crate) async fn run(
    recorder: Arc<Recorder>,
    clients: Vec<Arc<Client>>,
    fs: arustio_client::Client,
    seed: u64,
) {
    let (sender, directories) = mpsc::channel(SPARE_DIRECTORIES);
    let create_directories = async {
        for number in 0..u64::MAX {
            let directory = format!("history-{number}");
            if create_directory(&fs, &directory).await.is_ok() {
                let _ = sender.send(directory).await;
            }
        }
    };
    let directories = Mutex::new(directories);
    let mut rng = SmallRng::seed_from_u64(seed);
    let issuers =
        ACTIVE.map(|subject| issue(&recorder, &clients, &directories, subject, rng.random()));
    let cached = cached::issue(&recorder, &clients, &directories, rng.random());
    tokio::join!(create_directories, join_all(issuers), cached);
}

/// Issues bursts of operations, in which all clients use the same directory at about the same time.
/// Uses one directory from `directories` at a time.
async fn issue(
    recorder: &Arc<Recorder>,
    clients: &[Arc<Client>],
    directories: &Mutex<mpsc::Receiver<String>>,
    subject: Subject,
    seed: u64,
) {
    let mut rng = SmallRng::seed_from_u64(seed);
    let mut active = None;
    loop {
        sleep(BURST_PAUSE).await;
        let history = match active {
            Some(history) if recorder.has_capacity(history) => history,
            _ => {
                let Ok(directory) = directories.lock().try_recv() else {
                    continue;
                };
                *active.insert(recorder.add_history(directory, subject))
            }
        };
        let in_flight = recorder.in_flight();
        let mut burst = Vec::new();
        for client in clients {
            let own = in_flight.iter();
            let mut own = own.filter(|(_, record)| record.client == client.host.name);
            let has_capacity = own.clone().count() < MAX_IN_FLIGHT_PER_CLIENT;
            // Trees are left to the library: `mv` moves into an existing directory, and a mount
            // caches directory entries.
            let takes_part = match client.config.interface {
                Interface::Library => true,
                Interface::Cli => subject == Subject::Files && rng.random_bool(CLI_PROBABILITY),
                // Concurrent operations on one mount would see each other's unpublished data.
                Interface::Mount => subject == Subject::Files && own.all(|(at, _)| *at != history),
            };
            if takes_part && has_capacity && client.is_running() && recorder.has_capacity(history) {
                let call = random_call(&mut rng, subject, &client.config, recorder.token());
                let delay = Duration::from_millis(rng.random_range(0..MAX_JITTER_MILLIS));
                burst.push(tokio::spawn(recorder.call(history, client, call, delay)));
            }
        }
        let _ = timeout(MAX_BURST_WAIT, join_all(burst)).await;
    }
}

fn random_call(
    rng: &mut SmallRng,
    subject: Subject,
    client: &AgentConfig,
    token: u64,
) -> Call<u64> {
    let name = rng.random_range(0..NAMES.len());
    let other = (name + rng.random_range(1..NAMES.len())) % NAMES.len();
    let first_choice = if client.may_write { 0 } else { 11 };
    match (rng.random_range(first_choice..20), subject) {
        (0..4, Subject::Files) => Call::Write(name, token),
        (0..6, _) => Call::Create(name, token),
        (6..8, _) => Call::Delete(name),
        (8..10, Subject::Files) => Call::Replace(name, other),
        (8..11, _) => Call::Rename(name, other),
        // `readdir` takes several requests, so it is not atomic.
        (11..13, _) if client.interface != Interface::Mount => Call::List,
        _ => Call::Stat(name),
    }
}

/// Fails if so few operations succeeded that the other checks would pass vacuously. `clients` has
/// the name of each client, and whether it may write.
pub(crate) fn check_coverage(histories: &[History], clients: &[(&str, bool)]) -> Result<()> {
    let records = || histories.iter().flat_map(|history| &history.records);
    for (client, may_write) in clients {
        let replies = || {
            let own = records().filter(|record| record.client == *client);
            own.filter_map(Record::reply)
        };
        let changes = replies().filter(|reply| **reply == Reply::Done).count();
        let reads = replies().filter(|r| matches!(r, Reply::Content(_))).count();
        ensure!(
            reads >= MIN_SUCCESSES_PER_CLIENT
                && (changes >= MIN_SUCCESSES_PER_CLIENT || !may_write),
            "{client} completed only {changes} changes and {reads} reads"
        );
    }
    let total = records().count();
    let definite = records().filter_map(Record::reply);
    let definite = definite.filter(|reply| reply.is_definite()).count();
    ensure!(
        2 * definite > total,
        "only {definite} of {total} operations had a definite result"
    );
    Ok(())
}

#[cfg(test)]
mod tests {
    use super::*;

    fn history(counts: &[(Reply, usize)]) -> [History; 1] {
        let records = counts.iter().flat_map(|(reply, count)| {
            let record = Record {
                client: "busy".to_owned(),
                interface: Interface::Library,
                call: Call::Stat(0),
                called: Duration::ZERO,
                result: Some((Duration::ZERO, reply.clone())),
            };
            std::iter::repeat_n(record, *count)
        });
        [History {
            directory: String::new(),
            subject: Subject::Files,
            records: records.collect(),
        }]
    }

    #[test]
    fn a_run_with_an_idle_client_or_mostly_errors_fails() {
        let changes = (Reply::Done, 10);
        let reads = (Reply::Content(1), 10);
        let good = history(&[changes.clone(), reads.clone()]);
        let writer = ("busy", true);
        check_coverage(&good, &[writer]).unwrap();
        assert!(check_coverage(&good, &[writer, ("idle", false)]).is_err());
        let only_reads = history(std::slice::from_ref(&reads));
        check_coverage(&only_reads, &[("busy", false)]).unwrap();
        assert!(check_coverage(&only_reads, &[writer]).is_err());
        let errors = (Reply::Failed(String::new()), 20);
        assert!(check_coverage(&history(&[changes, reads, errors]), &[writer]).is_err());
    }
}

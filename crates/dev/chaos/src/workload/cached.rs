//! Changes directories that clients have cached under a read lease.
//!
//! Each round uses a new directory, because the leader does not watch a changed one again soon.
//! Clients poll it, which fills their caches and renews their leases. A history is too short for
//! the polls, so only the reads just before, during and after the change are recorded.

use std::sync::Arc;
use std::time::Duration;

use arustio_meta::testing::history::Call;
use futures::future::join_all;
use parking_lot::Mutex;
use rand::rngs::SmallRng;
use rand::{RngExt as _, SeedableRng as _};
use tokio::sync::mpsc;
use tokio::time::{sleep, timeout};

use super::{BURST_PAUSE, MAX_BURST_WAIT, Recorder};
use crate::agent::Interface;
use crate::client::Client;
use crate::content;
use crate::history::Subject;

/// How long a directory is polled before its change. The leader grants no lease for the first two
/// seconds, and a client that has just written watches a directory only after 32 uses.
const IDLE_TIME: Duration = Duration::from_secs(5);
/// The delay between the polls of one client, which is less than half of a lease.
const POLL_DELAY: Duration = Duration::from_millis(40);
/// How long a round waits for a change. It is longer than an election.
const MAX_CHANGE_WAIT: Duration = Duration::from_secs(10);
/// The maximum size of a polled file, which limits the CPU time for verifying it.
const MAX_FILE_BYTES: usize = 20_000;
/// Before the change, the first name exists and the second is missing.
const READS: [Call<u64>; 3] = [Call::Stat(0), Call::Stat(1), Call::List];

/// Runs one round after another, each in a directory from `directories`.
pub(super) async fn issue(
    recorder: &Arc<Recorder>,
    clients: &[Arc<Client>],
    directories: &Mutex<mpsc::Receiver<String>>,
    seed: u64,
) {
    let mut rng = SmallRng::seed_from_u64(seed);
    loop {
        sleep(BURST_PAUSE).await;
        let token = recorder.token();
        let (subject, change) = match rng.random_range(0..6) {
            0 => (Subject::Files, Call::Write(0, token)),
            1 => (Subject::Files, Call::Create(1, token)),
            2 => (Subject::Files, Call::Delete(0)),
            3 => (Subject::Files, Call::Rename(0, 1)),
            // These change an ancestor of the cached directories.
            4 => (Subject::Trees, Call::Rename(0, 1)),
            _ => (Subject::Trees, Call::Delete(0)),
        };
        let mut readers = clients.to_vec();
        readers.retain(|client| match client.config.interface {
            Interface::Library => true,
            Interface::Mount => subject == Subject::Files,
            Interface::Cli => false,
        });
        // The reads on a writing mount would see its unpublished data.
        let mut writers = readers.clone();
        writers.retain(|it| it.config.interface == Interface::Library && it.config.may_write);
        let writer = &writers[rng.random_range(0..writers.len())];
        let Ok(directory) = directories.lock().try_recv() else {
            continue;
        };
        let round = Round {
            recorder,
            history: recorder.add_history(directory, subject),
            readers: &readers,
        };
        round.run(writer, change).await;
    }
}

/// One directory, and the clients that cache it.
struct Round<'a> {
    recorder: &'a Arc<Recorder>,
    history: usize,
    readers: &'a [Arc<Client>],
}

impl Round<'_> {
    async fn run(&self, writer: &Arc<Client>, change: Call<u64>) {
        let mut token = self.recorder.token();
        while content::generate(token).len() > MAX_FILE_BYTES {
            token = self.recorder.token();
        }
        self.record_change(writer, Call::Create(0, token)).await;
        let mut polls = Vec::new();
        for client in self.readers {
            polls.push(self.poll(client));
        }
        let recorded = async {
            sleep(IDLE_TIME).await;
            self.record_reads(Call::Stat(0)).await;
            let change_then_read = async {
                self.record_change(writer, change).await;
                let mut reads = READS;
                // Only the first read can use a lease from before the change.
                reads.rotate_left(self.history % READS.len());
                for read in reads {
                    self.record_reads(read).await;
                }
            };
            tokio::join!(change_then_read, self.record_reads(Call::Stat(0)));
        };
        tokio::select! {
            _ = join_all(polls) => {}
            () = recorded => {}
        }
    }

    /// Reads the directory until the future is dropped, without recording the results.
    async fn poll(&self, client: &Client) {
        loop {
            for read in READS {
                let read = supported_read(client, read);
                let operation = self.recorder.histories.lock()[self.history].operation(read);
                client.call(operation).await;
                sleep(POLL_DELAY).await;
            }
        }
    }

    async fn record_change(&self, writer: &Arc<Client>, change: Call<u64>) {
        let call = (self.recorder).call(self.history, writer, change, Duration::ZERO);
        let _ = timeout(MAX_CHANGE_WAIT, tokio::spawn(call)).await;
    }

    /// Runs `read` on all readers concurrently.
    async fn record_reads(&self, read: Call<u64>) {
        let mut burst = Vec::new();
        for client in self.readers {
            if client.is_running() && self.recorder.has_capacity(self.history) {
                let read = supported_read(client, read);
                let call = (self.recorder).call(self.history, client, read, Duration::ZERO);
                burst.push(tokio::spawn(call));
            }
        }
        let _ = timeout(MAX_BURST_WAIT, join_all(burst)).await;
    }
}

/// Returns `read`, or a lookup in place of a listing on a mount, whose `readdir` is not atomic.
fn supported_read(client: &Client, read: Call<u64>) -> Call<u64> {
    match (client.config.interface, read) {
        (Interface::Mount, Call::List) => Call::Stat(0),
        _ => read,
    }
}

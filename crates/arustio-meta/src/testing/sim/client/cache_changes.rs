//! The writer of the caching workload. In each round it lets the readers warm their caches, and then
//! changes what they have cached.

use std::collections::BTreeSet;
use std::ops::Range;
use std::time::Duration;

use arustio_types::access::Access;
use arustio_types::meta::command::AttributeChange;
use arustio_types::meta::setting::PathConf;
use arustio_types::meta::users::{AccessChange, Grantee, User};
use arustio_types::meta::{Command, QueryResponse};
use arustio_types::{FsPath, UfsKey};

use super::Client;
use super::cached_reads::stat_query;
use super::directories::path;
use super::files::MOUNT;
use crate::testing::history::Call;
use crate::testing::sim::port::PortRequest;
use crate::testing::sim::scenario::{
    FILE_DIRS, INITIAL_KEYS, OUTPUT_DIR, PARTS_DIR, READER, SYNC_INTERVAL, Scenario, TREE_ROOTS,
};

impl Client {
    /// Creates the readers' user and the settings, and loads the store's tree.
    pub(super) async fn prepare_caching(&self) {
        let user = User {
            name: READER.to_owned(),
            admin: false,
            groups: Vec::new(),
            tokens: Vec::new(),
        };
        let add_user = Command::ChangeAccess(AccessChange::AddUser(user));
        self.propose_until_applied(add_user).await;
        self.propose_until_applied(set_reader_access(true)).await;
        let mut dirs = BTreeSet::new();
        for key in INITIAL_KEYS {
            let parent = path(&format!("{MOUNT}/{key}")).parent();
            let ancestors = std::iter::successors(parent, FsPath::parent);
            dirs.extend(ancestors.filter(|dir| !dir.is_root()));
        }
        for dir in dirs {
            while self.sync(&dir, None).await.is_none() {
                self.backoff().await;
            }
        }
        let interval = format!("{}s", SYNC_INTERVAL.as_secs());
        for (dir, interval) in [(MOUNT, "never"), (OUTPUT_DIR, &interval)] {
            let mut set = PathConf::default();
            set.set("sync.interval", interval)
                .expect("the interval is valid");
            let (path, unset) = (path(dir), Vec::new());
            self.propose_until_applied(Command::SetConf { path, set, unset })
                .await;
        }
        self.shared.is_prepared.set(true);
    }

    pub(super) async fn wait_until_prepared(&self) {
        while !self.shared.is_prepared.get() {
            self.sleep(Duration::from_millis(100)).await;
        }
    }

    /// Runs one round of `scenario`.
    pub(super) async fn change_cached(&self, scenario: Scenario) {
        self.wait_until_prepared().await;
        // A quiet period lasts 2, 16, 128 or 600 s, and starts again from 2 s after 1,200 s.
        let pauses = [0..1, 3..20, 17..50, 1_200..1_300, 1_200..1_300];
        self.skip_seconds(self.choose(&pauses));
        self.wait_for_hits().await;
        if self.with_probability(25) {
            // Grants and watches expire at about this age.
            self.skip_seconds(45..70);
            self.sleep(Duration::from_millis(self.draw(1..60))).await;
        }
        self.switch_server(self.shared.leader.get());
        let kind = match scenario {
            Scenario::Mixed => self.choose(&Scenario::ALL),
            other => other,
        };
        match kind {
            Scenario::Files | Scenario::Mixed => self.change_file(FILE_DIRS[0]).await,
            Scenario::Failover => self.chmod_on_new_leader().await,
            Scenario::Ancestors => self.move_tree().await,
            Scenario::External => self.produce_externally().await,
            Scenario::Access => self.revoke_temporarily().await,
        }
        self.shared.rounds.set(self.shared.rounds.get() + 1);
    }

    /// Waits until the readers have served some calls from their caches, or for a second.
    async fn wait_for_hits(&self) {
        let hits = || self.shared.cached_reads.borrow().hits;
        let target = hits() + self.draw(5..50);
        for _ in 0..20 {
            self.sleep(Duration::from_millis(50)).await;
            if hits() >= target {
                break;
            }
        }
    }

    fn skip_seconds(&self, seconds: Range<u64>) {
        let millis = self.draw(seconds.start * 1_000..seconds.end * 1_000);
        let time = &self.shared.lease_time;
        time.advance(Duration::from_millis(millis));
    }

    async fn change_file(&self, dir: &str) {
        let call = match self.draw_call() {
            Call::Stat(_) | Call::List => return self.chmod(dir).await,
            Call::Create(index, token) if self.with_probability(70) => Call::Write(index, token),
            Call::Rename(from, to) if self.with_probability(70) => Call::Replace(from, to),
            call => call,
        };
        let file = |index: usize| path(&format!("{dir}/{}", ["x", "y", "z"][index]));
        let (_, effects) = self.call_file(call, file).await;
        self.execute_all(effects).await;
        self.clear_published_intents().await;
    }

    async fn chmod(&self, dir: &str) {
        let command = Command::SetAttributes {
            stored: None,
            path: path(&format!("{dir}/x")),
            change: AttributeChange {
                mode: Some(0o400 | self.draw(0..0o400) as u32),
                ..AttributeChange::default()
            },
            expected: AttributeChange::default(),
            guards: Vec::new(),
        };
        self.propose_until_applied(command).await;
    }

    async fn chmod_on_new_leader(&self) {
        self.port.request(PortRequest::TransferLeadership).await;
        self.sleep(Duration::from_millis(self.draw(10..40))).await;
        self.switch_server(self.shared.leader.get());
        self.chmod(self.choose(&FILE_DIRS)).await;
    }

    async fn move_tree(&self) {
        let first = self.query(stat_query(&path(TREE_ROOTS[0]))).await;
        let call = match first {
            QueryResponse::Status(_) => Call::Rename(0, 1),
            _ => Call::Rename(1, 0),
        };
        let (_, effects) = self.call_file(call, |index| path(TREE_ROOTS[index])).await;
        self.execute_all(effects).await;
    }

    /// Changes the store directly: replaces a file, or adds a part and then waits for its `done`
    /// file as a consumer would.
    async fn produce_externally(&self) {
        if self.with_probability(40) {
            self.write_externally(path(&format!("{PARTS_DIR}/x"))).await;
            self.skip_seconds(10..40);
            return self.sleep(Duration::from_millis(100)).await;
        }
        let number = self.shared.parts.get() + 1;
        self.shared.parts.set(number);
        let part = path(&format!("{PARTS_DIR}/part{number}"));
        let done = path(&format!("{OUTPUT_DIR}/done{number}"));
        self.write_externally(part.clone()).await;
        self.write_externally(done.clone()).await;
        self.sync_with_lock(&path(OUTPUT_DIR)).await;
        if let QueryResponse::Status(_) = self.query_as_reader(stat_query(&done)).await {
            self.shared.cached_reads.borrow_mut().on_announcement(part);
        }
    }

    async fn write_externally(&self, file: FsPath) {
        let key = UfsKey::new(&file.as_str()[MOUNT.len() + 1..]);
        self.port
            .request(PortRequest::WriteExternally(file, key))
            .await;
    }

    async fn revoke_temporarily(&self) {
        self.propose_until_applied(set_reader_access(false)).await;
        self.sleep(Duration::from_millis(self.draw(20..120))).await;
        self.propose_until_applied(set_reader_access(true)).await;
    }

    /// Proposes an idempotent command until it has an outcome.
    async fn propose_until_applied(&self, command: Command) {
        loop {
            let session = self.session().await;
            if self.propose_in(session, command.clone()).await.is_ok() {
                return;
            }
        }
    }
}

/// Returns the command that grants or revokes the readers' access to the mount.
fn set_reader_access(is_granted: bool) -> Command {
    let (grantee, path) = (Grantee::User(READER.to_owned()), path(MOUNT));
    Command::ChangeAccess(if is_granted {
        AccessChange::Grant {
            grantee,
            path,
            access: Access::Read,
        }
    } else {
        AccessChange::Revoke { grantee, path }
    })
}

//! A cluster that is created as `deploy/README.md` describes, with a store and a user's machine.

use std::net::SocketAddr;
use std::time::Duration;

use arustio_testkit::s3::{FaultAction, FaultRule, S3Operation, S3Server};
use arustio_testkit::test_cluster::{BUCKET, SECRET, eventually};

use crate::runbooks::machine::Machine;
use crate::runbooks::page::{DEPLOYING, RECOVERY, blocks, fill};

pub(super) const BACKUP_BUCKET: &str = "backups";
pub(super) const STORE_ENDPOINT: &str = "http://192.0.2.254:9000";
/// The values of the placeholders that are the same in every test.
const COMMON_VALUES: [(&str, &str); 5] = [
    ("MOUNT", "/data"),
    ("MOUNT_POINT", "/mnt/data"),
    ("ENDPOINT", STORE_ENDPOINT),
    ("ACCESS_KEY_FILE", "/tmp/access-key"),
    ("SECRET_KEY_FILE", "/tmp/secret-key"),
];
/// Keeps a busy test machine from causing an election, which can fail a command of a runbook.
const RAFT_SETTINGS: &str = "[metadata.raft]\nelection_timeout = '3s'";
/// Each stage of a test reads its own objects, so that no cache can hide a failure.
const STAGES: [&str; 3] = ["before", "during", "after"];

pub(super) struct Fixture {
    pub(super) store: S3Server,
    pub(super) servers: [Machine; 3],
    pub(super) client: Machine,
}

impl Fixture {
    /// Creates a cluster without mounts. `settings` is appended to the shipped configuration.
    pub(super) async fn create(settings: &str) -> Self {
        let store = S3Server::builder()
            .listen(SocketAddr::from(([192, 0, 2, 254], 9000)))
            .credentials("test", SECRET)
            .sts(Duration::from_secs(900))
            .bucket(BUCKET)
            .bucket(BACKUP_BUCKET);
        let fixture = Self {
            store: store.start().await.unwrap(),
            servers: [
                Machine::new(1).await,
                Machine::new(2).await,
                Machine::new(3).await,
            ],
            client: Machine::new(9).await,
        };
        let [configure, init, join, add_user] = blocks(DEPLOYING, "A cluster of three");
        let append =
            format!("cat >> /etc/arustio/server.toml <<'END'\n{RAFT_SETTINGS}\n{settings}\nEND");
        for server in &fixture.servers {
            fixture.follow(server, &configure, &[]).await;
            server.run(&append).await;
        }
        let [first, others @ ..] = &fixture.servers;
        let printed = fixture.follow(first, &init, &[]).await;
        let token = printed.lines().last().unwrap();
        for server in others {
            fixture.follow(server, &join, &[("TOKEN", token)]).await;
        }
        fixture.wait_for_three_voters().await;
        let (add_user, login) = add_user.split_once('\n').unwrap();
        let token = first.run(add_user).await;
        fixture.client.run(&format!("echo {token} | {login}")).await;
        fixture.write_store_keys("test", SECRET).await;
        fixture
    }

    /// Creates a cluster with the mount `/data`. On the client, the ordinary user `bob` has a FUSE
    /// mount and an S3 key.
    pub(super) async fn in_use(settings: &str) -> Self {
        let fixture = Self::create(settings).await;
        for stage in STAGES {
            fixture.put(&format!("{stage}/for-fuse"));
            fixture.put(&format!("{stage}/for-s3"));
        }
        fixture.put("finished/file");
        fixture.put("unwanted/file");
        let first = &fixture.servers[0];
        let mount = format!(
            "arustio fs mount /data s3://{BUCKET} -o endpoint={STORE_ENDPOINT} \
             -o access_key_id=test -o secret_access_key={SECRET}"
        );
        first.run(&mount).await;
        let token = first.run("arustio admin user add bob").await;
        first.run("arustio admin grant bob /data write").await;
        let client = &fixture.client;
        client.run(&format!("echo {token} > /tmp/token")).await;
        fixture.log_in().await;
        client.run("mkdir /mnt/data").await;
        client.run("arustio fuse mount /mnt/data /data").await;
        client.run("arustio s3 credentials > /tmp/s3.env").await;
        fixture.assert_files_are_served("before").await;
        fixture
    }

    /// Runs a block of the documentation on `machine`, and returns its stdout. `values` are for the
    /// placeholders other than the hosts and the [`COMMON_VALUES`].
    pub(super) async fn follow(
        &self,
        machine: &Machine,
        block: &str,
        values: &[(&str, &str)],
    ) -> String {
        machine.run(&self.fill(machine, block, values)).await
    }

    pub(super) fn fill(&self, machine: &Machine, block: &str, values: &[(&str, &str)]) -> String {
        let mut all = vec![
            ("HOST", machine.host.as_str()),
            ("HOST1", self.servers[0].host.as_str()),
            ("HOST2", self.servers[1].host.as_str()),
            ("HOST3", self.servers[2].host.as_str()),
        ];
        all.extend_from_slice(&COMMON_VALUES);
        all.extend_from_slice(values);
        fill(block, &all)
    }

    /// Logs in `bob` at the servers' current addresses.
    pub(super) async fn log_in(&self) {
        let servers = self.servers.each_ref().map(Machine::address).join(",");
        let login = format!("arustio login --server {servers} < /tmp/token");
        self.client.run(&login).await;
    }

    /// Writes the files for the placeholders `ACCESS_KEY_FILE` and `SECRET_KEY_FILE`.
    pub(super) async fn write_store_keys(&self, id: &str, secret: &str) {
        let script = format!("echo {id} > /tmp/access-key; echo {secret} > /tmp/secret-key");
        self.servers[0].run(&script).await;
    }

    /// Creates an object that contains its own key.
    pub(super) fn put(&self, key: &str) {
        self.store.backdoor().put(BUCKET, key, key.to_owned());
    }

    fn has_object(&self, key: &str) -> bool {
        self.store.backdoor().get(BUCKET, key).is_some()
    }

    /// Waits until the servers are the only members, and all of them vote.
    pub(super) async fn wait_for_three_voters(&self) {
        eventually(async || {
            let members = self.servers[1].list("raft").await?;
            let is_voter = |server: &Machine| {
                members.iter().any(|member| {
                    let role = member["role"].as_str();
                    member["address"] == server.address()
                        && matches!(role, Some("leader" | "voter"))
                })
            };
            let is_complete = members.len() == 3 && self.servers.iter().all(is_voter);
            is_complete.then_some(()).ok_or(format!("{members:?}"))
        })
        .await;
    }

    /// Waits until one block node serves on each server, and `lost` others are down. Returns the IDs
    /// of those.
    pub(super) async fn wait_for_block_nodes(&self, lost: usize) -> Vec<String> {
        eventually(async || {
            let nodes = self.servers[1].list("node").await?;
            let serves_once = |server: &Machine| {
                let serving = nodes.iter().filter(|node| node["state"] == "serves");
                let here = serving.filter(|node| node["address"] == server.address());
                here.count() == 1
            };
            let down = nodes.iter().filter(|node| node["state"] == "down");
            let ids: Vec<_> = down.map(|node| node["id"].to_string()).collect();
            let is_complete = ids.len() == lost && self.servers.iter().all(serves_once);
            is_complete.then_some(ids).ok_or(format!("{nodes:?}"))
        })
        .await
    }

    /// Reads an object through the second server's S3 endpoint, with the client's S3 key.
    pub(super) async fn read_with_s3_key(&self, key: &str) -> Result<String, String> {
        let host = &self.servers[1].host;
        let script = format!(
            ". /tmp/s3.env
             curl --silent --show-error --fail --cacert $AWS_CA_BUNDLE \
             --aws-sigv4 aws:amz:us-east-1:s3 --user $AWS_ACCESS_KEY_ID:$AWS_SECRET_ACCESS_KEY \
             --header x-amz-content-sha256:UNSIGNED-PAYLOAD https://{host}:7414/data/{key}"
        );
        self.client.try_run(&script).await
    }

    /// Checks that `bob` can read and write through the FUSE mount, and read with the S3 key. That
    /// needs the user's token and grant, and the mount's credentials.
    pub(super) async fn assert_files_are_served(&self, stage: &str) {
        let key = format!("{stage}/for-fuse");
        assert_eq!(self.client.run(&format!("cat /mnt/data/{key}")).await, key);
        let copy = format!("cp /mnt/data/{key} /mnt/data/{stage}/copy");
        self.client.run(&copy).await;
        let stored = self.store.backdoor().get(BUCKET, &format!("{stage}/copy"));
        assert_eq!(stored.as_deref(), Some(key.as_bytes()));
        let key = format!("{stage}/for-s3");
        assert_eq!(self.read_with_s3_key(&key).await.unwrap(), key);
    }

    /// Deletes two directories while the store rejects deletes, and stops revalidating the mount.
    /// The caller clears the store's faults.
    pub(super) async fn leave_deletes_pending(&self) {
        let first = &self.servers[0];
        first.run("arustio fs sync -r /data").await;
        let never = "arustio fs set-conf /data sync.interval=never";
        first.run(never).await;
        for operation in [S3Operation::DeleteObject, S3Operation::DeleteObjects] {
            let rule = FaultRule::new(FaultAction::SlowDown).on(operation);
            self.store.faults().add(rule.bucket(BUCKET));
        }
        let config = "echo 'store_timeout = \"0s\"' > /tmp/brief.toml";
        first.run(config).await;
        for dir in ["finished", "unwanted"] {
            let delete = format!("arustio --config /tmp/brief.toml fs rm -r /data/{dir}");
            first.try_run(&delete).await.unwrap_err();
        }
    }

    /// Follows "Joining a server" on `machines`, and waits until they vote.
    pub(super) async fn join(&self, running: &Machine, machines: &[&Machine]) {
        let [create_token, join] = blocks(RECOVERY, "Joining a server");
        let token = self.follow(running, &create_token, &[]).await;
        for machine in machines {
            let values = [("TOKEN", token.as_str())];
            self.follow(machine, &join, &values).await;
        }
        self.wait_for_three_voters().await;
    }

    /// Follows "Resuming service" after [`Self::leave_deletes_pending`] and the loss of `lost_nodes`
    /// block nodes.
    pub(super) async fn resume_service(&self, lost_nodes: usize) {
        let [list, decide, sync, remove_node, replace_mount] = blocks(RECOVERY, "Resuming service");
        let server = &self.servers[1];
        // The wait for the lost nodes also gives the leader time to execute a delete that is not held.
        let lost_ids = self.wait_for_block_nodes(lost_nodes).await;
        let pending = self.follow(server, &list, &[]).await;
        let report = server.run("arustio admin report || true").await;
        assert!(!report.contains("operations have failed"), "{report}");
        for dir in ["finished", "unwanted"] {
            let is_held = |line: &str| line.contains("held") && line.contains(dir);
            assert!(pending.lines().any(is_held), "{pending}");
            assert!(self.has_object(&format!("{dir}/file")));
        }
        let paths = [
            ("FINISHED_PATH", "/data/finished"),
            ("UNWANTED_PATH", "/data/unwanted"),
        ];
        self.follow(server, &decide, &paths).await;
        eventually(async || {
            let is_deleted = !self.has_object("finished/file");
            is_deleted.then_some(()).ok_or("the object still exists")
        })
        .await;

        self.put("newer-than-the-metadata");
        self.follow(server, &sync, &[]).await;

        for id in &lost_ids {
            let values = [("NODE_ID", id.as_str())];
            self.follow(server, &remove_node, &values).await;
        }

        self.follow(&self.client, &replace_mount, &[]).await;
        for key in ["unwanted/file", "newer-than-the-metadata"] {
            assert_eq!(self.client.run(&format!("cat /mnt/data/{key}")).await, key);
        }
    }
}

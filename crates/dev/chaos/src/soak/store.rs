//! The object store and its faults. It runs in the controller, which all hosts reach over the bridge.

use std::net::{IpAddr, Ipv4Addr, SocketAddr};
use std::num::NonZeroU64;
use std::sync::atomic::{AtomicBool, Ordering};
use std::time::Duration;

use anyhow::{Context as _, Result, ensure};
use arustio_chaos::sandbox::run;
use arustio_testkit::processes::{ACCESS_KEY, SECRET_KEY};
use arustio_testkit::s3::{FaultAction, FaultRule, S3Server};
use sha2::{Digest as _, Sha256};
use tokio::process::Command;
use tokio::time::sleep;

use super::journal::AcknowledgedWrite;
use crate::testbed::BUCKET;

const LATENCY: Duration = Duration::from_millis(30);
/// The lifetime of the temporary credentials that Amazon S3 issues to a writer.
const SESSION_LIFETIME: Duration = Duration::from_secs(15 * 60);
const THROTTLE_TIME: Duration = Duration::from_secs(40);
const THROTTLED_SHARE: f64 = 0.5;
/// The firewall's action in each phase of an outage. Together, the phases outlast both the clients'
/// retries and the cached metadata.
const OUTAGE_PHASES: [(&str, Duration); 2] = [
    ("drop", Duration::from_secs(45)),
    ("reject with tcp reset", Duration::from_secs(30)),
];
/// The price of a `LIST`, `PUT`, `POST` or `COPY` on Amazon S3, in `GET` requests.
const EXPENSIVE_REQUEST_COST: f64 = 12.5;

pub(super) struct Store {
    server: S3Server,
    endpoint: SocketAddr,
    is_down: AtomicBool,
}

impl Store {
    /// Starts the store on the bridge to which the host with the address `neighbor` is connected.
    pub(super) async fn start(neighbor: IpAddr, bytes_per_second: u64) -> Result<Self> {
        let IpAddr::V4(neighbor) = neighbor else {
            anyhow::bail!("the hosts have no IPv4 addresses");
        };
        let bridge = Ipv4Addr::from_bits(neighbor.to_bits() & !0xff | 1);
        let server = S3Server::builder()
            .listen((bridge, 0).into())
            .bucket(BUCKET)
            .credentials(ACCESS_KEY, SECRET_KEY)
            .sts(SESSION_LIFETIME)
            .connection_bandwidth(NonZeroU64::try_from(bytes_per_second)?)
            .start()
            .await?;
        let delay = FaultRule::new(FaultAction::Delay(LATENCY));
        server.faults().add(delay);
        Ok(Self {
            endpoint: server.address(),
            server,
            is_down: AtomicBool::new(false),
        })
    }

    /// Returns the CLI arguments that mount the prefix `name` at `/name`.
    pub(super) fn mount_command(&self, name: &str) -> String {
        format!(
            "fs mount -o access_key_id={ACCESS_KEY} -o secret_access_key={SECRET_KEY} \
             -o endpoint=http://{} /{name} s3://{BUCKET}/{name}",
            self.endpoint
        )
    }

    /// Writes an object, bypassing Arustio and the request counters.
    pub(super) fn put(&self, key: &str, content: &'static [u8]) {
        self.server.backdoor().put(BUCKET, key, content);
    }

    /// Fails unless the bucket has exactly the bytes of `write`.
    pub(super) fn verify(&self, write: &AcknowledgedWrite) -> Result<()> {
        let content = self.server.backdoor().get(BUCKET, &write.key);
        let content = content.context("it is not in the bucket")?;
        ensure!(
            sha256(&content) == write.sha256,
            "the bucket has other bytes"
        );
        Ok(())
    }

    pub(super) fn is_down(&self) -> bool {
        self.is_down.load(Ordering::Relaxed)
    }

    pub(super) fn sent_bytes(&self) -> u64 {
        self.server.stats().snapshot().total().bytes_out
    }

    /// Returns the price of all requests so far on Amazon S3, in `GET` requests.
    pub(super) fn cost(&self) -> f64 {
        let operations = self.server.stats().snapshot().operations;
        let costs = operations.iter().map(|(operation, stats)| {
            let is_any = |verbs: &[&str]| verbs.iter().any(|it| operation.name().starts_with(it));
            let price = if is_any(&["Delete", "Abort", "AssumeRole"]) {
                0.0
            } else if is_any(&["Get", "Head"]) {
                1.0
            } else {
                EXPENSIVE_REQUEST_COST
            };
            price * stats.requests as f64
        });
        costs.sum()
    }

    /// Responds to a share of the requests with `SlowDown` for a while.
    pub(super) async fn throttle(&self) -> Result<()> {
        let rule = FaultRule::new(FaultAction::SlowDown).probability(THROTTLED_SHARE, 0);
        let rule = self.server.faults().add(rule);
        sleep(THROTTLE_TIME).await;
        let throttled = self.server.faults().remove(rule);
        ensure!(throttled > Some(0), "no request was throttled");
        Ok(())
    }

    /// Makes the store unreachable for a while.
    pub(super) async fn go_down(&self) -> Result<()> {
        nft(
            "add table inet soak; add chain inet soak input { type filter hook input priority 0; }",
        )
        .await?;
        self.is_down.store(true, Ordering::Relaxed);
        let blocked = self.block_packets().await;
        nft("delete table inet soak").await?;
        self.is_down.store(false, Ordering::Relaxed);
        blocked
    }

    async fn block_packets(&self) -> Result<()> {
        let port = self.endpoint.port();
        for (action, duration) in OUTAGE_PHASES {
            nft(&format!(
                "flush chain inet soak input; \
                 add rule inet soak input tcp dport {port} counter {action}"
            ))
            .await?;
            sleep(duration).await;
            let rules = nft("list table inet soak").await?;
            ensure!(!rules.contains("packets 0 "), "no packet was blocked");
        }
        Ok(())
    }
}

pub(super) fn sha256(content: &[u8]) -> String {
    hex::encode(Sha256::digest(content))
}

async fn nft(commands: &str) -> Result<String> {
    run(Command::new("nft").arg(commands)).await
}

#[cfg(test)]
mod tests {
    use super::*;

    #[tokio::test]
    async fn missing_and_altered_objects_fail_verification() {
        let store = Store::start(Ipv4Addr::LOCALHOST.into(), 1).await.unwrap();
        let write = AcknowledgedWrite {
            key: "key".to_owned(),
            sha256: sha256(b"content"),
        };
        assert!(store.verify(&write).is_err());
        store.put("key", b"another");
        assert!(store.verify(&write).is_err());
        store.put("key", b"content");
        store.verify(&write).unwrap();
    }
}

//! Adds what only the leader knows to the commands and queries for pins and quotas.

use std::time::Duration;

use arustio_meta::namespace::Namespace;
use arustio_proto::failure::Failure;
use arustio_types::meta::pin::PinStatus;
use arustio_types::meta::setting::PathConf;
use arustio_types::meta::{Command, RequestContext};
use arustio_types::{ErrorKind, SystemClock, WallClock as _};
use tokio::time::{Instant, sleep};

use crate::block_nodes::cache_policy::pin_capacity;
use crate::node::MetadataNode;

/// How often a pin checks whether a new leader has received every node's heartbeat.
const HEARTBEAT_POLL_INTERVAL: Duration = Duration::from_millis(50);

impl MetadataNode {
    /// Prepares a command that depends on the pins: sets the time by which pins expire, and the
    /// space that they may take. Returns whether the command changes the policy of block nodes.
    pub(super) async fn prepare_cache_control(
        &self,
        context: &mut RequestContext,
        command: &mut Command,
    ) -> Result<bool, Failure> {
        let is_change = match command {
            Command::Pin(request) => {
                request.capacity = self.pin_capacity().await?;
                true
            }
            Command::Unpin { .. } => true,
            Command::SetConf { set, unset, .. } => {
                let is_quota = |key: &String| PathConf::canonical(key) == Some("cache.quota");
                set.cache_quota.is_some() || unset.iter().any(is_quota)
            }
            Command::Mount(spec) | Command::UpdateMount(spec) => return Ok(spec.audits_opens()),
            _ => return Ok(false),
        };
        context.now = SystemClock.now();
        Ok(is_change)
    }

    /// Publishes a change of a pin or a quota. Every later heartbeat response has the new quotas.
    pub(super) fn publish_cache_control(&self) {
        let read = || self.store.with_state(Namespace::cache_quotas);
        if let Err(error) = self.cache_policy.update_quotas(read) {
            tracing::warn!(%error, "failed to read the cache quotas; will retry");
        }
        self.cache_policy.changed.notify_one();
    }

    /// Returns the bytes that all pins may take. A new leader first waits until each node has sent
    /// a heartbeat or has expired.
    async fn pin_capacity(&self) -> Result<u64, Failure> {
        let deadline = Instant::now() + self.liveness.expiry();
        loop {
            let (term, view) = self.live_view().await?;
            let heartbeats = self.liveness.last_heartbeats(term);
            match pin_capacity(&view, |node| Some(&heartbeats.get(&node)?.tiers[..])) {
                Some(capacity) => return Ok(capacity),
                // The node in this process counts as live even if its heartbeats fail.
                None if Instant::now() > deadline => {
                    let message =
                        "a block node has not reported its capacity; see: arustio admin node list";
                    return Err(Failure::new(ErrorKind::Unavailable, message));
                }
                None => sleep(HEARTBEAT_POLL_INTERVAL).await,
            }
        }
    }

    /// Returns the pins that have not expired, with their current status.
    pub(super) async fn pin_statuses(
        &self,
        mut pins: Vec<PinStatus>,
    ) -> Result<Vec<PinStatus>, Failure> {
        let now = SystemClock.now();
        pins.retain(|status| !status.pin.is_expired(now));
        let (term, view) = self.live_view().await?;
        self.cache_policy.add_status(term, &mut pins, &view);
        Ok(pins)
    }
}

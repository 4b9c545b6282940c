//! Issues block tokens on the metadata leader, and verifies them on block nodes.
//! See `docs/design/security.md`.
//!
//! A token expires on the monotonic clock of the process that issued it. Each heartbeat response
//! carries a reading of the leader's clock, with which a node converts an expiry to its own monotonic
//! clock. A node rejects tokens of a clock that it has not seen, so neither a restart nor a leader
//! change extends a token's life.
//!
//! Both conversions err on the early side. The issuer reads its clock before it reads the grants, and
//! a node attributes a reading to the time when it sent the heartbeat.

use std::collections::VecDeque;
use std::sync::Arc;
use std::time::Duration;

use arustio_auth::block_token::{
    BlockClaims, BlockTokenKey, InvalidBlockToken, IssuerTime, OrderSigner, OrderVerifier,
    public_key,
};
use arustio_proto::node::v1 as wire;
use tokio::sync::{Notify, watch};
use tokio::time::{Instant, sleep, timeout};

use crate::auth::keys::Keys;
use crate::error::ServerError;
use crate::random::random;

/// The number of leaders whose clocks a node retains, so that their tokens outlast a leader change.
const MAX_CLOCKS: usize = 8;
/// How long the verification of a token from an unknown issuer waits for a heartbeat. It is below the
/// timeout of a frame connection's handshake.
const HEARTBEAT_WAIT: Duration = Duration::from_secs(3);
/// The minimum time between heartbeats. Any peer can cause one by sending an unknown token.
const MIN_HEARTBEAT_INTERVAL: Duration = Duration::from_millis(250);

/// The monotonic clock on which the tokens of one metadata server expire.
#[derive(Debug, Clone, Copy)]
pub struct TokenClock {
    id: u64,
    started: Instant,
}

impl TokenClock {
    /// Starts a clock with a new ID. Fails if the system provides no random bytes.
    pub fn start() -> Result<Self, ServerError> {
        Ok(Self {
            id: u64::from_le_bytes(random()?),
            started: Instant::now(),
        })
    }
}

/// Signs the block tokens of one metadata server.
#[derive(Debug)]
pub struct TokenIssuer {
    keys: Arc<Keys>,
    clock: TokenClock,
    /// How long a token is valid.
    pub lifetime: Duration,
}

impl TokenIssuer {
    /// Creates an issuer whose tokens expire after `lifetime` on `clock`.
    pub fn new(keys: Arc<Keys>, clock: TokenClock, lifetime: Duration) -> Self {
        Self {
            keys,
            clock,
            lifetime,
        }
    }

    /// Returns the expiry of a token whose grants are read after this call.
    pub fn expiry(&self) -> IssuerTime {
        IssuerTime {
            clock: self.clock.id,
            millis: millis(self.clock.started.elapsed() + self.lifetime),
        }
    }

    /// Returns the token for `claims`, signed with the current key.
    pub fn sign(&self, claims: &BlockClaims) -> Vec<u8> {
        claims.sign(&self.keys.ring().current)
    }

    /// Returns a signer with the current key, for load orders whose grants are read after this call.
    pub fn order_signer(&self) -> OrderSigner {
        OrderSigner::new(&self.keys.ring().current, self.expiry())
    }

    /// Returns the public keys and the current time, for a heartbeat response.
    pub fn describe(&self) -> wire::BlockTokenIssuer {
        let ring = self.keys.ring();
        let keys = ring.all().map(|key| public_key(key).to_vec().into());
        wire::BlockTokenIssuer {
            keys: keys.collect(),
            clock: self.clock.id,
            now_millis: millis(self.clock.started.elapsed()),
        }
    }
}

/// Returns `duration` in whole milliseconds.
pub fn millis(duration: Duration) -> u64 {
    u64::try_from(duration.as_millis()).unwrap_or(u64::MAX)
}

/// Verifies block tokens with the keys and clocks from a block node's heartbeats.
#[derive(Debug, Default)]
pub struct TokenVerifier {
    issuers: watch::Sender<KnownIssuers>,
    heartbeat_needed: Notify,
    orders: OrderVerifier,
}

#[derive(Debug, Default)]
struct KnownIssuers {
    keys: Vec<BlockTokenKey>,
    /// A reading of each leader's clock and an instant that was not after it, newest first.
    clocks: VecDeque<(IssuerTime, Instant)>,
    /// When the last completed attempt to send a heartbeat started.
    last_attempt: Option<Instant>,
}

impl TokenVerifier {
    /// Returns the claims of `token` and the instant at which it expires. If its issuer is unknown,
    /// as after a leader change, first waits for a heartbeat.
    pub async fn verify(&self, token: &[u8]) -> Result<(BlockClaims, Instant), InvalidBlockToken> {
        self.with_issuers(|known| known.verify(token, Instant::now()))
            .await
    }

    /// Returns the encoded load order in `signed`, under the same conditions as for a token.
    pub async fn verify_order(&self, signed: &[u8]) -> Result<Vec<u8>, InvalidBlockToken> {
        let verify = |known: &KnownIssuers| {
            let (order, expires) = self.orders.verify(signed, &known.keys)?;
            known.check_expiry(expires, Instant::now())?;
            Ok(order.to_vec())
        };
        self.with_issuers(verify).await
    }

    /// Calls `verify`, and again after a heartbeat if it does not know the issuer.
    async fn with_issuers<T: PartialEq>(
        &self,
        verify: impl Fn(&KnownIssuers) -> Result<T, InvalidBlockToken>,
    ) -> Result<T, InvalidBlockToken> {
        let started = Instant::now();
        let mut issuers = self.issuers.subscribe();
        loop {
            let (result, last_attempt) = {
                let known = issuers.borrow_and_update();
                (verify(&known), known.last_attempt)
            };
            if result != Err(InvalidBlockToken::UnknownIssuer) || last_attempt >= Some(started) {
                return result;
            }
            self.heartbeat_needed.notify_one();
            let time_left = HEARTBEAT_WAIT.saturating_sub(started.elapsed());
            if timeout(time_left, issuers.changed()).await.is_err() {
                return result;
            }
        }
    }

    /// Records the response to a heartbeat that was sent at `sent`.
    pub fn record_issuer(&self, issuer: &wire::BlockTokenIssuer, sent: Instant) {
        let keys = issuer.keys.iter().filter_map(|key| key[..].try_into().ok());
        let reading = IssuerTime {
            clock: issuer.clock,
            millis: issuer.now_millis,
        };
        self.issuers.send_modify(|known| {
            known.keys = keys.collect();
            known.clocks.retain(|(old, _)| old.clock != reading.clock);
            known.clocks.push_front((reading, sent));
            known.clocks.truncate(MAX_CLOCKS);
        });
    }

    /// Records that the attempt to send a heartbeat that began at `started` has succeeded or failed.
    pub fn record_attempt(&self, started: Instant) {
        self.issuers
            .send_modify(|known| known.last_attempt = Some(started));
    }

    /// Waits until a token from an unknown issuer calls for an early heartbeat. Cancel safe.
    pub async fn heartbeat_needed(&self) {
        sleep(MIN_HEARTBEAT_INTERVAL).await;
        self.heartbeat_needed.notified().await;
    }
}

impl KnownIssuers {
    fn verify(
        &self,
        token: &[u8],
        now: Instant,
    ) -> Result<(BlockClaims, Instant), InvalidBlockToken> {
        let claims = BlockClaims::verify(token, &self.keys)?;
        let expires = self.check_expiry(claims.expires, now)?;
        Ok((claims, expires))
    }

    /// Converts `expires` to this node's clock. Fails unless it is after `now`.
    fn check_expiry(
        &self,
        expires: IssuerTime,
        now: Instant,
    ) -> Result<Instant, InvalidBlockToken> {
        let mut clocks = self.clocks.iter();
        let known = clocks.find(|(reading, _)| reading.clock == expires.clock);
        let (reading, at) = known.ok_or(InvalidBlockToken::UnknownIssuer)?;
        let left = Duration::from_millis(expires.millis.saturating_sub(reading.millis));
        let expires = at.checked_add(left).filter(|expires| now < *expires);
        expires.ok_or(InvalidBlockToken::Expired)
    }
}

#[cfg(test)]
mod tests {
    use arustio_auth::keys::{ClusterKey, KeyRing};
    use arustio_types::access::{Authority, Permissions};
    use tokio::time::advance;

    use super::*;

    const LIFETIME: Duration = Duration::from_secs(180);

    fn ring(key: u8) -> KeyRing {
        KeyRing::from_first_key(ClusterKey::new([key; 32]))
    }

    fn leader() -> TokenIssuer {
        TokenIssuer::new(
            Arc::new(Keys::new(ring(1))),
            TokenClock::start().unwrap(),
            LIFETIME,
        )
    }

    fn issue(issuer: &TokenIssuer) -> Vec<u8> {
        issuer.sign(&BlockClaims {
            user: "alice".to_owned(),
            authority: Authority::User,
            permissions: Permissions::NONE,
            expires: issuer.expiry(),
        })
    }

    fn heartbeat(node: &TokenVerifier, leader: &TokenIssuer) {
        node.record_issuer(&leader.describe(), Instant::now());
    }

    async fn expiry(node: &TokenVerifier, token: &[u8]) -> Result<Instant, InvalidBlockToken> {
        node.verify(token).await.map(|(_, expires)| expires)
    }

    #[tokio::test(start_paused = true)]
    async fn leader_changes_and_node_restarts_never_extend_a_token() {
        let old = leader();
        let node = TokenVerifier::default();
        advance(Duration::from_secs(3_600)).await;
        let token = issue(&old);
        let expires = Instant::now() + LIFETIME;
        heartbeat(&node, &old);
        assert_eq!(expiry(&node, &token).await, Ok(expires));

        // The new leader's clock is an hour behind the old one's.
        let new = leader();
        let restarted = TokenVerifier::default();
        heartbeat(&node, &new);
        heartbeat(&restarted, &new);
        assert_eq!(expiry(&node, &token).await, Ok(expires));
        let unknown = Err(InvalidBlockToken::UnknownIssuer);
        assert_eq!(expiry(&restarted, &token).await, unknown);
        heartbeat(&restarted, &old);
        assert_eq!(expiry(&restarted, &token).await, Ok(expires));

        advance(expires - Instant::now()).await;
        assert_eq!(expiry(&node, &token).await, Err(InvalidBlockToken::Expired));
        expiry(&node, &issue(&new)).await.unwrap();
    }

    #[tokio::test(start_paused = true)]
    async fn a_token_of_a_new_leader_causes_a_heartbeat() {
        let leader = leader();
        let node = TokenVerifier::default();
        let token = issue(&leader);
        let heartbeats = async {
            node.heartbeat_needed().await;
            heartbeat(&node, &leader);
        };
        tokio::join!(expiry(&node, &token), heartbeats).0.unwrap();
    }

    #[tokio::test(start_paused = true)]
    async fn tokens_of_a_retired_key_are_rejected() {
        let leader = leader();
        let node = TokenVerifier::default();
        let token = issue(&leader);
        let mut rotating = ring(2);
        rotating.accepted.push(ring(1).current);
        leader.keys.replace(rotating);
        heartbeat(&node, &leader);
        expiry(&node, &token).await.unwrap();
        leader.keys.replace(ring(2));
        heartbeat(&node, &leader);
        expiry(&node, &token).await.unwrap_err();
        expiry(&node, &issue(&leader)).await.unwrap();
    }
}

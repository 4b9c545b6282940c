//! Promotes members that joined with a token, until the group has three voters.
//!
//! A learner requests its own promotion, so one that an operator added by hand is never promoted
//! automatically. A group never grows from one voter to two, because it would then stop if the new
//! server died. The first learner waits for a second one, and both are promoted in one step.

use std::collections::BTreeSet;
use std::future::pending;
use std::time::Duration;

use arustio_meta::consensus::{Membership, MembershipChange};
use arustio_meta::namespace::Namespace;
use arustio_meta::{Consensus, MetadataStore as _};
use arustio_proto::cluster::v1 as wire;
use arustio_proto::cluster::v1::cluster_service_client::ClusterServiceClient;
use arustio_proto::failure::Failure;
use arustio_service::tasks::{Tick, Ticker};
use arustio_types::{Backoff, NodeId};
use tokio::time::timeout;

use crate::raft::handshake::PeerHandshake;

/// The number of voters up to which learners are promoted. Three tolerate one failure, and more
/// slow down every write, so that is the operator's decision.
const TARGET_VOTERS: usize = 3;
/// The delays between the requests of a learner. They start again when the membership changes.
const BACKOFF: Backoff = Backoff {
    initial: Duration::from_millis(50),
    max: Duration::from_secs(2),
};
/// Timeout for one request, including the membership change.
const REQUEST_TIMEOUT: Duration = Duration::from_secs(10);

/// Returns the change that promotes the learner `requester`, or `None` if it must wait. `ready`
/// holds the learners that have requested their promotion and are responding.
pub(crate) fn plan(
    members: &Membership,
    requester: NodeId,
    ready: &BTreeSet<NodeId>,
) -> Option<MembershipChange> {
    if !is_wanted(members, requester) {
        return None;
    }
    if members.voters.len() > 1 {
        return Some(MembershipChange::Promote {
            id: requester,
            replacing: None,
        });
    }
    let mut learners = ready.intersection(&members.learners);
    let partner = *learners.find(|other| **other != requester)?;
    let ids = [partner, requester];
    Some(MembershipChange::PromotePair { ids })
}

/// Requests this member's promotion whenever it is a learner that the group needs as a voter. Never
/// completes.
pub(crate) async fn request_when_wanted(store: &Consensus<Namespace>, handshake: &PeerHandshake) {
    let own_id = handshake.me.member;
    let mut members = store.watch_membership();
    let mut ticker = Ticker::every(BACKOFF.initial).with_backoff(BACKOFF);
    while members.wait_for(|now| is_wanted(now, own_id)).await.is_ok() {
        if let Ok(Err(failure)) = timeout(REQUEST_TIMEOUT, request(store, handshake)).await {
            tracing::debug!("this learner was not promoted yet: {failure}");
        }
        match ticker.tick_or(members.changed()).await {
            Some(Tick::Timer) => _ = ticker.fail(),
            // The channel is closed. `wait_for` would not report that while this member is wanted.
            _ if members.has_changed().is_err() => break,
            _ => {}
        }
    }
    pending().await
}

fn is_wanted(members: &Membership, learner: NodeId) -> bool {
    let can_grow = match members.voters.len() {
        1 => members.learners.len() > 1,
        voters => voters < TARGET_VOTERS,
    };
    can_grow && !members.is_joint() && members.learners.contains(&learner)
}

async fn request(store: &Consensus<Namespace>, handshake: &PeerHandshake) -> Result<(), Failure> {
    let members = store.membership();
    let leader = store.status().leader;
    let Some(address) = leader.and_then(|leader| members.address(leader)) else {
        return Ok(());
    };
    let mut client = ClusterServiceClient::new(handshake.connect(address).await?);
    let member = handshake.me.member.get();
    client
        .request_promotion(wire::RequestPromotionRequest { member })
        .await?;
    Ok(())
}

#[cfg(test)]
mod tests {
    use super::*;

    fn ids(numbers: &[u64]) -> BTreeSet<NodeId> {
        numbers.iter().copied().map(NodeId::new).collect()
    }

    #[test]
    fn a_group_grows_from_one_voter_to_three_and_no_further() {
        let id = NodeId::new(9);
        let plan = |voters: &[u64], learners: &[u64], ready: &[u64]| {
            let members = Membership {
                voters: ids(voters),
                learners: ids(learners),
                ..Membership::default()
            };
            plan(&members, id, &ids(ready))
        };
        assert_eq!(plan(&[1], &[9], &[9]), None);
        assert_eq!(plan(&[1], &[2, 9], &[9]), None);
        let pair = MembershipChange::PromotePair {
            ids: [NodeId::new(3), id],
        };
        assert_eq!(plan(&[1], &[2, 3, 9], &[3, 9]), Some(pair));
        let replacing = None;
        let single = MembershipChange::Promote { id, replacing };
        assert_eq!(plan(&[1, 2], &[9], &[9]), Some(single));
        assert_eq!(plan(&[1, 2, 3], &[8, 9], &[8, 9]), None);
    }
}

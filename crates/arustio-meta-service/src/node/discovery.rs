//! Searches for the other members while this one has no leader.
//!
//! The addresses in the Raft membership can only be updated through a leader, and no leader can be
//! elected if all of them are outdated. A member without a leader therefore sends `Hello` to every
//! address that it has. Mutual TLS authenticates the server that responds, and its response counts
//! only if it has this member's cluster ID and incarnation.

use std::collections::BTreeSet;
use std::future::pending;
use std::time::Duration;

use arustio_meta::store::MetadataStore as _;
use futures::future::join_all;

use super::MetadataNode;
use crate::raft::bootstrap::{Members, PeerHello};
use crate::raft::handshake::PeerHandshake;

/// The delay before each round of requests. Most elections finish before the first round.
const SEARCH_INTERVAL: Duration = Duration::from_secs(1);

/// Searches at the recorded and the `configured` addresses whenever this member has no leader.
/// Never completes.
pub(super) async fn run(node: &MetadataNode, handshake: &PeerHandshake, configured: &[String]) {
    let mut status = node.store.watch();
    while status.wait_for(|now| now.leader.is_none()).await.is_ok() {
        let has_leader = async { status.wait_for(|now| now.leader.is_some()).await.is_ok() };
        tokio::select! {
            () = search(node, handshake, configured) => {}
            has_leader = has_leader => if !has_leader {
                break;
            },
        }
    }
    pending().await
}

/// Queries the other servers repeatedly, and acts on their responses. Never completes.
async fn search(node: &MetadataNode, handshake: &PeerHandshake, configured: &[String]) {
    let own = node.store.identity();
    // An address is reported only once, because a new address interrupts the link to its member.
    let mut reported = BTreeSet::new();
    loop {
        tokio::time::sleep(SEARCH_INTERVAL).await;
        let addresses = candidate_addresses(node, handshake, configured);
        let responses = join_all(addresses.iter().map(|address| handshake.hello(address))).await;
        for (address, response) in addresses.into_iter().zip(responses) {
            let Ok(PeerHello {
                member,
                bootstrap: Some(bootstrap),
                members: Some(members),
                ..
            }) = response
            else {
                continue;
            };
            if bootstrap.has_replaced(own.incarnation) {
                node.store.report_removed();
            }
            if bootstrap.identity(own.member) != own || member == own.member {
                continue;
            }
            // A removed learner has no other way to find out, because it never requests votes.
            if members.removed.contains(&own.member) {
                node.store.report_removed();
            }
            let has_moved = node.store.membership().address(member) != Some(address.as_str());
            if has_moved && reported.insert((member, address.clone())) {
                tracing::info!(%member, address, "found another metadata server");
                node.transport.add_address_hint(member, &address);
            }
            if let Some(leader) = leader_to_notify(handshake, &members) {
                // The next round retries a failed request.
                let _ = handshake.bind(leader, own).await;
            }
        }
    }
}

/// Returns every address at which another member may be found, without duplicates.
fn candidate_addresses(
    node: &MetadataNode,
    handshake: &PeerHandshake,
    configured: &[String],
) -> Vec<String> {
    let members = node.store.membership();
    let recorded = members.members.values().map(|info| info.address.as_str());
    let listed = handshake.me.others().map(|(_, address)| address);
    let configured = configured.iter().map(String::as_str);
    let mut addresses: BTreeSet<&str> = recorded.chain(listed).chain(configured).collect();
    addresses.retain(|address| !address.is_empty() && *address != handshake.me.address);
    addresses.into_iter().map(str::to_owned).collect()
}

/// Returns the leader's address if `members`, which is a peer's view, has an outdated address for
/// this server. A learner never contacts the leader otherwise, so it would stay unreachable.
fn leader_to_notify<'a>(handshake: &PeerHandshake, members: &'a Members) -> Option<&'a str> {
    let recorded = members.members.get(&handshake.me.member)?;
    let leader = members.members.get(&members.leader?)?;
    (recorded.address != handshake.me.address).then_some(leader.address.as_str())
}

//! Finds the running metadata servers of a cluster, on behalf of a stopped one.

use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;

use arustio_auth::rotation::StoredKeys;
use arustio_meta::MemberIdentity;
use arustio_service::auth::keys::Keys;
use arustio_service::auth::tls::ServerTls;
use arustio_service::config::{TlsConfig, TlsSettings};
use arustio_service::error::ServerError;
use arustio_service::net::dial::refuses_connections;
use arustio_types::SystemClock;
use futures::future::join_all;

use crate::raft::bootstrap::{LocalMember, PeerHello};
use crate::raft::handshake::PeerHandshake;

/// The results of probing some addresses. A server with an empty data directory, or of another
/// cluster with the same key, is in none of the lists.
#[derive(Debug, Default, PartialEq, Eq)]
pub struct ProbedServers {
    /// A description of each member of the cluster that has responded.
    pub running: Vec<String>,
    /// Each address at which a member may be running, with the error of the probe.
    pub unknown: Vec<String>,
    /// Each address that rejects connections.
    pub stopped: Vec<String>,
}

/// Sends a `Hello` RPC to all `addresses` concurrently, as the member `own` with the cluster's
/// `keys`. Cancel safe.
///
/// # Errors
///
/// Fails if the member's certificate cannot be issued.
pub async fn probe_servers(
    own: MemberIdentity,
    keys: &StoredKeys,
    addresses: &BTreeSet<&str>,
) -> Result<ProbedServers, ServerError> {
    // The certificates of members never come from files.
    let settings = TlsSettings {
        files: TlsConfig::default(),
        roles: Vec::new(),
        insecure: false,
    };
    let keys = Arc::new(Keys::new(keys.ring()));
    let tls = ServerTls::for_metadata_server(keys, &settings, Arc::new(SystemClock))?;
    let local = LocalMember {
        member: own.member,
        instance: 0,
        address: String::new(),
        listed: BTreeMap::new(),
    };
    let handshake = PeerHandshake::new(local, tls.member_credentials());
    let probe = async |address: &str| {
        if refuses_connections(address).await {
            return None;
        }
        Some(handshake.hello(address).await)
    };
    let responses = join_all(addresses.iter().map(|address| probe(address))).await;
    let mut probed = ProbedServers::default();
    for (address, response) in addresses.iter().zip(responses) {
        match response {
            None => probed.stopped.push((*address).to_owned()),
            Some(Ok(hello)) => probed.running.extend(describe(own, address, &hello)),
            // A member also fails the probe if it is partitioned or overloaded, if the clocks differ,
            // or if the cluster has rotated its key or upgraded its protocol without this member.
            Some(Err(error)) => probed.unknown.push(format!("{address} ({error})")),
        }
    }
    Ok(probed)
}

/// Describes the server that sent `hello`. Returns `None` if it is not in the cluster of `own`.
fn describe(own: MemberIdentity, address: &str, hello: &PeerHello) -> Option<String> {
    let bootstrap = hello.bootstrap.as_ref()?;
    if bootstrap.cluster != own.cluster {
        return None;
    }
    let state = if bootstrap.has_replaced(own.incarnation) {
        "it has already been recovered, so join it with an empty data directory"
    } else if (hello.members.as_ref()).is_some_and(|members| members.leader.is_some()) {
        "it has a leader"
    } else {
        "it has no leader"
    };
    Some(format!("member {} at {address} ({state})", hello.member))
}

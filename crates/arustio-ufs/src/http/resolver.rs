//! Spreads connections over the addresses of a host name.
//!
//! The HTTP client connects to the first address that responds, and a caching system resolver
//! always returns the same one first. That server would limit the throughput of the whole client.

use std::hash::{BuildHasher as _, RandomState};
use std::net::SocketAddr;
use std::sync::atomic::{AtomicUsize, Ordering};

use reqwest::dns::{Addrs, Name, Resolve, Resolving};
use tokio::net::lookup_host;

/// Resolves names with the system's resolver, and returns their addresses in round-robin order.
#[derive(Debug)]
pub(super) struct RoundRobinResolver {
    next_index: AtomicUsize,
}

impl RoundRobinResolver {
    /// Creates a resolver that starts at a random address, because many clients connect only once.
    pub(super) fn new() -> Self {
        Self {
            next_index: AtomicUsize::new(RandomState::new().hash_one(0) as usize),
        }
    }
}

impl Resolve for RoundRobinResolver {
    fn resolve(&self, name: Name) -> Resolving {
        let index = self.next_index.fetch_add(1, Ordering::Relaxed);
        Box::pin(async move {
            let found = lookup_host((name.as_str(), 0)).await?.collect();
            Ok(Box::new(rotated(found, index).into_iter()) as Addrs)
        })
    }
}

/// Returns `addresses` in the order for connection number `index`. The IP version that the system
/// prefers stays first, because the other one may have no route.
fn rotated(mut addresses: Vec<SocketAddr>, index: usize) -> Vec<SocketAddr> {
    let prefers_ipv6 = addresses.first().is_some_and(SocketAddr::is_ipv6);
    // A name server that rotates its records too would otherwise cancel the rotation.
    addresses.sort_by_key(|address| (address.is_ipv6() != prefers_ipv6, *address));
    for family in addresses.chunk_by_mut(|a, b| a.is_ipv6() == b.is_ipv6()) {
        family.rotate_left(index % family.len());
    }
    addresses
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn connections_use_all_addresses_of_the_preferred_ip_version_equally() {
        let [a, b, c, d] = ["10.0.0.1:0", "10.0.0.2:0", "10.0.0.3:0", "[fd00::1]:0"]
            .map(|text| text.parse::<SocketAddr>().unwrap());
        assert_eq!(rotated(vec![b, d, a, c], 3), [a, b, c, d]);
        assert_eq!(rotated(vec![b, d, a, c], 4), [b, c, a, d]);
        assert_eq!(rotated(vec![c, b, a, d], 5), [c, a, b, d]);
        assert_eq!(rotated(vec![d, a, b], 1), [d, b, a]);
        assert!(rotated(Vec::new(), 1).is_empty());
    }
}

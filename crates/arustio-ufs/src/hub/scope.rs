//! Classifies IP addresses by who can reach them, so that a redirect cannot lead from a public
//! server to a private one.
//!
//! Host names are checked in the resolver, on the addresses that the connection then uses. A
//! separate lookup could be given other addresses than the connection (DNS rebinding).

use std::error::Error;
use std::net::{IpAddr, Ipv4Addr, SocketAddr};
use std::time::Duration;

use hyper_util::client::legacy::connect::HttpInfo;
use object_store::client::HttpResponse;
use reqwest::Url;
use reqwest::dns::{Addrs, Name, Resolve, Resolving};
use tokio::net::lookup_host;

use crate::config::endpoint::is_link_local_address;

/// Timeout for resolving a host that is reached through a proxy. It is short, because a client
/// behind a proxy often has no DNS server for public names.
const PROXIED_LOOKUP_TIMEOUT: Duration = Duration::from_secs(1);

/// A class of IP addresses. A greater class is more private.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
pub(super) enum AddressScope {
    Public,
    Private,
    Loopback,
    /// The addresses of cloud metadata services. Only a proxy may have one.
    LinkLocal,
}

/// The error for a host whose addresses are all too private.
#[derive(Debug, thiserror::Error)]
#[error("the host has only addresses that are not allowed")]
pub(super) struct ForbiddenAddress;

impl AddressScope {
    pub(super) const ALL: [Self; 4] =
        [Self::Public, Self::Private, Self::Loopback, Self::LinkLocal];

    fn of(address: IpAddr) -> Self {
        match address.to_canonical() {
            address if is_link_local_address(address) => Self::LinkLocal,
            IpAddr::V4(address) => match address.octets() {
                // A connection to 0.0.0.0 reaches this host.
                [0 | 127, ..] => Self::Loopback,
                // The shared address space of RFC 6598.
                [100, 64..=127, ..] => Self::Private,
                _ if address.is_private() => Self::Private,
                _ => Self::Public,
            },
            IpAddr::V6(address) => match address.segments() {
                [0, 0, 0, 0, 0, 0, 0, 0 | 1] => Self::Loopback,
                // NAT64 (RFC 6052) forwards to the IPv4 address in the last 32 bits.
                [0x64, 0xff9b, .., high, low] => {
                    Self::of(Ipv4Addr::from((u32::from(high) << 16) | u32::from(low)).into())
                }
                // Unique local and site-local addresses.
                [0xfc00..=0xfeff, ..] => Self::Private,
                _ => Self::Public,
            },
        }
    }

    /// Returns the scope of the host of `url`, or `None` if the host is a name.
    pub(super) fn of_literal(url: &Url) -> Option<Self> {
        let host = url.host_str()?.trim_matches(['[', ']']);
        host.parse().ok().map(Self::of)
    }

    /// Returns the scope of the peer that sent `response`.
    pub(super) fn of_peer(response: &HttpResponse) -> Option<Self> {
        let connection = response.extensions().get::<HttpInfo>()?;
        Some(Self::of(connection.remote_addr().ip()))
    }

    /// Returns the most private scope of the host name of `url`, or `None` if this machine cannot
    /// resolve it. A proxy may resolve the name differently.
    pub(super) async fn of_proxied_name(url: &Url) -> Option<Self> {
        let lookup = lookup_host((url.domain()?, 0));
        let found = tokio::time::timeout(PROXIED_LOOKUP_TIMEOUT, lookup).await;
        found.ok()?.ok()?.map(|found| Self::of(found.ip())).max()
    }
}

/// Resolves names to the addresses that are no more private than this scope.
impl Resolve for AddressScope {
    fn resolve(&self, name: Name) -> Resolving {
        let max_scope = *self;
        Box::pin(async move {
            let found = lookup_host((name.as_str(), 0)).await?;
            let is_allowed = |address: &SocketAddr| Self::of(address.ip()) <= max_scope;
            let allowed: Vec<_> = found.filter(is_allowed).collect();
            if allowed.is_empty() {
                return Err(ForbiddenAddress.into());
            }
            Ok(Box::new(allowed.into_iter()) as Addrs)
        })
    }
}

impl ForbiddenAddress {
    /// Returns whether this error is in the source chain of `error`.
    pub(super) fn caused(error: &(dyn Error + 'static)) -> bool {
        error.is::<Self>() || error.source().is_some_and(Self::caused)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn addresses_are_classified_in_every_notation() {
        let hosts = [
            "8.8.8.8 172.32.0.1 [2606:4700::1] [64:ff9b::808:808]",
            "10.0.0.1 172.16.0.1 192.168.0.1 100.100.100.200 [fd12::1] [64:ff9b::a00:1]",
            "127.1 0.0.0.0 0x7f000001 [::1] [::] [::ffff:127.0.0.1]",
            "169.254.169.254 [fe80::1] [fd00:ec2::254] [::ffff:169.254.0.1]",
        ];
        for (scope, hosts) in AddressScope::ALL.into_iter().zip(hosts) {
            for host in hosts.split(' ') {
                let url = Url::parse(&format!("http://{host}")).unwrap();
                assert_eq!(AddressScope::of_literal(&url), Some(scope), "{host}");
            }
        }
    }
}

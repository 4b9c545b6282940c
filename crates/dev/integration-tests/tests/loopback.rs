//! Tests the socket options that clients and servers set on loopback connections.

use arustio_transport::net::{connect, use_cubic_on_loopback};
use rustix::net::sockopt::{set_tcp_congestion, tcp_congestion};
use tokio::net::TcpListener;

#[tokio::test]
#[cfg_attr(lacks = "cubic", ignore = "needs TCP CUBIC")]
async fn ipv4_loopback_connections_use_cubic_congestion_control() {
    assert_uses_cubic("127.0.0.1:0").await;
}

#[tokio::test]
#[cfg_attr(
    any(lacks = "cubic", lacks = "ipv6"),
    ignore = "needs TCP CUBIC and IPv6"
)]
async fn ipv6_loopback_connections_use_cubic_congestion_control() {
    assert_uses_cubic("[::1]:0").await;
}

async fn assert_uses_cubic(address: &str) {
    let listener = TcpListener::bind(address).await.unwrap();
    // Reno is available in every kernel and to all users.
    set_tcp_congestion(&listener, "reno").unwrap();
    let address = listener.local_addr().unwrap().to_string();
    let (client, accepted) = tokio::join!(connect(&address), listener.accept());
    let client = client.unwrap();
    let (accepted, _) = accepted.unwrap();
    assert_eq!(tcp_congestion(&client).unwrap(), "cubic");
    assert_eq!(tcp_congestion(&accepted).unwrap(), "reno");
    use_cubic_on_loopback(&accepted);
    assert_eq!(tcp_congestion(&accepted).unwrap(), "cubic");
}

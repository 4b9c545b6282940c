//! Metrics for the traffic between a block node and its clients, by transport.
//!
//! Only payload bytes are counted, not headers or protocol overhead. A block whose descriptor is
//! shared counts in full, since the server cannot see how much of it the client reads. So does a
//! block that a client passes as a descriptor. Counters are looked up once per connection, so
//! counting a response only costs an addition.

use std::sync::Arc;

use arustio_proto::frame::{Flags, FrameOperation, Header, Status};
use arustio_service::metrics::Labels;
use prometheus_client::metrics::counter::Counter;
use prometheus_client::metrics::family::Family;
use prometheus_client::metrics::gauge::Gauge;
use prometheus_client::registry::Registry;

/// The kind of socket over which a client transfers block data.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) enum FrameTransport {
    /// A TCP connection.
    Tcp,
    /// The UNIX socket, for clients on the same host.
    Unix,
}

impl FrameTransport {
    const ALL: [Self; 2] = [Self::Tcp, Self::Unix];

    const fn name(self) -> &'static str {
        match self {
            Self::Tcp => "tcp",
            Self::Unix => "unix",
        }
    }
}

/// The value of the `wire` metric label (the transport) for blocks that are transferred by passing
/// a file descriptor.
const DESCRIPTOR_WIRE_LABEL: &str = "passed";

/// The values of the `status` label, indexed by `status_index`.
const STATUS_LABELS: [&str; 9] = [
    "ok",
    "miss",
    "you_fill",
    "busy",
    "rejected",
    "stale",
    "already_present",
    "unsupported",
    "failed",
];

const fn status_index(status: Status) -> usize {
    match status {
        Status::Ok => 0,
        Status::Miss => 1,
        Status::YouFill => 2,
        Status::Busy => 3,
        Status::Rejected => 4,
        Status::Stale => 5,
        Status::AlreadyPresent => 6,
        Status::Unsupported | Status::UnknownVersion | Status::UnknownOperation => 7,
        Status::Failed(_) => 8,
    }
}

/// The block traffic metric families for all transports.
#[derive(Clone, Default)]
pub(crate) struct BlockTraffic {
    bytes: Family<Labels<2>, Counter>,
    responses: Family<Labels<2>, Counter>,
    connections: Family<Labels<1>, Gauge>,
}

impl BlockTraffic {
    pub(crate) fn register(registry: &mut Registry) -> Self {
        let traffic = Self::default();
        registry.register(
            "arustio_server_block_bytes",
            "Block data received from clients (direction in) or sent to them (direction out), \
             by transport: tcp, unix, or passed for blocks transferred as file descriptors",
            traffic.bytes.clone(),
        );
        registry.register(
            "arustio_server_block_answers",
            "Responses to block requests, by transport and status (for example ok, miss or busy)",
            traffic.responses.clone(),
        );
        registry.register(
            "arustio_server_block_connections",
            "Open client connections to the block node, by transport",
            traffic.connections.clone(),
        );
        // Create every series up front, so that each is exported as 0 before its first use.
        for transport in FrameTransport::ALL {
            traffic.for_transport(transport);
        }
        traffic
    }

    fn byte_counter(&self, wire: &'static str, direction: &'static str) -> Counter {
        let labels = [("wire", wire), ("direction", direction)];
        self.bytes.get_or_create(&labels).clone()
    }

    pub(crate) fn for_transport(&self, transport: FrameTransport) -> TrafficMetrics {
        let wire = transport.name();
        let response_counter = |status| {
            let labels = [("wire", wire), ("status", status)];
            self.responses.get_or_create(&labels).clone()
        };
        TrafficMetrics(Arc::new(TrafficCounters {
            bytes_received: self.byte_counter(wire, "in"),
            bytes_sent: self.byte_counter(wire, "out"),
            fd_bytes_sent: self.byte_counter(DESCRIPTOR_WIRE_LABEL, "out"),
            fd_bytes_received: self.byte_counter(DESCRIPTOR_WIRE_LABEL, "in"),
            responses: STATUS_LABELS.map(response_counter),
            open: self.connections.get_or_create(&[("wire", wire)]).clone(),
        }))
    }
}

struct TrafficCounters {
    bytes_received: Counter,
    bytes_sent: Counter,
    fd_bytes_sent: Counter,
    fd_bytes_received: Counter,
    responses: [Counter; 9],
    open: Gauge,
}

/// The traffic counters for one transport. Clones share the counters.
#[derive(Clone)]
pub(crate) struct TrafficMetrics(Arc<TrafficCounters>);

impl TrafficMetrics {
    /// Records block data received in a frame payload.
    pub(crate) fn record_received(&self, bytes: u64) {
        self.0.bytes_received.inc_by(bytes);
    }

    /// Records block data received as a file descriptor.
    pub(crate) fn record_received_by_fd(&self, bytes: u64) {
        self.0.fd_bytes_received.inc_by(bytes);
    }

    /// Records an outgoing response frame: the block data that it carries, and its status if it is
    /// the last frame.
    pub(crate) fn record_response(&self, header: &Header) {
        match header.operation {
            FrameOperation::Read if header.status == Status::Ok => {
                self.0.bytes_sent.inc_by(header.payload_length.into());
            }
            FrameOperation::ReadMany if header.status == Status::Ok => {
                self.0.bytes_sent.inc_by(header.length);
            }
            FrameOperation::Pass if header.status == Status::Ok => {
                self.0.fd_bytes_sent.inc_by(header.length);
            }
            _ => {}
        }
        // The last frame of a response carries the overall status.
        if !header.flags.has(Flags::MORE) {
            self.0.responses[status_index(header.status)].inc();
        }
    }

    /// Increments the open connections gauge until the returned guard is dropped.
    pub(crate) fn track_connection(&self) -> OpenConnection {
        self.0.open.inc();
        OpenConnection(self.clone())
    }
}

/// A guard that decrements the open connections gauge on drop.
pub(crate) struct OpenConnection(TrafficMetrics);

impl Drop for OpenConnection {
    fn drop(&mut self) {
        self.0.0.open.dec();
    }
}

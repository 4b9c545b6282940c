//! Captures the IPv4 packets of this network namespace, and reassembles their TCP streams.

use std::collections::HashMap;
use std::net::{Ipv4Addr, SocketAddr, UdpSocket};
use std::thread::{self, JoinHandle};

use rustix::io::retry_on_intr;
use rustix::net::{AddressFamily, RecvFlags, SocketFlags, SocketType, eth, sockopt};

/// The requested size of the socket's buffer, which holds all packets of a test. The kernel may
/// grant less, and a packet that it then drops fails the reassembly.
const BUFFER_BYTES: usize = 64 << 20;
/// The payload of the UDP datagram that ends a capture.
const END_MARKER: &[u8] = b"end of the capture";
const TCP: u8 = 6;
const SYN: u8 = 2;
const RST: u8 = 4;

/// A running capture.
pub(super) struct Sniffer(JoinHandle<Vec<Vec<u8>>>);

/// The bytes that were sent in one direction of a TCP connection, or a packet that is not TCP.
#[derive(Debug)]
pub(super) struct Flow {
    pub(super) from: SocketAddr,
    pub(super) to: SocketAddr,
    pub(super) bytes: Vec<u8>,
}

impl Sniffer {
    /// Starts to capture. Requires `CAP_NET_RAW` in the namespace.
    pub(super) fn start() -> Self {
        let family = AddressFamily::PACKET;
        let kind = SocketType::DGRAM;
        let socket = rustix::net::socket_with(family, kind, SocketFlags::CLOEXEC, Some(eth::IP));
        let socket = socket.unwrap();
        sockopt::set_socket_recv_buffer_size(&socket, BUFFER_BYTES).unwrap();
        Self(thread::spawn(move || {
            let mut packets = Vec::new();
            let mut buffer = vec![0; 1 << 20];
            loop {
                let receive = || rustix::net::recv(&socket, &mut buffer[..], RecvFlags::empty());
                let (len, _) = retry_on_intr(receive).unwrap();
                if buffer[..len].ends_with(END_MARKER) {
                    return packets;
                }
                packets.push(buffer[..len].to_vec());
            }
        }))
    }

    /// Ends the capture. Panics if a part of a stream is missing.
    pub(super) fn finish(self) -> Vec<Flow> {
        let socket = UdpSocket::bind("127.0.0.1:0").unwrap();
        let own_address = socket.local_addr().unwrap();
        // The marker itself can be dropped.
        while !self.0.is_finished() {
            socket.send_to(END_MARKER, own_address).unwrap();
            thread::sleep(std::time::Duration::from_millis(10));
        }
        reassemble(&self.0.join().unwrap())
    }
}

/// Returns the flows in IPv4 packets (RFC 791 and RFC 9293), which may be reordered or repeated.
fn reassemble(packets: &[Vec<u8>]) -> Vec<Flow> {
    let number = |bytes: &[u8], at: usize| u32::from_be_bytes(*bytes[at..].first_chunk().unwrap());
    let mut flows = Vec::new();
    let mut segments = Vec::new();
    // The index and the initial sequence number of the latest flow between two addresses.
    let mut latest = HashMap::new();
    for packet in packets {
        let transport = &packet[usize::from(packet[0] & 15) * 4..];
        let ports = number(transport, 0);
        let address = |at, port| SocketAddr::from((Ipv4Addr::from(number(packet, at)), port));
        let from = address(12, (ports >> 16) as u16);
        let to = address(16, ports as u16);
        if packet[9] != TCP {
            let bytes = transport.to_vec();
            flows.push(Flow { from, to, bytes });
            continue;
        }
        let sequence = number(transport, 4);
        let flags = transport[13];
        let payload = &transport[usize::from(transport[12] >> 4) * 4..];
        if flags & SYN != 0 {
            latest.insert((from, to), (flows.len(), sequence));
            let bytes = Vec::new();
            flows.push(Flow { from, to, bytes });
        } else if flags & RST == 0 {
            let (index, initial) = latest.get(&(from, to)).expect("a SYN was not captured");
            // A keepalive repeats the previous sequence number.
            let offset = sequence.wrapping_sub(*initial).saturating_sub(1);
            segments.push((*index, offset as usize, payload));
        }
    }
    segments.sort_unstable();
    for (index, offset, payload) in segments {
        let Flow { from, to, bytes } = &mut flows[index];
        // A FIN uses one sequence number.
        let end = bytes.len() + usize::from(payload.is_empty());
        assert!(
            offset <= end,
            "a packet from {from} to {to} was not captured"
        );
        bytes.extend(payload.iter().skip(bytes.len().saturating_sub(offset)));
    }
    flows.retain(|flow| !flow.bytes.is_empty());
    flows
}

impl Flow {
    pub(super) fn involves(&self, address: SocketAddr) -> bool {
        self.from == address || self.to == address
    }

    /// Returns the position of `marker` in the flow.
    pub(super) fn find(&self, marker: &[u8]) -> Option<usize> {
        crate::security::search::find(&self.bytes, marker)
    }

    /// Returns whether the flow consists of one TLS hello and then only encrypted records (RFC 8446,
    /// section 5). The last record may be incomplete.
    pub(super) fn is_tls(&self) -> bool {
        const CHANGE_CIPHER_SPEC: u8 = 20;
        const HANDSHAKE: u8 = 22;
        const ENCRYPTED: u8 = 23;
        let mut rest = &self.bytes[..];
        let mut allowed = &[HANDSHAKE][..];
        while let [kind, 3, _, high, low, body @ ..] = rest {
            if !allowed.contains(kind) {
                return false;
            }
            allowed = &[CHANGE_CIPHER_SPEC, ENCRYPTED];
            let len = usize::from(u16::from_be_bytes([*high, *low]));
            rest = body.get(len..).unwrap_or_default();
        }
        rest.len() < 5 && rest.len() < self.bytes.len()
    }
}

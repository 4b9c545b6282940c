//! Socket I/O for Arustio's frame protocol, shared by clients and block nodes.
//!
//! [`arustio_proto::frame`] defines the format of a frame. This crate sends and receives frames
//! over TCP, TLS and UNIX sockets.
//!
//! - [`FrameReceiver`] and [`FrameSender`] are the two halves of a connection.
//! - [`FdReader`] also receives the file descriptors passed over a UNIX socket.
//! - [`split_tls`] creates the two halves of a TLS connection.
//! - [`BufferPool`] provides reusable receive buffers for payloads.
#![forbid(unsafe_code)]

mod buffers;
mod descriptors;
mod host;
mod receiver;
mod sender;
mod tls;

pub use buffers::{Buffer, BufferPool};
pub use descriptors::{FdReader, ReceivedFds};
pub use host::boot_id;
pub use receiver::{FrameReceiver, ReceivedPayload};
pub use sender::{FrameSender, PayloadSegment, SenderClosed, WriteHalf};
pub use tls::{TlsReader, TlsWriter, split_tls};

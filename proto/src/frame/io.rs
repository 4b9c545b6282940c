//! Socket I/O for frames, shared by clients and block nodes.
//!
//! - [`FrameReceiver`] and [`FrameSender`] are the two halves of a connection.
//! - [`FdReader`] also receives the file descriptors passed over a UNIX socket.
//! - [`BufferPool`] provides reusable receive buffers for payloads.

mod buffers;
mod descriptors;
mod receiver;
mod sender;

pub use buffers::{Buffer, BufferPool};
pub use descriptors::{FdReader, ReceivedFds};
pub use receiver::{FrameReceiver, ReceivedPayload};
pub use sender::{FrameSender, PayloadSegment, SenderClosed, WriteHalf};

//! The gRPC codec of all services, which limits the lists in a request before it decodes the
//! request, and the codec with which a server forwards messages without decoding them.

use std::marker::PhantomData;

use bytes::{Buf as _, BufMut as _, Bytes};
use prost::Message;
use tonic::Status;
use tonic::codec::{Codec, DecodeBuf, Decoder, EncodeBuf, Encoder};
use tonic_prost::ProstEncoder;

use crate::convert::list_limits;
use crate::failure::Failure;

/// A request or response of an RPC. The build script implements this trait.
///
/// # Contract
///
/// The codec and a forwarding server call these methods. They do no I/O, and `from_wire` returns an
/// equal message for the result of `to_wire` unless it exceeds a list limit.
pub trait RpcMessage: Message + Default + 'static {
    /// The index of the message in the schema of `list_limits`. It is `None` for a response and
    /// for a Raft request, which only metadata servers can send.
    const SCHEMA: Option<usize>;

    /// Decodes a message.
    ///
    /// # Errors
    ///
    /// Fails if `bytes` is malformed, or is a request with a list that is too long.
    fn from_wire(bytes: Bytes) -> Result<Self, Status> {
        if let Some(schema) = Self::SCHEMA {
            let checked = list_limits::check(&bytes, schema, "the request");
            checked.map_err(|error| Failure::of(&error))?;
        }
        Self::decode(bytes).map_err(|error| Status::internal(error.to_string()))
    }

    /// Encodes the message.
    fn to_wire(&self) -> Bytes {
        self.encode_to_vec().into()
    }
}

include!(concat!(env!("OUT_DIR"), "/rpc_messages.rs"));

/// A codec that encodes `E` and decodes `D`. It is also its own decoder.
pub(crate) struct LimitedCodec<E, D>(PhantomData<(E, D)>);

impl<E, D> Default for LimitedCodec<E, D> {
    fn default() -> Self {
        Self(PhantomData)
    }
}

impl<E: RpcMessage, D: RpcMessage> Codec for LimitedCodec<E, D> {
    type Encode = E;
    type Decode = D;
    type Encoder = ProstEncoder<E>;
    type Decoder = Self;

    fn encoder(&mut self) -> ProstEncoder<E> {
        ProstEncoder::default()
    }

    fn decoder(&mut self) -> Self {
        Self::default()
    }
}

impl<E, D: RpcMessage> Decoder for LimitedCodec<E, D> {
    type Item = D;
    type Error = Status;

    fn decode(&mut self, buffer: &mut DecodeBuf<'_>) -> Result<Option<D>, Status> {
        D::from_wire(buffer.copy_to_bytes(buffer.remaining())).map(Some)
    }
}

/// A codec whose messages are already encoded. It is also its own encoder and decoder.
#[derive(Debug)]
pub struct BytesCodec;

impl Codec for BytesCodec {
    type Encode = Bytes;
    type Decode = Bytes;
    type Encoder = Self;
    type Decoder = Self;

    fn encoder(&mut self) -> Self {
        Self
    }

    fn decoder(&mut self) -> Self {
        Self
    }
}

impl Encoder for BytesCodec {
    type Item = Bytes;
    type Error = Status;

    fn encode(&mut self, message: Bytes, buffer: &mut EncodeBuf<'_>) -> Result<(), Status> {
        buffer.put(message);
        Ok(())
    }
}

impl Decoder for BytesCodec {
    type Item = Bytes;
    type Error = Status;

    fn decode(&mut self, buffer: &mut DecodeBuf<'_>) -> Result<Option<Bytes>, Status> {
        Ok(Some(buffer.copy_to_bytes(buffer.remaining())))
    }
}

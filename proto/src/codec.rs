//! The gRPC codec of all services. It limits the lists in a request before it decodes the request.

use std::marker::PhantomData;

use bytes::Buf as _;
use prost::Message;
use tonic::Status;
use tonic::codec::{Codec, DecodeBuf, Decoder};
use tonic_prost::ProstEncoder;

use crate::convert::list_limits;
use crate::failure::Failure;

/// A request or response of an RPC. The build script implements this trait.
pub(crate) trait RpcMessage: Message + Default + 'static {
    /// The index of the message in the schema of [`list_limits`]. It is `None` for a response and
    /// for a Raft request, which only metadata servers can send.
    const SCHEMA: Option<usize>;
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
        let bytes = buffer.copy_to_bytes(buffer.remaining());
        if let Some(schema) = D::SCHEMA {
            let checked = list_limits::check(&bytes, schema, "the request");
            checked.map_err(|error| Failure::of(&error))?;
        }
        let message = D::decode(bytes).map_err(|error| Status::internal(error.to_string()))?;
        Ok(Some(message))
    }
}

//! An RPC whose request and response types are erased, so that the router's retry loop is compiled
//! once instead of once for each RPC.

use std::any::Any;
use std::time::Duration;

use arustio_transport::net::Channel;
use futures::future::BoxFuture;
use tonic::{Response, Status};

/// The response message of an [`AnyRpc`].
pub(super) type AnyMessage = Box<dyn Any + Send>;

/// An RPC that can be sent repeatedly.
pub(super) trait AnyRpc: Sync {
    /// Sends one attempt on `channel`, which the server may work on for `timeout`.
    fn send(
        &self,
        channel: Channel,
        timeout: Duration,
    ) -> BoxFuture<'_, Result<Response<AnyMessage>, Status>>;
}

impl<R, F, T> AnyRpc for R
where
    R: Fn(Channel, Duration) -> F + Sync,
    F: Future<Output = Result<Response<T>, Status>> + Send,
    T: Send + 'static,
{
    fn send(
        &self,
        channel: Channel,
        timeout: Duration,
    ) -> BoxFuture<'_, Result<Response<AnyMessage>, Status>> {
        Box::pin(async move {
            let response = self(channel, timeout).await?;
            Ok(response.map(|message| Box::new(message) as AnyMessage))
        })
    }
}

/// Returns `message` as `T`, which must be the response type of the RPC that returned it.
pub(super) fn downcast<T: 'static>(message: AnyMessage) -> T {
    *message
        .downcast()
        .expect("an RPC returns its own response type")
}

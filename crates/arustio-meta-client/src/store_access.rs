//! The gRPC client of the store access service: presigned URLs, refreshes and credentials.

use std::sync::Arc;

use arustio_client_core::error::{FsError, Result};
use arustio_proto::convert::store_access::{decode_refresh_result, encode_objects};
use arustio_proto::meta::v1 as wire;
use arustio_proto::meta::v1::store_access_service_client::StoreAccessServiceClient as Service;
use arustio_types::meta::Rejection;
use arustio_types::meta::store_access::{
    IssuedCredential, PresignedRead, RefreshReport, RefreshRequest,
};
use arustio_types::{ErrorKind, FsPath, MountId, Source};

use super::identity::invalid_response;
use super::leader_router::{LeaderRouter, RouteTarget};
use super::request_batcher::RequestBatcher;

/// The maximum number of signing requests in flight. With two, the client uses one response while
/// the server works on the next.
const MAX_SIGN_BATCHES_IN_FLIGHT: usize = 2;

type SignResult = Result<PresignedRead, Rejection>;

/// Sends the requests of users who have no credential for a store. Concurrent requests for
/// presigned URLs share one RPC.
#[derive(Debug)]
pub(super) struct StoreAccessClient {
    router: Arc<LeaderRouter>,
    signatures: RequestBatcher<(MountId, Source), SignResult>,
    opens: RequestBatcher<wire::OpenedFile, bool>,
    orders: RequestBatcher<(MountId, Source), wire::SignedLoadOrder>,
}

impl StoreAccessClient {
    pub(super) fn new(router: &Arc<LeaderRouter>) -> Self {
        Self {
            router: Arc::clone(router),
            opens: batcher(router, record_opens),
            orders: batcher(router, sign_orders),
            signatures: batcher(router, sign_batch),
        }
    }

    pub(super) async fn sign_read(&self, mount: MountId, source: Source) -> Result<PresignedRead> {
        let signed = self.signatures.submit((mount, source)).await?;
        signed.map_err(FsError::from_rejection)
    }

    pub(super) async fn sign_load(
        &self,
        mount: MountId,
        source: Source,
    ) -> Result<wire::SignedLoadOrder> {
        let signed = self.orders.submit((mount, source)).await?;
        match signed.rejected {
            Some(rejected) => Err(FsError::from_rejection(
                rejected.try_into().map_err(invalid_response)?,
            )),
            None => Ok(signed),
        }
    }

    pub(super) async fn record_open(&self, mount: MountId, path: &FsPath) -> Result<()> {
        let file = wire::OpenedFile {
            mount: mount.get(),
            path: path.as_str().to_owned(),
        };
        if self.opens.submit(file).await? {
            return Ok(());
        }
        let message = "you can no longer read its mount; check your grants with: arustio whoami";
        Err(FsError::on(ErrorKind::PermissionDenied, path, message))
    }

    /// Repeats `refresh` until the server reports its result. The server holds each request for a
    /// while, so this does not spin.
    pub(super) async fn refresh(&self, refresh: &RefreshRequest) -> Result<RefreshReport> {
        loop {
            let message = wire::RefreshRequest::from(refresh);
            let send = |channel, rpc| async { Service::new(channel).refresh(rpc).await };
            let response = self
                .router
                .query(RouteTarget::Leader, message, send)
                .await?;
            if let Some(result) = decode_refresh_result(response).map_err(invalid_response)? {
                return result.map_err(FsError::from_rejection);
            }
        }
    }

    pub(super) async fn issue_credential(
        &self,
        mount: MountId,
        rejected_serial: Option<u64>,
    ) -> Result<IssuedCredential> {
        let message = wire::IssueCredentialRequest {
            mount: mount.get(),
            rejected_serial,
        };
        let send = |channel, rpc| async { Service::new(channel).issue_credential(rpc).await };
        let response = self
            .router
            .query(RouteTarget::Leader, message, send)
            .await?;
        let issued: Result<_, Rejection> = response.try_into().map_err(invalid_response)?;
        issued.map_err(FsError::from_rejection)
    }
}

/// Sends one RPC for `files`. Returns whether the first may be read, and the same for the others.
async fn record_opens(
    router: Arc<LeaderRouter>,
    files: Vec<wire::OpenedFile>,
) -> Result<(bool, Vec<bool>)> {
    let message = wire::RecordOpensRequest { files };
    let send = |channel, rpc| async { Service::new(channel).record_opens(rpc).await };
    let response = router.query(RouteTarget::Leader, message, send).await?;
    let mut allowed = response.allowed.into_iter();
    Ok((allowed.next().unwrap_or_default(), allowed.collect()))
}

/// Sends one RPC for `objects`. Returns the result for the first, and the results for the others.
async fn sign_batch(
    router: Arc<LeaderRouter>,
    objects: Vec<(MountId, Source)>,
) -> Result<(SignResult, Vec<SignResult>)> {
    let message = encode_objects(&objects);
    let send = |channel, rpc| async { Service::new(channel).sign_reads(rpc).await };
    let response = router.query(RouteTarget::Leader, message, send).await?;
    let mut results = response.results.into_iter();
    let decode = |result: wire::SignReadResult| result.try_into().map_err(invalid_response);
    let first = decode(results.next().unwrap_or_default())?;
    Ok((first, results.map(decode).collect::<Result<_>>()?))
}

/// Requests load orders for `objects`. Returns the first, and the others.
async fn sign_orders(
    router: Arc<LeaderRouter>,
    objects: Vec<(MountId, Source)>,
) -> Result<(wire::SignedLoadOrder, Vec<wire::SignedLoadOrder>)> {
    let message = encode_objects(&objects);
    let send = |channel, rpc| async { Service::new(channel).sign_loads(rpc).await };
    let response = router.query(RouteTarget::Leader, message, send).await?;
    let mut orders = response.orders.into_iter();
    Ok((orders.next().unwrap_or_default(), orders.collect()))
}

/// Returns a batcher whose RPC is `send`.
fn batcher<Q, A, F>(
    router: &Arc<LeaderRouter>,
    send: fn(Arc<LeaderRouter>, Vec<Q>) -> F,
) -> RequestBatcher<Q, A>
where
    Q: Clone + Send + 'static,
    A: Send + 'static,
    F: Future<Output = Result<(A, Vec<A>)>> + Send + 'static,
{
    let router = Arc::clone(router);
    RequestBatcher::new(MAX_SIGN_BATCHES_IN_FLIGHT, move |batch| {
        Box::pin(send(Arc::clone(&router), batch))
    })
}

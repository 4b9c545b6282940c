//! Reports how the writers of a mount access its store.

use arustio_client::{FsError, Result};
use arustio_meta_client::leader_router::{RetryPolicy, RouteTarget, request};
use arustio_proto::meta::v1::GetWriteAccessRequest;
use arustio_proto::meta::v1::store_access_service_client::StoreAccessServiceClient;
use arustio_types::meta::Rejection;
use arustio_types::meta::store_access::WriteAccess;
use arustio_types::{ErrorKind, FsPath};

use crate::Admin;

impl Admin {
    /// Returns which credential users with a write grant get for the mount at `path`. The server
    /// may call the store's STS to find out.
    ///
    /// # Errors
    /// `NotFound` if `path` is not a mount point. If STS fails, returns the error that writers get.
    pub async fn write_access(&self, path: &FsPath) -> Result<WriteAccess> {
        let call = self.call(RouteTarget::Leader, RetryPolicy::Always);
        let response = self.router.call(call, |channel, time_left| async move {
            let path = path.to_string();
            let rpc = request(GetWriteAccessRequest { path }, time_left);
            StoreAccessServiceClient::new(channel)
                .get_write_access(rpc)
                .await
        });
        let response = response.await.map_err(|failed| failed.into_query_error())?;
        let access = Result::<WriteAccess, Rejection>::try_from(response.value);
        let access =
            access.map_err(|error| FsError::new(ErrorKind::Internal, error.to_string()))?;
        access.map_err(FsError::from_rejection)
    }
}

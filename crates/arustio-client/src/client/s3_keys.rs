//! The implementation of [`S3KeyControl`] for [`Client`].

use async_trait::async_trait;

use super::Client;
use crate::error::Result;
use crate::fs::s3_keys::{
    IssuedS3Key, ResolvedS3Key, S3EndpointInfo, S3KeyControl, S3KeyInfo, S3KeyOptions, S3KeyOwners,
};

impl Client {
    fn s3_key_service(&self) -> Result<&dyn S3KeyControl> {
        self.check_open()?;
        self.services.metadata.s3_keys()
    }
}

#[async_trait]
impl S3KeyControl for Client {
    async fn create_s3_key(&self, options: S3KeyOptions) -> Result<IssuedS3Key> {
        let created = self.s3_key_service()?.create_s3_key(options).await;
        created.map_err(|error| error.during("create an S3 key"))
    }

    async fn list_s3_keys(&self, owners: S3KeyOwners) -> Result<Vec<S3KeyInfo>> {
        let keys = self.s3_key_service()?.list_s3_keys(owners).await;
        keys.map_err(|error| error.during("list the S3 keys"))
    }

    async fn revoke_s3_key(&self, id: &str) -> Result<()> {
        let revoked = self.s3_key_service()?.revoke_s3_key(id).await;
        revoked.map_err(|error| error.during("revoke the S3 key"))
    }

    async fn resolve_s3_key(&self, id: &str) -> Result<Option<ResolvedS3Key>> {
        let resolved = self.s3_key_service()?.resolve_s3_key(id).await;
        resolved.map_err(|error| error.during("resolve the S3 key"))
    }

    async fn s3_endpoint(&self) -> Result<S3EndpointInfo> {
        let described = self.s3_key_service()?.s3_endpoint().await;
        described.map_err(|error| error.during("find the S3 endpoint"))
    }
}

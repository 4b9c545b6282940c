//! The implementation of [`S3KeyControl`] for [`Client`].

use std::time::Duration;

use arustio_client_core::config::SecretToken;
use arustio_client_core::error::Result;
use arustio_meta_client::s3_keys::{
    IssuedS3Key, ResolvedS3Key, S3EndpointInfo, S3KeyControl, S3KeyInfo, S3KeyOptions, S3KeyOwners,
};
use async_trait::async_trait;

use super::{Client, ErrorContext as _};

#[async_trait]
impl S3KeyControl for Client {
    async fn create_s3_key(&self, options: S3KeyOptions) -> Result<IssuedS3Key> {
        let created =
            self.call(|it| async move { it.metadata.s3_keys()?.create_s3_key(options).await });
        created.await.during("create an S3 key")
    }

    async fn create_temporary_s3_key(
        &self,
        token: SecretToken,
        lifetime: Duration,
    ) -> Result<IssuedS3Key> {
        let created = self.call(move |it| async move {
            let keys = it.metadata.s3_keys()?;
            keys.create_temporary_s3_key(token, lifetime).await
        });
        created.await.during("create a temporary S3 key")
    }

    async fn list_s3_keys(&self, owners: S3KeyOwners) -> Result<Vec<S3KeyInfo>> {
        let keys = self.call(|it| async move { it.metadata.s3_keys()?.list_s3_keys(owners).await });
        keys.await.during("list the S3 keys")
    }

    async fn revoke_s3_key(&self, id: &str) -> Result<()> {
        let id = id.to_owned();
        let revoked =
            self.call(|it| async move { it.metadata.s3_keys()?.revoke_s3_key(&id).await });
        revoked.await.during("revoke the S3 key")
    }

    async fn resolve_s3_key(&self, id: &str) -> Result<Option<ResolvedS3Key>> {
        let id = id.to_owned();
        let resolved =
            self.call(|it| async move { it.metadata.s3_keys()?.resolve_s3_key(&id).await });
        resolved.await.during("resolve the S3 key")
    }

    async fn s3_endpoint(&self) -> Result<S3EndpointInfo> {
        let described = self.call(|it| async move { it.metadata.s3_keys()?.s3_endpoint().await });
        described.await.during("find the S3 endpoint")
    }
}

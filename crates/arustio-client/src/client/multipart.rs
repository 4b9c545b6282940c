//! Implements [`MultipartControl`] for [`Client`].

use std::io;
use std::ops::Range;
use std::sync::Arc;

use arustio_client_core::error::Result;
use arustio_client_core::fs::{Committed, CreateOptions};
use arustio_client_core::telemetry::timing;
use arustio_types::FsPath;
use arustio_types::meta::FileStatus;
use arustio_ufs::PartInfo;
use async_trait::async_trait;
use bytes::Bytes;
use futures::stream::BoxStream;
use tracing::Instrument as _;

use super::{Client, ErrorContext as _, Services};
use crate::control::{MultipartControl, UploadInfo, UploadOptions};

#[async_trait]
impl MultipartControl for Client {
    async fn create_upload(&self, path: &FsPath, options: UploadOptions) -> Result<UploadInfo> {
        let created = self.change(path, |services, path| async move {
            let record = services.write.create_upload(&path, options).await?;
            Ok(UndeliveredUpload {
                info: UploadInfo::from_record(record),
                services: Some(services),
            })
        });
        let created = created
            .instrument(timing::operation("start_upload", path))
            .await;
        let created = created.map(UndeliveredUpload::deliver);
        created.context("start an upload to", path)
    }

    async fn upload_info(&self, path: &FsPath, id: &str) -> Result<UploadInfo> {
        let id = id.to_owned();
        let found = self.query(path, |it, path| async move {
            it.write.open_upload(&path, &id).await
        });
        let found = found.await.map(UploadInfo::from_record);
        found.context("find the upload to", path)
    }

    async fn upload_part(
        &self,
        path: &FsPath,
        id: &str,
        number: u32,
        length: u64,
        body: BoxStream<'static, io::Result<Bytes>>,
    ) -> Result<PartInfo> {
        let id = id.to_owned();
        let stored = self.query(path, |it, path| async move {
            it.write.upload_part(&path, &id, number, length, body).await
        });
        stored.await.context("upload a part of", path)
    }

    async fn copy_part(
        &self,
        path: &FsPath,
        id: &str,
        number: u32,
        source: &FileStatus,
        range: Range<u64>,
    ) -> Result<Option<PartInfo>> {
        let id = id.to_owned();
        let source = source.clone();
        let stored = self.query(path, |it, path| async move {
            it.write.copy_part(&path, &id, number, &source, range).await
        });
        stored.await.context("copy a part of", path)
    }

    async fn list_parts(&self, path: &FsPath, id: &str) -> Result<Vec<PartInfo>> {
        let id = id.to_owned();
        let parts = self.query(path, |it, path| async move {
            it.write.list_parts(&path, &id).await
        });
        parts.await.context("list the parts of", path)
    }

    async fn list_uploads(
        &self,
        directory: &FsPath,
        prefix: &str,
        after: Option<(String, String)>,
        limit: usize,
    ) -> Result<Vec<UploadInfo>> {
        let prefix = prefix.to_owned();
        let found = self.query(directory, |it, directory| async move {
            it.write
                .list_uploads(&directory, &prefix, after, limit)
                .await
        });
        let found = found.await.context("list the uploads in", directory)?;
        Ok(found.into_iter().map(UploadInfo::from_record).collect())
    }

    async fn complete_upload(
        &self,
        path: &FsPath,
        id: &str,
        parts: Vec<(u32, String)>,
        options: CreateOptions,
    ) -> Result<Committed> {
        let id = id.to_owned();
        let committed = self.change(path, |it, path| async move {
            it.write.complete_upload(&path, &id, &parts, options).await
        });
        let committed = committed
            .instrument(timing::operation("commit", path))
            .await;
        committed.map_err(|error| error.at(path).as_part_of("complete the upload to"))
    }

    async fn abort_upload(&self, path: &FsPath, id: &str) -> Result<()> {
        let id = id.to_owned();
        let aborted = self.change(path, |it, path| async move {
            it.write.abort_upload(&path, &id).await
        });
        aborted.await.context("abort the upload to", path)
    }
}

/// A new upload whose ID the caller has not received yet. Dropping it aborts the upload.
struct UndeliveredUpload {
    info: UploadInfo,
    /// `None` once the upload is delivered.
    services: Option<Arc<Services>>,
}

impl UndeliveredUpload {
    fn deliver(mut self) -> UploadInfo {
        self.services = None;
        self.info.clone()
    }
}

impl Drop for UndeliveredUpload {
    fn drop(&mut self) {
        let Some(services) = self.services.take() else {
            return;
        };
        let write = Arc::clone(&services.write);
        let info = self.info.clone();
        services.tasks.required(async move {
            if let Err(error) = write.abort_upload(&info.path, &info.id).await {
                tracing::debug!(%error, "cannot abort the upload of a canceled call; it will expire");
            }
        });
    }
}

//! Implements [`MultipartControl`] for [`Client`].

use std::io;
use std::sync::Arc;

use arustio_types::FsPath;
use arustio_ufs::{PartBody, PartInfo};
use async_trait::async_trait;
use bytes::Bytes;
use futures::stream::BoxStream;
use tracing::Instrument as _;

use super::Client;
use crate::error::Result;
use crate::fs::{Committed, CreateOptions, MultipartControl, UploadInfo, UploadOptions};
use crate::telemetry::timing;

#[async_trait]
impl MultipartControl for Client {
    async fn create_upload(&self, path: &FsPath, options: UploadOptions) -> Result<UploadInfo> {
        self.check_open()?;
        let write = Arc::clone(&self.services.write);
        let owned = path.clone();
        let create = async move { write.create_upload(&owned, options).await };
        let create = create.instrument(timing::operation("start_upload", path));
        let created = self.services.tasks.run_to_completion(create).await;
        let created = created.map(UploadInfo::from_record);
        created.map_err(|error| error.at(path).during("start an upload to"))
    }

    async fn upload_info(&self, path: &FsPath, id: &str) -> Result<UploadInfo> {
        self.check_open()?;
        let found = self.services.write.open_upload(path, id).await;
        let found = found.map(UploadInfo::from_record);
        found.map_err(|error| error.at(path).during("find the upload to"))
    }

    async fn upload_part(
        &self,
        path: &FsPath,
        id: &str,
        number: u32,
        length: u64,
        body: BoxStream<'static, io::Result<Bytes>>,
    ) -> Result<PartInfo> {
        self.check_open()?;
        let write = &self.services.write;
        let body = PartBody::new(length, body);
        let stored = write.upload_part(path, id, number, body).await;
        stored.map_err(|error| error.at(path).during("upload a part of"))
    }

    async fn list_parts(&self, path: &FsPath, id: &str) -> Result<Vec<PartInfo>> {
        self.check_open()?;
        let parts = self.services.write.list_parts(path, id).await;
        parts.map_err(|error| error.at(path).during("list the parts of"))
    }

    async fn list_uploads(
        &self,
        directory: &FsPath,
        prefix: &str,
        after: Option<(String, String)>,
        limit: usize,
    ) -> Result<Vec<UploadInfo>> {
        self.check_open()?;
        let write = &self.services.write;
        let found = write.list_uploads(directory, prefix, after, limit).await;
        let found = found.map_err(|error| error.at(directory).during("list the uploads in"))?;
        Ok(found.into_iter().map(UploadInfo::from_record).collect())
    }

    async fn complete_upload(
        &self,
        path: &FsPath,
        id: &str,
        parts: Vec<(u32, String)>,
        options: CreateOptions,
    ) -> Result<Committed> {
        self.check_open()?;
        let write = Arc::clone(&self.services.write);
        let owned = path.clone();
        let id = id.to_owned();
        let complete = async move { write.complete_upload(&owned, &id, &parts, options).await };
        let complete = complete.instrument(timing::operation("commit", path));
        let committed = self.services.tasks.run_to_completion(complete).await;
        committed.map_err(|error| error.at(path).as_part_of("complete the upload to"))
    }

    async fn abort_upload(&self, path: &FsPath, id: &str) -> Result<()> {
        self.check_open()?;
        let write = Arc::clone(&self.services.write);
        let owned = path.clone();
        let id = id.to_owned();
        let abort = async move { write.abort_upload(&owned, &id).await };
        let aborted = self.services.tasks.run_to_completion(abort).await;
        aborted.map_err(|error| error.at(path).during("abort the upload to"))
    }
}

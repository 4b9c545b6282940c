//! The provider and the [`UnderFileSystem`] implementation for the Hub. Every mutation fails with
//! `Unsupported`.

use std::collections::BTreeMap;
use std::sync::Arc;

use arustio_types::{UfsKey, WriteId};
use async_trait::async_trait;
use futures::StreamExt as _;
use futures::future::BoxFuture;
use futures::stream::{self, BoxStream};

use super::repository::Repository;
use super::settings::endpoint;
use crate::capability::{Capabilities, Support};
use crate::error::{ConfigError, KeyLocation, Result, UfsError};
use crate::provider::{OpenRequest, UfsProvider};
use crate::ufs::{
    Deleted, ListPage, ObjectEntry, Payload, ReadBody, UfsCopyOptions, UfsDeleteOptions,
    UfsDescription, UfsListOptions, UfsReadOptions, UfsWriteOptions, UnderFileSystem, UploadEntry,
    Written,
};
use crate::upload::resume::{PartBody, PartInfo, ResumedUpload};
use crate::upload::{AbortOptions, CompleteOptions, UfsUploadOptions, Upload, UploadId};

/// The provider for `hf://[datasets/]OWNER/REPO[@REVISION]` URIs.
#[derive(Debug, Clone, Copy, Default)]
pub struct HubProvider;

impl UfsProvider for HubProvider {
    fn open(&self, request: &OpenRequest) -> Result<Arc<dyn UnderFileSystem>> {
        Ok(Arc::new(HubUfs(Arc::new(Repository::open(request)?))))
    }

    fn location(&self, request: &OpenRequest) -> Result<BTreeMap<String, String>, ConfigError> {
        let endpoint = endpoint(request)?;
        let endpoint = endpoint.as_str().trim_end_matches('/').to_owned();
        Ok(BTreeMap::from([("endpoint".to_owned(), endpoint)]))
    }

    fn resolve_commit<'a>(
        &self,
        request: &'a OpenRequest,
    ) -> BoxFuture<'a, Result<Option<String>>> {
        Box::pin(async move { Repository::open(request)?.resolve_commit().await.map(Some) })
    }
}

/// A store backed by a repository.
#[derive(Debug)]
struct HubUfs(Arc<Repository>);

impl HubUfs {
    fn reject<T>(&self, key: &UfsKey) -> Result<T> {
        Err(read_only_error(self.describe().location(key)))
    }
}

#[async_trait]
impl UnderFileSystem for HubUfs {
    fn describe(&self) -> &UfsDescription {
        &self.0.description
    }

    fn capabilities(&self) -> Capabilities {
        Capabilities {
            create_only: Support::No,
            replace_if: Support::No,
            complete_if: Support::No,
            copy_source_if: Support::No,
            copy_target_if: Support::No,
            delete_if: Support::No,
            atomic_rename: false,
            write_id: false,
            max_write: 0,
            ..Capabilities::full()
        }
    }

    async fn head(&self, key: &UfsKey) -> Result<Option<ObjectEntry>> {
        self.0.head(key).await
    }

    async fn read(&self, key: &UfsKey, options: UfsReadOptions) -> Result<ReadBody> {
        self.0.read(key, options).await
    }

    fn list(&self, options: UfsListOptions) -> BoxStream<'static, Result<ListPage>> {
        let repository = Arc::clone(&self.0);
        options.paginate(move |rest| Arc::clone(&repository).page(rest))
    }

    fn list_uploads(&self, _: &UfsKey) -> BoxStream<'static, Result<UploadEntry>> {
        stream::empty().boxed()
    }

    async fn write(&self, key: &UfsKey, _: Payload, _: UfsWriteOptions) -> Result<Written> {
        self.reject(key)
    }

    async fn begin_upload(&self, key: &UfsKey, _: UfsUploadOptions) -> Result<Box<dyn Upload>> {
        self.reject(key)
    }

    fn resume_upload(&self, key: &UfsKey, _: &UploadId, _: WriteId) -> Box<dyn ResumedUpload> {
        Box::new(RejectedUpload(read_only_error(
            self.describe().location(key),
        )))
    }

    async fn abort_upload(&self, key: &UfsKey, _: &UploadId, _: AbortOptions) -> Result<()> {
        self.reject(key)
    }

    async fn delete(&self, key: &UfsKey, _: UfsDeleteOptions) -> Result<Deleted> {
        self.reject(key)
    }

    async fn copy(&self, _: &UfsKey, target: &UfsKey, _: UfsCopyOptions) -> Result<Written> {
        self.reject(target)
    }
}

/// An upload whose every operation fails with this error.
#[derive(Debug)]
struct RejectedUpload(UfsError);

#[async_trait]
impl ResumedUpload for RejectedUpload {
    async fn stream_part(&self, _: u32, _: PartBody) -> Result<PartInfo> {
        Err(self.0.clone())
    }

    async fn list_parts(&self) -> Result<Vec<PartInfo>> {
        Err(self.0.clone())
    }

    async fn select_parts(&self, _: &[(u32, String)]) -> Result<u64> {
        Err(self.0.clone())
    }

    async fn complete(&self, _: CompleteOptions) -> Result<Written> {
        Err(self.0.clone())
    }
}

fn read_only_error(at: KeyLocation) -> UfsError {
    UfsError::Unsupported {
        at,
        what: "writing",
        instead: "copy the files to a writable mount",
    }
}

//! A store wrapper that applies the key prefix of a mount's URI.
//!
//! It only translates keys: it adds the prefix to requests and strips it from responses. Error
//! messages show the prefix as part of the store's root.

use std::sync::Arc;
use std::time::Duration;

use arustio_types::{ObjectVersion, UfsKey, WriteId};
use async_trait::async_trait;
use futures::StreamExt;
use futures::stream::BoxStream;

use crate::capability::Capabilities;
use crate::error::Result;
use crate::ufs::{
    DeleteRequest, Deleted, ListPage, ObjectEntry, ObjectTags, Payload, ReadBody, UfsCopyOptions,
    UfsDeleteOptions, UfsDescription, UfsListOptions, UfsReadOptions, UfsRenameOptions,
    UfsWriteOptions, UnderFileSystem, UploadEntry, Written,
};
use crate::upload::resume::{PartInfo, ResumedUpload};
use crate::upload::{AbortOptions, PartCopy, UfsUploadOptions, Upload, UploadId};

/// A view of a store in which every key is relative to a fixed prefix.
#[derive(Debug)]
pub struct Rooted {
    inner: Arc<dyn UnderFileSystem>,
    prefix: Arc<str>,
    description: UfsDescription,
}

impl Rooted {
    /// Returns a view of the keys of `inner` under `prefix`, which must be empty or end in `/`.
    pub fn wrap(inner: Arc<dyn UnderFileSystem>, prefix: &str) -> Arc<dyn UnderFileSystem> {
        if prefix.is_empty() {
            return inner;
        }
        let inner_description = inner.describe();
        let root = format!(
            "{}/{}",
            inner_description.root,
            prefix.trim_end_matches('/')
        );
        let description = UfsDescription {
            root: Arc::from(root),
            ..inner_description.clone()
        };
        Arc::new(Self {
            inner,
            prefix: Arc::from(prefix),
            description,
        })
    }

    fn add_prefix(&self, key: &UfsKey) -> UfsKey {
        UfsKey::new(&format!("{}{key}", self.prefix))
    }

    fn strip_entry_prefix(&self, mut entry: ObjectEntry) -> ObjectEntry {
        entry.key = strip_prefix(&self.prefix, &entry.key);
        entry
    }
}

/// Converts a key of the inner store to one relative to `prefix`. Returns the empty key if it is
/// not under `prefix`.
fn strip_prefix(prefix: &str, key: &UfsKey) -> UfsKey {
    UfsKey::new(key.as_str().strip_prefix(prefix).unwrap_or_default())
}

fn strip_page_prefix(prefix: &str, mut page: ListPage) -> ListPage {
    for entry in &mut page.entries {
        entry.key = strip_prefix(prefix, &entry.key);
    }
    for common in page.common_prefixes.iter_mut().chain(&mut page.next) {
        *common = strip_prefix(prefix, common);
    }
    let modes = std::mem::take(&mut page.prefix_modes).into_iter();
    page.prefix_modes = (modes.map(|(key, mode)| (strip_prefix(prefix, &key), mode))).collect();
    for skipped in &mut page.skipped {
        if let Some(name) = skipped.name.strip_prefix(prefix) {
            skipped.name = name.to_owned();
        }
    }
    page
}

#[async_trait]
#[deny(clippy::missing_trait_methods)]
impl UnderFileSystem for Rooted {
    fn describe(&self) -> &UfsDescription {
        &self.description
    }

    fn capabilities(&self) -> Capabilities {
        self.inner.capabilities()
    }

    async fn head(&self, key: &UfsKey) -> Result<Option<ObjectEntry>> {
        let found = self.inner.head(&self.add_prefix(key)).await?;
        Ok(found.map(|entry| self.strip_entry_prefix(entry)))
    }

    async fn tags(&self, key: &UfsKey) -> Result<ObjectTags> {
        self.inner.tags(&self.add_prefix(key)).await
    }

    async fn set_tags(&self, key: &UfsKey, tags: &ObjectTags, deadline: Duration) -> Result<()> {
        let key = self.add_prefix(key);
        self.inner.set_tags(&key, tags, deadline).await
    }

    async fn set_mode(
        &self,
        key: &UfsKey,
        mode: u32,
        previous: u32,
    ) -> Result<Option<[ObjectVersion; 2]>> {
        self.inner
            .set_mode(&self.add_prefix(key), mode, previous)
            .await
    }

    async fn copy_annotations(
        &self,
        source: &UfsKey,
        target: &UfsKey,
        version: &ObjectVersion,
    ) -> Result<()> {
        let [source, target] = [source, target].map(|key| self.add_prefix(key));
        self.inner.copy_annotations(&source, &target, version).await
    }

    async fn read(&self, key: &UfsKey, options: UfsReadOptions) -> Result<ReadBody> {
        let mut read = self.inner.read(&self.add_prefix(key), options).await?;
        read.entry = self.strip_entry_prefix(read.entry);
        Ok(read)
    }

    async fn write(
        &self,
        key: &UfsKey,
        payload: Payload,
        options: UfsWriteOptions,
    ) -> Result<Written> {
        self.inner
            .write(&self.add_prefix(key), payload, options)
            .await
    }

    async fn begin_upload(
        &self,
        key: &UfsKey,
        mut options: UfsUploadOptions,
    ) -> Result<Box<dyn Upload>> {
        if let Some(source) = &mut options.copy_of {
            source.key = self.add_prefix(&source.key);
        }
        self.inner
            .begin_upload(&self.add_prefix(key), options)
            .await
    }

    fn resume_upload(
        &self,
        key: &UfsKey,
        upload: &UploadId,
        write_id: WriteId,
    ) -> Box<dyn ResumedUpload> {
        self.inner
            .resume_upload(&self.add_prefix(key), upload, write_id)
    }

    async fn copy_part(
        &self,
        key: &UfsKey,
        upload: &UploadId,
        mut part: PartCopy,
    ) -> Result<PartInfo> {
        part.source.key = self.add_prefix(&part.source.key);
        self.inner
            .copy_part(&self.add_prefix(key), upload, part)
            .await
    }

    fn list_uploads(&self, prefix: &UfsKey) -> BoxStream<'static, Result<UploadEntry>> {
        let root = Arc::clone(&self.prefix);
        let found = self.inner.list_uploads(&self.add_prefix(prefix));
        found
            .map(move |upload| {
                let mut upload = upload?;
                upload.key = strip_prefix(&root, &upload.key);
                Ok(upload)
            })
            .boxed()
    }

    async fn abort_upload(
        &self,
        key: &UfsKey,
        upload: &UploadId,
        options: AbortOptions,
    ) -> Result<()> {
        self.inner
            .abort_upload(&self.add_prefix(key), upload, options)
            .await
    }

    fn list(&self, mut options: UfsListOptions) -> BoxStream<'static, Result<ListPage>> {
        options.prefix = self.add_prefix(&options.prefix);
        options.start_after = options.start_after.map(|key| self.add_prefix(&key));
        let root = Arc::clone(&self.prefix);
        let pages = self.inner.list(options);
        pages
            .map(move |page| Ok(strip_page_prefix(&root, page?)))
            .boxed()
    }

    async fn delete(&self, key: &UfsKey, options: UfsDeleteOptions) -> Result<Deleted> {
        self.inner.delete(&self.add_prefix(key), options).await
    }

    async fn delete_batch(
        &self,
        requests: &[DeleteRequest],
        deadline: Duration,
    ) -> Result<Vec<Result<Deleted>>> {
        let add_prefix = |request: &DeleteRequest| DeleteRequest {
            key: self.add_prefix(&request.key),
            required: request.required.clone(),
            check: request.check,
        };
        let requests: Vec<_> = requests.iter().map(add_prefix).collect();
        self.inner.delete_batch(&requests, deadline).await
    }

    async fn copy(
        &self,
        source: &UfsKey,
        target: &UfsKey,
        options: UfsCopyOptions,
    ) -> Result<Written> {
        let source = self.add_prefix(source);
        let target = self.add_prefix(target);
        self.inner.copy(&source, &target, options).await
    }

    async fn rename(
        &self,
        source: &UfsKey,
        target: &UfsKey,
        options: UfsRenameOptions,
    ) -> Result<Written> {
        let source = self.add_prefix(source);
        let target = self.add_prefix(target);
        self.inner.rename(&source, &target, options).await
    }
}

#[cfg(test)]
mod tests {
    use std::sync::Arc;

    use arustio_types::{ManualClock, Timestamp};

    use super::*;
    use crate::memory::{MemoryStore, MemoryUfs};
    use crate::testing::conformance::{self, StoreUnderTest};

    #[tokio::test]
    async fn rooted_store_passes_conformance_and_reports_its_root() {
        let clock = ManualClock::new(Timestamp::from_millis(1));
        let store = MemoryStore::new(1, Arc::new(clock));
        let ufs = Arc::new(MemoryUfs::new("t", Arc::clone(&store)));
        let rooted = Rooted::wrap(ufs, "some/prefix/");
        assert_eq!(&*rooted.describe().root, "mem://t/some/prefix");
        conformance::all(&StoreUnderTest::new(Arc::clone(&rooted), "")).await;
        conformance::unusual_keys_do_not_affect_other_keys(&StoreUnderTest::new(rooted, "x/"))
            .await;
    }
}

//! The additional tests of `arustio fs mount --check`, which use a store as a mount would.

use std::ops::Range;

use arustio_types::{ObjectVersion, UfsKey};
use bytes::Bytes;
use futures::{StreamExt as _, TryStreamExt as _, stream};

use super::scratch::Scratch;
use crate::error::{Result, UfsError};
use crate::ufs::{
    DeleteRequest, ListPage, UfsCopyOptions, UfsListOptions, UfsReadOptions, WriteMode, delete_many,
};
use crate::upload::{CompleteOptions, UfsUploadOptions};

/// The size of the first part of the test upload, which is the minimum of S3.
const PART_BYTES: u64 = 5 << 20;

impl Scratch<'_> {
    /// Runs all tests, and adds one line for each to `checks`. Returns the first failure.
    pub(super) async fn test_transfers(&self, checks: &mut Vec<String>) -> Result<()> {
        let results = [
            (
                "overwrite and list a name with special characters",
                self.test_overwrite().await,
            ),
            ("upload two parts and read a range", self.test_parts().await),
            ("copy, and delete in a batch", self.test_move().await),
        ];
        for (name, result) in &results {
            checks.push(match result {
                Ok(()) => format!("{name}: yes"),
                Err(error) => format!("{name}: no ({error})"),
            });
        }
        results.into_iter().try_for_each(|(_, result)| result)
    }

    async fn test_overwrite(&self) -> Result<()> {
        let key = self.new_key(" +%41&=é");
        let options = self.write_options(WriteMode::ReplaceIf(self.put(&key, "old").await?));
        let version = self.ufs.write(&key, "new".into(), options).await?.version;
        let pages = self.ufs.list(UfsListOptions::all(key.as_str()));
        let pages: Vec<ListPage> = pages.try_collect().await?;
        let is_listed = pages
            .iter()
            .flat_map(|page| &page.entries)
            .any(|it| it.key == key && it.version == version);
        self.verify(is_listed, &key, "the listing lacks the written version")?;
        self.verify_read(&key, version, 0..3, b"new").await
    }

    async fn test_parts(&self) -> Result<()> {
        let key = self.new_key("");
        let mut options = UfsUploadOptions::new(self.write_id(), self.deadline);
        options.mode = Some(WriteMode::CreateOnly);
        let upload = self.ufs.begin_upload(&key, options).await?;
        let first = Bytes::from(vec![b'a'; PART_BYTES as usize]);
        let options = CompleteOptions::new(WriteMode::CreateOnly, self.deadline);
        let written = self.finish_upload(&*upload, vec![first.into(), "bc".into()], options);
        let range = PART_BYTES - 1..PART_BYTES + 1;
        self.verify_read(&key, written.await?.version, range, b"ab")
            .await
    }

    async fn test_move(&self) -> Result<()> {
        let source = self.new_key("");
        let target = self.new_key("");
        let version = self.put(&source, "data").await?;
        let mode = WriteMode::CreateOnly;
        let options = UfsCopyOptions::new(version.clone(), mode, self.write_id(), self.deadline);
        let copied = self.ufs.copy(&source, &target, options).await?.version;
        self.verify_read(&target, copied.clone(), 0..4, b"data")
            .await?;
        let requests = [(source, version), (target, copied)].map(|(key, version)| DeleteRequest {
            key,
            required: Some(version),
            check: crate::VersionCheck::Listing,
        });
        let deleted = delete_many(self.ufs, stream::iter(requests).boxed(), self.deadline);
        for deleted in deleted.collect::<Vec<_>>().await {
            deleted.result?;
            let key = &deleted.request.key;
            let is_deleted = self.version(key).await?.is_none();
            self.verify(is_deleted, key, "the object exists after its deletion")?;
        }
        Ok(())
    }

    async fn verify_read(
        &self,
        key: &UfsKey,
        version: ObjectVersion,
        range: Range<u64>,
        expected: &[u8],
    ) -> Result<()> {
        let options = UfsReadOptions {
            range: Some(range),
            required: Some(version),
            ..UfsReadOptions::default()
        };
        let chunks: Vec<Bytes> = self
            .ufs
            .read(key, options)
            .await?
            .body
            .try_collect()
            .await?;
        self.verify(
            chunks.concat() == expected,
            key,
            "a read returned wrong bytes",
        )
    }

    fn verify(&self, holds: bool, key: &UfsKey, problem: &str) -> Result<()> {
        holds.then_some(()).ok_or_else(|| UfsError::Failed {
            at: self.ufs.describe().location(key),
            what: problem.to_owned(),
        })
    }
}

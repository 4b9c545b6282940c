//! Stages and commits the blocks of a blob.
//!
//! All writers of a blob share its uncommitted blocks, and any commit discards the others' blocks.
//! Every attempt to stage a block therefore uses a new random ID, and a commit names each block as
//! `Uncommitted`. A commit publishes exactly the bytes that its writer staged, or fails.

use std::time::Duration;

use arustio_types::UfsKey;
use base64::Engine as _;
use base64::prelude::BASE64_STANDARD;
use bytes::Bytes;

use super::client::{BlobRequest, Container};
use super::metadata::Attributes;
use crate::error::{Result, UfsError};
use crate::http::messages::random_id;
use crate::ufs::{WriteMode, Written};

impl Container {
    /// Sends the `PUT` in `request` as Put Block, and returns the block's ID.
    pub(super) async fn stage(&self, mut request: BlobRequest, limit: Duration) -> Result<String> {
        let id = self.assign_block_id(&mut request)?;
        self.send(request, limit).await?;
        Ok(id)
    }

    /// Turns the `PUT` in `request` into one of a new block, and returns the block's ID.
    pub(super) fn assign_block_id(&self, request: &mut BlobRequest) -> Result<String> {
        // All uncommitted blocks of a blob must have IDs of the same length, even those that a dead
        // writer has left. The Python, Java and .NET SDKs use 48 bytes.
        let id = BASE64_STANDARD.encode(random_id(self.location(&request.key))?.repeat(3));
        request.query = vec![("comp", "block".to_owned()), ("blockid", id.clone())];
        Ok(id)
    }

    /// Publishes `blocks` as the blob `key` if `mode` holds. Fails with `PartsDiscarded` if it
    /// holds, but the blocks have been discarded.
    pub(super) async fn commit(
        &self,
        key: &UfsKey,
        blocks: &[String],
        attributes: &Attributes,
        mode: &WriteMode,
        deadline: Duration,
    ) -> Result<Written> {
        let request = if blocks.is_empty() {
            BlobRequest::put(key, "".into()).whole_blob()
        } else {
            let list = blocks.join("</Uncommitted><Uncommitted>");
            let document = format!(
                "<?xml version=\"1.0\" encoding=\"utf-8\"?>\
                 <BlockList><Uncommitted>{list}</Uncommitted></BlockList>"
            );
            let mut request = BlobRequest::put(key, Bytes::from(document).into());
            request.query.push(("comp", "blocklist".to_owned()));
            request
        };
        let result = self.publish(request, attributes, mode, deadline).await;
        if matches!(
            result,
            Err(UfsError::NotFound { .. } | UfsError::PartsDiscarded { .. })
        ) {
            // The write that discarded the blocks usually violates the precondition too.
            self.check_precondition(key, mode).await?;
        }
        result
    }
}

//! Multipart uploads: begun with a write id, completed under a condition.

use std::collections::BTreeMap;
use std::ops::Range;
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};
use std::time::Duration;

use arustio_types::{ObjectVersion, UfsKey, WriteId};
use async_trait::async_trait;
use bytes::Bytes;
use http::Method;
use parking_lot::Mutex;

use super::fault::{Fault, Lost};
use super::http::answer;
use super::s3::{Shared, WRITE_ID_HEADER, quoted, version_of};
use super::s3_answers::{BegunAnswer, TagAnswer, complete_document, parse};
use super::s3_conditions::Habit;
use super::s3_headers::ObjectHeaders;
use super::s3_requests::{Ask, Header, within};
use super::s3_write::{condition, condition_on_absent, lost};
use crate::capability::Support;
use crate::error::{Result, UfsError};
use crate::ufs::{ConditionCheck, Payload, Written};
use crate::until::Until;
use crate::upload::{AbortOptions, CompleteOptions, Upload, UploadId};

/// For the abort of an upload that was dropped.
const ABORT_DEADLINE: Duration = Duration::from_secs(10);

/// An upload that was begun.
#[derive(Debug)]
pub(super) struct S3Upload {
    shared: Arc<Shared>,
    key: UfsKey,
    id: UploadId,
    headers: ObjectHeaders,
    /// Tags of the parts that were taken.
    tags: Mutex<BTreeMap<u32, String>>,
    /// Dropping it must abort it.
    open: AtomicBool,
}

impl S3Upload {
    /// Begins an upload; `carried` are headers of the object to be.
    pub(super) async fn begin(
        shared: &Arc<Shared>,
        key: &UfsKey,
        write_id: WriteId,
        carried: ObjectHeaders,
        deadline: Duration,
    ) -> Result<Self> {
        let ask = Ask {
            method: Method::POST,
            key: Some(key),
            query: &[("uploads", "")],
            headers: vec![(WRITE_ID_HEADER, write_id.to_string())],
            carried: carried.headers.clone(),
            encrypts: true,
            ..Ask::default()
        };
        let begun = within(deadline, async {
            parse::<BegunAnswer>(&shared.requests.ask(ask).await?)
        });
        let context = shared.context(key, true, Lost::Conflict);
        let begun = begun.await.map_err(|fault| context.explain(fault))?;
        Ok(Self {
            shared: Arc::clone(shared),
            key: key.clone(),
            id: UploadId::new(&begun.upload_id),
            headers: carried,
            tags: Mutex::default(),
            open: AtomicBool::new(true),
        })
    }

    /// Notes the tag of a part that the store took.
    fn took(&self, number: u32, tag: String) {
        self.tags.lock().insert(number, tag);
    }

    /// Has the store copy a part from a version of an object: a range of it, or all.
    pub(super) async fn copy_part(
        &self,
        number: u32,
        (source, version): (&UfsKey, &ObjectVersion),
        range: Option<Range<u64>>,
        until: &Until,
    ) -> Result<()> {
        let (shared, text) = (&self.shared, number.to_string());
        let range =
            range.map(|range| format!("bytes={}-{}", range.start, range.end.saturating_sub(1)));
        let copied = loop {
            let stated = shared.unheard.stated(Some(Habit::PartSource));
            let mut headers = vec![("x-amz-copy-source", shared.requests.copy_source(source))];
            headers.extend(stated.map(|_| ("x-amz-copy-source-if-match", quoted(version))));
            headers.extend(
                range
                    .clone()
                    .map(|range| ("x-amz-copy-source-range", range)),
            );
            let ask = Ask {
                method: Method::PUT,
                key: Some(&self.key),
                query: &[("partNumber", &text), ("uploadId", self.id.as_str())],
                headers,
                ..Ask::default()
            };
            let sent = within(until.check(shared.place(&self.key))?, async {
                parse::<TagAnswer>(&shared.requests.ask(ask).await?)
            });
            match sent.await {
                Err(fault) if shared.unheard.learns(stated, &fault) => {}
                copied => break copied,
            }
        };
        if matches!(&copied, Err(Fault::Refused(no)) if no.code == "NoSuchUpload") {
            let at = shared.place(&self.key);
            return Err(UfsError::UploadGone { at });
        }
        // A part is part of nothing yet: only the source can be refused.
        let context = shared.context(source, true, Lost::Stale);
        let copied = copied.map_err(|fault| match context.explain(fault) {
            UfsError::NotFound { at } => UfsError::Stale { at },
            // Stores that do not copy parts say so in many ways.
            UfsError::InvalidArgument { at, .. } | UfsError::BadAnswer { at, .. } => {
                UfsError::Unsupported {
                    at,
                    what: "copying a part",
                    instead: "copy the whole object",
                }
            }
            error => error,
        })?;
        self.took(number, copied.e_tag);
        Ok(())
    }

    fn document(&self) -> Result<String> {
        let tags = self.tags.lock();
        let count = u32::try_from(tags.len()).unwrap_or(u32::MAX);
        if tags.keys().copied().ne(1..=count) {
            let what = "a part is missing".to_owned();
            let at = self.shared.place(&self.key);
            return Err(UfsError::InvalidArgument { at, what });
        }
        Ok(complete_document(
            tags.iter().map(|(number, tag)| (*number, tag.as_str())),
        ))
    }

    async fn finish(
        &self,
        document: String,
        condition: Option<Header>,
        deadline: Duration,
    ) -> Result<Written, Fault> {
        let ask = Ask {
            method: Method::POST,
            key: Some(&self.key),
            query: &[("uploadId", self.id.as_str())],
            headers: condition.into_iter().collect(),
            body: Bytes::from(document).into(),
            ..Ask::default()
        };
        within(deadline, async {
            let response = self.shared.requests.send(ask).await?;
            let version_id = response.headers().get("x-amz-version-id").cloned();
            let version_id = version_id.as_ref().and_then(|id| id.to_str().ok());
            let body = answer(response.into_body()).await?;
            let done: TagAnswer = parse(&body)?;
            Ok(Written::answered(version_of(&done.e_tag, version_id)))
        })
        .await
    }
}

#[async_trait]
impl Upload for S3Upload {
    fn id(&self) -> &UploadId {
        &self.id
    }

    async fn put_part(&self, number: u32, payload: Payload, deadline: Duration) -> Result<()> {
        let text = number.to_string();
        let ask = Ask {
            key: Some(&self.key),
            query: &[("partNumber", &text), ("uploadId", self.id.as_str())],
            body: payload,
            ..Ask::default()
        };
        let sent = self.shared.put(ask, deadline).await;
        let context = self.shared.context(&self.key, true, Lost::Conflict);
        self.took(
            number,
            quoted(&sent.map_err(|fault| context.explain(fault))?),
        );
        Ok(())
    }

    async fn keep_part(
        &self,
        number: u32,
        version: &ObjectVersion,
        range: Range<u64>,
        deadline: Duration,
    ) -> Result<bool> {
        // Without the condition on the source nobody knows whose bytes were copied.
        let is_guarded = || {
            self.shared.capabilities().copy_source_if == Support::Atomic
                && !self.shared.unheard.has(Habit::PartSource)
        };
        if !is_guarded() {
            return Ok(false);
        }
        let until = Until::new(deadline);
        match self
            .copy_part(number, (&self.key, version), Some(range), &until)
            .await
        {
            Err(UfsError::Unsupported { .. } | UfsError::PermissionDenied { .. }) => Ok(false),
            copied => copied.map(|()| is_guarded()),
        }
    }

    async fn complete(&self, options: CompleteOptions) -> Result<Written> {
        let until = Until::new(options.deadline);
        let (shared, mode) = (&self.shared, &options.mode);
        if self.tags.lock().is_empty() {
            self.put_part(1, Payload::default(), options.deadline)
                .await?;
        }
        let document = self.document()?;
        loop {
            let support = shared.capabilities().complete_if;
            shared
                .look_before(&self.key, mode, support, options.guard)
                .await?;
            let stated = shared.unheard.stated(Habit::of_completion(mode));
            let condition = condition(mode).filter(|_| stated.is_some());
            let left = until.check(shared.place(&self.key))?;
            // Until the answer is there nobody may abort what may just become an object.
            self.open.store(false, Ordering::SeqCst);
            let fault = match self.finish(document.clone(), condition, left).await {
                Ok(written) => {
                    let cache = &shared.header_cache;
                    cache.insert(&self.key, &written.version, &self.headers);
                    return Ok(written);
                }
                Err(fault) => fault,
            };
            if options.guard == ConditionCheck::Careful && shared.unheard.learns(stated, &fault) {
                self.open.store(true, Ordering::SeqCst);
                continue;
            }
            let no_upload = matches!(&fault, Fault::Refused(no) if no.code == "NoSuchUpload");
            let context = shared.context(&self.key, true, lost(mode));
            let error = match context.explain(fault) {
                error if no_upload => error,
                error => condition_on_absent(error, mode),
            };
            self.open.store(!error.unanswered(), Ordering::SeqCst);
            return Err(error);
        }
    }

    async fn abort(&self, options: AbortOptions) -> Result<()> {
        self.open.store(false, Ordering::SeqCst);
        abort(&self.shared, &self.key, &self.id, options.deadline).await
    }
}

impl Drop for S3Upload {
    fn drop(&mut self) {
        if !self.open.swap(false, Ordering::SeqCst) {
            return;
        }
        // Bounded by its deadline, and nothing waits for it: whoever must be sure aborts.
        let Ok(runtime) = tokio::runtime::Handle::try_current() else {
            return;
        };
        let (shared, key, id) = (Arc::clone(&self.shared), self.key.clone(), self.id.clone());
        runtime.spawn(async move {
            if let Err(error) = abort(&shared, &key, &id, ABORT_DEADLINE).await {
                tracing::warn!(%error, "an upload that was given up could not be aborted");
            }
        });
    }
}

/// Aborts an upload; an absent one is success.
pub(super) async fn abort(
    shared: &Shared,
    key: &UfsKey,
    id: &UploadId,
    deadline: Duration,
) -> Result<()> {
    let ask = Ask {
        method: Method::DELETE,
        key: Some(key),
        query: &[("uploadId", id.as_str())],
        ..Ask::default()
    };
    match within(deadline, shared.requests.send(ask)).await {
        Ok(_) => Ok(()),
        Err(fault) => match shared.context(key, true, Lost::Conflict).explain(fault) {
            UfsError::NotFound { .. } => Ok(()),
            error => Err(error),
        },
    }
}

//! Copying inside a bucket under two conditions (U4).
//!
//! Where the store obeys both conditions of `CopyObject`, that is one request. Where it
//! ignores the one on the target, as MinIO does, a small object is read and written anew,
//! which is two requests; the copy of a larger one is an upload whose parts are copied and
//! whose completion is conditional. Where parts cannot be copied either, as in Google's
//! store, it is `CopyObject` after a look.
//!
//! Headers of the source that people see (type, encoding, their own metadata) and its tags
//! go along; the write id never does.

use std::sync::Arc;
use std::time::Duration;

use arustio_types::{ObjectVersion, UfsKey};
use bytes::Bytes;
use futures::{StreamExt, TryStreamExt};
use http::{HeaderMap, Method};

use super::fault::Fault;
use super::s3::{Shared, WRITE_ID_HEADER, quoted, version_of};
use super::s3_answers::{TagAnswer, parse};
use super::s3_conditions::Habit;
use super::s3_headers::{ObjectHeaders, add_tags, kept_by_copy, tag_count};
use super::s3_requests::{Ask, Header, within};
use super::s3_upload::S3Upload;
use super::s3_write::{condition, condition_on_absent, delete, lost, write};
use crate::capability::Support;
use crate::error::{Result, UfsError};
use crate::ufs::{
    ConditionCheck, Payload, UfsCopyOptions, UfsDeleteOptions, UfsReadOptions, UfsWriteOptions,
    Written,
};
use crate::until::Until;
use crate::upload::{AbortOptions, CompleteOptions, Upload};

/// Bytes of one copied part; the store moves them, so that a big part costs us nothing.
const PART: u64 = 512 << 20;
/// Largest object of one `CopyObject`.
const LARGEST_AT_ONCE: u64 = 5 << 30;
/// Copied parts in flight.
const PARTS_IN_FLIGHT: usize = 4;
/// What is read and written anew takes less time than two more answers of the store, also on a slow line.
const SMALL: u64 = 256 << 10;
/// For giving up an upload after its copy failed.
const ABORT_DEADLINE: Duration = Duration::from_secs(5);

/// The object that is copied.
struct Source<'a> {
    key: &'a UfsKey,
    size: u64,
    headers: HeaderMap,
    has_tags: bool,
}

/// Copies `source` to `target` as `options` say.
pub(super) async fn copy(
    shared: &Arc<Shared>,
    source: &UfsKey,
    target: &UfsKey,
    options: UfsCopyOptions,
) -> Result<Written> {
    let until = Until::new(options.deadline);
    // Whoever wants to know what the store does with a wrong version gets no help from us.
    let careful = options.guard == ConditionCheck::Careful;
    let capabilities = shared.capabilities();
    let obeys = capabilities.copy_source_if == Support::Atomic
        && capabilities.copy_target_if == Support::Atomic;
    let wanted = &options.source_version;
    let (found, content) = match careful && !obeys {
        true => fetch(shared, source, wanted).await?,
        false => (look(shared, source, careful.then_some(wanted)).await?, None),
    };
    let job = Copy {
        shared,
        source: found,
        target,
        options,
        until,
    };
    let small = job.source.size <= LARGEST_AT_ONCE;
    if !careful || (obeys && small) {
        return job.at_once(true).await;
    }
    if let Some(content) = content {
        return job.anew(content).await;
    }
    if small && shared.unheard.has(Habit::PartCopy) {
        return job.after_a_look().await;
    }
    match job.in_parts().await {
        Err(UfsError::Unsupported { .. }) if small => {
            let copied = job.after_a_look().await?;
            shared.unheard.note(Habit::PartCopy);
            Ok(copied)
        }
        done => done,
    }
}

/// The source, if it is the version that is wanted.
async fn look<'a>(
    shared: &Shared,
    key: &'a UfsKey,
    wanted: Option<&ObjectVersion>,
) -> Result<Source<'a>> {
    let stale = || UfsError::Stale {
        at: shared.place(key),
    };
    let found = shared.head_with_headers(key).await?;
    let (entry, headers) = found.ok_or_else(stale)?;
    if wanted.is_some_and(|wanted| *wanted != entry.version) {
        return Err(stale());
    }
    Ok(Source {
        key,
        size: entry.size,
        headers: kept_by_copy(&headers),
        has_tags: tag_count(&headers) > 0,
    })
}

/// The source, if it is the version that is wanted, and its content if it is small.
async fn fetch<'a>(
    shared: &Shared,
    key: &'a UfsKey,
    wanted: &ObjectVersion,
) -> Result<(Source<'a>, Option<Payload>)> {
    let options = UfsReadOptions {
        range: Some(0..SMALL),
        required: Some(wanted.clone()),
    };
    let (read, headers) = match shared.read(key, &options).await {
        Ok(read) => read,
        // An empty object has no range. Some stores say so before they compare the version.
        Err(UfsError::InvalidRange { .. }) => {
            let found = look(shared, key, Some(wanted)).await?;
            let empty = (found.size == 0).then(Payload::default);
            return Ok((found, empty));
        }
        Err(UfsError::NotFound { at }) => return Err(UfsError::Stale { at }),
        Err(error) => return Err(error),
    };
    // The store may have ignored the condition.
    if read.entry.version != *wanted {
        return Err(UfsError::Stale {
            at: shared.place(key),
        });
    }
    let source = Source {
        key,
        size: read.entry.size,
        headers: kept_by_copy(&headers),
        has_tags: tag_count(&headers) > 0,
    };
    let pieces: Vec<Bytes> = read.body.try_collect().await?;
    let content = Payload::from(pieces);
    if content.len() != read.range.end {
        return Err(shared.bad_answer(key, "it ends too early"));
    }
    let whole = content.len() == source.size;
    Ok((source, whole.then_some(content)))
}

struct Copy<'a> {
    shared: &'a Arc<Shared>,
    source: Source<'a>,
    target: &'a UfsKey,
    options: UfsCopyOptions,
    until: Until,
}

impl Copy<'_> {
    fn left(&self) -> Result<Duration> {
        self.until.check(self.shared.place(self.target))
    }

    /// Returns the source's headers and tags. `CopyObject` does not need this: it copies tags itself.
    async fn headers_with_tags(&self) -> Result<ObjectHeaders> {
        let mut headers = self.source.headers.clone();
        if self.source.has_tags {
            add_tags(self.shared, self.source.key, &mut headers).await?;
        }
        Ok(ObjectHeaders::new(headers))
    }

    /// Whether the source is still what is to be copied.
    async fn look_again(&self) -> Result<()> {
        let wanted = Some(&self.options.source_version);
        look(self.shared, self.source.key, wanted).await.map(drop)
    }

    /// One `CopyObject`, where the store does not keep both conditions: the target is looked at
    /// before, and where need be the source after it.
    async fn after_a_look(&self) -> Result<Written> {
        let (shared, mode, guard) = (self.shared, &self.options.mode, self.options.guard);
        shared
            .look_before(self.target, mode, Support::Checked, guard)
            .await?;
        let copied = self.at_once(false).await?;
        if shared.capabilities().copy_source_if != Support::Atomic
            && let Err(changed) = self.look_again().await
        {
            // Nobody knows what was copied.
            let options = UfsDeleteOptions::new(Some(copied.version), ABORT_DEADLINE);
            delete(shared, self.target, &options).await?;
            return Err(changed);
        }
        Ok(copied)
    }

    fn copy_source(&self) -> Header {
        let source = self.shared.requests.copy_source(self.source.key);
        ("x-amz-copy-source", source)
    }

    fn source_condition(&self) -> Header {
        let tag = quoted(&self.options.source_version);
        ("x-amz-copy-source-if-match", tag)
    }

    /// One `CopyObject`; the condition on the source is always stated, the one on the target
    /// only where the store is to keep it.
    async fn at_once(&self, states_target: bool) -> Result<Written> {
        let mut headers = vec![
            self.copy_source(),
            self.source_condition(),
            ("x-amz-metadata-directive", "REPLACE".to_owned()),
            (WRITE_ID_HEADER, self.options.write_id.to_string()),
        ];
        headers.extend(condition(&self.options.mode).filter(|_| states_target));
        let ask = Ask {
            method: Method::PUT,
            key: Some(self.target),
            headers,
            carried: self.source.headers.clone(),
            encrypts: true,
            ..Ask::default()
        };
        let done = within(self.left()?, async {
            parse::<TagAnswer>(&self.shared.requests.ask(ask).await?)
        });
        match done.await {
            Ok(done) => Ok(Written::answered(version_of(&done.e_tag, None))),
            Err(fault) => Err(self.refused(fault).await),
        }
    }

    /// Which of the two conditions was lost.
    async fn refused(&self, fault: Fault) -> UfsError {
        let mode = &self.options.mode;
        let precondition = matches!(&fault, Fault::Refused(no) if no.status == 412);
        if precondition && let Err(error) = self.look_again().await {
            return error;
        }
        let context = self.shared.context(self.target, true, lost(mode));
        condition_on_absent(context.explain(fault), mode)
    }

    /// An upload of copied parts, completed under the condition on the target.
    async fn in_parts(&self) -> Result<Written> {
        let (target, write_id) = (self.target, self.options.write_id);
        let headers = self.headers_with_tags().await?;
        let upload = S3Upload::begin(self.shared, target, write_id, headers, self.left()?).await?;
        let done = self.fill_and_complete(&upload).await;
        if done.is_err() {
            // Also when the completion got no answer: if it is still to come it finds no
            // upload then, and if it came there is none to abort.
            let options = AbortOptions {
                deadline: ABORT_DEADLINE,
            };
            if let Err(error) = upload.abort(options).await {
                tracing::warn!(%error, "the upload of a failed copy could not be aborted");
            }
        }
        done
    }

    async fn fill_and_complete(&self, upload: &S3Upload) -> Result<Written> {
        let ranges = ranges(self.source.size);
        let single = ranges.len() == 1;
        futures::stream::iter(ranges)
            .map(|(number, first, last)| {
                let range = (!single).then_some(first..last + 1);
                let source = (self.source.key, &self.options.source_version);
                upload.copy_part(number, source, range, &self.until)
            })
            .buffer_unordered(PARTS_IN_FLIGHT)
            .try_collect::<()>()
            .await?;
        if self.shared.capabilities().copy_source_if != Support::Atomic
            || self.shared.unheard.has(Habit::PartSource)
        {
            self.look_again().await?;
        }
        let mut options = CompleteOptions::new(self.options.mode.clone(), self.left()?);
        options.guard = self.options.guard;
        upload.complete(options).await
    }

    /// A new object, under the condition on the target alone: the source was read as the version
    /// that is meant.
    async fn anew(&self, content: Payload) -> Result<Written> {
        let (shared, carried) = (self.shared, &self.headers_with_tags().await?);
        let mode = self.options.mode.clone();
        let options = UfsWriteOptions::new(mode, self.options.write_id, self.left()?);
        write(shared, self.target, content, &options, carried).await
    }
}

/// Number, first and last byte of each part.
fn ranges(size: u64) -> Vec<(u32, u64, u64)> {
    // At most 10,000 parts, whatever the size.
    let part = PART.max(size.div_ceil(10_000));
    let starts = (0..size).step_by(usize::try_from(part).unwrap_or(usize::MAX));
    let numbered = (1..).zip(starts);
    numbered
        .map(|(number, first)| (number, first, (first + part).min(size) - 1))
        .collect()
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn parts_cover_every_byte_once() {
        assert_eq!(ranges(1), [(1, 0, 0)]);
        assert_eq!(ranges(PART), [(1, 0, PART - 1)]);
        assert_eq!(ranges(PART + 1), [(1, 0, PART - 1), (2, PART, PART)]);
        assert!(ranges(5 << 40).len() <= 10_000);
    }
}

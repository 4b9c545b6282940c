//! Listing objects and uploads.
//!
//! A page is checked before it is believed: names in strictly rising byte order, below
//! the prefix, behind the page before. Merges rely on it (L1), and a store that lists in
//! another order (S3 Express) must not look like one whose objects were deleted.

use std::sync::Arc;
use std::time::Duration;

use arustio_types::{Timestamp, UfsKey};
use futures::stream::{BoxStream, try_unfold};
use futures::{StreamExt, TryStreamExt};
use http::Method;

use super::fault::{Fault, Lost};
use super::http::answer;
use super::s3::{Shared, version_of};
use super::s3_answers::{ListAnswer, UploadsAnswer, header_time, listed_key, listed_time, parse};
use super::s3_requests::{Ask, within};
use crate::error::{Result, UfsError};
use crate::ufs::{EntryKind, ListPage, ObjectEntry, UfsListOptions, UploadEntry};
use crate::upload::UploadId;

/// Names on one page; the most that stores give.
pub(super) const PAGE: usize = 1000;
/// For one page.
const DEADLINE: Duration = Duration::from_secs(60);

/// Where a listing stands.
struct Listing {
    shared: Arc<Shared>,
    options: UfsListOptions,
    after: Option<UfsKey>,
    token: Option<String>,
    left: usize,
}

/// The pages of a listing.
pub(super) fn pages(
    shared: Arc<Shared>,
    options: UfsListOptions,
) -> BoxStream<'static, Result<ListPage>> {
    let listing = Listing {
        shared,
        after: options.start_after.clone(),
        token: None,
        left: options.limit.map_or(usize::MAX, |limit| limit.max(1)),
        options,
    };
    try_unfold(Some(listing), |listing| async {
        let Some(mut listing) = listing else {
            return Ok(None);
        };
        let page = listing.next().await?;
        let on = page.next.is_some() && listing.left > 0;
        Ok(Some((page, on.then_some(listing))))
    })
    .boxed()
}

impl Listing {
    async fn next(&mut self) -> Result<ListPage> {
        loop {
            let context = self
                .shared
                .context(&self.options.prefix, false, Lost::Stale);
            let before = self.token.clone();
            let asked = self.ask().await;
            let (page, truncated) =
                asked.map_err(|fault| match context.clone().explain(fault) {
                    // An empty prefix is listed with status 200, so any 404 is about the bucket.
                    UfsError::NotFound { at } => UfsError::RootMissing {
                        ufs: at.ufs,
                        what: format!("the bucket {:?}", context.route.bucket),
                    },
                    error => error,
                })?;
            // Everything on it was behind the start: nothing is said about the rest yet.
            if page.names() == 0 && truncated {
                if before.is_some() && before == self.token {
                    let stuck = "an empty page goes on with itself".to_owned();
                    return Err(context.explain(Fault::BadAnswer(stuck)));
                }
                continue;
            }
            self.left -= page.names().min(self.left);
            self.after.clone_from(&page.next);
            return Ok(page);
        }
    }

    async fn ask(&mut self) -> Result<(ListPage, bool), Fault> {
        let most = self.left.min(PAGE).to_string();
        let prefix = self.options.prefix.as_str();
        let mut query = vec![
            ("list-type", "2"),
            ("encoding-type", "url"),
            ("max-keys", most.as_str()),
            ("prefix", prefix),
        ];
        if self.options.delimiter {
            query.push(("delimiter", "/"));
        }
        let start = self.after.as_ref().map(|after| self.start_behind(after));
        match (&self.token, &start) {
            (Some(token), _) => query.push(("continuation-token", token)),
            (None, Some(start)) => query.push(("start-after", start)),
            (None, None) => {}
        }
        let ask = Ask {
            method: Method::GET,
            query: &query,
            ..Ask::default()
        };
        let body = within(DEADLINE, self.shared.requests.ask(ask)).await?;
        let answer: ListAnswer = parse(&body)?;
        self.token.clone_from(&answer.next_continuation_token);
        let truncated = answer.is_truncated;
        if truncated && self.token.is_none() {
            return Err(Fault::BadAnswer("a page has no continuation".to_owned()));
        }
        Ok((self.page(answer)?, truncated))
    }

    /// Behind a common prefix means behind everything that it folds.
    fn start_behind(&self, after: &UfsKey) -> String {
        match self.options.delimiter && after.as_str().ends_with('/') {
            true => format!("{after}{}", char::MAX),
            false => after.to_string(),
        }
    }

    fn page(&self, answer: ListAnswer) -> Result<ListPage, Fault> {
        let encoding = answer.encoding_type.as_deref();
        let mut page = ListPage::default();
        for item in &answer.contents {
            let key = listed_key(&item.key, encoding)?;
            page.entries.push(ObjectEntry {
                kind: EntryKind::of(&key, item.size),
                size: item.size,
                modified: listed_time(&item.last_modified)?,
                version: version_of(item.e_tag.as_deref().unwrap_or_default(), None),
                write_id: None,
                link: false,
                young: false,
                key,
            });
        }
        for item in &answer.common_prefixes {
            page.common_prefixes
                .push(listed_key(&item.prefix, encoding)?);
        }
        let last = page.last_name();
        page.entries.retain(|entry| self.is_behind(&entry.key));
        page.common_prefixes.retain(|common| self.is_behind(common));
        self.check(&page)?;
        page.next = last.filter(|_| answer.is_truncated);
        Ok(page)
    }

    fn is_behind(&self, name: &UfsKey) -> bool {
        self.after.as_ref().is_none_or(|after| name > after)
    }

    fn check(&self, page: &ListPage) -> Result<(), Fault> {
        let prefix = self.options.prefix.as_str();
        let rising = page.entries.is_sorted_by(|a, b| a.key < b.key)
            && page.common_prefixes.is_sorted_by(|a, b| a < b);
        let keys = page.entries.iter().map(|entry| &entry.key);
        let below = keys
            .chain(&page.common_prefixes)
            .all(|key| key.as_str().starts_with(prefix));
        match rising && below {
            true => Ok(()),
            false => Err(Fault::BadAnswer(
                "names are not listed in byte order".to_owned(),
            )),
        }
    }
}

/// Uploads of keys that start with `prefix`.
pub(super) fn uploads(
    shared: Arc<Shared>,
    prefix: UfsKey,
) -> BoxStream<'static, Result<UploadEntry>> {
    let start = Some((shared, prefix, None));
    try_unfold(start, |state| async {
        let Some((shared, prefix, marker)) = state else {
            return Ok(None);
        };
        let context = shared.context(&prefix, false, Lost::Stale);
        let page = uploads_page(&shared, &prefix, marker).await;
        let (found, marker) = page.map_err(|fault| context.explain(fault))?;
        let on = marker.map(|marker| (shared, prefix, Some(marker)));
        let found = futures::stream::iter(found.into_iter().map(Ok));
        Ok::<_, UfsError>(Some((found, on)))
    })
    .try_flatten()
    .boxed()
}

type Marker = (String, String);

/// How old an upload is. One of which that cannot be told is taken for an old one, which is
/// somebody else's.
fn age(now: Option<Timestamp>, initiated: &str) -> Duration {
    match (now, listed_time(initiated)) {
        (Some(now), Ok(begun)) => now.since(begun),
        _ => Duration::MAX,
    }
}

async fn uploads_page(
    shared: &Shared,
    prefix: &UfsKey,
    marker: Option<Marker>,
) -> Result<(Vec<UploadEntry>, Option<Marker>), Fault> {
    let mut query = vec![
        ("uploads", ""),
        ("encoding-type", "url"),
        ("prefix", prefix.as_str()),
    ];
    if let Some((key, id)) = &marker {
        query.push(("key-marker", key));
        query.push(("upload-id-marker", id));
    }
    let ask = Ask {
        method: Method::GET,
        query: &query,
        ..Ask::default()
    };
    let (date, body) = within(DEADLINE, async {
        let sent = shared.requests.send(ask).await?;
        let date = sent.headers().get("date").cloned();
        Ok((date, answer(sent.into_body()).await?))
    })
    .await?;
    let now = date.and_then(|date| header_time(date.to_str().ok()?));
    let uploads: UploadsAnswer = parse(&body)?;
    let encoding = uploads.encoding_type.as_deref();
    let mut found = Vec::new();
    for item in &uploads.upload {
        let key = listed_key(&item.key, encoding)?;
        // Some stores take the prefix as a hint.
        if !key.as_str().starts_with(prefix.as_str()) {
            continue;
        }
        found.push(UploadEntry {
            key,
            id: UploadId::new(&item.upload_id),
            age: age(now, &item.initiated),
            write_id: None,
        });
    }
    let next = match (uploads.is_truncated, uploads.next_key_marker) {
        (false, _) => None,
        (true, None) => return Err(Fault::BadAnswer("a page has no continuation".to_owned())),
        (true, Some(key)) => {
            let key = listed_key(&key, encoding)?.to_string();
            let id = uploads.next_upload_id_marker.unwrap_or_default();
            Some((key, id)).filter(|next| marker.as_ref() != Some(next))
        }
    };
    Ok((found, next))
}

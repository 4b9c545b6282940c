//! Lists objects. Listings for callers omit the temporary objects of uploads.
//!
//! A listing continues from the last key instead of the page token where it can, because some
//! stores return common prefixes beyond the end of a page and then repeat them.

use std::sync::Arc;

use arustio_types::{Timestamp, UfsKey};
use futures::StreamExt as _;
use futures::stream::{BoxStream, try_unfold};
use http::Method;
use serde::Deserialize;

use super::client::{Bucket, Call, is_staged};
use super::metadata::Object;
use crate::error::Result;
use crate::http::fault::Fault;
use crate::http::messages::{READ_DEADLINE, response_time, with_timeout};
use crate::ufs::{ListPage, UfsListOptions};

/// Number of entries requested per page, which is the maximum that the store returns.
const PAGE_SIZE: usize = 1000;

/// One response of the store.
#[derive(Default, Deserialize)]
#[serde(default, rename_all = "camelCase")]
struct Response {
    items: Vec<Object>,
    prefixes: Vec<String>,
    next_page_token: Option<String>,
}

/// The pagination state of a listing that includes temporary objects.
pub(super) struct Listing {
    bucket: Arc<Bucket>,
    /// The listing's options, whose `start_after` advances with each page.
    options: UfsListOptions,
    /// Whether the last page has been returned.
    pub(super) is_done: bool,
    /// The store's time when it returned the latest page.
    pub(super) store_time: Option<Timestamp>,
}

impl Listing {
    /// Creates a listing without sending any request.
    pub(super) fn new(bucket: Arc<Bucket>, options: UfsListOptions) -> Self {
        Self {
            bucket,
            options,
            is_done: false,
            store_time: None,
        }
    }

    /// Returns the next objects and common prefixes, about `count` in total. Both are empty only at
    /// the end of the listing.
    pub(super) async fn next(&mut self, count: usize) -> Result<(Vec<Object>, Vec<String>)> {
        let mut token = None;
        loop {
            let mut page = self.fetch(count, token.clone()).await?;
            let after = self.options.start_after.as_ref();
            let is_new = |name: &str| after.is_none_or(|after| name > after.as_str());
            page.items.sort_by(|one, other| one.name.cmp(&other.name));
            page.prefixes.sort();
            let next_token = page.next_page_token.filter(|token| !token.is_empty());
            self.is_done = next_token.is_none();
            page.items.retain(|item| is_new(&item.name));
            let last_item = page.items.last().map(|item| &item.name);
            let end = last_item.filter(|_| !self.is_done);
            page.prefixes
                .retain(|prefix| is_new(prefix) && end.is_none_or(|end| prefix < end));
            if let Some(last) = last_item.max(page.prefixes.last()) {
                self.options.start_after = Some(UfsKey::new(last));
            } else if !self.is_done {
                if next_token == token {
                    let what = "an empty listing page repeats its page token".to_owned();
                    let fault = Fault::InvalidResponse(what);
                    return Err(self.bucket.read_error(&self.options.prefix, fault));
                }
                token = next_token;
                continue;
            }
            return Ok((page.items, page.prefixes));
        }
    }

    async fn fetch(&mut self, count: usize, token: Option<String>) -> Result<Response> {
        let bucket = &self.bucket;
        let options = &self.options;
        let mut call = Call::new(Method::GET, bucket.objects_path());
        // One more, because `startOffset` is inclusive.
        let count = count.saturating_add(1).min(PAGE_SIZE);
        call.query.push(("maxResults", count.to_string()));
        call.query.push(("prefix", options.prefix.to_string()));
        if options.delimiter {
            call.query.push(("delimiter", "/".to_owned()));
        }
        if let Some(after) = &options.start_after {
            let is_inside = after.as_str().starts_with(options.prefix.as_str());
            let group = is_inside.then(|| options.common_prefix(after)).flatten();
            let group = group
                .as_ref()
                .and_then(|key| key.as_str().strip_suffix('/'));
            // `0` follows `/`, so this skips all keys under a common prefix.
            let start = group.map_or_else(|| after.to_string(), |group| format!("{group}0"));
            call.query.push(("startOffset", start));
        }
        call.query.extend(token.map(|token| ("pageToken", token)));
        let fetched = with_timeout(READ_DEADLINE, bucket.fetch(call)).await;
        let (response, headers) = fetched.map_err(|fault| {
            bucket.map_missing_bucket(bucket.read_error(&options.prefix, fault))
        })?;
        self.store_time = response_time(&headers);
        Ok(response)
    }
}

/// Returns a stream of the pages of the listing described by `options`.
pub(super) fn pages(
    bucket: Arc<Bucket>,
    options: UfsListOptions,
) -> BoxStream<'static, Result<ListPage>> {
    let limit = options.limit.map_or(usize::MAX, |limit| limit.max(1));
    let state = (Listing::new(bucket, options), limit);
    try_unfold(state, |(mut listing, remaining)| async move {
        if listing.is_done || remaining == 0 {
            return Ok(None);
        }
        let page = next_page(&mut listing, remaining).await?;
        let remaining = remaining - page.key_count();
        Ok(Some((page, (listing, remaining))))
    })
    .boxed()
}

/// Returns the next page with at most `limit` entries. It is empty only if it is the last one.
async fn next_page(listing: &mut Listing, limit: usize) -> Result<ListPage> {
    let mut page = ListPage::default();
    let mut count = limit;
    while page.key_count() == 0 && !listing.is_done {
        let (objects, prefixes) = listing.next(count).await?;
        let objects = objects.iter().filter(|object| !is_staged(&object.name));
        page.entries.extend(objects.map(Object::entry));
        let prefixes = prefixes.iter().filter(|prefix| !is_staged(prefix));
        page.common_prefixes
            .extend(prefixes.map(|prefix| UfsKey::new(prefix)));
        // Skip temporary objects in full pages.
        count = PAGE_SIZE;
    }
    let has_more = !listing.is_done || page.key_count() > limit;
    while page.key_count() > limit {
        if page.entries.last().map(|entry| &entry.key) > page.common_prefixes.last() {
            page.entries.pop();
        } else {
            page.common_prefixes.pop();
        }
    }
    page.store_time = listing.store_time;
    page.next = page.last_key().filter(|_| has_more);
    Ok(page)
}

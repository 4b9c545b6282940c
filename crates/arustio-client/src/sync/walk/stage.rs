//! Fetches the pages of a store listing ahead of their merges.
//!
//! Each page of a listing starts where the previous one has ended, so they are fetched serially. If
//! those keys are known from an earlier listing, the pages are fetched concurrently. Either way, the
//! caller receives them in order and without gaps.

use std::collections::VecDeque;
use std::sync::Arc;

use arustio_meta_client::mounts::OpenedMount;
use arustio_types::UfsKey;
use arustio_ufs::{ListPage, UfsListOptions};
use futures::{StreamExt as _, TryStreamExt as _};
use tokio::sync::{Notify, mpsc};
use tokio::time::Instant;
use tokio_util::task::AbortOnDropHandle;

/// The number of pages that a serial listing prefetches.
const PREFETCH_PAGES: usize = 2;
/// The number of pages that a walk without prefetching fetches on demand. A caller that needs this
/// many is likely to need the rest, so those are prefetched.
pub(super) const ON_DEMAND_PAGES: usize = 3;

/// A page, with the time at which it was requested.
type FetchedPage = (Instant, arustio_ufs::Result<ListPage>);

/// One uninterrupted store listing. All of its pages are merged under a log index from before its
/// start.
#[derive(Debug)]
pub(super) enum Stage {
    Serial {
        pages: mpsc::Receiver<FetchedPage>,
        /// Notified when the walk needs a page.
        demand: Arc<Notify>,
        _fetch: AbortOnDropHandle<()>,
    },
    Concurrent(Segments),
}

/// A listing that is split at known keys.
#[derive(Debug)]
pub(super) struct Segments {
    mounted: Arc<OpenedMount>,
    /// The listing of the first segment that has not been started.
    options: UfsListOptions,
    /// The last key of each such segment. The final one has none.
    ends: VecDeque<Option<UfsKey>>,
    running: VecDeque<(Option<UfsKey>, AbortOnDropHandle<FetchedPage>)>,
}

impl Stage {
    /// Starts fetching pages, up to the first one that extends past the directory `last_dir`.
    pub(super) fn serial(
        mounted: &OpenedMount,
        options: UfsListOptions,
        last_dir: Option<UfsKey>,
        max_pages: usize,
        prefetches: bool,
    ) -> Self {
        let mut requested_at = Instant::now();
        let mut listing = mounted.ufs.list(options);
        let (sender, pages) = mpsc::channel(PREFETCH_PAGES);
        let demand = Arc::new(Notify::new());
        let awaited_demand = (!prefetches).then(|| Arc::clone(&demand));
        let fetch = tokio::spawn(async move {
            let mut fetched = 0;
            while fetched < max_pages {
                if let Some(demand) = &awaited_demand
                    && fetched < ON_DEMAND_PAGES
                {
                    demand.notified().await;
                }
                let Some(page) = listing.next().await else {
                    return;
                };
                fetched += usize::from(page.as_ref().is_ok_and(|page| page.key_count() > 0));
                let end = page.as_ref().ok().and_then(|page| page.entries.last());
                let is_past_end = end
                    .zip(last_dir.as_ref())
                    .is_some_and(|(end, last_dir)| !is_before_or_under(&end.key, last_dir));
                if sender.send((requested_at, page)).await.is_err() || is_past_end {
                    return;
                }
                requested_at = Instant::now();
            }
        });
        Self::Serial {
            pages,
            demand,
            _fetch: AbortOnDropHandle::new(fetch),
        }
    }

    /// Returns a listing that is split after each of the sorted `page_ends` that follow its start, or
    /// `None` if there is none.
    pub(super) fn concurrent(
        mounted: &Arc<OpenedMount>,
        options: &UfsListOptions,
        page_ends: &[UfsKey],
    ) -> Option<Self> {
        let ends = page_ends
            .iter()
            .filter(|end| Some(*end) > options.start_after.as_ref());
        let ends: VecDeque<_> = ends.cloned().map(Some).chain([None]).collect();
        (ends.len() > 1).then(|| {
            Self::Concurrent(Segments {
                mounted: Arc::clone(mounted),
                options: options.clone(),
                ends,
                running: VecDeque::new(),
            })
        })
    }

    /// Returns the next page. A concurrent listing has up to `concurrency` requests in flight.
    pub(super) async fn next(&mut self, concurrency: usize) -> Option<FetchedPage> {
        match self {
            Self::Serial { pages, demand, .. } => {
                demand.notify_one();
                pages.recv().await
            }
            Self::Concurrent(segments) => segments.next(concurrency).await,
        }
    }

    /// Returns whether a later page may have been fetched before the one that was returned last.
    pub(super) fn is_concurrent(&self) -> bool {
        matches!(self, Self::Concurrent(_))
    }

    /// Returns whether the rest of the listing, if there is one, needs another stage.
    pub(super) fn is_used_up(&self) -> bool {
        matches!(self, Self::Concurrent(it) if it.ends.is_empty() && it.running.is_empty())
    }
}

impl Segments {
    async fn next(&mut self, concurrency: usize) -> Option<FetchedPage> {
        while self.running.len() < concurrency
            && let Some(end) = self.ends.pop_front()
        {
            let after = std::mem::replace(&mut self.options.start_after, end.clone());
            self.running.push_back((end, self.spawn(after)));
        }
        let (end, fetch) = self.running.pop_front()?;
        let (requested_at, mut page) = match fetch.await {
            Ok(fetched) => fetched,
            Err(error) => match error.try_into_panic() {
                Ok(panic) => std::panic::resume_unwind(panic),
                // The runtime is shutting down, and drops this task too.
                Err(_) => std::future::pending().await,
            },
        };
        if let (Ok(page), Some(end)) = (&mut page, end) {
            match &page.next {
                Some(last) if *last < end => {
                    let rest = self.spawn(Some(last.clone()));
                    self.running.push_front((Some(end), rest));
                }
                _ => trim_page(page, end),
            }
        }
        Some((requested_at, page))
    }

    fn spawn(&self, start_after: Option<UfsKey>) -> AbortOnDropHandle<FetchedPage> {
        let mounted = Arc::clone(&self.mounted);
        let options = UfsListOptions {
            start_after,
            ..self.options.clone()
        };
        AbortOnDropHandle::new(tokio::spawn(async move {
            (Instant::now(), first_page(&mounted, options).await)
        }))
    }
}

/// Removes the keys after `end` from `page`, which reaches at least that far.
fn trim_page(page: &mut ListPage, end: UfsKey) {
    let count = page.key_count();
    page.entries.retain(|entry| entry.key <= end);
    page.common_prefixes.retain(|prefix| *prefix <= end);
    if page.next.is_some() || page.key_count() < count {
        page.next = Some(end);
    }
}

/// Returns the first page of a listing that has keys, or else its last.
pub(in crate::sync) async fn first_page(
    mounted: &OpenedMount,
    options: UfsListOptions,
) -> arustio_ufs::Result<ListPage> {
    let mut pages = mounted.ufs.list(options);
    let mut skipped = Vec::new();
    loop {
        let mut page = pages.try_next().await?.unwrap_or_default();
        skipped.append(&mut page.skipped);
        if page.key_count() > 0 || page.next.is_none() {
            return Ok(ListPage { skipped, ..page });
        }
    }
}

/// Returns whether `key` sorts before the directory `dir` or is under it.
pub(super) fn is_before_or_under(key: &UfsKey, dir: &UfsKey) -> bool {
    key <= dir || key.as_str().starts_with(dir.as_str())
}

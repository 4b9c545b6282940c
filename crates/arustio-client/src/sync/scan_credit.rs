//! Limits the pages that a client lists for requests that may be scattered over a large bucket.
//!
//! The leader assigns a page when many checks are near each other in the tree, but cannot know how
//! many keys are between them (ADR 0088). A page that serves no other request only delays its caller,
//! and adds 1,000 entries to the namespace. Pages are therefore paid for by the requests that follow.

use std::sync::atomic::{AtomicU32, Ordering};

/// A token bucket from which each page takes the same number of tokens.
#[derive(Debug)]
pub(super) struct ScanCredit {
    tokens: AtomicU32,
    page_price: u32,
    max_tokens: u32,
}

impl ScanCredit {
    /// The tokens that a new key earns if it needs no check. A run keeps listing pages while they
    /// serve 20% of its keys.
    pub(super) const FOR_AVOIDED_CHECK: u32 = 64;

    /// Returns the credit for checks of missing names. A page costs the store no more than a check,
    /// so the first 24 are free, and every 16 single checks earn another.
    pub(super) fn for_missing_names() -> Self {
        Self::new(16, 24, 64)
    }

    /// Returns the credit for revalidating files that were found by key. A scan takes up to two
    /// pages, so one for every 100 reads adds at most 25% to their price.
    pub(super) fn for_known_files() -> Self {
        Self::new(100, 0, 2_048)
    }

    /// Returns the credit for the lookups by key of a user with only a read grant, each of which earns
    /// one token. A known file earns two. Pages keep most of a dense data set off the leader's link.
    pub(super) fn for_reader() -> Self {
        Self::new(100, 0, 64)
    }

    fn new(page_price: u32, initial_pages: u32, max_pages: u32) -> Self {
        Self {
            tokens: AtomicU32::new(initial_pages * page_price),
            page_price,
            max_tokens: max_pages * page_price,
        }
    }

    /// Adds `tokens`, up to the capacity of the bucket.
    pub(super) fn earn(&self, tokens: u32) {
        self.update(|now| (now < self.max_tokens).then(|| self.max_tokens.min(now + tokens)));
    }

    /// Takes the price of a page, and returns `false` if there are too few tokens.
    pub(super) fn try_spend(&self) -> bool {
        self.update(|now| now.checked_sub(self.page_price))
    }

    /// Returns the price of a page that was not listed after all.
    pub(super) fn refund(&self) {
        self.earn(self.page_price);
    }

    fn update(&self, change: impl Fn(u32) -> Option<u32>) -> bool {
        let mut now = self.tokens.load(Ordering::Relaxed);
        while let Some(next) = change(now) {
            match self
                .tokens
                .compare_exchange_weak(now, next, Ordering::Relaxed, Ordering::Relaxed)
            {
                Ok(_) => return true,
                Err(changed) => now = changed,
            }
        }
        false
    }
}

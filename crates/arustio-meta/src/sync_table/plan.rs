//! Decides how a client checks the store for a read whose metadata has expired.
//!
//! The first rule that applies determines the plan:
//!
//! 1. A range that is in demand is listed again.
//! 2. The range or gap around the key is listed if a walk is about to read it, or if many single
//!    checks were needed nearby. This does not apply to a known entry in a full range.
//! 3. The entry's directory is listed if many of its entries were probed.
//! 4. Only the requested entry or directory is synced.
//!
//! Earlier listings cannot serve a lookup that has to be current, so the first three rules apply to
//! it only while they help a job to discover its files.

use std::time::Duration;

use arustio_types::meta::bulk::FileClass;
use arustio_types::meta::sync::{
    LookupKind, PathRange, SyncLookup, SyncPlan, SyncRequest, SyncTarget, SyncUnit,
};
use arustio_types::{FsPath, MountId};

use super::demand::PROBES_BEFORE_LISTING;
use super::{Inner, MountState, Recency, Record};

impl Inner {
    /// Returns the plan for `request`, or `None` if a sync in progress is likely to cover it.
    pub(super) fn plan(
        &mut self,
        mount: MountId,
        request: &SyncRequest,
        now: Duration,
    ) -> Option<SyncPlan> {
        let Some(
            lookup @ SyncLookup {
                unit: Some(unit), ..
            },
        ) = &request.lookup
        else {
            return Some(SyncPlan::Target);
        };
        let recency = match lookup.kind {
            LookupKind::Listing => self.recency(request),
            _ if request.since.is_some() && !self.needs_neighbors(mount, request, lookup, now) => {
                return Some(SyncPlan::Target);
            }
            _ => Recency::MaxAge(request.max_age),
        };
        let is_fresh = |record: &Record| recency.accepts(record, now);
        let state = self.mounts.entry(mount).or_default();
        state.lists_by_directory = *unit == SyncUnit::Directory;
        let expiry = self.discoveries.expiry_for(mount, lookup, now);
        let key = state.first_expired_key(lookup, |it| is_fresh(it) && expiry.accepts(it));
        // Each page of a first scan finds new names, which is no reason to list its neighbors again.
        let is_in_gap = key
            .as_ref()
            .is_none_or(|key| state.ranges.find(key).is_none());
        let is_fresh = |it: &Record| is_fresh(it) && (is_in_gap || expiry.accepts(it));
        if self.is_being_synced(
            mount,
            &request.target,
            key.as_deref().unwrap_or_default(),
            now,
        ) {
            return None;
        }
        let state = self.mounts.entry(mount).or_default();
        if let Some(key) = key.filter(|_| *unit == SyncUnit::Range)
            && let Some(plan) = state.plan_range(lookup, key, is_fresh, now)
        {
            return Some(plan);
        }
        let dir = SyncTarget::directory(request.target.dir);
        let probes_per_page = match (lookup.kind, unit) {
            (LookupKind::Listing, _) | (LookupKind::File, SyncUnit::Range) => {
                return Some(SyncPlan::Target);
            }
            // An application's listing may be paused until this very lookup returns.
            _ if self.locks.holder(&dir, now).is_some() => return Some(SyncPlan::Target),
            (_, SyncUnit::Directory) => 1,
            // Ranges serve a large directory better, because they can start anywhere.
            (_, SyncUnit::Range) => PROBES_BEFORE_LISTING,
        };
        Some(match self.locks.entry(&dir).probes.add(now) {
            // A known directory costs only a `HEAD`, and every lookup waits for a listing of its parent.
            Some(_) if (lookup.kind, *unit) == (LookupKind::Directory, SyncUnit::Range) => {
                SyncPlan::Directory { max_pages: 1 }
            }
            Some(probes) => SyncPlan::Directory {
                max_pages: probes / probes_per_page,
            },
            None => SyncPlan::Target,
        })
    }

    /// Returns whether a listing of its neighbors can be useful for a lookup that has to be current.
    fn needs_neighbors(
        &mut self,
        mount: MountId,
        request: &SyncRequest,
        lookup: &SyncLookup,
        now: Duration,
    ) -> bool {
        match lookup.kind {
            // The name may well exist, and so may its neighbors.
            LookupKind::Missing => {
                let recency = Recency::MaxAge(request.max_age);
                self.fresh_record(mount, request, recency, now).is_none()
            }
            // Files in small directories get into bulk use only as a part of a range.
            LookupKind::File if lookup.unit == Some(SyncUnit::Range) => {
                let state = self.mounts.entry(mount).or_default();
                let class = lookup.path.name().and_then(FileClass::of);
                let since = state.working_set.window_start(now);
                state.opens.classes(since).any(|it| Some(it) == class)
                    && state.ranges.find(lookup.path.as_str()).is_none()
            }
            _ => false,
        }
    }

    /// Returns whether a client is syncing `target`, or is listing its directory or the range of
    /// its `key` on behalf of all readers.
    pub(super) fn is_being_synced(
        &mut self,
        mount: MountId,
        target: &SyncTarget,
        key: &str,
        now: Duration,
    ) -> bool {
        let holder = |target: &SyncTarget| self.locks.holder(target, now);
        let scans = &mut self.mounts.entry(mount).or_default().scans;
        scans.retain(|(ticket, _)| self.locks.target_of(*ticket).and_then(holder).is_some());
        holder(target).is_some()
            || holder(&SyncTarget::directory(target.dir)).is_some_and(|lock| lock.is_for_neighbors)
            || scans.iter().any(|(_, range)| range.contains(key))
    }
}

impl MountState {
    /// Returns the first path key that `lookup` needs and that is not in a fresh range.
    fn first_expired_key(
        &self,
        lookup: &SyncLookup,
        is_fresh: impl Fn(&Record) -> bool,
    ) -> Option<String> {
        let if_expired = |key: String| match self.ranges.find(&key) {
            Some((_, range)) if is_fresh(&range.record) => None,
            _ => Some(key),
        };
        let file = || if_expired(lookup.path.as_str().to_owned());
        let directory = || if_expired(PathRange::under(&lookup.path).from);
        match lookup.kind {
            LookupKind::File => file(),
            LookupKind::Directory => directory(),
            LookupKind::Missing => file().or_else(directory),
            LookupKind::Listing => self.ranges.oldest_under(&lookup.path, &is_fresh).err(),
        }
    }

    /// Applies the first two rules to a lookup that needs `key`.
    fn plan_range(
        &mut self,
        lookup: &SyncLookup,
        key: String,
        is_fresh: impl Fn(&Record) -> bool,
        now: Duration,
    ) -> Option<SyncPlan> {
        let is_listing = lookup.kind == LookupKind::Listing;
        if matches!(lookup.kind, LookupKind::File | LookupKind::Missing) {
            self.misses.add(lookup.path.as_str(), now);
        }
        let is_full = self
            .ranges
            .find(&key)
            .is_some_and(|(_, range)| range.is_full());
        let is_in_demand = !is_listing
            && self
                .ranges
                .is_in_demand(&key, self.working_set.window_start(now));
        let root = walk_root(lookup).or_else(|| self.misses.busy_ancestor(&lookup.path, now));
        if !is_in_demand {
            let is_known = matches!(lookup.kind, LookupKind::File | LookupKind::Directory);
            if root.is_none() || is_full && is_known {
                return None;
            }
            // A listing pays for its scan, which replaces a request of the same price.
            if !is_listing && !self.budget.try_spend(now) {
                return Some(SyncPlan::Object);
            }
        }
        let range = match root {
            // Small neighboring ranges are replaced by full ones.
            Some(root) if !is_full => self.ranges.gap_around(&key, &root, &is_fresh),
            _ => self.ranges.renewal_of(&key)?,
        };
        let following = if is_full && lookup.walk_depth.is_some() {
            self.ranges.renewals_after(&range, is_fresh)
        } else {
            Vec::new()
        };
        Some(SyncPlan::Range {
            range,
            key,
            following,
        })
    }
}

/// Returns the root of the walk that `lookup` is a part of.
fn walk_root(lookup: &SyncLookup) -> Option<FsPath> {
    let levels = lookup.path.depth().checked_sub(lookup.walk_depth?)?;
    std::iter::successors(Some(lookup.path.clone()), FsPath::parent).nth(levels)
}

//! Protobuf conversions for sync lock requests and their results.

use std::time::Duration;

use arustio_types::meta::merge::KeyRange;
use arustio_types::meta::sync::{
    ListedRange, LookupKind, MAX_CONCURRENT_PAGES, MAX_REPORTED_RANGES, PathRange, SyncInstant,
    SyncLockResult, SyncLookup, SyncPlan, SyncProgress, SyncRequest, SyncSince, SyncTarget,
    SyncUnit,
};
use arustio_types::path::MAX_PATH;
use arustio_types::{InodeId, LogIndex};

use super::ConvertError;
use super::field::{
    enum_from_code, limit, list, message, messages, millis, optional, optional_text, path,
    required, required_duration, text, timestamp, whole_micros, wire_limit,
};
use crate::meta::v1 as wire;
use crate::meta::v1::sync_acquired::Plan;

/// The maximum length of a range's bound, which is a mount's path followed by an object key.
const MAX_BOUND_BYTES: usize = 2 * MAX_PATH;
/// All kinds of lookup.
const LOOKUP_KINDS: [LookupKind; 4] = [
    LookupKind::File,
    LookupKind::Directory,
    LookupKind::Missing,
    LookupKind::Listing,
];

fn bound(value: String) -> Result<String, ConvertError> {
    text(value, MAX_BOUND_BYTES, "sync.range")
}

impl From<SyncInstant> for wire::SyncInstant {
    fn from(instant: SyncInstant) -> Self {
        Self {
            term: instant.term,
            elapsed_nanos: u64::try_from(instant.elapsed.as_nanos()).unwrap_or(u64::MAX),
        }
    }
}

impl From<wire::SyncInstant> for SyncInstant {
    fn from(instant: wire::SyncInstant) -> Self {
        Self {
            term: instant.term,
            elapsed: Duration::from_nanos(instant.elapsed_nanos),
        }
    }
}

impl From<SyncSince> for wire::SyncSince {
    fn from(since: SyncSince) -> Self {
        let instant = match since {
            SyncSince::Request => None,
            SyncSince::Instant(instant) => Some(instant.into()),
        };
        Self { instant }
    }
}

impl From<wire::SyncSince> for SyncSince {
    fn from(since: wire::SyncSince) -> Self {
        (since.instant).map_or(Self::Request, |instant| Self::Instant(instant.into()))
    }
}

impl From<&PathRange> for wire::PathRange {
    fn from(range: &PathRange) -> Self {
        Self {
            root: range.root.as_str().to_owned(),
            from: range.from.clone(),
            to: range.to.clone(),
        }
    }
}

impl TryFrom<wire::PathRange> for PathRange {
    type Error = ConvertError;
    fn try_from(range: wire::PathRange) -> Result<Self, ConvertError> {
        Ok(Self {
            root: path(&range.root, "sync.range.root")?,
            from: bound(range.from)?,
            to: bound(range.to)?,
        })
    }
}

impl From<&ListedRange> for wire::ListedRange {
    fn from(listed: &ListedRange) -> Self {
        Self {
            range: Some((&listed.range).into()),
            keys: wire_limit(listed.keys),
            // Round down, so that the range never appears fresher than it is.
            delay_millis: u64::try_from(listed.delay.as_millis()).unwrap_or_default(),
        }
    }
}

impl TryFrom<wire::ListedRange> for ListedRange {
    type Error = ConvertError;
    fn try_from(listed: wire::ListedRange) -> Result<Self, ConvertError> {
        Ok(Self {
            range: message(listed.range, "sync.range")?,
            keys: limit(listed.keys),
            delay: Duration::from_millis(listed.delay_millis),
        })
    }
}

impl From<&SyncLookup> for wire::SyncLookup {
    fn from(lookup: &SyncLookup) -> Self {
        Self {
            path: lookup.path.as_str().to_owned(),
            kind: lookup.kind as i32,
            unloaded_since: lookup.unloaded_since.map(LogIndex::get),
            lists_ranges: lookup.unit.map(|unit| unit == SyncUnit::Range),
            walk_depth: lookup.walk_depth.map(wire_limit),
            recursive: lookup.is_recursive,
            elapsed_micros: whole_micros(lookup.elapsed),
        }
    }
}

impl TryFrom<wire::SyncLookup> for SyncLookup {
    type Error = ConvertError;
    fn try_from(lookup: wire::SyncLookup) -> Result<Self, ConvertError> {
        let unit = |lists_ranges| {
            if lists_ranges {
                SyncUnit::Range
            } else {
                SyncUnit::Directory
            }
        };
        Ok(Self {
            path: path(&lookup.path, "sync.lookup.path")?,
            kind: enum_from_code(
                lookup.kind,
                &LOOKUP_KINDS,
                |kind| kind as i32,
                "sync.lookup.kind",
            )?,
            unloaded_since: lookup.unloaded_since.map(LogIndex::new),
            unit: lookup.lists_ranges.map(unit),
            walk_depth: lookup.walk_depth.map(limit),
            is_recursive: lookup.recursive,
            elapsed: Duration::from_micros(lookup.elapsed_micros),
        })
    }
}

fn encode_plan(plan: &SyncPlan) -> Option<Plan> {
    Some(match plan {
        SyncPlan::Target => return None,
        SyncPlan::Object => Plan::Object(true),
        SyncPlan::Directory { max_pages } => Plan::DirectoryPages(wire_limit(*max_pages)),
        SyncPlan::Pages { starts } => Plan::Pages(wire::PagesPlan {
            starts: starts.clone(),
        }),
        SyncPlan::Range {
            range,
            key,
            following,
        } => Plan::Range(wire::RangePlan {
            range: Some(range.into()),
            key: key.clone(),
            following: messages(following),
        }),
    })
}

fn decode_plan(plan: Option<Plan>) -> Result<SyncPlan, ConvertError> {
    Ok(match plan {
        None => SyncPlan::Target,
        Some(Plan::Object(_)) => SyncPlan::Object,
        Some(Plan::DirectoryPages(pages)) => SyncPlan::Directory {
            max_pages: limit(pages),
        },
        Some(Plan::Range(plan)) => SyncPlan::Range {
            range: message(plan.range, "sync.plan.range")?,
            key: bound(plan.key)?,
            following: list(plan.following, MAX_CONCURRENT_PAGES, "sync.plan.following")?,
        },
        Some(Plan::Pages(plan)) => SyncPlan::Pages {
            starts: plan.starts,
        },
    })
}

impl From<&SyncTarget> for wire::SyncTarget {
    fn from(target: &SyncTarget) -> Self {
        Self {
            dir: target.dir.get(),
            name: target.name.clone(),
        }
    }
}

impl TryFrom<wire::SyncTarget> for SyncTarget {
    type Error = ConvertError;
    fn try_from(target: wire::SyncTarget) -> Result<Self, ConvertError> {
        Ok(Self {
            dir: InodeId::new(target.dir),
            name: optional_text(target.name, "sync.target.name")?,
        })
    }
}

impl From<&SyncRequest> for wire::SyncRequest {
    fn from(request: &SyncRequest) -> Self {
        let children = request.progress.children.as_ref();
        Self {
            target: Some((&request.target).into()),
            max_age: request.max_age.and_then(millis),
            keep: request.keep,
            paused: request.paused,
            lookup: request.lookup.as_ref().map(Into::into),
            listed_ranges: messages(&request.progress.ranges),
            children_from: children.map(|range| range.from.clone()),
            children_to: children.and_then(|range| range.to.clone()),
            has_unusable: request.progress.has_unusable,
            since: request.since.map(Into::into),
        }
    }
}

impl TryFrom<wire::SyncRequest> for SyncRequest {
    type Error = ConvertError;
    fn try_from(request: wire::SyncRequest) -> Result<Self, ConvertError> {
        let from = request.children_from.map(bound).transpose()?;
        let to = request.children_to.map(bound).transpose()?;
        Ok(Self {
            target: message(request.target, "sync.target")?,
            max_age: request.max_age.map(Into::into),
            since: request.since.map(Into::into),
            keep: request.keep,
            paused: request.paused,
            lookup: optional(request.lookup)?,
            progress: SyncProgress {
                ranges: list(
                    request.listed_ranges,
                    MAX_REPORTED_RANGES,
                    "sync.listed_ranges",
                )?,
                children: from.map(|from| KeyRange { from, to }),
                has_unusable: request.has_unusable,
            },
        })
    }
}

impl From<&SyncLockResult> for wire::SyncLockResult {
    fn from(result: &SyncLockResult) -> Self {
        use wire::sync_lock_result::Kind;
        let kind = match result {
            SyncLockResult::Fresh {
                checked_at,
                has_unusable,
            } => Kind::Fresh(wire::SyncFresh {
                has_unusable: *has_unusable,
                checked_at: checked_at.millis(),
            }),
            SyncLockResult::Acquired {
                ticket,
                seen,
                plan,
                at,
            } => Kind::Acquired(wire::SyncAcquired {
                ticket: *ticket,
                seen: seen.get(),
                plan: encode_plan(plan),
                at: Some((*at).into()),
            }),
            SyncLockResult::Busy { retry_in, at } => Kind::Busy(wire::SyncBusy {
                retry_in: millis(*retry_in),
                at: Some((*at).into()),
            }),
        };
        Self { kind: Some(kind) }
    }
}

impl TryFrom<wire::SyncLockResult> for SyncLockResult {
    type Error = ConvertError;
    fn try_from(result: wire::SyncLockResult) -> Result<Self, ConvertError> {
        use wire::sync_lock_result::Kind;
        Ok(match required(result.kind, "sync.turn")? {
            Kind::Fresh(fresh) => Self::Fresh {
                checked_at: timestamp(fresh.checked_at),
                has_unusable: fresh.has_unusable,
            },
            Kind::Acquired(granted) => Self::Acquired {
                ticket: granted.ticket,
                seen: LogIndex::new(granted.seen),
                plan: decode_plan(granted.plan)?,
                at: required(granted.at, "sync.at")?.into(),
            },
            Kind::Busy(busy) => Self::Busy {
                retry_in: required_duration(busy.retry_in, "sync.busy.retry_in")?,
                at: required(busy.at, "sync.at")?.into(),
            },
        })
    }
}

//! Strategies that generate queries and their responses.

use std::time::Duration;

use arustio_types::cluster::ClusterView;
use arustio_types::meta::entries::{Entries, SharedEntryFields};
use arustio_types::meta::merge::KeyRange;
use arustio_types::meta::query::{Absent, DetachedFile, Page, UsagePart, Watched};
use arustio_types::meta::status::{Content, Derivation, FileStatus};
use arustio_types::meta::sync::{
    ListedRange, LookupKind, PathRange, SyncInstant, SyncLockResult, SyncLookup, SyncPlan,
    SyncProgress, SyncRequest, SyncSince, SyncTarget, SyncUnit,
};
use arustio_types::meta::watch::{Epoch, ReadLease, WatchGrant, WatchQuery, WatchScope};
use arustio_types::meta::{Consistency, Query, QueryResponse};
use arustio_types::{ClusterId, Incarnation, UfsKey};
use proptest::collection::vec;
use proptest::option::of;
use proptest::prelude::*;

use super::{
    NAME, block_size, content, duration, effects, guards, index, inode, intent, key, mount_entry,
    mount_id, node_entry, node_info, origin, path, path_conf, pending_op, rejection, secrets,
    source, status, timestamp,
};

/// Generates an arbitrary read consistency level.
pub fn consistency() -> impl Strategy<Value = Consistency> {
    prop_oneof![
        Just(Consistency::Linearizable),
        index().prop_map(Consistency::AtLeast),
        Just(Consistency::Stale),
    ]
}

/// Generates an arbitrary query.
pub fn query() -> impl Strategy<Value = Query> {
    let limit = || any::<u32>().prop_map(|limit| limit as usize);
    prop_oneof![
        (path(), guards(), any::<bool>()).prop_map(|(path, guards, headers)| Query::Stat {
            path,
            guards,
            headers,
        }),
        (path(), of(NAME), limit(), guards()).prop_map(|(path, after, limit, guards)| {
            Query::List {
                path,
                after,
                limit,
                guards,
            }
        }),
        inode().prop_map(|inode| Query::Locate { inode }),
        (path(), guards(), watch_scope(), any::<(u32, u32, u32)>()).prop_map(
            |(path, guards, scope, (hits, distinct_files, misses))| Query::Watch(WatchQuery {
                path,
                guards,
                scope,
                hits,
                distinct_files,
                misses,
            })
        ),
        mount_id().prop_map(|mount| Query::RenewLease { mount }),
        Just(Query::Mounts),
        super::uploads::query().prop_map(Query::Uploads),
        mount_id().prop_map(|mount| Query::OpenMount { mount }),
        path().prop_map(|path| Query::Conf { path }),
        (of(pending_op()), limit()).prop_map(|(after, limit)| Query::Pending { after, limit }),
        (inode(), of(inode()), limit()).prop_map(|(root, after, limit)| Query::Detached {
            root,
            after,
            limit
        }),
        (path(), of(path())).prop_map(|(path, after)| Query::Usage { path, after }),
        Just(Query::ClusterView),
        Just(Query::Nodes),
        Just(Query::Pins),
        Just(Query::Identity),
    ]
}

/// Generates an arbitrary query response.
pub fn query_response() -> impl Strategy<Value = QueryResponse> {
    prop_oneof![namespace_response(), table_response(), watch_response()]
}

fn watch_response() -> impl Strategy<Value = QueryResponse> {
    let millis = || any::<u32>().prop_map(|millis| Duration::from_millis(millis.into()));
    let lease = || {
        (mount_id(), any::<(u64, u64)>(), millis()).prop_map(|(mount, (term, number), duration)| {
            ReadLease {
                mount,
                epoch: Epoch { term, number },
                duration,
            }
        })
    };
    let keys = (NAME, of(NAME)).prop_map(|(from, to)| KeyRange { from, to });
    let grant = (lease(), of(keys), millis(), any::<bool>()).prop_map(
        |(lease, keys, duration, fetch_page)| WatchGrant {
            lease,
            keys,
            duration,
            fetch_page,
        },
    );
    let watched = (status(), index(), index(), of(grant)).prop_map(
        |(status, position, changed_at, grant)| Watched {
            response: QueryResponse::Status(status),
            position,
            changed_at,
            grant,
        },
    );
    prop_oneof![
        watched.prop_map(|watched| QueryResponse::Watched(Box::new(watched))),
        of(lease()).prop_map(QueryResponse::Lease),
    ]
    .boxed()
}

/// Generates a directory listing page. Some entries have the default values that the compact wire
/// encoding omits, and others do not.
pub fn page() -> impl Strategy<Value = Page> {
    let derivation =
        (any::<u64>(), any::<u32>()).prop_map(|(incarnation, generation)| Derivation {
            incarnation: Incarnation::new(incarnation),
            generation,
        });
    let entry = (status(), NAME, any::<bool>());
    (
        (status(), vec(entry, 0..5), of(NAME), index()),
        (key(), of(derivation)),
    )
        .prop_map(|((dir, entries, next, position), (prefix, derivation))| {
            let usual =
                |(status, name, usual)| page_entry(&dir, &prefix, derivation, status, name, usual);
            let statuses: Vec<FileStatus> = entries.into_iter().map(usual).collect();
            let shared = SharedEntryFields::new(&dir, prefix.clone(), derivation);
            Page {
                entries: Entries::from_statuses(shared, &statuses)
                    .expect("the generated names are valid"),
                dir,
                next,
                position,
            }
        })
        .boxed()
}

fn page_entry(
    dir: &FileStatus,
    prefix: &UfsKey,
    derivation: Option<Derivation>,
    mut entry: FileStatus,
    name: String,
    use_defaults: bool,
) -> FileStatus {
    entry.path = dir.path.join(&name).expect("the generated name is valid");
    if !use_defaults {
        return entry;
    }
    let slash = if entry.is_dir() { "/" } else { "" };
    if let Some(source) = &mut entry.source {
        source.key = UfsKey::new(&format!("{prefix}{name}{slash}"));
    }
    entry.content = derivation.map_or(Content::None, Content::Derived);
    entry.mount = dir.mount;
    entry.block_size = dir.block_size;
    entry.checked_at = dir.checked_at;
    entry
}

fn namespace_response() -> impl Strategy<Value = QueryResponse> {
    let absent = (path(), inode(), of(mount_id()), NAME, index(), path_conf()).prop_map(
        |(dir, dir_inode, mount, name, position, conf)| Absent {
            interval: conf.effective_sync_interval(),
            age: conf.names_ttl,
            unloaded_since: mount.map(|_| position),
            expired_before: position,
            checks_each_use: conf.sync_interval.is_none(),
            dir,
            dir_inode,
            mount,
            name,
            position,
        },
    );
    prop_oneof![
        status().prop_map(QueryResponse::Status),
        absent.prop_map(QueryResponse::Absent),
        page().prop_map(QueryResponse::Page),
        rejection().prop_map(QueryResponse::Rejected),
    ]
}

fn table_response() -> impl Strategy<Value = QueryResponse> {
    let content_info = (any::<u64>(), of(content()), of(block_size()));
    let file = (inode(), of(source()), content_info).prop_map(|(inode, source, content_info)| {
        DetachedFile {
            inode,
            source,
            size: content_info.0,
            content: content_info.1,
            block_size: content_info.2,
        }
    });
    prop_oneof![
        vec(mount_entry(), 0..3).prop_map(QueryResponse::Mounts),
        (mount_entry(), secrets(), 0..3_usize).prop_map(|(entry, secrets, mode)| {
            use arustio_types::meta::store_access::StoreAccessMode::{Direct, Issued, Reader};
            let mode = [Direct, Issued, Reader][mode];
            QueryResponse::OpenedMount {
                entry,
                secrets,
                mode,
            }
        }),
        (path_conf(), path_conf(), vec(origin(), 0..3)).prop_map(|(own, effective, origins)| {
            QueryResponse::Conf {
                own,
                effective,
                origins,
            }
        }),
        (
            vec(intent(), 0..3),
            effects(),
            any::<u64>(),
            of(pending_op())
        )
            .prop_map(|(intents, effects, now, next)| QueryResponse::Pending {
                intents,
                effects,
                now,
                next,
            }),
        (vec(file, 0..3), of(inode()), any::<u64>()).prop_map(|(files, next, incarnation)| {
            QueryResponse::Detached {
                files,
                next,
                incarnation: Incarnation::new(incarnation),
            }
        }),
        (any::<[u64; 3]>(), vec(path(), 0..3), of(path()), index()).prop_map(
            |([files, directories, bytes], unloaded, next, position)| QueryResponse::Usage(
                UsagePart {
                    files,
                    directories,
                    bytes,
                    unloaded,
                    next,
                    position,
                }
            )
        ),
        (any::<u64>(), vec(node_info(), 0..3))
            .prop_map(|(epoch, nodes)| QueryResponse::ClusterView(ClusterView { epoch, nodes })),
        super::uploads::list().prop_map(QueryResponse::Uploads),
        vec(node_entry(), 0..3).prop_map(QueryResponse::Nodes),
        vec(super::pins::status(), 0..3).prop_map(QueryResponse::Pins),
        (any::<u128>(), any::<u64>(), index()).prop_map(|(cluster, incarnation, applied)| {
            QueryResponse::Identity {
                cluster: ClusterId::new(cluster),
                incarnation: Incarnation::new(incarnation),
                applied,
            }
        }),
    ]
}

/// Generates an arbitrary request for a sync lock (the exclusive right to refresh a directory or
/// entry from the store).
pub fn sync_request() -> impl Strategy<Value = SyncRequest> {
    (
        inode(),
        of(NAME),
        of(duration()),
        of(any::<u64>()),
        any::<bool>(),
        of(sync_lookup()),
        sync_progress(),
    )
        .prop_map(
            |(dir, name, max_age, keep, paused, lookup, progress)| SyncRequest {
                since: max_age.map(|elapsed| SyncSince::Instant(SyncInstant { term: 3, elapsed })),
                lookup,
                progress,
                paused,
                keep,
                target: SyncTarget { dir, name },
                max_age,
            },
        )
}

/// Generates an arbitrary response to a request for a sync lock (the exclusive right to refresh a
/// directory or entry from the store).
pub fn sync_lock_result() -> impl Strategy<Value = SyncLockResult> {
    prop_oneof![
        (timestamp(), any::<bool>()).prop_map(|(checked_at, has_unusable)| SyncLockResult::Fresh {
            checked_at,
            has_unusable
        }),
        (any::<u64>(), index(), sync_plan(), sync_instant()).prop_map(
            |(ticket, seen, plan, at)| SyncLockResult::Acquired {
                ticket,
                seen,
                plan,
                at
            }
        ),
        (duration(), sync_instant())
            .prop_map(|(retry_in, at)| SyncLockResult::Busy { retry_in, at }),
    ]
}

fn sync_instant() -> impl Strategy<Value = SyncInstant> {
    (any::<u64>(), duration()).prop_map(|(term, elapsed)| SyncInstant { term, elapsed })
}

fn sync_lookup() -> impl Strategy<Value = SyncLookup> {
    let kind = prop_oneof![
        Just(LookupKind::File),
        Just(LookupKind::Directory),
        Just(LookupKind::Missing),
        Just(LookupKind::Listing)
    ];
    let unit = prop_oneof![Just(SyncUnit::Directory), Just(SyncUnit::Range)];
    (
        path(),
        kind,
        of(index()),
        of(unit),
        of(0..100_usize),
        any::<u64>(),
    )
        .prop_map(
            |(path, kind, unloaded_since, unit, walk_depth, micros)| SyncLookup {
                is_recursive: walk_depth.is_some(),
                elapsed: Duration::from_micros(micros),
                path,
                kind,
                unloaded_since,
                unit,
                walk_depth,
            },
        )
}

fn path_range() -> impl Strategy<Value = PathRange> {
    (path(), NAME, NAME).prop_map(|(root, from, to)| PathRange { root, from, to })
}

fn sync_progress() -> impl Strategy<Value = SyncProgress> {
    let listed = (path_range(), 0..5_000_usize, duration())
        .prop_map(|(range, keys, delay)| ListedRange { range, keys, delay });
    let children = (NAME, of(NAME)).prop_map(|(from, to)| KeyRange { from, to });
    (vec(listed, 0..3), of(children), any::<bool>()).prop_map(|(ranges, children, has_unusable)| {
        SyncProgress {
            ranges,
            children,
            has_unusable,
        }
    })
}

fn sync_plan() -> impl Strategy<Value = SyncPlan> {
    prop_oneof![
        Just(SyncPlan::Target),
        Just(SyncPlan::Object),
        (0..100_usize).prop_map(|max_pages| SyncPlan::Directory { max_pages }),
        vec(NAME, 0..3).prop_map(|starts| SyncPlan::Pages { starts }),
        (path_range(), NAME, vec(path_range(), 0..3)).prop_map(|(range, key, following)| {
            SyncPlan::Range {
                range,
                key,
                following,
            }
        }),
    ]
}

fn watch_scope() -> impl Strategy<Value = WatchScope> {
    prop_oneof![
        Just(WatchScope::Lookups),
        Just(WatchScope::Listing),
        Just(WatchScope::Location),
    ]
}

//! Proptest strategies for commands, outcomes, queries and responses, used in this and other crates
//! (feature `testing`).
//!
//! Durations are whole milliseconds, as on the wire. Large strategies are boxed, because their
//! value trees would otherwise overflow the stack of a test thread.

mod locks;
mod merges;
mod pending_ops;
mod pins;
mod queries;
mod uploads;
mod users;

use std::collections::BTreeMap;
use std::sync::Arc;
use std::time::Duration;

use arustio_types::cluster::{DataEndpoints, NodeChange, NodeEntry, NodeInfo};
use arustio_types::content::Identity;
use arustio_types::headers::ObjectHeaders;
use arustio_types::meta::bulk::FileClass;
use arustio_types::meta::command::{
    AttributeChange, BeginWrite, CommitWrite, CreateMode, MkdirArgs, PendingOn, PendingOp,
    Principal, Proof, Rejection, RenameArgs, WriteGrant,
};
use arustio_types::meta::credential::{Credential, SecretOptions};
use arustio_types::meta::effect::{Effect, EffectKind, MoveProgress, ObjectRename, TreeRename};
use arustio_types::meta::intent::{Intent, PathHold};
use arustio_types::meta::mount::{MountCapabilities, MountEntry, MountSpec, WriteType};
use arustio_types::meta::setting::{Origin, PathConf, SyncInterval};
use arustio_types::meta::status::{Content, FileKind, FileStatus, FreshnessInfo};
use arustio_types::meta::{Command, Guard, Outcome, RequestContext};
use arustio_types::{
    BlockSize, ClusterId, ContentId, ContentMd5, EffectId, ErrorKind, FileId, FsPath, Incarnation,
    InodeId, IntentId, LogIndex, MountId, NodeId, ObjectVersion, RequestId, SessionId, Source,
    Timestamp, UfsKey, WriteId, WriteStamp,
};
use proptest::collection::{btree_map, vec};
use proptest::option::of;
use proptest::prelude::*;

use merges::{merge, merge_report};
pub use queries::{consistency, page, query, query_response, sync_lock_result, sync_request};

const TEXT: &str = "[a-zA-Z0-9 äß☃.:-]{0,12}";
const NAME: &str = "[a-zA-Z0-9äß☃-][a-zA-Z0-9 äß☃-]{0,8}";

/// Generates a valid path, which may be the root.
pub fn path() -> impl Strategy<Value = FsPath> {
    vec(NAME, 0..4).prop_map(|names| {
        FsPath::new(&format!("/{}", names.join("/"))).expect("the generated names are valid")
    })
}

/// Generates a duration of whole milliseconds.
pub fn duration() -> impl Strategy<Value = Duration> {
    any::<u32>().prop_map(|millis| Duration::from_millis(millis.into()))
}

/// Generates an arbitrary timestamp.
pub fn timestamp() -> impl Strategy<Value = Timestamp> {
    any::<i64>().prop_map(Timestamp::from_millis)
}

/// Generates an object key, including keys that are not valid paths.
pub fn key() -> impl Strategy<Value = UfsKey> {
    "[a-z/. ☃]{0,16}".prop_map(|key| UfsKey::new(&key))
}

/// Generates an arbitrary object version.
pub fn version() -> impl Strategy<Value = ObjectVersion> {
    let modified = of(any::<i64>().prop_map(Timestamp::from_millis));
    let stamp = (modified, any::<Option<u32>>())
        .prop_map(|(modified, writer)| WriteStamp { modified, writer });
    (TEXT, of(TEXT), stamp).prop_map(|(identity, version_id, stamp)| ObjectVersion {
        identity: Identity::new(&identity),
        storage_class: version_id.as_ref().map(|_| "STANDARD_IA".into()),
        version_id,
        stamp,
    })
}

/// Generates a valid block size.
pub fn block_size() -> impl Strategy<Value = BlockSize> {
    (BlockSize::MIN.log2()..=BlockSize::MAX.log2()).prop_map(|log2| {
        BlockSize::from_log2(log2).expect("the exponent is within the valid range")
    })
}

fn write_id() -> impl Strategy<Value = WriteId> {
    any::<u128>().prop_map(WriteId::new)
}

fn content() -> impl Strategy<Value = ContentId> {
    any::<u128>().prop_map(ContentId::new)
}

fn index() -> impl Strategy<Value = LogIndex> {
    any::<u64>().prop_map(LogIndex::new)
}

fn inode() -> impl Strategy<Value = InodeId> {
    any::<u64>().prop_map(InodeId::new)
}

fn mount_id() -> impl Strategy<Value = MountId> {
    any::<u64>().prop_map(MountId::new)
}

fn intent_id() -> impl Strategy<Value = IntentId> {
    any::<u64>().prop_map(IntentId::new)
}

fn effect_id() -> impl Strategy<Value = EffectId> {
    any::<u64>().prop_map(EffectId::new)
}

fn source() -> impl Strategy<Value = Source> {
    (key(), version()).prop_map(|(key, version)| Source { key, version })
}

fn write_type() -> impl Strategy<Value = WriteType> {
    prop_oneof![Just(WriteType::Through), Just(WriteType::CacheThrough),]
}

fn pending_op() -> impl Strategy<Value = PendingOp> {
    prop_oneof![
        intent_id().prop_map(PendingOp::Intent),
        effect_id().prop_map(PendingOp::Effect),
    ]
}

fn proofs() -> impl Strategy<Value = Vec<Proof>> {
    vec(
        (path(), index()).prop_map(|(path, seen)| Proof { path, seen }),
        0..3,
    )
}

fn file_id() -> impl Strategy<Value = FileId> {
    prop_oneof![0..16_u64, FileId::MINTED, any::<u64>()]
        .prop_map(FileId::new)
        .boxed()
}

/// Generates a command's guards (preconditions that a path resolves to a given file ID). The list
/// is usually empty, so that most generated commands get past the guard check.
fn guards() -> impl Strategy<Value = Vec<Guard>> {
    let guard = (path(), file_id()).prop_map(|(path, id)| Guard { path, id });
    prop_oneof![3 => Just(Vec::new()), 1 => vec(guard, 1..3)].boxed()
}

fn texts() -> impl Strategy<Value = BTreeMap<String, String>> {
    btree_map(TEXT, TEXT, 0..4)
}

/// Generates a credential that may be stored in the Raft log, that is, never a plaintext one.
pub fn sealed_credential() -> impl Strategy<Value = Credential> {
    prop_oneof![
        Just(Credential::Provider),
        vec(any::<u8>(), 0..40).prop_map(Credential::Sealed),
    ]
}

fn secrets() -> impl Strategy<Value = SecretOptions> {
    texts().prop_map(SecretOptions::new)
}

fn capabilities() -> impl Strategy<Value = MountCapabilities> {
    (any::<[bool; 15]>(), TEXT, TEXT).prop_map(|(bits, line, warning)| MountCapabilities {
        create_only: bits[0],
        replace_if: bits[1],
        complete_if: bits[2],
        read_if: bits[3],
        copy_source_if: bits[4],
        copy_dest_if: bits[5],
        delete_if: bits[6],
        probed: bits[7],
        delete_denied: bits[8],
        sorts_listings: bits[9],
        unquoted_if_match: bits[10],
        md5_part_etags: bits[11],
        trailing_checksums: bits[12],
        lists_deleted_prefixes: bits[13],
        verifies_crc32c: bits[14],
        warning,
        line,
    })
}

/// Generates a mount specification without a plaintext credential.
pub fn mount_spec() -> impl Strategy<Value = MountSpec> {
    (
        (path(), TEXT, texts(), sealed_credential()),
        (any::<bool>(), capabilities(), of(TEXT)),
    )
        .prop_map(|((path, uri, options, credential), rest)| MountSpec {
            path,
            uri,
            options,
            credential,
            readonly: rest.0,
            capabilities: rest.1,
            bound_to: rest.2,
        })
}

fn mount_entry() -> impl Strategy<Value = MountEntry> {
    let fields = (
        mount_id(),
        any::<u32>(),
        inode(),
        any::<u64>(),
        mount_spec(),
    );
    fields.prop_map(|(id, generation, root, undone, spec)| MountEntry {
        id,
        generation,
        root,
        last_undone_move: EffectId::new(undone),
        spec,
    })
}

fn origin() -> impl Strategy<Value = Origin> {
    (TEXT, path()).prop_map(|(key, path)| Origin { key, path })
}

fn path_conf() -> impl Strategy<Value = PathConf> {
    let interval = prop_oneof![
        duration().prop_map(SyncInterval::Every),
        Just(SyncInterval::Never),
    ];
    let settings = (of(block_size()), of(duration()), of(duration()));
    let cache = (of(any::<u64>()), of(1..=8u8), of(any::<bool>()));
    let write_type = prop_oneof![write_type(), Just(WriteType::AsyncThrough)];
    (of(write_type), of(interval), settings, cache).prop_map(
        |(write_type, sync_interval, (block_size, names_ttl, append_delay), cache)| PathConf {
            cache_quota: cache.0.map(arustio_types::ByteSize),
            cache_replicas: cache.1,
            cache_prefetch: cache.2,
            write_type,
            sync_interval,
            block_size,
            names_ttl,
            append_delay,
        },
    )
}

/// Generates an optional symbolic link target.
pub fn target() -> impl Strategy<Value = Option<String>> {
    of("[a-z./]{1,9}")
}

/// Generates an arbitrary file status.
pub fn status() -> impl Strategy<Value = FileStatus> {
    let kind = prop_oneof![Just(FileKind::File), Just(FileKind::Directory)];
    (
        (
            path(),
            inode(),
            kind,
            any::<u64>(),
            timestamp(),
            any::<u32>(),
        ),
        (
            TEXT,
            TEXT,
            of(content()),
            block_size(),
            of(source()),
            target(),
        ),
        (of(mount_id()), any::<bool>(), any::<bool>()),
        (index(), of(timestamp()), of(freshness()), of(1..=8u8)),
        (
            of(file_id()),
            of(timestamp()),
            any::<bool>(),
            of(timestamp()),
            of("[0-9a-f-]{1,40}"),
        ),
    )
        .prop_map(|(first, second, third, fourth, fifth)| {
            let mut status = FileStatus::new(first.0, first.1, first.2);
            status.id = fifth.0.unwrap_or(first.1.into());
            status.changed = fifth.1.unwrap_or(first.4);
            status.maybe_link = fifth.2;
            status.last_modified = fifth.3.unwrap_or(status.changed);
            status.recorded_etag = fifth.4;
            status.size = first.3;
            status.modified = first.4;
            status.target = second.5;
            status.mode = first.5;
            status.owner = second.0;
            status.group = second.1;
            status.content = second.2.map_or(Content::None, Content::Explicit);
            status.block_size = second.3;
            status.source = second.4;
            status.mount = third.0;
            status.mount_point = third.1;
            status.loaded = third.2;
            status.time_unknown = status.is_dir() && !status.loaded;
            status.changed_at = fourth.0;
            status.checked_at = fourth.1;
            status.freshness = fourth.2;
            status.replicas = fourth.3;
            status
        })
        .boxed()
}

/// Generates a `FreshnessInfo` (the age of cached metadata and its caching settings) with durations of
/// whole milliseconds, as on the wire.
pub fn freshness() -> impl Strategy<Value = FreshnessInfo> {
    let millis = || any::<u32>().prop_map(|millis| Duration::from_millis(millis.into()));
    let interval = prop_oneof![
        Just(SyncInterval::Never),
        millis().prop_map(SyncInterval::Every),
    ];
    let settings = (millis(), millis(), any::<bool>());
    let ages = (of(millis()), of(millis()), of(millis()), any::<bool>());
    (interval, ages, of(inode()), settings).prop_map(|(interval, ages, dir, settings)| {
        let (age, listing_age, extended_interval, refresh_ahead) = ages;
        let (names_ttl, append_delay, read_only) = settings;
        FreshnessInfo {
            interval,
            bulk: ["a.jpg", "part-1"]
                .into_iter()
                .filter(|_| refresh_ahead)
                .filter_map(FileClass::of)
                .collect(),
            extended_interval,
            refresh_ahead,
            listing_age,
            age,
            dir,
            names_ttl,
            append_delay,
            read_only,
        }
    })
}

fn path_hold() -> impl Strategy<Value = PathHold> {
    prop_oneof![
        Just(PathHold::Claimed),
        Just(PathHold::Unclaimed),
        any::<u64>().prop_map(|dir| PathHold::Reserved(InodeId::new(dir))),
    ]
}

fn md5() -> impl Strategy<Value = Option<ContentMd5>> {
    of(any::<u128>().prop_map(ContentMd5::new))
}

/// Generates an arbitrary write intent.
pub fn intent() -> impl Strategy<Value = Intent> {
    (
        (intent_id(), mount_id(), path(), key(), of(version())),
        (
            write_id(),
            content(),
            any::<u8>(),
            vec(TEXT, 0..3),
            md5(),
            path_hold(),
        ),
        (
            any::<u64>(),
            any::<u64>(),
            any::<bool>(),
            index(),
            any::<u64>(),
        ),
        (of(file_id()), attribute_change(), headers(), any::<bool>()),
    )
        .prop_map(
            |(first, second, third, (file_id, attributes, headers, parents))| Intent {
                file_id,
                attributes,
                id: first.0,
                mount: first.1,
                path: first.2,
                key: first.3,
                expected: first.4,
                write_id: second.0,
                content: second.1,
                block_size_log2: second.2,
                upload_ids: second.3,
                hold: second.5,
                md5: second.4,
                holder: SessionId::new(third.0),
                in_doubt_until: third.1,
                published: third.2,
                recorded_at: third.3,
                recorded_time: third.4,
                headers,
                parents,
            },
        )
        .boxed()
}

fn effect_kind() -> impl Strategy<Value = EffectKind> {
    prop_oneof![
        (key(), version()).prop_map(|(key, version)| EffectKind::Delete { key, version }),
        (key(), inode()).prop_map(|(prefix, root)| EffectKind::DeleteTree { prefix, root }),
        (
            (key(), version(), key(), of(version())),
            (write_id(), inode(), path(), path()),
            (any::<u64>(), any::<u64>(), of(TEXT)),
        )
            .prop_map(
                |(objects, names, progress)| EffectKind::Rename(ObjectRename {
                    from: objects.0,
                    version: objects.1,
                    to: objects.2,
                    expected: objects.3,
                    write_id: names.0,
                    inode: names.1,
                    old_path: names.2,
                    new_path: names.3,
                    progress: MoveProgress {
                        size: progress.0,
                        copied: progress.1,
                        upload_id: progress.2,
                    },
                })
            ),
        (
            (key(), key(), inode(), write_id()),
            (path(), path(), of(TEXT), any::<u64>(), any::<bool>()),
        )
            .prop_map(|(first, second)| EffectKind::RenameTree(TreeRename {
                from: first.0,
                to: first.1,
                root: first.2,
                write_id: first.3,
                old_path: second.0,
                new_path: second.1,
                after: second.2,
                moved: second.3,
                queued: second.4,
            })),
        (path(), path(), any::<u64>()).prop_map(|(old_path, new_path, others)| {
            EffectKind::LostFile {
                old_path,
                new_path,
                others,
            }
        }),
        (key(), inode(), write_id()).prop_map(|(key, dir, write_id)| EffectKind::PutMarker {
            key,
            dir,
            write_id
        }),
    ]
}

/// Generates an arbitrary effect.
pub fn effect() -> impl Strategy<Value = Effect> {
    (
        (effect_id(), mount_id(), effect_kind(), any::<u64>()),
        (any::<u64>(), index(), any::<u64>(), of(TEXT)),
        any::<bool>(),
    )
        .prop_map(|(first, second, held)| Effect {
            held,
            id: first.0,
            mount: first.1,
            kind: first.2,
            executor: SessionId::new(first.3),
            in_doubt_until: second.0,
            recorded_at: second.1,
            recorded_time: second.2,
            last_error: second.3,
        })
}

fn effects() -> impl Strategy<Value = Vec<Effect>> {
    vec(effect(), 0..3)
}

fn headers() -> impl Strategy<Value = Option<Arc<ObjectHeaders>>> {
    let headers = (any::<[Option<u8>; 6]>(), TEXT).prop_map(|(values, text)| {
        let mut headers = ObjectHeaders::default();
        let header = |_| values[0].map(|_| "true");
        headers.storage = arustio_types::StorageAttributes {
            encryption: arustio_types::Encryption::from_headers(header),
            checksum: arustio_types::ObjectChecksum::from_headers(header),
            checksum_unknown: values[1].is_some(),
            tag_count: values[2].unwrap_or_default().into(),
        };
        for (slot, value) in headers.standard_mut().into_iter().zip(values) {
            *slot = value.map(|value| value.to_string());
        }
        headers.metadata.insert("key".to_owned(), text);
        Arc::new(headers.sanitized())
    });
    of(headers).boxed()
}

fn error_kind() -> impl Strategy<Value = ErrorKind> {
    prop::sample::select(ErrorKind::ALL)
}

fn rejection() -> impl Strategy<Value = Rejection> {
    (error_kind(), of(path()), TEXT).prop_map(|(kind, path, message)| Rejection {
        kind,
        path,
        message,
    })
}

/// Generates an arbitrary request context.
pub fn context() -> impl Strategy<Value = RequestContext> {
    (
        (any::<u128>(), any::<u64>(), any::<u32>(), any::<[u64; 3]>()),
        (duration(), TEXT, vec(TEXT, 0..3), timestamp()),
    )
        .prop_map(|(first, second)| RequestContext {
            cluster: ClusterId::new(first.0),
            incarnation: Incarnation::new(first.1),
            group: first.2,
            small_budget: first.2 % 2 == 1,
            id: RequestId {
                session: SessionId::new(first.3[0]),
                sequence: first.3[1],
                first_unacked: first.3[2],
            },
            deadline: second.0,
            principal: Principal {
                user: second.1,
                groups: second.2,
                ..Principal::default()
            },
            now: second.3,
        })
}

/// Generates a command that may be stored in the Raft log, that is, one without a plaintext
/// credential.
pub fn command() -> impl Strategy<Value = Command> {
    prop_oneof![
        session_command(),
        namespace_command(),
        pending_ops::command()
    ]
}

fn session_command() -> impl Strategy<Value = Command> {
    prop_oneof![
        (any::<u128>(), duration()).prop_map(|(nonce, ttl)| Command::OpenSession { nonce, ttl }),
        Just(Command::KeepSession),
        Just(Command::CloseSession),
        (any::<u64>(), duration()).prop_map(|(client, at_most)| Command::RevokeSessions {
            client: arustio_types::ClientId::new(client),
            in_doubt_for: at_most
        }),
        users::access_change().prop_map(Command::ChangeAccess),
        locks::command(),
        pins::command(),
        mount_spec().prop_map(Command::Mount),
        mount_spec().prop_map(Command::UpdateMount),
        (any::<u128>(), any::<u64>()).prop_map(|(instance, id)| Command::ReserveNodeId {
            instance,
            at_least: NodeId::new(id),
        }),
        (mount_id(), mount_spec(), mount_spec()).prop_map(|(mount, old, new)| {
            let old = old.credential;
            let new = new.credential;
            Command::ResealCredential { mount, old, new }
        }),
        (path(), any::<bool>()).prop_map(|(path, force)| Command::Unmount { path, force }),
        (any::<u128>(), TEXT, any::<u32>(), endpoints()).prop_map(
            |(instance, address, weight, data)| Command::RegisterNode {
                instance,
                address,
                weight,
                data,
            }
        ),
        (any::<u64>(), node_change()).prop_map(|(node, change)| Command::ChangeNode {
            node: NodeId::new(node),
            change,
        }),
    ]
}

fn node_change() -> impl Strategy<Value = NodeChange> {
    prop_oneof![
        any::<u32>().prop_map(NodeChange::Weight),
        any::<bool>().prop_map(NodeChange::Draining),
        Just(NodeChange::Remove),
    ]
}

fn node_info() -> impl Strategy<Value = NodeInfo> {
    (any::<(u64, u32, bool)>(), TEXT, endpoints()).prop_map(
        |((id, weight, draining), address, data)| NodeInfo {
            id: NodeId::new(id),
            address,
            weight,
            draining,
            data,
        },
    )
}

fn node_entry() -> impl Strategy<Value = NodeEntry> {
    (node_info(), any::<u128>(), any::<bool>()).prop_map(|(node, instance, removed)| NodeEntry {
        node,
        instance,
        removed,
    })
}

fn endpoints() -> impl Strategy<Value = DataEndpoints> {
    (of(TEXT), of(TEXT), of(TEXT), any::<(Option<u32>, bool)>()).prop_map(
        |(frames, socket, host, (socket_owner, is_s3_server))| DataEndpoints {
            is_s3_server,
            socket_owner,
            frames,
            socket,
            host,
        },
    )
}

/// Generates an attribute change, including invalid ones such as an overlong owner name.
pub fn attribute_change() -> impl Strategy<Value = AttributeChange> {
    let name = || of(prop_oneof![9 => TEXT, 1 => "[a-z]{256}"]);
    (of(any::<u32>()), name(), name(), of(timestamp()))
        .prop_map(|(mode, owner, group, modified)| AttributeChange {
            mode,
            owner,
            group,
            modified,
        })
        .boxed()
}

fn namespace_command() -> impl Strategy<Value = Command> {
    prop_oneof![
        (
            (path(), any::<bool>(), any::<bool>()),
            (write_id(), attribute_change(), proofs(), guards()),
        )
            .prop_map(
                |((path, parents, exist_ok), last)| Command::Mkdir(MkdirArgs {
                    path,
                    parents,
                    exist_ok,
                    write_id: last.0,
                    attributes: last.1,
                    proofs: last.2,
                    guards: last.3,
                })
            ),
        (path(), of(write_id()), any::<bool>(), proofs(), guards()).prop_map(
            |(path, write_id, exclusive, proofs, guards)| Command::SetMarker {
                path,
                write_id,
                exclusive,
                proofs,
                guards,
            }
        ),
        begin_write().prop_map(Command::BeginWrite),
        begin_write().prop_map(Command::BeginCompletion),
        uploads::change().prop_map(Command::ChangeUpload),
        (intent_id(), TEXT)
            .prop_map(|(intent, upload_id)| Command::RecordUpload { intent, upload_id }),
        (
            intent_id(),
            any::<u64>(),
            version(),
            timestamp(),
            of(duration()),
            (target(), attribute_change(), headers()),
        )
            .prop_map(|(intent, length, version, modified, in_doubt, last)| {
                Command::CommitWrite(CommitWrite {
                    intent,
                    length,
                    version,
                    modified,
                    in_doubt,
                    target: last.0,
                    attributes: last.1,
                    headers: last.2,
                })
            }),
        (intent_id(), any::<bool>())
            .prop_map(|(intent, reserve)| Command::ReleasePath { intent, reserve }),
        intent_id().prop_map(|intent| Command::AbortWrite { intent }),
        pending_ops::delete(),
        (
            path(),
            path(),
            any::<bool>(),
            write_id(),
            proofs(),
            guards(),
            (of(write_id()), any::<bool>())
        )
            .prop_map(
                |(from, to, replace, write_id, proofs, guards, (keep_parent, may_queue))| {
                    Command::Rename(RenameArgs {
                        may_queue,
                        guards,
                        keep_parent,
                        from,
                        to,
                        replace,
                        write_id,
                        proofs,
                    })
                }
            ),
        (
            path(),
            attribute_change(),
            attribute_change(),
            of([version(), version()]),
            guards()
        )
            .prop_map(
                |(path, change, expected, stored, guards)| Command::SetAttributes {
                    stored: stored.map(Box::new),
                    path,
                    change,
                    expected,
                    guards,
                }
            ),
        (path(), path_conf(), vec(TEXT, 0..3)).prop_map(|(path, set, unset)| Command::SetConf {
            path,
            set,
            unset
        }),
    ]
    .boxed()
}

fn begin_write() -> impl Strategy<Value = BeginWrite> {
    let mode = prop_oneof![Just(CreateMode::Exclusive), Just(CreateMode::Overwrite)];
    (
        (path(), mode, any::<bool>(), write_id()),
        (
            content(),
            of(write_type()),
            of(block_size()),
            proofs(),
            md5(),
            any::<bool>(),
            of(intent_id()),
        ),
        (
            guards(),
            of(file_id()),
            of(content()),
            prop_oneof![Just(AttributeChange::default()), attribute_change()],
            headers(),
        ),
    )
        .prop_map(
            |(first, second, (guards, id, replaces, attributes, headers))| BeginWrite {
                guards,
                id,
                replaces,
                attributes,
                path: first.0,
                mode: first.1,
                parents: first.2,
                write_id: first.3,
                content: second.0,
                write_type: second.1,
                block_size: second.2,
                proofs: second.3,
                unclaimed: second.5,
                resumes: second.6,
                md5: second.4,
                headers,
            },
        )
        .boxed()
}

/// Generates an arbitrary command outcome.
pub fn outcome() -> impl Strategy<Value = Outcome> {
    prop_oneof![done_outcome(), pending_op_outcome(), rejected_outcome()]
}

fn done_outcome() -> impl Strategy<Value = Outcome> {
    prop_oneof![
        Just(Outcome::Done),
        any::<u64>().prop_map(|id| Outcome::SessionOpened {
            session: SessionId::new(id)
        }),
        (mount_entry(), any::<bool>())
            .prop_map(|(entry, already)| Outcome::Mounted { entry, already }),
        (mount_id(), vec(TEXT, 0..3))
            .prop_map(|(mount, abandoned)| Outcome::Unmounted { mount, abandoned }),
        write_grant().prop_map(Outcome::WriteStarted),
        status().prop_map(Outcome::Committed),
        status().prop_map(Outcome::AttributesSet),
        merge_report().prop_map(Outcome::Merged),
        any::<u64>().prop_map(|id| Outcome::NodeRegistered(NodeId::new(id))),
    ]
}

fn write_grant() -> impl Strategy<Value = WriteGrant> {
    (
        (intent_id(), mount_id(), key(), of(version())),
        (content(), block_size(), write_type(), of(content())),
        of(1..=8u8),
    )
        .prop_map(|(first, second, replicas)| WriteGrant {
            intent: first.0,
            mount: first.1,
            key: first.2,
            expected: first.3,
            content: second.0,
            block_size: second.1,
            write_type: second.2,
            replaced: second.3,
            replicas,
        })
}

fn pending_op_outcome() -> impl Strategy<Value = Outcome> {
    prop_oneof![
        (status(), effects())
            .prop_map(|(status, effects)| Outcome::DirectoryCreated { status, effects }),
        (effects(), any::<u64>()).prop_map(|(effects, names)| Outcome::Deleted { effects, names }),
        effects().prop_map(|effects| Outcome::Renamed { effects }),
        intent().prop_map(Outcome::IntentClaimed),
        effect().prop_map(Outcome::EffectClaimed),
        effect().prop_map(Outcome::CopyCompleted),
    ]
}

fn rejected_outcome() -> impl Strategy<Value = Outcome> {
    prop_oneof![
        rejection().prop_map(Outcome::Rejected),
        (path(), of(NAME)).prop_map(|(dir, name)| Outcome::NeedsSync { dir, name }),
        (TEXT, TEXT, pending_op(), duration()).prop_map(|(on, what, pending_op, claimable_in)| {
            Outcome::Pending(PendingOn {
                on,
                what,
                pending_op,
                claimable_in,
            })
        }),
        Just(Outcome::Superseded),
        Just(Outcome::SessionExpired),
    ]
}

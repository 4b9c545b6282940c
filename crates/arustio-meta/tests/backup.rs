//! Tests of metadata backups and dumps. A valid backup restores as a new incarnation of the
//! cluster, and any other input is rejected.

#![expect(clippy::unwrap_used, clippy::panic, reason = "test helpers may panic")]

#[path = "namespace/world.rs"]
mod world;

use std::path::PathBuf;
use std::sync::Arc;
use std::time::Duration;

use arustio_meta::backup::{self, BackupError, BackupSummary};
use arustio_meta::engine::{
    Batch, Durability, EngineKind, Family, KvEngine, KvEngineExt, MemEngine, Scan,
};
use arustio_meta::inspect;
use arustio_meta::namespace::Namespace;
use arustio_meta::state_machine::{
    FeatureLevel, LogEntry, LogPosition, ReplicatedTime, StateMachine,
};
use arustio_meta::{ConsensusBuilder, MemberIdentity, MetaConfig, MetadataStore};
use arustio_types::meta::command::{AttributeChange, MkdirArgs, PendingOp};
use arustio_types::meta::credential::Credential;
use arustio_types::meta::{Command, Consistency, Outcome, Query, QueryResponse, RequestContext};
use arustio_types::{
    Classify, ClusterId, ErrorKind, FsPath, Incarnation, IntentId, LogIndex, MountId, NodeId,
    RequestId, SessionId, Timestamp, WriteId,
};
use world::World;

const SCRIPT: [&str; 14] = [
    "c1 mount /data s3://bucket opt=region:eu credential=hushhush",
    "c1 mount /mem mem://b",
    "c1 merge /data a=A1 d/=M1 gone=G1",
    "c1 merge /data/d x=X1 y=Y1",
    "c1 begin /data/n proof=/data/n",
    "c1 commit i1 v=N1",
    "c1 begin /data/open proof=/data/open",
    "c1 mv /data/a /data/b proof=/data/b",
    "c1 rm /data/gone",
    "c1 rm /data/d r",
    "c1 conf /data set=block.size:1MiB",
    "c2 mkdir /plain",
    "node 77 127.0.0.1:7001 1",
    "time +5000",
];

fn populated_world() -> World {
    let mut world = World::default();
    for line in SCRIPT {
        world.run(line);
    }
    world
}

fn write_backup(engine: &dyn KvEngine) -> (Vec<u8>, BackupSummary) {
    let mut bytes = Vec::new();
    let created_at = Timestamp::from_millis(1_700_000_000_000);
    let summary = backup::write(engine, &mut bytes, created_at).unwrap();
    (bytes, summary)
}

fn restored_identity() -> MemberIdentity {
    MemberIdentity {
        cluster: ClusterId::default(),
        incarnation: Incarnation::new(2),
        member: NodeId::new(1),
    }
}

struct Target {
    log: Arc<MemEngine>,
    state: Arc<MemEngine>,
}

impl Target {
    fn empty() -> Self {
        Self {
            log: Arc::new(MemEngine::new(EngineKind::Log)),
            state: Arc::new(MemEngine::new(EngineKind::State)),
        }
    }

    fn restore(&self, mut bytes: &[u8]) -> Result<backup::Restored, BackupError> {
        backup::restore(&mut bytes, &*self.log, &*self.state, restored_identity())
    }

    fn namespace(&self) -> Namespace {
        let state = Arc::clone(&self.state);
        Namespace::open(state, ClusterId::new(7), Incarnation::new(2)).unwrap()
    }
}

fn stat(namespace: &Namespace, path: &str) -> arustio_types::meta::FileStatus {
    let path = FsPath::new(path).unwrap();
    match namespace
        .query(Query::Stat {
            path,
            guards: Vec::new(),
            headers: false,
        })
        .unwrap()
    {
        QueryResponse::Status(status) => status,
        other => panic!("{other:?}"),
    }
}

/// A client of the restored cluster that applies commands directly to the state machine.
struct DirectClient {
    namespace: Namespace,
    index: u64,
    now: u64,
}

impl DirectClient {
    fn new(namespace: Namespace) -> Self {
        let applied = namespace.applied();
        Self {
            index: applied.position.index.get(),
            now: applied.time.millis(),
            namespace,
        }
    }

    fn apply(&mut self, session: u64, sequence: u64, command: &Command) -> Outcome {
        self.index += 1;
        let context = RequestContext {
            id: RequestId {
                session: SessionId::new(session),
                sequence,
                first_unacked: sequence,
            },
            ..RequestContext::default()
        };
        let payload = Namespace::encode(&context, command);
        let entry = LogEntry {
            position: LogPosition {
                index: LogIndex::new(self.index),
                term: 2,
            },
            time: ReplicatedTime::from_millis(self.now),
            payload: &payload,
            level: FeatureLevel::FIRST,
            members: None,
        };
        let mut outcomes = self.namespace.apply(&[entry]).unwrap();
        outcomes.pop().flatten().unwrap()
    }

    fn open(&mut self) -> u64 {
        let open = Command::OpenSession {
            nonce: 99,
            ttl: Duration::from_secs(86_000),
        };
        match self.apply(0, 0, &open) {
            Outcome::SessionOpened { session } => session.get(),
            other => panic!("{other:?}"),
        }
    }
}

fn mkdir(path: &str) -> Command {
    Command::Mkdir(MkdirArgs {
        path: FsPath::new(path).unwrap(),
        parents: false,
        exist_ok: false,
        write_id: WriteId::new(1),
        attributes: AttributeChange::default(),
        proofs: Vec::new(),
        guards: Vec::new(),
    })
}

#[test]
fn restored_cluster_has_the_same_entries_and_never_reuses_ids() {
    let original = populated_world();
    let (bytes, summary) = write_backup(&*original.engine);
    assert_eq!(summary.header.cluster, ClusterId::new(7));
    let target = Target::empty();
    let restored = target.restore(&bytes).unwrap();
    assert_eq!(restored.summary, summary);
    assert!(restored.verified.is_consistent(), "{:?}", restored.verified);
    let before = original.namespace.verify().unwrap();
    assert_eq!(restored.verified.inodes, before.inodes);
    assert_eq!(restored.verified.names, before.names);
    assert_eq!(restored.verified.intents, before.intents);
    assert_eq!(restored.verified.effects, before.effects);
    assert_eq!(restored.verified.sessions, 0);

    let namespace = target.namespace();
    // A content ID chosen by a writer survives the restore. An ID derived from an object changes,
    // so that it cannot match anything that the old cluster cached after the backup.
    let old = stat(&original.namespace, "/data/n");
    let new = stat(&namespace, "/data/n");
    assert_eq!(old.content_id(), new.content_id());
    assert_eq!(
        namespace.identity(),
        (ClusterId::new(7), Incarnation::new(2))
    );

    let mut client = DirectClient::new(namespace);
    // The old cluster's sessions are unknown, and their IDs are not reused.
    assert_eq!(client.apply(1, 90, &mkdir("/x")), Outcome::SessionExpired);
    let session = client.open();
    assert!(session > 1 << 32);
    let outcome = client.apply(session, 1, &mkdir("/x"));
    assert!(
        matches!(outcome, Outcome::DirectoryCreated { .. }),
        "{outcome:?}"
    );
    assert!(stat(&client.namespace, "/x").inode.get() > 1 << 32);
    assert!(client.namespace.verify().unwrap().is_consistent());
}

#[test]
fn derived_content_ids_change_after_a_restore() {
    let mut original = World::default();
    original.run("c1 mount /data mem://b");
    original.run("c1 merge /data a=A1");
    let (bytes, _) = write_backup(&*original.engine);
    let target = Target::empty();
    target.restore(&bytes).unwrap();
    let old = stat(&original.namespace, "/data/a");
    let new = stat(&target.namespace(), "/data/a");
    assert_eq!(old.source, new.source);
    assert_ne!(old.content_id(), new.content_id());
}

#[test]
fn pins_and_quotas_survive_a_restore() {
    let mut original = World::default();
    original.run("c1 mount /data mem://b");
    original.run("c1 merge /data a=A1");
    original.run("c1 pin /data/a bytes=1024 ttl=60000");
    original.run("c1 conf /data set=cache.quota:30KiB");
    let (bytes, _) = write_backup(&*original.engine);
    let target = Target::empty();
    let restored = target.restore(&bytes).unwrap();
    assert!(restored.verified.is_consistent(), "{:?}", restored.verified);

    let namespace = target.namespace();
    let pins = |namespace: &Namespace| match namespace.query(Query::Pins).unwrap() {
        QueryResponse::Pins(pins) => pins,
        other => panic!("{other:?}"),
    };
    assert_eq!(pins(&namespace), pins(&original.namespace));
    // The leader protects the files that are at the pin's path and in its mount.
    let pin = pins(&namespace).remove(0).pin;
    let file = stat(&namespace, "/data/a");
    assert_eq!((&pin.path, Some(pin.mount)), (&file.path, file.mount));
    let quota = arustio_types::ByteSize(30 << 10);
    assert_eq!(namespace.cache_quotas().unwrap(), [(pin.mount, quota)]);
    // A new pin must not get the log index by which the leader identifies a restored one.
    assert!(namespace.applied().position.index >= pin.changed_at);
}

#[test]
fn restored_pending_ops_are_claimable_only_after_old_leases_expire() {
    let original = populated_world();
    let (bytes, _) = write_backup(&*original.engine);
    let target = Target::empty();
    target.restore(&bytes).unwrap();
    let mut client = DirectClient::new(target.namespace());
    let session = client.open();
    let claim = Command::Claim {
        pending_op: PendingOp::Intent(IntentId::new(2)),
    };
    let outcome = client.apply(session, 1, &claim);
    let Outcome::Pending(pending) = outcome else {
        panic!("{outcome:?}");
    };
    assert_eq!(pending.claimable_in, Duration::from_secs(60));
    client.now += 60_000;
    let claimed = client.apply(session, 2, &claim);
    assert!(matches!(claimed, Outcome::IntentClaimed(_)), "{claimed:?}");
    assert!(client.namespace.verify().unwrap().is_consistent());
}

#[test]
fn backup_omits_credentials_and_lists_the_mounts_that_had_them() {
    let original = populated_world();
    let (bytes, summary) = write_backup(&*original.engine);
    assert!(!bytes.windows(8).any(|part| part == b"hushhush"));
    assert_eq!(summary.header.credential_mounts, [MountId::new(1)]);
    let target = Target::empty();
    let restored = target.restore(&bytes).unwrap();
    assert_eq!(restored.without_credential, [FsPath::new("/data").unwrap()]);
    let found = target
        .namespace()
        .sealed_credential(MountId::new(1))
        .unwrap();
    assert_eq!(found, Credential::Sealed(Vec::new()));
}

#[tokio::test]
async fn restored_member_becomes_leader_and_continues_from_the_backup_index() {
    let original = populated_world();
    let (bytes, summary) = write_backup(&*original.engine);
    let target = Target::empty();
    target.restore(&bytes).unwrap();
    let identity = MemberIdentity {
        cluster: ClusterId::new(7),
        ..restored_identity()
    };
    let config = MetaConfig::default().validate().unwrap();
    let log = Arc::clone(&target.log) as Arc<dyn KvEngine>;
    let snapshots = tempfile::tempdir().unwrap();
    let store = ConsensusBuilder::new(config, identity, log, target.namespace(), 5)
        .start(snapshots.path())
        .unwrap();
    let open = Command::OpenSession {
        nonce: 1,
        ttl: Duration::from_secs(60),
    };
    let context = RequestContext {
        cluster: identity.cluster,
        incarnation: identity.incarnation,
        deadline: Duration::from_secs(20),
        ..RequestContext::default()
    };
    let opened = store.propose(context.clone(), open.clone()).await.unwrap();
    assert!(opened.position.index > summary.header.applied.position.index);
    // A client of the old incarnation gets a `Stale` error.
    let old = RequestContext {
        incarnation: Incarnation::new(1),
        ..context
    };
    let error = store.propose(old, open).await.unwrap_err();
    assert_eq!(error.kind(), ErrorKind::Stale);
    let found = store
        .query(Query::Mounts, Consistency::Linearizable.into())
        .await;
    assert!(matches!(found.unwrap(), QueryResponse::Mounts(mounts) if mounts.len() == 2));
    store.close().await.unwrap();
}

#[test]
fn a_recovery_equals_a_restore_but_keeps_credentials_and_s3_keys() {
    let mut original = populated_world();
    original.run("c1 access add-user ann");
    assert_eq!(original.run("c1 access add-s3-key ann id=7"), "done");
    let (bytes, summary) = write_backup(&*original.engine);
    let restored = Target::empty();
    restored.restore(&bytes).unwrap();
    // The original has no Raft log, so let another restore create one that ends at its position.
    let identity = MemberIdentity {
        cluster: summary.header.cluster,
        incarnation: summary.header.incarnation,
        member: NodeId::new(2),
    };
    let Target { log, state } = Target::empty();
    backup::restore(&mut &bytes[..], &*log, &*state, identity).unwrap();

    let state = Arc::clone(&original.engine);
    let survivor = backup::Survivor::replay(log, state, identity).unwrap();
    assert_eq!(survivor.last_entry, summary.header.applied.position);
    let target = Target::empty();
    let verified = survivor.recover(&*target.log, &*target.state, Incarnation::new(2));
    assert!(verified.unwrap().is_consistent());

    let records = |engine: &MemEngine, family| engine.scan_to_vec(family, Scan::all()).unwrap();
    for &family in EngineKind::State.families() {
        let mut expected = records(&restored.state, family);
        let mut found = records(&target.state, family);
        if matches!(family, Family::Credentials | Family::Access) {
            assert_ne!(found, expected, "{family}");
            expected = records(&original.engine, family);
        }
        for pairs in [&mut expected, &mut found] {
            pairs.retain(|(key, _)| key != b"hash");
        }
        assert_eq!(found, expected, "{family}");
    }
}

/// Asserts that restoring `bytes` fails and leaves no usable state behind. Returns the error.
fn expect_rejected(bytes: &[u8]) -> BackupError {
    let target = Target::empty();
    let error = target.restore(bytes).unwrap_err();
    let identity = target.state.get(Family::Meta, b"identity").unwrap();
    assert_eq!(identity, None);
    let mut reader = bytes;
    assert_eq!(
        backup::check(&mut reader).unwrap_err().to_string(),
        error.to_string()
    );
    error
}

#[test]
fn a_backup_truncated_at_any_length_is_rejected() {
    let (bytes, _) = write_backup(&*populated_world().engine);
    for length in 0..bytes.len() {
        let error = expect_rejected(&bytes[..length]);
        if length < 8 {
            assert!(matches!(error, BackupError::NotABackup))
        } else {
            assert!(
                matches!(error, BackupError::Truncated { .. }),
                "{length}: {error}"
            )
        }
    }
}

#[test]
fn a_backup_with_any_flipped_bit_is_rejected() {
    let (bytes, _) = write_backup(&*populated_world().engine);
    for offset in 0..bytes.len() {
        let mut damaged = bytes.clone();
        damaged[offset] ^= 1 << (offset % 8);
        let error = expect_rejected(&damaged);
        assert_ne!(error.kind(), ErrorKind::Internal, "{offset}: {error}");
    }
    let longer = [&bytes[..], b"x"].concat();
    assert!(
        expect_rejected(&longer)
            .to_string()
            .contains("unexpected data follows")
    );
}

#[test]
fn newer_formats_and_non_backup_files_are_rejected_with_advice() {
    let (bytes, _) = write_backup(&*populated_world().engine);
    let mut newer = bytes.clone();
    newer[11] = 4;
    let error = expect_rejected(&newer);
    assert_eq!(error.kind(), ErrorKind::Unsupported);
    assert!(error.to_string().contains("format 4"), "{error}");
    let error = expect_rejected(b"{\"not\": \"a backup\"}");
    assert!(
        error.to_string().contains("admin metadata backup"),
        "{error}"
    );
}

#[test]
fn restore_does_not_overwrite_existing_state() {
    let original = populated_world();
    let (bytes, _) = write_backup(&*original.engine);
    let target = Target::empty();
    target.restore(&bytes).unwrap();
    let error = target.restore(&bytes).unwrap_err();
    assert_eq!(error.kind(), ErrorKind::AlreadyExists);
    assert!(
        error.to_string().contains("empty data directory"),
        "{error}"
    );
}

/// Checks that a golden backup can be restored. The file must not change after a release.
#[test]
fn the_golden_backup_is_restored() {
    let dir = PathBuf::from(env!("CARGO_MANIFEST_DIR")).join("testdata/backup");
    let path = dir.join("format1.backup");
    if std::env::var_os("UPDATE_GOLDEN").is_some() {
        std::fs::create_dir_all(&dir).unwrap();
        std::fs::write(&path, write_backup(&*populated_world().engine).0).unwrap();
    }
    let stored = std::fs::read(&path).unwrap();
    let summary = backup::check(&mut &stored[..]).unwrap();
    assert_eq!(summary.header.cluster, ClusterId::new(7));
    let restored = Target::empty().restore(&stored).unwrap();
    assert!(restored.verified.is_consistent(), "{:?}", restored.verified);
    assert!(restored.verified.inodes > 0);
}

fn dump(engine: &dyn KvEngine, families: &[Family]) -> String {
    let mut out = Vec::new();
    inspect::dump(engine, families, &mut out).unwrap();
    String::from_utf8(out).unwrap()
}

#[test]
fn a_dump_does_not_depend_on_credentials_or_session_nonces() {
    let dump_with = |credential: &str, nonce: u128| {
        let mut world = World::default();
        world.run(&format!(
            "c1 mount /data s3://bucket credential={credential}"
        ));
        world.run(&format!("c1 open-nonce {nonce}"));
        dump(
            &*world.engine,
            &[Family::Mounts, Family::Credentials, Family::Sessions],
        )
    };
    let text = dump_with("hushhush", 1234);
    assert_eq!(text.matches("first_unacked").count(), 2, "{text}");
    assert_eq!(text, dump_with("whispers", 5678));
}

#[test]
fn a_dump_continues_after_an_unreadable_record_and_hides_its_value() {
    let engine = MemEngine::new(EngineKind::State);
    let mut batch = Batch::default();
    batch.put(Family::Access, b"\x00ann".to_vec(), b"hushhush".to_vec());
    batch.put(Family::Access, b"\xffann".to_vec(), b"hushhush".to_vec());
    engine.write(batch, Durability::Synced).unwrap();
    let text = dump(&engine, &[Family::Access]);
    assert_eq!(text.matches("unreadable").count(), 2, "{text}");
    assert!(!text.contains("hush"), "{text}");
}

#[test]
fn a_dump_shows_every_record_once_and_no_secret() {
    let original = populated_world();
    let families = EngineKind::State.families();
    let text = dump(&*original.engine, families);
    let count = |family: &Family| {
        let pairs = original.engine.scan_to_vec(*family, Scan::all()).unwrap();
        pairs.len()
    };
    assert_eq!(
        text.lines().count(),
        families.iter().map(count).sum::<usize>()
    );
    assert!(!text.contains("hushhush") && !text.contains("6875736868757368"));
    assert!(!text.contains("unreadable"), "{text}");
    assert!(text.contains(r#""family":"credentials","key":1,"value":{"redacted_bytes""#));
    let named = text
        .lines()
        .find(|line| line.contains(r#""name":"b""#))
        .unwrap();
    assert!(named.contains(r#""family":"dentries""#), "{named}");
}

#[test]
fn users_and_grants_survive_a_restore_and_a_dump_omits_token_hashes() {
    let mut original = populated_world();
    original.run("c1 access add-user ann group=ml id=5");
    original.run("c1 access grant ann /data write");
    original.run("c1 access grant group:ml /mem read");
    let target = Target::empty();
    let restored = target.restore(&write_backup(&*original.engine).0).unwrap();
    assert!(restored.verified.is_consistent(), "{:?}", restored.verified);
    let namespace = target.namespace();
    let (user, token) = namespace.user_by_token(5).unwrap().unwrap();
    assert_eq!((user.name.as_str(), token.hash), ("ann", [0xab; 32]));
    let grants = namespace.grants().unwrap();
    assert_eq!(
        (grants.len(), &grants),
        (2, &original.namespace.grants().unwrap())
    );

    let text = dump(&*original.engine, &[Family::Access]);
    assert_eq!(text.lines().count(), 4, "{text}");
    assert!(text.contains(r#""name":"ann""#), "{text}");
    assert_eq!(text.matches(r#""mounts":"#).count(), 2, "{text}");
    for hidden in ["hash", "abab", "xab", "171", "unreadable"] {
        assert!(!text.contains(hidden), "{text}");
    }
}

#[test]
fn a_backup_omits_s3_keys_and_a_dump_omits_their_secrets() {
    let mut original = populated_world();
    original.run("c1 access add-user ann");
    assert_eq!(original.run("c1 access add-s3-key ann id=7"), "done");
    let bytes = write_backup(&*original.engine).0;
    assert!(!bytes.windows(8).any(|part| part == b"hushhush"));
    let target = Target::empty();
    let restored = target.restore(&bytes).unwrap();
    assert!(restored.verified.is_consistent(), "{:?}", restored.verified);
    let namespace = target.namespace();
    assert!(namespace.user("ann").unwrap().is_some());
    assert_eq!(namespace.s3_keys_after("", 9).unwrap(), []);

    let text = dump(&*original.engine, &[Family::Access]);
    let with_id = text
        .lines()
        .filter(|line| line.contains("00000000000000000007"));
    assert_eq!(with_id.count(), 2, "{text}");
    for hidden in [
        "hushhush",
        "68757368",
        "104,",
        "hash",
        "abab",
        "xab",
        "171",
        "unreadable",
    ] {
        assert!(!text.contains(hidden), "{text}");
    }
}

#[test]
fn verify_and_backup_stop_when_canceled() {
    let original = populated_world();
    let watch = inspect::ScanMonitor::default();
    let watched = watch.wrap(&*original.engine);
    let found = inspect::verify(&watched).unwrap();
    assert!(found.is_consistent() && watch.records_scanned() > found.records);
    assert_eq!(found.state_hash, original.namespace.state_hash());
    assert_eq!(found.applied, original.namespace.applied());
    assert_eq!(found.files + found.directories(), found.inodes);
    watch.stop();
    let error = inspect::verify(&watched).unwrap_err();
    assert!(
        error.to_string().contains("its caller stopped waiting"),
        "{error}"
    );
    let created_at = Timestamp::from_millis(0);
    assert!(backup::write(&watched, &mut Vec::new(), created_at).is_err());
}

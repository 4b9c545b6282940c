//! Tests of the consensus thread through its `Consensus` handle.

use std::sync::Arc;
use std::time::Duration;

use arustio_types::meta::command::{AttributeChange, DeleteArgs, MkdirArgs};
use arustio_types::meta::{Command, Consistency, Outcome, RequestContext};
use arustio_types::{
    ByteSize, Classify as _, ClusterId, ErrorKind, FsPath, Incarnation, LogIndex, SessionId,
    WriteId,
};

use super::{config, context, identity};
use crate::config::MetaConfig;
use crate::consensus::{Consensus, ConsensusBuilder};
use crate::engine::{EngineKind, KvEngine, MemEngine};
use crate::error::StoreError;
use crate::namespace::Namespace;
use crate::state_machine::StateMachine as _;
use crate::store::{MetadataStore as _, RaftRole, ReadOptions};
use crate::testing::faulty::{FaultPlan, FaultyEngine, WriteFault};
use crate::testing::register::{Append, Register};

fn start(log: Arc<dyn KvEngine>, state: Arc<dyn KvEngine>) -> Consensus<Register> {
    let machine = Register::open(state).unwrap();
    let builder = ConsensusBuilder::new(config(), identity(1), log, machine, 3);
    // A single member creates no snapshots, so the directory need not outlive this call.
    builder.start(tempfile::tempdir().unwrap().path()).unwrap()
}

fn engines() -> (Arc<MemEngine>, Arc<MemEngine>) {
    let log = MemEngine::new(EngineKind::Log);
    let state = MemEngine::new(EngineKind::State);
    (Arc::new(log), Arc::new(state))
}

fn number(number: u64) -> Append {
    Append { list: 0, number }
}

#[tokio::test]
async fn proposed_commands_are_readable_and_survive_a_restart() {
    let (log, state) = engines();
    let store = start(
        Arc::<MemEngine>::clone(&log),
        Arc::<MemEngine>::clone(&state),
    );
    for sequence in 1..=50 {
        let proposed = store
            .propose(context(1, sequence), number(sequence))
            .await
            .unwrap();
        assert_eq!(proposed.outcome, sequence);
        let list = store.query(0, ReadOptions::default()).await.unwrap();
        assert_eq!(list.len() as u64, sequence);
    }
    let status = store.status();
    assert_eq!(status.role, RaftRole::Leader);
    assert_eq!(status.leader, Some(identity(1).member));
    assert_eq!(status.applied, status.commit);
    store.close().await.unwrap();
    store.close().await.unwrap();
    let error = store.query(0, Consistency::Stale.into()).await.unwrap_err();
    assert!(matches!(error, StoreError::Stopped), "{error}");

    assert_eq!(
        crate::consensus::read_identity(log.as_ref()).unwrap(),
        Some(identity(1))
    );
    let store = start(log, state);
    let list = store.query(0, ReadOptions::default()).await.unwrap();
    assert_eq!(list.len(), 50);
    let retried = store.propose(context(1, 7), number(7)).await.unwrap();
    assert_eq!(retried.outcome, 7);
    store.close().await.unwrap();
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn concurrent_writers_each_receive_their_own_outcome() {
    let (log, state) = engines();
    let store = Arc::new(start(log, state));
    let writers: Vec<_> = (0..64u8)
        .map(|list| {
            let store = Arc::clone(&store);
            tokio::spawn(async move {
                for number in 1..=20 {
                    let context = context(u64::from(list) + 1, number);
                    let proposed = store
                        .propose(context, Append { list, number })
                        .await
                        .unwrap();
                    assert_eq!(proposed.outcome, number);
                }
            })
        })
        .collect();
    for writer in writers {
        writer.await.unwrap();
    }
    for list in 0..64 {
        let numbers = store.query(list, ReadOptions::default()).await.unwrap();
        assert_eq!(numbers, (1..=20).collect::<Vec<_>>());
    }
    store.close().await.unwrap();
}

#[tokio::test]
async fn failed_sync_stops_the_member_without_acknowledging() {
    let (log, state) = engines();
    let faults = Arc::new(FaultPlan::default());
    let log = Arc::new(FaultyEngine::new(log, Arc::clone(&faults)));
    let store = start(log, state);
    store.propose(context(1, 1), number(1)).await.unwrap();
    faults.fail_at(faults.writes() + 1, WriteFault::After);
    let error = store.propose(context(1, 2), number(2)).await.unwrap_err();
    assert!(matches!(error, StoreError::Failed(_)), "{error}");
    let fatal = store.wait_for_exit().await.unwrap_err();
    assert!(fatal.to_string().contains("log engine failed"), "{fatal}");
    assert_eq!(store.status().role, RaftRole::Stopped);
    let error = store.propose(context(1, 3), number(3)).await.unwrap_err();
    assert!(matches!(error, StoreError::Failed(_)), "{error}");
    store.close().await.unwrap_err();
}

#[tokio::test]
async fn dropping_the_handle_stops_the_member() {
    let (log, state) = engines();
    let store = start(log, state);
    store.propose(context(1, 1), number(1)).await.unwrap();
    let mut watch = store.watch();
    drop(store);
    let stopped = watch
        .wait_for(|status| status.role == RaftRole::Stopped)
        .await;
    stopped.unwrap();
}

#[tokio::test]
async fn leader_with_a_full_disk_accepts_only_commands_that_free_space() {
    let (log, state) = engines();
    let machine = Namespace::open(state, ClusterId::new(7), Incarnation::new(1)).unwrap();
    let engine = Arc::<MemEngine>::clone(&log);
    let store = ConsensusBuilder::new(config(), identity(1), engine, machine, 3);
    let store = store.start(tempfile::tempdir().unwrap().path()).unwrap();
    let path = FsPath::new("/a").unwrap();
    let open = Command::OpenSession {
        nonce: 1,
        ttl: Duration::from_secs(60),
    };
    let mkdir = Command::Mkdir(MkdirArgs {
        path: path.clone(),
        parents: false,
        exist_ok: true,
        write_id: WriteId::new(1),
        attributes: AttributeChange::default(),
        proofs: Vec::new(),
        guards: Vec::new(),
    });
    let remove = Command::Delete(DeleteArgs {
        path,
        recursive: true,
        arustio_only: false,
        proofs: Vec::new(),
        guards: Vec::new(),
        keep_parent: None,
        version: None,
    });
    let opened = store.propose(RequestContext::default(), open).await;
    assert_eq!(
        opened.unwrap().outcome,
        Outcome::SessionOpened {
            session: SessionId::new(1)
        }
    );
    store.propose(context(1, 1), mkdir.clone()).await.unwrap();

    log.set_free_space(ByteSize::mib(100).get());
    // The member checks its free space on every tick.
    let mut sequence = 2;
    let error = loop {
        // A retry of an accepted request returns its recorded outcome even if the disk is full, so
        // use a new sequence number each time.
        if let Err(error) = store.propose(context(1, sequence), mkdir.clone()).await {
            break error;
        }
        sequence += 1;
        tokio::task::yield_now().await;
    };
    assert!(matches!(error, StoreError::NoSpace { .. }), "{error}");
    assert_eq!(error.kind(), ErrorKind::NoSpace);
    let removed = store
        .propose(context(1, sequence + 1), remove)
        .await
        .unwrap();
    assert!(matches!(removed.outcome, Outcome::Deleted { names: 1, .. }));

    log.set_free_space(u64::MAX);
    while store
        .propose(context(1, sequence + 2), mkdir.clone())
        .await
        .is_err()
    {
        tokio::task::yield_now().await;
    }
    store.close().await.unwrap();
}

#[tokio::test]
async fn oversized_or_wrong_cluster_request_is_rejected() {
    let (log, state) = engines();
    let mut config = MetaConfig::default();
    config.tuning.max_command = ByteSize(20);
    let machine = Register::open(state).unwrap();
    let config = config.validate().unwrap();
    let builder = ConsensusBuilder::new(config, identity(1), log, machine, 3);
    let store = builder.start(tempfile::tempdir().unwrap().path()).unwrap();
    let foreign = RequestContext {
        cluster: ClusterId::new(1),
        ..context(1, 1)
    };
    let error = store.propose(foreign, number(1)).await.unwrap_err();
    assert!(matches!(error, StoreError::WrongCluster { .. }), "{error}");
    let error = store.propose(context(1, 1), number(1)).await.unwrap_err();
    assert!(
        matches!(
            error,
            StoreError::TooLarge {
                size: 25,
                limit: 20
            }
        ),
        "{error}"
    );
    store.close().await.unwrap();
}

#[tokio::test]
async fn read_at_an_unapplied_index_waits_until_its_deadline() {
    let (log, state) = engines();
    let store = start(log, state);
    let options = ReadOptions {
        consistency: Consistency::AtLeast(LogIndex::new(1_000)),
        deadline: Duration::from_millis(20),
    };
    let error = store.query(0, options).await.unwrap_err();
    assert!(
        matches!(error, StoreError::DeadlinePassed { .. }),
        "{error}"
    );
    let proposed = store.propose(context(1, 1), number(1)).await.unwrap();
    let at_least_written = Consistency::AtLeast(proposed.position.index);
    assert_eq!(store.query(0, at_least_written.into()).await.unwrap(), [1]);
    assert!(store.with_state(|state| state.applied().position.index) >= proposed.position.index);
    store.close().await.unwrap();
}

#[tokio::test]
async fn watchers_observe_role_changes() {
    let (log, state) = engines();
    let store = start(log, state);
    let mut watch = store.watch();
    watch
        .wait_for(|status| status.role == RaftRole::Leader)
        .await
        .unwrap();
    store.close().await.unwrap();
    watch
        .wait_for(|status| status.role == RaftRole::Stopped)
        .await
        .unwrap();
}

#[test]
fn a_query_that_waits_for_the_state_does_not_block_other_tasks() {
    let mut runtime = tokio::runtime::Builder::new_multi_thread();
    let runtime = runtime.worker_threads(1).enable_time().build().unwrap();
    let (log, state) = engines();
    let store = Arc::new(start(log, state));
    let applying = store.machine.write();
    let (sender, has_run) = std::sync::mpsc::channel();
    let reader = Arc::clone(&store);
    let query = runtime.spawn(async move {
        tokio::spawn(async move { sender.send(()) });
        reader.query(0, Consistency::Stale.into()).await
    });
    has_run.recv_timeout(Duration::from_secs(60)).unwrap();
    assert!(!query.is_finished());
    drop(applying);
    runtime.block_on(query).unwrap().unwrap();
    runtime.block_on(store.close()).unwrap();
}

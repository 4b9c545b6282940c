//! Connects the parts of this module, and starts their background tasks.

use std::sync::Arc;

use arustio_block_client::cache::BlockCache;
use arustio_client_core::runtime::tasks::ClientTasks;
use arustio_meta_client::MetadataClient;
use arustio_meta_client::mounts::MountTable;
use arustio_meta_client::session::Sessions;

use super::abandoned::sweep_orphans;
use super::background_moves::{BackgroundMoves, drop_finished_moves};
use super::commands::PendingCommands;
use super::executor::EffectContext;
use super::held::HeldEffects;
use super::in_flight::InFlightOps;
use super::intent_recovery::IntentRecovery;
use super::moves::Moves;
use super::recovery::Recovery;
use super::scan::recover_abandoned_work;
use super::schedule::EffectScheduler;
use super::undo::UndoRequests;
use super::undo_log::UndoLog;
use super::uploads::UploadCleaner;
use super::wait_policy::WaitPolicy;
use crate::sync::SyncServices;

/// The parts of a client that [`Effects`] are built on.
pub(crate) struct EffectDependencies {
    pub(crate) metadata: Arc<dyn MetadataClient>,
    pub(crate) sessions: Sessions,
    pub(crate) mounts: Arc<MountTable>,
    pub(crate) sync: SyncServices,
    pub(crate) cache: Arc<BlockCache>,
    pub(crate) waits: Arc<WaitPolicy>,
    pub(crate) tasks: ClientTasks,
}

/// The parts of a client that work on pending operations. Each user takes only those that it needs.
#[derive(Debug)]
pub(crate) struct Effects {
    pub(crate) scheduler: Arc<EffectScheduler>,
    pub(crate) running: InFlightOps,
    pub(crate) commands: PendingCommands,
    pub(crate) uploads: UploadCleaner,
    pub(crate) waits: Arc<WaitPolicy>,
    pub(crate) recovery: Arc<Recovery>,
    pub(crate) moves: Arc<BackgroundMoves>,
    pub(crate) undo: UndoRequests,
    pub(crate) held: HeldEffects,
}

impl Effects {
    /// Creates the parts, and starts the background tasks that complete abandoned operations. Each
    /// task stops when its part is dropped or the client closes.
    pub(crate) fn start(dependencies: EffectDependencies) -> Self {
        let EffectDependencies {
            metadata,
            sessions,
            mounts,
            sync,
            cache,
            waits,
            tasks,
        } = dependencies;
        let running = InFlightOps::default();
        let undo_log = Arc::new(UndoLog::default());
        let commands = PendingCommands {
            sessions: sessions.clone(),
            waits: Arc::clone(&waits),
        };
        let uploads = UploadCleaner {
            metadata: Arc::clone(&metadata),
            sessions: sessions.clone(),
            mounts: Arc::clone(&mounts),
        };
        let intents = IntentRecovery {
            mounts: Arc::clone(&mounts),
            commands: commands.clone(),
            uploads: uploads.clone(),
        };
        let context = EffectContext {
            metadata: Arc::clone(&metadata),
            sessions: sessions.clone(),
            mounts: Arc::clone(&mounts),
            entry_sync: Arc::clone(&sync.entry_sync),
            cache,
            commands: commands.clone(),
            uploads: uploads.clone(),
            waits: Arc::clone(&waits),
            undo_log: Arc::clone(&undo_log),
        };
        let scheduler = EffectScheduler::new(context, running.clone(), intents, tasks.clone());
        let scheduler = Arc::new(scheduler);
        let recovery = Arc::new(Recovery {
            metadata: Arc::clone(&metadata),
            sessions: sessions.clone(),
            mounts: Arc::clone(&mounts),
            scheduler: Arc::clone(&scheduler),
            uploads: uploads.clone(),
            running: running.clone(),
            waits: Arc::clone(&waits),
            tasks: tasks.clone(),
        });
        let moves = Arc::new(BackgroundMoves {
            moves: Moves::default(),
            metadata: Arc::clone(&metadata),
            sessions: sessions.clone(),
            mounts: Arc::clone(&mounts),
            scheduler: Arc::clone(&scheduler),
            running: running.clone(),
            waits: Arc::clone(&waits),
            tasks: tasks.clone(),
        });
        let failed_commands = sessions.failed_commands();
        tasks.background(sweep_orphans(Arc::downgrade(&scheduler), failed_commands));
        tasks.background(recover_abandoned_work(Arc::downgrade(&recovery)));
        tasks.background(drop_finished_moves(Arc::downgrade(&moves)));
        Self {
            undo: UndoRequests {
                metadata: Arc::clone(&metadata),
                entry_sync: Arc::clone(&sync.entry_sync),
                recovery: Arc::clone(&recovery),
                waits: Arc::clone(&waits),
                undo_log,
                request: tokio::sync::Mutex::default(),
            },
            held: HeldEffects {
                mounts,
                metadata,
                sessions,
                dir_sync: sync.dir_sync,
                entry_sync: sync.entry_sync,
                recovery: Arc::clone(&recovery),
            },
            scheduler,
            running,
            commands,
            uploads,
            waits,
            recovery,
            moves,
        }
    }
}

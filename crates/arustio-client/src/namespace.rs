//! Namespace operations, such as list, mkdir, rename, delete and mount, with one type for each.
//!
//! Each mutation runs a command ([`commands`]) and executes the command's effects before it
//! returns ([`crate::effects`]). It must run as a [change](ClientTasks::change), which is not
//! interrupted between the two.

mod batch_delete;
pub(crate) mod commands;
mod delete;
pub(crate) mod entry_attributes;
pub(crate) mod list;
mod mkdir;
mod mount;
mod object_attributes;
mod pins;
mod preflight;
mod prune;
mod rename;
mod scan;

use std::sync::Arc;

use arustio_block_client::cache::BlockCache;
use arustio_client_core::runtime::entropy::Entropy;
use arustio_client_core::runtime::tasks::ClientTasks;
use arustio_meta_client::MetadataClient;
use arustio_meta_client::status_cache::StatusCache;

use self::batch_delete::BatchDeleter;
use self::commands::CommandRunner;
use self::delete::Deleter;
use self::entry_attributes::EntryAttributes;
use self::list::DirLister;
use self::mkdir::DirCreator;
use self::mount::MountManager;
use self::object_attributes::ObjectAttributes;
use self::pins::PinManager;
use self::preflight::PreflightChecks;
use self::prune::DirPruner;
use self::rename::Renamer;
use self::scan::TreeScanner;
use crate::effects::{BackgroundMoves, EffectScheduler, WaitPolicy};
use crate::mounts::MountTable;
use crate::sync::SyncServices;

/// The services from which each part of a [`NamespaceServices`] takes those that it uses.
pub(crate) struct NamespaceDependencies {
    pub(crate) commands: Arc<CommandRunner>,
    pub(crate) metadata: Arc<dyn MetadataClient>,
    pub(crate) mounts: Arc<MountTable>,
    pub(crate) cache: Arc<BlockCache>,
    pub(crate) sync: SyncServices,
    pub(crate) effects: Arc<EffectScheduler>,
    pub(crate) moves: Arc<BackgroundMoves>,
    pub(crate) waits: Arc<WaitPolicy>,
    pub(crate) statuses: Arc<StatusCache>,
    pub(crate) entropy: Arc<Entropy>,
    pub(crate) tasks: ClientTasks,
}

/// The namespace operations of a client. Each part uses only parts that are declared before it.
#[derive(Debug)]
pub(crate) struct NamespaceServices {
    pub(crate) lister: Arc<DirLister>,
    pub(crate) checks: Arc<PreflightChecks>,
    pub(crate) creator: Arc<DirCreator>,
    pub(crate) pruner: Arc<DirPruner>,
    pub(crate) renamer: Renamer,
    pub(crate) deleter: Deleter,
    pub(crate) batch_deleter: BatchDeleter,
    pub(crate) entry_attributes: Arc<EntryAttributes>,
    pub(crate) object_attributes: ObjectAttributes,
    pub(crate) scanner: TreeScanner,
    pub(crate) mount_manager: MountManager,
    pub(crate) pin_manager: PinManager,
}

impl NamespaceServices {
    pub(crate) fn new(services: &NamespaceDependencies) -> Self {
        let lister = Arc::new(DirLister::new(services));
        let checks = Arc::new(PreflightChecks::new(services));
        let creator = Arc::new(DirCreator::new(services));
        let pruner = Arc::new(DirPruner::new(services, &creator));
        Self {
            renamer: Renamer::new(services, &checks, &creator),
            deleter: Deleter::new(services, &checks),
            batch_deleter: BatchDeleter::new(services, &checks, &pruner),
            entry_attributes: Arc::new(EntryAttributes::new(services)),
            object_attributes: ObjectAttributes::new(services, &checks, &creator, &pruner),
            scanner: TreeScanner::new(services),
            mount_manager: MountManager::new(services),
            pin_manager: PinManager::new(services, &lister),
            lister,
            checks,
            creator,
            pruner,
        }
    }
}

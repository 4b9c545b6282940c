//! Namespace operations, such as list, mkdir, rename, delete and mount, with one type for each.
//!
//! Each mutation runs a command ([`commands`]) and executes the command's effects before it
//! returns ([`crate::effects`]). It must run as a
//! [change](arustio_client_core::runtime::tasks::ClientTasks::change),
//! which is not interrupted between the two.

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
use crate::base_services::BaseServices;

/// The namespace operations of a client. Each part uses only parts that are declared before it.
#[derive(Debug)]
pub(crate) struct NamespaceServices {
    pub(crate) commands: Arc<CommandRunner>,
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
    pub(crate) fn new(base: &BaseServices) -> Self {
        let commands = Arc::new(CommandRunner::new(base));
        let lister = Arc::new(DirLister {
            lookup: Arc::clone(&base.sync.lookup),
            metadata: Arc::clone(&base.metadata),
            mounts: Arc::clone(&base.mounts),
            merger: Arc::clone(&base.sync.merger),
            delegator: Arc::clone(&base.sync.delegator),

            dir_sync: Arc::clone(&base.sync.dir_sync),
            walks: crate::walks::Walks::default(),
            invalidations: Arc::clone(&base.sync.invalidations),
            tasks: base.tasks.clone(),
        });
        let checks = Arc::new(PreflightChecks {
            lookup: Arc::clone(&base.sync.lookup),
            commands: Arc::clone(&commands),
            metadata: Arc::clone(&base.metadata),
            mounts: Arc::clone(&base.mounts),
            dir_sync: Arc::clone(&base.sync.dir_sync),
            entry_sync: Arc::clone(&base.sync.entry_sync),
            entropy: Arc::clone(&base.entropy),
        });
        let creator = Arc::new(DirCreator {
            mounts: Arc::clone(&base.mounts),
            commands: Arc::clone(&commands),
            entry_sync: Arc::clone(&base.sync.entry_sync),
            prover: Arc::clone(&base.sync.prover),
            effects: Arc::clone(&base.effects.scheduler),
            entropy: Arc::clone(&base.entropy),
        });
        let pruner = Arc::new(DirPruner {
            commands: Arc::clone(&commands),
            metadata: Arc::clone(&base.metadata),
            mounts: Arc::clone(&base.mounts),
            merger: Arc::clone(&base.sync.merger),
            effects: Arc::clone(&base.effects.scheduler),
            creator: Arc::clone(&creator),
        });
        Self {
            renamer: Renamer {
                commands: Arc::clone(&commands),
                metadata: Arc::clone(&base.metadata),
                mounts: Arc::clone(&base.mounts),
                cache: Arc::clone(&base.cache),
                entry_sync: Arc::clone(&base.sync.entry_sync),
                prover: Arc::clone(&base.sync.prover),
                effects: Arc::clone(&base.effects.scheduler),
                moves: Arc::clone(&base.effects.moves),
                entropy: Arc::clone(&base.entropy),
                checks: Arc::clone(&checks),
                creator: Arc::clone(&creator),
            },
            deleter: Deleter {
                lookup: Arc::clone(&base.sync.lookup),
                commands: Arc::clone(&commands),
                metadata: Arc::clone(&base.metadata),
                mounts: Arc::clone(&base.mounts),
                cache: Arc::clone(&base.cache),
                merger: Arc::clone(&base.sync.merger),
                dir_sync: Arc::clone(&base.sync.dir_sync),
                effects: Arc::clone(&base.effects.scheduler),
                entropy: Arc::clone(&base.entropy),
                checks: Arc::clone(&checks),
            },
            batch_deleter: BatchDeleter {
                commands: Arc::clone(&commands),
                metadata: Arc::clone(&base.metadata),
                mounts: Arc::clone(&base.mounts),
                cache: Arc::clone(&base.cache),
                merger: Arc::clone(&base.sync.merger),
                effects: Arc::clone(&base.effects.scheduler),
                checks: Arc::clone(&checks),
                pruner: Arc::clone(&pruner),
            },
            entry_attributes: Arc::new(EntryAttributes {
                mounts: Arc::clone(&base.mounts),
                lookup: Arc::clone(&base.sync.lookup),
                commands: Arc::clone(&commands),
            }),
            object_attributes: ObjectAttributes {
                lookup: Arc::clone(&base.sync.lookup),
                metadata: Arc::clone(&base.metadata),
                mounts: Arc::clone(&base.mounts),
                waits: Arc::clone(&base.effects.waits),
                cached: Arc::clone(&base.sync.lookup.cached),
                entropy: Arc::clone(&base.entropy),
                checks: Arc::clone(&checks),
                creator: Arc::clone(&creator),
                pruner: Arc::clone(&pruner),
            },
            scanner: TreeScanner {
                lookup: Arc::clone(&base.sync.lookup),
                metadata: Arc::clone(&base.metadata),
                dir_sync: Arc::clone(&base.sync.dir_sync),
            },
            mount_manager: MountManager {
                lookup: Arc::clone(&base.sync.lookup),
                commands: Arc::clone(&commands),
                metadata: Arc::clone(&base.metadata),
                mounts: Arc::clone(&base.mounts),
                cache: Arc::clone(&base.cache),
                dir_sync: Arc::clone(&base.sync.dir_sync),
                new_paths: Arc::clone(&base.sync.new_paths),
                entropy: Arc::clone(&base.entropy),
                tasks: base.tasks.clone(),
            },
            pin_manager: PinManager {
                commands: Arc::clone(&commands),
                metadata: Arc::clone(&base.metadata),
                lister: Arc::clone(&lister),
            },
            commands,
            lister,
            checks,
            creator,
            pruner,
        }
    }
}

//! The services on which the namespace operations, reads and writes of a client are built.

use std::sync::Arc;

use arustio_block_client::cache::BlockCache;
use arustio_client_core::runtime::entropy::Entropy;
use arustio_client_core::runtime::tasks::ClientTasks;
use arustio_client_core::telemetry::miss_log::MissLog;
use arustio_meta_client::MetadataClient;
use arustio_meta_client::mounts::MountTable;
use arustio_meta_client::session::Sessions;
use arustio_types::WallClock;

use crate::effects::Effects;
use crate::sync::SyncServices;

/// The argument of the constructors of those components. Each retains only the services that it uses.
pub(crate) struct BaseServices {
    pub(crate) metadata: Arc<dyn MetadataClient>,
    pub(crate) sessions: Sessions,
    pub(crate) mounts: Arc<MountTable>,
    pub(crate) cache: Arc<BlockCache>,
    pub(crate) misses: Arc<MissLog>,
    pub(crate) sync: SyncServices,
    pub(crate) effects: Effects,
    pub(crate) clock: Arc<dyn WallClock>,
    pub(crate) entropy: Arc<Entropy>,
    pub(crate) tasks: ClientTasks,
}

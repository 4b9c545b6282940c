//! Startup and shutdown: builds a server from its settings, and owns its background tasks.

pub(crate) mod compose;
pub(crate) mod deferred;
mod join;
pub(crate) mod server;
mod status;
pub(crate) mod tasks;

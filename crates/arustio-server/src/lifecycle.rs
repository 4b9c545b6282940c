//! Startup and shutdown: builds a server from its settings, and owns its background tasks.

pub(crate) mod compose;
mod join;
pub(crate) mod server;
mod status;

//! Startup and shutdown: builds a server from its settings, and owns its background tasks.

pub(crate) mod compose;
mod join;
mod loader;
pub(crate) mod server;
mod status;

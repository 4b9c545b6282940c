//! What connects a Raft member to its peers and its disk. The consensus itself is in `arustio-meta`.

pub(crate) mod bootstrap;
pub(crate) mod engines;
pub(crate) mod handshake;
pub(crate) mod probe;
pub(crate) mod promotion;
pub(crate) mod transport;

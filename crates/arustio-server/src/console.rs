//! Runs the web console of `arustio-console` on a metadata server's HTTP port.

mod certificate;
pub(crate) mod service;

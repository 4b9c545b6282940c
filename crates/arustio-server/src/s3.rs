//! The `s3` role: runs the endpoint of `arustio-s3` on a port, and connects it to the cluster.

pub(crate) mod certificate;
pub(crate) mod cluster;
mod listener;
pub(crate) mod metrics;
mod observer;
pub(crate) mod service;
mod stall;

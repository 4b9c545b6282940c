//! Simulates many hosts on one machine, for the fault injection test, the soak test and the
//! `cluster` benchmark.
//!
//! A program starts itself again in a [`sandbox`], and creates each [`host`] there. This code is not
//! in `arustio-testkit`, so that the demo does not compile it.

#![forbid(unsafe_code)]

pub mod host;
pub mod sandbox;

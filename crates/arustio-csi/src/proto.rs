//! The generated messages and gRPC stubs.
#![allow(
    missing_docs,
    missing_debug_implementations,
    unused_qualifications,
    clippy::all,
    clippy::allow_attributes_without_reason,
    clippy::clone_on_ref_ptr,
    reason = "generated code"
)]

include!(concat!(env!("OUT_DIR"), "/csi.v1.rs"));
include!(concat!(env!("OUT_DIR"), "/pluginregistration.rs"));

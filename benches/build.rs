//! Generates the gRPC code for the echo baseline and for the measured subset of etcd's API.

use std::error::Error;

fn main() -> Result<(), Box<dyn Error>> {
    println!("cargo:rerun-if-changed=proto");
    let files = protox::compile(["proto/echo.proto", "proto/etcd.proto"], ["proto"])?;
    let mut config = tonic_prost_build::Config::new();
    config.bytes(["."]);
    Ok(tonic_prost_build::configure().compile_fds_with_config(files, config)?)
}

//! Generates the gRPC client for the measured subset of etcd's API.

use std::error::Error;

fn main() -> Result<(), Box<dyn Error>> {
    println!("cargo:rerun-if-changed=proto");
    let files = protox::compile(["proto/etcd.proto"], ["proto"])?;
    let mut config = tonic_prost_build::Config::new();
    config.bytes(["."]);
    let builder = tonic_prost_build::configure().build_server(false);
    Ok(builder.compile_fds_with_config(files, config)?)
}

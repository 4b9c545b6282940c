//! Generates the gRPC code for the echo baseline and for the measured subset of etcd's API.
//! Requires `protoc`, like `arustio-proto`.

use std::io;

fn main() -> io::Result<()> {
    println!("cargo:rerun-if-changed=proto");
    let mut config = tonic_prost_build::Config::new();
    config.bytes(["."]);
    tonic_prost_build::configure().compile_with_config(
        config,
        &["proto/echo.proto", "proto/etcd.proto"],
        &["proto"],
    )
}

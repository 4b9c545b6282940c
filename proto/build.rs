//! Generates the protobuf messages, and the gRPC stubs if the `client` or `server` feature is
//! enabled.
//!
//! The files are parsed by `protox`, a Rust library, so that users do not have to install `protoc`.

use std::error::Error;
use std::io;

use protox::prost_reflect::prost_types::FileDescriptorSet;

const PROTO_FILES: &[&str] = &[
    "proto/arustio/common/v1/common.proto",
    "proto/arustio/meta/v1/types.proto",
    "proto/arustio/meta/v1/command.proto",
    "proto/arustio/meta/v1/query.proto",
    "proto/arustio/meta/v1/service.proto",
    "proto/arustio/meta/v1/store_access.proto",
    "proto/arustio/users/v1/users.proto",
    "proto/arustio/node/v1/block_token.proto",
    "proto/arustio/cluster/v1/cluster.proto",
    "proto/arustio/node/v1/node.proto",
    "proto/arustio/raft/v1/raft.proto",
    "proto/arustio/admin/v1/admin.proto",
];

fn main() -> Result<(), Box<dyn Error>> {
    println!("cargo:rerun-if-changed=proto");
    let files = protox::compile(PROTO_FILES, ["proto"])?;
    Ok(generate(files, prost_config())?)
}

/// Returns the code generator's configuration.
///
/// Maps are ordered so that encoding is deterministic. `bytes` fields share the receive buffer
/// instead of copying it. Secrets get no derived `Debug` implementation.
fn prost_config() -> prost_build::Config {
    let mut config = prost_build::Config::new();
    config.btree_map(["."]).bytes(["."]).skip_debug([
        ".arustio.meta.v1.ClearSecrets",
        ".arustio.meta.v1.PresignedRead",
        ".arustio.users.v1.NewToken",
        ".arustio.node.v1.IssueBlockTokenResponse",
        ".arustio.cluster.v1.JoinRequest",
        ".arustio.cluster.v1.MemberCredentials",
        ".arustio.cluster.v1.CreateJoinTokenResponse",
        ".arustio.cluster.v1.UpdateKeysRequest",
    ]);
    config
}

#[cfg(not(feature = "grpc"))]
fn generate(files: FileDescriptorSet, mut config: prost_build::Config) -> io::Result<()> {
    config.compile_fds(files)
}

#[cfg(feature = "grpc")]
fn generate(files: FileDescriptorSet, config: prost_build::Config) -> io::Result<()> {
    tonic_prost_build::configure()
        .build_client(cfg!(feature = "client"))
        .build_server(cfg!(feature = "server"))
        .compile_fds_with_config(files, config)
}

//! Generates the protobuf messages, and the gRPC stubs if the `client` or `server` feature is
//! enabled. It also generates the schema with which `src/convert/list_limits.rs` checks requests.
//!
//! The files are parsed by `protox`, a Rust library, so that users do not have to install `protoc`.

use std::collections::{BTreeMap, BTreeSet};
use std::error::Error;
use std::path::PathBuf;
use std::{env, fs, io};

use protox::prost_reflect::prost_types::FileDescriptorSet;
use protox::prost_reflect::{Cardinality, DescriptorPool, Kind, MessageDescriptor};

const PROTO_FILES: &[&str] = &[
    "proto/arustio/common/v1/common.proto",
    "proto/arustio/meta/v1/types.proto",
    "proto/arustio/meta/v1/upload.proto",
    "proto/arustio/meta/v1/lock.proto",
    "proto/arustio/meta/v1/pin.proto",
    "proto/arustio/meta/v1/command.proto",
    "proto/arustio/meta/v1/query.proto",
    "proto/arustio/meta/v1/service.proto",
    "proto/arustio/meta/v1/store_access.proto",
    "proto/arustio/users/v1/users.proto",
    "proto/arustio/users/v1/s3_keys.proto",
    "proto/arustio/node/v1/block_token.proto",
    "proto/arustio/cluster/v1/cluster.proto",
    "proto/arustio/node/v1/loader.proto",
    "proto/arustio/node/v1/node.proto",
    "proto/arustio/raft/v1/raft.proto",
    "proto/arustio/admin/v1/admin.proto",
];

/// The messages of `arustio.meta.v1` that are stored as records, which the metadata dump prints.
const STORED_MESSAGES: &[&str] = &[
    "Effect",
    "HeldLock",
    "Intent",
    "JoinTokenRecord",
    "MountEntry",
    "PathConf",
    "Pin",
    "S3KeyRecord",
    "UploadRecord",
    "UserRecord",
];

fn main() -> Result<(), Box<dyn Error>> {
    println!("cargo:rerun-if-changed=proto");
    let files = protox::compile(PROTO_FILES, ["proto"])?;
    let pool = DescriptorPool::from_file_descriptor_set(files.clone())?;
    let indexes = pool.all_messages().enumerate();
    let indexes = indexes.map(|(index, message)| (message.full_name().to_owned(), index));
    let indexes: MessageIndexes = indexes.collect();
    let out = PathBuf::from(env::var_os("OUT_DIR").ok_or("OUT_DIR is not set")?);
    fs::write(out.join("schema.rs"), schema(&pool, &indexes))?;
    fs::write(out.join("rpc_messages.rs"), rpc_messages(&pool, &indexes))?;
    let mut config = prost_config();
    derive_serialize(&pool, &mut config);
    Ok(generate(files, config)?)
}

/// Derives `Serialize` for the [`STORED_MESSAGES`] and their parts. It skips credentials and all
/// `bytes` fields, which hold token hashes and sealed secrets.
fn derive_serialize(pool: &DescriptorPool, config: &mut prost_build::Config) {
    let find = |name| pool.get_message_by_name(&format!("arustio.meta.v1.{name}"));
    let mut pending: Vec<_> = STORED_MESSAGES.iter().filter_map(find).collect();
    let mut derived = BTreeSet::new();
    while let Some(message) = pending.pop() {
        let path = format!(".{}", message.full_name());
        if !derived.insert(path.clone()) {
            continue;
        }
        // A nested message inherits the attribute, and `Bits128` has its own implementation.
        if message.parent_message().is_none() && message.name() != "Bits128" {
            config.type_attribute(path, "#[derive(serde::Serialize)]");
        }
        for field in message.fields() {
            match field.kind() {
                Kind::Message(part) if part.name() != "Credential" => pending.push(part),
                Kind::Message(_) | Kind::Bytes => {
                    config.field_attribute(format!(".{}", field.full_name()), "#[serde(skip)]");
                }
                _ => {}
            }
        }
    }
}

/// The position of each message in the schema, by its full name.
type MessageIndexes = BTreeMap<String, usize>;

/// Returns the code that defines the schema: the lists and the message fields of every message.
fn schema(pool: &DescriptorPool, indexes: &MessageIndexes) -> String {
    let command = indexes["arustio.meta.v1.Command"];
    let mut code = format!("pub(super) const COMMAND: usize = {command};\n");
    code += "static MESSAGES: &[&[Field]] = &[\n";
    for message in pool.all_messages() {
        code += "&[";
        for field in message.fields() {
            let is_list = field.cardinality() == Cardinality::Repeated;
            let kind = match field.kind() {
                Kind::Message(inner) => format!("Message({})", indexes[inner.full_name()]),
                _ if !is_list => continue,
                Kind::String | Kind::Bytes => "Bytes".to_owned(),
                _ => "Number".to_owned(),
            };
            let number = field.number();
            let name = field.name();
            code += &format!(
                "Field {{ number: {number}, name: {name:?}, is_list: {is_list}, kind: Kind::{kind} }},"
            );
        }
        code += "],\n";
    }
    code + "];\n"
}

/// Returns the code that implements `RpcMessage` for the request and the response of every RPC.
fn rpc_messages(pool: &DescriptorPool, indexes: &MessageIndexes) -> String {
    let path = |message: MessageDescriptor| {
        let name = message.full_name().replacen("arustio", "crate", 1);
        name.replace('.', "::")
    };
    let mut schemas = BTreeMap::new();
    for service in pool.services() {
        let is_limited = service.package_name() != "arustio.raft.v1";
        for method in service.methods() {
            let index = indexes[method.input().full_name()];
            schemas.insert(path(method.input()), is_limited.then_some(index));
            schemas.entry(path(method.output())).or_insert(None);
        }
    }
    let implement = |(path, schema): (String, Option<usize>)| {
        format!("impl RpcMessage for {path} {{ const SCHEMA: Option<usize> = {schema:?}; }}\n")
    };
    schemas.into_iter().map(implement).collect()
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
        ".arustio.users.v1.CreateS3KeyResponse",
        ".arustio.users.v1.CreateTemporaryS3KeyRequest",
        ".arustio.users.v1.S3KeyResolution",
        ".arustio.node.v1.IssueBlockTokenResponse",
        ".arustio.node.v1.LoadOrder",
        ".arustio.node.v1.LoadRequest",
        ".arustio.meta.v1.SignedLoadOrder",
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
        .codec_path("crate::codec::LimitedCodec")
        .build_client(cfg!(feature = "client"))
        .build_server(cfg!(feature = "server"))
        .compile_fds_with_config(files, config)
}

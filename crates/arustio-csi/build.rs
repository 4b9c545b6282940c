//! Generates the messages and the gRPC stubs of the CSI and of kubelet's plugin registration.

fn main() -> Result<(), Box<dyn std::error::Error>> {
    println!("cargo:rerun-if-changed=proto");
    let files = protox::compile(["csi.proto", "registration.proto"], ["proto"])?;
    let mut config = prost_build::Config::new();
    // This request contains tokens.
    config.skip_debug([".csi.v1.NodePublishVolumeRequest"]);
    config.btree_map(["."]);
    Ok(tonic_prost_build::configure().compile_fds_with_config(files, config)?)
}

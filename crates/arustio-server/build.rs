//! Rejects a release build that would link the distribution's RocksDB by accident.
//!
//! The repository's Cargo configuration selects that library for quick development builds, and
//! cannot make an exception for a profile. Builds outside the repository are not affected.

use std::env;
use std::path::PathBuf;

fn main() {
    println!("cargo::rerun-if-env-changed=ROCKSDB_COMPILE");
    let path = |name| PathBuf::from(env::var_os(name).unwrap_or_default());
    // The variable PROFILE does not distinguish `release` from the profiles that inherit from it.
    let out_dir = path("OUT_DIR");
    let build_dir = out_dir.ancestors().find(|dir| dir.ends_with("build"));
    let is_release = build_dir.is_some_and(|dir| dir.ends_with("release/build"));
    let links_system = env::var_os("CARGO_FEATURE_ROCKSDB").is_some()
        && path("ROCKSDB_LIB_DIR").ends_with("xtask/rocksdb");
    let has_chosen = matches!(
        env::var("ROCKSDB_COMPILE").as_deref(),
        Ok("0" | "1" | "true")
    );
    if is_release && links_system && !has_chosen {
        println!(
            "cargo::error=this build would link the distribution's RocksDB, which can lose \
             metadata before version 9.5; run `cargo xtask install`, or set ROCKSDB_COMPILE=1 to \
             compile a newer one (or 0 to link it anyway)"
        );
    }
}

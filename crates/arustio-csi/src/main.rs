//! The `arustio-csi` binary.
#![forbid(unsafe_code)]

use std::process::ExitCode;

fn main() -> ExitCode {
    arustio_csi::main()
}

//! The CSI driver, built under another name so that this crate's tests can locate it.
#![forbid(unsafe_code)]

use std::process::ExitCode;

fn main() -> ExitCode {
    arustio_csi::main()
}

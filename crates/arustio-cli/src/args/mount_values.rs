//! Parsers for the positional arguments of the commands that mount something.
//!
//! A secret option that lacks its `-o` or `=` lands in one of these arguments. Rejecting it here makes
//! it a usage error, which does not quote the value. The commands validate paths and URIs fully.

use std::ffi::OsString;

use clap::builder::{OsStringValueParser, TypedValueParser};

/// The advice for an argument that may be a mistyped mount option.
pub(crate) const MOUNT_OPTION_TIP: &str =
    "put -o before each option, and write it as key=value without spaces";

/// Returns the parser for a path in the namespace.
pub(super) fn path() -> impl TypedValueParser<Value = OsString> {
    OsStringValueParser::new().try_map(|text| {
        let expected = "a path in the namespace, which starts with '/'";
        check(&text.to_string_lossy(), expected).map(|()| text)
    })
}

/// Parses the URI of a store.
pub(super) fn uri(text: &str) -> Result<String, String> {
    check(
        text,
        "a URI such as s3://bucket/prefix or file:///directory",
    )
    .map(|()| text.to_owned())
}

/// Accepts both a path and a URI, because the commands handle arguments in the wrong order.
fn check(text: &str, expected: &str) -> Result<(), String> {
    if text.starts_with('/') || text.contains("://") {
        return Ok(());
    }
    Err(format!(
        "expected {expected}. Check the order of the arguments, or, if this is a mount option, {MOUNT_OPTION_TIP}"
    ))
}

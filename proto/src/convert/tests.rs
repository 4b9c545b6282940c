//! Round-trip tests for every message variant, and tests of rejected input.

use std::collections::BTreeMap;

use arustio_types::FsPath;
use arustio_types::meta::credential::SecretOptions;
use arustio_types::meta::mount::{MountCapabilities, MountSpec};
use arustio_types::meta::query::Page;
use arustio_types::meta::sync::{SyncLockResult, SyncRequest};
use arustio_types::meta::{Consistency, Query, QueryResponse};
use proptest::prelude::*;

use super::*;
use crate::testing;

/// Compares values by their `Debug` output, because `PartialEq` for object versions ignores the
/// version ID.
fn assert_same_debug<T: std::fmt::Debug>(left: &T, right: &T) -> Result<(), TestCaseError> {
    prop_assert_eq!(format!("{left:?}"), format!("{right:?}"));
    Ok(())
}

/// Encodes a message to bytes and decodes it again.
fn encode_and_decode<M: Message + Default>(message: M) -> M {
    M::decode(message.encode_to_vec().as_slice()).unwrap()
}

proptest! {
    #[test]
    fn commands_round_trip(command in testing::command()) {
        let bytes = encode_command(&command).unwrap();
        assert_same_debug(&decode_command(&bytes).unwrap(), &command)?;
        prop_assert_eq!(encode_command(&command).unwrap(), bytes);
    }

    #[test]
    fn entries_round_trip(context in testing::context(), command in testing::command()) {
        let bytes = encode_entry(&context, &command).unwrap();
        assert_same_debug(&decode_entry(&bytes).unwrap(), &(context.clone(), command))?;
        let decoded = encode_and_decode(wire::RequestContext::from(&context));
        assert_same_debug(&RequestContext::try_from(decoded).unwrap(), &context)?;
    }

    #[test]
    fn outcomes_round_trip(outcome in testing::outcome()) {
        assert_same_debug(&decode_outcome(&encode_outcome(&outcome)).unwrap(), &outcome)?;
    }

    #[test]
    fn queries_round_trip(query in testing::query(), consistency in testing::consistency()) {
        let decoded = Query::try_from(encode_and_decode(wire::Query::from(&query))).unwrap();
        assert_same_debug(&decoded, &query)?;
        let decoded = Consistency::try_from(encode_and_decode(wire::Consistency::from(&consistency))).unwrap();
        assert_same_debug(&decoded, &consistency)?;
    }

    #[test]
    fn query_responses_round_trip(response in testing::query_response()) {
        let decoded = QueryResponse::try_from(encode_and_decode(wire::QueryResult::from(&response))).unwrap();
        prop_assert_eq!(&decoded, &response);
        assert_same_debug(&decoded, &response)?;
    }

    #[test]
    fn pages_round_trip(page in testing::page()) {
        let packed = Page::try_from(encode_and_decode(wire::Page::from(&page))).unwrap();
        prop_assert_eq!(&packed, &page);
        prop_assert!(packed.entries.statuses().eq(page.entries.statuses()));
        assert_same_debug(&(&packed.dir, &packed.next, packed.position), &(&page.dir, &page.next, page.position))?;
    }

    #[test]
    fn corrupt_pages_do_not_panic(
        page in testing::page(),
        at in any::<prop::sample::Index>(),
        flip in 1u8..,
        count in any::<u32>(),
    ) {
        let mut packed = wire::Page::from(&page);
        let truncated = packed.entries.slice(..at.index(packed.entries.len() + 1));
        let _ = Page::try_from(wire::Page { count, ..packed.clone() });
        let _ = Page::try_from(wire::Page { entries: truncated, ..packed.clone() });
        if !packed.entries.is_empty() {
            let mut bytes = packed.entries.to_vec();
            let at = at.index(bytes.len());
            bytes[at] ^= flip;
            packed.entries = bytes.into();
            let _ = Page::try_from(packed);
        }
    }

    #[test]
    fn sync_lock_messages_round_trip(request in testing::sync_request(), result in testing::sync_lock_result()) {
        let decoded = SyncRequest::try_from(encode_and_decode(wire::SyncRequest::from(&request))).unwrap();
        assert_same_debug(&decoded, &request)?;
        let decoded = SyncLockResult::try_from(encode_and_decode(wire::SyncLockResult::from(&result))).unwrap();
        assert_same_debug(&decoded, &result)?;
    }

    #[test]
    fn arbitrary_bytes_do_not_panic(bytes in proptest::collection::vec(any::<u8>(), 0..200)) {
        let _ = decode_command(&bytes);
        let _ = decode_outcome(&bytes);
        let _ = decode_entry(&bytes);
    }

    #[test]
    fn corrupt_commands_do_not_panic(command in testing::command(), at in any::<prop::sample::Index>(), flip in 1u8..) {
        let mut bytes = encode_command(&command).unwrap();
        let at = at.index(bytes.len());
        bytes[at] ^= flip;
        let _ = decode_command(&bytes);
        let _ = decode_command(&bytes[..at]);
    }
}

fn mount_with(credential: Credential) -> Command {
    Command::Mount(MountSpec {
        path: FsPath::new("/data").unwrap(),
        uri: "s3://bucket/prefix".to_owned(),
        options: BTreeMap::new(),
        credential,
        readonly: false,
        capabilities: MountCapabilities::default(),
        bound_to: None,
    })
}

fn plaintext_credential() -> Credential {
    let values = [("secret_access_key".to_owned(), "hunter2".to_owned())];
    Credential::Clear(SecretOptions::new(values.into()))
}

#[test]
fn plaintext_secret_is_allowed_on_the_wire_but_not_in_the_log() {
    let command = mount_with(plaintext_credential());
    assert_eq!(encode_command(&command), Err(ConvertError::PlaintextSecret));
    let context = RequestContext::default();
    assert_eq!(
        encode_entry(&context, &command),
        Err(ConvertError::PlaintextSecret)
    );
    let wire = encode_command_with_secrets(&command);
    assert_eq!(decode_command(&wire), Err(ConvertError::PlaintextSecret));
    assert_eq!(decode_command_with_secrets(&wire).unwrap(), command);
}

#[test]
fn debug_output_does_not_contain_secrets() {
    let message = wire::Command::from(&mount_with(plaintext_credential()));
    assert!(!format!("{message:?}").contains("hunter2"));
}

#[test]
fn older_and_newer_command_formats_are_rejected() {
    for format in [0, COMMAND_FORMAT + 1] {
        let command = wire::Command {
            format,
            ..wire::Command::from(&Command::KeepSession)
        };
        let error = decode_command(&command.encode_to_vec()).unwrap_err();
        assert_eq!(error.kind(), ErrorKind::Unsupported);
        let error = error.to_string();
        assert!(error.contains(&format!("has format {format}")), "{error}");
        assert!(error.contains("install the same release"), "{error}");
    }
}

#[test]
fn unknown_command_variant_is_rejected() {
    // Field 2000, a length-delimited message, simulates a variant from a future release.
    let bytes = [0x08, 0x01, 0x82, 0x7d, 0x00];
    assert_eq!(
        decode_command(&bytes),
        Err(ConvertError::Missing { field: "command" })
    );
}

#[test]
fn errors_for_bad_paths_and_long_strings_identify_the_field() {
    let unmount = |path: &str| wire::Command {
        format: COMMAND_FORMAT,
        kind: Some(wire::command::Kind::Unmount(wire::Unmount {
            path: path.to_owned(),
            force: false,
        })),
    };
    let error = decode_command(&unmount("/a/../b").encode_to_vec()).unwrap_err();
    assert_eq!(error.kind(), ErrorKind::InvalidPath);
    assert!(error.to_string().starts_with("unmount.path"), "{error}");
    let long = wire::Command {
        format: COMMAND_FORMAT,
        kind: Some(wire::command::Kind::EffectFailed(wire::EffectFailed {
            effect: 1,
            error: "x".repeat(100_000),
        })),
    };
    let error = decode_command(&long.encode_to_vec()).unwrap_err();
    assert!(error.to_string().contains("effect_failed.error"), "{error}");
    let huge = vec![0; MAX_COMMAND_BYTES + 1];
    assert!(matches!(
        decode_command(&huge),
        Err(ConvertError::TooLong { .. })
    ));
}

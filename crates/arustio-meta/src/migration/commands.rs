//! Migrates commands and their recorded outcomes.

use super::fields::Edit::{Append, Inner, Move, Nest, Replace, Value};
use super::fields::{Edit, Edits};

/// The changes to a `MountSpec`, whose capabilities are in field 7.
pub(super) const MOUNT_SPEC: Edits = &[(
    7,
    Inner(&[
        (16, Move(15)),
        (17, Move(16)),
        (18, Move(17)),
        (19, Move(18)),
    ]),
)];

/// The change to an `AccessLevel`. Code 2 was a reader that could fill the cache, and 3 a writer.
pub(super) const ACCESS_LEVEL: Edit = Value(|code| match code {
    2 => 1,
    3 => 2,
    code => code,
});

/// The changes to an `Outcome`. They preserve its length, which counts toward its user's limit.
pub(super) const OUTCOME: Edits = &[FORMAT];

/// The changes to a `LogRecord`, whose command is in field 2.
#[cfg(any(test, feature = "rocksdb"))]
pub(super) const LOG_RECORD: Edits = &[(2, Inner(COMMAND))];

/// The changes to a `Command`.
#[cfg_attr(
    not(any(test, feature = "rocksdb")),
    expect(dead_code, reason = "only a data directory has a log")
)]
pub(super) const COMMAND: Edits = &[
    FORMAT,
    (5, Inner(MOUNT_SPEC)),
    (6, Inner(MOUNT_SPEC)),
    (16, Inner(SET_ATTRIBUTES)),
    (30, Inner(&[(5, Inner(&[(3, ACCESS_LEVEL)]))])),
    // `SaveUsage` becomes a command that also needs no session, and changes nothing. Like any
    // command, it still expires sessions and collects garbage, as on the other members.
    (100, Replace(RESEAL_NO_CREDENTIAL)),
];

const FORMAT: (u32, Edit) = (1, Value(|format| if format == 3 { 1 } else { format }));

/// The attributes have moved into an `AttributeChange` in field 2, which must exist even if empty.
const SET_ATTRIBUTES: Edits = &[
    (1, Append(b"\x12\x00")),
    (2, changed_attribute(1)),
    (3, changed_attribute(2)),
    (4, changed_attribute(3)),
    (5, changed_attribute(4)),
    (6, Move(3)),
    (7, Move(4)),
];

/// Field 61 of a `Command`: a `ResealCredential` of mount 0, from `Provider` to `Provider`.
const RESEAL_NO_CREDENTIAL: &[u8] = b"\xea\x03\x08\x12\x02\x0a\x00\x1a\x02\x0a\x00";

const fn changed_attribute(field: u32) -> Edit {
    Nest { parent: 2, field }
}

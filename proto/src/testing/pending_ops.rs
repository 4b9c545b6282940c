//! Proptest strategies for the commands that record or complete pending operations.

use arustio_types::meta::Command;
use arustio_types::meta::command::DeleteArgs;
use arustio_types::meta::effect::{HeldDecision, RestoreMode};
use proptest::collection::vec;
use proptest::option::of;
use proptest::prelude::*;

use super::{
    TEXT, duration, effect_id, guards, inode, merge, path, pending_op, proofs, version, write_id,
};

pub(super) fn command() -> impl Strategy<Value = Command> {
    prop_oneof![
        (pending_op(), duration(), any::<bool>()).prop_map(|(pending_op, at_most, release)| {
            Command::NoteInDoubt {
                pending_op,
                in_doubt_for: at_most,
                release,
            }
        }),
        merge().prop_map(Command::Merge),
        pending_op().prop_map(|pending_op| Command::Claim { pending_op }),
        (effect_id(), version())
            .prop_map(|(effect, version)| Command::CopyCompleted { effect, version }),
        (effect_id(), of(version()))
            .prop_map(|(effect, marker)| Command::FinishEffect { effect, marker }),
        (effect_id(), vec(inode(), 0..4), restore_mode()).prop_map(|(effect, inodes, restore)| {
            Command::FreeDetached {
                restore,
                effect,
                rejected: inodes.iter().copied().step_by(2).collect(),
                inodes,
            }
        }),
        effect_id().prop_map(|effect| Command::ExpandRename { effect }),
        (effect_id(), restore_mode())
            .prop_map(|(effect, restore)| Command::UndoEffect { effect, restore }),
        (effect_id(), any::<bool>(), restore_mode()).prop_map(|(effect, report, restore)| {
            Command::DropRename {
                effect,
                report,
                restore,
            }
        }),
        (effect_id(), TEXT, any::<u64>()).prop_map(|(effect, upload_id, copied)| {
            Command::CopyProgress {
                effect,
                upload_id,
                copied,
            }
        }),
        (
            effect_id(),
            prop_oneof![Just(HeldDecision::Confirm), Just(HeldDecision::Discard)]
        )
            .prop_map(|(effect, decision)| Command::DecideHeld { effect, decision }),
        (effect_id(), TEXT).prop_map(|(effect, error)| Command::EffectFailed { effect, error }),
    ]
}

fn restore_mode() -> impl Strategy<Value = RestoreMode> {
    prop_oneof![Just(RestoreMode::Private), Just(RestoreMode::Original)]
}

pub(super) fn delete() -> impl Strategy<Value = Command> {
    (
        path(),
        any::<bool>(),
        any::<bool>(),
        proofs(),
        guards(),
        of(write_id()),
        of(version()),
    )
        .prop_map(
            |(path, recursive, arustio_only, proofs, guards, keep_parent, version)| {
                Command::Delete(DeleteArgs {
                    guards,
                    keep_parent,
                    path,
                    recursive,
                    arustio_only,
                    proofs,
                    version,
                })
            },
        )
}

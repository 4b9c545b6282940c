//! The script lines that continue or complete intents and effects.

use arustio_types::Timestamp;
use arustio_types::meta::Command;
use arustio_types::meta::command::CommitWrite;
use arustio_types::meta::effect::{HeldDecision, RestoreMode};

use super::{ScriptLine, attributes, effect, intent, millis, parse_pending_op, version};

pub(super) fn command(args: &ScriptLine<'_>) -> Command {
    match args.at(1) {
        "upload" => Command::RecordUpload {
            intent: intent(args.at(2)),
            upload_id: args.at(3).to_owned(),
        },
        "commit" => Command::CommitWrite(CommitWrite {
            intent: intent(args.at(2)),
            length: args.number("len").unwrap_or(1),
            version: version(args.value("v").unwrap()),
            modified: Timestamp::from_millis(5),
            in_doubt: args.value("unanswered").map(millis),
            target: args.value("target").map(str::to_owned),
            attributes: attributes(args),
            headers: None,
        }),
        "release-path" => Command::ReleasePath {
            intent: intent(args.at(2)),
            reserve: args.flag("reserve"),
        },
        "abort" => Command::AbortWrite {
            intent: intent(args.at(2)),
        },
        "unanswered" => Command::NoteInDoubt {
            pending_op: parse_pending_op(args.at(2)),
            in_doubt_for: millis(args.at(3)),
            release: args.flag("release"),
        },
        "claim" => Command::Claim {
            pending_op: parse_pending_op(args.at(2)),
        },
        "confirm" => Command::DecideHeld {
            effect: effect(args.at(2)),
            decision: HeldDecision::Confirm,
        },
        "settle" => Command::CopyCompleted {
            effect: effect(args.at(2)),
            version: version(args.value("v").unwrap()),
        },
        "finish" => Command::FinishEffect {
            effect: effect(args.at(2)),
            marker: args.value("marker").map(version),
        },
        "free" => Command::FreeDetached {
            restore: restore_mode(args),
            effect: effect(args.at(2)),
            inodes: args.positional[3..]
                .iter()
                .map(|id| id.parse().unwrap())
                .collect(),
            rejected: (args.value("rejected").into_iter())
                .flat_map(|ids| ids.split(','))
                .map(|id| id.parse().unwrap())
                .collect(),
        },
        "expand" => Command::ExpandRename {
            effect: effect(args.at(2)),
        },
        "undo" => Command::UndoEffect {
            restore: restore_mode(args),
            effect: effect(args.at(2)),
        },
        "drop" => Command::DropRename {
            restore: restore_mode(args),
            effect: effect(args.at(2)),
            report: args.flag("report"),
        },
        "progress" => Command::CopyProgress {
            effect: effect(args.at(2)),
            upload_id: args.rest(3),
            copied: 1,
        },
        "fail" => Command::EffectFailed {
            effect: effect(args.at(2)),
            error: args.rest(3),
        },
        other => panic!("unknown command {other:?}"),
    }
}

fn restore_mode(args: &ScriptLine<'_>) -> RestoreMode {
    if args.flag("private") {
        RestoreMode::Private
    } else {
        RestoreMode::Original
    }
}

//! The script lines for identities, users and grants.

use std::time::Duration;

use arustio_types::Timestamp;
use arustio_types::access::{Access, Authority};
use arustio_types::cluster::{DataEndpoints, NodeChange};
use arustio_types::meta::Command;
use arustio_types::meta::command::Principal;
use arustio_types::meta::join_tokens::{JoinTokenChange, JoinTokenRecord};
use arustio_types::meta::lock::{LockKey, LockMode, LockQuery, LockRequest};
use arustio_types::meta::pin::PinRequest;
use arustio_types::meta::s3_keys::{S3KeyChange, S3KeyRecord};
use arustio_types::meta::users::{AccessChange, TokenRecord, User};

use super::{ScriptLine, path};

/// Parses `login CLIENT user|oidc|s3|node NAME GROUP...`.
pub(super) fn principal(args: &ScriptLine<'_>) -> Principal {
    let groups = args.positional.iter().skip(4);
    Principal {
        authority: match args.at(2) {
            "user" => Authority::User,
            "oidc" => Authority::Oidc,
            "s3" => Authority::S3Key,
            "node" => Authority::BlockNode,
            other => panic!("unknown authority {other:?}"),
        },
        user: args.at(3).to_owned(),
        groups: groups.map(|group| (*group).to_owned()).collect(),
    }
}

/// Parses `CLIENT access VERB NAME ...`. A token is written as `id=ID`, and its hash is `0xab`
/// repeated. The ID of an S3 key is written likewise, and is padded with zeros. Its expiry is
/// `bound=MILLIS`.
pub(super) fn change(args: &ScriptLine<'_>) -> AccessChange {
    let name = args.at(3).to_owned();
    let token = args.number("id").map(|id| TokenRecord {
        id,
        hash: [0xab; 32],
        expires: None,
    });
    match args.at(2) {
        "add-user" => AccessChange::AddUser(User {
            name,
            admin: args.flag("admin"),
            groups: Vec::from_iter(args.value("group").map(str::to_owned)),
            tokens: Vec::from_iter(token),
        }),
        "set-user" => AccessChange::UpdateUser {
            name,
            admin: args.value("role").map(|role| role == "admin"),
            groups: args.value("group").map(|group| vec![group.to_owned()]),
        },
        verb @ ("block" | "unblock") => AccessChange::SetBlocked {
            name,
            blocked: verb == "block",
        },
        "remove-user" => AccessChange::RemoveUser { name },
        "add-token" => AccessChange::AddToken {
            name,
            token: token.unwrap(),
            revoke_others: args.flag("only"),
        },
        "remove-token" => AccessChange::RemoveToken {
            name,
            id: token.unwrap().id,
        },
        "add-s3-key" => AccessChange::S3Key(S3KeyChange::Add(S3KeyRecord {
            id: format!("{:020}", token.unwrap().id),
            user: name,
            created: Timestamp::default(),
            expires: (args.value("bound")).map(|at| Timestamp::from_millis(at.parse().unwrap())),
            groups: Vec::new(),
            is_default: args.flag("default"),
            token_hash: [0xab; 32],
            sealed: b"hushhush".to_vec(),
        })),
        "add-join-token" => {
            let key_id = args.number("key").unwrap_or_default();
            let expires = args
                .value("bound")
                .map_or(i64::MAX, |at| at.parse().unwrap());
            let record = JoinTokenRecord {
                id: token.unwrap().id,
                roles: "block".to_owned(),
                creator: Some(name).filter(|name| name != "offline"),
                expires: Timestamp::from_millis(expires),
                key_id,
                uses: 0,
                revoked: false,
            };
            let key_ids = vec![key_id];
            AccessChange::JoinToken(JoinTokenChange::Add { record, key_ids })
        }
        "use-join-token" => AccessChange::JoinToken(JoinTokenChange::Use(name.parse().unwrap())),
        "revoke-join-token" => {
            AccessChange::JoinToken(JoinTokenChange::Revoke(name.parse().unwrap()))
        }
        "remove-s3-key" => AccessChange::S3Key(S3KeyChange::Remove(format!("{name:0>20}"))),
        "grant" => AccessChange::Grant {
            grantee: name.parse().unwrap(),
            path: path(args.at(4)),
            access: match args.at(5) {
                "read" => Access::Read,
                "write" => Access::Write,
                other => panic!("unknown access {other:?}"),
            },
        },
        "revoke" => AccessChange::Revoke {
            grantee: name.parse().unwrap(),
            path: path(args.at(4)),
        },
        other => panic!("unknown change {other:?}"),
    }
}

/// Parses the commands that other script lines send only with system authority or a new nonce.
pub(super) fn node_or_session_command(args: &ScriptLine<'_>) -> Option<Command> {
    Some(match args.at(1) {
        "open-nonce" => Command::OpenSession {
            nonce: args.at(2).parse().unwrap(),
            ttl: Duration::from_secs(60),
        },
        "register" => Command::RegisterNode {
            instance: args.at(2).parse().unwrap(),
            address: args.at(3).to_owned(),
            weight: 100,
            data: DataEndpoints::default(),
        },
        "lock" => Command::Lock(LockRequest {
            key: lock_key(args.at(2)),
            mode: if args.flag("shared") {
                LockMode::Shared
            } else {
                LockMode::Exclusive
            },
            path: path(args.at(3)),
            host: "host".to_owned(),
        }),
        "unlock" => Command::Unlock {
            key: lock_key(args.at(2)),
            keep: args.flag("shared").then_some(LockMode::Shared),
        },
        "pin" => Command::Pin(PinRequest {
            path: path(args.at(2)),
            files: args.number("files").unwrap_or(0),
            bytes: args.number("bytes").unwrap_or(0),
            ttl: args.number("ttl").map(Duration::from_millis),
            capacity: 100 << 10,
        }),
        "unpin" => Command::Unpin {
            path: path(args.at(2)),
        },
        "reserve" => Command::ReserveNodeId {
            instance: args.at(2).parse().unwrap(),
            at_least: arustio_types::NodeId::new(1),
        },
        "reseal" => Command::ResealCredential {
            mount: arustio_types::MountId::new(1),
            old: Default::default(),
            new: Default::default(),
        },
        "remove-node" => Command::ChangeNode {
            node: args.at(2).parse().unwrap(),
            change: NodeChange::Remove,
        },
        _ => return None,
    })
}

/// Returns the key of `inode` in the first mount.
fn lock_key(inode: &str) -> LockKey {
    LockKey {
        mount: arustio_types::MountId::new(1),
        inode: inode.parse().unwrap(),
    }
}

pub(super) fn lock_query(inode: &str) -> LockQuery {
    LockQuery {
        key: lock_key(inode),
        session: Default::default(),
        wanted: None,
        wait: false,
    }
}

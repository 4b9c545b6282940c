//! Tests of the records of S3 keys, and of what an endpoint may do on behalf of their users.

use arustio_types::MountId;
use arustio_types::access::{Access, Permissions};
use arustio_types::meta::merge::{KeyRange, MergeKind};
use arustio_types::meta::s3_keys::{MAX_USER_S3_KEYS, S3KeyChange, S3KeyRecord};
use arustio_types::meta::users::AccessChange;
use arustio_types::meta::{Command, Outcome, Query};

use crate::world::World;

/// Runs lines of the form `LINE => START OF THE RESPONSE`. Without an arrow, any response is accepted.
pub(crate) fn run(world: &mut World, script: &str) {
    for line in script.trim().lines() {
        let (line, expected) = line.split_once(" => ").unwrap_or((line, ""));
        let response = world.run(line.trim());
        assert!(response.starts_with(expected), "{line}: {response}");
    }
}

fn ids(keys: Vec<S3KeyRecord>) -> Vec<u64> {
    keys.iter().map(|key| key.id.parse().unwrap()).collect()
}

#[test]
fn s3_keys_belong_to_a_stored_user_and_are_deleted_with_it() {
    let mut world = World::default();
    let script = "
        c1 access add-user ann => done
        c1 access add-user anna => done
        c1 access add-s3-key bob id=1 => NotFound
        c1 access add-user oidc:bob => done
        c1 access add-s3-key oidc:bob id=1 => InvalidArgument
        c1 access add-s3-key ann id=1 default => done
        c1 access add-s3-key anna id=1 => Conflict
        c1 access add-s3-key ann id=2 default => AlreadyExists
        c1 access add-s3-key ann id=2 default bound=99999999999999 => done
        c1 access add-s3-key ann id=3 => done
        c1 access add-s3-key anna id=4 default => done
        c1 access add-s3-key system id=5 => done
        c1 access remove-s3-key 3 => done
        c1 access remove-s3-key 3 => NotFound
        c1 access add-token ann id=9 only => done";
    run(&mut world, script);
    assert_eq!(ids(world.namespace.s3_keys_of("ann").unwrap()), [1, 2]);
    let page = world.namespace.s3_keys_after(&format!("{:020}", 1), 2);
    assert_eq!(ids(page.unwrap()), [2, 4]);
    run(
        &mut world,
        "c1 access remove-user ann\nc1 access add-user ann",
    );
    assert_eq!(ids(world.namespace.s3_keys_after("", 9).unwrap()), [4, 5]);
}

#[test]
fn a_user_has_at_most_32_unexpired_s3_keys() {
    let mut world = World::default();
    run(&mut world, "stop-clock 999\nc1 access add-user ann");
    for id in 1..MAX_USER_S3_KEYS {
        run(
            &mut world,
            &format!("c1 access add-s3-key ann id={id} => done"),
        );
    }
    let script = "
        c1 access add-s3-key ann id=40 bound=1000 => done
        c1 access add-s3-key ann id=41 => NoSpace
        c1 access add-s3-key system id=42 => done
        stop-clock 1000
        c1 access add-s3-key ann id=41 => done
        c1 access remove-s3-key 40 => NotFound
        c1 access add-s3-key ann id=43 => NoSpace";
    run(&mut world, script);
}

#[test]
fn the_expired_s3_keys_of_oidc_users_that_never_return_are_deleted() {
    let mut world = World::default();
    let script = "
        stop-clock 999
        c1 access add-s3-key oidc:a id=1 bound=1000 => done
        c1 access add-s3-key oidc:b id=2 bound=2000 => done
        c1 access add-s3-key oidc:c id=4 bound=1000 => done
        stop-clock 21601000
        c1 access add-s3-key oidc:d id=3 bound=30000000 => done";
    run(&mut world, script);
    assert_eq!(ids(world.namespace.s3_keys_after("", 9).unwrap()), [2, 3]);
}

#[test]
fn expired_temporary_s3_keys_remain_for_downloads_but_never_block_a_new_key() {
    let mut world = World::default();
    for id in 1..=40 {
        let expires = id + 1;
        let add = format!("c1 access add-s3-key oidc:a id={id} bound={expires} => done");
        run(&mut world, &format!("stop-clock {id}\n{add}"));
    }
    let keys = world.namespace.s3_keys_after("", 99).unwrap();
    assert_eq!(ids(keys), Vec::from_iter(9..=40));
}

#[test]
fn resealing_neither_overwrites_nor_restores_an_s3_key() {
    let mut world = World::default();
    run(&mut world, "c1 access add-s3-key system id=1 => done");
    let old = world.namespace.s3_keys_of("system").unwrap().remove(0);
    let reseal = |world: &mut World, sealed: &[u8]| {
        let old = old.clone();
        let sealed = sealed.to_vec();
        let change = AccessChange::S3Key(S3KeyChange::Reseal { old, sealed });
        assert_eq!(
            world.send("c1", &Command::ChangeAccess(change)),
            Outcome::Done
        );
        let key = world.namespace.s3_keys_after("", 1).unwrap().pop();
        key.map(|key| key.sealed)
    };
    assert_eq!(reseal(&mut world, b"new").unwrap(), b"new");
    assert_eq!(reseal(&mut world, b"late").unwrap(), b"new");
    run(&mut world, "c1 access remove-s3-key 1 => done");
    assert_eq!(reseal(&mut world, b"new"), None);
}

#[test]
fn an_s3_key_allows_the_file_operations_of_its_user_and_nothing_else() {
    const SETUP: &str = "
        c1 mount /a mem://a
        c1 mount /b mem://b
        c1 register 77 host:1
        c1 access add-user nogrant
        c1 access add-user reader group=ml
        c1 access add-user writer
        c1 access add-user admin admin
        c1 access grant group:ml /a read
        c1 access grant writer /a write";
    let on_a = |access| Permissions::Mounts([(MountId::new(1), access)].into());
    for (user, permissions) in [
        ("removed", Permissions::NONE),
        ("nogrant", Permissions::NONE),
        ("reader", on_a(Access::Read)),
        ("writer", on_a(Access::Write)),
        ("admin", Permissions::Admin),
        ("system", Permissions::Admin),
    ] {
        let mut world = World::default();
        run(&mut world, SETUP);
        run(&mut world, &format!("login u2 s3 {user}\nu2 open"));
        let found = world.namespace.permissions(&world.principal("u2"));
        assert_eq!(found.unwrap(), permissions, "{user}");
        assert!(world.query_as("u2", &Query::Nodes).is_denied(), "{user}");
        let is_denied = |world: &mut World, line: &str| {
            let command = world.parse_command(&format!("u2 {line}"));
            world.send("u2", &command).is_denied()
        };
        for (mount, path) in [(1, "/a/d"), (2, "/b/d")] {
            let may_write = permissions.allows(MountId::new(mount), Access::Write);
            let denied = is_denied(&mut world, &format!("mkdir {path} proof={path}"));
            assert_eq!(denied, !may_write, "{user} in {path}");
        }
        for line in [
            "mount /c mem://c",
            "update-mount /a mem://a ro",
            "unmount /a force",
            "conf /a set=block.size:2MiB",
            "access add-user new admin",
            "access grant reader /b write",
            "access add-s3-key reader id=1",
            "register 78 host:2",
            "remove-node 1",
            "reserve 79",
            "reseal",
            "revoke c1 0",
        ] {
            assert!(is_denied(&mut world, line), "{user}: {line}");
        }
        world.run("steal u2 c1");
        assert!(
            is_denied(&mut world, "keep"),
            "{user} used a server's session"
        );
    }
}

#[test]
fn only_an_endpoint_records_headers_for_a_reader_and_it_merges_nothing_else() {
    const SETUP: &str = "
        c1 mount /a mem://a
        c1 merge /a f=F
        c1 access add-user nogrant
        c1 access add-user reader
        c1 access grant reader /a read";
    for (login, range, link, is_allowed) in [
        ("s3 reader", KeyRange::none(), None, true),
        ("s3 reader", KeyRange::none(), Some("/etc/passwd"), false),
        ("s3 reader", KeyRange::all(), None, false),
        ("s3 nogrant", KeyRange::none(), None, false),
        ("user reader", KeyRange::none(), None, false),
    ] {
        let mut world = World::default();
        run(&mut world, SETUP);
        run(&mut world, &format!("login u2 {login}\nu2 open"));
        let mut command = world.parse_command("c1 merge /a f=F");
        if let Command::Merge(merge) = &mut command
            && let MergeKind::File { target, .. } = &mut merge.entries[0].kind
        {
            merge.range = range;
            *target = link.map(str::to_owned);
        }
        let outcome = world.send("u2", &command);
        assert_eq!(outcome.is_denied(), !is_allowed, "{login}: {command:?}");
    }
}

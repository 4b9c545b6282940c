//! Tests of the records of join tokens.

use crate::s3_keys::run;
use crate::world::World;

#[test]
fn a_revocation_wins_against_requests_that_were_checked_before_it() {
    let script = "
        c1 access add-user ann admin => done
        c1 access add-join-token ann id=1 => done
        login c2 user ann
        c2 access add-join-token system id=2 => denied
        c1 access use-join-token 1 => done
        c1 access remove-user ann => done
        c1 access use-join-token 1 => NotFound
        c1 access add-join-token ann id=2 => PermissionDenied
        c1 access add-join-token offline id=3 => done
        c1 access revoke-join-token 3 => done
        c1 access add-join-token offline id=3 => done
        c1 access use-join-token 3 => NotFound";
    run(&mut World::default(), script);
}

#[test]
fn a_new_record_deletes_those_that_have_expired_or_have_a_retired_key() {
    let mut world = World::default();
    let script = "
        c1 access add-join-token system id=1 key=1 => done
        c1 access add-join-token system id=2 key=2 => done
        c1 access add-join-token system id=3 key=2 bound=0 => done
        c1 access add-join-token system id=4 key=2 => done";
    run(&mut world, script);
    let records = world.namespace.join_tokens().unwrap();
    assert!(records.iter().map(|record| record.id).eq([2, 4]));
}

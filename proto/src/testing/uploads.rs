//! Strategies that generate upload records, and the commands and queries on them.

use arustio_types::meta::upload::{
    UploadChange, UploadList, UploadQuery, UploadRecord, UploadStep,
};
use arustio_types::{ObjectHeaders, WriteId};
use proptest::collection::vec;
use proptest::option::of;
use proptest::prelude::*;

use super::{NAME, duration, mount_id, path, status, timestamp};

const TAG: &str = "[A-Z0-9]{0,8}";

/// Generates one of a few IDs, so that commands often refer to the same upload.
fn id() -> impl Strategy<Value = WriteId> {
    prop_oneof![0..2u128, any::<u128>()].prop_map(WriteId::new)
}

fn headers() -> impl Strategy<Value = ObjectHeaders> {
    of("[a-z]{1,8}").prop_map(|content_type| ObjectHeaders {
        content_type,
        ..ObjectHeaders::default()
    })
}

pub(super) fn change() -> impl Strategy<Value = UploadChange> {
    let step = prop_oneof![
        (TAG, headers().prop_map(Box::new))
            .prop_map(|(tag, headers)| UploadStep::Create { tag, headers }),
        (NAME, duration()).prop_map(|(store_id, expires_in)| UploadStep::Activate {
            store_id,
            expires_in
        }),
        Just(UploadStep::Abort),
        Just(UploadStep::Remove),
    ];
    (path(), id(), step).prop_map(|(path, id, step)| UploadChange { path, id, step })
}

pub(super) fn query() -> impl Strategy<Value = UploadQuery> {
    prop_oneof![
        (path(), id()).prop_map(|(path, id)| UploadQuery::One { path, id }),
        (NAME, of((NAME, id())), 0..2_000usize).prop_map(|(prefix, after, limit)| {
            UploadQuery::Open {
                prefix,
                after,
                limit,
            }
        }),
        path().prop_map(UploadQuery::OnPath),
        Just(UploadQuery::Expired),
    ]
}

pub(super) fn list() -> impl Strategy<Value = UploadList> {
    let names = (path(), id(), mount_id(), of(NAME), NAME, NAME);
    let rest = (timestamp(), any::<[u64; 2]>(), TAG, headers(), of(status()));
    let record = (names, rest).prop_map(|(names, (created, times, tag, headers, completed))| {
        let (path, id, mount, store_id, user, owner) = names;
        UploadRecord {
            path,
            id,
            mount,
            store_id,
            user,
            owner,
            created,
            recorded_time: times[0],
            expires_at: times[1],
            tag,
            headers,
            completed: completed.map(Box::new),
        }
    });
    (vec(record, 0..3), any::<u64>(), any::<bool>()).prop_map(|(uploads, now, has_pending_op)| {
        UploadList {
            uploads,
            now,
            has_pending_op,
        }
    })
}

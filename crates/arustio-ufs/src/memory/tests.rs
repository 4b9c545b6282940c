//! Runs the conformance suite on the in-memory store, and tests behavior specific to it.

use std::sync::Arc;
use std::time::Duration;

use arustio_types::{ManualClock, Timestamp, UfsKey, WriteId};
use futures::TryStreamExt;

use super::state::MemoryStore;
use super::store::MemoryUfs;
use crate::testing::conformance::{self, StoreUnderTest};
use crate::ufs::{ListPage, UfsListOptions, UfsWriteOptions, UnderFileSystem as _, WriteMode};
use crate::upload::UfsUploadOptions;

fn store() -> Arc<MemoryStore> {
    let clock = ManualClock::new(Timestamp::from_millis(1_000));
    MemoryStore::new(7, Arc::new(clock))
}

#[tokio::test]
async fn memory_store_passes_conformance() {
    let fixture = StoreUnderTest::new(Arc::new(MemoryUfs::new("t", store())), "");
    conformance::all(&fixture).await;
    conformance::unusual_keys_do_not_affect_other_keys(&fixture).await;
}

#[tokio::test]
async fn each_page_of_a_long_listing_reports_its_last_key() {
    let ufs = MemoryUfs::new("t", store());
    for number in 0..2_500 {
        let key = UfsKey::new(&format!("{number:05}"));
        let options = UfsWriteOptions::new(WriteMode::Replace, WriteId::new(1), Duration::ZERO);
        ufs.write(&key, "x".into(), options).await.unwrap();
    }
    let pages: Vec<_> = ufs
        .list(UfsListOptions::default())
        .try_collect()
        .await
        .unwrap();
    let ends: Vec<_> = pages.iter().map(|page| page.next.clone()).collect();
    assert_eq!(
        ends,
        [Some(UfsKey::new("00999")), Some(UfsKey::new("01999")), None]
    );
    assert_eq!(pages.iter().map(ListPage::key_count).sum::<usize>(), 2_500);
}

#[tokio::test]
async fn dropping_an_upload_aborts_it() {
    let store = store();
    let ufs = MemoryUfs::new("t", Arc::clone(&store));
    let options = UfsUploadOptions::new(WriteId::new(1), Duration::ZERO);
    let upload = ufs.begin_upload(&UfsKey::new("k"), options).await.unwrap();
    drop(upload);
    let remaining: Vec<_> = ufs
        .list_uploads(&UfsKey::default())
        .try_collect()
        .await
        .unwrap();
    assert!(remaining.is_empty());
    assert!(store.state.lock().objects.is_empty());
}

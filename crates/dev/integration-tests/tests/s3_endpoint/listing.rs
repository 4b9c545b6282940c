//! Listings return the keys that S3 would, in its order, and their cost is linear.

use std::collections::BTreeSet;
use std::time::Duration;

use arustio_client::MountControl as _;
use arustio_testkit::s3::{Profile, S3Operation};
use arustio_testkit::size::test_size;
use arustio_testkit::test_cluster::{BUCKET, TestCluster, p};
use arustio_types::access::Access;
use arustio_types::meta::setting::{PathConf, SyncInterval};
use rand::rngs::StdRng;
use rand::seq::{IndexedRandom as _, SliceRandom as _};
use rand::{RngExt as _, SeedableRng as _};

use crate::s3_endpoint::fixture::{Fixture, create_key};
use crate::s3_endpoint::http::{Key, Response};

/// Names that are prefixes of each other, and continue with characters before and after `/`.
const NAMES: [&str; 14] = [
    "a", "a b", "a+%41", "a-", "a-b", "a-b.c", "a.b", "a0", "ab", "b", "é", "é-é", "\u{ff5e}", "😀",
];
const DELIMITERS: [&str; 10] = ["", "", "", "/", "/", "/", "-", "a", "/a", "é"];

#[derive(Debug, Clone, Copy, Default, PartialEq, Eq)]
enum Api {
    V1,
    #[default]
    V2,
    Versions,
}

/// The parameters of a listing.
#[derive(Debug, Default)]
struct Listing {
    api: Api,
    prefix: String,
    delimiter: &'static str,
    after: String,
    page_size: Option<usize>,
    /// Whether the store has keys that the result omits, which can leave its last page empty.
    has_hidden_keys: bool,
}

/// A key, or a common prefix if the flag is set.
type Entry = (String, bool);

impl Listing {
    /// Returns what S3 lists for a bucket with these keys.
    fn expected(&self, keys: &BTreeSet<String>) -> Vec<Entry> {
        let entries = keys.iter().filter_map(|key| {
            let rest = key.strip_prefix(&self.prefix)?;
            Some(match rest.split_once(self.delimiter) {
                Some((head, _)) if !self.delimiter.is_empty() => {
                    (format!("{}{head}{}", self.prefix, self.delimiter), true)
                }
                _ => (key.clone(), false),
            })
        });
        let entries: BTreeSet<_> = entries.filter(|(key, _)| *key > self.after).collect();
        Vec::from_iter(entries)
    }

    /// Requests all pages, and checks that each is sorted and all but the last are full.
    async fn run(&self, fixture: &Fixture, key: &Key, bucket: &str) -> Vec<Entry> {
        let (flag, first, next, next_element) = match self.api {
            Api::V1 => (None, "marker", "marker", "NextMarker"),
            Api::V2 => (
                Some(("list-type", "2")),
                "start-after",
                "continuation-token",
                "NextContinuationToken",
            ),
            Api::Versions => (
                Some(("versions", "")),
                "key-marker",
                "key-marker",
                "NextKeyMarker",
            ),
        };
        let page_size = self.page_size.unwrap_or(1000);
        let mut all = Vec::new();
        let mut start = (first, self.after.clone());
        loop {
            let mut request = fixture.request("GET", &format!("/{bucket}")).key(key);
            let max_keys = self.page_size.map(|size| size.to_string());
            let parameters = [
                ("encoding-type", "url"),
                ("prefix", &self.prefix),
                ("delimiter", self.delimiter),
                ("max-keys", max_keys.as_deref().unwrap_or_default()),
                (start.0, &start.1),
            ];
            let parameters = parameters
                .into_iter()
                .filter(|(_, value)| !value.is_empty());
            for (name, value) in parameters.chain(flag) {
                request = request.query(name, value);
            }
            let response = request.send().await.success();
            let page = entries(&response);
            let length = page.len();
            all.extend(page);
            assert!(all.is_sorted_by(|a, b| a < b), "{self:?}: {all:?}");
            if response.elements("IsTruncated") == ["false"] {
                assert!(length <= page_size);
                assert!(length > 0 || all.is_empty() || self.has_hidden_keys);
                return all;
            }
            assert_eq!(length, page_size, "{self:?}");
            start = (next, decode(&response.elements(next_element)[0]));
        }
    }
}

/// Returns the keys and common prefixes of a response, after checking the order of each kind.
fn entries(response: &Response) -> Vec<Entry> {
    let prefix = |element: &String| {
        let text = element.trim_start_matches("<Prefix>");
        (decode(text.trim_end_matches("</Prefix>")), true)
    };
    let prefixes = Vec::from_iter(response.elements("CommonPrefixes").iter().map(prefix));
    let keys = response.elements("Key");
    let mut entries = Vec::from_iter(keys.iter().map(|key| (decode(key), false)));
    assert!(entries.is_sorted() && prefixes.is_sorted(), "{response:?}");
    entries.extend(prefixes);
    entries.sort();
    entries
}

/// Decodes a percent-encoded key. Clients decode `+` as a space.
fn decode(text: &str) -> String {
    let text = text.replace('+', " ");
    let mut parts = text.split('%');
    let mut bytes = Vec::from(parts.next().unwrap());
    for part in parts {
        bytes.push(u8::from_str_radix(&part[..2], 16).unwrap());
        bytes.extend(part[2..].bytes());
    }
    String::from_utf8(bytes).unwrap()
}

/// Returns the keys and common prefixes of a bucket, as the owner of `key` sees them.
async fn list_as(
    fixture: &Fixture,
    key: &Key,
    bucket: &str,
    delimiter: &'static str,
) -> Vec<String> {
    let listing = Listing {
        delimiter,
        ..Listing::default()
    };
    let entries = listing.run(fixture, key, bucket).await;
    entries.into_iter().map(|(key, _)| key).collect()
}

/// Returns the keys and common prefixes of a bucket.
pub(crate) async fn list(fixture: &Fixture, bucket: &str, delimiter: &'static str) -> Vec<String> {
    list_as(fixture, &fixture.key, bucket, delimiter).await
}

/// Sets `sync.interval` for the whole namespace.
pub(crate) async fn set_sync_interval(fixture: &Fixture, interval: SyncInterval) {
    let conf = PathConf {
        sync_interval: Some(interval),
        ..PathConf::default()
    };
    let root = p("/");
    fixture.fs.set_conf(&root, conf, Vec::new()).await.unwrap();
}

/// Adds the files and markers of a random tree under `dir`.
fn add_random_tree(rng: &mut StdRng, dir: &str, max_entries: usize, keys: &mut BTreeSet<String>) {
    let count = rng.random_range(max_entries / 2..=max_entries);
    for name in NAMES.sample(rng, count) {
        if max_entries < 2 || rng.random_bool(0.5) {
            keys.insert(format!("{dir}{name}"));
            continue;
        }
        let subdir = format!("{dir}{name}/");
        add_random_tree(rng, &subdir, max_entries / 3, keys);
        keys.extend(rng.random_bool(0.4).then_some(subdir));
    }
}

/// Returns a prefix of one of `keys`, and sometimes appends characters to it.
fn random_position(rng: &mut StdRng, keys: &[String]) -> String {
    let key = keys.choose(rng).unwrap();
    let length = rng.random_range(0..=key.chars().count() + 2);
    let suffixes = ["", "", "", "", "", "", "/", "-", "0", "/.", "//"];
    String::from_iter(key.chars().take(length)) + suffixes.choose(rng).unwrap()
}

fn random_listing(rng: &mut StdRng, keys: &[String]) -> Listing {
    let mut listing = Listing {
        api: *[Api::V1, Api::V2, Api::Versions].choose(rng).unwrap(),
        delimiter: DELIMITERS.choose(rng).unwrap(),
        page_size: *[Some(1), Some(2), Some(7), None].choose(rng).unwrap(),
        ..Listing::default()
    };
    if rng.random_bool(0.5) {
        listing.prefix = random_position(rng, keys);
    }
    if rng.random_bool(0.5) {
        let near = keys.iter().filter(|key| key.starts_with(&listing.prefix));
        let near = Vec::from_iter(near.chain(keys.choose(rng)).cloned());
        listing.after = random_position(rng, &near);
    }
    listing
}

#[tokio::test]
async fn random_listings_equal_those_of_a_sorted_set() {
    let cold_buckets = test_size(4, 8);
    let fixture = Fixture::start().await;
    let reader = fixture.user_key("reader", &[("/", Access::Read)]).await;
    let trees = (0..test_size(1, 3)).map(|seed| {
        let mut rng = StdRng::seed_from_u64(seed);
        let mut keys = BTreeSet::new();
        add_random_tree(&mut rng, "", NAMES.len(), &mut keys);
        for key in &keys {
            for copy in 0..cold_buckets {
                fixture
                    .cluster
                    .put(&format!("cold-{seed}-{copy}/{key}"), "");
            }
        }
        (seed, rng, keys)
    });
    for (seed, mut rng, keys) in Vec::from_iter(trees) {
        let mut shuffled = Vec::from_iter(keys.iter().cloned());
        shuffled.shuffle(&mut rng);
        let written = format!("written-{seed}");
        fixture.put(&format!("/{written}"), "").await.success();
        for key in &shuffled {
            fixture
                .put(&format!("/{written}/{key}"), "")
                .await
                .success();
        }
        for copy in 0..cold_buckets {
            // The first listing finds nothing loaded, and the second one some of the directories.
            let cold = format!("cold-{seed}-{copy}");
            for bucket in [&cold, &cold, &written] {
                let listing = random_listing(&mut rng, &shuffled);
                let key = [&fixture.key, &reader][copy % 2];
                let found = listing.run(&fixture, key, bucket).await;
                assert_eq!(found, listing.expected(&keys), "{bucket}: {listing:?}");
            }
        }
        // Deleting the keys in any order leaves exactly the other keys and their prefixes.
        let mut remaining = keys;
        shuffled.shuffle(&mut rng);
        for key in &shuffled {
            let request = fixture.request("DELETE", &format!("/{written}/{key}"));
            request.send().await.success();
            remaining.remove(key);
            let listing = Listing {
                prefix: key[..key.trim_end_matches('/').rfind('/').map_or(0, |at| at + 1)].into(),
                delimiter: "/",
                ..Listing::default()
            };
            let found = listing.run(&fixture, &fixture.key, &written).await;
            assert_eq!(found, listing.expected(&remaining), "{written}: {key}");
        }
        assert!(list(&fixture, &written, "/").await.is_empty());
    }
}

#[tokio::test]
async fn paging_through_a_cold_directory_lists_the_store_a_constant_number_of_times() {
    let fixture = Fixture::without_mounts(|_| ()).await;
    let keys = BTreeSet::from_iter((0..5000).map(|number| format!("f{number:04}")));
    let day = Duration::from_secs(86_400);
    // An interval of zero simulates a directory that takes longer to list than its interval.
    let cases = [(Api::V1, day), (Api::V2, day), (Api::V2, Duration::ZERO)];
    for (number, (api, interval)) in cases.into_iter().enumerate() {
        let bucket = format!("large{number}");
        for key in &keys {
            fixture.cluster.put(&format!("{bucket}/{key}"), "");
        }
        let path = format!("/{bucket}");
        let uri = format!("s3://test-bucket/{bucket}");
        fixture
            .cluster
            .mount_unprobed(&fixture.fs, &path, &uri)
            .await;
        set_sync_interval(&fixture, SyncInterval::Every(interval)).await;
        let listing = Listing {
            api,
            page_size: Some(250),
            ..Listing::default()
        };
        fixture.cluster.s3.stats().reset();
        let found = listing.run(&fixture, &fixture.key, &bucket).await;
        assert!(found == listing.expected(&keys));
        // One listing of the store takes 5 requests, so one for each of the 20 pages would take 100.
        let stats = fixture.cluster.s3.stats().snapshot();
        let lists = stats.requests(S3Operation::ListObjectsV2);
        assert!((5..=25).contains(&lists), "{api:?}, {interval:?}: {lists}");
        assert_eq!(stats.requests(S3Operation::HeadObject), 0);
    }
}

/// Hadoop and s3fs list one or two keys to find out whether a prefix exists.
#[tokio::test]
async fn a_first_page_does_not_read_ahead_in_the_store() {
    let fixture = Fixture::start().await;
    for number in 0..6000 {
        fixture.cluster.put(&format!("large/d/f{number:04}"), "");
    }
    set_sync_interval(&fixture, SyncInterval::Every(Duration::from_secs(86_400))).await;
    // A full page needs one more key, to find out whether it is the last.
    for (max_keys, store_pages) in [(1, 1), (1000, 2)] {
        let list = async || {
            let request = fixture.request("GET", "/large");
            let request = request.query("prefix", "d/").query("delimiter", "/");
            let request = request.query("max-keys", &max_keys.to_string());
            let keys = request.send().await.success().elements("Key");
            assert_eq!(keys.len(), max_keys);
        };
        // The first request also looks up the directory.
        list().await;
        fixture.cluster.s3.stats().reset();
        for _ in 0..3 {
            list().await;
        }
        let stats = fixture.cluster.s3.stats().snapshot();
        let lists = stats.requests(S3Operation::ListObjectsV2);
        assert!(lists <= 3 * store_pages, "{max_keys} keys: {lists} LISTs");
    }
}

#[tokio::test]
async fn the_marker_of_a_large_cold_directory_is_its_first_key() {
    let fixture = Fixture::start().await;
    fixture.cluster.put("cold/dir/", "");
    for number in 0..2500 {
        fixture.cluster.put(&format!("cold/dir/f{number:04}"), "");
    }
    let request = fixture.request("GET", "/cold").query("max-keys", "2");
    let keys = request.send().await.success().elements("Key");
    assert_eq!(keys, ["dir/", "dir/f0000"]);
}

#[tokio::test]
async fn a_nested_mount_is_listed_only_with_a_grant_on_it() {
    let fixture = Fixture::without_mounts(|_| ()).await;
    for key in [
        "outer/a",
        "outer/m/shadowed",
        "outer/m-b",
        "outer/z",
        "inner/secret",
    ] {
        fixture.cluster.put(key, "");
    }
    for (path, prefix) in [("/data", "outer"), ("/data/m", "inner")] {
        let uri = format!("s3://test-bucket/{prefix}");
        fixture
            .cluster
            .mount_unprobed(&fixture.fs, path, &uri)
            .await;
    }
    let outer = fixture.user_key("outer", &[("/data", Access::Read)]).await;
    let inner = fixture
        .user_key("inner", &[("/data/m", Access::Read)])
        .await;
    let visible = BTreeSet::from(["a", "m-b", "z"].map(str::to_owned));
    for (prefix, after) in [("", ""), ("m", ""), ("m/", ""), ("", "m-a"), ("", "m/a")] {
        for delimiter in ["", "/"] {
            let listing = Listing {
                prefix: prefix.to_owned(),
                after: after.to_owned(),
                delimiter,
                page_size: Some(1),
                has_hidden_keys: true,
                ..Listing::default()
            };
            let found = listing.run(&fixture, &outer, "data").await;
            assert_eq!(found, listing.expected(&visible), "{listing:?}");
        }
    }
    assert_eq!(list_as(&fixture, &inner, "data", "").await, ["m/secret"]);
    assert_eq!(
        list(&fixture, "data", "").await,
        ["a", "m-b", "m/secret", "z"]
    );
}

#[tokio::test]
async fn unusual_listing_parameters_get_the_responses_of_s3() {
    let fixture = Fixture::start().await;
    fixture.put("/bucket/a/b", "").await.success();
    let send = |name: &str, value: &str| {
        let request = fixture.request("GET", "/bucket").query("list-type", "2");
        request.query(name, value).send()
    };
    for (name, value) in [
        ("max-keys", "-1"),
        ("encoding-type", "hex"),
        ("continuation-token", "a/b"),
        ("continuation-token", "1-ff"),
    ] {
        send(name, value).await.assert_error(400, "InvalidArgument");
    }
    let long = "é-".repeat(300);
    for (name, value) in [
        ("max-keys", "0"),
        ("prefix", "/"),
        ("prefix", "../bucket/"),
        ("prefix", "a/b/"),
        ("prefix", &long),
        ("start-after", &long),
    ] {
        let response = send(name, value).await.success();
        assert_eq!(response.elements("KeyCount"), ["0"], "{name}={value}");
        assert_eq!(response.elements("IsTruncated"), ["false"]);
    }
    let late = send("continuation-token", &format!("{}-61", i64::MAX)).await;
    assert_eq!(late.success().elements("Key"), ["a/b"]);
    for prefix in ["", "a/", "//"] {
        let request = fixture.request("GET", "/missing").query("prefix", prefix);
        request.send().await.assert_error(404, "NoSuchBucket");
    }
}

/// Starts an endpoint whose bucket `data` is a MinIO bucket that has `keys`, and once had `deleted`.
async fn minio_with(is_versioned: bool, keys: &[String], deleted: &[&str]) -> Fixture {
    let cluster = TestCluster::start_with(Profile::Minio, |_| ()).await;
    if is_versioned {
        cluster.bucket().enable_versioning(BUCKET);
    }
    let fs = cluster.client().await;
    let mounted = cluster.mount(&fs, "/data", "s3://test-bucket");
    mounted.await.unwrap();
    for key in keys {
        cluster.put(key, "");
    }
    for key in deleted {
        cluster.put(key, "");
        cluster.bucket().delete(BUCKET, key);
    }
    cluster.s3.stats().reset();
    let key = create_key(&fs).await;
    Fixture { cluster, fs, key }
}

/// Returns the keys and then the common prefixes in the directory `prefix` of the bucket `data`.
async fn list_level(s3: &Fixture, prefix: &str) -> Vec<String> {
    let request = s3.request("GET", "/data").query("delimiter", "/");
    let response = request.query("prefix", prefix).send().await.success();
    let mut prefixes = response.elements("Prefix");
    prefixes.retain(|it| it != prefix);
    [response.elements("Key"), prefixes].concat()
}

#[tokio::test]
async fn a_versioned_minio_bucket_has_no_prefixes_of_deleted_objects() {
    let keys = ["t/", "t/a-b", "t/a/1", "t/a/2", "t/empty/"].map(str::to_owned);
    let deleted = ["t/0/part=0/file", "t/b/", "t/z/file"];
    let s3 = minio_with(true, &keys, &deleted).await;
    let expected = ["t/", "t/a-b", "t/a/", "t/empty/"];
    assert_eq!(list_level(&s3, "t/").await, expected);
}

#[tokio::test]
async fn omitting_deleted_prefixes_adds_at_most_one_list_and_only_with_versioning() {
    let large = |dir| (0..1_100).map(move |n| format!("{dir}/{n:04}"));
    let others = ["a-file", "b0", "z/1"].map(str::to_owned);
    let keys = Vec::from_iter(large("b").chain(large("c")).chain(others));
    for (is_versioned, lists) in [(false, 1), (true, 2)] {
        let s3 = minio_with(is_versioned, &keys, &["a/deleted"]).await;
        let expected = ["a-file", "b0", "b/", "c/", "z/"];
        assert_eq!(list_level(&s3, "").await, expected);
        let stats = s3.cluster.s3.stats().snapshot();
        assert_eq!(stats.requests(S3Operation::ListObjectsV2), lists);
    }
}

#[tokio::test]
async fn keys_that_are_not_paths_are_listed_but_cannot_be_read() {
    let s3 = Fixture::without_mounts(|_| ()).await;
    (s3.cluster)
        .mount_unprobed(&s3.fs, "/data", "s3://test-bucket")
        .await;
    let keys = ["t//a", "t/b", "t/b/c", "t/d"];
    for key in keys {
        s3.cluster.put(key, "data");
    }
    assert_eq!(list(&s3, "data", "").await, keys);
    for path in ["/data/t//a", "/data/t/b"] {
        s3.get(path).await.assert_error(400, "InvalidRequest");
    }
}

#[tokio::test]
async fn a_marker_that_another_program_writes_or_deletes_is_noticed() {
    let s3 = Fixture::without_mounts(|_| ()).await;
    (s3.cluster)
        .mount_unprobed(&s3.fs, "/data", "s3://test-bucket")
        .await;
    s3.cluster.put("t/a", "data");
    assert_eq!(list_level(&s3, "t/").await, ["t/a"]);
    s3.cluster.put("t/", "");
    s3.request("HEAD", "/data/t/").send().await.success();
    s3.cluster.bucket().delete("test-bucket", "t/");
    s3.get("/data/t/").await.assert_error(404, "NoSuchKey");
    assert_eq!(list_level(&s3, "t/").await, ["t/a"]);
}

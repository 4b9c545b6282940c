//! Compares paginated listings of unusual keys with a naive reference implementation.

use std::collections::BTreeSet;

use clap::ValueEnum as _;

use super::*;
use crate::blob::Blob;
use crate::object::ObjectAttributes;
use crate::store::{DataSetLayout, SyntheticDataSet};

const KEYS: &[&str] = &[
    "",
    "../x",
    "a",
    "a b",
    "a!",
    "a/",
    "a//b",
    "a/b",
    "a/c",
    "a\nb",
    "a0",
    "b/\u{10FFFF}/x",
    "b/\u{10FFFF}\u{10FFFF}",
    "b/y",
    "c+d",
    "dir/",
    "dir/sub/deep",
    "\u{e4}",
];

fn empty_object() -> Arc<Object> {
    Arc::new(Object::new(
        Blob::default(),
        [0; 16],
        ObjectAttributes::default(),
    ))
}

fn objects() -> Objects {
    let mut objects = Objects::new();
    for key in KEYS {
        objects.insert((*key).to_owned(), empty_object());
    }
    objects
}

fn names(page: &Page) -> Vec<String> {
    page.entries
        .iter()
        .map(|entry| entry.name().to_owned())
        .collect()
}

fn expected(prefix: &str, delimiter: Option<&str>) -> Vec<String> {
    let mut all = BTreeSet::new();
    for key in KEYS.iter().filter(|key| key.starts_with(prefix)) {
        let suffix = &key[prefix.len()..];
        let group = delimiter.and_then(|d| Some(prefix.len() + suffix.find(d)? + d.len()));
        all.insert(key[..group.unwrap_or(key.len())].to_owned());
    }
    all.into_iter().collect()
}

#[test]
fn pagination_returns_every_key_once_for_any_page_size() {
    let objects = objects();
    for prefix in ["", "a", "a/", "b/", "dir/", "zz", "\u{e4}"] {
        for delimiter in [None, Some("/"), Some("//"), Some("b"), Some("")] {
            for max_entries in 1..KEYS.len() + 2 {
                let mut found = Vec::new();
                let mut resume = Resume::Start;
                loop {
                    let request = ListRequest {
                        prefix,
                        delimiter,
                        resume,
                        max_entries,
                    };
                    let page = list(&objects, &request);
                    found.extend(names(&page));
                    let Some(next) = page.next() else { break };
                    let token = encode_token(&next).unwrap();
                    resume = decode_token(&token).unwrap();
                }
                let wanted = expected(prefix, delimiter.filter(|d| !d.is_empty()));
                assert_eq!(found, wanted, "{prefix:?} {delimiter:?} {max_entries}");
            }
        }
    }
}

#[test]
fn starting_inside_a_common_prefix_can_return_or_skip_it() {
    let objects = objects();
    let page = |resume| {
        let request = ListRequest {
            prefix: "",
            delimiter: Some("/"),
            resume,
            max_entries: 1,
        };
        names(&list(&objects, &request))
    };
    assert_eq!(page(Resume::After("a/b".to_owned())), ["a/"]);
    assert_eq!(page(Resume::Past("a/b".to_owned())), ["a0"]);
    assert_eq!(page(Resume::After("a/c".to_owned())), ["a0"]);
}

#[test]
fn keys_are_form_encoded_except_for_slashes() {
    assert_eq!(url_encode("a b/c+d\n\u{e4}"), "a+b/c%2Bd%0A%C3%A4");
}

#[test]
fn invalid_continuation_tokens_are_rejected() {
    for token in ["", "x00", "pzz", "aff", "p0"] {
        assert_eq!(decode_token(token), None, "{token:?}");
    }
}

fn data_sets(objects: u32) -> impl Iterator<Item = SyntheticDataSet> {
    DataSetLayout::value_variants()
        .iter()
        .map(move |&layout| SyntheticDataSet {
            layout,
            objects,
            object_bytes: 100,
        })
}

#[test]
fn synthetic_objects_are_listed_and_changed_like_stored_ones() {
    for data_set in data_sets(2500) {
        let mut synthetic = Objects::new();
        synthetic.set_synthetic(data_set);
        let mut stored = Objects::new();
        for index in 0..data_set.objects {
            stored.insert(data_set.key(index), empty_object());
        }
        for objects in [&mut synthetic, &mut stored] {
            objects.insert(data_set.key(2), empty_object());
            for key in (0..6).map(|index| data_set.key(index)) {
                assert!(objects.remove(&key));
                assert!(objects.get(&key).is_none() && !objects.remove(&key));
            }
            for key in [
                data_set.key(5),
                data_set.key(9),
                data_set.key(9) + "x",
                "z".to_owned(),
            ] {
                objects.insert(key.clone(), empty_object());
                assert_eq!(objects.get(&key).unwrap().blob.len(), 0);
            }
        }
        for prefix in ["", "set/", &data_set.key(700)[..8]] {
            for delimiter in [None, Some("/")] {
                let mut next = Some(Resume::Start);
                while let Some(resume) = next {
                    let request = ListRequest {
                        prefix,
                        delimiter,
                        resume,
                        max_entries: 333,
                    };
                    let page = list(&stored, &request);
                    assert_eq!(names(&list(&synthetic, &request)), names(&page));
                    next = page.next();
                }
            }
        }
    }
}

#[test]
fn a_hundred_million_synthetic_objects_can_be_listed_from_any_key() {
    for data_set in data_sets(100_000_000) {
        let mut objects = Objects::new();
        objects.set_synthetic(data_set);
        let request = ListRequest {
            prefix: "",
            delimiter: None,
            resume: Resume::After(data_set.key(99_999_998)),
            max_entries: 1000,
        };
        let last = data_set.key(99_999_999);
        assert_eq!(names(&list(&objects, &request)), [last.as_str()]);
        let contents = objects.get(&last).unwrap().blob.to_bytes();
        assert_eq!(contents, format!("{last:\0<100}"));
    }
}

//! Tests of the layering rules on a small table, and a consistency check of the real `layers.toml`.

use super::*;
use crate::layers::facts::refers_to_package;
use crate::layers::table;

const TABLE: &str = r#"
    [packages.types]
    layer = 0
    internal = []
    never = ["tokio"]
    outside = ["serde"]

    [packages.wire]
    layer = 1
    internal = ["types"]
    never = []

    [packages.engine]
    layer = 2
    internal = ["types", "wire"]
    features = { wire = ["storage"] }
    never = ["tonic"]

    [packages.kit]
    free = true

    [owners]
    raft = ["engine"]

    [banned]
    openssl = "a second TLS stack"

    [only_through]
    protobuf = ["raft"]

    [[named]]
    package = "engine"
    outside = "raft"
    only = ["engine/src/consensus/", "engine/src/consensus.rs"]
"#;

fn check(facts: Facts, expected: &[&str]) {
    let table = table::parse(TABLE).expect("the test table should be valid");
    assert_eq!(all(&table, &facts), expected);
}

fn member(name: &str, dependencies: &[Dependency], tree: &[&str]) -> Facts {
    let member = Member {
        name: name.to_owned(),
        dependencies: dependencies.to_vec(),
        tree: set(tree),
    };
    Facts {
        packages: vec![member],
        ..Facts::default()
    }
}

fn set(names: &[&str]) -> Names {
    names.iter().map(|name| (*name).to_owned()).collect()
}

fn workspace_dep(name: &str) -> Dependency {
    Dependency {
        name: name.to_owned(),
        internal: true,
        normal: true,
        features: Vec::new(),
    }
}

fn crates_io(name: &str) -> Dependency {
    Dependency {
        internal: false,
        ..workspace_dep(name)
    }
}

#[test]
fn allowed_dependencies_produce_no_findings() {
    let storage = Dependency {
        features: vec!["storage".to_owned()],
        ..workspace_dep("wire")
    };
    check(
        member(
            "engine",
            &[workspace_dep("types"), storage, crates_io("raft")],
            &["raft", "bytes"],
        ),
        &[],
    );
}

#[test]
fn an_unlisted_dependency_is_reported() {
    check(
        member("wire", &[workspace_dep("engine")], &[]),
        &["wire must not depend on engine"],
    );
    check(
        member("engine", &[workspace_dep("kit")], &[]),
        &["engine must not depend on kit"],
    );
}

#[test]
fn a_development_dependency_follows_the_same_table() {
    let dev = Dependency {
        normal: false,
        ..workspace_dep("kit")
    };
    check(
        member("engine", &[dev], &[]),
        &["engine must not depend on kit"],
    );
}

#[test]
fn a_package_missing_from_the_table_is_reported() {
    check(
        member("unlisted", &[], &[]),
        &["unlisted has no entry in the table"],
    );
}

#[test]
fn an_unlisted_feature_is_reported_except_in_dev_dependencies() {
    let server = Dependency {
        features: vec!["server".to_owned()],
        ..workspace_dep("wire")
    };
    check(
        member("engine", std::slice::from_ref(&server), &[]),
        &["engine must not enable the feature server of wire"],
    );
    check(
        member(
            "engine",
            &[Dependency {
                normal: false,
                ..server
            }],
            &[],
        ),
        &[],
    );
}

#[test]
fn a_forbidden_transitive_dependency_is_reported() {
    check(
        member("engine", &[], &["hyper", "tonic"]),
        &[
            "engine must not have tonic in its dependency tree (see: cargo tree -p engine --all-features -e normal -i tonic)",
        ],
    );
}

#[test]
fn restricted_and_unlisted_external_dependencies_are_reported() {
    check(
        member("wire", &[crates_io("raft")], &[]),
        &["wire must not depend on raft, which is reserved for engine"],
    );
    check(
        member("types", &[crates_io("rand")], &[]),
        &["types must stay small: rand is not among its allowed external dependencies"],
    );
}

#[test]
fn banned_packages_and_unlisted_dependents_are_reported() {
    let dependents = [("protobuf".to_owned(), set(&["raft", "prometheus"]))].into();
    check(
        Facts {
            built: set(&["openssl", "rustls"]),
            dependents,
            ..Facts::default()
        },
        &[
            "openssl is banned: a second TLS stack (see: cargo tree --workspace --all-features -i openssl)",
            "prometheus depends on protobuf, which is allowed only through raft",
        ],
    );
}

#[test]
fn an_external_package_may_be_used_only_in_its_listed_files() {
    let mention = |path: &str| Mention {
        package: "engine".to_owned(),
        outside: "raft".to_owned(),
        path: path.to_owned(),
        line: 7,
    };
    let paths = [
        "engine/src/consensus.rs",
        "engine/src/consensus/peer.rs",
        "engine/src/store.rs",
    ];
    check(
        Facts {
            mentions: paths.map(mention).to_vec(),
            ..Facts::default()
        },
        &["engine/src/store.rs:7: raft may be used only in engine/src/consensus/"],
    );
}

#[test]
fn only_paths_that_start_with_the_package_refer_to_it() {
    for line in [
        "use raft::Config;",
        "    raft::Peer::new()",
        "use raft;",
        "Vec<raft::Entry>",
    ] {
        assert!(refers_to_package(line, "raft"), "{line}");
    }
    for line in [
        "use crate::raft::Config;",
        "let raft = 1;",
        "draft::new()",
        "\"raft::x\"",
        "mod raft;",
    ] {
        assert!(!refers_to_package(line, "raft"), "{line}");
    }
}

#[test]
fn the_shipped_table_is_consistent() {
    let table =
        table::parse(include_str!("../../../layers.toml")).expect("layers.toml should be valid");
    let known = |name: &String| table.packages.contains_key(name);
    for (name, rule) in &table.packages {
        assert!(
            rule.internal.iter().all(known),
            "{name} lists an unknown package"
        );
        for dependency in &rule.internal {
            let lower = table
                .layered(dependency)
                .is_some_and(|other| other.layer < rule.layer);
            assert!(
                lower,
                "{name} -> {dependency} does not point to a lower layer"
            );
        }
    }
    assert!(
        table.owners.values().flatten().all(known),
        "`owners` lists an unknown package"
    );
    assert!(
        table.named.iter().all(|rule| known(&rule.package)),
        "a `named` rule refers to an unknown package"
    );
}

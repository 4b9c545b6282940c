//! Tests for the precedence, source tracking and validation of settings.

use std::collections::BTreeMap;
use std::time::Duration;

use arustio_types::ByteSize;
use clap::Parser as _;

use super::*;
use crate::config::args::Args;

fn env(pairs: &[(&str, &str)]) -> BTreeMap<String, String> {
    let to_owned = |(name, value): &(&str, &str)| ((*name).to_owned(), (*value).to_owned());
    pairs.iter().map(to_owned).collect()
}

fn args(flags: &[&str]) -> Args {
    Args::parse_from(std::iter::once(&"arustio-server").chain(flags))
}

fn with_file(text: &str) -> (tempfile::TempDir, PathBuf) {
    let dir = tempfile::tempdir().unwrap();
    let path = dir.path().join("server.toml");
    std::fs::write(&path, text).unwrap();
    (dir, path)
}

#[test]
fn flags_override_the_environment_which_overrides_the_file() {
    let (_dir, path) = with_file(
        "[server]\nlisten = '127.0.0.1:1'\ndata_dir = '/from/file'\nshutdown_grace = '7s'\n\
         [block.disk]\ncapacity = '1GiB'\n",
    );
    let flags = args(&[
        "--listen",
        "127.0.0.1:3",
        "--config",
        path.to_str().unwrap(),
    ]);
    let env = env(&[
        ("ARUSTIO_SERVER__LISTEN", "127.0.0.1:2"),
        ("ARUSTIO_SERVER__DATA_DIR", "/from/env"),
        ("ARUSTIO_METADATA__RAFT__ELECTION_TIMEOUT", "2s"),
        ("ARUSTIO_GRPC__CONNECTIONS", "20"),
        ("ARUSTIO_SERVER__ROLE", "block"),
        ("ARUSTIO_CLUSTER__METADATA", "a:1, b:2"),
        ("ARUSTIO_SERVER", "not:ours"),
        ("ARUSTIO_LOG", "debug"),
    ]);
    let LoadedConfig {
        config, sources, ..
    } = load(&flags, &env).unwrap();
    assert_eq!(config.server.listen, "127.0.0.1:3");
    assert_eq!(config.server.data_dir, Some("/from/env".into()));
    assert_eq!(config.server.shutdown_grace, Duration::from_secs(7));
    assert_eq!(config.block.disk.capacity, Some(ByteSize::gib(1)));
    assert_eq!(config.grpc.connections, 20);
    assert_eq!(
        config.metadata.raft.election_timeout,
        Duration::from_secs(2)
    );
    assert_eq!(config.server.role, [Role::Block]);
    assert_eq!(config.cluster.metadata, ["a:1", "b:2"]);
    assert_eq!(sources.of("server.listen"), "flag --listen");
    assert_eq!(
        sources.of("server.data_dir"),
        "environment ARUSTIO_SERVER__DATA_DIR"
    );
    assert!(sources.of("server.shutdown_grace").starts_with("file "));
    assert_eq!(sources.of("log.filter"), "default");
}

#[test]
fn a_file_error_gives_the_line_number_but_not_the_line() {
    let (_dir, path) = with_file("secret_access_key = 'hidden'\n");
    let flags = args(&["--config", path.to_str().unwrap()]);
    let error = load(&flags, &env(&[])).unwrap_err().to_string();
    assert!(
        error.contains("line 1") && !error.contains("hidden"),
        "{error}"
    );
}

#[test]
fn an_unknown_key_error_names_the_source_and_suggests_a_key() {
    let (_dir, path) = with_file("[server]\nlitsen = '127.0.0.1:1'\n");
    let flags = args(&["--config", path.to_str().unwrap()]);
    let error = load(&flags, &env(&[])).unwrap_err().to_string();
    assert!(error.contains("server.toml"), "{error}");
    assert!(error.contains("did you mean `listen`?"), "{error}");

    let wrong = env(&[("ARUSTIO_BLOCK__DISK__CAPCITY", "1GiB")]);
    let error = load(&args(&[]), &wrong).unwrap_err().to_string();
    assert!(error.contains("ARUSTIO_BLOCK__DISK__CAPCITY"), "{error}");
    assert!(error.contains("did you mean `capacity`?"), "{error}");
}

#[test]
fn every_source_names_a_field_that_is_not_a_setting() {
    for key in [
        "metadata.raft.tick",
        "grpc.write_buffer",
        "frames.window",
        "recovery.interval",
    ] {
        let (_dir, path) = with_file(&format!("grpc.connections = 1\n{key} = 1\n"));
        let from_file = load(&args(&["--config", path.to_str().unwrap()]), &env(&[]));
        let variable = format!("ARUSTIO_{}", key.to_uppercase().replace('.', "__"));
        let from_variable = load(&args(&[]), &env(&[(&variable, "1")]));
        for result in [from_file, from_variable] {
            let error = result.unwrap_err().to_string();
            assert!(error.contains(&format!("cannot set `{key}`")), "{error}");
        }
        let from_flag = Args::try_parse_from(["arustio-server", &format!("--{key}=1")]);
        assert!(from_flag.unwrap_err().to_string().contains(key));
    }
}

#[test]
fn an_invalid_value_error_names_the_source() {
    let wrong = env(&[("ARUSTIO_GRPC__CONNECTIONS", "many")]);
    let error = load(&args(&[]), &wrong).unwrap_err().to_string();
    assert!(error.contains("ARUSTIO_GRPC__CONNECTIONS"), "{error}");
}

#[test]
fn the_printed_config_can_be_loaded_again() {
    let flags = args(&["--listen", "127.0.0.1:0", "--role", "metadata"]);
    let home = env(&[("HOME", "/ada")]);
    let loaded = load(&flags, &home).unwrap();
    let text = print(&loaded).unwrap();
    assert!(
        text.contains("listen = \"127.0.0.1:0\"  # flag --listen"),
        "{text}"
    );
    assert!(
        text.contains("role = [\"metadata\"]  # flag --role"),
        "{text}"
    );
    assert!(text.contains("expiry = \"10s\"  # default"), "{text}");
    let (_dir, path) = with_file(&text);
    let reloaded = load(&args(&["--config", path.to_str().unwrap()]), &home).unwrap();
    assert_eq!(reloaded.config, loaded.config);
}

#[test]
fn a_joined_server_remembers_its_flags_but_not_its_token() {
    let dir = tempfile::tempdir().unwrap();
    let load_with = |flags: &str| {
        let mut all = vec!["--data-dir", dir.path().to_str().unwrap()];
        all.extend(flags.split_whitespace());
        load(&args(&all), &env(&[])).unwrap()
    };
    let first = load_with("--join node1 --token hidden --advertise node2 --role block");
    let remembered = first.to_remember().unwrap().unwrap();
    for text in [&remembered, &print(&first).unwrap(), &format!("{first:?}")] {
        assert!(!text.contains("hidden"), "{text}");
    }
    std::fs::write(dir.path().join(join::REMEMBERED_FILE), remembered).unwrap();
    let checked = load_with("").config.validate().unwrap();
    assert_eq!(checked.grpc.to_string(), "[::]:7411");
    assert_eq!(checked.advertised(checked.grpc), "node2:7411");
    assert_eq!(checked.cluster.metadata, ["node1:7411"]);
    assert_eq!(checked.settings.server.role, [Role::Block]);
    let moved = load_with("--advertise node3:80").config.validate().unwrap();
    assert_eq!(moved.grpc.to_string(), "[::]:80");
    // The remembered settings must not open an unauthenticated port to other hosts.
    load_with("--insecure").config.validate().unwrap_err();
}

#[test]
fn only_the_flag_creates_a_cluster_if_join_is_set() {
    let (dir, path) = with_file("[cluster]\ninit = true\n");
    let data = dir.path().to_str().unwrap();
    std::fs::copy(&path, dir.path().join(join::REMEMBERED_FILE)).unwrap();
    let creates_cluster = |flags: &[&str]| {
        let mut all = vec!["--data-dir", data, "--config", path.to_str().unwrap()];
        all.extend(flags);
        let variables = env(&[("ARUSTIO_CLUSTER__INIT", "true")]);
        load(&args(&all), &variables).unwrap().config.cluster.init
    };
    assert!(creates_cluster(&[]));
    assert!(!creates_cluster(&["--join", "node2"]));
    assert!(creates_cluster(&["--join", "node2", "--init"]));
}

#[test]
fn backup_secrets_are_neither_printed_nor_remembered() {
    let flags = args(&["--init"]);
    let env = env(&[
        ("ARUSTIO_BACKUP__LOCATION", "s3://bucket/backups"),
        ("ARUSTIO_BACKUP__OPTIONS__ENDPOINT", "http://minio:9000"),
        ("ARUSTIO_BACKUP__OPTIONS__SECRET_ACCESS_KEY", "hidden"),
        ("ARUSTIO_BACKUP__OPTIONS__SECRETKEY", "hidden"),
    ]);
    let loaded = load(&flags, &env).unwrap();
    assert_eq!(loaded.config.backup.options["secret_access_key"], "hidden");
    let printed = print(&loaded).unwrap();
    assert!(printed.contains("http://minio:9000"), "{printed}");
    let remembered = loaded.to_remember().unwrap().unwrap();
    assert!(!remembered.contains("backup"), "{remembered}");
    for text in [printed, format!("{loaded:?}")] {
        assert!(text.contains("s3://bucket/backups"), "{text}");
        assert!(!text.contains("hidden"), "{text}");
    }
    let error = loaded.config.backup.check().unwrap_err().to_string();
    assert!(error.starts_with("backup.options: "), "{error}");
}

#[test]
fn a_backup_location_is_a_bucket_or_an_absolute_path() {
    let check = |location: &str| {
        let config = BackupConfig {
            location: location.to_owned(),
            ..BackupConfig::default()
        };
        config.check()
    };
    for valid in ["", "/backups", "file:///backups", "s3://bucket"] {
        check(valid).unwrap();
    }
    for invalid in [
        "backups",
        "mem://backups",
        "s3://key:hidden@bucket",
        "s3://bucket/prefix?secret_access_key=hidden",
    ] {
        let error = check(invalid).unwrap_err().to_string();
        assert!(!error.contains("hidden"), "{error}");
        assert!(error.starts_with("backup.location: "), "{error}");
    }
}

#[test]
fn a_backup_location_in_the_data_directory_is_rejected() {
    let is_valid = |location| {
        let env = env(&[("ARUSTIO_BACKUP__LOCATION", location)]);
        let loaded = load(&args(&["--data-dir", "/srv/data"]), &env).unwrap();
        loaded.config.validate().is_ok()
    };
    assert!(!is_valid("/srv/data/backups") && !is_valid("file:///srv/data"));
    assert!(!is_valid("file://localhost/srv/data/backups"));
    assert!(is_valid("/srv/data-backups"));
}

#[test]
fn grpc_port_zero_makes_http_use_a_free_port_too() {
    let loaded = load(&args(&["--listen", "127.0.0.1:0"]), &env(&[])).unwrap();
    assert_eq!(loaded.config.http.listen, "127.0.0.1:0");
    let given = args(&["--listen", "127.0.0.1:0", "--http-listen", "127.0.0.1:9"]);
    let loaded = load(&given, &env(&[])).unwrap();
    assert_eq!(loaded.config.http.listen, "127.0.0.1:9");
}

#[test]
fn the_default_data_dir_depends_only_on_the_environment() {
    let data_dir = |pairs: &[(&str, &str)]| {
        let loaded = load(&args(&[]), &env(pairs)).unwrap();
        loaded.config.server.data_dir
    };
    let xdg = [("XDG_DATA_HOME", "/x"), ("HOME", "/h")];
    assert_eq!(data_dir(&xdg), Some("/x/arustio".into()));
    assert_eq!(
        data_dir(&[("HOME", "/h")]),
        Some("/h/.local/share/arustio".into())
    );
    assert_eq!(data_dir(&[]), None);
    let error = ServerConfig::default().validate().unwrap_err().to_string();
    assert!(error.contains("--data-dir"), "{error}");
}

#[test]
fn a_non_loopback_address_needs_no_further_settings() {
    let mut config = ServerConfig::ephemeral("/d");
    config.server.listen = "0.0.0.0:7411".to_owned();
    config.http.listen = "0.0.0.0:7413".to_owned();
    config.validate().unwrap();
}

#[test]
fn certificate_files_are_set_together_and_not_with_insecure() {
    let mut config = ServerConfig::ephemeral("/d");
    config.tls.cert_file = Some("/tls.crt".into());
    config.tls.key_file = Some("/tls.key".into());
    let error = config.clone().validate().unwrap_err().to_string();
    assert!(error.contains("all three files"), "{error}");
    config.tls.ca_file = Some("/ca.crt".into());
    config.clone().validate().unwrap();
    config.server.insecure = true;
    let error = config.validate().unwrap_err().to_string();
    assert!(error.contains("--insecure"), "{error}");
}

#[test]
fn a_block_only_node_requires_metadata_server_addresses() {
    let mut config = ServerConfig::ephemeral("/d");
    config.server.role = vec![Role::Block];
    let error = config.validate().unwrap_err().to_string();
    assert!(error.contains("--metadata"), "{error}");
}

#[test]
fn the_sample_file_names_every_setting_with_its_default() {
    let path = concat!(env!("CARGO_MANIFEST_DIR"), "/../../deploy/server.toml");
    let text = std::fs::read_to_string(path).unwrap();
    let sample: ServerConfig = toml::from_str(&text).unwrap();
    assert_eq!(sample, ServerConfig::default());
    // Settings without a fixed default must still appear in the file, commented out.
    let uncommented = text
        .lines()
        .map(|line| line.strip_prefix("# ").unwrap_or(line));
    let has_line = |key: &str| uncommented.clone().any(|line| line.starts_with(key));
    let given = toml::Table::try_from(ServerConfig::default()).unwrap();
    let mut tables = vec![given];
    while let Some(table) = tables.pop() {
        for (key, value) in table {
            match value {
                toml::Value::Table(inner) => tables.push(inner),
                _ => assert!(has_line(&format!("{key} = ")), "{key} is missing"),
            }
        }
    }
    for unset in [
        "advertise = ",
        "data_dir = ",
        "capacity = ",
        "member = ",
        "key_file = ",
    ] {
        assert!(has_line(unset), "{unset} is missing");
    }
}

#[test]
fn the_frames_address_defaults_to_the_grpc_port_plus_one() {
    let checked = |flags: &[&str]| {
        let all = [&["--data-dir", "/tmp"], flags].concat();
        let config = load(&args(&all), &env(&[])).unwrap().config;
        config.validate()
    };
    let frames_addresses = |flags: &[&str]| {
        let checked = checked(flags).unwrap();
        let address = checked.frames?;
        Some((address.to_string(), checked.advertised_frames(address)))
    };
    let same = |address: &str| Some((address.to_owned(), address.to_owned()));
    assert_eq!(frames_addresses(&[]), same("127.0.0.1:7412"));
    assert_eq!(
        frames_addresses(&["--listen", "127.0.0.1:9000"]),
        same("127.0.0.1:9001")
    );
    assert_eq!(
        frames_addresses(&["--listen", "127.0.0.1:0"]),
        same("127.0.0.1:0")
    );
    assert_eq!(
        frames_addresses(&[
            "--frames-listen",
            "127.0.0.1:5",
            "--advertise",
            "node1:7411"
        ]),
        same("127.0.0.1:5")
    );
    let wildcard = [
        "--insecure",
        "--listen",
        "0.0.0.0:7411",
        "--advertise",
        "node1:80",
    ];
    let expected = ("0.0.0.0:7412".to_owned(), "node1:7412".to_owned());
    assert_eq!(frames_addresses(&wildcard), Some(expected));
    assert_eq!(frames_addresses(&["--role", "metadata"]), None);
    let no_port_error = checked(&["--listen", "127.0.0.1:65535"]).unwrap_err();
    assert!(
        no_port_error.to_string().contains("--frames-listen"),
        "{no_port_error}"
    );
    let separate = checked(&["--frames-listen", "0.0.0.0:7412"]).unwrap();
    assert_eq!(separate.frames.unwrap().to_string(), "0.0.0.0:7412");
}

#[test]
fn a_block_node_on_all_interfaces_advertises_its_route_to_the_metadata_servers() {
    let validate = |flags: &[&str]| {
        let shared = [
            "--data-dir",
            "/tmp",
            "--insecure",
            "--listen",
            "0.0.0.0:7411",
        ];
        let config = load(&args(&[&shared, flags].concat()), &env(&[]))
            .unwrap()
            .config;
        config.validate()
    };
    let advertised = |flags: &[&str]| {
        let checked = validate(&[&["--role", "block"], flags].concat()).unwrap();
        let frames = checked.advertised_frames(checked.frames.unwrap());
        [checked.advertised(checked.grpc), frames]
    };
    let detected = ["127.0.0.1:7411", "127.0.0.1:7412"];
    assert_eq!(advertised(&["--members", "1=127.0.0.1:9"]), detected);
    assert_eq!(advertised(&["--metadata", "127.0.0.1:9"]), detected);
    let explicit = ["--members", "1=127.0.0.1:9", "--advertise", "cache1:7411"];
    assert_eq!(advertised(&explicit), ["cache1:7411", "cache1:7412"]);
    // An IPv4 listener has no usable address on an IPv6 route.
    let error = validate(&["--role", "block", "--metadata", "[::1]:9"]).unwrap_err();
    assert!(error.to_string().contains("--advertise"), "{error}");
    // The address of a new metadata server is replicated, so it must be explicit.
    let error = validate(&["--member", "4", "--members", "1=127.0.0.1:9"]).unwrap_err();
    assert!(error.to_string().contains("--advertise"), "{error}");
}

#[test]
fn a_long_data_dir_path_moves_the_socket_to_the_runtime_dir() {
    let long = format!("/{}", "a".repeat(100));
    let flags = args(&["--data-dir", &long]);
    let runtime_env = env(&[("XDG_RUNTIME_DIR", "/run/user/1")]);
    let socket = load(&flags, &runtime_env)
        .unwrap()
        .config
        .frames
        .socket
        .unwrap();
    let text = socket.to_str().unwrap();
    assert!(
        text.starts_with("/run/user/1/arustio-") && text.ends_with(".sock"),
        "{text}"
    );
    assert_eq!(load(&flags, &env(&[])).unwrap().config.frames.socket, None);
    let short = args(&["--data-dir", "/data"]);
    assert_eq!(
        load(&short, &runtime_env).unwrap().config.frames.socket,
        None
    );
}

#[test]
fn an_azure_entry_of_allowed_stores_needs_its_account() {
    let parse = |store: &str| {
        let allowed_stores = vec![store.to_owned()];
        IdentityConfig { allowed_stores }.parsed_stores()
    };
    assert!(parse("az://container@account").is_ok());
    let error = parse("az://container").unwrap_err().to_string();
    assert!(error.contains("az://CONTAINER@ACCOUNT"), "{error}");
}

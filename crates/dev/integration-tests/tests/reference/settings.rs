//! The references of the server and client settings.
//!
//! Types and descriptions come from the source of the settings structs, and defaults from their
//! `Default` implementations. The keys are checked against those that serde accepts.

use arustio_client::ClientConfig;
use arustio_server::ServerConfig;
use serde::Serialize;
use serde::de::DeserializeOwned;
use serde_json::{Value, json};

use crate::reference::page::{Page, code_list, workspace};
use crate::reference::source;

const FORMATS: &str = "A duration is a string such as `\"500ms\"`, `\"30s\"` or `\"1h\"`, and a size is a \
    string such as `\"64KiB\"` or `\"10GiB\"`. Units and keywords may have any letter case, \
    except that `M` is not a unit of time. A path may start with `~/`, and an address may omit its \
    default port. An unknown key is an error.\n\n\
    Files with settings, tokens, secrets, keys or certificates are UTF-8, or UTF-16 with a byte order \
    mark, and have at most 1 MiB.";

#[test]
fn server_settings_page_is_up_to_date() {
    let mut page = Page::new("Server settings");
    page.block(
        "`arustio-server` reads one TOML file: the one that `--config` or `ARUSTIO_CONFIG` names, or \
         else the first that exists of `$XDG_CONFIG_HOME/arustio/server.toml` (by default \
         `~/.config/arustio/server.toml`) and `/etc/arustio/server.toml`.",
    );
    page.block(
        "[Flags](cli.md#arustio-server) override the environment, which overrides the file. Every \
         key has an environment variable, with two underscores for each dot: `block.disk.min_free` \
         is `ARUSTIO_BLOCK__DISK__MIN_FREE`. `arustio-server --print-config` shows the effective \
         settings and the source of each. A server that was started with `--init` or `--join` \
         stores its role and addresses in `remembered.toml` in its data directory, and uses them \
         where no other source sets them.",
    );
    page.block(FORMATS);
    let source = source::read(&[
        "arustio-server/src/config.rs",
        "arustio-server/src/config/cluster.rs",
        "arustio-server/src/config/console.rs",
        "arustio-server/src/config/s3.rs",
        "arustio-service/src/config.rs",
        "arustio-block-service/src/config.rs",
        "arustio-meta-service/src/config.rs",
        "arustio-meta-service/src/config/backup.rs",
        "arustio-meta-service/src/config/oidc.rs",
        "arustio-block/src/config.rs",
        "arustio-meta/src/config.rs",
    ]);
    describe::<ServerConfig>(&mut page, &source, "ServerConfig", &[], "");
    page.check("server-settings.md");
}

#[test]
fn client_settings_page_is_up_to_date() {
    let mut page = Page::new("Client settings");
    page.block(
        "`arustio`, including a FUSE mount, reads one TOML file: the one that `--config` or \
         `ARUSTIO_CONFIG` names, or else the first that exists of \
         `$XDG_CONFIG_HOME/arustio/config.toml` (by default `~/.config/arustio/config.toml`) and \
         `/etc/arustio/config.toml`.",
    );
    page.block(
        "Flags override the environment, which overrides the file. The variables are \
         `ARUSTIO_SERVER`, `ARUSTIO_TOKEN`, `ARUSTIO_TOKEN_FILE` and `ARUSTIO_CA`, and the flags are \
         `--server` and `--token-file`. The address and token from `arustio login` apply if none of \
         these sets one. `arustio --print-config` shows the \
         effective settings. `arustio fs` and FUSE mounts limit `local.bytes` to 32MiB, and a FUSE \
         mount derives `request_timeout`, `pending_wait`, `store_timeout` and `busy_timeout` from \
         [`-o timeout`](mount-options.md#fuse-options).",
    );
    page.block(FORMATS);
    let source = source::read(&["arustio-client-core/src/config.rs"]);
    describe::<ClientConfig>(&mut page, &source, "ClientConfig", &[], "");
    page.check("client-settings.md");
}

#[test]
fn there_are_at_most_90_settings() {
    let count = |page: &str| {
        let text = std::fs::read_to_string(workspace().join("docs/reference").join(page)).unwrap();
        text.lines().filter(|line| line.starts_with("| `")).count()
    };
    let total = count("server-settings.md") + count("client-settings.md");
    assert!(total <= 90, "{total} settings; replace one with a constant");
}

/// A field of a settings struct.
struct Field<'a> {
    key: &'a str,
    rust_type: &'a str,
    doc: String,
}

/// Returns the fields of the struct `name`, or `None` if `source` has no such struct.
fn fields<'a>(source: &'a str, name: &str) -> Option<Vec<Field<'a>>> {
    let lines = source::documented_lines(source, &format!("pub struct {name} {{"))?;
    let fields = lines.into_iter().map(|(line, doc)| {
        let line = line.trim_start_matches("pub ").trim_end_matches(',');
        let (key, rust_type) = line.split_once(": ").unwrap();
        Field {
            key,
            rust_type,
            doc,
        }
    });
    Some(fields.collect())
}

/// Appends the documentation of one configuration section and its subsections to `page`. `path`
/// locates the section within the settings type `T`, and `name` is the name of the section's struct
/// in `source`.
fn describe<T: Default + Serialize + DeserializeOwned>(
    page: &mut Page,
    source: &str,
    name: &str,
    path: &[&str],
    doc: &str,
) {
    let all = fields(source, name).unwrap();
    let keys: Vec<_> = all.iter().map(|field| field.key).collect();
    assert_eq!(
        keys,
        accepted_keys::<T>(path),
        "every key of {name} needs a doc comment"
    );
    let is_section = |field: &&Field<'_>| fields(source, field.rust_type).is_some();
    let (sections, values): (Vec<_>, Vec<_>) = all.iter().partition(is_section);
    if !path.is_empty() && !values.is_empty() {
        page.block(format!("## `[{}]`", path.join(".")));
        page.block(doc);
    }
    let defaults = serde_json::to_value(T::default()).unwrap();
    let defaults = path.iter().fold(&defaults, |section, key| &section[key]);
    let rows = values.iter().map(|field| {
        let (default, mut doc) = match &defaults[field.key] {
            Value::Null => ("not set".to_owned(), field.doc.clone()),
            value => (code_list([value]), without_default(&field.doc)),
        };
        let element = type_argument(field.rust_type, "Vec").and_then(|name| fields(source, name));
        for inner in element.unwrap_or_default() {
            doc += &format!(
                "\n`{}` ({}): {}",
                inner.key,
                type_name(source, inner.rust_type),
                inner.doc
            );
        }
        let key = [path, &[field.key]].concat().join(".");
        [
            code_list([key]),
            type_name(source, field.rust_type),
            default,
            doc,
        ]
    });
    page.table(["Key", "Type", "Default", "Description"], rows);
    for section in sections {
        let path = [path, &[section.key]].concat();
        describe::<T>(page, source, section.rust_type, &path, &section.doc);
    }
}

/// Returns the keys that the settings type `T` accepts in the section at `path`. They are parsed
/// from serde's error message for an unknown key, because serializing the defaults would omit the
/// unset keys.
fn accepted_keys<T: DeserializeOwned>(path: &[&str]) -> Vec<String> {
    let probe = path
        .iter()
        .rfold(json!({"?": 0}), |inner, key| json!({*key: inner}));
    let error = serde_json::from_value::<T>(probe)
        .err()
        .unwrap()
        .to_string();
    error
        .split('`')
        .skip(3)
        .step_by(2)
        .map(str::to_owned)
        .collect()
}

/// Removes the sentence `Default: ...`, because the table has a column for the actual default.
fn without_default(doc: &str) -> String {
    let sentences = doc
        .split_inclusive(". ")
        .filter(|text| !text.starts_with("Default: "));
    sentences.collect::<String>().trim_end().to_owned()
}

/// Returns `T` if `rust_type` is `wrapper<T>`.
fn type_argument<'a>(rust_type: &'a str, wrapper: &str) -> Option<&'a str> {
    rust_type
        .strip_prefix(wrapper)?
        .strip_prefix('<')?
        .strip_suffix('>')
}

/// Describes a Rust type in the terms of the configuration file.
fn type_name(source: &str, rust_type: &str) -> String {
    if let Some(inner) = type_argument(rust_type, "Option") {
        return type_name(source, inner);
    }
    if let Some(inner) = type_argument(rust_type, "Vec") {
        return format!("list ({})", type_name(source, inner));
    }
    if let Some(variants) = source::documented_lines(source, &format!("pub enum {rust_type} {{")) {
        return code_list(
            variants
                .iter()
                .map(|(line, _)| kebab_case(line.trim_end_matches(','))),
        );
    }
    let name = match rust_type {
        "bool" => "boolean",
        "u32" | "u64" | "usize" => "integer",
        "String" | "JoinTokenText" | "SecretToken" => "string",
        "PathBuf" => "path",
        "Duration" => "duration",
        "ByteSize" => "size",
        other => {
            let is_table = other.starts_with("BTreeMap<") || fields(source, other).is_some();
            assert!(
                is_table,
                "add the type {other} here, or its file to the list of sources"
            );
            "table"
        }
    };
    name.to_owned()
}

fn kebab_case(variant: &str) -> String {
    let mut text = String::new();
    for letter in variant.chars() {
        if letter.is_uppercase() && !text.is_empty() {
            text.push('-');
        }
        text.push(letter.to_ascii_lowercase());
    }
    text
}

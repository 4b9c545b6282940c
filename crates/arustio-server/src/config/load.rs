//! Loads settings from the configuration file, the environment and the command-line flags.
//!
//! Each source is parsed into a TOML table and validated separately, so that an error can name its
//! source. The tables are then merged.

use std::collections::BTreeMap;
use std::path::{Path, PathBuf};

use arustio_block_service::config::{MAX_SOCKET_PATH_BYTES, SOCKET_NAME};
use arustio_service::error::ServerError;
use arustio_types::input::expand_home;
use arustio_types::{settings, user_file};
use serde::Serialize;
use toml::{Table, Value};

use super::join::{self, REMEMBERED_FILE, REMEMBERED_KEYS};
use super::{ServerConfig, invalid_setting};
use crate::config::args::Args;

/// Prefix of the environment variables that hold settings. The rest of the name must contain a
/// double underscore.
const PREFIX: &str = "ARUSTIO_";

/// The prefix of the source that `--print-config` shows for a setting that was remembered in the
/// data directory.
const REMEMBERED: &str = "remembered in";
/// The source that `--print-config` shows for a default that depends on `cluster.init` or
/// `cluster.join`.
const CLUSTER_DEFAULT: &str = "default with --init or --join";

/// The merged settings, with the source of each one.
#[derive(Debug, Clone)]
pub struct LoadedConfig {
    /// The merged settings, not yet validated.
    pub config: ServerConfig,
    /// The file, environment variable or flag that provided each setting.
    pub sources: Sources,
}

impl LoadedConfig {
    /// Returns whether `cluster.init` is set for this start, and not only remembered.
    pub(crate) fn is_init_requested(&self) -> bool {
        self.config.cluster.init && !self.sources.of("cluster.init").starts_with(REMEMBERED)
    }

    /// Returns the settings that a later start without flags needs, as TOML. Returns `None` unless
    /// the server creates or joins a cluster.
    pub(crate) fn to_remember(&self) -> Result<Option<String>, ServerError> {
        let mut config = self.config.clone();
        if !config.cluster.uses_tokens() {
            return Ok(None);
        }
        let key_file = config.cluster.key_file.take();
        config.cluster.key_file = key_file.map(|path| std::path::absolute(&path).unwrap_or(path));
        let all = Table::try_from(&config).map_err(ServerError::start("remember the settings"))?;
        let mut table = Table::new();
        for (key, value) in flatten(&all, "") {
            let source = self.sources.of(&key);
            let is_transient = !source.starts_with("default") && !source.starts_with("file ");
            if is_transient && REMEMBERED_KEYS.contains(&key.as_str()) {
                let keys: Vec<String> = key.split('.').map(str::to_owned).collect();
                merge_into(&mut table, nested_table(&keys, value));
            }
        }
        Ok(Some(format!(
            "# Written by arustio-server. Flags, the environment and server.toml override it.\n{table}"
        )))
    }
}

/// The source of each setting, by dotted key. A setting without an entry has its default value.
#[derive(Debug, Clone, Default)]
pub struct Sources(pub(super) BTreeMap<String, String>);

impl Sources {
    /// Returns the source of the setting `key`, such as `flag --listen` or `default`.
    pub fn of(&self, key: &str) -> &str {
        self.0.get(key).map_or("default", String::as_str)
    }
}

/// Loads settings from the configuration file, the environment and the flags. Later sources
/// override earlier ones.
///
/// # Errors
///
/// Fails if the file cannot be read or parsed, or if any source has an unknown key or a value of
/// the wrong type.
pub fn load(args: &Args, env: &BTreeMap<String, String>) -> Result<LoadedConfig, ServerError> {
    let mut sources = Sources::default();
    let mut merged = Table::new();
    if let Some(path) = find_config_file(args, env) {
        let table = read_file(&path)?;
        record_source(&mut sources, &table, &format!("file {}", path.display()));
        merge_into(&mut merged, table);
    }
    for (name, table) in from_env(env)? {
        record_source(&mut sources, &table, &format!("environment {name}"));
        merge_into(&mut merged, table);
    }
    for (flag, table) in from_args(args)? {
        record_source(&mut sources, &table, &format!("flag {flag}"));
        merge_into(&mut merged, table);
    }
    let given = deserialize(&merged, "the merged settings")?;
    let mut all = read_remembered(&given, env, &mut sources)?;
    merge_into(&mut all, merged);
    let mut config = deserialize(&all, "the merged settings")?;
    if !config.cluster.join.is_empty() && !args.init {
        // A setting that was left behind must not create a second cluster after a disk is lost.
        config.cluster.init = false;
        sources.0.remove("cluster.init");
    }
    use_cluster_defaults(&mut config, &mut sources);
    use_free_http_port(&mut config, &mut sources);
    if config.server.data_dir.is_none() {
        config.server.data_dir = default_data_dir(env);
    }
    check_no_data_under_tilde(&config)?;
    if config.frames.socket.is_none() {
        config.frames.socket = short_socket_path(&config, env);
    }
    Ok(LoadedConfig { config, sources })
}

/// Fails if the data directory is new, and a server has stored data under the same path with a literal
/// `~` for the home directory. This one would create an empty cluster next to it.
fn check_no_data_under_tilde(config: &ServerConfig) -> Result<(), ServerError> {
    let dir = config.server.data_dir.as_deref().unwrap_or(Path::new(""));
    let literal = dir
        .strip_prefix(expand_home("~"))
        .map(|rest| Path::new("./~").join(rest));
    let has_data = |dir: &Path| dir.join("node.json").exists();
    match literal {
        Ok(literal) if has_data(&literal) && !has_data(dir) => {
            let (from, to) = (literal.display(), dir.display());
            let reason = format!("the server's data is in {from}; move that directory to {to}");
            Err(invalid_setting("server.data_dir", reason))
        }
        _ => Ok(()),
    }
}

/// Returns the settings that are remembered in the data directory, and records the source of those
/// that the `given` settings do not override.
fn read_remembered(
    given: &ServerConfig,
    env: &BTreeMap<String, String>,
    sources: &mut Sources,
) -> Result<Table, ServerError> {
    let dir = given.server.data_dir.clone();
    let path = dir
        .or_else(|| default_data_dir(env))
        .map(|dir| dir.join(REMEMBERED_FILE));
    let Some(path) = path.filter(|path| path.is_file()) else {
        return Ok(Table::new());
    };
    let table = read_file(&path)?;
    for (key, _) in flatten(&table, "") {
        let source = format!("{REMEMBERED} {}", path.display());
        sources.0.entry(key).or_insert(source);
    }
    Ok(table)
}

/// Sets the listen addresses of a server that creates or joins a cluster, unless they are given.
fn use_cluster_defaults(config: &mut ServerConfig, sources: &mut Sources) {
    if !config.cluster.uses_tokens() {
        return;
    }
    let mut set_default = |key: &str, setting: &mut String, address: std::net::SocketAddr| {
        if sources.of(key) == "default" {
            *setting = address.to_string();
            sources.0.insert(key.to_owned(), CLUSTER_DEFAULT.to_owned());
        }
    };
    let listen = join::default_listen(config.server.advertise.as_deref());
    set_default("server.listen", &mut config.server.listen, listen);
    if let Some(http) = join::default_http(&config.server.listen) {
        set_default("http.listen", &mut config.http.listen, http);
    }
}

/// Returns the file given with `--config`, or else the first default configuration file that
/// exists.
fn find_config_file(args: &Args, env: &BTreeMap<String, String>) -> Option<PathBuf> {
    if args.config.is_some() {
        return args.config.clone();
    }
    let home = env.get("HOME").map(Path::new);
    let own = xdg_dir(env, "XDG_CONFIG_HOME", ".config").map(|dir| dir.join("arustio/server.toml"));
    let system = || Some(PathBuf::from("/etc/arustio/server.toml")).filter(|path| path.is_file());
    own.filter(|path| !user_file::is_absent(path, home))
        .or_else(system)
}

fn xdg_dir(env: &BTreeMap<String, String>, xdg: &str, home_relative: &str) -> Option<PathBuf> {
    let given = |name: &str| env.get(name).filter(|value| value.starts_with('/'));
    given(xdg)
        .map(PathBuf::from)
        .or_else(|| given("HOME").map(|home| Path::new(home).join(home_relative)))
}

fn default_data_dir(env: &BTreeMap<String, String>) -> Option<PathBuf> {
    xdg_dir(env, "XDG_DATA_HOME", ".local/share").map(|dir| dir.join("arustio"))
}

/// Returns a socket path in `XDG_RUNTIME_DIR` if the path in the data directory would be too long
/// for a UNIX socket. Returns `None` if it fits or the variable is not set.
fn short_socket_path(config: &ServerConfig, env: &BTreeMap<String, String>) -> Option<PathBuf> {
    let dir = config.server.data_dir.as_ref()?.as_os_str();
    if dir.len() + 1 + SOCKET_NAME.len() <= MAX_SOCKET_PATH_BYTES {
        return None;
    }
    let runtime = env.get("XDG_RUNTIME_DIR").filter(|v| v.starts_with('/'))?;
    let hash = crc32c::crc32c(dir.as_encoded_bytes());
    Some(Path::new(runtime).join(format!("arustio-{hash:08x}.sock")))
}

/// Makes HTTP listen on a free port too if gRPC uses port 0 and `http.listen` is not set.
fn use_free_http_port(config: &mut ServerConfig, sources: &mut Sources) {
    let key = "http.listen";
    if config.server.listen.ends_with(":0") && sources.of(key) == "default" {
        config.http.listen = "127.0.0.1:0".to_owned();
        let origin = sources.of("server.listen").to_owned();
        sources.0.insert(key.to_owned(), origin);
    }
}

fn read_file(path: &Path) -> Result<Table, ServerError> {
    let file_error = |reason: String| ServerError::ConfigFile {
        path: path.to_owned(),
        reason,
    };
    let text = user_file::read(path).map_err(|error| file_error(error.cause.to_string()))?;
    let (_, table) = settings::parse::<ServerConfig>(&text).map_err(file_error)?;
    Ok(table)
}

/// Parses the configuration variables in `env`. Returns a separate table for each variable name, so
/// that an error can name the variable.
fn from_env(env: &BTreeMap<String, String>) -> Result<Vec<(String, Table)>, ServerError> {
    let mut found = Vec::new();
    for (name, text) in env {
        let Some(key) = name.strip_prefix(PREFIX).filter(|key| key.contains("__")) else {
            continue;
        };
        let keys: Vec<String> = key.split("__").map(str::to_ascii_lowercase).collect();
        let table = parse_setting(&keys, text);
        deserialize(&table, &format!("environment variable {name}"))?;
        found.push((name.clone(), table));
    }
    Ok(found)
}

/// Parses `text` as the value of the setting at the path `keys`. Tries a TOML value, a
/// comma-separated list and a plain string, and uses the first that the setting accepts.
fn parse_setting(keys: &[String], text: &str) -> Table {
    let candidates = [
        parse_toml_value(text),
        parse_list(text),
        Value::String(text.to_owned()),
    ];
    let tables = candidates.map(|value| nested_table(keys, value));
    let is_valid = |table: &&Table| deserialize(table, "").is_ok();
    let last = tables.last().cloned().unwrap_or_default();
    tables.iter().find(is_valid).cloned().unwrap_or(last)
}

/// Parses `text` as a TOML value (such as a number, boolean or array), falling back to a string.
fn parse_toml_value(text: &str) -> Value {
    let parsed: Option<Table> = format!("value = {text}").parse().ok();
    let value = parsed.and_then(|mut table| table.remove("value"));
    value.unwrap_or_else(|| Value::String(text.to_owned()))
}

fn parse_list(text: &str) -> Value {
    let items = text
        .split(',')
        .map(|item| Value::String(item.trim().to_owned()));
    Value::Array(items.collect())
}

fn nested_table(keys: &[String], value: Value) -> Table {
    let Some((first, rest)) = keys.split_first() else {
        return Table::new();
    };
    let value = if rest.is_empty() {
        value
    } else {
        Value::Table(nested_table(rest, value))
    };
    Table::from_iter([(first.clone(), value)])
}

fn from_args(args: &Args) -> Result<Vec<(&'static str, Table)>, ServerError> {
    let role = serialize_flag(&args.role)?;
    let data_dir = path_value("server.data_dir", args.data_dir.as_deref())?;
    let member = args.member.map(number).transpose()?;
    let key_file = path_value("cluster.key_file", args.key_file.as_deref())?;
    let insecure = args.insecure.then_some(Value::Boolean(true));
    let log_format = serialize_flag(&args.log_format)?;
    let token = args.token.as_ref().map(|token| token.0.clone().into());
    let token_file = path_value("cluster.token_file", args.token_file.as_deref())?;
    let given = [
        ("--init", "cluster.init", args.init.then_some(true.into())),
        ("--join", "cluster.join", flag_value(&args.join)),
        ("--token", "cluster.token", token),
        ("--token-file", "cluster.token_file", token_file),
        ("--role", "server.role", role),
        ("--data-dir", "server.data_dir", data_dir),
        ("--listen", "server.listen", flag_value(&args.listen)),
        (
            "--frames-listen",
            "frames.listen",
            flag_value(&args.frames_listen),
        ),
        (
            "--http-listen",
            "http.listen",
            flag_value(&args.http_listen),
        ),
        ("--s3-listen", "s3.listen", flag_value(&args.s3_listen)),
        (
            "--advertise",
            "server.advertise",
            flag_value(&args.advertise),
        ),
        ("--metadata", "cluster.metadata", flag_value(&args.metadata)),
        ("--member", "cluster.member", member),
        ("--members", "cluster.members", flag_value(&args.members)),
        ("--key-file", "cluster.key_file", key_file),
        ("--insecure", "server.insecure", insecure),
        ("--log-format", "log.format", log_format),
    ];
    let tables = given.into_iter().filter_map(|(flag, key, value)| {
        let keys: Vec<String> = key.split('.').map(str::to_owned).collect();
        value.map(|value| (flag, nested_table(&keys, value)))
    });
    Ok(tables.collect())
}

/// Converts an optional flag that holds a string or a list of strings to a TOML value.
fn flag_value<T: Clone + Into<Value>>(given: &Option<T>) -> Option<Value> {
    given.clone().map(Into::into)
}

/// Serializes an optional flag whose values are spelled the same on the command line and in the
/// configuration file.
fn serialize_flag<T: Serialize>(given: &Option<T>) -> Result<Option<Value>, ServerError> {
    let value = given.as_ref().map(Value::try_from).transpose();
    value.map_err(|error| invalid_setting("the command line", error.to_string()))
}

fn path_value(setting: &'static str, path: Option<&Path>) -> Result<Option<Value>, ServerError> {
    let Some(path) = path else { return Ok(None) };
    let not_utf8 = || invalid_setting(setting, format!("{} is not valid UTF-8", path.display()));
    Ok(Some(path.to_str().ok_or_else(not_utf8)?.into()))
}

/// Converts a member ID to a TOML integer. Fails above `i64::MAX`, because TOML integers are
/// signed.
fn number(number: u64) -> Result<Value, ServerError> {
    let too_large = |_| invalid_setting("cluster.member", format!("{number} is too large"));
    i64::try_from(number).map(Value::Integer).map_err(too_large)
}

fn deserialize(table: &Table, source: &str) -> Result<ServerConfig, ServerError> {
    settings::from_table(table).map_err(|reason| ServerError::Setting {
        setting: source.to_owned(),
        reason,
    })
}

fn merge_into(base: &mut Table, overrides: Table) {
    for (key, value) in overrides {
        match (base.get_mut(&key), value) {
            (Some(Value::Table(base)), Value::Table(overrides)) => merge_into(base, overrides),
            (_, value) => {
                base.insert(key, value);
            }
        }
    }
}

fn record_source(sources: &mut Sources, table: &Table, source: &str) {
    for (key, _) in flatten(table, "") {
        sources.0.insert(key, source.to_owned());
    }
}

/// Returns every value in `table` with its dotted key, prefixed with `prefix`.
pub(super) fn flatten(table: &Table, prefix: &str) -> Vec<(String, Value)> {
    let mut found = Vec::new();
    for (key, value) in table {
        let key = if prefix.is_empty() {
            key.clone()
        } else {
            format!("{prefix}.{key}")
        };
        match value {
            Value::Table(inner) => found.extend(flatten(inner, &key)),
            value => found.push((key, value.clone())),
        }
    }
    found
}

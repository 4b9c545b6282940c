//! Formats results as text or JSON.
//!
//! Results go to stdout and everything else to stderr. Paths are printed as UTF-8 regardless of the
//! locale. In text, only control characters are escaped; JSON uses its own escaping.

use std::io::{self, BufWriter, Stdout, Write};
use std::path::Path;
use std::time::Duration;

use arustio_client::FsError;
use arustio_tree::local::local_error;
use arustio_types::ErrorKind;
use arustio_types::meta::mount::MountEntry;
use arustio_types::meta::status::{FileKind, FileStatus};
use arustio_types::text;
use arustio_types::{ByteSize, FsPath, Timestamp};
use chrono::{DateTime, Local, Utc};
use serde_json::{Map, Value, json};

/// The persistence state of every file, because a write succeeds only once the store has its data.
const PERSISTENCE_STATE: &str = "PERSISTED";

/// A buffered writer for results on stdout, which records whether the format is text or JSON.
#[derive(Debug)]
pub(crate) struct Output {
    out: BufWriter<Stdout>,
    json: bool,
}

impl Output {
    /// Creates a writer to stdout. `json` selects JSON output instead of text.
    pub(crate) fn new(json: bool) -> Self {
        Self {
            out: BufWriter::with_capacity(64 << 10, io::stdout()),
            json,
        }
    }

    /// Returns `true` if results should be printed as JSON.
    pub(crate) fn is_json(&self) -> bool {
        self.json
    }

    /// Writes `text` followed by a newline.
    pub(crate) fn line(&mut self, text: &str) -> Result<(), FsError> {
        self.bytes(text.as_bytes())?;
        self.bytes(b"\n")
    }

    /// Writes a line with only the entry's path, relative to `base` if possible. Directories get a
    /// trailing slash.
    pub(crate) fn name(
        &mut self,
        status: &FileStatus,
        base: Option<&FsPath>,
    ) -> Result<(), FsError> {
        let (name, slash) = name_of(status, base);
        self.bytes(text::printable(name).as_bytes())?;
        self.bytes(slash.as_bytes())?;
        self.bytes(b"\n")
    }

    /// Writes a JSON value on one line.
    pub(crate) fn object(&mut self, value: &Value) -> Result<(), FsError> {
        self.line(&value.to_string())
    }

    /// Prints a result: `object` with `--json`, and otherwise the line `text`.
    pub(crate) fn result(&mut self, object: &Value, text: &str) -> Result<(), FsError> {
        if self.json {
            self.object(object)
        } else {
            self.line(text)
        }
    }

    /// Prints each of `lines`.
    pub(crate) fn lines(&mut self, lines: Vec<String>) -> Result<(), FsError> {
        lines.into_iter().try_for_each(|line| self.line(&line))
    }

    /// Writes raw bytes without escaping.
    pub(crate) fn bytes(&mut self, bytes: &[u8]) -> Result<(), FsError> {
        self.out.write_all(bytes).map_err(|e| stdout_error(&e))
    }

    /// Flushes buffered output to stdout.
    pub(crate) fn flush(&mut self) -> Result<(), FsError> {
        self.out.flush().map_err(|e| stdout_error(&e))
    }

    /// The message of the error that is returned when stdout is a broken pipe.
    pub(crate) const CLOSED: &'static str = "standard output was closed";
}

fn stdout_error(error: &io::Error) -> FsError {
    if error.kind() == io::ErrorKind::BrokenPipe {
        return FsError::new(ErrorKind::Internal, Output::CLOSED);
    }
    local_error("write to", Path::new("standard output"), error)
}

/// Escapes control characters, so that a file name cannot inject terminal escape sequences.
pub(crate) fn printable(name: &str) -> String {
    text::printable(name).into_owned()
}

/// Formats an error for the terminal. Of advice in the form ``(library: `force`, CLI: --force)``,
/// only `(--force)` remains.
pub(crate) fn error_line(error: &FsError) -> String {
    let mut text = error.to_string();
    if let Some(start) = text.rfind("(library: `")
        && let Some((library, _)) = text[start..].split_once("`, CLI: ")
    {
        let end = start + library.len() + "`, CLI: ".len();
        text.replace_range(start..end, "(");
    }
    format!("error[{}]: {text}", error.kind())
}

/// Formats a count with its noun, such as `1 file` or `2 files`.
pub(crate) fn counted(count: u64, noun: &str) -> String {
    match count {
        1 => format!("1 {noun}"),
        count => format!("{count} {noun}s"),
    }
}

/// Formats a size with a binary unit if `human` is set, and as an exact number of bytes otherwise.
pub(crate) fn size(bytes: u64, human: bool) -> String {
    if human {
        ByteSize(bytes).human()
    } else {
        bytes.to_string()
    }
}

/// Formats a timestamp as `YYYY-MM-DD HH:MM:SS` in the local time zone.
pub(crate) fn local_time(time: Timestamp) -> String {
    match DateTime::<Utc>::from_timestamp_millis(time.millis()) {
        Some(utc) => utc
            .with_timezone(&Local)
            .format("%Y-%m-%d %H:%M:%S")
            .to_string(),
        None => "-".to_owned(),
    }
}

/// Formats a timestamp as RFC 3339 in UTC, for JSON output.
pub(crate) fn rfc3339(time: Timestamp) -> String {
    match DateTime::<Utc>::from_timestamp_millis(time.millis()) {
        Some(utc) => utc.to_rfc3339_opts(chrono::SecondsFormat::Millis, true),
        None => time.millis().to_string(),
    }
}

/// Formats a duration in one coarse unit, such as `5s`, `3m`, `2h` or `4d`.
pub(crate) fn age(age: Duration) -> String {
    let seconds = age.as_secs();
    match seconds {
        0..=119 => format!("{seconds}s"),
        120..=7_199 => format!("{}m", seconds / 60),
        7_200..=172_799 => format!("{}h", seconds / 3_600),
        _ => format!("{}d", seconds / 86_400),
    }
}

/// Formats the entry's type and permission bits as `ls -l` does, such as `drwxr-xr-x`.
pub(crate) fn mode(status: &FileStatus) -> String {
    let kind = match status.kind {
        FileKind::Directory => 'd',
        FileKind::File if status.is_link() => 'l',
        FileKind::File => '-',
    };
    kind.to_string() + &permissions(status.mode)
}

fn permissions(bits: u32) -> String {
    let mut text = String::with_capacity(9);
    for shift in [6, 3, 0] {
        let triple = bits >> shift;
        text.push(if triple & 4 != 0 { 'r' } else { '-' });
        text.push(if triple & 2 != 0 { 'w' } else { '-' });
        text.push(if triple & 1 != 0 { 'x' } else { '-' });
    }
    text
}

/// Formats the cached share of a file as a percentage, or as `-` if it is unknown.
pub(crate) fn percent(cached: Option<u64>, size: u64) -> String {
    match cached {
        None => "-".to_owned(),
        Some(_) if size == 0 => "100%".to_owned(),
        Some(cached) => format!("{}%", u128::from(cached) * 100 / u128::from(size)),
    }
}

/// Returns the JSON form of a file or directory. Fields may be added but are never renamed.
pub(crate) fn entry_json(status: &FileStatus, cached: Option<u64>) -> Value {
    let mut object = Map::new();
    object.insert("path".into(), json!(status.path.as_str()));
    let kind = match status.kind {
        FileKind::Directory => "directory",
        FileKind::File if status.is_link() => "link",
        FileKind::File => "file",
    };
    object.insert("type".into(), json!(kind));
    object.insert("size".into(), json!(status.size));
    object.insert("modified".into(), json!(rfc3339(status.modified)));
    object.insert(
        "content_id".into(),
        json!(status.content_id().map(|c| c.to_string())),
    );
    let source = status.source.as_ref();
    object.insert(
        "object_version".into(),
        json!(source.map(|s| s.version.identity.as_str())),
    );
    object.insert("persisted".into(), json!(PERSISTENCE_STATE));
    object.insert("cached_bytes".into(), json!(cached));
    object.insert("checked_at".into(), json!(status.checked_at.map(rfc3339)));
    object.insert("mode".into(), json!(format!("{:04o}", status.mode)));
    object.insert("owner".into(), json!(status.owner));
    object.insert("group".into(), json!(status.group));
    object.insert("block_size".into(), json!(status.block_size.bytes()));
    object.insert("target".into(), json!(status.target));
    Value::Object(object)
}

/// Returns the JSON form of a mount.
pub(crate) fn mount_json(entry: &MountEntry) -> Value {
    json!({
        "path": entry.spec.path.as_str(),
        "uri": entry.spec.uri,
        "readonly": entry.spec.readonly,
        "capabilities": entry.spec.capabilities.line,
    })
}

/// Returns the name that `ls` prints for an entry of the directory `base`.
pub(crate) fn display_name(status: &FileStatus, base: Option<&FsPath>) -> String {
    let (name, slash) = name_of(status, base);
    format!("{}{slash}", text::printable(name))
}

/// Returns the entry's path, relative to `base` if possible, and the suffix to print after it (`/`
/// for a directory).
fn name_of<'a>(status: &'a FileStatus, base: Option<&FsPath>) -> (&'a str, &'static str) {
    let name = match base.and_then(|b| status.path.relative_to(b)) {
        Some("") | None => status.path.as_str(),
        Some(relative) => relative,
    };
    if status.is_dir() && !name.ends_with('/') {
        (name, "/")
    } else {
        (name, "")
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn only_control_characters_are_escaped() {
        assert_eq!(printable("größe 1.txt"), "größe 1.txt");
        assert_eq!(printable("a\u{1b}[31mb\n"), "a\\u{1b}[31mb\\n");
    }

    #[test]
    fn bidirectional_controls_are_escaped() {
        assert_eq!(printable("a\u{202a}\u{202e}b"), "a\\u{202a}\\u{202e}b");
        assert_eq!(printable("a\u{2066}\u{2069}b"), "a\\u{2066}\\u{2069}b");
        assert_eq!(printable("\u{5d0}\u{202f}"), "\u{5d0}\u{202f}");
    }

    #[test]
    fn modes_and_ages_use_conventional_formats() {
        assert_eq!(permissions(0o755), "rwxr-xr-x");
        assert_eq!(permissions(0o640), "rw-r-----");
        assert_eq!(age(Duration::from_secs(90)), "90s");
        assert_eq!(age(Duration::from_secs(600)), "10m");
        assert_eq!(age(Duration::from_secs(200_000)), "2d");
    }
}

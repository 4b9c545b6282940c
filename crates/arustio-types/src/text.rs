//! Keeps a name from acting as anything but text in a message, a log or a suggested command.

use std::borrow::Cow;
use std::io::{self, Write};

/// Returns whether `c` can start a line, control a terminal or reorder the text around it.
fn is_control(c: char) -> bool {
    c.is_control() || matches!(c, '\u{2028}'..='\u{202e}' | '\u{2066}'..='\u{2069}')
}

/// Returns `text` with escapes, such as `\n`, in place of its control characters. Those include line
/// separators and the bidirectional embeddings, overrides and isolates.
pub fn printable(text: &str) -> Cow<'_, str> {
    if text.bytes().all(|byte| (b' '..=b'~').contains(&byte)) {
        return Cow::Borrowed(text);
    }
    let mut escaped = String::with_capacity(text.len());
    for c in text.chars() {
        if is_control(c) {
            escaped.extend(c.escape_default());
        } else {
            escaped.push(c);
        }
    }
    Cow::Owned(escaped)
}

/// Returns `value` as one word of a shell command, without control characters.
pub fn shell_quoted(value: impl AsRef<str>) -> String {
    let value = value.as_ref();
    let is_plain = |c: char| c.is_alphanumeric() || "-_./:@+".contains(c);
    if !value.is_empty() && value.chars().all(is_plain) {
        value.to_owned()
    } else if value.contains(is_control) {
        format!("$'{}'", value.as_bytes().escape_ascii())
    } else {
        format!("'{}'", value.replace('\'', r"'\''"))
    }
}

/// Writes each call's bytes as one [`printable`] line. A logger must pass a whole record per call.
#[derive(Debug)]
pub struct LogLines<W>(pub W);

impl LogLines<io::Stderr> {
    /// Returns a writer to the standard error stream.
    pub fn stderr() -> Self {
        Self(io::stderr())
    }
}

impl<W: Write> Write for LogLines<W> {
    fn write(&mut self, record: &[u8]) -> io::Result<usize> {
        let text = String::from_utf8_lossy(record);
        let line = printable(text.strip_suffix('\n').unwrap_or(&text));
        self.0.write_all(format!("{line}\n").as_bytes())?;
        Ok(record.len())
    }

    fn flush(&mut self) -> io::Result<()> {
        self.0.flush()
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    const NAMES: [&str; 9] = [
        "",
        "run 1; $(true)",
        "it's `id` \"x\" \\",
        "a\nERROR forged'$(true)\\",
        "\u{1b}[2J1",
        "txt.\u{202e}exe",
        "~/*!",
        "github|42",
        "données",
    ];

    #[test]
    fn a_shell_reads_a_quoted_name_as_that_name() {
        for name in NAMES {
            let quoted = shell_quoted(name);
            assert_eq!(printable(&quoted), quoted);
            let script = format!("printf '[%s]' {quoted}");
            let output = std::process::Command::new("bash")
                .args(["-c", &script])
                .output();
            assert_eq!(output.unwrap().stdout, format!("[{name}]").as_bytes());
        }
        assert_eq!(shell_quoted("/data/a-1.txt"), "/data/a-1.txt");
    }

    #[test]
    fn a_record_stays_one_line() {
        let mut log = LogLines(Vec::new());
        log.write_all("a\nb\r\u{202e}é\n".as_bytes()).unwrap();
        assert_eq!(log.0, "a\\nb\\r\\u{202e}é\n".as_bytes());
    }
}

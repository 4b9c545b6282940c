//! Forwards the log output of raft-rs to `tracing`.
//!
//! raft-rs is the only user of slog in the workspace. Its *info* level covers individual messages
//! and elections, which is *debug* by our conventions for log levels.

use std::fmt::{self, Write as _};

use slog::{Drain, KV as _, Level, Logger, Never, OwnedKVList, Record, o};

/// Returns a slog logger that forwards to `tracing`.
pub(crate) fn logger() -> Logger {
    Logger::root(Bridge, o!())
}

#[derive(Debug)]
struct Bridge;

impl Drain for Bridge {
    type Ok = ();
    type Err = Never;

    fn log(&self, record: &Record<'_>, values: &OwnedKVList) -> Result<(), Never> {
        match record.level() {
            Level::Critical | Level::Error => {
                tracing::error!(target: "raft", "{}", format_record(record, values));
            }
            Level::Warning => tracing::warn!(target: "raft", "{}", format_record(record, values)),
            Level::Info => {
                if tracing::enabled!(target: "raft", tracing::Level::DEBUG) {
                    tracing::debug!(target: "raft", "{}", format_record(record, values));
                }
            }
            Level::Debug | Level::Trace => {
                if tracing::enabled!(target: "raft", tracing::Level::TRACE) {
                    tracing::trace!(target: "raft", "{}", format_record(record, values));
                }
            }
        }
        Ok(())
    }
}

fn format_record(record: &Record<'_>, values: &OwnedKVList) -> String {
    let mut line = Line(record.msg().to_string());
    // Writing to a string cannot fail, and a value that cannot be formatted is omitted.
    let _ = record.kv().serialize(record, &mut line);
    let _ = values.serialize(record, &mut line);
    line.0
}

struct Line(String);

impl slog::Serializer for Line {
    fn emit_arguments(&mut self, key: slog::Key, value: &fmt::Arguments<'_>) -> slog::Result {
        write!(self.0, " {key}={value}")?;
        Ok(())
    }
}

//! The demo's measurements, the check of their counts, and the table that shows them.

use std::time::Duration;

use anyhow::{Result, ensure};
use arustio_types::ByteSize;
use comfy_table::{CellAlignment, Table};

use super::data::DataSet;

/// How readers reach the data.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(super) enum Route {
    Direct,
    Cold,
    Warm,
}

impl Route {
    pub(super) fn label(self) -> &'static str {
        match self {
            Self::Direct => "direct from the store",
            Self::Cold => "Arustio, cold cache",
            Self::Warm => "Arustio, warm cache",
        }
    }
}

/// What the store has served, by its own counters.
#[derive(Debug, Clone, Copy, Default)]
pub(super) struct Traffic {
    /// Requests of any kind.
    pub(super) requests: u64,
    /// The contents of objects, without listings.
    pub(super) object_bytes: u64,
}

/// The result of all readers reading one data set concurrently.
#[derive(Debug)]
pub(super) struct Row {
    pub(super) data_set: DataSet,
    pub(super) route: Route,
    /// The time until the last reader had finished.
    pub(super) elapsed: Duration,
    pub(super) traffic: Traffic,
}

impl Row {
    /// Checks that the store has sent each byte once per direct reader, about once in total for a
    /// cold cache, and not at all for a warm one.
    pub(super) fn check(&self, readers: u64) -> Result<()> {
        let size = self.data_set.bytes();
        let expected = match self.route {
            Route::Direct => size * readers..=size * readers * 11 / 10,
            Route::Cold => size..=size * 11 / 10,
            Route::Warm => 0..=0,
        };
        ensure!(
            expected.contains(&self.traffic.object_bytes),
            "{}, {}: the store sent {} bytes, expected {expected:?}",
            self.data_set.label(),
            self.route.label(),
            self.traffic.object_bytes
        );
        Ok(())
    }
}

/// Formats `rows`, in which each data set starts with its direct read.
pub(super) fn render(rows: &[Row]) -> Table {
    let mut table = Table::new();
    table.load_style(comfy_table::presets::UTF8_FULL_CONDENSED);
    table.set_header(["data", "read", "time", "store requests", "store bytes"]);
    for row in rows {
        let label = (row.route == Route::Direct).then(|| row.data_set.label());
        table.add_row([
            label.unwrap_or_default(),
            row.route.label().to_owned(),
            format!("{:.2} s", row.elapsed.as_secs_f64()),
            row.traffic.requests.to_string(),
            ByteSize(row.traffic.object_bytes).human(),
        ]);
    }
    for column in table.column_iter_mut().skip(2) {
        column.set_cell_alignment(CellAlignment::Right);
    }
    table
}

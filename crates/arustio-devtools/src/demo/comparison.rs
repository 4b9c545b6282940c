//! The demo's last table, which compares direct reads from the store with reads through Arustio.

use std::fmt;
use std::time::Duration;

/// The measurements of one download of the demo's data.
#[derive(Debug, Clone, Copy)]
pub(super) struct Download {
    pub(super) small_files: Duration,
    pub(super) large_file: Duration,
    /// The requests that the store received, or `None` if it does not count them.
    pub(super) requests: Option<u64>,
}

/// Three downloads of the same data.
#[derive(Debug)]
pub(super) struct Comparison {
    /// Describes the data and the store.
    pub(super) title: String,
    pub(super) direct: Download,
    pub(super) cold: Download,
    pub(super) warm: Download,
}

impl fmt::Display for Comparison {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        let mut table = comfy_table::Table::new();
        table.load_preset(comfy_table::presets::UTF8_FULL_CONDENSED);
        table.set_header(["read", "small files", "large file", "store requests"]);
        let seconds = |time: Duration| format!("{:.2} s", time.as_secs_f64());
        for (label, download) in [
            ("direct from the store", self.direct),
            ("Arustio, cold cache", self.cold),
            ("Arustio, warm cache", self.warm),
        ] {
            table.add_row([
                label.to_owned(),
                seconds(download.small_files),
                seconds(download.large_file),
                download.requests.map_or("-".to_owned(), |n| n.to_string()),
            ]);
        }
        write!(f, "{}\n{table}", self.title)?;
        if let (Some(direct), Some(warm)) = (self.direct.requests, self.warm.requests) {
            let saved = direct.saturating_sub(warm);
            write!(
                f,
                "\nThe warm cache saved {saved} of {direct} store requests."
            )?;
        }
        Ok(())
    }
}

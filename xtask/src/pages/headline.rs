//! Renders the README's chart and the text under it.

use anyhow::Result;

use super::format::{count, files_per_second, find, megabytes, number, request_cost, rounded};
use super::svg::{self, Bar};
use crate::results::Results;

/// The chart's path, relative to the README.
pub(super) const CHART: &str = "docs/charts/training.svg";

#[derive(Debug)]
pub(super) struct Headline {
    pub(super) text: String,
    /// An SVG document.
    pub(super) chart: String,
}

/// Returns the README's results, or `None` until both of its benchmarks are recorded.
pub(super) fn render(results: &Results) -> Result<Option<Headline>> {
    let recorded = |name: &str| results.runs.get(name);
    let Some((epochs, hosts)) = recorded("first-epoch").zip(recorded("direct")) else {
        return Ok(None);
    };
    let bucket = find(&epochs.lines, &[("/workload", "direct")])?;
    let bucket_rate = files_per_second(bucket)?;
    let bar = |label: &str, value: f64| Bar {
        label: label.to_owned(),
        value,
        text: count(value),
    };
    let mut bars = vec![bar("The bucket", bucket_rate)];
    let mut text = format!(
        "![Files per second from the bucket, in a first epoch and in a later one]({CHART})\n\n\
         {} processes read {} small files in random order, each one at a time, from a bucket with \
         {} ms of latency. From the bucket itself, they read {} files per second.\n\n",
        count(number(bucket, "/params/workers")?),
        count(number(bucket, "/params/working_set")?),
        count(number(bucket, "/params/store_delay_ms")?),
        count(bucket_rate),
    );
    for (workload, label, case) in [
        ("epoch", "First epoch", "In the first epoch"),
        ("later epoch", "Later epoch", "In a later epoch"),
    ] {
        let fields = [("/workload", workload), ("/params/interface", "fuse")];
        let line = find(&epochs.lines, &fields)?;
        let rate = files_per_second(line)?;
        bars.push(bar(label, rate));
        text += &format!(
            "- **{case}, they read {} files per second** through the FUSE mount: {} times the \
             bucket's rate, at {} of its request cost per file.\n",
            count(rate),
            rounded(rate / bucket_rate),
            request_cost(line)?,
        );
    }
    let downloaded = |phase: &str| {
        let line = find(&hosts.lines, &[("/params/phase", phase)])?;
        number(line, "/store/bytes_read").map(megabytes)
    };
    let subject = epochs.subject.as_ref().unwrap_or(&results.subject);
    text += &format!(
        "- **16 hosts that read the same model download {} from the bucket**, instead of {} \
         without Arustio.\n\n\
         The first epoch starts with an empty cache, which the cluster fills by \
         [prefetching](docs/guides/cache-control.md#prefetching). The later one uses a new mount, \
         so it gains nothing from the page cache. These are medians of {} runs with a simulated \
         store, on one machine with {}.\n",
        downloaded("cold")?,
        downloaded("direct")?,
        epochs.median_of.unwrap_or(1),
        subject.machine,
    );
    let subtitle = "Files per second, from the bucket and through Arustio's FUSE mount";
    let chart = svg::render("Shuffled reads of small files", subtitle, &bars);
    Ok(Some(Headline { text, chart }))
}

#[cfg(test)]
mod tests {
    use serde_json::{Value, json};

    use super::*;
    use crate::results::{Run, Subject};

    #[test]
    fn the_headline_has_the_bucket_both_epochs_and_the_traffic_of_many_hosts() {
        let epoch = |workload: &str, seconds: f64, gets_per_file: f64| {
            let params = json!({
                "interface": "fuse",
                "workers": 8,
                "working_set": 6000,
                "store_delay_ms": 30,
                "files_read": 6000,
                "seconds": seconds,
                "gets_per_file": gets_per_file,
            });
            json!({"workload": workload, "params": params})
        };
        let hosts = |phase: &str, bytes: f64| {
            let store = json!({"bytes_read": bytes});
            json!({"params": {"phase": phase}, "store": store})
        };
        let run = |lines: Vec<Value>| Run {
            lines,
            ..Run::default()
        };
        let mut results = Results::resume(None, Subject::default()).unwrap();
        let lines = vec![hosts("direct", 320e6), hosts("cold", 20e6)];
        results.runs.insert("direct".to_owned(), run(lines));
        assert!(render(&results).unwrap().is_none());

        let lines = vec![
            epoch("direct", 30.0, 1.0),
            epoch("epoch", 10.0, 1.1),
            epoch("later epoch", 2.0, 0.0),
        ];
        results.runs.insert("first-epoch".to_owned(), run(lines));
        let Headline { text, chart } = render(&results).unwrap().unwrap();
        for expected in [
            "itself, they read 200 files",
            "first epoch, they read 600 files",
            "3.0 times the bucket's rate, at 110% of",
            "later epoch, they read 3,000 files",
            "download 20 MB from the bucket**, instead of 320 MB",
        ] {
            assert!(text.contains(expected), "{expected} is not in {text}");
        }
        for label in [">The bucket<", ">First epoch<", ">Later epoch<", ">3,000<"] {
            assert!(chart.contains(label), "{label} is not in {chart}");
        }
    }
}

//! Renders the result lines of each published benchmark as a table, and collects the cases that
//! Arustio loses.

use anyhow::Result;
use serde_json::Value;

use super::format::{
    count, files_per_second, find, megabytes, number, percent, request_cost, rounded, series,
    table, text, with_unit,
};
use super::svg::{self, Bar};

pub(super) const LOSS_COLUMNS: &str = "Case | Faster | Arustio's relative speed";
/// A case counts as lost below this ratio of speeds. Three runs cannot resolve a smaller difference.
const MAX_LOST_RATIO: f64 = 0.95;
/// The interfaces of `training`, with their labels.
const INTERFACES: [(&str, &str); 2] = [("fuse", "FUSE"), ("s3", "S3")];

type Render = fn(&[Value], &mut Section) -> Result<()>;

/// The section of each published benchmark.
pub(super) const SECTIONS: [(&str, Render); 15] = [
    ("training", training),
    ("first-epoch", first_epoch),
    ("data-path", data_path),
    ("direct", direct),
    ("accelerators", accelerators),
    ("workloads", workloads),
    ("mount", mount),
    ("commands", commands),
    ("trees", trees),
    ("metadata", metadata),
    ("metadata-size", metadata_size),
    ("scaling", scaling),
    ("epochs", epochs),
    ("dead-node", dead_node),
    ("clients", clients),
];

#[derive(Debug, Default)]
pub(super) struct Section {
    pub(super) text: String,
    /// An SVG document.
    pub(super) chart: Option<String>,
    /// The cases that Arustio loses, as rows under [`LOSS_COLUMNS`].
    pub(super) losses: Vec<Vec<String>>,
}

impl Section {
    /// Records `case` as lost if Arustio has less than the speed of `other`.
    fn compare(&mut self, case: String, other: &str, speed_ratio: f64) {
        if speed_ratio < MAX_LOST_RATIO {
            let row = vec![case, other.to_owned(), percent(speed_ratio)];
            self.losses.push(row);
        }
    }

    /// Renders a table of Arustio and `peers`, with a row for each line that `label` names.
    fn compare_tools(
        &mut self,
        benchmark: &str,
        peers: &[&str],
        lines: &[Value],
        label: impl Fn(&Value) -> Option<String>,
    ) -> Result<()> {
        let mut rows = Vec::new();
        for line in lines {
            let Some(case) = label(line) else { continue };
            let unit = text(line, "/unit");
            let ours = number(line, "/rate")?;
            let mut row = vec![case.clone(), result_with_traffic(line, unit)?];
            let mut ratios = Vec::new();
            for &name in peers {
                let mut measured = line["peers"].as_array().into_iter().flatten();
                let Some(peer) = measured.find(|peer| peer["name"] == name) else {
                    row.push(String::new());
                    continue;
                };
                row.push(result_with_traffic(peer, unit)?);
                let ratio = ours / number(peer, "/rate")?;
                ratios.push((name, if unit == "s" { 1.0 / ratio } else { ratio }));
            }
            if let Some((fastest, ratio)) = ratios.into_iter().min_by(|a, b| a.1.total_cmp(&b.1)) {
                self.compare(format!("`{benchmark}`: {case}"), fastest, ratio);
            }
            rows.push(row);
        }
        self.text = table(&format!("Case | Arustio | {}", peers.join(" | ")), &rows);
        Ok(())
    }
}

fn training(lines: &[Value], section: &mut Section) -> Result<()> {
    let direct = find(lines, &[("/workload", "direct")])?;
    let mut runs = vec![("The store".to_owned(), direct)];
    for phase in ["cold", "warm"] {
        for (interface, label) in INTERFACES {
            let fields = [("/workload", phase), ("/params/interface", interface)];
            let line = find(lines, &fields)?;
            runs.push((format!("{label}, {phase}"), line));
        }
    }
    let mut rows = Vec::new();
    let mut bars = Vec::new();
    for (label, line) in runs {
        let rate = files_per_second(line)?;
        let ratio = rate / files_per_second(direct)?;
        section.compare(format!("`training`: {label}"), "the store", ratio);
        rows.push(training_row(&label, line)?);
        bars.push(Bar {
            label,
            value: rate,
            text: format!("{} ({} cost)", count(rate), request_cost(line)?),
        });
    }
    // The local disk is not in the chart, where it would dwarf the other bars.
    let local = find(lines, &[("/workload", "local disk")])?;
    rows.push(training_row("A local disk", local)?);
    let subtitle = "Files per second, and request cost per file relative to the store";
    let title = "Shuffled reads of small files";
    section.chart = Some(svg::render(title, subtitle, &bars));
    section.text = table(
        "Source | Files per second | By minute | p99 | Files read | Store requests | Store bytes | \
         Request cost | CPU ms per file",
        &rows,
    );
    section.text += &format!("\n{}", leader_load(lines)?);
    Ok(())
}

fn training_row(label: &str, line: &Value) -> Result<Vec<String>> {
    Ok(vec![
        label.to_owned(),
        count(files_per_second(line)?),
        series(line, "/params/rates", count)?,
        with_unit(number(line, "/params/p99_ms")?, "ms"),
        count(number(line, "/params/files_read")?),
        count(number(line, "/store/requests")?),
        megabytes(number(line, "/store/bytes_read")?),
        request_cost(line)?,
        cpu_times(line, "ms_per_file"),
    ])
}

/// Returns a table of the leader's load in the warm runs of `training`.
fn leader_load(lines: &[Value]) -> Result<String> {
    let mut rows = Vec::new();
    for (interface, label) in INTERFACES {
        let line = find(
            lines,
            &[("/workload", "warm"), ("/params/interface", interface)],
        )?;
        let param = |name: &str| number(line, &format!("/params/leader_{name}"));
        rows.push(vec![
            format!("{label}, warm"),
            format!("{:.4}", param("requests_per_file")?),
            with_unit(param("cpu_us_per_file")?, "µs"),
            with_unit(param("cpu_ms_per_client_second")?, "ms/s"),
        ]);
    }
    let columns = "Source | Leader requests per file | Leader CPU per file | Leader CPU per client";
    Ok(table(columns, &rows))
}

fn first_epoch(lines: &[Value], section: &mut Section) -> Result<()> {
    let direct_rate = number(find(lines, &[("/workload", "direct")])?, "/rate")?;
    let mut rows = Vec::new();
    for line in lines.iter().filter(|line| line["unit"] == "files/s") {
        let label = match (text(line, "/workload"), interface_label(line)) {
            ("load", _) => "`fs load`".to_owned(),
            ("epoch", Some(interface)) => format!("{interface}, first epoch"),
            (workload, Some(interface)) => format!("{interface}, {workload}"),
            (_, None) => "The store".to_owned(),
        };
        let rate = number(line, "/rate")?;
        section.compare(
            format!("`training`: {label}"),
            "the store",
            rate / direct_rate,
        );
        rows.push(vec![
            label,
            count(rate),
            rounded(rate / direct_rate),
            request_cost(line)?,
            count(number(line, "/params/peak_requests_in_flight")?),
            cpu_times(line, "ms_per_file"),
        ]);
    }
    section.text = table(
        "Source | Files per second | Speedup | Request cost | Requests in flight | CPU ms per file",
        &rows,
    );
    Ok(())
}

fn data_path(lines: &[Value], section: &mut Section) -> Result<()> {
    let mut rows = Vec::new();
    for line in lines {
        let case = interface_label(line).map(|it| format!("{it}, {}", text(line, "/workload")));
        let files = number(line, "/params/files_read")?;
        rows.push(vec![
            megabytes(number(line, "/params/size")?),
            case.unwrap_or_else(|| "The store".to_owned()),
            cpu_times(line, "s_per_gib"),
            cpu_times(line, "ms_per_file"),
            rounded(number(line, "/params/round_trips")? / files),
            megabytes(number(line, "/params/peak_bytes_in_flight")?),
        ]);
    }
    section.text = table(
        "File | Case | CPU s per GiB | CPU ms per file | Round trips per file | In flight",
        &rows,
    );
    Ok(())
}

fn interface_label(line: &Value) -> Option<&'static str> {
    let interface = text(line, "/params/interface");
    let mut interfaces = INTERFACES.into_iter();
    interfaces.find_map(|(name, label)| (name == interface).then_some(label))
}

/// Formats the CPU times of the client, the mount if there is one, and the server as a sum.
fn cpu_times(line: &Value, unit: &str) -> String {
    // The server is idle while a client reads from the store or a local disk.
    let roles: &[&str] = match text(line, "/workload") {
        "direct" | "local disk" => &["client"],
        _ => &["client", "mount", "server"],
    };
    let times = roles
        .iter()
        .filter_map(|role| line["cpu"][unit][*role].as_f64());
    times.map(rounded).collect::<Vec<_>>().join(" + ")
}

fn direct(lines: &[Value], section: &mut Section) -> Result<()> {
    let phase = |name| find(lines, &[("/params/phase", name)]);
    let mut rows = Vec::new();
    for (name, label) in [
        ("unlimited", "The store, on an unlimited link"),
        ("direct", "The store, on the link of one node"),
        ("cold", "Arustio, cold"),
        ("warm", "Arustio, warm"),
    ] {
        let line = phase(name)?;
        let time = with_unit(number(line, "/seconds")?, "s");
        rows.push([vec![label.to_owned(), time], traffic_cells(line)?].concat());
    }
    for name in ["cold", "warm"] {
        let ratio = number(phase(name)?, "/rate")? / number(phase("unlimited")?, "/rate")?;
        let other = "the store, on an unlimited link";
        section.compare(format!("`cluster`: one model, {name}"), other, ratio);
    }
    section.text = table("Source | Time | Store GETs | Store bytes", &rows);
    Ok(())
}

fn accelerators(lines: &[Value], section: &mut Section) -> Result<()> {
    let mut rows = Vec::new();
    for direct in lines.iter().filter(|line| line["workload"] == "direct") {
        let name = text(direct, "/params/name");
        let model = match name {
            "unet3d" => "3D U-Net",
            "resnet50" => "ResNet-50",
            "cosmoflow" => "CosmoFlow",
            "retinanet" => "RetinaNet",
            other => other,
        };
        let param = |name| number(direct, &format!("/params/{name}"));
        let file_bytes = param("samples_per_file")? * param("sample_bytes")?;
        let batch_bytes = param("batch_samples")? * param("sample_bytes")?;
        let mut row = vec![
            model.to_owned(),
            format!("{} × {}", count(param("files")?), megabytes(file_bytes)),
            with_unit(batch_bytes / param("compute_seconds")?, "B/s"),
            percent(param("required_utilization")?),
        ];
        for phase in ["direct", "cold", "warm"] {
            let line = find(lines, &[("/workload", phase), ("/params/name", name)])?;
            let utilization = number(line, "/rate")?;
            let ratio = utilization / number(direct, "/rate")?;
            let case = format!("`accelerators`: {model}, {phase}");
            section.compare(case, "the store", ratio);
            row.push(format!("{} ({})", percent(utilization), traffic(line)?));
        }
        rows.push(row);
    }
    let columns = "Workload | Files | Demand | Required | The store | Cold | Warm";
    section.text = table(columns, &rows);
    Ok(())
}

fn workloads(lines: &[Value], section: &mut Section) -> Result<()> {
    section.compare_tools("workloads", &["rclone", "s3fs"], lines, |line| {
        let workload = text(line, "/workload");
        (line["unit"] == "s").then(|| match workload {
            "checkpoint" => workload.to_owned(),
            _ => format!("{workload}, {}", text(line, "/params/phase")),
        })
    })
}

fn mount(lines: &[Value], section: &mut Section) -> Result<()> {
    section.compare_tools("mount", &["rclone", "s3fs"], lines, |line| {
        (line["unit"] != "B").then(|| text(line, "/workload").to_owned())
    })
}

fn commands(lines: &[Value], section: &mut Section) -> Result<()> {
    const TIMES: [(&str, &str); 2] = [("", "/rate"), (", until stored", "/params/stored_seconds")];
    let mut rows = Vec::new();
    for line in lines {
        let command = format!("`{}`", text(line, "/workload"));
        let peers = || line["peers"].as_array().into_iter().flatten();
        rows.push(command_row(&command, "Arustio", line)?);
        for peer in peers() {
            rows.push(command_row(&command, text(peer, "/name"), peer)?);
        }
        for (label, pointer) in TIMES {
            let mut times = Vec::new();
            for peer in peers().filter(|peer| peer["params"]["outcome"] == "finished") {
                times.push((text(peer, "/name"), number(peer, pointer)?));
            }
            if let Some((fastest, time)) = times.into_iter().min_by(|a, b| a.1.total_cmp(&b.1)) {
                let ratio = time / number(line, pointer)?;
                section.compare(format!("`commands`: {command}{label}"), fastest, ratio);
            }
        }
    }
    let columns = "Command | Mount | Time | Until stored | Store requests | Price in GETs";
    section.text = table(columns, &rows);
    Ok(())
}

fn command_row(command: &str, mount: &str, run: &Value) -> Result<Vec<String>> {
    let time = with_unit(number(run, "/rate")?, "s");
    let stored = with_unit(number(run, "/params/stored_seconds")?, "s");
    let requests = count(number(run, "/store/requests")?);
    let price = count(number(run, "/params/price")?);
    let cells = match text(run, "/params/outcome") {
        "finished" => vec![time, stored, requests, price],
        "timed_out" => vec![
            format!("stopped after {time}"),
            String::new(),
            format!("over {requests}"),
            format!("over {price}"),
        ],
        _ => ["fails", "", "", ""].map(str::to_owned).to_vec(),
    };
    Ok([vec![command.to_owned(), mount.to_owned()], cells].concat())
}

fn trees(lines: &[Value], section: &mut Section) -> Result<()> {
    section.compare_tools("trees", &["s5cmd"], lines, |line| {
        let input = match number(line, "/params/size") {
            Ok(bytes) => megabytes(bytes),
            Err(_) => format!("{} files", count(number(line, "/params/files").ok()?)),
        };
        let workload = text(line, "/workload").replace("--no-cache", "`--no-cache`");
        Some(format!("{workload} ({input})"))
    })
}

fn metadata(lines: &[Value], section: &mut Section) -> Result<()> {
    let mut rows = Vec::new();
    for line in lines {
        let operation = text(line, "/workload");
        let clients = count(number(line, "/params/clients")?);
        let servers = count(number(line, "/params/servers")?);
        let case = format!("`{operation}`: clients {clients}, servers {servers}");
        section.compare(case, "one etcd member", number(line, "/ratio")?);
        rows.push(vec![
            format!("`{operation}`"),
            clients,
            servers,
            with_unit(number(line, "/rate")?, "op/s"),
            with_unit(number(line, "/p99_us")? / 1e3, "ms"),
            with_unit(number(line, "/baseline/rate")?, "op/s"),
            cpu_times(line, "us_per_op"),
        ]);
    }
    let columns = "Operation | Clients | Servers | Arustio | p99 | One etcd member | \
                   Arustio's CPU µs per operation";
    section.text = table(columns, &rows);
    Ok(())
}

fn metadata_size(lines: &[Value], section: &mut Section) -> Result<()> {
    let line = |workload| find(lines, &[("/workload", workload)]);
    let value = |workload| number(line(workload)?, "/rate");
    let row = vec![
        count(number(line("disk")?, "/params/files")?),
        with_unit(value("sync, final rate")?, "op/s"),
        megabytes(value("peak server memory")?),
        with_unit(value("concurrent mkdir, p99")? * 1e3, "ms"),
        format!("{} B", count(value("disk")?)),
    ];
    let columns = "Files | Final sync rate | Peak memory | p99 of `mkdir` | Disk per file";
    section.text = table(columns, &[row]);
    Ok(())
}

fn scaling(lines: &[Value], section: &mut Section) -> Result<()> {
    let mut rows = Vec::new();
    for (files, action) in [
        ("small", "load"),
        ("small", "read"),
        ("large", "load"),
        ("large", "read"),
    ] {
        let is_case = |line: &&Value| {
            text(line, "/params/files") == files && text(line, "/params/action") == action
        };
        let mut first_rate = None;
        for line in lines.iter().filter(is_case) {
            let rate = number(line, "/rate")?;
            let row = vec![
                format!("{action} {files} files"),
                count(number(line, "/params/nodes")?),
                megabytes(rate * number(line, "/seconds")?),
                with_unit(rate, "B/s"),
                rounded(rate / *first_rate.get_or_insert(rate)),
            ];
            rows.push([row, traffic_cells(line)?].concat());
        }
    }
    let columns = "Workload | Nodes | Data | Throughput | Speedup | Store GETs | Store bytes";
    section.text = table(columns, &rows);
    Ok(())
}

fn epochs(lines: &[Value], section: &mut Section) -> Result<()> {
    let mut rows = Vec::new();
    for line in lines {
        rows.push(vec![
            text(line, "/params/case").to_owned(),
            series(line, "/params/hit_ratios", percent)?,
            percent(number(line, "/params/optimum")?),
        ]);
    }
    section.text = table("Data | Hit ratio in each epoch | Optimum", &rows);
    Ok(())
}

fn dead_node(lines: &[Value], section: &mut Section) -> Result<()> {
    let mut rows = Vec::new();
    for line in lines {
        let row = vec![
            text(line, "/params/fault").to_owned(),
            with_unit(number(line, "/params/stall_seconds")?, "s"),
        ];
        rows.push([row, traffic_cells(line)?].concat());
    }
    section.text = table("Node | Longest stall | Store GETs | Store bytes", &rows);
    Ok(())
}

fn clients(lines: &[Value], section: &mut Section) -> Result<()> {
    let line = find(lines, &[])?;
    let kilobytes = |pointer| number(line, pointer).map(|bytes| count(bytes / 1e3) + " kB");
    let row = vec![
        count(number(line, "/params/clients")?),
        kilobytes("/params/node_bytes_per_client")?,
        kilobytes("/params/metadata_bytes_per_client")?,
        count(number(line, "/store/requests")?),
    ];
    let columns = "Processes | Memory for each on a node | On the metadata server | Store GETs";
    section.text = table(columns, &[row]);
    Ok(())
}

fn result_with_traffic(line: &Value, unit: &str) -> Result<String> {
    let result = with_unit(number(line, "/rate")?, unit);
    Ok(format!("{result} ({})", traffic(line)?))
}

fn traffic(line: &Value) -> Result<String> {
    Ok(traffic_cells(line)?.join("; "))
}

/// Returns the store's requests, and its bytes in both directions.
fn traffic_cells(line: &Value) -> Result<Vec<String>> {
    let written = number(line, "/store/bytes_written").unwrap_or_default();
    Ok(vec![
        count(number(line, "/store/requests")?),
        megabytes(number(line, "/store/bytes_read")? + written),
    ])
}

#[cfg(test)]
mod tests {
    use serde_json::json;

    use super::*;

    #[test]
    fn a_longer_time_or_a_lower_rate_than_the_fastest_peer_is_a_loss() {
        let store = json!({"requests": 1200, "bytes_read": 2e6, "bytes_written": 1e6});
        let line = |workload, unit, ours| {
            let peer = |name, rate| json!({"name": name, "rate": rate, "store": store});
            let peers = [peer("rclone", 2.0), peer("s3fs", 4.0)];
            json!({"workload": workload, "unit": unit, "rate": ours, "store": store, "peers": peers})
        };
        let lines = [
            line("short", "s", 1.0),
            line("long", "s", 4.0),
            line("fast", "op/s", 5.0),
            line("slow", "op/s", 3.0),
        ];
        let mut section = Section::default();
        mount(&lines, &mut section).unwrap();
        let expected = [
            ["`mount`: long", "rclone", "50%"],
            ["`mount`: slow", "s3fs", "75%"],
        ];
        assert_eq!(section.losses, expected);
        let row = "| short | 1.0 s (1,200; 3.0 MB) | 2.0 s (1,200; 3.0 MB) |";
        assert!(section.text.contains(row), "{}", section.text);
    }

    #[test]
    fn a_command_is_compared_only_with_the_mounts_on_which_it_finished() {
        let run = |name: &str, outcome: &str, seconds: f64, stored: f64| {
            let params = json!({"outcome": outcome, "stored_seconds": stored, "price": 25});
            json!({"name": name, "rate": seconds, "store": {"requests": 2}, "params": params})
        };
        let mut line = run("", "finished", 4.0, 4.0);
        line["workload"] = json!("tar x");
        line["peers"] = json!([
            run("rclone", "finished", 1.0, 6.0),
            run("s3fs", "timed_out", 3.0, 3.0),
            run("other", "failed", 0.1, 0.1),
        ]);
        let mut section = Section::default();
        commands(&[line], &mut section).unwrap();
        assert_eq!(section.losses, [["`commands`: `tar x`", "rclone", "25%"]]);
        for row in [
            "| rclone | 1.0 s | 6.0 s | 2 | 25 |",
            "| s3fs | stopped after 3.0 s |  | over 2 | over 25 |",
            "| other | fails |",
        ] {
            assert!(section.text.contains(row), "{}", section.text);
        }
    }
}

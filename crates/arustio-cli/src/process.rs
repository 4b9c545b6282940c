//! Reads this process's resource usage from the kernel.

use std::time::Duration;

/// The CPU time and peak memory of this process.
#[derive(Debug, Default)]
pub(crate) struct ResourceUsage {
    /// The sum of user and system CPU time.
    pub(crate) cpu: Duration,
    /// The peak resident set size, in bytes.
    pub(crate) peak_rss: u64,
}

/// Returns this process's resource usage so far. Values that the kernel does not report are 0.
pub(crate) fn resource_usage() -> ResourceUsage {
    let peak_rss = std::fs::read_to_string("/proc/self/status")
        .ok()
        .and_then(|text| parse_peak_rss(&text))
        .unwrap_or_default();
    let cpu = rustix::time::clock_gettime(rustix::time::ClockId::ProcessCPUTime);
    let seconds = u64::try_from(cpu.tv_sec).unwrap_or_default();
    let nanos = u64::try_from(cpu.tv_nsec).unwrap_or_default();
    ResourceUsage {
        cpu: Duration::from_secs(seconds) + Duration::from_nanos(nanos),
        peak_rss,
    }
}

fn parse_peak_rss(status: &str) -> Option<u64> {
    let line = status.lines().find_map(|l| l.strip_prefix("VmHWM:"))?;
    let kib: u64 = line.trim().trim_end_matches("kB").trim().parse().ok()?;
    Some(kib << 10)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn peak_rss_is_parsed_from_proc_status() {
        assert_eq!(
            parse_peak_rss("Name:\tx\nVmHWM:\t    2048 kB\n"),
            Some(2 << 20)
        );
        assert_eq!(parse_peak_rss(""), None);
    }
}

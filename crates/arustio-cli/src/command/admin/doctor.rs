//! `arustio admin doctor`: checks the cluster, and prints the fix for each problem.

use std::time::Duration;

use arustio_admin::{Diagnosis, DoctorCheck, HealthReason, diagnose};
use arustio_client::{ClientConfig, FsError};
use arustio_types::{ErrorKind, SystemClock};
use serde_json::json;

use super::report::EXIT_DEGRADED;
use crate::output::{Output, counted, printable};

/// The maximum number of findings of one check in the text output.
const MAX_PRINTED_FINDINGS: usize = 10;

/// Runs all checks with `timeout` for each request, and returns the exit code.
pub(super) async fn run(
    config: ClientConfig,
    out: &mut Output,
    timeout: Duration,
) -> Result<u8, FsError> {
    let config = config.request_timeout(timeout);
    let diagnosis = Box::pin(diagnose(&config, &SystemClock)).await?;
    for check in DoctorCheck::ALL {
        print_check(out, &diagnosis, check)?;
    }
    let count = diagnosis.findings.len() as u64;
    if !out.is_json() {
        let warnings = match diagnosis.warnings.len() as u64 {
            0 => String::new(),
            count => format!(", and {}", counted(count, "warning")),
        };
        out.line(&format!("\n{} found{warnings}", counted(count, "problem")))?;
    }
    out.flush()?;
    Ok(match count {
        _ if !diagnosis.is_available => ErrorKind::Unavailable.exit_code(),
        0 => 0,
        _ => EXIT_DEGRADED,
    })
}

fn print_check(out: &mut Output, diagnosis: &Diagnosis, check: DoctorCheck) -> Result<(), FsError> {
    let findings = diagnosis.findings.iter();
    let findings: Vec<_> = findings.filter(|it| it.check == check).collect();
    let warnings = diagnosis.warnings.iter();
    let warnings: Vec<_> = warnings.filter(|it| it.check == check).collect();
    let skipped = diagnosis.skipped.iter().filter(|(of, _)| *of == check);
    let skipped: Vec<_> = skipped.map(|(_, reason)| reason).collect();
    let status = match (findings.len(), skipped.len()) {
        (0, 0) if warnings.is_empty() => "ok",
        (0, 0) => "warning",
        (0, _) => "incomplete",
        _ => "failed",
    };
    if out.is_json() {
        let finding =
            |it: &&HealthReason| json!({"code": it.code, "message": it.message, "fix": it.fix});
        return out.object(&json!({
            "check": check.name(),
            "status": status,
            "findings": findings.iter().map(finding).collect::<Vec<_>>(),
            "warnings": warnings.iter().map(finding).collect::<Vec<_>>(),
            "skipped": skipped,
        }));
    }
    out.line(&format!("{:<14}{status}", check.name()))?;
    for finding in warnings
        .iter()
        .chain(findings.iter().take(MAX_PRINTED_FINDINGS))
    {
        out.line(&format!("  - {}", printable(&finding.message)))?;
        out.line(&format!("    fix: {}", finding.fix))?;
    }
    if findings.len() > MAX_PRINTED_FINDINGS {
        let more = findings.len() - MAX_PRINTED_FINDINGS;
        out.line(&format!("  - and {more} more (--json lists all)"))?;
    }
    let mut skipped = skipped.iter();
    skipped.try_for_each(|reason| out.line(&format!("  - not checked: {}", printable(reason))))
}

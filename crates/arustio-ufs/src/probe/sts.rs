//! Tests whether writers who are not administrators can get temporary credentials.

use arustio_types::{Classify as _, ErrorKind};

use super::{ProbeReport, ProbeScope};
use crate::error::Result;
use crate::layer::Operation;
use crate::registry::OpenRequest;
use crate::s3::S3Issuer;
use crate::uri::Scheme;

/// Adds the result to `report`. A failure of STS is only a warning, because administrators and
/// readers do not need it, and because the servers may reach it although this host does not.
pub(super) async fn test_sts(
    request: &OpenRequest,
    scope: ProbeScope,
    report: &mut ProbeReport,
) -> Result<()> {
    let options = &request.options;
    if request.uri.scheme() != Scheme::S3
        || options.secret.is_empty()
        || options.shares_credentials()
        || scope == ProbeScope::ReadOnly
    {
        return Ok(());
    }
    let issuer = S3Issuer::open(request)?;
    let result = if issuer.lacks_role() {
        "not without sts_role_arn"
    } else {
        request.metrics.record_request(Operation::Head);
        match issuer.assume_role("arustio-probe", false).await {
            Ok(_) => "yes",
            Err(error) => {
                let warning = format!("users with a write grant cannot use this mount: {error}");
                report.warnings.push(warning);
                match error.kind() {
                    ErrorKind::Unavailable => "failed",
                    _ => "no",
                }
            }
        }
    };
    report
        .checks
        .push(format!("temporary credentials from STS: {result}"));
    Ok(())
}

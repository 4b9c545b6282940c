//! The metric for the expiry of the server's certificates.

use prometheus_client::metrics::MetricType;

use super::{MetricSample, Metrics};
use crate::status::CertificateWatch;

impl Metrics {
    /// Exports when each certificate in `certificates` expires.
    pub(crate) fn watch_certificates(&self, certificates: CertificateWatch) {
        self.register_collector(move || {
            let expiries = certificates.expiry_seconds().into_iter();
            let values = expiries.map(|(role, seconds)| (Some([("role", role)]), seconds));
            vec![MetricSample {
                name: "arustio_server_certificate_expiry_timestamp_seconds",
                help: "Unix time at which the first certificate in a role's chain expires; those \
                       that the cluster issues last at least a day and are renewed hourly",
                kind: MetricType::Gauge,
                values: values.collect(),
            }]
        });
    }
}

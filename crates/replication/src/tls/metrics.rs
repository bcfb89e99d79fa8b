//! Metrics of this node's credentials.

use super::Tls;
use annulus_pki::UnixTime;
use prometheus_client::collector::Collector;
use prometheus_client::encoding::{DescriptorEncoder, EncodeMetric};
use prometheus_client::metrics::MetricType;
use prometheus_client::metrics::gauge::ConstGauge;
use std::fmt;
use std::time::Duration;

/// The operator renews certificates ten days before they expire. A certificate that expires within a week has missed its renewal.
const EXPIRY_WARNING_PERIOD: Duration = Duration::from_secs(7 * 24 * 3600);

/// Prints no fields, so that private keys cannot appear in logs.
impl fmt::Debug for Tls {
    fn fmt(&self, formatter: &mut fmt::Formatter<'_>) -> fmt::Result {
        formatter.write_str("Tls")
    }
}

/// Exports the state of the node's credentials.
impl Collector for Tls {
    fn encode(&self, mut encoder: DescriptorEncoder) -> Result<(), fmt::Error> {
        let in_a_week =
            UnixTime::since_unix_epoch(Duration::from_secs(UnixTime::now().as_secs()) + EXPIRY_WARNING_PERIOD);
        // `self.clients` is the optional, separate certificate that this node presents to clients.
        let expiring_for_clients =
            self.clients.as_ref().is_some_and(|certificate| certificate.check(in_a_week).is_err());
        let expiring_for_nodes = self.credentials().identity.check(in_a_week).is_err();
        // In the same order as `reload_statuses`, which has one entry for each of the two certificates.
        let expiring = [expiring_for_nodes, expiring_for_clients];
        let stale = self.reload_statuses.each_ref().map(|status| status.error.lock().is_some());
        let gauges = [
            ("annulus_certificate_expiring", "1 if the certificate in use expires within a week", expiring),
            (
                "annulus_certificate_stale",
                "1 if a new certificate is unusable and the previous one is still in use",
                stale,
            ),
        ];
        for (name, help, values) in gauges {
            let mut family = encoder.encode_descriptor(name, help, None, MetricType::Gauge)?;
            for (status, value) in self.reload_statuses.iter().zip(values) {
                let labels = [("shown_to", status.audience)];
                ConstGauge::new(i64::from(value)).encode(family.encode_family(&labels)?)?;
            }
        }
        let help = "Connections to the peer port without a certificate of this cluster";
        let name = "annulus_peer_connections_refused";
        self.refused_connections.encode(encoder.encode_descriptor(name, help, None, MetricType::Counter)?)
    }
}

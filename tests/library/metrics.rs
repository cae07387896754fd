//! The names and explanations of metrics.

use redynamo::metrics::MetricKind;

#[test]
fn metrics_follow_prometheus_naming_and_have_help_text() {
    for metric in redynamo::metrics::declared() {
        let known = ["redynamo_", "process_"]
            .iter()
            .any(|prefix| metric.name.starts_with(prefix));
        assert!(known, "{}", metric.name);
        let counts = matches!(metric.kind, MetricKind::Counter | MetricKind::Fractions);
        assert_eq!(
            counts,
            metric.name.ends_with("_total"),
            "{}: only counters end so",
            metric.name
        );
        assert!(
            metric.help.ends_with('.') && metric.help.len() > 10,
            "{}: {}",
            metric.name,
            metric.help
        );
    }
}

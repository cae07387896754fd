//! The rules of this codebase that the compiler does not check, one module for each topic.
//!
//! The checks are functions over texts, so each has a test that plants what it must find.

#![allow(clippy::unwrap_used, reason = "a test that cannot go on fails")]

mod tidy {
    mod citations;
    mod files;
    mod imports;
    mod names;
    mod rooms;
    mod source;
    mod style;
    mod walls;
}

#[test]
fn metrics_are_named_as_prometheus_wants_and_explained() {
    use redynamo::metrics::MetricKind;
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

//! The response to one scrape, in Prometheus' text format.
//!
//! metrics-exporter-prometheus renders every line. Counters and gauges are recorded through `metrics`, in a recorder that
//! lives for one page: a permanent recorder would keep the series of removed databases, and cannot reset a counter.
//!
//! Histograms and fractional counters go directly to the exporter's formatter. Its recorder has no fractional counters,
//! and stores every observation of a histogram until the next scrape, so each command would cost memory.

use std::fmt::Display;

use metrics::{Key, KeyName, Label, Level, Metadata, Recorder};
use metrics_exporter_prometheus::formatting::{
    write_help_line, write_metric_line, write_type_line,
};
use metrics_exporter_prometheus::{LabelSet, PrometheusBuilder, PrometheusRecorder};

use super::{Metric, MetricKind, declared, redis};
use crate::invariant::check;

/// Builds the response to one scrape.
pub struct MetricsPage {
    recorder: PrometheusRecorder,
    /// The rendered Prometheus text of histograms and floating-point counters.
    rest: String,
}

/// A snapshot of a duration histogram.
#[derive(Debug, Clone, PartialEq, Default)]
pub struct Timings {
    /// Ascending bucket bounds in seconds, each with its cumulative count.
    pub(crate) cumulative: Vec<(f64, u64)>,
    pub count: u64,
    /// The sum of all observations, in seconds.
    pub sum: f64,
}

impl MetricsPage {
    /// Creates an empty page with the descriptions of all metrics registered.
    pub fn new() -> MetricsPage {
        let recorder = PrometheusBuilder::new().build_recorder();
        for metric in declared().chain(redis::FAMILIES.iter().copied()) {
            let name = KeyName::from_const_str(metric.name);
            match metric.kind {
                MetricKind::Counter => recorder.describe_counter(name, None, metric.help.into()),
                MetricKind::Gauge => recorder.describe_gauge(name, None, metric.help.into()),
                MetricKind::Fractions | MetricKind::Histogram => {}
            }
        }
        MetricsPage {
            recorder,
            rest: String::new(),
        }
    }

    /// Writes a counter; `labels` in the order in which they are declared.
    pub fn count(&mut self, metric: &Metric, labels: &[&str], value: u64) {
        check_kind(metric, MetricKind::Counter);
        self.recorder
            .register_counter(&key(metric, labels), &ABOUT)
            .absolute(value);
    }

    /// Writes a counter or gauge that has no labels.
    pub fn set(&mut self, metric: &Metric, value: impl TryInto<u64>) {
        let value = value.try_into().unwrap_or(u64::MAX);
        match metric.kind {
            MetricKind::Counter => self.count(metric, &[], value),
            _ => self.whole(metric, &[], value),
        }
    }

    pub fn gauge(&mut self, metric: &Metric, labels: &[&str], value: impl Into<f64>) {
        check_kind(metric, MetricKind::Gauge);
        self.recorder
            .register_gauge(&key(metric, labels), &ABOUT)
            .set(value.into());
    }

    /// Writes a gauge of a whole number: exact up to 2^53.
    pub fn whole(&mut self, metric: &Metric, labels: &[&str], value: u64) {
        self.gauge(metric, labels, value as f64);
    }

    /// Writes a floating-point counter that has no labels.
    pub fn fractions(&mut self, metric: &Metric, value: f64) {
        self.fractions_by::<[&str; 0], &str>(metric, [([], value)]);
    }

    /// Writes all series of a floating-point counter, each given as label values and a value.
    pub fn fractions_by<L: AsRef<[S]>, S: AsRef<str>>(
        &mut self,
        metric: &Metric,
        all: impl IntoIterator<Item = (L, f64)>,
    ) {
        check_kind(metric, MetricKind::Fractions);
        self.head(metric, "counter");
        for (labels, value) in all {
            let labels = label_set(metric, labels.as_ref());
            self.line(metric, None, &labels, None, value);
        }
    }

    /// Writes all series of a histogram, each given as label values and bucket counts.
    pub fn histogram<L: AsRef<[S]>, S: AsRef<str>>(
        &mut self,
        metric: &Metric,
        all: impl IntoIterator<Item = (L, Timings)>,
    ) {
        check_kind(metric, MetricKind::Histogram);
        self.head(metric, "histogram");
        for (labels, timings) in all {
            let labels = label_set(metric, labels.as_ref());
            for (bound, count) in timings.cumulative {
                self.line(metric, Some("bucket"), &labels, Some(&bound), count);
            }
            let total = timings.count;
            self.line(metric, Some("bucket"), &labels, Some(&"+Inf"), total);
            self.line(metric, Some("sum"), &labels, None, timings.sum);
            self.line(metric, Some("count"), &labels, None, total);
        }
        self.rest.push('\n');
    }

    pub fn render(self) -> String {
        self.recorder.handle().render() + &self.rest
    }

    fn head(&mut self, metric: &Metric, kind: &str) {
        write_help_line(&mut self.rest, metric.name, None, None, metric.help);
        write_type_line(&mut self.rest, metric.name, None, None, kind);
    }

    fn line(
        &mut self,
        metric: &Metric,
        suffix: Option<&'static str>,
        labels: &LabelSet,
        bound: Option<&dyn Display>,
        value: impl Display,
    ) {
        let (out, bound) = (&mut self.rest, bound.map(|bound| ("le", bound)));
        write_metric_line(out, metric.name, suffix, labels, bound, value, None);
    }
}

impl Default for MetricsPage {
    fn default() -> Self {
        MetricsPage::new()
    }
}

/// Metadata that the `metrics` API requires and the exporter ignores.
static ABOUT: Metadata<'static> = Metadata::new("redynamo", Level::INFO, None);

fn check_kind(metric: &Metric, kind: MetricKind) {
    let name = metric.name;
    check!(metric.kind == kind, "metric {} has a different type", name);
}

fn label_set(metric: &Metric, labels: &[impl AsRef<str>]) -> LabelSet {
    LabelSet::from_key_and_global(&key(metric, labels), &Default::default())
}

fn key(metric: &Metric, labels: &[impl AsRef<str>]) -> Key {
    check!(
        metric.labels.len() == labels.len(),
        "metric {} has different labels",
        metric.name
    );
    let pairs = metric.labels.iter().zip(labels);
    let labels = pairs.map(|(name, value)| Label::new(*name, value.as_ref().to_owned()));
    Key::from_parts(metric.name, labels.collect::<Vec<_>>())
}

#[cfg(test)]
mod tests {
    use super::super::{COMMAND_DURATION, COMMANDS, KEYS, PROCESS_CPU_SECONDS};
    use super::*;

    #[test]
    fn a_scrape_renders_its_values_and_none_from_earlier_scrapes() {
        let mut page = MetricsPage::new();
        page.count(&COMMANDS, &["get", "ok"], 3);
        page.count(&COMMANDS, &["a\"b", "ok"], 1);
        page.whole(&KEYS, &["0"], 7);
        page.fractions(&PROCESS_CPU_SECONDS, 1.25);
        page.fractions_by(&redis::COMMANDS_DURATION, [(["a\"b\\"], 0.5)]);
        let text = page.render();
        for line in [
            "# HELP redynamo_keys Keys of the whole cluster by database.",
            "# TYPE redynamo_commands_total counter",
            "redynamo_commands_total{cmd=\"get\",outcome=\"ok\"} 3",
            "redynamo_commands_total{cmd=\"a\\\"b\",outcome=\"ok\"} 1",
            "redynamo_keys{db=\"0\"} 7",
            "# TYPE process_cpu_seconds_total counter",
            "process_cpu_seconds_total 1.25",
            r#"redis_commands_duration_seconds_total{cmd="a\"b\\"} 0.5"#,
        ] {
            assert!(text.lines().any(|shown| shown == line), "{line} in\n{text}");
        }
        assert_eq!(MetricsPage::new().render().trim(), "");
    }

    #[test]
    fn a_histogram_has_buckets_sum_and_count_for_each_class() {
        let mut page = MetricsPage::new();
        let timings = Timings {
            cumulative: vec![(0.000025, 1), (0.5, 4)],
            count: 6,
            sum: 9.5,
        };
        page.histogram(
            &COMMAND_DURATION,
            [(["read"], timings), (["write"], Timings::default())],
        );
        let text = page.render();
        let shown: Vec<&str> = text.lines().filter(|line| !line.is_empty()).collect();
        let name = "redynamo_command_duration_seconds";
        let expected = [
            format!("# HELP {name} {}", COMMAND_DURATION.help),
            format!("# TYPE {name} histogram"),
            format!("{name}_bucket{{class=\"read\",le=\"0.000025\"}} 1"),
            format!("{name}_bucket{{class=\"read\",le=\"0.5\"}} 4"),
            format!("{name}_bucket{{class=\"read\",le=\"+Inf\"}} 6"),
            format!("{name}_sum{{class=\"read\"}} 9.5"),
            format!("{name}_count{{class=\"read\"}} 6"),
            format!("{name}_bucket{{class=\"write\",le=\"+Inf\"}} 0"),
            format!("{name}_sum{{class=\"write\"}} 0"),
            format!("{name}_count{{class=\"write\"}} 0"),
        ];
        assert_eq!(shown, expected);
    }
}

//! Static checks of dashboards, alerts and the Compose file: the rules of Grafana's dashboard-linter, declared metrics, runbooks,
//! and consistent names and paths. `tests/grafana` checks that Grafana supports the dashboards, and `tests/prometheus` that their
//! queries return data from a real cluster.

use std::collections::{BTreeMap, BTreeSet};
use std::fs;
use std::path::{Path, PathBuf};
use std::process::Command;

use serde_json::{Value, json};

/// Units that panels may have, as Grafana calls them.
const UNITS: [&str; 7] = ["none", "s", "bytes", "Bps", "ops", "cps", "percentunit"];

fn file(name: &str) -> PathBuf {
    Path::new(env!("CARGO_MANIFEST_DIR")).join(name)
}

fn files(directory: &str, ending: &str) -> Vec<(String, String)> {
    let entries = fs::read_dir(file(directory))
        .unwrap()
        .map(|entry| entry.unwrap().path());
    let mut found: Vec<_> = entries
        .filter(|path| {
            path.extension()
                .is_some_and(|extension| extension == ending)
        })
        .map(|path| {
            (
                path.file_stem().unwrap().to_str().unwrap().to_owned(),
                fs::read_to_string(&path).unwrap(),
            )
        })
        .collect();
    found.sort();
    assert!(!found.is_empty(), "nothing in {directory}");
    found
}

fn boards() -> Vec<(String, Value)> {
    files("grafana/dashboards", "json")
        .into_iter()
        .map(|(name, text)| (name, text.parse().unwrap()))
        .collect()
}

fn list<'a>(value: &'a Value, path: &str) -> &'a [Value] {
    value
        .pointer(path)
        .and_then(Value::as_array)
        .map_or(&[], Vec::as_slice)
}

fn text<'a>(value: &'a Value, path: &str) -> &'a str {
    value
        .pointer(path)
        .and_then(Value::as_str)
        .unwrap_or_default()
}

/// Parses a YAML file of this repository.
fn yaml(name: &str) -> Value {
    serde_yaml_ng::from_str(&fs::read_to_string(file(name)).unwrap())
        .unwrap_or_else(|error| panic!("{name}: {error}"))
}

/// Returns a dashboard's content panels, including those in collapsed rows.
fn panels(board: &Value) -> impl Iterator<Item = &Value> {
    let all = list(board, "/panels")
        .iter()
        .flat_map(|panel| [panel].into_iter().chain(list(panel, "/panels")));
    all.filter(|panel| text(panel, "/type") != "row")
}

/// A PromQL selector: the preceding text, the metric name, the labels, and an optional range.
struct Selector<'a> {
    before: &'a str,
    name: &'a str,
    labels: &'a str,
    range: Option<&'a str>,
}

/// Splits text that starts with `open` into the bracketed part and the rest.
fn within(text: &str, open: char, close: char) -> Option<(&str, &str)> {
    text.trim_start().strip_prefix(open)?.split_once(close)
}

fn selectors(expr: &str) -> Vec<Selector<'_>> {
    const OPERATORS: [&str; 5] = ["and", "or", "unless", "bool", "offset"];
    const BEFORE_LABELS: [&str; 6] = [
        "by",
        "without",
        "on",
        "ignoring",
        "group_left",
        "group_right",
    ];
    let mut found = Vec::new();
    let mut rest = expr;
    while let Some(start) = rest.find(|c: char| c.is_ascii_alphanumeric() || c == '_' || c == '{') {
        let from = &rest[start..];
        let (name, after) = from.split_at(
            from.find(|c: char| !c.is_ascii_alphanumeric() && c != '_')
                .unwrap_or(from.len()),
        );
        rest = after;
        if BEFORE_LABELS.contains(&name) {
            rest = within(after, '(', ')').map_or(after, |(_, rest)| rest);
        } else if !OPERATORS.contains(&name)
            && !name.starts_with(|c: char| c.is_ascii_digit())
            && !["(", "by ", "without "]
                .iter()
                .any(|next| after.trim_start().starts_with(next))
        {
            let (labels, after) = within(after, '{', '}').unwrap_or(("", after));
            let range = within(after, '[', ']');
            let before = &expr[..expr.len() - from.len()];
            found.push(Selector {
                before,
                name,
                labels,
                range: range.map(|(range, _)| range),
            });
            rest = range.map_or(after, |(_, rest)| rest);
        }
    }
    found
}

/// Returns the dashboard-linter rules that a dashboard violates.
fn faults(board: &Value) -> Vec<String> {
    let mut found = of_templates(board);
    if board["editable"] != json!(false) {
        found.push("uneditable-dashboard".to_owned());
    }
    for note in list(board, "/annotations/list") {
        let (name, expr) = (text(note, "/name"), text(note, "/target/expr"));
        found.extend(
            of_target(note, expr)
                .into_iter()
                .map(|rule| format!("{rule} in '{name}': {expr}")),
        );
    }
    for panel in panels(board) {
        let title = text(panel, "/title");
        found.extend(
            of_panel(panel)
                .into_iter()
                .map(|rule| format!("{rule} in '{title}'")),
        );
        for target in list(panel, "/targets") {
            let expr = text(target, "/expr");
            found.extend(
                of_target(target, expr)
                    .into_iter()
                    .map(|rule| format!("{rule} in '{title}': {expr}")),
            );
        }
    }
    found
}

fn of_templates(board: &Value) -> Vec<String> {
    let mut found = Vec::new();
    let variables = list(board, "/templating/list");
    let variable = |name: &str| {
        variables
            .iter()
            .find(|variable| variable["name"] == name)
            .unwrap_or(&Value::Null)
    };
    let datasource = variable("datasource");
    let described = ["/type", "/query", "/label"].map(|path| text(datasource, path));
    if described != ["datasource", "prometheus", "Data source"] {
        found.push("template-datasource".to_owned());
    }
    for (name, label) in [("job", "Job"), ("instance", "Instance")] {
        let variable = variable(name);
        let chosen = variable["multi"] == json!(true) && variable["allValue"] == ".+";
        if !chosen
            || text(variable, "/label") != label
            || text(variable, "/datasource/uid") != "${datasource}"
        {
            found.push(format!("template-{name}"));
        }
    }
    for variable in variables
        .iter()
        .filter(|variable| variable["type"] == "query")
    {
        if !text(variable, "/query").starts_with("label_values(redynamo_") {
            found.push("template-label-promql".to_owned());
        }
        if variable["refresh"] != json!(2) {
            found.push("template-on-time-change-reload".to_owned());
        }
    }
    found
}

fn of_panel(panel: &Value) -> Vec<&'static str> {
    let rules = [
        (
            "panel-datasource",
            text(panel, "/datasource/uid") == "${datasource}",
        ),
        (
            "panel-title-description",
            !text(panel, "/title").is_empty() && text(panel, "/description").ends_with('.'),
        ),
        (
            "panel-units",
            UNITS.contains(&text(panel, "/fieldConfig/defaults/unit")),
        ),
        ("panel-no-targets", !list(panel, "/targets").is_empty()),
    ];
    rules
        .into_iter()
        .filter(|(_, kept)| !kept)
        .map(|(rule, _)| rule)
        .collect()
}

fn of_target(target: &Value, expr: &str) -> Vec<&'static str> {
    let selectors = selectors(expr);
    let all =
        |is_so: &dyn Fn(&Selector) -> bool| !selectors.is_empty() && selectors.iter().all(is_so);
    let is_rate = |selector: &Selector| {
        ["rate(", "irate(", "increase("]
            .iter()
            .any(|function| selector.before.trim_end().ends_with(function))
    };
    let counts = |name: &str| {
        ["_total", "_bucket", "_sum", "_count"]
            .iter()
            .any(|ending| name.ends_with(ending))
    };
    let rules = [
        (
            "panel-datasource",
            text(target, "/datasource/uid") == "${datasource}",
        ),
        // The LogQL rules hold as long as no panel queries logs.
        (
            "target-logql",
            text(target, "/datasource/type") == "prometheus",
        ),
        ("target-logql-auto", !expr.contains("|=")),
        ("target-promql", balanced(expr)),
        (
            "target-rate-interval",
            all(&|one| !is_rate(one) || one.range == Some("$__rate_interval")),
        ),
        (
            "target-job",
            all(&|one| one.labels.contains(r#"job=~"$job""#)),
        ),
        (
            "target-instance",
            all(&|one| one.labels.contains(r#"instance=~"$instance""#)),
        ),
        (
            "target-counter-agg",
            all(&|one| !counts(one.name) || is_rate(one)),
        ),
    ];
    rules
        .into_iter()
        .filter(|(_, kept)| !kept)
        .map(|(rule, _)| rule)
        .collect()
}

fn balanced(expr: &str) -> bool {
    let mut open = Vec::new();
    for c in expr.chars() {
        match c {
            '(' | '[' | '{' => open.push(c),
            ')' | ']' | '}' => {
                let fits = matches!(
                    (open.pop(), c),
                    (Some('('), ')') | (Some('['), ']') | (Some('{'), '}')
                );
                if !fits {
                    return false;
                }
            }
            _ => {}
        }
    }
    open.is_empty() && !expr.is_empty()
}

/// Returns the metric names in an expression, without the `_bucket` suffix of histograms.
fn metrics_in(expr: &str) -> BTreeSet<String> {
    let words = expr.split(|c: char| !c.is_ascii_alphanumeric() && c != '_');
    let ours = words.filter(|word| {
        ["redynamo_", "redis_", "process_"]
            .iter()
            .any(|prefix| word.starts_with(prefix))
    });
    ours.map(|word| word.strip_suffix("_bucket").unwrap_or(word).to_owned())
        .collect()
}

fn expressions(board: &Value) -> Vec<String> {
    let shown = panels(board).flat_map(|panel| list(panel, "/targets"));
    let noted = list(board, "/annotations/list")
        .iter()
        .map(|note| &note["target"]);
    shown
        .chain(noted)
        .map(|target| text(target, "/expr").to_owned())
        .collect()
}

fn alerts() -> Vec<Value> {
    let groups = yaml("grafana/prometheus/alerts.yml");
    list(&groups, "/groups")
        .iter()
        .flat_map(|group| list(group, "/rules"))
        .cloned()
        .collect()
}

#[test]
fn dashboards_pass_the_rules_of_the_grafana_linter() {
    for (name, board) in boards() {
        assert_eq!(faults(&board), Vec::<String>::new(), "{name}");
        assert_eq!(text(&board, "/uid"), format!("redynamo-{name}"));
    }
}

const RIGHT: &str =
    r#"rate(redynamo_forwards_total{job=~"$job", instance=~"$instance"}[$__rate_interval])"#;

#[test]
fn dashboard_lint_violations_are_detected() {
    let (_, board) = boards().remove(0);
    let broken = |path: &str, value: Value| {
        let mut board = board.clone();
        *board.pointer_mut(path).unwrap_or_else(|| panic!("{path}")) = value;
        faults(&board).first().cloned().unwrap_or_default()
    };
    let panel = |path: &str, value: Value| broken(&format!("/panels/1/{path}"), value);
    let target = |expr: &str| panel("targets/0/expr", json!(expr));
    for (found, rule) in [
        (broken("/editable", json!(true)), "uneditable-dashboard"),
        (
            broken("/templating/list/0/query", json!("loki")),
            "template-datasource",
        ),
        (
            broken("/templating/list/0/label", json!("")),
            "template-datasource",
        ),
        (
            broken("/templating/list/1/allValue", json!("")),
            "template-job",
        ),
        (
            broken("/templating/list/2/multi", json!(false)),
            "template-instance",
        ),
        (
            broken("/templating/list/1/query", json!("up")),
            "template-label-promql",
        ),
        (
            broken("/templating/list/1/refresh", json!(1)),
            "template-on-time-change-reload",
        ),
        (panel("datasource/uid", json!("x")), "panel-datasource"),
        (panel("description", json!("")), "panel-title-description"),
        (
            panel("fieldConfig/defaults/unit", json!("furlongs")),
            "panel-units",
        ),
        (panel("targets", json!([])), "panel-no-targets"),
        (
            panel("targets/0/datasource/type", json!("loki")),
            "target-logql",
        ),
        (
            target(r#"x{job=~"$job", instance=~"$instance"} |= "y""#),
            "target-logql-auto",
        ),
        (target("sum(up"), "target-promql"),
        (
            target(r#"rate(x{job=~"$job", instance=~"$instance"}[5m])"#),
            "target-rate-interval",
        ),
        (target(r#"up{instance=~"$instance"}"#), "target-job"),
        (target(r#"up{job=~"$job"}"#), "target-instance"),
        (
            target(r#"redynamo_forwards_total{job=~"$job", instance=~"$instance"}"#),
            "target-counter-agg",
        ),
        // A violation must also be found next to a valid subexpression.
        (target(&format!("{RIGHT} / up")), "target-job"),
        (
            target(&format!("{RIGHT} / sum by (job) (up{{job=~\"$job\"}})")),
            "target-instance",
        ),
        (
            target(&format!("{RIGHT} + {}", RIGHT.replace("rate(", "sum("))),
            "target-counter-agg",
        ),
        (
            target(&format!(
                "{RIGHT} + {}",
                RIGHT.replace("$__rate_interval", "5m")
            )),
            "target-rate-interval",
        ),
        (
            target(
                &RIGHT
                    .replace("rate(", "sum(")
                    .replace("[$__rate_interval]", ""),
            ),
            "target-counter-agg",
        ),
        (
            panel("targets/0/datasource/uid", json!("x")),
            "panel-datasource",
        ),
        (
            broken("/annotations/list/0/target/expr", json!("changes(up[1m])")),
            "target-job",
        ),
        (
            broken(
                "/panels/0/panels",
                json!([{"type": "stat", "title": "folded"}]),
            ),
            "panel-datasource",
        ),
    ] {
        assert!(found.starts_with(rule), "{rule}: {found}");
    }
}

#[test]
fn every_metric_in_dashboards_and_alerts_is_declared() {
    let declared: BTreeSet<&str> = redynamo::metrics::declared()
        .chain(redynamo::metrics::redis::FAMILIES.iter().copied())
        .map(|metric| metric.name)
        .collect();
    let alerts = fs::read_to_string(file("grafana/prometheus/alerts.yml")).unwrap();
    let shown = boards()
        .into_iter()
        .flat_map(|(_, board)| expressions(&board));
    for expr in shown.chain([alerts]) {
        for name in metrics_in(&expr) {
            assert!(
                declared.contains(name.as_str()),
                "{name} is not declared: {expr:.200}"
            );
        }
    }
}

#[test]
fn every_alert_has_a_runbook_and_every_runbook_an_alert() {
    let pages: BTreeSet<String> = files("docs/runbooks", "md")
        .into_iter()
        .map(|(name, _)| name)
        .collect();
    let mut linked = BTreeSet::new();
    for alert in alerts() {
        for path in [
            "/alert",
            "/expr",
            "/for",
            "/annotations/summary",
            "/annotations/description",
        ] {
            assert!(!text(&alert, path).is_empty(), "{path} of {alert}");
        }
        assert!(
            ["warning", "critical"].contains(&text(&alert, "/labels/severity")),
            "{alert}"
        );
        // The Compose file makes Prometheus serve the runbooks at this URL.
        let page =
            text(&alert, "/annotations/runbook_url").strip_prefix("http://localhost:9090/user/");
        linked.insert(
            page.and_then(|page| page.strip_suffix(".md"))
                .unwrap()
                .to_owned(),
        );
    }
    assert_eq!(pages, linked);
}

#[test]
fn the_compose_file_matches_the_prometheus_and_grafana_configuration() {
    let compose = yaml("grafana/compose.yaml");
    let services = compose["services"].as_object().unwrap();
    let is_node = |service: &Value| service["<<"]["image"] == "redynamo";
    let builds = |service: &Value| !service["build"].is_null() || !service["<<"]["build"].is_null();
    assert_eq!(
        services.values().filter(|service| builds(service)).count(),
        1,
        "several would write one image at once"
    );
    let nodes: BTreeSet<String> = services
        .iter()
        .filter(|(_, service)| is_node(service))
        .map(|(name, _)| format!("{name}:26379"))
        .collect();
    let scraped = yaml("grafana/prometheus/prometheus.yml");
    let targets = list(&scraped, "/scrape_configs/0/static_configs/0/targets");
    assert_eq!(
        targets
            .iter()
            .map(|target| target.as_str().unwrap().to_owned())
            .collect::<BTreeSet<_>>(),
        nodes
    );
    assert_eq!(
        text(&scraped, "/scrape_configs/0/job_name"),
        "redynamo",
        "the dashboards and alerts choose it"
    );
    for (name, service) in services.iter().filter(|(_, service)| is_node(service)) {
        let words: Vec<&str> = list(service, "/command")
            .iter()
            .map(|word| word.as_str().unwrap())
            .collect();
        let output = Command::new(env!("CARGO_BIN_EXE_redynamo"))
            .args(&words)
            .arg("--check-config")
            .output()
            .unwrap();
        assert!(
            output.status.success(),
            "{name}: {}",
            String::from_utf8_lossy(&output.stderr)
        );
        // Every node, even the first, needs `--join` to rejoin after losing its disk.
        let joined = words
            .iter()
            .position(|word| *word == "--join")
            .map(|at| words[at + 1])
            .unwrap_or_default();
        let others: Vec<&str> = joined
            .split(',')
            .filter(|other| services.contains_key(*other) && other != name)
            .collect();
        assert!(!others.is_empty(), "{name} joins '{joined}'");
    }
    // Asserts that a path in a container is mounted from an existing file.
    let mounted = |service: &str, path: &str| {
        let volumes = list(&services[service], "/volumes")
            .iter()
            .map(|volume| volume.as_str().unwrap());
        let mut places = volumes.filter_map(|volume| volume.strip_suffix(":ro")?.split_once(':'));
        let found =
            places.find_map(|(from, to)| Some(format!("grafana/{from}{}", path.strip_prefix(to)?)));
        assert!(
            found.as_ref().is_some_and(|found| file(found).exists()),
            "{path} of {service} is {found:?}"
        );
    };
    let words = list(&services["prometheus"], "/command")
        .iter()
        .filter_map(|word| word.as_str()?.split_once('='));
    let words: BTreeMap<&str, &str> = words.collect();
    mounted("prometheus", words["--config.file"]);
    mounted(
        "prometheus",
        &format!("{}/RedynamoNodeDown.md", words["--web.user-assets"]),
    );
    mounted(
        "grafana",
        "/etc/grafana/provisioning/datasources/prometheus.yaml",
    );
    let home = text(
        &services["grafana"],
        "/environment/GF_DASHBOARDS_DEFAULT_HOME_DASHBOARD_PATH",
    )
    .to_owned();
    mounted("grafana", &home);
    let provider = yaml("grafana/provisioning/dashboards/redynamo.yaml");
    assert!(home.starts_with(text(&provider, "/providers/0/options/path")));
    let source = yaml("grafana/provisioning/datasources/prometheus.yaml");
    assert_eq!(
        text(&source, "/datasources/0/url"),
        "http://prometheus:9090",
        "the service and its port"
    );
}

#[test]
#[ignore = "needs promtool"]
fn promtool_understands_every_expression() {
    let dir = tempfile::tempdir().unwrap();
    let mut rules = "groups:\n- name: shown\n  rules:\n".to_owned();
    for (at, expr) in boards()
        .iter()
        .flat_map(|(_, board)| expressions(board))
        .enumerate()
    {
        let expr = expr.replace("$__rate_interval", "1m");
        rules.push_str(&format!(
            "  - record: shown:{at}\n    expr: {}\n",
            json!(expr)
        ));
    }
    let shown = dir.path().join("shown.yml");
    fs::write(&shown, rules).unwrap();
    let mut promtool = Command::new("promtool");
    promtool
        .args(["check", "rules"])
        .arg(&shown)
        .arg(file("grafana/prometheus/alerts.yml"));
    let output = promtool
        .output()
        .expect("promtool (Debian: prometheus) is not installed");
    assert!(
        output.status.success(),
        "{}",
        String::from_utf8_lossy(&output.stderr)
    );
}

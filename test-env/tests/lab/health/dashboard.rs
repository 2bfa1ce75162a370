//! The Grafana dashboard's queries, evaluated by promtool.

use std::fs;

use anyhow::{Context, Result, ensure};
use onemac_test_env::run;
use serde_json::{Value, json};

const DASHBOARD: &str = include_str!("../../../../examples/grafana/onemac.json");

/// One minute is the default scrape interval of Prometheus. A range with fewer than two samples
/// results in an empty panel.
#[test]
#[ignore = "needs promtool"]
fn rates_have_data_with_a_one_minute_scrape_interval() -> Result<()> {
    let dashboard: Value = serde_json::from_str(DASHBOARD)?;
    let panels = dashboard["panels"].as_array().context("no panels")?;
    let targets = panels
        .iter()
        .flat_map(|panel| panel["targets"].as_array().into_iter().flatten());
    let queries = targets
        .filter_map(|target| target["expr"].as_str())
        .filter(|query| query.contains('['));
    let mut tests = Vec::new();
    for query in queries {
        let mut words = query.split(|c: char| !c.is_alphanumeric() && c != '_');
        let metric = words
            .find(|word| word.starts_with("onemac_"))
            .context("no metric")?;
        tests.push(json!({
            "interval": "1m",
            "input_series": [{ "series": format!(r#"{metric}{{cluster="a", outcome="accepted"}}"#), "values": "0+60x10" }],
            "promql_expr_test": [{
                "expr": format!("count({})", query.replace("$cluster", "a")),
                "eval_time": "9m30s",
                "exp_samples": [{ "labels": "{}", "value": 1 }],
            }],
        }));
    }
    ensure!(
        tests.len() >= 4,
        "only {} queries have a range",
        tests.len()
    );
    let file = std::env::temp_dir().join(format!("onemac-rates-{}.yml", std::process::id()));
    fs::write(&file, json!({ "tests": tests }).to_string())?;
    let tested = run("promtool", &["test", "rules", &file.display().to_string()]);
    fs::remove_file(&file)?;
    tested.map(drop)
}

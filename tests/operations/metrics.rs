//! The table of metrics in docs/metrics.md is the one in the code.

use std::fmt::Write as _;
use std::fs;
use std::path::Path;

use outrigger::telemetry::{Kind, METRICS};

const BEGIN: &str = "<!-- metrics -->\n";
const END: &str = "<!-- /metrics -->\n";

fn table() -> String {
    let mut table = "| metric | kind | meaning |\n| --- | --- | --- |\n".to_owned();
    for metric in METRICS {
        let kind = match metric.kind {
            Kind::Counter => "counter",
            Kind::Gauge => "gauge",
            Kind::Histogram => "histogram",
        };
        writeln!(table, "| `{}` | {kind} | {} |", metric.name, metric.help).unwrap();
    }
    table
}

#[test]
fn the_documented_metrics_are_those_of_the_code() {
    let file = Path::new(env!("CARGO_MANIFEST_DIR")).join("docs/metrics.md");
    let text = fs::read_to_string(&file).unwrap();
    let (before, rest) = text.split_once(BEGIN).expect("the mark before the table is there");
    let (found, after) = rest.split_once(END).expect("the mark after the table is there");
    let table = table();
    if std::env::var("OPERATIONS").is_ok_and(|how| how == "write") {
        fs::write(&file, format!("{before}{BEGIN}{table}{END}{after}")).unwrap();
        return;
    }
    assert_eq!(found, table, "write it anew: OPERATIONS=write cargo test --test program operations::metrics");
}

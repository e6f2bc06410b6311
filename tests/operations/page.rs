//! The commands of the manual, section by section. A test takes a [`Procedure`] and has to run all of it, in its order.

use std::fs;
use std::path::Path;
use std::process::{Command, Output};

use crate::common::{Cluster, TEST_TIMEOUT};
use crate::operator::done;

/// The pages that have procedures. A procedure is found by its heading, so no two of their headings may be the same.
const PAGES: [&str; 4] = ["docs/operations.md", "docs/kubernetes.md", "docs/upgrading.md", "docs/alerts.md"];

/// Procedures that need Kubernetes, and the tests of tests/helm and tests/kubernetes that do what they say.
const BY_THE_CHART: [(&str, &[&str]); 7] = [
    (
        "Install",
        &["test_pods_find_each_other_by_name_wherever_they_are_started", "test_a_chart_of_ones_own_adds_the_sidecar"],
    ),
    (
        "Upgrade and downgrade",
        &[
            "test_an_upgrade_keeps_the_key_and_the_voters",
            "test_pods_that_lose_their_emptydir_one_after_the_other_lose_nothing",
        ],
    ),
    (
        "Scale",
        &[
            "test_votes_follow_pods_through_upgrades_rollbacks_and_kubectl_scale",
            "test_a_rollback_takes_votes_away_too",
        ],
    ),
    ("Change the configuration or the volumes", &["test_an_upgrade_keeps_the_key_and_the_voters"]),
    ("From 0.3.0", &["test_an_installation_of_0_3_0_keeps_its_image_if_the_tag_is_set"]),
    ("Uninstall", &["test_uninstall_and_start_over_from_rendered_manifests"]),
    ("Replace a node", &["test_pods_that_lose_their_emptydir_one_after_the_other_lose_nothing"]),
];

pub(crate) fn read(file: &str) -> String {
    fs::read_to_string(Path::new(env!("CARGO_MANIFEST_DIR")).join(file)).unwrap()
}

fn manual() -> String {
    PAGES.map(read).join("\n")
}

/// Each heading, with the lines of the blocks and the spans of code below it.
fn sections(text: &str) -> Vec<(String, Vec<String>)> {
    let mut sections: Vec<(String, Vec<String>)> = Vec::new();
    for (n, part) in text.split("```").enumerate() {
        if n % 2 == 1 {
            let lines = part.lines().skip(1).map(|line| line.split(" #").next().unwrap().trim().to_owned());
            sections.last_mut().unwrap().1.extend(lines);
            continue;
        }
        for paragraph in part.split("\n\n") {
            if paragraph.starts_with('#') {
                sections.push((paragraph.trim_start_matches('#').trim().to_owned(), Vec::new()));
            }
            let spans = paragraph.split('`').skip(1).step_by(2);
            sections.last_mut().unwrap().1.extend(spans.map(|span| span.replace('\n', " ")));
        }
    }
    sections
}

fn runs_here(code: &str) -> bool {
    ["o ", "sqlite3 "].iter().any(|start| code.starts_with(start))
}

fn changes_kubernetes(code: &str) -> bool {
    ["helm ", "kubectl delete "].iter().any(|start| code.starts_with(start))
}

/// The commands of one section that are still to be run.
pub(crate) struct Procedure(std::vec::IntoIter<String>);

impl Procedure {
    pub(crate) fn of(heading: &str) -> Self {
        let mut sections = sections(&manual()).into_iter();
        let (_, mut code) = sections.find(|(found, _)| found == heading).expect(heading);
        code.retain(|code| runs_here(code));
        Self(code.into_iter())
    }

    /// The next command, which has to have these words in it.
    #[track_caller]
    pub(crate) fn next(&mut self, words: &str) -> Step {
        let line = self.0.next().expect(words);
        assert!(line.contains(words), "the page says {line:?} where the test expects {words:?}");
        Step(line)
    }
}

impl Drop for Procedure {
    fn drop(&mut self) {
        assert!(std::thread::panicking() || self.0.len() == 0, "the test has not run {:?}", self.0);
    }
}

/// One command of the page.
pub(crate) struct Step(String);

impl Step {
    /// With this node for `N` and `NODE`.
    pub(crate) fn with(&self, node: usize) -> Self {
        let line = self.0.replace("NODE", "app-outrigger-N");
        Self(line.replace("o N ", &format!("o {node} ")).replace("-N", &format!("-{node}")))
    }

    /// Runs it in a shell. Only the names of the nodes and the place of the backups are the test's.
    pub(crate) fn run(&self, cluster: &Cluster) -> Output {
        let line = self.0.replace("app-outrigger-", "n").replace("/backups/", "backups/");
        let program = env!("CARGO_BIN_EXE_outrigger");
        let script =
            format!(r#"o() {{ n=$1; shift; timeout {} "$0" --socket "n$n/s" "$@"; }}; {line}"#, TEST_TIMEOUT.as_secs());
        let mut shell = Command::new("sh");
        shell.arg("-c").arg(script).arg(program).current_dir(&cluster.dir);
        let output = tokio::task::block_in_place(|| shell.output().unwrap());
        println!("$ {line}\n{}{}", String::from_utf8_lossy(&output.stderr), String::from_utf8_lossy(&output.stdout));
        output
    }

    /// What it prints; it has to succeed.
    #[track_caller]
    pub(crate) fn done(&self, cluster: &Cluster) -> String {
        done(&self.run(cluster))
    }
}

fn untried(page: &str) -> Vec<String> {
    let here = ["files", "recovery", "routine"].map(|file| read(&format!("tests/operations/{file}.rs"))).concat();
    let chart = ["chart", "pods", "upgrade"].map(|file| read(&format!("tests/helm/test_{file}.py"))).concat();
    let chart = chart + &read("tests/kubernetes/test_voters.py");
    let is_tried = |(heading, code): &(String, Vec<String>)| {
        let is_there = |test: &&str| chart.contains(&format!("def {test}("));
        let by_chart = BY_THE_CHART.iter().any(|(of, tests)| of == heading && tests.iter().all(is_there));
        let is_here = here.contains(&format!("Procedure::of(\"{heading}\")"));
        code.iter().all(|code| (is_here || !runs_here(code)) && (by_chart || !changes_kubernetes(code)))
    };
    sections(page).into_iter().filter(|section| !is_tried(section)).map(|(heading, _)| heading).collect()
}

#[test]
fn every_procedure_has_a_test() {
    assert_eq!(untried(&manual()), [""; 0]);
    let new = "# A\n\nRun `o 0\nscrub`.\n\n## B\n\n```sh\nhelm uninstall app\n```\n\n## C\n\nSee `status`.\n";
    assert_eq!(untried(new), ["A", "B"]);
}

//! What the documents say can be done: the examples of README.md and docs/guide/ run as they stand, against a real
//! `outrigger dev`, and every link leads somewhere.
//!
//! An example is a block that begins with "```sh run". Comments right below a command are what it prints, with `…` for
//! whatever differs from run to run. "```sh run without=b,c" runs once these nodes are killed.

use std::collections::{BTreeMap, BTreeSet};
use std::fmt::Write as _;
use std::fs;
use std::io::{BufRead as _, BufReader};
use std::os::unix::process::CommandExt as _;
use std::path::{Path, PathBuf};
use std::process::{Child, Command, Stdio};
use std::sync::mpsc;
use std::time::Duration;

use rustix::process::{Pid, Signal, kill_process_group};

use crate::common::PATIENT;
use crate::skip::{not_installed, skip};

/// Far more than any page takes; only a failing test waits for it.
const TEST_TIMEOUT: Duration = Duration::from_secs(120);
/// What examples need beside the program and a shell. An example whose tool is not installed is skipped.
const TOOLS: [&str; 4] = ["curl", "openssl", "redis-cli", "sqlite3"];

/// Runs what `cargo run --example NAME -- …` would, which the tests were built with.
const CARGO: &str = r#"cargo() { example=$3; shift 4; "$BUILT/$example" "$@"; }"#;

/// A process with all that it has started, which end with it.
struct Group(Child);

impl Group {
    fn start(command: &mut Command) -> Self {
        Self(command.process_group(0).spawn().unwrap())
    }
}

impl Drop for Group {
    fn drop(&mut self) {
        // It may have ended by itself.
        let _ = kill_process_group(Pid::from_child(&self.0), Signal::KILL);
        let _ = self.0.wait();
    }
}

/// Commands, and the lines that the last of them print.
#[derive(Debug, Default, PartialEq, Eq)]
struct Step {
    commands: String,
    printed: Vec<String>,
}

/// A block that is to run.
#[derive(Debug)]
struct Example {
    line: usize,
    /// These nodes are dead by then.
    without: Vec<String>,
    steps: Vec<Step>,
}

fn root() -> PathBuf {
    PathBuf::from(env!("CARGO_MANIFEST_DIR"))
}

fn built_examples() -> PathBuf {
    Path::new(env!("CARGO_BIN_EXE_outrigger")).with_file_name("examples")
}

fn documents(folder: &str) -> Vec<String> {
    let entries = fs::read_dir(root().join(folder)).unwrap();
    let names = entries.map(|entry| entry.unwrap().file_name().into_string().unwrap());
    let mut found: Vec<String> =
        names.filter(|name| name.ends_with(".md")).map(|name| folder.to_owned() + &name).collect();
    found.sort();
    found
}

fn examples(text: &str) -> Vec<Example> {
    let mut examples = Vec::new();
    let mut lines = text.lines().enumerate();
    while let Some((at, line)) = lines.next() {
        let Some(marks) = line.strip_prefix("```sh run") else { continue };
        let without = marks.trim().strip_prefix("without=").unwrap_or_default();
        let without = without.split(',').filter(|node| !node.is_empty()).map(str::to_owned).collect();
        let mut steps = vec![Step::default()];
        for (_, line) in lines.by_ref().take_while(|(_, line)| *line != "```") {
            let step = steps.last_mut().unwrap();
            match line.strip_prefix("# ") {
                Some(printed) if !step.commands.is_empty() => step.printed.push(printed.to_owned()),
                _ if step.printed.is_empty() => step.commands += &format!("{line}\n"),
                _ => steps.push(Step { commands: format!("{line}\n"), printed: Vec::new() }),
            }
        }
        examples.push(Example { line: at + 1, without, steps });
    }
    examples
}

fn is_installed(tool: &str) -> bool {
    std::env::split_paths(&std::env::var_os("PATH").unwrap_or_default()).any(|folder| folder.join(tool).is_file())
}

/// Whether `line` is what was promised, where `…` stands for anything.
fn is_like(line: &str, promised: &str) -> bool {
    // On a terminal `redis-cli` quotes a string, says what a number is, and that there is nothing.
    if promised.strip_prefix('"').and_then(|rest| rest.strip_suffix('"')) == Some(line) {
        return true;
    }
    let promised = if promised == "(nil)" { "" } else { promised.strip_prefix("(integer) ").unwrap_or(promised) };
    let parts: Vec<&str> = promised.split('…').collect();
    let [first, middle @ .., last] = parts.as_slice() else { return line == promised };
    let rest = line.strip_prefix(first);
    let rest = rest.and_then(|rest| middle.iter().try_fold(rest, |rest, part| Some(rest.split_once(part)?.1)));
    rest.is_some_and(|rest| rest.ends_with(last))
}

/// One page as a script. Each step's output goes into a file of its own, and `at` tells how far it came.
fn script(page: &str, examples: &[Example], nodes: &BTreeMap<String, String>) -> (String, Vec<(String, Vec<String>)>) {
    let (mut script, mut promised) = (format!("set -e\n{CARGO}\n"), Vec::new());
    for example in examples {
        let place = format!("{page}:{}", example.line);
        let needs = |tool: &&str| example.steps.iter().any(|step| step.commands.contains(*tool));
        if needs(&"cargo run") && !built_examples().is_dir() {
            skip("not-built", &format!("the example at {place} needs `cargo build --examples`"));
            continue;
        }
        if let Some(missing) = TOOLS.iter().filter(|tool| needs(tool)).find(|tool| !is_installed(tool)) {
            not_installed(&format!("for the example at {place}, {missing}"));
            continue;
        }
        for node in &example.without {
            writeln!(script, "kill -9 {} 2>/dev/null || true", nodes[node]).unwrap();
        }
        for step in &example.steps {
            let number = promised.len();
            writeln!(script, "echo {number} >\"$STEPS/at\"\n{{\n{}}} >\"$STEPS/{number}\"", step.commands).unwrap();
            promised.push((place.clone(), step.printed.clone()));
        }
    }
    (script, promised)
}

/// Runs a page's examples one after the other, in one shell.
fn run(page: &str, examples: &[Example], dir: &Path, nodes: &BTreeMap<String, String>) {
    let steps = dir.join("steps").join(page.replace('/', "-"));
    fs::create_dir_all(&steps).unwrap();
    let (script, promised) = script(page, examples, nodes);
    let program = Path::new(env!("CARGO_BIN_EXE_outrigger")).parent().unwrap().to_owned();
    let path = std::env::var_os("PATH").unwrap_or_default();
    let path = std::env::join_paths(std::iter::once(program).chain(std::env::split_paths(&path))).unwrap();
    let errors = fs::File::create(steps.join("errors")).unwrap();
    let mut shell = Command::new("sh");
    shell.args(["-c", &script]).current_dir(dir).env("PATH", path).env("STEPS", &steps).env("BUILT", built_examples());
    shell.envs([PATIENT]);
    let mut shell = Group::start(shell.stdin(Stdio::null()).stderr(errors));
    let ended = (0..TEST_TIMEOUT.as_millis() / 20).find_map(|_| {
        std::thread::park_timeout(Duration::from_millis(20));
        shell.0.try_wait().unwrap()
    });
    let read = |name: &str| fs::read_to_string(steps.join(name)).unwrap_or_default();
    if !ended.is_some_and(|status| status.success()) {
        let at = read("at");
        let place = at.trim().parse().ok().and_then(|at: usize| promised.get(at)).map_or(page, |(place, _)| place);
        panic!("{place}: {ended:?} (none: it takes too long)\n{}\n{}", read(at.trim()), read("errors"));
    }
    for (number, (place, promised)) in promised.iter().enumerate() {
        let printed = read(&number.to_string());
        let last: Vec<&str> = printed.lines().collect();
        let last = &last[last.len().saturating_sub(promised.len())..];
        let is_kept = last.len() == promised.len() && last.iter().zip(promised).all(|(line, like)| is_like(line, like));
        assert!(is_kept, "{place} says\n{}\nand it is\n{printed}\n{}", promised.join("\n"), read("errors"));
    }
}

#[test]
fn examples_run_as_they_stand() {
    let temp = tempfile::tempdir().unwrap();
    let mut dev = Command::new(env!("CARGO_BIN_EXE_outrigger"));
    let mut dev = Group::start(dev.arg("dev").envs([PATIENT]).current_dir(&temp).stdout(Stdio::piped()));
    let (send, lines) = mpsc::channel();
    let out = dev.0.stdout.take().unwrap();
    std::thread::spawn(move || BufReader::new(out).lines().map_while(Result::ok).try_for_each(|line| send.send(line)));
    let mut nodes = BTreeMap::new();
    loop {
        let line = lines.recv_timeout(TEST_TIMEOUT).unwrap();
        let mut words = line.split_whitespace().map(str::to_owned);
        match (words.next(), words.next()) {
            (Some(node), Some(pid)) if pid.parse::<u32>().is_ok() => drop(nodes.insert(node, pid)),
            _ if line.contains("Ctrl-C") => break,
            _ => {}
        }
    }
    let mut pages: Vec<(String, Vec<Example>)> = Vec::new();
    for page in documents("docs/guide/").into_iter().chain(["README.md".to_owned()]) {
        let text = fs::read_to_string(root().join(&page)).unwrap();
        let opening = text.split("\n## ").next().unwrap();
        assert!(page == "README.md" || !examples(opening).is_empty(), "{page} does not open with an example that runs");
        pages.push((page, examples(&text)));
    }
    // Who was killed stays dead.
    pages.sort_by_key(|(_, examples)| examples.iter().map(|example| example.without.len()).max());
    for (page, examples) in pages {
        run(&page, &examples, temp.path(), &nodes);
    }
}

/// What a heading is called in a link, as GitHub has it.
fn anchor(heading: &str) -> String {
    let kept = heading.trim().chars().filter(|c| c.is_alphanumeric() || " -_".contains(*c));
    kept.collect::<String>().to_lowercase().replace(' ', "-")
}

fn anchors(path: &Path) -> BTreeSet<String> {
    let text = fs::read_to_string(path).unwrap();
    let heading = |line: &str| line.starts_with('#').then(|| anchor(line.trim_start_matches('#')));
    text.lines().filter_map(heading).collect()
}

#[test]
fn every_link_leads_somewhere() {
    let mut wrong = Vec::new();
    for page in ["", "docs/", "docs/guide/"].into_iter().flat_map(documents) {
        let path = root().join(&page);
        let text = fs::read_to_string(&path).unwrap();
        let links = text.split("](").skip(1).filter_map(|rest| rest.split(')').next());
        for link in links.filter(|link| !link.contains("://")) {
            let (file, heading) = link.split_once('#').map_or((link, None), |(file, heading)| (file, Some(heading)));
            let to = if file.is_empty() { path.clone() } else { path.parent().unwrap().join(file) };
            if !to.exists() || heading.is_some_and(|heading| !anchors(&to).contains(heading)) {
                wrong.push(format!("{page}: {link}"));
            }
        }
    }
    assert!(wrong.is_empty(), "{wrong:#?}");
}

/// The checks themselves: one that cannot fail checks nothing.
#[test]
fn what_is_promised_is_compared() {
    let text = "```sh run without=b,c\n# first\na\nb \\\n  c\n# 1\n# 2…\nd\n```\n```sh\nnot this\n```\n";
    let examples = examples(text);
    assert_eq!((examples.len(), examples[0].line, examples[0].without.join("+").as_str()), (1, 1, "b+c"));
    let step = |commands: &str, printed: &[&str]| Step {
        commands: commands.to_owned(),
        printed: printed.iter().map(|line| (*line).to_owned()).collect(),
    };
    assert_eq!(examples[0].steps, [step("# first\na\nb \\\n  c\n", &["1", "2…"]), step("d\n", &[])]);
    for (line, promised) in
        [("paid", "paid"), ("1", "(integer) 1"), ("", "(nil)"), ("put 17 a", "put … a"), ("id 7", "id …")]
    {
        assert!(is_like(line, promised), "{line} is {promised}");
    }
    for (line, promised) in [("paid", "pai"), ("put 17 b", "put … a"), ("put 17 ab", "put … a"), ("x id", "id …")]
    {
        assert!(!is_like(line, promised), "{line} is not {promised}");
    }
}
